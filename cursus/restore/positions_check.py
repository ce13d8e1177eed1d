"""Check that a ``positions.json`` belongs to the logs that a broker has now.

``cursus offset reset --from`` calls this before it commits anything. Each restore or translation
renumbers the records. So the offsets of another one point at other records, and a group that is
moved too far can never go back. The file has a digest of each partition's last record for this.

``cursus restore`` writes ``positions.json``. It has the offset at which each group should continue
in the restored logs.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from cursus.client import Client, Consumer, Record
from cursus.formats.recovery.positions import LastRecord
from cursus.restore.records import to_row
from cursus.restore.source import digest_of


@dataclass
class MatchResult:
    """The result of the check.

    ``differences`` describes each sign that the file is from another recovery. ``unchecked`` lists
    the partitions whose last restored record no longer exists.
    """

    differences: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)


async def match_last_records(
    client: Client, topics: Iterable[str], expected: Iterable[LastRecord]
) -> MatchResult:
    """Look for the ``expected`` records of these topics. Raises a ``CursusError``."""
    result = MatchResult()
    offsets_by_topic = {topic: await client.offsets(topic) for topic in topics}
    for last in (item for item in expected if item.topic in offsets_by_topic):
        name = f"{last.topic} partition {last.partition}"
        offsets = offsets_by_topic[last.topic]
        # The slice is empty if the topic has no such partition.
        partition_offsets = next(iter(offsets[last.partition : last.partition + 1]), None)
        earliest = partition_offsets.earliest if partition_offsets else 0
        end = partition_offsets.latest if partition_offsets else 0
        if end <= last.offset:
            result.differences.append(
                f"{name} ends at offset {end}, but the file expects a record at {last.offset}"
            )
            continue
        record = await _fetch_record(client, last) if earliest <= last.offset else None
        if record is None and await _may_be_removed(client, last):
            result.unchecked.append(name)
        elif record is None or digest_of(to_row(record)) != last.sha256:
            result.differences.append(f"{name} has another record at offset {last.offset}")
    return result


async def _fetch_record(client: Client, last: LastRecord) -> Record | None:
    reader = Consumer(
        client,
        last.topic,
        partitions=[last.partition],
        start=last.offset,
        until="end",
        committed_only=False,
    )
    async with reader:
        page = await reader.get_many()
    return page[0] if page and page[0].offset == last.offset else None


async def _may_be_removed(client: Client, last: LastRecord) -> bool:
    """Can retention or compaction have removed this record?

    If not, an offset without a record is a transaction marker, which no restore writes.
    """
    if (await client.offsets(last.topic))[last.partition].earliest > last.offset:
        return True
    return "compact" in (await client.describe(last.topic)).definition.policy.cleanup_policy
