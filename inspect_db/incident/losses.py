"""Count the records that one damaged partition has lost.

:func:`count_loss` makes a dry run of the *salvage*, the export of all readable records, with gaps
filled from backups. It then counts three kinds of loss:

* Records in *holes*, the ranges of offsets without a readable record. A hole of 20 offsets has lost
  at most 20 records, because some offsets may have been transaction markers or already compacted.
  If the files prove that 2 were markers, it has lost exactly 18.
* Records *beyond the end*, which may have followed the last known offset.
* Readable records that a restore leaves out. In an event-sourced topic, for example, the events of
  a key (an *aggregate*) need consecutive versions, so a lost version blocks all later ones.

The files often give only bounds, so each result is a :class:`Count`, a range of numbers.
"""

import math
import os
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from cursus.formats import record
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import FilledRange, Salvaged
from cursus.formats.segment import control_record
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.backups.passed_records import EarlierReads
from inspect_db.salvage.metadata.commit_counts import Commits, count_unwritten
from inspect_db.salvage.reading.frames import LENGTH_BYTES
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.log_end import explain_unproven_end, find_own_end, has_lost_end
from inspect_db.salvage.unknown_end import may_have_lost_end

_MARKER_PRODUCERS: Final = control_record.PRODUCER_PREFIX.decode()


@dataclass(frozen=True, slots=True)
class Count:
    """A number from ``low`` to ``high``. Without ``high``, the files show no upper bound."""

    low: int = 0
    high: int | None = 0

    @classmethod
    def exactly(cls, number: int) -> Count:
        """Return the count for a known number."""
        return cls(number, number)

    @classmethod
    def at_least(cls, low: int) -> Count:
        """Return a count without an upper bound."""
        return cls(low, None)

    @classmethod
    def at_most(cls, high: int | None) -> Count:
        """Return a count that may be 0."""
        return cls(0, high)

    def __add__(self, other: Count) -> Count:
        if self.high is None or other.high is None:
            return Count.at_least(self.low + other.low)
        return Count(self.low + other.low, self.high + other.high)

    def __bool__(self) -> bool:
        return self.high != 0


UNKNOWN: Final = Count(low=0, high=None)


class RefilledGap(NamedTuple):
    """A restored ``part`` of a gap that consumers can have skipped, to continue at ``end``."""

    end: int
    part: FilledRange
    #: Returns the first offset that a group may not have read before the loss.
    find_first_unread: Callable[[str], int]


