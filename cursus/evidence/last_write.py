"""Find the time of the last record or commit in a log directory, which dates a backup.

The content decides, because ``cp -r`` and many archives lose the times of files. Commits and
transactions have timestamps, and a record has its second in the checksum file. Only for a log
without that file does the modification time count, and only if the copy has evidently kept it.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from cursus.formats import timestamps
from cursus.formats.recovery.restore_history import EARLIEST_TIME
from cursus.replay.changed_records import open_checksums
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, SegmentRef
from cursus.replay.plan import Plan

#: A write changes the time of its file at most this long after its own timestamp.
_SLACK: Final = 5 * timestamps.SECOND


class LastWrite(NamedTuple):
    """``time`` is in nanoseconds since 0001-01-01, or ``None`` if nothing shows it.

    ``has_original_times`` is false if copying seems to have made the files look newer.
    """

    time: int | None
    has_original_times: bool


def find_last_write(evidence: Evidence, plan: Plan) -> LastWrite:
    """Read at most one checksum of each partition. A file that cannot be read has no time."""
    times = list(list_commit_times(plan))
    dated, undated = [], []
    for partition in plan.partitions.values():
        log = partition.log
        last = next((it.segment for it in reversed(log.segments) if it.record_count), None)
        if last is None or (file := evidence.get(last.path)) is None:
            continue
        if log.internal:  # its records have their own, exact timestamps
            dated.append(file)
        elif second := _read_last_second(evidence, log, last):
            times.append(timestamps.from_unix_ns(second * timestamps.SECOND))
            dated.append(file)
        elif file.mtime_ns >= EARLIEST_TIME.timestamp() * timestamps.SECOND:
            undated.append(file)
    if times and dated:
        newest = timestamps.from_unix_ns(max(it.mtime_ns for it in dated))
        has_original_times = newest <= max(times) + _SLACK
    else:  # with no content to compare, only a time that a program has set back is an original
        has_original_times = all(it.mtime_ns < it.ctime_ns - _SLACK for it in undated)
    if has_original_times:
        times += (timestamps.from_unix_ns(it.mtime_ns) for it in undated)
    return LastWrite(max(times, default=None), has_original_times)


def list_commit_times(plan: Plan) -> Iterator[int]:
    """Yield the times of group registrations and deletions, last commits, and transactions."""
    yield from (row.decoded.timestamp for row in plan.consumers.non_snapshot_rows if row.decoded)
    yield from plan.consumers.snapshots.committed_at.values()
    yield from (it.updated_at for it in plan.journal.transactions.values())


def _read_last_second(evidence: Evidence, log: CheckedLog, segment: SegmentRef) -> int:
    """Return the Unix time at which the last record was appended, or 0."""
    with open_checksums(evidence, segment) as file:
        slot = file and file.find(log.log_end - 1)
    return slot.second if slot else 0
