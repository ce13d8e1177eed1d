"""Survey the transactions of a damaged directory, and fill its logs from the journal."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress

from cursus.catalogue.findings import FormatError
from cursus.console.progress import stage
from cursus.formats.segment.record_checksums import CHANGED
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.salvage.backups.originals import check_copies
from inspect_db.salvage.commits.incomplete import Incomplete, find_incomplete
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRanges
from inspect_db.salvage.commits.missing_parts import (
    MissingPart,
    find_missing_parts,
    find_unfinished_parts,
    overfill_ranges,
)
from inspect_db.salvage.commits.outcomes import prove_commits
from inspect_db.salvage.commits.placement import place_by_checksums, place_copies
from inspect_db.salvage.commits.runs import insert_runs, iter_runs, select_runs
from inspect_db.salvage.commits.survey import Survey
from inspect_db.salvage.commits.suspects import Suspects
from inspect_db.salvage.commits.witness import JournalWitness
from inspect_db.salvage.metadata.transactions import Decisions, Entry, Journal
from inspect_db.salvage.reading.extents import covers_offsets
from inspect_db.salvage.reading.journal_segment import JournalSegment
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.overtaken import withdraw_overtaken_copies


@dataclass(frozen=True, slots=True)
class Examination:
    """The result of :func:`examine_directory`."""

    survey: Survey
    witness: JournalWitness
    journal: Journal
    suspects: Suspects

    def decide(self, key: PartitionKey, entries: Iterable[Entry]) -> Decisions:
        """Return the outcomes of the transactions that have these ``entries`` in a log."""
        proven = self._prove_commits(key) if self.suspects.is_affected(key) else ()
        return Decisions(self.journal, key, entries, set(map(self.survey.numbers.decode, proven)))

    def list_missing_parts(self, key: PartitionKey) -> list[MissingPart]:
        """Return what the journal has and the filled log lacks, in the order of the commits."""
        log = self.suspects.get_log(key)
        parts = self.witness.list_missing_parts(log, LostRanges(log))
        return sorted(parts, key=lambda part: (part.commit.decided_at, part.transaction))

    def find_incomplete(self, key: PartitionKey, lost: LostRanges) -> Incomplete:
        """Name the transactions that have lost records in the filled log."""
        parts = self.witness.list_missing_parts(self.suspects.get_log(key), lost)
        known = self.witness.known_commits
        return find_incomplete(self.survey, key, lost, parts, known, self._prove_commits(key))

    def find_lost_marker(self, key: PartitionKey) -> int | None:
        """Return the first offset at which a commit has lost its marker, if no gap follows."""
        lost = LostRanges(self.suspects.get_log(key))
        for run in iter_runs(select_runs(self.survey.runs[key], list(self._prove_commits(key)))):
            state = self.journal.states.get(self.survey.numbers.decode(run.transaction))
            if state != "committing" and not lost.select(run.stop, OPEN_END):
                return run.stop
        return None

    def has_overfilled_gaps(self, key: PartitionKey) -> bool:
        """Does the journal have more lost records than the gaps of a log can have held?"""
        log = self.suspects.get_log(key)
        lost, restarts = LostRanges(log), log.list_possible_restarts()
        # Damage inside a segment proves its own size, which a doubtful part cannot refute.
        parts = (
            part
            for part in self.witness.list_missing_parts(log, lost)
            if part.is_proven or (restarts and part.start >= lost.expired_below)
        )
        # A gap before an empty last segment is an open range, but the verdict counts its offsets.
        return overfill_ranges(parts, lost, log.end if log.end in restarts else OPEN_END)

    def find_reused_offset(self, key: PartitionKey) -> int | None:
        """Return the lowest offset that a broker can have given to a new record after a loss."""
        log = self.suspects.get_log(key)
        lost, marker = LostRanges(log), self.find_lost_marker(key)
        restarts = log.list_possible_restarts()
        offsets = [
            part.start
            for part in self.list_missing_parts(key)
            if part.is_proven and part.stop != OPEN_END and not lost.select(part.start, part.stop)
            # A start continues after all committed offsets, so no group skips a record there.
            if not any(part.start <= offset <= part.stop for offset in restarts)
        ]
        if marker is not None and marker < log.end:
            offsets.append(marker)
        return min(offsets, default=None)

    def _prove_commits(self, key: PartitionKey) -> set[int]:
        return prove_commits(self.survey, key, self.journal, self.witness.known_commits)


def examine_directory(
    evidence: Evidence,
    plan: Plan,
    journal: Journal,
    suspects: Suspects,
    read_log: Callable[[PartitionKey], Log],
) -> Examination:
    """Survey all partitions, and add the journal's copies to the faulty logs of ``suspects``."""
    survey = Survey(journal)
    faulty_logs = [suspects.get_log(key) for key in sorted(suspects.faulty)]
    with stage("reading the transactions"):
        for log in faulty_logs:
            survey.add_log(log)
        # Before the journal may add anything, all records that it shares with the logs must agree.
        compare = suspects.disagree_with_journal or any(
            find_missing_parts(log.key, survey.runs[log.key], survey.commits, LostRanges(log))
            for log in faulty_logs
        )
        for key in sorted(suspects.members - suspects.faulty):
            if plan.partitions[key].log.deleted:
                survey.add_log(read_log(key))
            elif key[0] in suspects.transactional_topics:
                survey.add_intact_log(evidence, plan.partitions[key], compare=compare)
    witness = JournalWitness(plan, journal, survey, is_older=suspects.is_journal_older)
    if not suspects.is_journal_older:
        parts = {it.key: witness.list_missing_parts(it, LostRanges(it)) for it in faulty_logs}
        vanished = _find_vanished_commits(faulty_logs, parts)
        for log in faulty_logs:
            _fill_from_journal(log, survey, parts[log.key], vanished.get(log.key[0], ()))
    return Examination(survey, witness, journal, suspects)


