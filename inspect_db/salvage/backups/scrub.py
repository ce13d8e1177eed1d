"""Compare a log directory with its backups, and choose the right version of each differing record.

A record's checksum decides if it has one (see ``originals``).

Without a checksum, only a second copy reveals changed bytes, as in the scrub of a
mirrored disk. A durable record never changes. If one differs between equal records, it is therefore
damaged on one side::

    offset                 5  6  7  8  9
    directory (ours)       a  b  X  d  e
    backup (theirs)        a  b  c  d  e

Offset 7 is a ``Change``. Consecutive changes form a *run*, and the equal records after a run are
its *anchors*, here 8 and 9. Without anchors, the two logs may instead have different *histories*:
after a restore or a recovery, the broker gives the same offsets to new records. The damage can also
be in the backup. So a recovery takes the backup's record only if :func:`_find_doubt` has no
objection. Every difference is reported either way. These are the objections:

* The backup has no checksum list, or its segment differs from the list.
* The backup's side looks damaged: it has zeros in place of other bytes, or is no longer valid JSON.
* The transaction journal confirms the directory's record.
* No anchor follows.
* The records have different sizes or producers.
* Fewer than four anchors follow, and nothing shows that it is the same record, such as a single
  changed byte or the same producer and sequence.
* The directory shows a restore or a recovery since the backup. For example, a log is longer in the
  backup, or has continued differently.

The first four do not apply if the journal proves the backup's record. Nothing is replaced if two
backups have different records, but a segment that differs from its checksum list does not count.

The scrub also finds lost keys. Compaction never removes the last value of a key, so a compacted log
has lost any key that only a backup has. And it notes the loss records that ``backfill`` replaces,
because no finding points to them.

This module only decides. ``backfill`` applies the decisions to the *salvage*, which is the export
of all readable records from which a new broker is filled.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.evidence.checksums import find_backup_change, is_intact, is_verified, may_fail_checksum
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER, Difference, LostKeys
from cursus.formats.segment.record_checksums import Slot
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import select_faults
from inspect_db.check.scrub_result import Compared, Divergence, Scrub
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.from_copies import sort_newest_first
from inspect_db.salvage.backups.lost_keys import find_lost_records
from inspect_db.salvage.backups.originals import is_original, list_replacements
from inspect_db.salvage.backups.shared_records import ENOUGH_ANCHORS, Change, ChangeRun
from inspect_db.salvage.backups.snapshots import compare_snapshots
from inspect_db.salvage.metadata.transactions import Journal
from inspect_db.salvage.reading.log import Log

_TEXT_FIELDS: Final = ("payload", "key", "event_type", "metadata", "producer_id")
_INTERNAL: Final = layout.INTERNAL_TOPIC
#: Added to the reason for keeping a transactional record that the journal does not confirm.
_UNLESS_DOUBTFUL: Final = (
    " (but if the transaction journal contradicts this record, consumers do not get it, and only "
    "doubtful/ in the salvage has it)"
)
_BACKUP_IS_WRONG: Final = "it matches its checksum, so the backup's is wrong"
_OTHER_HISTORY: Final = "the directory may have been restored or recovered since the backup"


def scrub(
    comparisons: Sequence[Comparison],
    journal: Journal,
    read_filled_log: Callable[[PartitionKey], Log],
    is_selected: Callable[[str], bool],
) -> Scrub:
    """Find differing records and snapshots, and lost keys. Each backup has one comparison.

    The transaction ``journal`` has checksummed copies of the records of recent transactions, so it
    can show which version is right. ``read_filled_log`` returns a partition's log after backups
    have filled its gaps. ``is_selected`` chooses the topics besides ``__consumer_offsets``.
    """
    result = Scrub(
        [
            Compared(comparison.backup.name, *comparison.count_compared())
            for comparison in comparisons
        ]
    )
    keys = {key for comparison in comparisons for key in comparison.shared_keys}
    newest_first: list[Comparison] = []
    for key in sorted(key for key in keys if is_selected(key[0]) or key[0] == _INTERNAL):
        # Only a backup whose log begins like ours has comparable records.
        comparable = [comparison for comparison in comparisons if comparison.can_reveal_damage(key)]
        differences: list[Difference] = []
        if comparisons[0].plan.partitions[key].log.changed_offsets:
            differences += list_replacements(read_filled_log(key))
        if any(comparison.compare(key).runs for comparison in comparable):
            differences += _decide_differences(key, comparable, journal)
        result.differences += sorted(differences, key=lambda item: item.offset)
        may_put_back = any(it.may_have_given_up_records(key) for it in comparisons)
        if may_put_back and (ranges := read_filled_log(key).put_back):
            result.put_back[key] = ranges
        lost = {
            comparison: records
            for comparison in comparable
            if (records := find_lost_records(comparison, key, read_filled_log))
        }
        if lost:
            newest_first = newest_first or sort_newest_first(comparisons)
            _decide_lost_keys(
                key,
                {comparison: lost[comparison] for comparison in newest_first if comparison in lost},
                result,
            )
    for comparison in comparisons:
        result.divergences += _list_divergences(comparison, is_selected)
        compare_snapshots(comparison, is_selected, result)
        if change := find_backup_change(comparison.backup.plan.findings):
            result.backup_changes[comparison.backup.name] = change
        elif is_intact(comparison.backup.evidence):
            result.verified_backups.append(comparison.backup.name)
    return result


def _list_divergences(
    comparison: Comparison, is_selected: Callable[[str], bool]
) -> Iterator[Divergence]:
    """Yield where the application logs part, also those that differ from their first record."""
    for key in sorted(comparison.shared_keys):
        is_wanted = key[0] != _INTERNAL and is_selected(key[0])
        if is_wanted and (offset := comparison.compare(key).diverged_at) is not None:
            yield Divergence(*key, offset, comparison.backup.name)


# -- records that differ -------------------------------------------------------------------


class _Witness(NamedTuple):
    """A backup, with its records at the offsets at which any backup differs."""

    comparison: Comparison
    records: Mapping[int, Record]
    #: Where this backup differs from the directory: the change and its run, by offset.
    changes: Mapping[int, tuple[Change, ChangeRun]]
    #: The reason why no record of this log of the backup may be chosen.
    doubt: str | None
    #: The offsets at which its records match their checksums, and the checksums that they fail.
    checked: set[int]
    failed: Mapping[int, Slot]

    def has_vote(self, offset: int) -> bool:
        """Does this backup's version count? Not if its file fails the backup's checksums."""
        if offset in self.changes and offset not in self.failed:
            path = self.changes[offset][0].backup_path
            return not may_fail_checksum(self.comparison.backup.plan.findings, path)
        return offset in self.records


def _decide_differences(
    key: PartitionKey, comparisons: Sequence[Comparison], journal: Journal
) -> Iterator[Difference]:
    """Yield each differing record of a partition, with the decision whether to replace it."""
    changes = [
        {item.offset: (item, run) for run in comparison.compare(key).runs for item in run.changes}
        for comparison in comparisons
    ]
    offsets = sorted({offset for by_offset in changes for offset in by_offset})
    log = comparisons[0].read_own_log(key)
    own_records = log.find_records(offsets)
    witnesses = [
        _read_witness(comparison, log, offsets, by_offset)
        for comparison, by_offset in zip(comparisons, changes, strict=True)
    ]
    checked, failed = log.select_checked(offsets), log.collect_failed_slots()
    for offset in offsets:
        if (ours := own_records.get(offset)) is None and offset in failed:
            continue  # it is never kept, and only its original can replace it
        choice = _choose_version(key, offset, ours, witnesses, journal)
        slots = (it.failed[offset] for it in witnesses if offset in it.failed)
        if offset in checked or (ours and any(is_original(ours, slot) for slot in slots)):
            # If both match their checksums, a broker has written both.
            is_wrong = not any(offset in it.checked and offset in it.changes for it in witnesses)
            reason = _BACKUP_IS_WRONG if is_wrong else _OTHER_HISTORY
            choice = structs.replace(
                choice, replaced=False, reason=reason, backup_is_wrong=is_wrong
            )
        yield choice


def _read_witness(
    comparison: Comparison,
    own_log: Log,
    offsets: Sequence[int],
    changes: Mapping[int, tuple[Change, ChangeRun]],
) -> _Witness:
    """Read a backup's records at ``offsets``, up to where its history diverges from ours."""
    diverged_at = comparison.compare(own_log.key).diverged_at
    comparable_offsets = [it for it in offsets if not diverged_at or it < diverged_at]
    log = comparison.backup.read_log(own_log.key)
    records = log.find_records(comparable_offsets)
    doubt = _find_doubt_about_log(comparison, own_log) if changes else None
    return _Witness(
        comparison, records, changes, doubt, log.select_checked(offsets), log.collect_failed_slots()
    )


