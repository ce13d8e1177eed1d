"""Set aside the backups that are proven to predate an earlier translation.

Operators pass all their backups. A translation rewrites and renumbers every record, so a backup
from before it looks like another history, whose records the directory may lack. Such a backup is
*superseded*, and not used at all, if another backup (the *successor*) shows what became of it::

    old backup   a b # c            # is a transaction marker
    successor    A B C D e f        a translation has written the records in capitals
    directory    A B C D e f g h

All of these must hold. Otherwise the old backup is used and reported like any other.

* The successor is intact, has a recovery's records, and belongs to the directory's history.
* The old backup does not belong to that history.
* The recovery's records have the keys and values of the old backup. So it is not from another
  cluster. The partitions vote on this, and more than half must agree, because some topics may have
  been deleted or truncated since. A partition that is compacted, or has none of the recovery's
  records, votes only if all are like that.
* The old backup is older than the recovery. So it is not from a broker that went on running beside
  the recovered one. File times can show that. If they are lost, the recovery must have restored the
  backup's last records.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from typing import Final

from cursus import layout
from cursus.evidence.checksums import find_backup_change
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.last_write import list_commit_times
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.backups.shared_records import (
    ENOUGH_ANCHORS,
    Content,
    Side,
    get_content,
    read_chunks,
)

#: The number of offsets at each end of a log that are searched for committed records.
_SAMPLE: Final = 256
#: Archives round file times, and the kernel's clock for files is coarse.
_TIME_SLACK_NS: Final = 2 * 10**9


def find_superseded(comparisons: Sequence[Comparison]) -> list[Backup]:
    """Return the superseded ones among the backups of these comparisons with one directory."""
    passed = [it for it in comparisons if it.backup.source is not None]
    successors = [it for it in passed if _can_be_successor(it.backup.plan)]
    return [
        old.backup
        for old in passed
        if any(_supersedes(it, old) for it in successors if it is not old)
        # A bootstrap refuses to delete a backup with the directory only if that backup is in use.
        and not is_inside(old.backup.name, old.plan.log_dir)
    ]


def describe_superseded(backups: Sequence[Backup]) -> str:
    """Say in one sentence why these backups were not used."""
    names = ", ".join(backup.name for backup in backups)
    if len(backups) == 1:
        return f"{names} was not used, because it predates an earlier recovery"
    return f"{names} were not used, because they predate an earlier recovery"


def begins_after(plan: Plan, other: Plan) -> bool:
    """Is every time in the records of a directory later than all those of the ``other``?

    A recovered broker begins a new ``__consumer_offsets``, whose records have a time.
    """
    first = min(list_commit_times(plan), default=None)
    return first is not None and first > max(list_commit_times(other), default=timestamps.ZERO)


def _can_be_successor(plan: Plan) -> bool:
    """A damaged or partial backup may lack what only an older one has."""
    partitions = plan.partitions.values()
    return (
        any(RESTORE_PRODUCER in it.producers.from_log for it in partitions)
        and plan.verdict in {"starts_clean", "starts_with_repairs"}
        and not find_backup_change(plan.findings)
    )


def _supersedes(successor: Comparison, old: Comparison) -> bool:
    """Test those conditions in the docstring of this module that compare the two backups."""
    if not begins_after(successor.backup.plan, old.backup.plan):
        return False
    if not (old.plan.holds_nothing or _is_only_successor_related(successor, old)):
        return False
    logs = [
        _RestoredLog(old.backup, successor.backup, key)
        for key, partition in old.backup.plan.partitions.items()
        if key[0] != layout.INTERNAL_TOPIC and partition.log.record_count
    ]
    if not _do_most_logs_match(logs):
        return False
    recovered_at = min(list_commit_times(successor.backup.plan))
    last_written = max(list_commit_times(old.backup.plan), default=timestamps.ZERO)
    # Copying can only make files look newer. Times from before the content are made up.
    changed_at = timestamps.from_unix_ns(old.backup.changed_ns)
    has_real_times = last_written - _TIME_SLACK_NS <= changed_at and old.backup.changed_ns > 0
    if has_real_times and changed_at < recovered_at and _has_first_commits(successor.backup.plan):
        return True
    return _has_restored_last_records(logs)


def _do_most_logs_match(logs: Sequence[_RestoredLog]) -> bool:
    # Some topics may have been deleted, truncated or compacted since, or their records expired.
    comparable = [it for it in logs if it.restored_end and not it.is_compacted] or logs
    return 2 * sum(it.has_common_records for it in comparable) > len(comparable)


def _has_first_commits(plan: Plan) -> bool:
    """After compaction, the oldest time in ``__consumer_offsets`` may be long after a recovery."""
    return all(it.log.has_full_history for it in plan.partitions.values() if it.log.internal)


def _is_only_successor_related(successor: Comparison, old: Comparison) -> bool:
    """Does the successor belong to the directory's history, and the old backup not?"""
    internal = layout.INTERNAL_TOPIC
    if successor.has_diverged or successor.find_relation(internal) == "other":
        return False
    if not any(map(successor.shares_records, successor.backup_partitions)):
        return False
    # Two recoveries in a row begin with equal records, so those may be shared. But a topic that
    # fits only the old backup was put back from it.
    unexplained = (
        topic
        for topic in old.backup_partitions
        if topic not in successor.backup_partitions or successor.find_relation(topic) != "same"
    )
    if any(map(old.shares_records, (internal, *unexplained))):
        return False
    # The groups come first, because it is slow to compare large logs that differ.
    topics = (internal, *old.backup_partitions)
    return any(old.find_relation(topic) in {"other", "diverged"} for topic in topics)


