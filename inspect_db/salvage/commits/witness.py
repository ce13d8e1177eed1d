"""Apply the rules of ``credibility`` to the parts that logs lack, and to the journal as a whole.

If the journal has no common history with the logs, it gives no part at all, unless those logs are
wholly gone, so that its copies are the only ones. ``journal_facts`` reads the clues from the files.

The history is common if a log or a producer checkpoint has one of the journal's commits, and no
record differs other than by zeroed bytes. The journal counts as missing if it shares no commit and
has some that the logs lack, if several records differ, or if it has aborted what the logs commit.
So does a journal whose first commits a recovery has already restored, even if a broker has added
others since. A single differing record may be damage, so it neither rejects nor excuses a journal.
"""

from collections.abc import Sequence
from typing import Final

from cursus.replay.plan import Plan
from inspect_db.check.foreign_journal import Rejection
from inspect_db.salvage.commits.credibility import weigh_clues
from inspect_db.salvage.commits.journal_facts import JournalFacts
from inspect_db.salvage.commits.lost_ranges import LostRanges
from inspect_db.salvage.commits.missing_parts import MissingPart
from inspect_db.salvage.commits.survey import Survey
from inspect_db.salvage.metadata.transactions import Commit, Journal
from inspect_db.salvage.reading.log import Log

_FOREIGN: Final = "it is from another history"


class JournalWitness:
    """The journal of a surveyed directory. ``is_older`` means that a finding says so."""

    def __init__(self, plan: Plan, journal: Journal, survey: Survey, *, is_older: bool) -> None:
        self._survey = survey
        self._facts = JournalFacts(plan, journal, survey, is_older=is_older)

    def list_missing_parts(self, log: Log, lost: LostRanges) -> list[MissingPart]:
        """Return the proven and the doubtful parts that a log lacks."""
        if self._facts.is_all_that_is_left:
            return self._facts.find_parts(log, lost)
        if not self._facts.has_common_history:
            return []
        return [
            part._replace(is_proven=credibility == "proven")
            for part, clues in self._facts.collect_clues(log, lost)
            if (credibility := weigh_clues(clues)) in {"proven", "doubtful"}
        ]

    def explain_rejection(self, faulty_logs: Sequence[Log]) -> Rejection | None:
        """Say why nothing in the journal may be used, not even its states and consumer offsets."""
        if self._survey.comparison.is_foreign:
            return Rejection(f"{_FOREIGN}: its records differ from those in the logs")
        if self._facts.has_aborted_a_commit:
            return Rejection(f"{_FOREIGN}: it has aborted a transaction that the logs commit")
        if self._facts.is_all_that_is_left:
            return None
        missing = [
            (log, part, clues)
            for log in faulty_logs
            for part, clues in self._facts.collect_clues(log, LostRanges(log))
            if not clues.may_have_expired
        ]
        unexplained = [
            (log, part, clues)
            for log, part, clues in missing
            if weigh_clues(clues) != "earlier_life"
        ]
        # An earlier life explains a missing commit, but not a differing record beside it.
        suspicious = missing if self._survey.comparison.is_contradicted else unexplained
        if suspicious and not self._facts.shares_a_commit:
            # Or the journal is right, and these logs are from before its first commit.
            topics = sorted({log.key[0] for log, _, _ in unexplained})
            reason = "it may be from another history: the logs have none of its records"
            return Rejection(reason, tuple(topics))
        if any(
            it.is_in_life_by_files and weigh_clues(it) == "abandoned" for _, _, it in unexplained
        ):
            return Rejection(f"{_FOREIGN}: it continues with other commits than the logs")
        traceless = [
            (log, part)
            for log, part, clues in unexplained
            if clues.is_in_life_by_journal and not clues.has_trace
        ]
        if self._facts.has_recovered_commit(traceless):
            return Rejection("it is from before a recovery, which has already restored its records")
        return None

    @property
    def known_commits(self) -> dict[int, Commit]:
        """The commits of which the journal shows every record, so that nothing is left to infer."""
        survey = self._survey
        # The intact logs are not compared if the journal agrees with the damaged ones.
        is_unchallenged = not (survey.is_fully_compared or survey.comparison.is_contradicted)
        return survey.commits if self._facts.has_common_history or is_unchallenged else {}