def _choose_version(
    key: PartitionKey,
    offset: int,
    ours: Record | None,
    witnesses: Sequence[_Witness],
    journal: Journal,
) -> Difference:
    """Choose the backups' record if they all agree on it, and one of them is beyond doubt."""
    differing = [it for it in witnesses if offset in it.changes]
    versions = {it.records.get(offset) for it in witnesses if it.has_vote(offset)}
    doubts = [_find_doubt(it, key, offset, ours, journal) for it in differing]
    best = doubts.index(None) if None in doubts else 0
    reason = "the backups disagree" if len(versions) > 1 else doubts[best]
    if reason and ours is not None and ours.transactional_id and not journal.confirms(key, ours):
        reason += _UNLESS_DOUBTFUL
    change, _ = differing[best].changes[offset]
    backup_name = differing[best].comparison.backup.name
    is_replaced = reason is None
    return Difference(*key, offset, change.path, change.position, backup_name, is_replaced, reason)


def _find_doubt_about_log(comparison: Comparison, log: Log) -> str | None:
    """Return why no record of this backup's log may be chosen, or ``None``."""
    if comparison.may_have_other_history(log.key[0]):
        return _OTHER_HISTORY
    # Two recoveries of one damaged directory can produce logs that differ in a single record, which
    # looks like damage. So if a recovery wrote these records, the backup must be a copy of that
    # same recovery. Equal file times prove this, because each recovery writes new files.
    anchor = comparison.compare(log.key).last_anchor or 0
    last = log.find_records([anchor]).values()
    restored = any(record.producer_id == RESTORE_PRODUCER.encode() for record in last)
    return _OTHER_HISTORY if restored and not comparison.shares_file_times(log.key[0]) else None