@dataclass(slots=True)
class Loss:
    """The lost records of one partition, whose known offsets end at ``end``."""

    key: PartitionKey
    end: int = 0
    #: The start and stop of each hole.
    holes: list[tuple[int, int]] = field(default_factory=list)
    #: How many offsets in the holes had no record to lose, mostly because they were markers.
    markers: Count = Count()
    #: The records that may have followed ``end``.
    lost_after_end: Count = Count()
    #: The log has lost its end, but the checkpoint of a clean stop says that it was ``end``.
    ends_at_clean_stop: bool = False
    #: The offsets of readable records that a restore does not send: events after a missing version
    #: of their aggregate, and records that may be corrupt or uncommitted.
    blocked_events: list[int] = field(default_factory=list)
    untrusted_offsets: list[int] = field(default_factory=list)
    salvaged_records: int = 0
    backup_records: int = 0
    restored_backup_records: int = 0
    refilled_gaps: list[RefilledGap] = field(default_factory=list)
    #: The reasons for which a recovery says that records may be missing.
    loss_signs: tuple[str, ...] = ()
    #: Why a backup does not fill a hole.
    fill_refusals: tuple[str, ...] = ()
    #: The aggregates whose lost events cannot come back, because newer ones have their versions.
    overtaken_aggregates: Collection[str] = ()
    #: The number of saved versions of each aggregate, and the highest one.
    versions: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    #: The version of each aggregate after a restore, which stops at the first missing one.
    restored_versions: dict[bytes, int] = field(default_factory=dict)

    def count_missing_versions(self, highest_versions: Mapping[bytes, int]) -> dict[bytes, int]:
        """Count the lost events of each aggregate. ``highest_versions`` come from any file."""
        missing = {}
        for key in sorted({*self.versions, *highest_versions}):
            count, highest = self.versions.get(key, (0, 0))
            missing[key] = max(highest, highest_versions.get(key, 0)) - count
        return missing

    def explains_missing_versions(self, highest_versions: Mapping[bytes, int]) -> bool:
        """Can the counted records have held all events that the aggregates lack?"""
        most = (self.count_destroyed() + self.lost_after_end).high
        missing = sum(self.count_missing_versions(highest_versions).values())
        return most is None or missing <= most + len(self.untrusted_offsets)

    def count_hole_offsets(self, start: int = 0) -> int:
        """The number of offsets in the holes from ``start`` on."""
        return sum(max(0, stop - max(first, start)) for first, stop in self.holes)

    def count_destroyed(self, start: int = 0) -> Count:
        """The lost records from the offset ``start`` up to ``end``."""
        return self.count_records_among(self.count_hole_offsets(start))

    def count_records_among(self, offsets: int) -> Count:
        """The application records among this many offsets of the holes."""
        all_offsets = self.count_hole_offsets()
        most_markers = all_offsets if self.markers.high is None else self.markers.high
        return Count(max(0, offsets - most_markers), min(offsets, all_offsets - self.markers.low))

    def count_passed(self, group: str, offset: int) -> Count:
        """The restored records that a group may have passed as a gap, to reach ``offset``.

        An offset inside a gap was committed before the loss.
        """
        return Count.at_most(
            sum(
                min(part.records, max(0, part.last + 1 - find_first_unread(group)))
                for end, part, find_first_unread in self.refilled_gaps
                if end <= offset
            )
        )

    def count_left_out(self, start: int = 0) -> Count:
        """The intact records from ``start`` on that a restore does not send."""
        sure, unsure = (
            len(offsets) - bisect_left(offsets, start)
            for offsets in (self.blocked_events, self.untrusted_offsets)
        )
        return Count(sure, sure + unsure)


def count_loss(
    directory: DirectorySalvage, key: PartitionKey, commits: Commits, *, stale: bool
) -> Loss:
    """Count the loss of a partition.

    ``commits`` has the number of records of each committed transaction in the journal. ``stale``
    means that the log may be an older copy than the other files, and so may end too early.
    """
    log = directory.read_log(key)
    loss = Loss(key)
    salvaged = _preview_salvage(directory, log, loss)

    # If an index or a committed offset shows that the log was longer, the difference is a hole. An
    # offset index does not count, because it may have been written before the sync. A group's
    # commit can be from before a truncation, so the offsets that only it shows may have been empty.
    implied_log_end = log.find_implied_end()
    indexed_end = log.find_implied_end(groups=False).offset
    offsets_only_in_commits = 0
    if implied_log_end.offset > loss.end and not stale and implied_log_end.synced:
        offsets_only_in_commits = implied_log_end.offset - max(loss.end, indexed_end)
        loss.holes.append((loss.end, implied_log_end.offset))
        loss.end = implied_log_end.offset

    # A doubtful record whose offset is in a hole is counted there.
    loss.untrusted_offsets = sorted(
        offset for offset in loss.untrusted_offsets if not _is_in_hole(loss, offset)
    )
    loss.markers = _count_markers(directory, log, loss, salvaged, commits)
    has_hidden_loss = directory.commit_history.shows_loss_outside_gaps(key)
    is_end_unknown = stale or has_hidden_loss or explain_unproven_end(log)
    loss.lost_after_end = UNKNOWN if is_end_unknown else _count_beyond_end(log, loss, salvaged)

    # An index or a backup that reaches beyond the end gives a lower bound for the records there.
    # The records of unfinished commits do not count, because the journal restores them.
    offsets_in_journal = _count_offsets_in_journal(log, salvaged)
    certain_end = max([indexed_end, *log.longer_backup_ends.values()])
    was_longer = max(certain_end, implied_log_end.offset) > loss.end + offsets_in_journal
    if not (is_end_unknown or was_longer):
        loss.ends_at_clean_stop = _ends_at_clean_stop(directory, log, loss)
    if was_longer and not loss.markers:
        # In a log with transactions, any of the later offsets can be a marker.
        has_markers = salvaged.markers or commits.get(key)
        least = max(0, certain_end - loss.end - offsets_in_journal)
        loss.lost_after_end = UNKNOWN if has_markers else Count.at_least(least)
    elif max(log.longer_backup_ends.values(), default=0) > loss.end + offsets_in_journal:
        loss.lost_after_end = loss.lost_after_end or UNKNOWN
    # If nothing else shows what an older copy of a log lacks, the journal's commits may.
    partition = directory.plan.partitions.get(key)
    has_known_loss = loss.lost_after_end.low or loss.holes or loss.backup_records
    if stale and partition and not has_known_loss:
        loss.lost_after_end = Count.at_least(count_unwritten(partition, commits))
    # The offsets that only a group's commit shows may never have had records. Counting them like
    # markers lowers the minimum of the lost records, and leaves the maximum.
    loss.markers += Count.at_most(offsets_only_in_commits)
    return loss


