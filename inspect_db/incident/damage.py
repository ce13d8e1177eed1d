"""Find the partitions that an incident may have affected, and count what each has lost.

Counting a loss means reading the partition again, as a dry run of the ``salvage`` that exports
readable records. So :class:`Damage` first narrows down the partitions. It starts from
``plan.findings``, the observations of the broker's startup check. Those that show a problem are
*faults*, and the topics, partitions or files that may have caused one are its *suspects*.

An *orphan* is a topic directory that the manifest does not declare. Its records are not counted
here.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import filterfalse
from typing import Final

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.formats.recovery.salvage_report import ChangedRecord
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import has_bad_blocks, is_marked_tail, is_unsynced_tail, select_damage
from cursus.replay.offset_gaps import is_before_start
from cursus.replay.suspects import (
    StoragePart,
    collect_names,
    collect_suspects,
    find_involved_parts,
    have_common_part,
)
from inspect_db.check import classification
from inspect_db.incident.losses import Loss, count_loss
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.metadata import commit_counts
from inspect_db.salvage.orphans import Orphan

OFFSET_OUT_OF_RANGE: Final = "committed_offset_out_of_range"


def _is_tail_without_commit(item: Finding) -> bool:
    """An unsynced tail had no acknowledged commit. Nor had one that upstream merely repairs."""
    is_repaired = (item.code, item.effect) == ("internal_metadata_tail_truncated", "repairs")
    return is_repaired or is_unsynced_tail(item) or is_marked_tail(item)


class Damage:
    """The faults and losses of one directory.

    ``topic_copies`` are the orphans that are copies of another topic.
    """

    def __init__(self, salvage: DirectorySalvage, topic_copies: Sequence[Orphan]) -> None:
        self.salvage = salvage
        self.topic_copies = {item.folder: item for item in topic_copies}
        self.plan = plan = classification.drop_findings_about(salvage.plan, self.topic_copies)
        self.orphan_topics = [
            name for name in plan.topics.undeclared if name not in self.topic_copies
        ]
        # The findings by their probable cause, such as "crash" or "different_times".
        self.findings_by_kind = classification.classify_findings(plan)
        self.faults = classification.select_data_faults(plan)
        suspects = self.name_suspects(filterfalse(_is_tail_without_commit, self.faults))
        self.is_offsets_topic_suspect = layout.INTERNAL_TOPIC in suspects
        #: The empty logs of partitions that a crashed broker had created, but not yet declared.
        self.undeclared_logs = [
            item.path
            for item in self.findings_by_kind.get("crash", ())
            if item.code == "declared_topic_partition_out_of_range"
        ]

    def name_suspects(self, findings: Iterable[Finding]) -> set[str]:
        """Return the names of the topics and metadata files that may have caused the findings."""
        return collect_names(collect_suspects(findings, self.plan))

    def is_orphan(self, topic: str | None) -> bool:
        """Is this an undeclared directory, with a topic of its own or a copy of another?"""
        return topic in self.orphan_topics or topic in self.topic_copies

    def count_blocked_events(self) -> int:
        """Count the intact events that a recovery leaves out, because an earlier one is lost."""
        return sum(len(loss.blocked_events) for loss in self.losses.values())

    def has_lost_only_start(self, topic: str) -> bool:
        """Are all alarms about this topic due to a loss at the start of its logs?"""
        definition = self.salvage.settings_of_topics.get(topic)
        if definition is None or definition.event_sourcing:
            return False
        faults = select_damage(self._faults_by_suspect.get(topic, ()))
        codes = {it.code for it in faults if not is_before_start(it, self.plan)}
        return codes == {"log_head_missing"}

    @cached_property
    def _faults_by_suspect(self) -> dict[str, list[Finding]]:
        faults: dict[str, list[Finding]] = {}
        for item in self.faults:
            for name in self.name_suspects([item]):
                faults.setdefault(name, []).append(item)
        return faults

    def list_groups_ahead(self) -> list[str]:
        """Return the groups that would skip new records, because no gap covers their offsets."""
        groups = set()
        for item in (it.detail for it in self.faults if it.code == OFFSET_OUT_OF_RANGE):
            partition = self.plan.partitions[str(item["topic"]), int(str(item["partition"]))]
            if int(str(item["offset"])) > partition.first_new_offset:
                groups.add(str(item["group"]))
        return sorted(groups)

    def list_blocking_faults(self) -> list[Finding]:
        """Return the faults that a person must resolve before any loss can be counted."""
        faults = [
            item
            for item in self.faults
            # A new field of a later manifest hides nothing, and nobody can resolve it.
            if (item.effect == "unknown" and item.code != "manifest_unknown_field")
            or (item.code in codes_with(Trait.FIX_BY_HAND) and not has_bad_blocks(item))
        ]
        # Files of an undefined topic block the count only if they are the first reason for a
        # refusal. After another reason, they are just a consequence of a lost manifest.
        cause = self.plan.first_cause
        if cause and cause.code == "topic_storage_without_definition":
            faults.append(cause)
        return faults

    @cached_property
    def losses(self) -> dict[PartitionKey, Loss]:
        """The loss of each partition that a fault may affect."""
        stale_topics = self.salvage.staleness.topics
        scrub = self.salvage.scrub  # compares each record with the backups
        # A ``StoragePart`` is a whole topic, or one of its partitions.
        affected = find_involved_parts(self.faults, self.plan) | set(map(StoragePart, stale_topics))
        affected.update(StoragePart(*key) for key in scrub.repaired)
        affected.update(StoragePart(*key) for key in self.salvage.mismatch.wrong_partitions)
        # A recovery leaves out a differing record if it also contradicts the journal.
        affected.update(StoragePart(item.topic, item.partition) for item in scrub.differences)
        affected.update(self._find_unchecked_partitions())
        losses = {}
        for key in self.salvage.partitions_to_save:
            topic, _ = key
            if have_common_part([StoragePart(*key)], affected) and not self.is_orphan(topic):
                losses[key] = count_loss(
                    self.salvage, key, self._journal_commits, stale=topic in stale_topics
                )
        return losses

    @cached_property
    def changed(self) -> dict[PartitionKey, Sequence[ChangedRecord]]:
        """The records that do not match their checksums, each with the origin of its copy."""
        findings = (item for item in self.faults if item.code == RECORD_CHANGED)
        parts = find_involved_parts(findings, self.plan)
        parts |= {StoragePart(*key) for key in self.salvage.mismatch.wrong_partitions}
        keys = (key for key in self.plan.partitions if key in parts and not self.is_orphan(key[0]))
        return {key: self.salvage.read_log(key).list_changed() for key in keys}

    @cached_property
    def changed_without_copy(self) -> Counter[PartitionKey]:
        """How many of them a recovery leaves out."""
        return Counter(key for key, items in self.changed.items() for it in items if not it.origin)

    @cached_property
    def _journal_commits(self) -> commit_counts.Commits:
        return commit_counts.count_committed_records(self.salvage.journal)

    def _find_unchecked_partitions(self) -> Iterator[StoragePart]:
        """Yield the logs that are absent or begin above offset 0, if the manifest is unreadable.

        Without a topic's settings, the startup check could not see that retention never applies to
        it. The salvage can, if it has found the settings elsewhere, such as in a backup.
        """
        if self.plan.manifest.definitions or self.plan.release.age != "current":
            return
        without_settings = set(self.salvage.topics_without_settings)
        for topic, number in self.salvage.partitions_to_save:
            if topic in without_settings:
                continue
            partition = self.plan.partitions.get((topic, number))
            if partition is None or partition.log.log_start or not partition.log.segments:
                yield StoragePart(topic, number)
