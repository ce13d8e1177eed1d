"""Count what one partition has lost, by running a salvage that writes nothing.

``assess`` calls :func:`loss_of` for each damaged partition. A "hole" is a range of offsets without
readable records. Such an offset may have been a transaction marker, or may have been compacted
before. So the number of offsets is only an upper bound of the lost records, unless the files
exclude both.

``log`` locates the partition's records, with gaps filled from backups. ``checked`` is the startup
check's result for the partition, and ``salvaged`` the salvage's. ``log.reasons.bases`` are the base
offsets of all segments of which any file is left.
"""

from __future__ import annotations

import os
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from typing import Final

from cursus.formats import record
from cursus.formats.record import Record
from cursus.formats.recovery.event_order import EventOrder
from cursus.formats.recovery.salvage_report import Salvaged
from cursus.formats.segment import control_record
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import keeps_head
from cursus.replay.plan import Partition
from inspect_db.incident.journal_commits import Commits
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.log import Log

_MARKER_PRODUCERS: Final = control_record.PRODUCER_PREFIX.decode()


@dataclass(frozen=True, slots=True)
class Count:
    """A number from ``low`` to ``high``. Without ``high``, the files show no upper bound."""

    low: int = 0
    high: int | None = 0

    def __add__(self, other: Count) -> Count:
        bounded = self.high is not None and other.high is not None
        high = (self.high or 0) + (other.high or 0)
        return Count(self.low + other.low, high if bounded else None)

    def __bool__(self) -> bool:
        return self.high != 0


UNKNOWN: Final = Count(0, None)


@dataclass(slots=True)
class Loss:
    """The lost records of one partition, whose known offsets end at ``end``.

    Each of the ``holes`` has its first offset and the offset after it. ``markers`` counts the
    offsets in them that had no application record. ``beyond`` counts the records that may have
    followed ``end``. A restore does not send the records at the offsets in ``held_back``, which
    follow a missing version, or in ``undecided``, which are possibly corrupt or uncommitted.
    ``saved`` counts the salvaged records, and ``filled`` those that come from backups.
    """

    key: PartitionKey
    end: int = 0
    holes: list[tuple[int, int]] = field(default_factory=list)
    markers: Count = Count()
    beyond: Count = Count()
    held_back: list[int] = field(default_factory=list)
    undecided: list[int] = field(default_factory=list)
    saved: int = 0
    filled: int = 0
    #: Those of the ``filled`` records that a restore sends.
    recovered: int = 0
    #: Why a backup does not fill a hole.
    unfilled: tuple[str, ...] = ()
    #: The number of saved versions of each aggregate, and the highest one.
    versions: dict[bytes, tuple[int, int]] = field(default_factory=dict)

    def offsets(self, start: int = 0) -> int:
        """The number of offsets in the holes from ``start`` on."""
        return sum(max(0, stop - max(first, start)) for first, stop in self.holes)

    def destroyed(self, start: int = 0) -> Count:
        """The lost records from the offset ``start`` up to ``end``."""
        size, part = self.offsets(), self.offsets(start)
        most = size if self.markers.high is None else self.markers.high
        return Count(max(0, part - most), min(part, size - self.markers.low))

    def left_out(self, start: int = 0) -> Count:
        """The intact records from ``start`` on that a restore does not send."""
        sure, unsure = (
            len(offsets) - bisect_left(offsets, start)
            for offsets in (self.held_back, self.undecided)
        )
        return Count(sure, sure + unsure)


