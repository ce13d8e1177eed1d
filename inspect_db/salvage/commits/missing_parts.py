"""Find the records that a log lacks and the journal still has, and narrow down their offsets.

The journal stores no offsets, so other runs must bound a part. Suppose that it has the commits a:1,
b:4 and a:2, which were written in this order, each with two records::

    offset   10   11 … 16   17   18   19
    log      a:1  (lost)    a:2  a:2  marker

The second record and the marker of a:1 are one part, which *follows* its run, from offset 11 on.
The whole of b:4 is another part, which lies between a:1 and a:2: from 11 up to 17.

A commit precedes another if it has the same ID and a lower epoch, or if it was finished before the
other was decided.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from cursus.formats.record import Record
from cursus.formats.segment.control_record import commit_marker
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.rows.completed_transactions import EPOCH_BITS
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRange, LostRanges
from inspect_db.salvage.commits.runs import NO_MARKER, Run, Runs, group_runs, iter_runs
from inspect_db.salvage.metadata.transactions import Commit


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
    #: Did this log once have the part? ``witness`` decides that.
    is_proven: bool = False

    @property
    def application_records(self) -> list[Record]:
        """The records without the marker."""
        return [record for record in self.records if not record.is_control]

    def locate(self, lost: LostRanges, *, is_serial: bool) -> LostRange | None:
        """Return the lost range that held the part, or ``None`` if that is unknown."""
        ranges = lost.select(self.start, self.stop)
        if ranges and is_serial and self.follows_run:
            return ranges[0] if ranges[0].start == self.start else None
        if ranges and is_serial and self.precedes_run:
            return ranges[-1] if ranges[-1].stop == self.stop else None
        return ranges[0] if len(ranges) == 1 and self.start >= lost.expired_below else None


def find_missing_parts(
    key: PartitionKey, runs: Runs, all_commits: Mapping[int, Commit], lost: LostRanges
) -> list[MissingPart]:
    """Compare the runs of a log with the commits that wrote to a partition of its name."""
    parts = _find_parts(key, runs, all_commits)
    return [it for it in parts if not (_is_still_to_be_written(it) or _has_expired(it, lost))]


def find_unfinished_parts(
    key: PartitionKey, runs: Runs, all_commits: Mapping[int, Commit]
) -> list[MissingPart]:
    """Return the ends of commits that the log may have lost, or may never have had."""
    unfinished = {number: it for number, it in all_commits.items() if not it.is_finished}
    return list(filter(_is_still_to_be_written, _find_parts(key, runs, unfinished)))


def _find_parts(
    key: PartitionKey, runs: Runs, all_commits: Mapping[int, Commit]
) -> list[MissingPart]:
    commits = {number: it for number, it in all_commits.items() if key in it.records}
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
    return parts


def overfill_ranges(parts: Iterable[MissingPart], lost: LostRanges, end: int) -> bool:
    """Do the parts need more offsets below ``end`` than the lost ranges in their bounds have?"""
    free = {it: min(it.stop, end) - it.start for it in lost.ranges}
    # The part that must end first takes the lowest offsets, which leaves the most for the others.
    for part in sorted(parts, key=lambda it: it.stop):
        needed = len(part.records)
        for lost_range in lost.select(part.start, part.stop):
            taken = min(needed, free[lost_range])
            free[lost_range] -= taken
            needed -= taken
        if needed:
            return True
    return False


def _is_still_to_be_written(part: MissingPart) -> bool:
    """Is this the end of an unfinished commit, which the broker and the salvage append anyway?"""
    return not (part.commit.is_finished or part.precedes_run)


def _has_expired(part: MissingPart, lost: LostRanges) -> bool:
    """Can retention have removed the part, and is no lost range an alternative?"""
    return part.start < lost.expired_below and not lost.select(part.start, part.stop)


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
        #: Element n is the offset after the n commits that were finished first.
        self._highest_stops = list(accumulate((stop for _, stop in finished), max, initial=0))
        starts = (start for _, start in reversed(decided))
        #: Element n is the first offset of all but the n commits that were decided first.
        self._lowest_starts = list(accumulate(starts, min, initial=OPEN_END))[::-1]

    def find(self, transaction: int) -> tuple[int, int]:
        """Return the start and the stop of the offsets that the commit can have had."""
        starts, stops = zip(
            self._bound_by_times(self._commits[transaction]),
            self._bound_by_epochs(transaction),
            strict=True,
        )
        return max(starts), min(stops)

    def _bound_by_times(self, commit: Commit) -> tuple[int, int]:
        start = self._highest_stops[bisect_left(self._finished_at, commit.decided_at)]
        stop = self._lowest_starts[bisect_right(self._decided_at, commit.finished_at)]
        return start, stop

    def _bound_by_epochs(self, transaction: int) -> tuple[int, int]:
        """Use the previous and the next run of the same ID, which the journal need not have."""
        start, stop = 0, OPEN_END
        index = int(np.searchsorted(self._transactions, transaction))
        for run in iter_runs(self._by_transaction[max(index - 1, 0) : index + 1]):
            if run.transaction >> EPOCH_BITS != transaction >> EPOCH_BITS:
                continue
            if run.transaction < transaction:
                start = run.stop
            else:
                stop = run.offset
        return start, stop
