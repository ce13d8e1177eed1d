"""Decide for each consumer group whether its committed offsets are provably exact.

A recovery may restore only offsets that skip no record. :func:`find_positions` reads the groups
from a possibly damaged ``__consumer_offsets``, and :func:`restrict_positions` then checks them
against backups. A group that fails either step gets an ``inexact_reason``. ``plan`` holds what the
broker's startup check has read from the directory.

A group writes a registration, and then a *snapshot* for each commit, with all its offsets in one
topic. So only the last record of each key matters. Snapshots are numbered by a *revision*. If the
group grows, or is deleted and registers again, its *epoch* rises.

A *hole* is a place in ``__consumer_offsets`` where records may be lost. It cannot have changed the
offsets of a group if

* it is in a partition that has none of the group's keys,
* a later snapshot of the group is readable,
* the revisions of the readable snapshots account for every lost record of the partition, or
* the group has read all records of the topic, because offsets never go back.

As an example of the third case, take a key with the readable revisions 1, 2 and 5, in a partition
that has lost two records. These must be the revisions 3 and 4, so no group's last commit is lost.

Source: docs/spec/consumer-metadata.md, sections 1 and 5; docs/spec/journal.md, section 3.1.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import FormatError
from cursus.console.terminal import format_range
from cursus.evidence.checksums import may_fail_checksum
from cursus.evidence.fs.bad_blocks import read_with_zeros
from cursus.formats.consumer_offsets import keys as consumer_keys
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS, REGISTRATION, SNAPSHOT
from cursus.formats.consumer_offsets.records import ConsumerRecord, TopicSnapshot
from cursus.formats.metadata.journal import StagedOffset
from cursus.formats.record import MAGIC, Record
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import is_pattern, topic_matches
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import is_same_life
from cursus.replay.checks.journal_commits import commit_applies, epoch_of_commit
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.losses import concerns_salvage
from cursus.replay.plan import Plan
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.offset_limits import (
    Limits,
    explain_excess,
    find_limits,
    find_revived_groups,
)
from inspect_db.salvage.metadata import definitions, later_release
from inspect_db.salvage.metadata.transactions import COMMIT_STATES, Journal
from inspect_db.salvage.reading import blocks
from inspect_db.salvage.reading.frames import HEADER_BYTES, LENGTH_BYTES
from inspect_db.salvage.reading.log import Log

_END: Final = layout.MAX_OFFSET
#: The broker never creates more partitions of ``__consumer_offsets``.
_MOST_PARTITIONS: Final = consumer_keys.count_internal_partitions(_END)


class GroupEpoch(NamedTuple):
    """One epoch of a group: its last readable offsets, and when it registered and last wrote.

    ``is_current`` means that this is provably the latest epoch: no hole can hide a later deletion.
    """

    group: SavedGroup
    epoch: int
    registered: int | None
    last_seen: int
    is_current: bool


@dataclass(frozen=True, slots=True)
class Positions:
    """The groups with their offsets, and the reason why whole groups may be lost, if they may.

    The other fields are used to find fallback offsets for the groups with a doubt:

    * ``last_epochs`` has, after damage, the last readable state of each group whose records agree
      with each other.
    * ``limits`` has the highest safe offset of each partition whose offsets may have been reused
      for new records.
    * ``rejected_commits`` are intact, but exceed a limit or are older than a commit in a backup.
    """

    groups: Sequence[SavedGroup]
    missing_groups_reason: str | None = None
    last_epochs: Sequence[GroupEpoch] = ()
    limits: Limits = field(default_factory=dict)
    rejected_commits: Sequence[SavedGroup] = ()


def find_positions(
    plan: Plan,
    journal: Journal,
    backup_journals: Sequence[JournalReplay],
    read_log: Callable[[PartitionKey], Log],
    doubt: str | None = None,
) -> Positions:
    """Return the groups with their offsets after all decided commits.

    ``doubt`` is a reason to distrust the replayed offsets that the startup check does not show.
    """
    is_replay_faithful = doubt is None
    doubt = definitions.find_doubt_about_offsets(plan) or doubt
    if doubt is None:
        return Positions(definitions.list_replayed_groups(plan))
    may_be_changed = may_fail_checksum(plan.findings, layout.INTERNAL_TOPIC)
    if plan.release.is_judged_by_writer and is_replay_faithful and not may_be_changed:
        return _find_later_positions(plan, journal, doubt)
    if plan.release.age in {"older", "later"} or may_be_changed:
        groups = definitions.list_readable_groups(plan)
        return Positions([structs.replace(item, inexact_reason=doubt) for item in groups], doubt)
    return _GroupRebuilder(plan, journal, backup_journals, read_log).rebuild_groups()


def _find_later_positions(plan: Plan, journal: Journal, doubt: str) -> Positions:
    """Return the groups of a damaged directory of a later release, whose records have checksums.

    What the replay has found was once committed, so it can serve as a fallback. If
    ``__consumer_offsets`` is whole, only a transaction can have committed more.
    """
    replayed = definitions.list_replayed_groups(plan)
    is_whole = definitions.find_doubt_about_offsets(plan, {layout.INTERNAL_TOPIC}) is None
    has_transactions = (
        plan.transaction_epochs or journal.latest or any(later_release.describe_reservations(plan))
    )
    may_lack_commit = has_transactions and definitions.find_doubt_about_offsets(
        plan, {layout.JOURNAL}
    )
    if is_whole and not may_lack_commit:
        return Positions(replayed)
    epochs = [_describe_last_epoch(plan, item, is_current=is_whole) for item in replayed]
    known = {item.group: item for item in (*definitions.list_readable_groups(plan), *replayed)}
    groups = [
        structs.replace(known[name], offsets={}, inexact_reason=doubt) for name in sorted(known)
    ]
    return Positions(groups, None if is_whole else doubt, epochs)


def _describe_last_epoch(plan: Plan, group: SavedGroup, *, is_current: bool) -> GroupEpoch:
    epoch = plan.consumers.groups[group.group].epoch
    histories = plan.consumers.snapshots.histories
    entries = (
        it for topic in group.offsets for it in histories.get((group.group, topic, epoch), ())
    )
    last_seen = max((entry.run.ended for entry in entries), default=0)
    return GroupEpoch(group, epoch, None, last_seen, is_current)


def restrict_positions(
    positions: Positions, plan: Plan, comparisons: Sequence[Comparison]
) -> Positions:
    """Give a doubt to each group whose offsets may count other records, or are outdated."""
    limits = find_limits(plan, comparisons)
    doubts = find_revived_groups(plan, comparisons)
    comparable_backups = [it for it in comparisons if _has_no_later_records(it, plan)]
    rejected_commits = []
    for group in (it for it in positions.groups if it.group not in doubts):
        if reason := explain_excess(group, limits) or _explain_lag(group, plan, comparable_backups):
            doubts[group.group] = reason
            rejected_commits.append(group)
    groups = [
        structs.replace(it, offsets={}, inexact_reason=doubts[it.group])
        if it.group in doubts
        else it
        for it in positions.groups
    ]
    return replace(positions, groups=groups, limits=limits, rejected_commits=rejected_commits)


def _has_no_later_records(comparison: Comparison, plan: Plan) -> bool:
    """Is the backup from the same history, with no topic ahead of the directory?

    If a backup is ahead in its topics too, the directory's offsets fit the directory as it is.
    """
    if comparison.find_relation(layout.INTERNAL_TOPIC) != "same" or comparison.has_diverged:
        return False
    for key, backup_partition in comparison.backup.plan.partitions.items():
        if key[0] != layout.INTERNAL_TOPIC and (own_partition := plan.partitions.get(key)):
            relation = comparison.find_relation(key[0])
            is_longer = (
                relation in {"same", "unproven"}
                and backup_partition.log.log_end > own_partition.log.log_end
            )
            if is_longer or relation == "newer":
                return False
    return True


def _explain_lag(
    group: SavedGroup, plan: Plan, comparable_backups: Sequence[Comparison]
) -> str | None:
    """Return a reason if a backup has a later commit of the group, or else ``None``.

    Old offsets agree with a journal of the same age, so only a backup shows their age.
    """
    own_group = plan.consumers.groups.get(group.group)
    if own_group is None or group.inexact_reason:
        return None
    for comparison in comparable_backups:
        backup_consumers = comparison.backup.plan.consumers
        if not is_same_life(plan.consumers, backup_consumers, group.group):
            continue
        backup_group = backup_consumers.groups[group.group]
        for topic, offsets in backup_group.offsets.items():
            own_offsets = group.offsets.get(topic, {})
            is_later = backup_group.revisions.get(topic, 0) > own_group.revisions.get(topic, 0)
            if is_later and any(
                offset > own_offsets.get(partition, 0) for partition, offset in offsets.items()
            ):
                return f"{comparison.backup.label} has a later commit"
    return None


class _Hole(NamedTuple):
    """A part of ``__consumer_offsets`` where records may be lost. By default, it has no end."""

    text: str
    last_offset: int = _END
    next_record_time: int | None = None


class _JournalCommit(NamedTuple):
    """An offset that a transaction commits. ``group_epoch`` is 0 if the journal does not say."""

    group_epoch: int
    key: PartitionKey
    offset: int
    is_finished: bool


class _LocatedRecord(NamedTuple):
    """A decoded record of ``__consumer_offsets``, and where it is."""

    partition: int
    offset: int
    record: ConsumerRecord


def _decode_record(record: Record) -> ConsumerRecord | None:
    with suppress(FormatError):
        decoded = consumer_metadata.decode(record.payload)
        return decoded if decoded.key().encode() == record.key else None
    return None


class _OffsetsPartition:
    """The last record of each key in a partition of ``__consumer_offsets``, and its holes."""

    def __init__(self, log: Log, *, has_gained_partitions: bool) -> None:
        self._log = log
        self._name = "{} partition {}".format(*log.key)
        counts: Counter[bytes] = Counter()
        last: dict[bytes, Record] = {}
        previous = Record(offset=-1)
        self.holes: list[_Hole] = []
        # Each item is the last record of a key in one block of the log, with that key's record
        # count.
        for record, count in blocks.read_last_of_keys(log):
            if record.offset != previous.offset:
                counts[record.key] += count
                last[record.key] = previous = record
            elif record != previous:
                self.holes.append(_Hole(f"{self._name} has conflicting records"))
        self.records: list[_LocatedRecord] = []
        for record in last.values():
            if decoded := _decode_record(record):
                self.records.append(_LocatedRecord(log.key[1], record.offset, decoded))
            else:
                self.holes.append(self._describe_hole(record.offset, record.offset))
        # Count the older snapshots that the revisions imply, but that are not readable. If that is
        # the size of all gaps, these held nothing else. This fails once the topic has gained
        # partitions, because the earlier revisions of a key can then be elsewhere.
        superseded = sum(
            item.revision - counts[item.key().encode()]
            for _, _, item in self.records
            if item.type == SNAPSHOT and item.epoch == 1 and not has_gained_partitions
        )
        if superseded != sum(gap.last - gap.first + 1 for gap in log.gaps):
            self.holes += [
                self._describe_hole(gap.first, gap.last) for gap in log.gaps if gap.is_loss
            ]
        if self._is_end_unknown():
            self.holes.append(_Hole(f"the end of {self._name} is lost"))

    def _describe_hole(self, first: int, last: int) -> _Hole:
        after = last + 1
        while after in self._log.changed:  # each of these is a gap of its own
            after += 1
        following = self._log.read_records(self._log.slice_extents(after, after + 1))
        record = next((_decode_record(record) for _, record in following), None)
        text = f"{self._name} has lost {format_range('offset', first, last)}"
        if first in self._log.changed:
            text = f"{self._name} has a corrupt record at offset {first}"
        return _Hole(text, last_offset=last, next_record_time=record.timestamp if record else None)

    def _is_end_unknown(self) -> bool:
        """May acknowledged records have followed the last readable one?"""
        log = self._log
        lacks_last_records = log.end > log.hwm and log.trusted_end < log.end
        if log.find_implied_end().offset > log.end or lacks_last_records:
            return True
        active_segment = next((item for item in log.own_segments if item.ref.active), None)
        if (
            active_segment is None
            or active_segment.scan.end == "unreadable"
            or log.gap_classifier.segment_bases[-1] > active_segment.ref.base
        ):
            # The last segment is lost. Only the high watermark shows that a backup has all of it.
            return not (log.filled_ranges and log.hwm == log.trusted_end)
        tail = log.find_damaged_tail()
        if tail is None or tail in log.filled_holes:
            return False
        # A crash leaves the beginning of a commit that the broker has not acknowledged.
        with log.evidence.open(active_segment.ref.path) as source:
            header = read_with_zeros(source, min(HEADER_BYTES, tail.length), tail.position)
        frame_bytes = LENGTH_BYTES + int.from_bytes(header[:LENGTH_BYTES], "big")
        is_torn_write = frame_bytes > tail.length and MAGIC.startswith(header[LENGTH_BYTES:])
        return not is_torn_write


class _GroupRebuilder:
    """Rebuilds the groups from a damaged ``__consumer_offsets``, and finds the exact ones."""

    def __init__(
        self,
        plan: Plan,
        journal: Journal,
        backup_journals: Sequence[JournalReplay],
        read_log: Callable[[PartitionKey], Log],
    ) -> None:
        self._plan, self._read_log = plan, read_log
        self._unfinished_offsets: dict[str, list[StagedOffset]] = defaultdict(list)
        for state in journal.latest.values():
            if state.state in COMMIT_STATES - {"committed"} and not state.expired:
                for staged in state.offsets:
                    self._unfinished_offsets[staged.group].append(staged)
        declared = plan.manifest.by_name.get(layout.INTERNAL_TOPIC)
        partitions_on_disk = [
            number for topic, number in plan.partitions if topic == layout.INTERNAL_TOPIC
        ]
        # The manifest may be lost or old, so take the highest count that anything shows.
        count = max([INTERNAL_PARTITIONS, declared.partitions if declared else 0])
        self._partition_count = count = min(
            max([count, *(it + 1 for it in partitions_on_disk)]), _MOST_PARTITIONS
        )
        self._partitions = [
            _OffsetsPartition(
                read_log((layout.INTERNAL_TOPIC, number)),
                has_gained_partitions=count > INTERNAL_PARTITIONS,
            )
            for number in range(count)
        ]
        self._records_by_group: dict[str, list[_LocatedRecord]] = defaultdict(list)
        for item in (item for part in self._partitions for item in part.records):
            self._records_by_group[item.record.group].append(item)
        self._conflicts = {
            item.detail.get("group"): f"{item.path}: {item.message}"
            for item in plan.findings
            if item.code in codes_with(Trait.GROUP_CONFLICT)
        }
        #: Describes a transaction whose outcome the journal has lost, if there is one.
        self._lost_decision = _describe_lost_decision(plan, journal, backup_journals)
        #: Set if the whole topic is older than the journal. Then no group is exact.
        self._age_mismatch: str | None = None
        self._epochs: list[GroupEpoch] = []
        self._data_ends: dict[PartitionKey, int | None] = {}

    def rebuild_groups(self) -> Positions:
        """Return the groups that are not deleted, each with exact offsets or with a doubt."""
        groups = [
            group for name in sorted(self._records_by_group) if (group := self._rebuild_group(name))
        ]
        # The journal has commits of these groups, but no record of them is left.
        for name in self._plan.journal.commits.keys() - self._records_by_group.keys():
            if self._plan.journal.commits[name].epoch:
                self._note_lost_commit(consumer_keys.group_key(name), last_record=None)
        holes = (hole.text for part in self._partitions for hole in part.holes)
        missing = self._age_mismatch or next(holes, None)
        groups += [
            structs.replace(item, inexact_reason=missing or "its last records are unreadable")
            for item in definitions.list_readable_groups(self._plan)
            if item.group not in self._records_by_group
        ]
        if self._age_mismatch:
            groups = [
                structs.replace(it, offsets={}, inexact_reason=self._age_mismatch) for it in groups
            ]
            self._epochs = [item._replace(is_current=False) for item in self._epochs]
        return Positions(sorted(groups, key=lambda item: item.group), missing, self._epochs)

    def _rebuild_group(self, name: str) -> SavedGroup | None:
        """Rebuild a group from its records. Return ``None`` if it was deleted."""
        epoch = max(item.record.epoch for item in self._records_by_group[name])
        epoch_records = [
            item for item in self._records_by_group[name] if item.record.epoch == epoch
        ]
        # The record that has begun the latest epoch is either a registration or a tombstone.
        registration = next((item for item in epoch_records if item.record.type != SNAPSHOT), None)
        if registration is not None and registration.record.type != REGISTRATION:
            return None
        snapshots = {
            item.record.topic: item
            for item in sorted(epoch_records, key=lambda item: item.record.revision)
            if item.record.type == SNAPSHOT
        }
        offset_sources: list[TopicSnapshot | ConsumerRecord] = [
            *(registration.record.initial_offsets if registration else ()),
            *(item.record for item in snapshots.values()),
        ]
        offsets = {
            it.topic: {entry.partition: entry.offset for entry in it.offsets}
            for it in offset_sources
        }
        # Without its registration, only the snapshots show what the group reads.
        record = (registration or epoch_records[0]).record
        group = SavedGroup(name, record.topic, offsets, record.partition_count)
        commit_doubts = list(self._apply_journal_commits(group, epoch, snapshots))
        epoch_doubts = list(self._list_epoch_doubts(group, registration, list(snapshots.values())))
        if not (commit_doubts or name in self._conflicts):
            last_seen = max(item.record.timestamp for item in epoch_records)
            registered = registration.record.timestamp if registration else None
            self._epochs.append(
                GroupEpoch(group, epoch, registered, last_seen, is_current=not epoch_doubts)
            )
        doubts = [
            *commit_doubts,
            *epoch_doubts,
            *self._list_offset_doubts(group, registration, snapshots),
        ]
        if doubt := self._conflicts.get(name) or next(iter(doubts), None):
            return structs.replace(group, offsets={}, inexact_reason=doubt)
        return group

    def _find_later_holes(
        self, key: str, last_record: _LocatedRecord | None
    ) -> Iterator[tuple[int, _Hole]]:
        """The holes that may have held a later record of a key, each with its partition."""
        # A key moves to another partition when the topic grows, so try each count that it has had.
        counts = range(INTERNAL_PARTITIONS, self._partition_count + 1)
        partitions = [consumer_keys.partition_of(key, count) for count in counts]
        if last_record is not None and last_record.partition in partitions:
            partitions = partitions[partitions.index(last_record.partition) :]
        for number in dict.fromkeys(partitions):
            for hole in self._partitions[number].holes:
                if (
                    last_record is None
                    or last_record.partition != number
                    or last_record.offset < hole.last_offset
                ):
                    yield number, hole

    def _apply_journal_commits(
        self, group: SavedGroup, epoch: int, snapshots: dict[str, _LocatedRecord]
    ) -> Iterator[str]:
        """Raise the group's offsets to the journal's commits, and yield reasons to doubt them."""
        commits = self._list_journal_commits(group.group)
        for staged_epoch, (topic, partition), offset, is_finished in commits:
            if not commit_applies(staged_epoch, epoch):
                if not (staged_epoch or is_finished):
                    yield "the journal does not say whether an unfinished commit is for this epoch"
                continue
            offsets = group.offsets.setdefault(topic, {})
            if is_higher := offset > offsets.get(partition, 0):
                offsets[partition] = offset
            if staged_epoch > epoch:
                has_room_for_deletion = staged_epoch > epoch + 1
                event = "deleted and created" if has_room_for_deletion else "registered"
                yield f"the journal shows that it was {event} again"
                if is_finished:
                    self._note_lost_commit(consumer_keys.group_key(group.group), last_record=None)
            elif is_higher and is_finished:
                key = consumer_keys.offset_key(group.group, topic)
                self._note_lost_commit(key, snapshots.get(topic))

    def _list_journal_commits(self, name: str) -> Iterator[_JournalCommit]:
        if commit := self._plan.journal.commits.get(name):
            for key, offset in commit.offsets.items():
                yield _JournalCommit(epoch_of_commit(commit.epoch), key, offset, is_finished=True)
        for staged in self._unfinished_offsets.get(name, ()):
            key = staged.topic, staged.partition
            yield _JournalCommit(staged.registration_epoch, key, staged.offset, is_finished=False)

    def _note_lost_commit(self, key: str, last_record: _LocatedRecord | None) -> None:
        """Handle a commit that the journal has and ``__consumer_offsets`` does not.

        If no hole explains that, all partitions may be from an older backup.
        """
        if not any(self._find_later_holes(key, last_record)):
            self._age_mismatch = f"{layout.INTERNAL_TOPIC} is older than the journal"

    def _list_epoch_doubts(
        self,
        group: SavedGroup,
        registration: _LocatedRecord | None,
        snapshots: Sequence[_LocatedRecord],
    ) -> Iterator[str]:
        """Yield reasons why the group may have been deleted or registered again.

        A hole may have held its deletion, unless the group has committed later.
        """
        holes = list(self._find_later_holes(consumer_keys.group_key(group.group), registration))
        # Snapshots can stand in for a registration only if a hole explains its loss, and they name
        # one topic. Several topics mean a pattern, which is unknown.
        if registration is None and (len(snapshots) > 1 or not holes):
            yield "its registration is lost"
        for number, hole in holes:
            if not any(_is_after_hole(snapshot, hole, number) for snapshot in snapshots):
                yield f"{hole.text}, where it may have been deleted or created again"

    def _list_offset_doubts(
        self,
        group: SavedGroup,
        registration: _LocatedRecord | None,
        snapshots: dict[str, _LocatedRecord],
    ) -> Iterator[str]:
        """Yield reasons why the group's last commit may be lost."""
        # A registration with offsets replaces all commits before it.
        carrier = registration if registration and registration.record.initial_offsets else None
        topics = [group.topic]
        if is_pattern(group.topic):
            names = self._plan.topics.topics.keys() - {layout.INTERNAL_TOPIC}
            topics = sorted(name for name in names if topic_matches(group.topic, name))
        for topic in topics:
            holes = self._find_later_holes(
                consumer_keys.offset_key(group.group, topic), snapshots.get(topic)
            )
            texts = (
                f"{hole.text}, where it may have committed"
                for number, hole in holes
                if not (carrier and _is_after_hole(carrier, hole, number))
            )
            if (doubt := next(texts, self._lost_decision)) and not self._has_read_all(group, topic):
                yield doubt

    def _has_read_all(self, group: SavedGroup, topic: str) -> bool:
        definition = self._plan.manifest.by_name.get(topic)
        if definition is None:
            return False
        for number in range(min(group.partitions or _END, definition.partitions)):
            end = self._find_data_end((topic, number))
            if end is None or group.offsets.get(topic, {}).get(number, 0) < end:
                return False
        return True

    def _find_data_end(self, key: PartitionKey) -> int | None:
        """The offset after the last record that is not a marker, or ``None`` if it is unknown."""
        if key not in self._data_ends:
            log = self._read_log(key)
            ends = [*(gap.last + 1 for gap in log.gaps if gap.is_loss), log.find_data_end()]
            is_end_known = log.own_segments and not log.has_unfilled_tail()
            self._data_ends[key] = max(ends) if is_end_known else None
        return self._data_ends[key]


