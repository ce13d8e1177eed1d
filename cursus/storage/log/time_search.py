"""Find the offset from which a consumer gets every record that was appended since a time.

A record's time is in its *slot* in the checksum file. A clock can go back, so the search is linear,
and stops at the first record that is not earlier. Reading then starts after the timed record before
that one, so that it includes the *untimed* records between the two. For the second 5::

    seconds    -  2  -  3  -  -  6  4        2  4  -  1  6
    start                  ^                       ^

An untimed record is skipped only because a record after it is earlier. That proves nothing if the
clock went back between its neighbours, as on the right, so the search stops there too.

A search consists of short jobs, its *steps*, which ``cursus.server.context.time_searcher`` runs.

Source: docs/spec/README.md, decision 108.
"""

from bisect import bisect_right
from typing import Final, NamedTuple

import numpy as np

from cursus.formats.segment.record_checksums import INTACT
from cursus.formats.segment.text_column import UInt64s
from cursus.storage.disk.durable import FileSystem
from cursus.storage.log.read import Extent, open_for_reading
from cursus.storage.log.read_raw import read_unchecked
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_reader import OpenSegment

#: One step reads at most so many slots and bytes of the log, which takes a few milliseconds.
_STEP_OFFSETS: Final = 1 << 15
_STEP_BYTES: Final = 1 << 20
#: The arrays of a larger lookup do not fit into the cache of the CPU.
_LOOKUP_OFFSETS: Final = 1 << 13
#: Fewer similar slots are not worth a step of their own.
_MIN_RUN_OFFSETS: Final = 16


class TimeSearch(NamedTuple):
    """How far a search has come. From ``start`` up to ``next``, all records are untimed."""

    start: int
    next: int
    #: The number of these records. Offsets that compaction has emptied do not count.
    untimed: int = 0
    #: The time of the record before ``start``.
    second: int = 0
    is_done: bool = False


def run_step(
    search: TimeSearch,
    since: int,
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offset: int,
    end: int,
) -> TimeSearch:
    """Continue a search with the next records of one segment."""
    if offset >= end:
        return search
    number = bisect_right(extent.bases, offset)
    end = min((end, *extent.bases[number : number + 1]))
    with open_for_reading(fs, paths, extent.bases[number - 1]) as segment:
        times = _read_run_of_slots(segment, extent, offset, end, since)
        offsets, seconds = times or _read_times(segment, extent, offset, end)
    if not len(offsets):
        return search._replace(next=end)
    # The timed rows, after one that stands for the last timed record of the earlier steps.
    timed = np.flatnonzero(seconds)
    rows = np.append(-1 - search.untimed, timed)
    clock = np.append(np.uint64(search.second), seconds[timed])
    went_back = (clock[1:] < clock[:-1]) & (np.diff(rows) > 1)
    stops = (clock[1:] >= since) | went_back
    is_done = bool(stops.any())
    last = int(stops.argmax()) if is_done else len(timed)
    stop_row = int(timed[last]) if is_done else len(offsets)
    return TimeSearch(
        start=int(offsets[rows[last]]) + 1 if last else search.start,
        next=int(offsets[stop_row]) if is_done else int(offsets[-1]) + 1,
        untimed=stop_row - int(rows[last]) - 1,
        second=int(clock[last]),
        is_done=is_done,
    )


def _read_run_of_slots(
    segment: OpenSegment, extent: Extent, offset: int, end: int, since: int
) -> tuple[UInt64s, UInt64s] | None:
    """Like :func:`_read_times`, for a run of records that are all earlier or all untimed.

    This reads only the last of the records, which must confirm its slot. Otherwise the result is
    ``None``: the log may have a gap, or a release without checksums may have reused the offsets.
    """
    checksums = segment.checksums
    if segment.base in extent.compacted_bases or (checksums and checksums.is_packed):
        return None  # only the log tells a removed record from an untimed one
    offsets = np.arange(min(end - offset, _STEP_OFFSETS), dtype=np.uint64) + np.uint64(offset)
    seconds = np.zeros_like(offsets)
    if checksums is not None:
        for row in range(0, len(offsets), _LOOKUP_OFFSETS):
            rows = slice(row, row + _LOOKUP_OFFSETS)
            seconds[rows] = checksums.look_up(offsets[rows]).seconds
    is_alike = (seconds > 0) & (seconds < since) if seconds[0] else seconds == 0
    count = len(offsets) if is_alike.all() else int(is_alike.argmin())
    if count < _MIN_RUN_OFFSETS:
        return None
    _, confirmed = _read_times(segment, extent, offset + count - 1, offset + count)
    is_confirmed = confirmed.tolist() == [seconds[count - 1]]
    return (offsets[:count], seconds[:count]) if is_confirmed else None


def _read_times(
    segment: OpenSegment, extent: Extent, offset: int, end: int
) -> tuple[UInt64s, UInt64s]:
    """Return the offsets of the next records, and the second of each, or 0 unless it is intact."""
    run, offsets = read_unchecked(segment, extent, offset, end, max_bytes=_STEP_BYTES)
    if segment.checksums is None:
        return offsets, np.zeros_like(offsets)
    slots = segment.checksums.look_up(offsets)
    states = slots.check(run.data, run.start[:-1], np.diff(run.start))
    return offsets, slots.seconds * (states == INTACT)