def _has_restored_last_records(logs: Sequence[_RestoredLog]) -> bool:
    """Does the content show that the old backup ends where the recovery's source did, or before?"""
    uncertain = [it for it in logs if it.end_after_recovery is None]
    if any(it.has_common_records and not it.is_compacted for it in uncertain):
        return False  # this log goes on with records that the recovery did not have
    # The uncertain logs may be newer than the recovery, unless another log is clearly older.
    return not uncertain or any(
        it.end_after_recovery is not None and it.end_after_recovery < it.restored_end for it in logs
    )


class _RestoredLog:
    """A partition of an old backup, and the records that a recovery has written to it."""

    def __init__(self, old: Backup, successor: Backup, key: PartitionKey) -> None:
        self._old, self._successor, self._key = old, successor, key
        partition = successor.plan.partitions.get(key)
        last = partition.producers.from_log.get(RESTORE_PRODUCER) if partition else None
        #: The offset after the recovery's records in the successor, or 0 if it has none.
        self.restored_end = (last.offset or 0) + 1 if last else 0
        definition = old.plan.manifest.by_name.get(key[0])
        self.is_compacted = bool(definition and "compact" in definition.policy.cleanup_policy)

    @cached_property
    def has_common_records(self) -> bool:
        """Does either log have the first records of the other, or the recovery the last one?"""
        if not self.restored_end:
            return False
        for one, other in ((self._old, self._successor), (self._successor, self._old)):
            start = one.plan.partitions[self._key].log.first_offset or 0
            first = set(self._read_committed(one, start)[:ENOUGH_ANCHORS])
            for _, content in self._search(other, frozenset(first)):
                first.discard(content)
                if not first:
                    return True
        return self.end_after_recovery is not None

    @cached_property
    def end_after_recovery(self) -> int | None:
        """The new offset after the old backup's last record, if exactly one record matches it."""
        if not self.restored_end:
            return None
        start = max(0, self._old.plan.partitions[self._key].log.log_end - _SAMPLE)
        last = self._read_committed(self._old, start)[-1:]
        offsets = [offset for offset, _ in self._search(self._successor, last)]
        return offsets[0] + 1 if len(offsets) == 1 else None

    def _find_stop(self, backup: Backup) -> int:
        """What the successor has received after the recovery proves nothing."""
        return self.restored_end if backup is self._successor else layout.MAX_OFFSET

    def _read_committed(self, backup: Backup, start: int) -> list[Content]:
        """Return the records of a sample that a recovery would restore."""
        log = backup.read_log(self._key)
        extents = log.slice_extents(start, min(start + _SAMPLE, self._find_stop(backup)))
        records = [record for _, record in log.read_records(extents)]
        committed = {_name_transaction(it) for it in records if it.transaction_marker == b"commit"}
        return [
            get_content(it)
            for it in records
            if not it.is_control and (not it.transactional_id or _name_transaction(it) in committed)
        ]

    def _search(self, backup: Backup, wanted: Collection[Content]) -> Iterator[tuple[int, Content]]:
        """Yield the offset and the content of each record that is among the ``wanted`` ones."""
        side, stop = (
            Side(backup.evidence, backup.plan.partitions[self._key]),
            self._find_stop(backup),
        )
        for chunk in read_chunks(side, side.list_segments().values() if wanted else ()):
            if chunk.offsets[0] >= stop:
                return
            for record in chunk.select_by_content(wanted):
                if record.offset < stop:
                    yield record.offset, get_content(record)


def _name_transaction(record: Record) -> tuple[bytes, int]:
    return record.transactional_id, record.epoch
