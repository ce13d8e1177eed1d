"""Count records instead of offsets, for the lag of a group and for ``consume --from -N``.

The marker that ends a transaction takes an offset, and compaction leaves offsets without a record.
So the difference between two offsets is not a number of records.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cursus.client import Client, PartitionOffsets


async def count_records(
    client: Client, topic: str, partition: int, first: int, end: int | None = None
) -> int | None:
    """Count the offsets from ``first`` to ``end`` that are in the log and are not markers.

    The result is ``None`` if the broker is of a release that cannot count them.
    """
    from cursus.client.network import responses
    from cursus.wire.frame import Command

    arguments = {"topic": topic, "partition": partition, "count_from": first, "count_to": end}
    count = responses.parse_fields(await client.ask(Command.LIST_OFFSETS, arguments)).get("records")
    return None if count is None else int(count)


async def find_start_of_last_records(
    client: Client, topic: str, logs: Sequence[PartitionOffsets], count: int, committed_only: bool
) -> Mapping[int, int]:
    """Return the offset at which the last ``count`` records of each partition begin.

    Only a read shows which offsets a consumer receives. The part that is read grows until it has
    enough records.
    """
    from cursus.client import Consumer

    starts = {log.partition: log.latest for log in logs}
    unfinished = {log.partition: log for log in logs if count}
    span = count
    while unfinished:
        starts |= {n: max(log.earliest, log.latest - span) for n, log in unfinished.items()}
        # By partition number. A log with at most ``count`` offsets is wanted whole, and not read.
        offsets_read = {
            n: array("Q") for n, log in unfinished.items() if log.latest - log.earliest > count
        }
        if not offsets_read:
            break
        async with Consumer(
            client,
            topic,
            partitions=offsets_read,
            start=starts,
            until="end",
            committed_only=committed_only,
        ) as reader:
            while records := await reader.get_many():
                partition = records[0].partition
                end = unfinished[partition].latest
                offsets_read[partition].extend(item.offset for item in records if item.offset < end)
        resolved = {
            n: offsets[-count] for n, offsets in offsets_read.items() if len(offsets) >= count
        }
        starts |= resolved
        unfinished = {
            n: unfinished[n]
            for n in offsets_read
            if n not in resolved and starts[n] > unfinished[n].earliest
        }
        span *= 4
    return starts
