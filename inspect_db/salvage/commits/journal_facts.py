"""Find what the logs and checkpoints show about the history of the journal, and about its commits.

This module decides nothing. ``credibility`` weighs its clues.
"""

from collections.abc import Container, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.formats.segment.control_record import marker_producer_id
from cursus.formats.segment.text_column import Int64s
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.topic_lives import Name, TopicLives
from cursus.replay.checks.transactions import NEVER
from cursus.replay.losses import select_faults
from cursus.replay.plan import Plan
from cursus.replay.rows.completed_transactions import EPOCH_BITS
from inspect_db.salvage.backups.shared_records import Side, get_content, read_chunks
from inspect_db.salvage.commits.credibility import Clues
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRanges
from inspect_db.salvage.commits.missing_parts import MissingPart, find_missing_parts
from inspect_db.salvage.commits.room import Room
from inspect_db.salvage.commits.runs import COMMIT, EPOCH_LIMIT, is_among
from inspect_db.salvage.commits.survey import Survey
from inspect_db.salvage.metadata.transactions import Commit, Journal
from inspect_db.salvage.reading.log import Log

#: The number of lost records that are searched among the restored ones of a log.
_SAMPLE: Final = 16


class _Life(NamedTuple):
    """The commits of a topic's present life."""

    #: Those that the topic's own files prove.
    by_files: set[Name]
    #: These, and those that follow if the journal's last frame is the last that was written. An
    #: older journal can look the same.
    by_journal: set[Name]
    was_truncated: bool


