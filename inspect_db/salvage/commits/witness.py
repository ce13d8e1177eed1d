"""Decide how far the journal can be believed about the parts that a log lacks.

A frame has a transactional ID, an epoch and the name of a topic, and all three can be used again.
So a part is *proven* only if these questions have a positive answer:

1. Does the journal have a common history with the logs? If not, it gives no part at all.
2. Is this commit in that history? A journal can also continue with commits that were abandoned,
   when the directory went back to a backup.
3. Is it from the present life of the topic?
4. Is retention ruled out?

A part that fails one of the last three is kept as a doubtful one, unless the files explain it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.segment.control_record import marker_producer_id
from cursus.formats.segment.text_column import Int64s
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.topic_lives import Name, TopicLives
from cursus.replay.plan import Plan
from cursus.replay.rows.completed_transactions import EPOCH_BITS
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRanges
from inspect_db.salvage.commits.missing_parts import MissingPart, find_missing_parts
from inspect_db.salvage.commits.room import Room
from inspect_db.salvage.commits.runs import EPOCH_LIMIT, is_among
from inspect_db.salvage.commits.survey import Survey
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Commit, Journal


class _Life(NamedTuple):
    """The commits of a topic's present life."""

    #: Those that the topic's own files prove.
    by_files: set[Name]
    #: These, and those that follow if the journal's last frame is the last that was written. An
    #: older journal can look the same.
    by_journal: set[Name]
    was_truncated: bool


class JournalWitness:
    """The journal of a surveyed directory. ``is_older`` means that a finding says so."""

    def __init__(self, plan: Plan, journal: Journal, survey: Survey, *, is_older: bool) -> None:
        self._plan, self._journal, self._survey = plan, journal, survey
        self._is_older = is_older
        self._lives: dict[str, _Life] = {}

    def list_missing_parts(self, log: Log, lost: LostRanges) -> list[MissingPart]:
        """Return the proven and the doubtful parts that a log lacks."""
        if not self.has_common_history:
            return []
        survey = self._survey
        parts = find_missing_parts(log.key, survey.runs[log.key], survey.commits, lost)
        if self._plan.in_use:  # a running broker has finished more commits since its logs were read
            parts = [it for it in parts if it.stop != OPEN_END]
        return list(self._weigh_parts(log, parts)) if parts else []

    def _weigh_parts(self, log: Log, parts: Sequence[MissingPart]) -> Iterator[MissingPart]:
        # A lost end that only the journal suggests cannot confirm the journal.
        lost, life = LostRanges(log), self._find_life(log.key[0])
        rooms = {it: Room(log, it) for it in lost.ranges}
        surviving = self._survey.find_runs([part.transaction for part in parts])
        with_runs = {run.transaction for _, run in surviving}
        for part in parts:
            name = part.commit.state.id, part.commit.state.epoch
            ranges = lost.select(part.start, part.stop)
            is_in_gap = any(rooms[it].can_hold(part.records) for it in ranges)
            has_trace = part.transaction in with_runs or self._is_checkpointed(part.commit)

            was_abandoned = not (has_trace or is_in_gap) and self._is_behind
            could_be_first_of_life = is_in_gap and (bool(life.by_files) or not life.was_truncated)
            if was_abandoned or not (name in life.by_journal or could_be_first_of_life):
                continue

            is_in_history = has_trace or self._continues_logs(part, is_in_gap=is_in_gap)
            is_in_life = name in life.by_files or (
                name in life.by_journal and is_in_gap and not life.was_truncated
            )
            may_have_expired = part.start < lost.expired_below and not part.locate(
                lost, is_serial=self._survey.is_serial
            )
            yield part._replace(is_proven=is_in_history and is_in_life and not may_have_expired)

    # -- the history -----------------------------------------------------------------------

    @cached_property
    def has_common_history(self) -> bool:
        """Do the logs or their checkpoints have a commit of the journal, and contradict none?"""
        comparison = self._survey.comparison
        return not comparison.is_contradicted and (
            comparison.has_equal_record
            or any(map(self._is_checkpointed, self._survey.commits.values()))
        )

    @property
    def known_commits(self) -> dict[int, Commit]:
        """The commits of which the journal shows every record, so that nothing is left to infer."""
        survey = self._survey
        # The intact logs are not compared if the journal agrees with the damaged ones.
        is_unchallenged = not (survey.is_fully_compared or survey.comparison.is_contradicted)
        return survey.commits if self.has_common_history or is_unchallenged else {}

    def _is_checkpointed(self, commit: Commit) -> bool:
        """Does a producer checkpoint end with the last record and the marker of this commit?"""
        state = commit.state
        for key, records in commit.records.items():
            producers = self._get_checkpoint(key)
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

    def _continues_logs(self, part: MissingPart, *, is_in_gap: bool) -> bool:
        """Does a commit that has left no trace follow what the logs have, and not a branch?"""
        last_in_logs = int(self._last_numbers[part.transaction >> EPOCH_BITS])
        knows_last = last_in_logs < 0 or last_in_logs in self._survey.commits
        return not self._is_behind and (is_in_gap or knows_last)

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
