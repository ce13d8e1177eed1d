"""Find the records that a log has lost and the journal still has, and where they belong.

The journal stores no offsets. A copy goes back into the log only in these cases, because a wrong
place would change the order of a key:

* Its transaction has a run that directly precedes or follows the lost range. A commit has
  consecutive offsets, unless the logs show that the broker interleaved commits.
* The journal's commits, with their markers, fill the range exactly, and their order is known.

A commit precedes another if it has the same ID and a lower epoch, or if it was finished before the
other was decided.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np
from msgspec import structs

from cursus.formats.record import Record, encoded_size
from cursus.formats.segment.control_record import commit_marker
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.rows.completed_transactions import EPOCH_BITS
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRange, LostRanges
from inspect_db.salvage.commits.runs import NO_MARKER, Run, Runs, group_runs
from inspect_db.salvage.frames import LENGTH_BYTES
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Commit


class MissingPart(NamedTuple):
    """Consecutive records of one commit that a log lacks. The last one may be the marker."""

    transaction: int
    commit: Commit
    records: list[Record]
    #: The part lies somewhere from ``start`` up to ``stop``.
    start: int
    stop: int
    #: Does a run of the same transaction end at ``start``, or begin at ``stop``?
    follows_run: bool = False
    precedes_run: bool = False

    @property
    def application_records(self) -> list[Record]:
        """The records without the marker."""
        return [record for record in self.records if not record.is_control]


def find_missing_parts(
    key: PartitionKey, runs: Runs, commits: Mapping[int, Commit], lost: LostRanges
) -> list[MissingPart]:
    """Compare a log with the ``commits`` that wrote to it.

    This omits what only retention can have removed, and the end of an unfinished commit, which the
    broker and the salvage append anyway.
    """
    present = group_runs(runs, list(commits))
    parts = [
        part
        for transaction, own_runs in present.items()
        for part in _compare_with_runs(key, commits[transaction], own_runs)
    ]
    if absent := [transaction for transaction in commits if transaction not in present]:
        bounds = _Bounds(runs, commits, present)
        for transaction in absent:
            commit = commits[transaction]
            records = [*commit.records[key].values(), _make_marker(key, commit)]
            parts.append(MissingPart(transaction, commit, records, *bounds.find(transaction)))
    return [
        part
        for part in parts
        if part.commit.is_finished or part.precedes_run
        if part.start >= lost.expired_below or lost.select(part.start, part.stop)
    ]


def _make_marker(key: PartitionKey, commit: Commit) -> Record:
    return commit_marker(commit.state.id, commit.state.epoch, *key)


def _compare_with_runs(
    key: PartitionKey, commit: Commit, runs: Sequence[Run]
) -> Iterator[MissingPart]:
    """Yield what is missing before, between and after the runs of one commit."""
    copies = commit.records[key]
    seen = {run.first_sequence + index for run in runs for index in range(run.records)}
    missing = [record for sequence, record in copies.items() if sequence not in seen]
    transaction, start = runs[0].transaction, 0
    for run in runs:
        earlier = [it for it in missing if it.sequence < run.first_sequence or not run.records]
        if earlier:
            part = MissingPart(transaction, commit, earlier, start, run.offset)
            yield part._replace(follows_run=run is not runs[0], precedes_run=True)
        missing, start = missing[len(earlier) :], run.stop
    if runs[-1].marker == NO_MARKER:
        missing.append(_make_marker(key, commit))
    if missing:
        part = MissingPart(transaction, commit, missing, start, OPEN_END)
        yield part._replace(follows_run=runs[-1].marker == NO_MARKER)


class _Bounds:
    """Narrows down the offsets of a commit that a log lacks, by the commits that it has."""

    def __init__(
        self, runs: Runs, commits: Mapping[int, Commit], present: Mapping[int, list[Run]]
    ) -> None:
        self._commits = commits
        self._by_transaction = runs.take(np.argsort(runs["transaction"], kind="stable"))
        self._transactions = np.ascontiguousarray(self._by_transaction["transaction"])
        finished = sorted((commits[it].finished_at, present[it][-1].stop) for it in present)
        decided = sorted((commits[it].decided_at, present[it][0].offset) for it in present)
        self._finished_at = [time for time, _ in finished]
        self._decided_at = [time for time, _ in decided]
        # Element n covers the first n finished commits, or all decided ones from the nth on.
        self._highest_stops = list(accumulate((stop for _, stop in finished), max, initial=0))
        starts = (start for _, start in reversed(decided))
        self._lowest_starts = list(accumulate(starts, min, initial=OPEN_END))[::-1]

    def find(self, transaction: int) -> tuple[int, int]:
        """Return the start and the stop of the offsets that the commit can have had."""
        commit = self._commits[transaction]
        start = self._highest_stops[bisect_left(self._finished_at, commit.decided_at)]
        stop = self._lowest_starts[bisect_right(self._decided_at, commit.finished_at)]
        index = int(np.searchsorted(self._transactions, transaction))
        for run in map(Run._make, self._by_transaction[max(index - 1, 0) : index + 1].tolist()):
            if run.transaction >> EPOCH_BITS != transaction >> EPOCH_BITS:
                continue
            if run.transaction < transaction:
                start = max(start, run.stop)
            else:
                stop = min(stop, run.offset)
        return start, stop


def locate_part(part: MissingPart, lost: LostRanges, *, is_serial: bool) -> LostRange | None:
    """Return the lost range that held the part, or ``None`` if that is unknown."""
    ranges = lost.select(part.start, part.stop)
    if ranges and is_serial and part.follows_run:
        return ranges[0] if ranges[0].start == part.start else None
    if ranges and is_serial and part.precedes_run:
        return ranges[-1] if ranges[-1].stop == part.stop else None
    return ranges[0] if len(ranges) == 1 and part.start >= lost.expired_below else None


def place_copies(
    log: Log, parts: Sequence[MissingPart], lost: LostRanges, *, is_serial: bool
) -> list[Record]:
    """Return the records and markers whose offsets are proven, with these offsets."""
    by_range: dict[LostRange, list[MissingPart]] = {}
    for part in parts:
        if lost_range := locate_part(part, lost, is_serial=is_serial):
            by_range.setdefault(lost_range, []).append(part)
        elif part.stop != OPEN_END and not lost.select(part.start, part.stop):
            return []  # the log has no room for this commit, so the journal is not its own
    return [
        structs.replace(record, offset=offset)
        for lost_range in sorted(by_range)
        for start, records in _arrange(log, lost_range, by_range[lost_range], is_serial=is_serial)
        for offset, record in enumerate(records, start)
    ]


def _arrange(
    log: Log, lost: LostRange, parts: Sequence[MissingPart], *, is_serial: bool
) -> Iterator[tuple[int, list[Record]]]:
    """Yield each series of records that has a proven place in the range, with its first offset."""
    first = [it for it in parts if is_serial and it.follows_run]
    last = [it for it in parts if is_serial and it.precedes_run and not it.follows_run]
    inner = [it for it in parts if not (is_serial and (it.follows_run or it.precedes_run))]
    inner.sort(key=attrgetter("commit.decided_at", "transaction"))
    records = [record for part in (*first, *inner, *last) for record in part.records]
    is_ordered = all(one.commit.precedes(other.commit) for one, other in pairwise(inner))
    if is_ordered and _fits_exactly(log, lost, records):
        yield lost.start, records
    elif len(records) <= lost.stop - lost.start:
        # A part between two runs of its own transaction should have filled the range.
        yield from ((lost.start, it.records) for it in first if not it.precedes_run)
        yield from ((lost.stop - len(it.records), it.records) for it in last)


def _fits_exactly(log: Log, lost: LostRange, records: Sequence[Record]) -> bool:
    """Do the records fill all offsets of the range, or else all damaged bytes at the log's end?"""
    if lost.start + len(records) == min(lost.stop, log.end):
        return True
    tail = log.find_damaged_tail() if lost.stop == OPEN_END else None
    size = sum(LENGTH_BYTES + encoded_size(record) for record in records)
    return tail is not None and (tail.start_offset, tail.length) == (lost.start, size)
