"""Find the missing versions of event-sourced aggregates, to count and store the losses.

The startup check stops at damage, as a broker does, so it misses the gaps that damage causes. This
module reads such partitions again, including the records after the damage. The stream index and the
snapshots also prove versions, so they show a loss at the end of an aggregate.

An *aggregate* is the stream of events of one key, whose versions count up from 1. The *stream
index* is the file that lists each event by key hash and version.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass

from cursus import layout
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files
from cursus.layout import FileKind
from cursus.replay.checks import aggregate_starts, later_aggregates
from cursus.replay.checks.transaction_records import TransactionKey
from cursus.replay.interfaces import Evidence, RecordBatch, UnreadableError
from cursus.replay.losses import find_retention_end
from cursus.replay.plan import Partition, Plan

_CHUNK = 1 << 20
Places = Collection[tuple[str, int | None]]


@dataclass(frozen=True, slots=True)
class Gap:
    """The versions ``first`` to ``last`` are missing.

    ``path`` and ``position`` belong to the next version, and are ``None`` if there is none.
    """

    key: bytes
    first: int
    last: int
    path: str | None = None
    position: int | None = None


@dataclass(frozen=True, slots=True)
class PartitionGaps:
    """The aggregates of one partition.

    ``versions`` has the highest readable version of each key, or 0 if all are missing. For a later
    release, a snapshot can stand for the events before the log (see ``later_aggregates``).
    """

    topic: str
    partition: int
    versions: dict[bytes, int]
    gaps: tuple[Gap, ...]


@dataclass(slots=True)
class _VersionRange:
    """Consecutive versions of one key, with the path and position of the first one."""

    first: int
    last: int
    path: str
    position: int


def find_gaps(evidence: Evidence, plan: Plan, ignored: Places = ()) -> Iterator[PartitionGaps]:
    """Yield the gaps of each event-sourcing partition that has an error or a warning.

    The events at the ``ignored`` paths and positions count as unreadable.
    """
    for partition in plan.partitions.values():
        parts = (partition.log, partition.hwm, partition.aggregates)
        has_problem = any(item.severity != "info" for part in parts for item in part.findings)
        if partition.aggregates.event_sourcing and (has_problem or not partition.log.segments):
            yield _find_partition_gaps(evidence, plan, partition, ignored)


def _find_partition_gaps(
    evidence: Evidence, plan: Plan, partition: Partition, ignored: Places
) -> PartitionGaps:
    log = partition.log
    uncommitted: Collection[TransactionKey] = ()
    starts: dict[bytes, int] = {}
    if is_later := plan.release.is_judged_by_writer:
        uncommitted = later_aggregates.find_uncommitted(log, partition.transactions, plan.journal)
    if is_later or find_retention_end(log.removals):  # a recovery carries the retention over
        starts = aggregate_starts.find_start_versions(log, partition.aggregates.snapshots)
    reclaimed = starts if aggregate_starts.may_have_reclaimed_events(log) else {}
    has_unknown_rules = plan.release.age != "current" and not is_later
    # While a broker runs, the index can be ahead of the scan. Other releases maintain the index
    # differently.
    trust_index = not (plan.in_use or has_unknown_rules)
    ranges_by_key = _read_version_ranges(evidence, partition, ignored, uncommitted)
    recorded_versions = (
        _read_recorded_versions(evidence, partition, list(ranges_by_key), starts)
        if trust_index
        else {}
    )
    # Some other releases let retention delete events. Their first versions are then no gap.
    start_may_have_expired = has_unknown_rules and bool(log.log_start)
    versions = dict.fromkeys(partition.aggregates.versions if is_later else (), 0)
    gaps = []
    for key in sorted({*ranges_by_key, *recorded_versions, *starts}):
        ranges = sorted(ranges_by_key.get(key, ()), key=lambda version_range: version_range.first)
        highest = reclaimed.get(key, 0)
        if ranges:  # retention has removed nothing after the first event in the log
            highest = min(highest, ranges[0].first - 1)
        for version_range in ranges:
            is_expired_start = start_may_have_expired and highest == 0
            if version_range.first > highest + 1 and not is_expired_start:
                gaps.append(
                    Gap(
                        key,
                        highest + 1,
                        version_range.first - 1,
                        version_range.path,
                        version_range.position,
                    )
                )
            highest = max(highest, version_range.last)
        if recorded_versions.get(key, 0) > highest:
            gaps.append(Gap(key, highest + 1, recorded_versions[key]))
        versions[key] = max(highest, starts.get(key, 0))
    gaps.sort(key=lambda gap: (gap.path is None, gap.path or "", gap.position or 0))
    return PartitionGaps(log.topic, log.partition, versions, tuple(gaps))


def _read_version_ranges(
    evidence: Evidence,
    partition: Partition,
    ignored: Places,
    uncommitted: Collection[TransactionKey],
) -> dict[bytes, list[_VersionRange]]:
    """Return the ranges of consecutive versions of each key, in the order of the log."""
    ranges_by_key: dict[bytes, list[_VersionRange]] = defaultdict(list)

    def add_batch(batch: RecordBatch) -> None:
        if not len(batch):
            return
        events = later_aggregates.select_committed_events(batch, uncommitted)
        columns = (events.key.tolist(), events.version.tolist(), events.position.tolist())
        for key_index, version, position in zip(*columns, strict=True):
            if ignored and (batch.segment.path, position) in ignored:
                continue
            ranges = ranges_by_key[events.keys[key_index]]
            if ranges and ranges[-1].last + 1 == version:
                ranges[-1].last = version
            else:
                ranges.append(_VersionRange(version, version, batch.segment.path, position))

    for scan in partition.log.segments:
        evidence.scan(scan.segment, add_batch)
    return ranges_by_key


def _read_recorded_versions(
    evidence: Evidence, partition: Partition, keys: list[bytes], starts: dict[bytes, int]
) -> dict[bytes, int]:
    """The highest version of each key in the stream index and the snapshots."""
    log = partition.log
    highest: dict[bytes, int] = {}
    for row in partition.aggregates.snapshots:
        if row.current and row.key:
            highest[row.key] = row.version
    keys_by_hash = {fnv1a64(key): key for key in (*keys, *highest)}
    keys_by_hash |= {fnv1a64(key): key for key in _read_keys(evidence, log.topic, log.partition)}
    # A later release lists the versions only from the snapshot on.
    indexed_versions = {fnv1a64(key): version for key, version in starts.items()}
    for key_hash, version in _read_stream_index(evidence, log.topic, log.partition):
        # The index lists every version, so an entry that skips one is damaged and proves nothing.
        if key_hash in keys_by_hash and version == indexed_versions.get(key_hash, 0) + 1:
            indexed_versions[key_hash] = version
    for key_hash, version in indexed_versions.items():
        key = keys_by_hash[key_hash]
        highest[key] = max(version, highest.get(key, 0))
    return highest


def _read_keys(evidence: Evidence, topic: str, partition: int) -> Iterator[bytes]:
    """Yield the keys of the key file."""
    path = layout.aggregate_path(topic, partition, FileKind.AGGREGATE_KEYS)
    data = b""
    for chunk in _read_chunks(evidence, path):
        data += chunk
        listed, end = aggregate_files.decode_keys(data)
        yield from (item.key for item in listed if item.key)
        data = data[end:]


def _read_stream_index(evidence: Evidence, topic: str, partition: int) -> Iterator[tuple[int, int]]:
    """Yield the key hash and the version of each entry of the stream index."""
    path = layout.aggregate_path(topic, partition, FileKind.AGGREGATE_INDEX)
    for chunk in _read_chunks(evidence, path):
        entries = chunk[: len(chunk) - len(chunk) % aggregate_files.INDEX_ENTRY_BYTES]
        for key_hash, version, _, _ in aggregate_files.INDEX_ENTRY.iter_unpack(entries):
            yield key_hash, version


def _read_chunks(evidence: Evidence, path: str) -> Iterator[bytes]:
    """Yield the chunks of a file that are not all zeros. The startup check reports read errors."""
    entry = evidence.get(path)
    if entry is None or entry.type != "file":
        return
    with suppress(UnreadableError, OSError), evidence.open(path) as file:
        position = 0
        # ``data_from`` skips sparse regions, which can be very large.
        while position < file.size and (position := file.data_from(position)) < file.size:
            position -= position % _CHUNK
            if (chunk := file.pread(_CHUNK, position)).strip(b"\0"):
                yield chunk
            position += _CHUNK
