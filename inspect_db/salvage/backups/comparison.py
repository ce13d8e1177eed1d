"""Decide whether a backup holds the same logs as a log directory, and which of the two is ahead.

A recovery may take records from a backup only if they belong to the same log. A topic name and an
offset do not prove that: after a truncation, a deletion or a restore, the broker gives the same
offsets to new records. The log then has another *history*.

The comparison starts with the topic's *lifecycle epoch*, which rises with each truncation. If the
epochs are equal, the records at the offsets that both sides have decide. With a letter for each
record::

    directory   backup    relation
    a b c d     a b c     same
    a b c d     a b x y   diverged   (a common beginning, then two histories)
    a b c d     w x y     other      (different from the first shared offset)
    . . c d     a b       unproven   (no shared offset)

A record that differs between equal ones is usually damaged, and leaves the relation ``same``.
Without a shared record, the topic's consumer groups decide, because a deletion or a truncation ends
them all. If the directory has lost all records of a topic, its settings count too. Where no file
decides, the operator can confirm that the topic is the same. Loss records prove nothing.

A rebuild keeps the history. But ``__consumer_offsets`` cannot hold loss records, so after a loss of
its end, that topic may be shorter than in the backup, or have new records at its old offsets.

``ours`` always belongs to the directory, and ``theirs`` to the backup. A partition's ``key`` is
``(topic, partition number)``.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, Literal

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.evidence.checksums import is_verified, may_fail_checksum
from cursus.evidence.restores import read_listed_history, read_restores
from cursus.formats import history, timestamps
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery import restore_history
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.formats.segment.loss_record import count_lost
from cursus.formats.segment.record_checksums import CHANGED, INTACT
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.losses import find_retention_end, select_faults
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_names, collect_suspects, find_damaged_parts
from inspect_db.check.renames import is_read_from_rescued_file
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.backups.given_up import may_have_given_up_records
from inspect_db.salvage.backups.originals import check_copies
from inspect_db.salvage.backups.shared_records import (
    ChangeRun,
    SharedRecords,
    Side,
    compare_logs,
    is_same_record,
)
from inspect_db.salvage.metadata.definitions import UNDEFINED_STORAGE, read_declared_topics
from inspect_db.salvage.reading import extents
from inspect_db.salvage.reading.log import Log

#: Besides the four relations above, ``truncated`` means that the topic was truncated after the
#: backup, and ``newer`` that the backup has seen a truncation that the directory has not.
Relation = Literal["same", "unproven", "other", "diverged", "truncated", "newer"]
#: The number of records that are compared on each side of a range.
_NEIGHBOURS: Final = 4
#: The number of bytes that are compared at the end of a segment.
_LAST_BYTES: Final = 4096
_END: Final = layout.MAX_OFFSET


class Comparison:
    """A log directory and one backup. Each result is computed when it is first needed.

    Each side has an ``evidence``, which reads its files, and a ``plan``, which holds what the
    broker's startup check has found in them: topics, logs, groups, and problems (``findings``).
    """

    def __init__(self, evidence: Evidence, plan: Plan, backup: Backup) -> None:
        self.evidence, self.plan, self.backup = evidence, plan, backup
        self._substitutes: Mapping[str, TopicDefinition] = {}
        self._relations: dict[str, Relation] = {}
        self._partition_relations: dict[str, set[Relation]] = {}
        self._shared = backup.recall_comparison(evidence, plan)
        #: The partitions of the backup, by topic.
        self.backup_partitions: dict[str, list[PartitionKey]] = {}
        for key in backup.plan.partitions:
            self.backup_partitions.setdefault(key[0], []).append(key)

    def with_substitutes(self, definitions: Mapping[str, TopicDefinition]) -> Comparison:
        """Return a comparison in which these ``definitions`` replace a manifest that is lost.

        A rebuild declares them, so they must lead to the same results before it as afterwards.
        """
        other = Comparison(self.evidence, self.plan, self.backup)
        other._substitutes, other._shared = definitions, self._shared
        return other

    def find_relation(self, topic: str) -> Relation:
        """Return how the backup's topic relates to the directory's; see :data:`Relation`."""
        if topic not in self._relations:
            self._relations[topic] = self._compute_relation(topic)
        return self._relations[topic]

    @cached_property
    def shared_keys(self) -> set[PartitionKey]:
        """The partitions that both have in the same lifecycle epoch."""
        keys = self.plan.partitions.keys() & self.backup.plan.partitions.keys()
        # The set has one element if both epochs are equal.
        return {key for key in keys if len(set(self.get_lifecycle_epochs(key[0]))) == 1}

    def list_sides(self, key: PartitionKey) -> tuple[Side, Side]:
        """A partition of the directory, and that of the backup."""
        theirs = Side(self.backup.evidence, self.backup.plan.partitions[key])
        return Side(self.evidence, self.plan.partitions[key]), theirs

    def compare(self, key: PartitionKey) -> SharedRecords:
        """Compare every record that both have in a partition.

        The result has the offset at which another history clearly begins (``diverged_at``), and the
        ``runs`` of consecutive differing records before it.
        """
        if key not in self._shared:
            self._shared[key] = compare_logs(*self.list_sides(key))
        return self._shared[key]

    def can_reveal_damage(self, key: PartitionKey) -> bool:
        """Can the backup reveal damaged records in this partition? Both logs must begin alike."""
        if key not in self.shared_keys or self.find_relation(key[0]) not in {"same", "diverged"}:
            return False
        return self._relate_by_records(key) != "other"

    def count_compared(self) -> tuple[int, int]:
        """Count the application records that were compared, and those that were not."""
        compared = total = 0
        for key, ours in self.plan.partitions.items():
            if key[0] == layout.INTERNAL_TOPIC:
                continue
            side = Side(self.evidence, ours)
            own = sum(map(side.count_records, side.list_segments().values()))
            total += own
            if self.can_reveal_damage(key):
                compared += min(self.compare(key).compared, own)
        return compared, total - compared

    def find_divergence(self, key: PartitionKey) -> int | None:
        """The first offset from which the backup's log may have another history, or ``None``.

        This is more cautious than ``diverged_at``: any earlier difference counts too, unless it is
        shown to be damage.
        """
        if key not in self.shared_keys:
            return None
        shared = self.compare(key)
        for run in shared.runs:
            if not self._is_damage(run):
                return run.changes[0].offset
        return shared.diverged_at

    def _is_damage(self, run: ChangeRun) -> bool:
        """Are these consecutive differing records damaged, and not from another history?"""
        # A foreign record has another size or sender, which damage does not explain.
        if any(change.looks_like_other_record for change in run.changes):
            return False
        if all(change.fails_checksum for change in run.changes):
            return True
        # Once any log has diverged, only bytes overwritten with zeros still count as damage.
        if self.has_diverged and not all(change.zeroed for change in run.changes):
            return False
        if run.anchors_after:  # equal records follow, so the history is the same
            return True
        # No equal record follows, so only the backup's checksum list can show the damage.
        findings = self.backup.plan.findings
        return all(may_fail_checksum(findings, change.backup_path) for change in run.changes)

    def list_damaged_offsets(self, key: PartitionKey) -> set[int]:
        """The offsets of the records that differ, and that are no sign of another history."""
        if key not in self.shared_keys:
            return set()
        stop = self.find_divergence(key)
        offsets = (item.offset for run in self.compare(key).runs for item in run.changes)
        return {offset for offset in offsets if stop is None or offset < stop}

    def may_have_given_up_records(self, key: PartitionKey) -> bool:
        """Can the backup have originals of this partition's loss records?"""
        if key not in self.shared_keys:
            return False
        ours, theirs = self.plan.partitions[key].log, self.backup.plan.partitions[key].log
        return may_have_given_up_records(theirs, ours.lost_offsets)

    @cached_property
    def was_rebuilt_since(self) -> bool:
        """Does the directory record a rebuild since the backup, and nothing that goes back?"""
        ours, theirs = map(read_listed_history, (self.evidence, self.backup.evidence))
        return restore_history.was_only_rebuilt(before=theirs, after=ours)

    @cached_property
    def has_only_other_logs(self) -> bool:
        """Do the records show that this is the backup of another store?"""
        topics = self.backup_partitions.keys() - {layout.INTERNAL_TOPIC}
        relations = set().union(*map(self._list_partition_relations, topics))
        return "other" in relations and relations.isdisjoint({"same", "diverged"})

    @property
    def _has_rebuilt_groups(self) -> bool:
        """Does a rebuild explain any difference in ``__consumer_offsets``?"""
        return self.was_rebuilt_since and not self.has_only_other_logs

    def may_have_other_history(self, topic: str) -> bool:
        """Does the directory show a restore, a recovery or a new topic since the backup?"""
        if not self.is_backup_an_ancestor or self.has_diverged or self._has_other_checksum_list:
            return True
        return any(self._list_registered_again(topic))

    @cached_property
    def _has_other_checksum_list(self) -> bool:
        """Was the directory restored from another backup after this backup was made?

        Each backup has a file that lists its checksums, and a restore copies that file too.
        """
        ours, theirs = (
            it.get(layout.CHECKSUM_LIST) for it in (self.evidence, self.backup.evidence)
        )
        if ours is None or theirs is None:
            return ours is not None
        # The list was already in the directory when the backup was made, so that restore is older.
        made_at = self.backup.last_write.time or 0
        if self.has_original_file_times:
            made_at = max(made_at, timestamps.from_unix_ns(theirs.mtime_ns))
        if timestamps.from_unix_ns(ours.ctime_ns) < made_at:
            return False
        own_list = self.evidence.read(ours.path, theirs.size)
        return own_list != self.backup.evidence.read(ours.path, theirs.size)

    def looks_restored_from_older_backup(self, ours: str, theirs: str) -> bool:
        """Does the file at the path ``ours`` look restored from an earlier backup?

        It does if it still matches a checksum list in the directory, or if it was last modified
        before the backup's file ``theirs``.
        """
        own_file, backup_file = self.evidence.get(ours), self.backup.evidence.get(theirs)
        is_older = (
            own_file is not None
            and backup_file is not None
            and own_file.mtime_ns < backup_file.mtime_ns
        )
        return is_verified(self.evidence, ours) or (is_older and self.has_original_file_times)

    def shares_file_times(self, topic: str) -> bool:
        """Does any file of the topic have the same modification time on both sides?

        If so, no recovery has run since the backup, because a recovery rewrites every file.
        """
        return any(map(self._has_same_time, self.backup.evidence.children(topic)))

    def get_lifecycle_epochs(self, topic: str) -> tuple[int, int]:
        """The lifecycle epochs of the records in the directory and in the backup."""
        ours = self.plan.find_lifecycle_epoch(topic)
        if topic in self._declared and topic not in self.plan.topics.topics:  # it has no marker
            ours = self._declared[topic].lifecycle_epoch or 1
        theirs = self.backup.plan.find_lifecycle_epoch(topic)
        return ours, theirs

    @cached_property
    def is_backup_an_ancestor(self) -> bool:
        """Can the directory have developed from the backup in normal operation?

        If so, a difference such as a deleted topic was made on purpose. Otherwise the directory is
        older than the backup, or has another history.
        """
        if self.has_begun_anew:
            return False
        # A deleted topic has no epoch that the backup could exceed.
        topics = (topic for topic in self.backup_partitions if topic in self.plan.topics.topics)
        if self.is_backup_ahead or any(
            self.find_relation(it) in {"newer", "diverged"} for it in topics
        ):
            return False
        if layout.INTERNAL_TOPIC not in self._damaged_topics and self._may_have_other_groups():
            return False
        return not self.plan.holds_nothing

    @cached_property
    def has_begun_anew(self) -> bool:
        """Has a broker started on an empty volume since this backup of its series?

        Without groups, the content looks as if somebody had deleted each topic. But the empty logs
        of ``__consumer_offsets`` would then have kept their times.
        """
        if not self.backup.is_of_series or read_restores(self.evidence):
            return False
        logs = [it for it in self.evidence.entries if it.kind is layout.FileKind.SEGMENT_LOG]
        if not logs or any(it.mtime_ns < self.backup.changed_ns for it in logs):
            return False
        # A copy has new times too, and a recovery or retention can have changed all its records.
        if any(RESTORE_PRODUCER in it.producers.from_log for it in self.plan.partitions.values()):
            return False
        used = {key[0] for key, it in self.backup.plan.partitions.items() if it.log.record_count}
        if all(map(self.has_expired_past_backup, used)):
            return False
        return not any(map(self.shares_records, self.backup_partitions))

    def _may_have_other_groups(self) -> bool:
        """May the backup's ``__consumer_offsets`` come from another history?"""
        if self._has_rebuilt_groups:
            return False
        relation = self.find_relation(layout.INTERNAL_TOPIC)
        if relation == "unproven" and self.has_expired_past_backup(layout.INTERNAL_TOPIC):
            # Compaction has removed the groups of that time, so another topic must decide.
            return not any(map(self.shares_records, self.backup_partitions))
        return relation in {"other", "unproven"}

    def has_expired_past_backup(self, topic: str) -> bool:
        """Has retention or compaction passed the end of each of the backup's logs of this topic?"""
        for key in self.backup_partitions.get(topic, ()):
            ours, theirs = self.plan.partitions.get(key), self.backup.plan.partitions[key].log
            if ours is None or theirs.damaged:
                return False
            scans = filter(ours.log.is_compacted, ours.log.segments)
            # ``following`` is the base offset of the next segment.
            compacted = (it.segment.following or 0 for it in scans)
            if theirs.record_count and theirs.log_end > max([ours.log.log_start, *compacted]):
                return False
        return True

    def backup_begins_earlier(self, topic: str) -> bool:
        """Does a log of this topic begin earlier in the backup than in the directory?"""
        ours, theirs = self.plan.partitions, self.backup.plan.partitions
        keys = filter(ours.__contains__, self.backup_partitions.get(topic, ()))
        return any(theirs[key].log.log_start < ours[key].log.log_start for key in keys)

    @cached_property
    def is_backup_ahead(self) -> bool:
        """Does the backup have records past the directory's log end, in a ``same`` topic?"""
        return self.has_rolled_back_records or bool(self.topics_ahead)

    @cached_property
    def topics_ahead(self) -> set[str]:
        """The ``same`` topics in which the backup has a longer log, apart from damaged ones."""
        return {
            topic
            for topic, keys in self.backup_partitions.items()
            if topic != layout.INTERNAL_TOPIC or not self._has_rebuilt_groups
            if any(map(self._is_longer, keys)) and self.find_relation(topic) == "same"
        }

    @cached_property
    def has_rolled_back_records(self) -> bool:
        """Was the backup ahead when a rebuild ran? The logs have jumped beyond its ends since."""
        for key in self.shared_keys:
            ours, theirs = self.plan.partitions[key].log, self.backup.plan.partitions[key].log
            for loss in (it for it in ours.lost_offsets if it.reason == "rolled_back"):
                start, stop = max(loss.first, theirs.log_start), min(loss.last + 1, theirs.log_end)
                if count_lost(theirs.lost_offsets, start, stop) < stop - start:
                    return True
        return False

    @cached_property
    def has_diverged(self) -> bool:
        """Have the two sides received different writes since a common state?

        This concerns the whole broker. If one topic has diverged, the last records of any other
        topic may differ too.
        """
        relations = {
            self.find_relation(topic)
            for topic in self.backup_partitions
            if topic != layout.INTERNAL_TOPIC
        }
        if "diverged" in {*relations, self._find_other_history(layout.INTERNAL_TOPIC)}:
            return True
        # A diverged log looks like ``other`` once retention has removed the common beginning. So
        # does a topic that was deleted and created again, but then the backup would not be ahead.
        return "other" in relations and self.is_backup_ahead

    @cached_property
    def has_original_file_times(self) -> bool:
        """Has the backup kept its file times? After ``cp -r``, it looks younger than it is."""
        return any(map(self._has_same_time, self.backup.evidence.entries))

    def _has_same_time(self, theirs: Entry) -> bool:
        ours = self.evidence.get(theirs.path)
        mtime_ns = ours.mtime_ns if ours and ours.type == theirs.type == "file" else 0
        # Most archives keep only whole seconds.
        return mtime_ns > 0 and theirs.mtime_ns in {mtime_ns, mtime_ns - mtime_ns % 10**9}

    def has_all_of_the_directory(self) -> bool:
        """Would no record be lost if the backup replaced the directory?"""
        for key, ours in self.plan.partitions.items():
            theirs = self.backup.plan.partitions.get(key)
            if key[0] == layout.INTERNAL_TOPIC or not (ours.log.record_count or ours.log.damaged):
                continue
            if theirs is None or ours.log.damaged or self.find_relation(key[0]) != "same":
                return False
            if not self._has_all_offsets(key):
                return False
        return True

    def shares_records(self, topic: str) -> bool:
        """Do records show that the topic is the same, and not only its definition?"""
        return "same" in self._list_partition_relations(topic)

    def _has_all_offsets(self, key: PartitionKey) -> bool:
        """Has the backup every offset of the log? It may have been retained or compacted since."""
        ours, theirs = self.plan.partitions[key].log, self.backup.plan.partitions[key].log
        if theirs.log_end < ours.log_end or theirs.log_start > ours.log_start:
            return False
        if theirs.record_count == theirs.log_end - theirs.log_start:
            return True
        shared = extents.find_common_spans(
            self.read_own_log(key).trusted_extents, self.backup.read_log(key).trusted_extents
        )
        return sum(stop - start for start, stop in shared) >= ours.record_count

    def read_own_log(self, key: PartitionKey) -> Log:
        """Locate the readable records of a partition in the directory alone."""
        return Log(self.evidence, self.plan, key, self.plan.manifest.by_name.get(key[0]))

    def _is_longer(self, key: PartitionKey) -> bool:
        """Does the backup's log end after the directory's?

        False for a damaged topic: its log may be shorter only because it has lost records.
        """
        ours = self.plan.partitions.get(key)
        if ours is None or key[0] in self._damaged_topics:
            return False
        return self.backup.plan.partitions[key].log.log_end > ours.log.next_offset

    @cached_property
    def _damaged_topics(self) -> set[str]:
        """The topics that have lost files or bytes.

        This excludes a topic whose intact files only contradict other files of the directory. It
        may have been restored from an older backup, which :meth:`_is_longer` must be able to show.
        """
        plan = self.plan
        damaged = collect_names(find_damaged_parts(self._faults, plan))
        if not plan.manifest.definitions:  # the startup check could not miss any log
            logs = Counter(topic for (topic, _), it in plan.partitions.items() if it.log.segments)
            damaged.update(
                name for name, it in self._declared.items() if logs[name] < it.partitions
            )
        return damaged

    @cached_property
    def _faults(self) -> list[Finding]:
        """Without a manifest, even intact logs of ``__consumer_offsets`` are in a broker's way."""
        faults = select_faults(self.plan.findings)
        is_lost = not self.plan.manifest.present
        return [it for it in faults if not (is_lost and it.code == UNDEFINED_STORAGE)]

    def _has_lost_records(self, topic: str) -> bool:
        """Is the topic damaged, or has a rebuild given up offsets that the backup may have?"""
        keys = self.backup_partitions.get(topic, ())
        return topic in self._damaged_topics or any(map(self.may_have_given_up_records, keys))

    @cached_property
    def _declared(self) -> Mapping[str, TopicDefinition]:
        """The directory's topics, also if only a salvage can read or replace its manifest."""
        declared = self.plan.manifest.by_name or read_declared_topics(self.evidence, self.plan)
        return declared or self._substitutes

    def _compute_relation(self, topic: str) -> Relation:
        """Decide by lifecycle epochs, then by shared records, and last by groups and settings."""
        ours, theirs = self.get_lifecycle_epochs(topic)
        if ours > theirs:
            return "truncated"
        if ours < theirs:  # recreating a topic resets its epoch
            return "other" if self.was_deleted_since(topic) else "newer"
        keys = self.backup_partitions.get(topic, [])
        relations = self._list_partition_relations(topic)
        if difference := self._find_other_history(topic):
            is_explained = topic == layout.INTERNAL_TOPIC and self._has_rebuilt_groups
            return "unproven" if is_explained else difference
        logs = (self.backup.plan.partitions[key].log for key in keys)
        is_backup_empty = not any(log.record_count or log.damaged for log in logs)
        if "same" in relations or is_backup_empty or self._is_same_by_definition(topic):
            return "same"
        return "same" if self._has_kept_a_group(topic) or self._is_confirmed(topic) else "unproven"

    def _find_other_history(self, topic: str) -> Literal["diverged", "other"] | None:
        """Return what differing records show. To take records, no rebuild may excuse them."""
        relations = self._list_partition_relations(topic)
        if "other" in relations and relations.isdisjoint({"same", "diverged"}):
            return "other"
        # One partition with the same records shows a common beginning.
        return None if relations.isdisjoint({"diverged", "other"}) else "diverged"

    def list_traced_topics(self) -> set[str]:
        """Return the backup's topics of which a directory without a manifest still has a trace.

        A deletion removes a topic's entry and its folder, and ends its groups.
        """
        plan = self.plan
        is_current = plan.release.age not in {"older", "later"}
        if not is_current or read_declared_topics(self.evidence, plan) is not None:
            return set()
        traces = {it.path for it in self.evidence.children("") if it.type == "directory"}
        traces.update(plan.manifest.names_in_rejected_manifest)
        if not self._are_groups_suspect:
            traces.update(group.topic for group in plan.consumers.groups.values())
        return traces.intersection(self.backup_partitions)

    def needs_confirmation(self, topic: str) -> bool:
        """Would the backup fill a loss, if the operator said that its topic is the same?"""
        if self.backup.source is None or not self._has_lost_records(topic):
            return False
        ours, theirs = self.plan.partitions, self.backup.plan.partitions
        has_unexpired_records = any(
            theirs[key].log.log_end > find_retention_end(ours[key].log.removals)
            for key in ours.keys() & self.backup_partitions[topic]
        )
        is_unproven = self.find_relation(topic) == "unproven"
        return has_unexpired_records and is_unproven and self._may_be_same_topic(topic)

    def _is_confirmed(self, topic: str) -> bool:
        """The operator's word does not count against the files."""
        return topic in self.backup.confirmed_topics and self._may_be_same_topic(topic)

    def _has_kept_a_group(self, topic: str) -> bool:
        """Does a group show that the topic was neither deleted nor truncated after the backup?

        Both end every group of the topic before it can get a new record, and a group that registers
        again begins a new life. Source: docs/spec/consumer-metadata.md, section 7.5.
        """
        # A lost end of the groups' log would hide a deletion, and a restore a different history.
        if self._are_groups_suspect or self._has_other_checksum_list:
            return False
        if self._may_have_given_up_group_records:
            return False
        ours = self.plan.consumers
        return any(
            ours.epochs.get(it.name, 0) >= it.epoch and ours.continues(it)
            for it in self._find_comparable_groups(topic)
        )

    @cached_property
    def _are_groups_suspect(self) -> bool:
        """Do the directory's own files show that ``__consumer_offsets`` may lack records?"""
        suspects = collect_suspects(self._faults, self.plan)
        return layout.INTERNAL_TOPIC in collect_names(suspects)

    @cached_property
    def _may_have_given_up_group_records(self) -> bool:
        """Can a rebuild have hidden a loss in ``__consumer_offsets``? It looks like compaction."""
        ours, theirs = map(_count_gone_group_records, (self.plan, self.backup.plan))
        return ours > theirs and self.was_rebuilt_since

    def was_deleted_since(self, topic: str) -> bool:
        """Do the topic's groups show that it was deleted and recreated after the backup?

        They do if the lives of all of them have ended. A truncation ends them too, but raises the
        topic's lifecycle epoch, which the caller must have compared.
        """
        ours, theirs = self.plan.consumers, self._find_comparable_groups(topic)
        return bool(theirs) and all(
            ours.epochs.get(it.name, 0) > it.epoch and ours.has_ended(it) for it in theirs
        )

    @cached_property
    def recorded_deletions(self) -> set[str]:
        """The topics whose deletion only the directory's history has. Use this only for wording."""
        ours, theirs = (
            {
                (it.topic, it.at)
                for _, it in history.decode(read_listed_history(evidence))
                if it.kind == "topic_deleted" and it.topic
            }
            for evidence in (self.evidence, self.backup.evidence)
        )
        return {topic for topic, _ in ours - theirs}

    def _find_comparable_groups(self, topic: str) -> list[GroupState]:
        """The groups of the topic in the backup, if the directory shows their fate."""
        if topic == layout.INTERNAL_TOPIC or topic not in self._declared:
            return []
        return self._backup_groups_by_topic.get(topic, []) if self._continues_groups else []

    @cached_property
    def _backup_groups_by_topic(self) -> dict[str, list[GroupState]]:
        """A group with a pattern belongs only to the topics on which it has offsets."""
        groups: dict[str, list[GroupState]] = {}
        for group in self.backup.plan.consumers.groups.values():
            for topic in {group.topic, *group.offsets}:
                groups.setdefault(topic, []).append(group)
        return groups

    @cached_property
    def _continues_groups(self) -> bool:
        """Is the directory's ``__consumer_offsets`` that of the backup, with all later records?

        One that is damaged, or was put back from an older copy, can lack the end of a group.
        """
        internal = layout.INTERNAL_TOPIC
        if internal in self._damaged_topics or self.find_relation(internal) != "same":
            return False
        return not any(map(self._is_longer, self.backup_partitions.get(internal, ())))

    def _list_partition_relations(self, topic: str) -> set[Relation]:
        """Return the relations that the records of the topic's partitions show."""
        if topic not in self._partition_relations:
            keys = (
                key for key in self.backup_partitions.get(topic, []) if key in self.plan.partitions
            )
            self._partition_relations[topic] = set(map(self._relate_by_records, keys))
        return self._partition_relations[topic]

    def _relate_by_records(self, key: PartitionKey) -> Relation:
        """Return the relation that the shared records of one partition show."""
        shared = self.compare(key)
        if shared.first_offset is None:
            is_same = self._end_with_the_same_bytes(key) or self._matches_checksums(key)
            return "same" if is_same else "unproven"
        if shared.diverged_at is None:
            return "same"
        return "other" if shared.diverged_at == shared.first_offset else "diverged"

    def _matches_checksums(self, key: PartitionKey) -> bool:
        """Do the checksums that lost records have left behind confirm the backup's records?"""
        scans = self.backup.plan.partitions[key].log.segments
        names = (layout.segment_checksums(key[1], it.segment.base) for it in scans)
        if not any(self.evidence.get(layout.topic_file(key[0], name)) for name in names):
            return False
        theirs = self.backup.read_log(key)
        copies = check_copies(self.read_own_log(key), theirs.segments, theirs.trusted_extents)
        return bool(len(copies[INTACT])) and not len(copies[CHANGED])

    def _end_with_the_same_bytes(self, key: PartitionKey) -> bool:
        """Does the longer log have the last bytes of the shorter one, at the same position?

        This is the fallback for logs in which no shared offset can be read. Zeros prove nothing.
        """
        one, two = (
            {base: scan.segment for base, scan in side.list_segments().items()}
            for side in self.list_sides(key)
        )
        if not one or not two:
            return False
        # The base offset and size of the last segment of the shorter log.
        base, size = min((max(side), side[max(side)].size) for side in (one, two))
        if base not in one or base not in two:
            return False
        start = max(size - _LAST_BYTES, 0)
        with (
            suppress(OSError),
            self.evidence.open(one[base].path) as first,
            self.backup.evidence.open(two[base].path) as second,
        ):
            data = first.pread(size - start, start)
            return any(data) and data == second.pread(size - start, start)
        return False

    def _is_same_by_definition(self, topic: str) -> bool:
        """May a topic that has lost all its records to damage count as the backup's topic?

        Records that a broker has rescued, or added after the loss, change nothing about that.
        """
        logs = (item.log for key, item in self.plan.partitions.items() if key[0] == topic)
        return (
            self._has_lost_records(topic)
            and all(_was_emptied(log) or self._begins_with_rescued_segment(log) for log in logs)
            and self._may_be_same_topic(topic)
        )

    def _may_be_same_topic(self, topic: str) -> bool:
        """Do neither the settings nor the groups suggest that the topic was created again?

        Both manifests must declare it, and the directory's manifest must be up to date.
        """
        plan = self.plan
        ours = self._declared.get(topic)
        theirs = self.backup.plan.manifest.by_name.get(topic)
        if theirs is None and may_fail_checksum(self.backup.plan.findings, layout.MANIFEST):
            theirs = ours  # the backup has lost its manifest, so its settings cannot object
        if ours is None or theirs is None or topic == layout.INTERNAL_TOPIC:
            return False
        if any(item.code in codes_with(Trait.STALE_MANIFEST) for item in plan.findings):
            return False
        # Each change of settings raises the revision, so these would be two different topics.
        if ours.revision == theirs.revision and ours != theirs:
            return False
        foreign = self._find_other_history(layout.INTERNAL_TOPIC)
        return not (
            foreign or self.was_deleted_since(topic) or any(self._list_registered_again(topic))
        )

    def _begins_with_rescued_segment(self, log: CheckedLog) -> bool:
        return is_read_from_rescued_file(self.evidence, log.segments[0].segment.path)

    def may_be_recreated_unnoticed(self, topic: str) -> bool:
        """Does neither a record nor a group show that the topic has existed since the backup?

        A topic that is created again gets the same entry in the manifest.
        """
        return not (
            self.shares_records(topic) or self._has_kept_a_group(topic) or self._is_confirmed(topic)
        )

    def _list_registered_again(self, topic: str) -> Iterator[str]:
        """Yield the groups of this topic that may have begun a new life since the backup.

        A deletion of the topic ends the registration of its groups, or removes their offsets.
        """
        ours = self.plan.consumers
        if layout.INTERNAL_TOPIC in self._damaged_topics:
            return
        for name, theirs in self.backup.plan.consumers.groups.items():
            group = ours.groups.get(name)
            has_new_epoch = group is not None and group.epoch > theirs.epoch
            if has_new_epoch and topic in theirs.offsets and not ours.continues(theirs):
                yield name


