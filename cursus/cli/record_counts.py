"""Count records instead of offsets.

The marker that ends a transaction takes an offset, and compaction leaves offsets without a record.
So the difference between two offsets is not a number of records.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cursus.client import Client, PartitionOffsets


async def records_from(
    client: Client, topic: str, partition: int, first: int, end: int | None = None
) -> int | None:
    """Count the offsets from ``first`` to ``end`` that are in the log and are not markers.

    The result is ``None`` if the broker is of a release that cannot count them.
    """
    from cursus.client.network import responses
    from cursus.wire.frame import Command

    given = {"topic": topic, "partition": partition, "count_from": first, "count_to": end}
    found = responses.fields(await client.ask(Command.LIST_OFFSETS, given)).get("records")
    return None if found is None else int(found)


async def last_records(
    client: Client, topic: str, logs: Sequence[PartitionOffsets], count: int, committed_only: bool
) -> Mapping[int, int]:
    """Return the offset at which the last ``count`` records of each partition begin.

    Only a read shows which offsets a consumer receives. The part that is read grows until it has
    enough records.
    """
    from cursus.client import Consumer

    starts = {log.partition: log.latest for log in logs}
    short = {log.partition: log for log in logs if count}
    span = count
    while short:
        starts |= {n: max(log.earliest, log.latest - span) for n, log in short.items()}
        seen = {n: array("Q") for n, log in short.items() if log.latest - log.earliest > count}
        if not seen:
            break
        async with Consumer(
            client, topic, partitions=seen, start=starts, until="end", committed_only=committed_only
        ) as reader:
            while records := await reader.get_many():
                partition = records[0].partition
                end = short[partition].latest
                seen[partition].extend(item.offset for item in records if item.offset < end)
        enough = {n: offsets[-count] for n, offsets in seen.items() if len(offsets) >= count}
        starts |= enough
        short = {n: short[n] for n in seen if n not in enough and starts[n] > short[n].earliest}
        span *= 4
    return starts