def _count_offsets_in_journal(log: Log, salvaged: Salvaged) -> int:
    """Count the records and markers of unfinished commits, which the journal still has."""
    transactions = log.plan.journal.transactions.values()
    markers = sum(it.state == "committing" and log.key in it.partitions() for it in transactions)
    return salvaged.from_journal + markers


def _preview_salvage(directory: DirectorySalvage, log: Log, loss: Loss) -> Salvaged:
    """Read the log, and note in ``loss`` its holes and what a restore would send."""
    partition = directory.plan.partitions.get(log.key)
    # If its settings are lost, a topic counts as event-sourced when it has aggregate files.
    topic_info = log.definition or (partition and partition.aggregates)
    is_event_sourced = bool(topic_info and topic_info.event_sourcing) and not log.is_older_release
    order = directory.create_event_order(log)
    # Events that retention has removed under a snapshot are not missing.
    may_be_reclaimed = all(item.cause != "lost" for item in log.gap_classifier.removals)
    reclaimed = dict(order.versions) if may_be_reclaimed else {}

    def visit_record(subdirectory: str, item: Record, offset: int | None) -> None:
        # A salvage puts uncommitted and possibly corrupt records into a subdirectory.
        if subdirectory:
            if offset is not None:
                loss.untrusted_offsets.append(offset)
            return
        if is_event_sourced and item.aggregate_version and offset is not None:
            start = min(reclaimed.get(item.key, 0), item.aggregate_version - 1)
            count, highest = loss.versions.get(item.key, (start, start))
            if item.aggregate_version > highest:
                loss.versions[item.key] = count + 1, item.aggregate_version
            if not order.admit(item.key, item.aggregate_version):
                loss.blocked_events.append(offset)

    salvaged = directory.preview(log, visit_record)
    loss.versions = {key: (start, start) for key, start in reclaimed.items()} | loss.versions
    loss.restored_versions = order.versions
    loss.salvaged_records = salvaged.records
    loss.backup_records = sum(item.records for item in salvaged.filled)
    rebuilt = directory.discount_crash(log, salvaged) if directory.keeps_offsets else salvaged
    loss.loss_signs = tuple(rebuilt.list_loss_signs(directory.harmless_problems))
    loss.fill_refusals = salvaged.fill_refusals
    loss.overtaken_aggregates = log.overtaken_aggregates
    loss.refilled_gaps = list(_list_refilled_gaps(log, directory.earlier_reads))
    # A backup also supplies records that a restore does not send, such as aborted ones.
    unsent = sorted({*loss.blocked_events, *loss.untrusted_offsets})
    loss.restored_backup_records = loss.backup_records - sum(
        bisect_right(unsent, item.last) - bisect_left(unsent, item.first)
        for item in salvaged.filled
    )
    # Upstream's logs also have the records of aborted transactions, which nobody misses.
    if log.plan.release.is_judged_by_writer and not (
        salvaged.possibly_committed or salvaged.doubtful or salvaged.conflicting
    ):
        loss.untrusted_offsets.clear()
    loss.end = log.end
    loss.holes = [(gap.first, gap.last + 1) for gap in salvaged.lost]
    return salvaged


def _list_refilled_gaps(log: Log, reads: EarlierReads) -> Iterator[RefilledGap]:
    """By default, a consumer also skips a gap before the first segment."""
    for gap in log.gaps_between_segments:
        for part in log.filled_ranges:
            if gap.first <= part.first <= gap.last:
                find = partial(reads.find_first_unread, key=log.key, part=part)
                yield RefilledGap(gap.last + 1, part, find)


