"""Find where the aggregates begin in a log whose first events retention has removed.

Later upstream releases remove events that a snapshot covers, and a recovery carries that state over
to this broker. The snapshot is then the only trace of those events, so nothing may discard it as a
mere shortcut.

Source: docs/spec/later-generations.md, section 9.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final

import numpy as np

from cursus.catalogue.findings import Finding, finding
from cursus.console.terminal import format_quantity
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata.aggregate_files import encode_snapshot_key
from cursus.formats.metadata.index_columns import IndexColumns
from cursus.replay.checks.aggregate_reader import CHUNK_BYTES, BufferedFile
from cursus.replay.checks.aggregate_snapshots import KEY_LENGTH_BYTES, SnapshotRow
from cursus.replay.checks.segments import CheckedLog

START_MISSING: Final = "aggregate_start_missing"
START_DAMAGED: Final = "aggregate_start_damaged"
_KEEP_ZEROED_FILE: Final = (
    "Never empty this file, because its snapshots are the only trace of removed events. Stop the "
    "broker, keep a copy of the file outside the log directory, and put the same file from a "
    "backup in its place."
)


def find_start_versions(log: CheckedLog, snapshots: Iterable[SnapshotRow]) -> dict[bytes, int]:
    """Return the version at which each key begins, if that is not 0."""
    usable = (row for row in snapshots if row.current and row.is_intact and row.version)
    return {row.key: row.version for row in usable} if log.log_start else {}


def may_have_reclaimed_events(log: CheckedLog) -> bool:
    """Does the log begin above offset 0, and can retention be the cause?"""
    return bool(log.log_start) and all(item.cause != "lost" for item in log.removals)


def report_uncovered_start(
    log: CheckedLog, columns: IndexColumns, starts: Mapping[bytes, int], removed: dict[int, int]
) -> Iterator[Finding]:
    """Report it if events are gone that no snapshot covers. Retention never removes those.

    ``removed`` has the versions that an index shows before the log, by the hash of their key.
    """
    numbers, first_rows = np.unique(columns.key, return_index=True)
    hashes, first_versions = columns.hashes[numbers].tolist(), columns.version[first_rows].tolist()
    for key_hash, first in zip(hashes, first_versions, strict=True):
        removed[key_hash] = max(first - 1, removed.get(key_hash, 0))
    covered = {fnv1a64(key): version for key, version in starts.items()}
    count = sum(version > covered.get(key_hash, 0) for key_hash, version in removed.items())
    if starts and not count:
        return
    problem = "the partition has no snapshot"
    if starts:
        problem = f"no snapshot covers the earlier events of {format_quantity(count, 'aggregate')}"
    yield finding(
        START_MISSING,
        log.topic,
        message=f"the log of partition {log.partition} begins at offset {log.log_start}, but "
        f"{problem}",
        topic=log.topic,
        partition=log.partition,
    )


def protect_snapshots(
    item: Finding,
    file: BufferedFile,
    rows: Sequence[SnapshotRow],
    keys_with_events: Collection[bytes],
    *,
    is_start_covered: bool,
) -> Finding:
    """Adapt a finding about the snapshot file of a log that begins at its snapshots.

    After a damaged length, the rest of a file looks like one torn snapshot, which a start removes.
    But a broker only appends snapshots of aggregates that it knows. And a recovery writes those
    without events first, so if a later one is missing, its events are not covered.
    """
    if item.code == "snapshot_zeroed":
        return replace(item, action=_KEEP_ZEROED_FILE)
    if item.code != "snapshot_record_torn" or item.detail.get("explained"):
        return item
    rows = [row for row in rows if not row.later_path]
    keys = {*keys_with_events, *(row.key for row in rows if row.is_intact)}
    tail = file.get(item.position or 0, CHUNK_BYTES).rstrip(b"\0")  # a power cut can leave zeros
    heads = [encode_snapshot_key(key) for key in keys]
    has_known_head = any(head.startswith(tail[: len(head)]) for head in heads)
    if has_known_head and is_start_covered:
        return replace(item, detail={**item.detail, "is_append": True})
    # Only a known key in its place proves that the length of the snapshot before it is right.
    if not (has_known_head or any(tail.startswith(key, KEY_LENGTH_BYTES) for key in keys)):
        rows = rows[:-1]
    sound_bytes = sum(row.length for row in takewhile(lambda row: row.is_intact, rows))
    return finding(
        START_DAMAGED,
        file.path,
        position=sound_bytes,
        length=file.size - sound_bytes,
        message=f"the snapshots cannot be trusted from byte {sound_bytes} on, and some may be the "
        "only trace of events that upstream's retention has removed",
    )
