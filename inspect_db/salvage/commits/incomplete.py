"""Name the transactions that have lost records in one partition.

* It is *certain* if the journal has a record that the log lacks, if a sequence is missing, or if a
  marker directly follows a lost range.
* It is *possible* for a run without a marker, and for a transaction of another partition that was
  committed at about the same time.
* A transaction that was wholly inside a lost range is *unknown*.

Each lost offset held one record or marker. Those that are accounted for leave no room for others:
if one offset is lost after a run, it was the marker, and the transaction is whole.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.recovery.incomplete_transactions import MAX_NAMED, Certainty
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.rows.completed_transactions import EPOCH_BITS
from inspect_db.salvage.commits.commit_order import find_commits_between
from inspect_db.salvage.commits.journal_copies import MissingPart, locate_part
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRange, LostRanges
from inspect_db.salvage.commits.runs import ABORT, NO_MARKER, Run, group_runs, is_among
from inspect_db.salvage.commits.survey import Survey

#: A record and its marker.
_SMALLEST_COMMIT: Final = 2
#: Other partitions are searched for this many lost ranges of a log. Wherever that search runs, the
#: result also says that further transactions may be incomplete.
_MAX_SEARCHED_RANGES: Final = 100


class IncompleteSearch:
    """Collects the incomplete transactions of one log, in ``certainties``.

    ``parts`` is what the log lacks of the journal's commits. ``proven`` are the transactions whose
    records are delivered although they have no marker here.
    """

    def __init__(
        self,
        survey: Survey,
        key: PartitionKey,
        lost: LostRanges,
        parts: Sequence[MissingPart],
        proven: Collection[int],
    ) -> None:
        self._survey, self._key, self._lost = survey, key, lost
        self._runs = runs = survey.runs[key]
        #: The commits of which the journal shows every record, so that nothing is left to infer.
        self._known = {} if survey.differing else survey.commits
        #: The number of offsets in each range that nothing accounts for.
        self._unexplained = {it: it.stop - it.start for it in lost.ranges}
        self.certainties: dict[int, Certainty] = dict.fromkeys(
            survey.differing.get(key, ()), "possible"
        )
        for part in parts:
            self._add_missing_part(part)
        is_irregular = (
            (runs["marker"] == NO_MARKER) | (runs["first_sequence"] != 1) | (runs["records"] == 0)
        )
        irregular = [
            own_runs
            for number, own_runs in group_runs(
                runs, runs["transaction"][is_irregular].tolist()
            ).items()
            if number not in self._known and own_runs[-1].marker != ABORT
        ]
        for own_runs in irregular:
            self._check_sequences(own_runs)
        for *_, last_run in irregular:
            if last_run.marker == NO_MARKER:
                self._check_end(last_run, is_proven=last_run.transaction in proven)
        roomy = [it for it, count in self._unexplained.items() if count >= _SMALLEST_COMMIT]
        # A recovery turns committed records into ordinary ones, which need no marker. They precede
        # the first transaction of the new history.
        first_offset = int(runs["offset"][0]) if len(runs) else OPEN_END
        self.may_have_others = bool(roomy) or any(
            self._unexplained[it] > 0 for it in lost.select(0, first_offset)
        )
        for lost_range in roomy[:_MAX_SEARCHED_RANGES]:
            for transaction in self._find_concurrent(lost_range):
                if len(self.certainties) >= MAX_NAMED:
                    return
                if transaction not in self._known:
                    self._name(transaction, is_certain=False)

    def _name(self, transaction: int, *, is_certain: bool) -> None:
        if is_certain or transaction not in self.certainties:
            self.certainties[transaction] = "certain" if is_certain else "possible"

    def _add_missing_part(self, part: MissingPart) -> None:
        is_known = part.transaction in self._known
        lost_range = locate_part(part, self._lost, is_serial=self._survey.is_serial)
        if lost_range and is_known:
            self._unexplained[lost_range] -= len(part.records)
        if part.application_records:
            may_have_expired = not lost_range and part.start < self._lost.expired_below
            self._name(part.transaction, is_certain=is_known and not may_have_expired)

    def _check_sequences(self, runs: Sequence[Run]) -> None:
        """Look for the records that a transaction has lost before each of its runs."""
        start, next_sequence = 0, 1
        for run in runs:
            if ranges := self._lost.select(start, run.offset):
                nearest = ranges[-1]
                # A marker has no place in the sequence, but follows at least one record.
                missing = run.first_sequence - next_sequence if run.records else int(not start)
                if start and self._survey.is_serial and nearest == (start, run.offset):
                    missing = missing if run.records else run.offset - start
                if missing > 0 or not run.records:
                    self._name(run.transaction, is_certain=missing > 0)
                if missing > 0 and (self._survey.is_serial or len(ranges) == 1):
                    self._unexplained[nearest] -= missing
            start, next_sequence = run.stop, run.first_sequence + run.records

    def _check_end(self, run: Run, *, is_proven: bool) -> None:
        """Decide whether a transaction may have lost more than the marker after its last run."""
        ranges = self._lost.select(run.stop, OPEN_END)
        if self._survey.is_serial:
            ranges = ranges[:1]
        if len(ranges) == 1:
            self._unexplained[ranges[0]] -= 1
        if not is_proven or len(ranges) != 1 or self._unexplained[ranges[0]]:
            self._name(run.transaction, is_certain=False)

    def _find_concurrent(self, lost: LostRange) -> Iterator[int]:
        """Yield the transactions of other partitions that may have written to a lost range.

        Those of unrelated applications are left out: the ID or the partition of a candidate must be
        known to write together with this log. So there is none if no transaction of this log spans
        partitions.
        """
        if not self._partners:
            return
        survey, own = self._survey, self._runs["transaction"]
        others = {key: it["transaction"] for key, it in survey.runs.items() if key != self._key}
        split = np.count_nonzero(self._runs["offset"] < min(lost.start, np.iinfo(np.int64).max))
        windows = find_commits_between(
            own[:split],
            own[split:],
            list(others.values()),
            len(survey.numbers.ids),
            is_serial=survey.is_serial,
        )
        for key, window in zip(others, windows, strict=True):
            is_related = self._is_own_id[window >> EPOCH_BITS] | (key in self._partners)
            yield from window[is_related][:MAX_NAMED].tolist()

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