def _is_in_hole(loss: Loss, offset: int) -> bool:
    after = bisect_right(loss.holes, offset, key=lambda hole: hole[0])
    return bool(after) and offset < loss.holes[after - 1][1]


def _count_markers(
    directory: DirectorySalvage, log: Log, loss: Loss, salvaged: Salvaged, commits: Commits
) -> Count:
    """Count the offsets in the holes that had no application record even before the incident.

    The number is known in two cases: the journal accounts for every offset of the log, or nothing
    suggests that the partition has ever had a transaction.
    """
    topic = log.definition
    partition = log.plan.partitions.get(loss.key)
    may_be_compacted = (
        topic is None or "compact" in topic.policy.cleanup_policy or log.files.listing.markers
    )
    classifier = log.gap_classifier
    may_have_expired = classifier.lacks_start_record and not classifier.segment_bases
    if (
        may_be_compacted
        or may_have_expired
        or partition is None
        or log.plan.release.age != "current"
    ):
        return UNKNOWN
    records_by_transaction = commits.get(loss.key, {})
    journal_covers_log = (
        sum(records_by_transaction.values()) + len(records_by_transaction) == loss.end
    )
    all_gaps_are_losses = salvaged.lost == salvaged.gaps
    if records_by_transaction and journal_covers_log and all_gaps_are_losses:
        # The sum alone can match by chance, with the commits of an earlier life of the topic.
        lost = directory.commit_history.list_proven_losses(loss.key)
        if len(lost) == loss.count_hole_offsets():
            return Count.exactly(sum(item.is_control for item in lost))
    if (
        records_by_transaction
        or salvaged.markers
        or salvaged.undecided
        or partition.transactions.has_records
    ):
        return UNKNOWN
    # A broker remembers the producer of each marker in its checkpoint.
    producers = partition.producers
    if producers.checkpoint is None:
        return UNKNOWN if producers.present or not partition.hwm.present else Count()
    had_markers = any(name.startswith(_MARKER_PRODUCERS) for name in producers.checkpoint.producers)
    return UNKNOWN if had_markers else Count()


def _ends_at_clean_stop(directory: DirectorySalvage, log: Log, loss: Loss) -> bool:
    """Does a clean stop's checkpoint show the lost end, at which a rebuild then continues?"""
    is_at_checkpoint = directory.keeps_offsets and loss.end == log.hwm and has_lost_end(log)
    return is_at_checkpoint and not may_have_lost_end(directory, log)


def _count_beyond_end(log: Log, loss: Loss, salvaged: Salvaged) -> Count:
    """Count the records that may have followed the known end of the log.

    Unless the lost end is restored, even a checkpoint gives only a lower bound.
    """
    if salvaged.filled and salvaged.complete:
        return Count()  # the salvage has compared the filled log with all files that show its end
    partition = log.plan.partitions.get(loss.key)
    active_scan = partition.log.active if partition else None
    if partition is None or active_scan is None or active_scan.end == "unreadable":
        return UNKNOWN
    if max(log.gap_classifier.segment_bases, default=0) > active_scan.segment.base:
        return UNKNOWN  # only the index of a later segment is left
    tail = log.find_damaged_tail()
    if active_scan.end == "damaged" and tail is not None:
        if tail in log.filled_holes:
            return Count()
        # Each record needs some of the unreadable bytes, unless the file has also become shorter.
        smallest_frame = LENGTH_BYTES + record.encoded_size(Record(topic=os.fsencode(loss.key[0])))
        most_in_tail = math.ceil(tail.length / smallest_frame)
        already_in_holes = max(0, loss.end - tail.start_offset)
        more = most_in_tail - already_in_holes
        return Count.at_most(more) if more >= 0 else UNKNOWN
    is_checkpoint_ahead = any(
        it.code == "producer_checkpoint_ahead_of_log" for it in partition.producers.findings
    )
    # Damage before the last record does not explain why the log ends too early.
    return UNKNOWN if is_checkpoint_ahead or loss.end > find_own_end(log) else Count()
