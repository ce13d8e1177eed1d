"""Find where the aggregates begin in a log whose first events retention has removed.

Later upstream releases remove events that a snapshot covers, and a recovery carries that state over
to this broker. The snapshot is then the only trace of those events.

Source: docs/spec/later-generations.md, section 9.
"""

from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from cursus.catalogue.findings import Finding, finding
from cursus.console.terminal import format_quantity
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata.index_columns import IndexColumns
from cursus.replay.checks.aggregate_snapshots import SnapshotRow
from cursus.replay.checks.segments import CheckedLog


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
        "aggregate_start_missing",
        log.topic,
        message=f"the log of partition {log.partition} begins at offset {log.log_start}, but "
        f"{problem}",
        topic=log.topic,
        partition=log.partition,
    )
