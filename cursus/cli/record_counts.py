"""Count records instead of offsets, for the lag of a group and for ``consume --from -N``.

The marker that ends a transaction takes an offset, and compaction leaves offsets without a record.
So the difference between two offsets is not a number of records.
"""

from array import array
from collections.abc import Mapping, Sequence
from typing import NamedTuple

lazy from cursus.client import Client, Consumer, PartitionOffsets
lazy from cursus.client.network import responses
lazy from cursus.wire.frame import Command


class Counts(NamedTuple):
    """What a range of offsets holds. A broker of an earlier release cannot count ``records``."""

    records: int | None
    #: The offsets that a rebuild has given up.
    lost: int


async def count_records(
    client: Client, topic: str, partition: int, first: int, end: int | None = None
) -> Counts:
    """Count the offsets from ``first`` to ``end`` that are in the log and are not markers."""
    arguments = {"topic": topic, "partition": partition, "count_from": first, "count_to": end}
    fields = responses.parse_fields(await client.ask(Command.LIST_OFFSETS, arguments))
    records = int(fields["records"]) if "records" in fields else None
    return Counts(records, int(fields.get("lost", 0)))


async def find_start_of_last_records(
    client: Client, topic: str, logs: Sequence[PartitionOffsets], count: int, committed_only: bool
) -> Mapping[int, int]:
    """Return the offset at which the last ``count`` records of each partition begin.

    Only a read shows which offsets a consumer receives. The part that is read grows until it has
    enough records.
    """
    if not count:
        return {log.partition: log.latest for log in logs}
    # A log with at most ``count`` offsets is wanted whole, so it needs no search.
    starts = {log.partition: log.earliest for log in logs}
    logs_to_search = [log for log in logs if log.latest - log.earliest > count]
    window = count
    while logs_to_search:
        for log in logs_to_search:
            starts[log.partition] = max(log.earliest, log.latest - window)
        ends = {log.partition: log.latest for log in logs_to_search}
        record_offsets = await _read_record_offsets(client, topic, starts, ends, committed_only)
        needs_larger_window = []
        for log in logs_to_search:
            offsets = record_offsets[log.partition]
            if len(offsets) >= count:
                starts[log.partition] = offsets[-count]
            elif starts[log.partition] > log.earliest:
                needs_larger_window.append(log)
        logs_to_search = needs_larger_window
        window *= 4
    return starts


async def _read_record_offsets(
    client: Client,
    topic: str,
    starts: Mapping[int, int],
    ends: Mapping[int, int],
    committed_only: bool,
) -> Mapping[int, Sequence[int]]:
    """Return the offsets that a consumer receives, for each partition in ``ends``."""
    offsets = {partition: array("Q") for partition in ends}
    async with Consumer(
        client,
        topic,
        partitions=list(ends),
        start=starts,
        until="end",
        committed_only=committed_only,
    ) as consumer:
        while records := await consumer.get_many():
            partition = records[0].partition
            end = ends[partition]
            offsets[partition].extend(record.offset for record in records if record.offset < end)
    return offsets