def _count_gone_group_records(plan: Plan) -> int:
    logs = (it.log for key, it in plan.partitions.items() if key[0] == layout.INTERNAL_TOPIC)
    return sum(log.log_end - log.record_count for log in logs)


def _was_emptied(log: CheckedLog) -> bool:
    """Has the log no record, except those after the gap that a start has left?"""
    if not log.record_count:
        return True
    # A rebuild removes what spoke against a backup, such as old events that it holds back, or a
    # stale manifest. So its loss records may stand for those of a topic that was created again.
    if log.lost_offsets:
        return False
    # A broker closes an empty segment for no other reason, and compaction would leave a marker.
    first = log.segments[0].segment
    return not (first.size or first.gaps_allowed)


def find_nearest_offsets(shared: Sequence[tuple[int, int]], start: int, stop: int) -> list[int]:
    """Pick the offsets to compare before a backup fills the gap from ``start`` up to ``stop``.

    ``shared`` has the ranges that both logs have. For ``[(0, 10), (20, 22)]`` and the gap from 10
    up to 20, the result is ``[6, 7, 8, 9, 20, 21]``.
    """
    before = [(a, min(b, start)) for a, b in shared if a < start][-_NEIGHBOURS:]
    after = [(max(a, stop), b) for a, b in shared if b > stop][:_NEIGHBOURS]
    lower = [offset for a, b in before for offset in range(a, b)[-_NEIGHBOURS:]]
    upper = [offset for a, b in after for offset in range(a, b)[:_NEIGHBOURS]]
    return lower[-_NEIGHBOURS:] + upper[:_NEIGHBOURS]


def find_first_difference(one: Log, other: Log, offsets: Sequence[int]) -> int | None:
    """The first of these shared offsets at which the two logs have different records."""
    ours, theirs = one.find_records(offsets), other.find_records(offsets)
    differing = (offset for offset in offsets if not is_same_record(ours[offset], theirs[offset]))
    return next(differing, None)
