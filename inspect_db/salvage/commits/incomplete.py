"""Name the transactions that have lost records in one partition.

Each lost offset held one record or marker. Those that are accounted for leave no room for others::

    offset   10   11 … 15   16            17
    log      a:1  (lost)    a:3, seq. 2   marker

One of the five lost offsets held the first record of a:3, and one the marker of a:1. Three are
*unexplained*. They may have held more records of a:1, or another commit, which needs two. If only
two offsets were lost, a:1 would be whole, and no other transaction could be affected.

If a broker has reused the lost offsets, their number is unknown. Such a place is a *seam*. The
number is also unknown if more is accounted for than a range can hold: after a kill, a start leaves
a gap only up to a checkpoint that lags.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus.formats.recovery.incomplete_transactions import MAX_NAMED, Certainty
from cursus.formats.segment.loss_record import count_lost
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.rows.completed_transactions import EPOCH_BITS, NUMBER_LIMIT
from inspect_db.salvage.commits.commit_order import find_commits_between
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRange, LostRanges
from inspect_db.salvage.commits.missing_parts import MissingPart
from inspect_db.salvage.commits.runs import ABORT, NO_MARKER, Run, group_runs, is_among
from inspect_db.salvage.commits.survey import Survey

#: A record and its marker.
_SMALLEST_COMMIT: Final = 2
#: Other partitions are searched for this many lost ranges of a log. Wherever that search runs, the
#: result also says that further transactions may be incomplete.
_MAX_SEARCHED_RANGES: Final = 100


class Incomplete(NamedTuple):
    """The named transactions of a log, and whether unknown ones may be incomplete too."""

    certainties: dict[int, Certainty]
    may_have_others: bool


def find_incomplete(
    survey: Survey,
    key: PartitionKey,
    lost: LostRanges,
    parts: Sequence[MissingPart],
    known: Collection[int],
    proven: Collection[int],
) -> Incomplete:
    """Find the incomplete transactions of a log, from the strongest evidence to the weakest.

    ``parts`` is what the log lacks of the journal's ``known`` commits. ``proven`` are the
    transactions whose records are delivered although they have no marker here.
    """
    search = _Search(survey, key, lost, known)
    search.name_changed_commits()
    search.name_missing_parts(parts)
    irregular = search.list_irregular_transactions()
    for runs in irregular:
        search.name_missing_sequences(runs)
    # Only now is it known how many offsets the other side of each range accounts for.
    for *_, last_run in irregular:
        if last_run.marker == NO_MARKER:
            search.name_lost_end(last_run, is_proven=last_run.transaction in proven)
    search.name_concurrent_commits()
    return Incomplete(search.certainties, search.may_have_others())


class _Search:
    """The steps of :func:`find_incomplete`. Each adds names, and explains lost offsets."""

    def __init__(
        self, survey: Survey, key: PartitionKey, lost: LostRanges, known: Collection[int]
    ) -> None:
        self._survey, self._key, self._lost, self._known = survey, key, lost, known
        self._runs = survey.runs[key]
        self._unexplained = {it: it.stop - it.start for it in lost.ranges}
        #: For each seam, the offsets of the present log between which it lies.
        self._seams: dict[LostRange, None] = {}
        self.certainties: dict[int, Certainty] = {}

    def _name(self, transaction: int, *, is_certain: bool) -> None:
        if is_certain or transaction not in self.certainties:
            self.certainties[transaction] = "certain" if is_certain else "possible"

    def name_changed_commits(self) -> None:
        """Name those with a record that differs from the journal's copy, and may be damaged."""
        for name in self._survey.comparison.differing.get(self._key, ()):
            self._name(self._survey.numbers.encode(*name), is_certain=False)

    def name_missing_parts(self, parts: Sequence[MissingPart]) -> None:
        """Name those of which the journal has a record that the log lacks."""
        for part in parts:
            if part.application_records:
                self._name(part.transaction, is_certain=part.is_proven)
            if part.follows_run and not self._list_ranges_after(part.start):
                self._add_seam(part.start, part.start)
            elif not self._lost.select(part.start, part.stop):
                self._add_seam(part.start, part.stop)
            elif part.is_proven and (
                lost_range := part.locate(self._lost, is_serial=self._survey.is_serial)
            ):
                self._unexplained[lost_range] -= len(part.records)

    def _list_ranges_after(self, stop: int) -> list[LostRange]:
        """Return the ranges that can hold the rest of a transaction whose run ends at ``stop``."""
        return self._lost.select(stop, stop + 1 if self._survey.is_serial else OPEN_END)

    def _add_seam(self, start: int, stop: int) -> None:
        self._seams[LostRange(start, stop)] = None

    def list_irregular_transactions(self) -> list[list[Run]]:
        """Return the runs of each transaction with a partial run, unless the journal has it."""
        runs = self._runs
        is_irregular = (
            (runs["marker"] == NO_MARKER) | (runs["first_sequence"] != 1) | (runs["records"] == 0)
        )
        grouped = group_runs(runs, runs["transaction"][is_irregular].tolist())
        return [
            own_runs
            for number, own_runs in grouped.items()
            if number not in self._known and own_runs[-1].marker != ABORT
        ]

    def name_missing_sequences(self, runs: Sequence[Run]) -> None:
        """Name a transaction that has lost records before one of its runs."""
        for previous, run in zip((None, *runs), runs, strict=False):
            start = previous.stop if previous else 0
            ranges = self._lost.select(start, run.offset)
            if not ranges or self._is_old_loss(start, run, ranges, follows_run=bool(previous)):
                continue
            missing = self._count_missing_records(previous, run, ranges[-1])
            if missing > 0 or not run.records:
                self._name(run.transaction, is_certain=missing > 0)
            if missing > 0 and (self._survey.is_serial or len(ranges) == 1):
                self._unexplained[ranges[-1]] -= missing

    def _is_old_loss(
        self, start: int, run: Run, ranges: Sequence[LostRange], *, follows_run: bool
    ) -> bool:
        """Does a range that a rebuild has given up explain what is missing before a run?"""
        borders_new_loss = ranges[-1].stop == run.offset or (
            follows_run and ranges[0].start == start
        )
        return not borders_new_loss and bool(count_lost(self._lost.given_up, start, run.offset))

    def _count_missing_records(self, previous: Run | None, run: Run, nearest: LostRange) -> int:
        """Count the records that are certainly lost between two runs of one transaction."""
        if run.records:
            next_sequence = previous.first_sequence + previous.records if previous else 1
            return run.first_sequence - next_sequence
        # Only the marker is left, and it has no place in the sequence.
        if previous is None:
            return 1  # a commit has at least one record
        is_enclosed = nearest == (previous.stop, run.offset)
        return run.offset - previous.stop if is_enclosed and self._survey.is_serial else 0

    def name_lost_end(self, run: Run, *, is_proven: bool) -> None:
        """Name a transaction that may have lost more than the marker after its last run."""
        ranges = self._list_ranges_after(run.stop)
        if not ranges:
            self._add_seam(run.stop, run.stop)
        elif len(ranges) == 1:
            self._unexplained[ranges[0]] -= 1
        is_whole = is_proven and len(ranges) == 1 and not self._unexplained[ranges[0]]
        if not is_whole:
            self._name(run.transaction, is_certain=False)

    def _list_places_with_room(self) -> list[LostRange]:
        """Return the ranges and seams in which a whole commit can have been lost."""
        roomy = (it for it, count in self._unexplained.items() if not 0 <= count < _SMALLEST_COMMIT)
        return [*roomy, *self._seams]

    def may_have_others(self) -> bool:
        """May a transaction that nothing names have lost records?"""
        # A recovery turns committed records into ordinary ones, which need no marker. They precede
        # the first transaction of the new history.
        first_offset = int(self._runs["offset"][0]) if len(self._runs) else OPEN_END
        early_ranges = self._lost.select(0, first_offset)
        return bool(self._list_places_with_room()) or any(
            self._unexplained[it] > 0 for it in early_ranges
        )

    def name_concurrent_commits(self) -> None:
        """Name the transactions of other partitions that were committed at the time of a loss."""
        for place in self._list_places_with_room()[:_MAX_SEARCHED_RANGES]:
            for transaction in self._find_concurrent(place):
                if len(self.certainties) >= MAX_NAMED:
                    return
                if transaction not in self._known:
                    self._name(transaction, is_certain=False)

    def _find_concurrent(self, place: LostRange) -> Iterator[int]:
        """Yield the transactions of other partitions that may have written to a place.

        Those of unrelated applications are left out: the ID or the partition of a candidate must be
        known to write together with this log. So there is none if no transaction of this log spans
        partitions.
        """
        if not self._partners:
            return
        survey, own = self._survey, self._runs["transaction"]
        others = {key: it["transaction"] for key, it in survey.runs.items() if key != self._key}
        start, stop = np.searchsorted(self._runs["offset"], [min(it, NUMBER_LIMIT) for it in place])
        windows = find_commits_between(
            own[:start],
            own[stop:],
            list(others.values()),
            len(survey.numbers.ids),
            is_serial=survey.is_serial,
        )
        present = np.sort(own[start:stop])  # the bounds of a seam can enclose runs
        for key, window in zip(others, windows, strict=True):
            is_related = self._is_own_id[window >> EPOCH_BITS] | (key in self._partners)
            yield from window[is_related & ~is_among(window, present)][:MAX_NAMED].tolist()

    @cached_property
    def _is_own_id(self) -> NDArray[np.bool_]:
        mask = np.zeros(len(self._survey.numbers.ids), np.bool_)
        mask[self._runs["transaction"] >> EPOCH_BITS] = True
        return mask

    @cached_property
    def _partners(self) -> set[PartitionKey]:
        """The logs that share a transaction with ours. If ours has none left, all of its topic."""
        others = {key: runs for key, runs in self._survey.runs.items() if key != self._key}
        if not len(self._runs):
            return {key for key in others if key[0] == self._key[0]}
        own = np.sort(self._runs["transaction"])
        return {key for key, runs in others.items() if is_among(runs["transaction"], own).any()}