def _find_doubt(
    witness: _Witness, key: PartitionKey, offset: int, ours: Record | None, journal: Journal
) -> str | None:
    """Return why this backup's record must not replace ours, or ``None`` if it may.

    The backup's record must be intact, and ours must be a damaged version of that same record.
    """
    comparison, theirs = witness.comparison, witness.records.get(offset)
    backup = comparison.backup
    change, run = witness.changes[offset]
    if theirs is None and offset in witness.failed:
        return "the backup's record does not match its checksum"
    if not _is_proven_by_journal(journal, key, ours, theirs):
        if may_fail_checksum(backup.plan.findings, change.backup_path):
            return "the backup's file differs from its checksum list"
        if not is_verified(backup.evidence, change.backup_path):
            return "the backup has no valid checksums"
        # A record is ``None`` if its own log does not trust it, as when its offset is out of order.
        if ours is None or theirs is None:
            return "its offset is in doubt"
        if _has_damaged_file(comparison, key, change.backup_path) or _looks_damaged(theirs, ours):
            return "the backup's record looks damaged"
        if journal.confirms(key, ours) and not journal.confirms(key, theirs):
            return "the transaction journal confirms the directory's record"
        if not run.anchors_after:
            return "no equal record follows, so the log may also have continued differently"
    # The backup's record is intact. Now check that ours is the same record, and not a new one at a
    # reused offset. Damage changes one byte or zeroes a range, but no size and no sender.
    is_same_record = (
        change.looks_like_damage or change.same_producer or run.anchors_after >= ENOUGH_ANCHORS
    )
    if not is_same_record or any(item.looks_like_other_record for item in run.changes):
        return "it may be another record, and not a damaged one"
    if comparison.looks_restored_from_older_backup(change.path, change.backup_path):
        return _OTHER_HISTORY
    return witness.doubt