def _is_after_hole(located: _LocatedRecord, hole: _Hole, hole_partition: int) -> bool:
    """Was the record written after the lost ones? Across partitions, only times can tell."""
    if located.partition == hole_partition:
        return located.offset > hole.last_offset
    return hole.next_record_time is not None and located.record.timestamp > hole.next_record_time


def _describe_lost_decision(
    plan: Plan, journal: Journal, backup_journals: Sequence[JournalReplay]
) -> str | None:
    """Describe a transaction whose decision is lost, so that its offsets may be unwritten."""
    replay = plan.journal
    findings = (it for it in plan.findings if it.path == layout.JOURNAL and concerns_salvage(it))
    is_intact = all(item.code in codes_with(Trait.JOURNAL_INTACT) for item in findings)
    if is_intact or _has_commit_after_damage(replay):
        return None
    # These are the last producer epochs that the logs have of each transactional ID.
    for name, epoch in sorted(plan.transaction_epochs.items()):
        own_state = journal.latest.get(name)
        if own_state is None and replay.complete and replay.transactions:
            continue  # it has expired
        if own_state is not None and own_state.epoch == epoch and own_state.state in COMMIT_STATES:
            continue
        states = [own_state, *(other.transactions.get(name) for other in backup_journals)]
        is_decision_known = any(
            it.epoch > epoch or (it.epoch == epoch and it.state == "committed")
            for it in states
            if it
        )
        if not is_decision_known:
            return f'the journal no longer shows whether transaction "{name}" had offsets to commit'
    return None


def _has_commit_after_damage(replay: JournalReplay) -> bool:
    """Does a whole commit follow the last damage? Then the broker has finished those before it."""
    end = replay.size
    finished = set()
    # Follow the valid frames after damage back from the end of the file.
    for frame in reversed(replay.frames_after_damage):
        if frame.position + frame.length != end:
            break
        end = frame.position
        key = (frame.transactional_id, frame.epoch)
        if frame.state == "committing" and key in finished:
            return True
        if frame.state == "committed":
            finished.add(key)
    return False