def _find_vanished_commits(
    logs: Iterable[Log], parts: Mapping[PartitionKey, Sequence[MissingPart]]
) -> dict[str, set[int]]:
    """Return, by topic, the commits that one of its logs lacks, without a sign of damage."""
    vanished: dict[str, set[int]] = {}
    for log in logs:
        lost = LostRanges(log)
        # Above a lagging checkpoint, a lost end looks like a crash.
        may_be_cut = bool(log.unread_bytes) or log.hwm < log.end
        for part in parts[log.key]:
            if not (lost.select(part.start, part.stop) or (may_be_cut and part.stop == OPEN_END)):
                vanished.setdefault(log.key[0], set()).add(part.transaction)
    return vanished


def _fill_from_journal(
    log: Log, survey: Survey, parts: Sequence[MissingPart], vanished: Collection[int]
) -> None:
    """Add the copies whose place is proven to a log, and to its runs in the survey."""
    try:
        placed = place_copies(log, parts, vanished, is_serial=survey.is_serial)
        unfinished = find_unfinished_parts(log.key, survey.runs[log.key], survey.commits)
        # A checksum is the stronger proof of an offset.
        confirmed = place_by_checksums(log, unfinished)
        by_offset = {it.offset: it for it in (*placed, *confirmed)}
        placed = [by_offset[offset] for offset in sorted(by_offset)]
        if not (records := [it for it in placed if it.offset >= log.first_restorable]):
            return
        copies = JournalSegment(log.key, records)
        wrong = check_copies(log, [copies], copies.extents)[CHANGED]
        is_wrong = covers_offsets(wrong, copies.extents["offset"])
        if not (records := list(compress(records, ~is_wrong))):
            return
        log.add_journal_records(records)
    except FormatError:
        return  # no broker can have written such a record
    overtaken = withdraw_overtaken_copies(log)
    withdrawn = {*overtaken.resent, *overtaken.events}
    added = survey.numbers.convert_records(it for it in records if it.offset not in withdrawn)
    survey.runs[log.key] = insert_runs(survey.runs[log.key], added)