def _is_proven_by_journal(
    journal: Journal, key: PartitionKey, ours: Record | None, theirs: Record | None
) -> bool:
    """Do the records differ only in key or payload, and does the journal have the backup's?

    The journal's checksum then covers every byte that would change, so the backup needs no
    checksums. Without the replacement, consumers would get neither version, because the salvage
    sets aside a record that the journal contradicts.
    """
    if ours is None or theirs is None or not journal.confirms(key, theirs):
        return False
    return structs.replace(ours, key=theirs.key, payload=theirs.payload) == theirs


def _has_damaged_file(comparison: Comparison, key: PartitionKey, path: str) -> bool:
    """Is the backup's segment damaged, or do its event-sourcing files contradict its log?"""
    theirs = comparison.backup.plan.partitions[key]
    damaged = (scan.segment.path for scan in theirs.log.segments if scan.end == "damaged")
    return path in damaged or bool(select_faults(theirs.aggregates.findings))


def _looks_damaged(record: Record, other: Record) -> bool:
    """Does a field have zeros where ``other`` has data, or is it no longer text or JSON?"""
    for name in _TEXT_FIELDS:
        value, good = getattr(record, name), getattr(other, name)
        if value == good:
            continue
        differing = [one for one, two in zip(value, good, strict=False) if one != two]
        is_zeroed = len(differing) > 1 and not any(differing)
        if is_zeroed or _rate_structure(value) < _rate_structure(good):
            return True
    return False


def _rate_structure(value: bytes) -> int:
    """0 for any bytes, 1 for text, and 2 for a JSON object or array."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return 0
    if not text.translate(dict.fromkeys(b"\t\n\r")).isprintable():
        return 0
    try:
        return 1 + isinstance(json.loads(text), dict | list)
    except ValueError, RecursionError:
        return 1


# -- lost keys -----------------------------------------------------------------------------


def _decide_lost_keys(
    partition_key: PartitionKey,
    lost: Mapping[Comparison, Mapping[int, tuple[bytes, str]]],
    result: Scrub,
) -> None:
    """Add the lost keys of a partition to ``result``, and decide which are restored.

    ``lost`` has, for each backup, ``{offset: (record key, segment path)}``. The newest backup comes
    first. An older one adds a record only if no value of its key at that offset or later is
    restored yet.
    """
    # The restored offset of each key. A record without a key is filed under its offset.
    restored_offsets: dict[bytes | int, int] = {}
    for comparison, records in lost.items():
        doubt = _OTHER_HISTORY if comparison.may_have_other_history(partition_key[0]) else None
        by_reason: dict[str | None, list[int]] = {}
        for offset, (record_key, path) in sorted(records.items()):
            if restored_offsets.get(record_key or offset, -1) >= offset:
                continue
            reason = doubt
            if may_fail_checksum(comparison.backup.plan.findings, path):
                reason = "the backup's file differs from its checksum list"
            if reason is None:
                restored_offsets[record_key or offset] = offset
            by_reason.setdefault(reason, []).append(offset)
        for reason, offsets in by_reason.items():
            backup_name = comparison.backup.name
            record_keys = (record_key for record_key, _path in map(records.__getitem__, offsets))
            result.lost_keys.append(
                LostKeys(
                    *partition_key,
                    keys=sum(map(bool, record_keys)),
                    records=len(offsets),
                    first=offsets[0],
                    last=offsets[-1],
                    backup_path=backup_name,
                    restored=reason is None,
                    reason=reason,
                )
            )
            if reason is None:
                result.restored.setdefault(partition_key, {})[backup_name] = offsets