def loss_of(
    directory: DirectorySalvage, key: PartitionKey, commits: Commits, *, stale: bool
) -> Loss:
    """Count the loss of a partition. ``stale`` means that it may be older than the other files."""
    log, loss = directory.log(key), Loss(key)
    checked = directory.plan.partitions.get(key)
    # Without a definition, a recovery takes a topic with the files of aggregates for one of events.
    topic_info = log.definition or (checked and checked.aggregates)
    events = bool(topic_info and topic_info.event_sourcing) and not log.older
    order = EventOrder()

    def visit_record(folder: str, item: Record, offset: int | None) -> None:
        # A salvage puts uncommitted and possibly corrupt records into a subdirectory.
        if folder:
            if offset is not None:
                loss.undecided.append(offset)
            return
        if events and item.aggregate_version and offset is not None:
            count, highest = loss.versions.get(item.key, (0, 0))
            if item.aggregate_version > highest:
                loss.versions[item.key] = count + 1, item.aggregate_version
            if not order.admit(item.key, item.aggregate_version):
                loss.held_back.append(offset)

    salvaged = directory.preview(log, visit_record)
    loss.saved = salvaged.records
    loss.filled, loss.unfilled = sum(item.records for item in salvaged.filled), salvaged.unfilled
    loss.recovered = loss.filled - sum(
        bisect_right(loss.held_back, item.last) - bisect_left(loss.held_back, item.first)
        for item in salvaged.filled
    )
    loss.end, loss.holes = log.end, [(gap.first, gap.last + 1) for gap in salvaged.lost]
    # The log end that indexes and committed offsets imply, and the one from indexes alone.
    implied, proven = log.implied_end(), log.implied_end(groups=False).offset
    # An offset index is written before the sync. And the higher offset of a group can also be from
    # an earlier epoch of the topic, so it never gives a lower bound.
    unproven = 0
    if implied.offset > loss.end and not stale and implied.synced:
        unproven = implied.offset - max(loss.end, proven)
        loss.holes.append((loss.end, implied.offset))
        loss.end = implied.offset
    first = _find_first_unexpired(directory, log)
    loss.holes = [(max(start, first), stop) for start, stop in loss.holes if stop > first]
    # A doubtful record whose offset is in a hole is counted there.
    loss.undecided = sorted(offset for offset in loss.undecided if not _is_in_hole(loss, offset))
    loss.markers = _count_markers(log, loss, salvaged, commits)
    loss.beyond = _count_beyond_end(log, loss, stale=stale)
    # The records and markers of unfinished commits are not lost, because the journal has them.
    states = directory.plan.journal.transactions.values()
    pending = salvaged.from_journal + sum(
        it.state == "committing" and key in it.partitions() for it in states
    )
    # ``longer`` has the end of each backup that continues after this log.
    certain_end = max([proven, *log.longer.values()])
    if max(certain_end, implied.offset) > loss.end + pending and not loss.markers:
        # In a log with transactions, any of the later offsets can be a marker.
        has_markers = salvaged.markers or commits.get(key)
        least = max(0, certain_end - max(loss.end, first) - pending)
        loss.beyond = UNKNOWN if has_markers else Count(least, None)
    if stale and checked and not (loss.beyond.low or loss.holes or loss.filled):
        loss.beyond = Count(count_unwritten(checked, commits), None)
    # Offsets that only a group mentions may never have had a record.
    loss.markers += Count(0, unproven)
    return loss


def _is_in_hole(loss: Loss, offset: int) -> bool:
    after = bisect_right(loss.holes, offset, key=lambda hole: hole[0])
    return bool(after) and offset < loss.holes[after - 1][1]


def _can_expire(log: Log) -> bool:
    return not keeps_head(log.definition, internal=log.files.internal)


def _find_first_unexpired(directory: DirectorySalvage, log: Log) -> int:
    """The offset below which retention has removed the records, as far as other files show it.

    A log that still has its first segment shows this itself. Of a lost one, an index can be left.
    And what had expired in a backup of the same log has also expired here.
    """
    if not _can_expire(log):
        return 0
    first = 0 if log.files.files.logs else min(log.reasons.bases, default=0)
    ours = log.plan.partitions.get(log.key)
    own_end = ours.log.log_end if ours and ours.log.record_count else 0
    # Each item compares the directory (``ours``) with one backup (``theirs``).
    for item in directory.named:
        theirs = item.copy.plan.partitions.get(log.key)
        # A backup that begins within the log can be from after the accident, and proves nothing.
        start = theirs.log.log_start if theirs else 0
        if start > first and start >= own_end and item.relation(log.key[0]) == "same":
            expired = (gap for gap in item.copy.log(log.key).gaps if gap.reason == "expired")
            first = max([first, *(gap.last + 1 for gap in expired)])
    return first