class JournalFacts:
    """The journal of a surveyed directory. ``is_older`` means that a finding says so."""

    def __init__(self, plan: Plan, journal: Journal, survey: Survey, *, is_older: bool) -> None:
        self._plan, self._journal, self._survey = plan, journal, survey
        self._is_older = is_older
        self._lives: dict[str, _Life] = {}

    def find_parts(self, log: Log, lost: LostRanges) -> list[MissingPart]:
        """Return the parts that the journal has and a log lacks."""
        parts = find_missing_parts(log.key, self._survey.runs[log.key], self._survey.commits, lost)
        # A running broker has finished more commits since its logs were read.
        return [it for it in parts if it.stop != OPEN_END] if self._plan.in_use else parts

    def collect_clues(self, log: Log, lost: LostRanges) -> Iterator[tuple[MissingPart, Clues]]:
        """Yield each part that a log lacks, with its clues."""
        if not (parts := self.find_parts(log, lost)):
            return
        shown = LostRanges(log)  # a lost end that only the journal suggests cannot confirm it
        rooms = {it: Room(log, it) for it in shown.ranges}
        surviving = self._survey.find_runs([part.transaction for part in parts])
        with_runs = {run.transaction for _, run in surviving}
        life = self._find_life(log.key[0])
        for part in parts:
            name = part.commit.state.id, part.commit.state.epoch
            ranges = shown.select(part.start, part.stop)
            is_located = part.locate(shown, is_serial=self._survey.is_serial) is not None
            clues = Clues(
                has_trace=part.transaction in with_runs or self._is_checkpointed(part.commit),
                fits_a_gap=any(rooms[it].can_hold(part.records) for it in ranges),
                has_intact_sibling=any(
                    key[0] == log.key[0] and key != log.key and self._has_lost_nothing(key)
                    for key in part.commit.records
                ),
                may_have_expired=part.start < shown.expired_below and not is_located,
                is_in_life_by_files=name in life.by_files,
                is_in_life_by_journal=name in life.by_journal,
                was_truncated=life.was_truncated,
                has_life_any_commit=bool(life.by_files),
                is_journal_behind=self._is_behind,
                precedes_branch=part.commit.finished_at < self._earliest_branch,
                knows_last_commit_of_id=self._knows_last_commit_of_id(part),
            )
            yield part, clues

    def _has_lost_nothing(self, key: PartitionKey) -> bool:
        if (partition := self._plan.partitions.get(key)) is None:
            return False
        log = partition.log
        ends_at_checkpoint = (partition.hwm.written or 0) == log.log_end
        return (
            bool(log.segments)
            and log.has_full_history
            and ends_at_checkpoint
            and not select_faults(log.findings)
        )

    # -- the history -----------------------------------------------------------------------

    @cached_property
    def has_common_history(self) -> bool:
        """Do the logs or their checkpoints have a commit of the journal, and contradict none?"""
        return self.shares_a_commit and not self._survey.comparison.is_contradicted

    @cached_property
    def shares_a_commit(self) -> bool:
        """Do the logs or their checkpoints have a commit of the journal?"""
        comparison = self._survey.comparison
        # A checkpoint has no contents, so it proves nothing for a log whose contents differ.
        ignored = comparison.differing if comparison.is_contradicted else ()
        return comparison.has_equal_record or any(
            self._is_checkpointed(commit, ignored) for commit in self._survey.commits.values()
        )

    @property
    def has_aborted_a_commit(self) -> bool:
        """Does a log have records and a commit marker of a transaction that the journal aborts?

        An abort is final and writes nothing, and no flipped bit changes both a record and a marker.
        """
        aborted = [
            self._survey.numbers.encode(name, epoch)
            for (name, epoch), state in self._journal.states.items()
            if state == "aborted" and 0 <= epoch < EPOCH_LIMIT
        ]
        return any(
            run.records and run.marker == COMMIT for _, run in self._survey.find_runs(aborted)
        )

    @cached_property
    def is_all_that_is_left(self) -> bool:
        """Have all logs of the journal's commits lost everything that could prove or refute it?"""
        keys = {key for commit in self._survey.commits.values() for key in commit.records}
        logs = (self._plan.partitions[key].log for key in keys & self._plan.partitions.keys())
        is_empty = not any(scan.segment.size for log in logs for scan in log.segments)
        return is_empty and not self.has_common_history

    def _is_checkpointed(self, commit: Commit, ignored: Container[PartitionKey] = ()) -> bool:
        """Does a producer checkpoint end with the last record and the marker of this commit?"""
        state = commit.state
        for key, records in commit.records.items():
            producers = {} if key in ignored else self._get_checkpoint(key)
            last, marker = (
                producers.get(state.producer),
                producers.get(marker_producer_id(state.id)),
            )
            expected = (state.epoch, max(records), state.epoch)
            if last and marker and (last.epoch, last.sequence, marker.epoch) == expected:
                return True
        return False

    def _get_checkpoint(self, key: PartitionKey) -> dict[str, ProducerEntry]:
        partition = self._plan.partitions.get(key)
        checkpoint = partition.producers.checkpoint if partition else None
        return checkpoint.producers if checkpoint else {}

    @cached_property
    def _shared_commits(self) -> list[Commit]:
        """The journal's commits of which the logs have a part."""
        commits = self._survey.commits
        runs = self._survey.find_runs(list(commits))
        return [commits[number] for number in {run.transaction for _, run in runs}]

    def has_recovered_commit(self, traceless: Sequence[tuple[Log, MissingPart]]) -> bool:
        """Does a log have one of these parts as the plain records that a recovery writes?

        If a broker has run on a journal from before that recovery, the journal shares its later
        commits with the logs. So only the ones before the first shared commit can show its origin.
        """
        first_shared_at = min((it.decided_at for it in self._shared_commits), default=NEVER)
        early: dict[Log, list[Record]] = {}
        for log, part in traceless:
            if part.commit.finished_at < first_shared_at:
                early.setdefault(log, []).extend(part.application_records)
        return any(_has_restored_copy(log, records[:_SAMPLE]) for log, records in early.items())

    @cached_property
    def _earliest_branch(self) -> int:
        """The time from which the journal's commits may be those of an abandoned branch."""
        shared, frames = self._shared_commits, self._plan.journal.frames
        decisions = {(it.transactional_id, it.epoch) for it in frames if it.state == "committing"}
        # Compaction removes such frames. While one is there, so are all later commits, and the logs
        # of another branch would have contradicted them.
        if not self._is_behind and any((it.state.id, it.state.epoch) in decisions for it in shared):
            return NEVER
        return max((commit.decided_at for commit in shared), default=0)

    def _knows_last_commit_of_id(self, part: MissingPart) -> bool:
        """If not, that commit may be one that the journal's own history has never had."""
        last_in_logs = int(self._last_numbers[part.transaction >> EPOCH_BITS])
        return last_in_logs < 0 or last_in_logs in self._survey.commits

    @cached_property
    def _last_numbers(self) -> Int64s:
        """The last transaction of each ID in all logs, or -1."""
        last = np.full(len(self._survey.numbers.ids), -1, np.int64)
        for runs in self._survey.runs.values():
            np.maximum.at(last, runs["transaction"] >> EPOCH_BITS, runs["transaction"])
        return last

    @cached_property
    def _is_behind(self) -> bool:
        """Do the logs have commits that were written after the journal's last frame?

        No finding shows this if each ID is used once. But IDs expire in the order of their use, so
        a journal that has one commit also knows the IDs of all later ones.
        """
        survey = self._survey
        commits = np.array(sorted(survey.commits), np.int64)
        is_known_id = np.array(
            [
                it.decode("utf-8", "surrogateescape") in self._journal.latest
                for it in survey.numbers.ids
            ]
        )
        for runs in survey.runs.values():
            is_after_a_commit = np.logical_or.accumulate(is_among(runs["transaction"], commits))
            if not is_known_id[runs["transaction"][is_after_a_commit] >> EPOCH_BITS].all():
                return True
        return self._is_older

    # -- the lives of topics ---------------------------------------------------------------

    def _find_life(self, topic: str) -> _Life:
        if topic not in self._lives:
            storage = self._plan.topics.topics.get(topic)
            definition = storage.definition if storage else None
            epochs = (definition and definition.lifecycle_epoch, storage and storage.marker_epoch)
            was_truncated = any(epoch and epoch > 1 for epoch in epochs)
            first_epochs = self._find_first_epochs(topic)
            by_files, by_journal = (
                self._topic_lives.select_present(
                    topic, first_epochs, was_truncated=was_truncated, is_latest=is_latest
                )
                for is_latest in (False, not self._is_behind)
            )
            self._lives[topic] = _Life(by_files, by_journal, was_truncated)
        return self._lives[topic]

    @cached_property
    def _topic_lives(self) -> TopicLives:
        states = (*self._journal.read_superseded_states(), *self._journal.latest.values())
        return TopicLives(self._plan.journal, states)

    def _find_first_epochs(self, topic: str) -> dict[str, int]:
        """Return the lowest epoch of the journal's IDs in the logs and checkpoints of a topic."""
        survey = self._survey
        first = np.full(len(survey.numbers.ids), EPOCH_LIMIT, np.int64)
        keys = [key for key in survey.runs if key[0] == topic]
        for numbers in (survey.runs[key]["transaction"] for key in keys):
            np.minimum.at(first, numbers >> EPOCH_BITS, numbers % EPOCH_LIMIT)
        checkpoints = list(map(self._get_checkpoint, keys))
        epochs = {}
        for number, commit in survey.commits.items():
            name = commit.state.id
            markers = (it.get(marker_producer_id(name)) for it in checkpoints)
            epochs[name] = min(
                [int(first[number >> EPOCH_BITS]), *(it.epoch for it in markers if it)]
            )
        return epochs


def _has_restored_copy(log: Log, records: Sequence[Record]) -> bool:
    """Has a recovery written any of these records to the log?"""
    partition = log.plan.partitions.get(log.key)
    if not (records and partition and RESTORE_PRODUCER in partition.producers.effective):
        return False
    side, contents = Side(log.evidence, partition), set(map(get_content, records))
    chunks = read_chunks(side, side.list_segments().values())
    found = (record for chunk in chunks for record in chunk.select_by_content(contents))
    return any(record.producer_id == RESTORE_PRODUCER.encode() for record in found)
