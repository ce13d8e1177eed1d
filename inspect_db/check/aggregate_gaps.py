"""Find the missing versions of event-sourced aggregates, for the impact and the database.

The startup check stops at damage, as a broker does, so it misses the gaps that damage causes. This
module reads such partitions again, including the records after the damage. The stream index and the
snapshots also prove versions, so they show a loss at the end of an aggregate.

An *aggregate* is the stream of events of one key, whose versions count up from 1. The *stream
index* is the file that lists each event by key hash and version. The *impact* is the part of a
verdict that counts losses.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from cursus import layout
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence, RecordBatch, UnreadableError
from cursus.replay.plan import Partition, Plan
from cursus.replay.rows.records import aggregate_events

_CHUNK = 1 << 20
#: A larger file of keys is not read. Its keys are then known only from the log and the snapshots.
_MOST_KEY_BYTES = 256 << 20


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

    ``versions`` has the highest readable version of each key, or 0 if all are missing.
    """

    topic: str
    partition: int
    versions: dict[bytes, int]
    gaps: tuple[Gap, ...]


@dataclass(slots=True)
class _Run:
    """Consecutive versions of one key, with the path and position of the first one."""

    first: int
    last: int
    path: str
    position: int


def find_gaps(evidence: Evidence, plan: Plan) -> Iterator[PartitionGaps]:
    """Yield the gaps of each event-sourcing partition that has an error or a warning."""
    for partition in plan.partitions.values():
        parts = (partition.log, partition.hwm, partition.aggregates)
        troubled = any(item.severity != "info" for part in parts for item in part.findings)
        if partition.aggregates.event_sourcing and (troubled or not partition.log.segments):
            # While a broker runs, the index can be ahead of the scan. Other releases differ in its
            # use.
            indexed = not plan.in_use and plan.release.age == "current"
            yield _examine(evidence, partition, indexed=indexed)


def _examine(evidence: Evidence, partition: Partition, *, indexed: bool) -> PartitionGaps:
    """Find the gaps of one partition. ``indexed`` means that its stream index can be trusted."""
    log, runs = partition.log, _read_version_runs(evidence, partition)
    proven = _read_proven_versions(evidence, partition, list(runs)) if indexed else {}
    versions, gaps = {}, []
    for key in sorted({*runs, *proven}):
        highest = 0
        for run in sorted(runs.get(key, ()), key=lambda run: run.first):
            # Only the builds that let retention delete events have an intact log without its start.
            if run.first > highest + 1 and (highest or indexed or not log.log_start):
                gaps.append(Gap(key, highest + 1, run.first - 1, run.path, run.position))
            highest = max(highest, run.last)
        if proven.get(key, 0) > highest:
            gaps.append(Gap(key, highest + 1, proven[key]))
        versions[key] = highest
    gaps.sort(key=lambda gap: (gap.path is None, gap.path or "", gap.position or 0))
    return PartitionGaps(log.topic, log.partition, versions, tuple(gaps))


def _read_version_runs(evidence: Evidence, partition: Partition) -> dict[bytes, list[_Run]]:
    """The runs of consecutive versions of each key, in the order of the log."""
    runs: dict[bytes, list[_Run]] = defaultdict(list)

    def take(batch: RecordBatch) -> None:
        if not len(batch):
            return
        events = aggregate_events(batch.columns())
        columns = (events.key.tolist(), events.version.tolist(), events.position.tolist())
        for code, version, position in zip(*columns, strict=True):
            key_runs = runs[events.keys[code]]
            if key_runs and key_runs[-1].last + 1 == version:
                key_runs[-1].last = version
            else:
                key_runs.append(_Run(version, version, batch.segment.path, position))

    for scan in partition.log.segments:
        evidence.scan(scan.segment, take)
    return runs


def _read_proven_versions(
    evidence: Evidence, partition: Partition, keys: list[bytes]
) -> dict[bytes, int]:
    """The highest version of each key in the stream index and the snapshots."""
    log, highest = partition.log, dict[bytes, int]()
    for row in partition.aggregates.snapshots:
        if row.current and row.key:
            highest[row.key] = row.version
    keys_by_hash = {fnv1a64(key): key for key in (*keys, *highest)}
    path = layout.aggregate_path(log.topic, log.partition, FileKind.AGGREGATE_KEYS)
    with suppress(UnreadableError):
        if (entry := evidence.get(path)) and entry.type == "file" and entry.size <= _MOST_KEY_BYTES:
            listed, _ = aggregate_files.decode_keys(evidence.read(path, _MOST_KEY_BYTES))
            keys_by_hash |= {fnv1a64(item.key): item.key for item in listed if item.key}
    last: dict[int, int] = {}
    for key_hash, version in _read_stream_index(evidence, log.topic, log.partition):
        # The index lists every version, so an entry that skips one is damaged and proves nothing.
        if key_hash in keys_by_hash and version == last.get(key_hash, 0) + 1:
            last[key_hash] = version
    for key_hash, version in last.items():
        highest[keys_by_hash[key_hash]] = max(version, highest.get(keys_by_hash[key_hash], 0))
    return highest


def _read_stream_index(evidence: Evidence, topic: str, partition: int) -> Iterator[tuple[int, int]]:
    """Yield the key hash and the version of each entry of the stream index."""
    path = layout.aggregate_path(topic, partition, FileKind.AGGREGATE_INDEX)
    entry = evidence.get(path)
    if entry is None or entry.type != "file":
        return
    with suppress(UnreadableError, OSError), evidence.open(path) as file:
        for start in range(0, file.size, _CHUNK):
            data = file.pread(_CHUNK, start)
            whole = len(data) - len(data) % aggregate_files.INDEX_ENTRY_BYTES
            if not any(data):
                return  # the rest of the file can be a very large sparse region
            for key_hash, version, _, _ in aggregate_files.INDEX_ENTRY.iter_unpack(data[:whole]):
                yield key_hash, version