def _count_markers(log: Log, loss: Loss, salvaged: Salvaged, commits: Commits) -> Count:
    """Count the offsets in the holes that had no application record even before the incident."""
    topic, checked = log.definition, log.plan.partitions.get(loss.key)
    compacts = topic is None or "compact" in topic.policy.cleanup_policy or log.files.files.markers
    headless = _can_expire(log) and not log.reasons.bases
    if compacts or headless or checked is None or log.plan.release.age != "current":
        return UNKNOWN
    committed = commits.get(loss.key, {})
    lost = len(committed) - salvaged.markers
    accounted = sum(committed.values()) + len(committed) == loss.end
    if committed and accounted and 0 <= lost <= loss.offsets() and salvaged.lost == salvaged.gaps:
        return Count(lost, lost)  # the journal still has every transaction of this log
    if committed or salvaged.markers or salvaged.undecided or checked.transactions.has_records:
        return UNKNOWN
    # A broker remembers the producer of each marker in its checkpoint.
    state = checked.producers
    if state.checkpoint is None:
        return UNKNOWN if state.present or not checked.hwm.present else Count()
    marked = any(name.startswith(_MARKER_PRODUCERS) for name in state.checkpoint.producers)
    return UNKNOWN if marked else Count()


def _count_beyond_end(log: Log, loss: Loss, *, stale: bool) -> Count:
    """Count the records that may have followed the known end of the log.

    A checkpoint follows its log with a delay, so it does not prove where a lost end was.
    """
    checked = log.plan.partitions.get(loss.key)
    active = checked.log.active if checked else None
    if stale or checked is None or active is None or active.end == "unreadable":
        return UNKNOWN
    if max(log.reasons.bases, default=0) > active.segment.base:
        return UNKNOWN  # only the index of a later segment is left
    tail = log.tail()
    if active.end == "damaged" and tail is not None:
        if tail in log.repaired:
            return Count()
        # Each record needs some of the unreadable bytes, unless the file has also become shorter.
        smallest = 4 + record.encoded_size(Record(topic=os.fsencode(loss.key[0])))
        # The most records that fit into the damaged tail (rounded up), minus those already in
        # holes.
        more = -(-tail.length // smallest) - max(0, loss.end - tail.start)
        return Count(0, more) if more >= 0 else UNKNOWN
    ahead = any(it.code == "producer_checkpoint_ahead_of_log" for it in checked.producers.findings)
    last = log.good[log.good["segment"] < len(log.own)][-1:]  # a salvage may have repaired it
    # ``unreachable`` has the runs of readable records after damage, which no broker reads.
    ends = [run.last_offset + 1 for run in active.unreachable]
    own_end = max(active.expected_next, *ends, *(last["offset"] + last["size"]).tolist(), 0)
    # Damage before the last record does not explain why the log ends too early.
    return UNKNOWN if ahead or loss.end > own_end else Count()


def count_unwritten(checked: Partition, commits: Commits) -> int:
    """Count the records of commits that the journal has, but that are too new for this log.

    These are the commits that follow the log's last commit of the same transactional ID.
    """
    if checked.log.damaged or not checked.log.is_whole:
        return 0
    last_epochs = {
        os.fsdecode(name): it for name, it in checked.transactions.highest_epochs().items()
    }
    partition_commits = commits.get((checked.log.topic, checked.log.partition), {})
    return sum(
        count
        for (name, epoch), count in partition_commits.items()
        if epoch > last_epochs.get(name, epoch)
    )
