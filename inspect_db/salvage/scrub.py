"""Compare a log directory with its backups, and choose the right version of each differing record.

This works like the scrub of a mirrored disk. ``directory`` calls it for the salvage and the
verdict. ``ours`` is the directory's version of a record, and ``theirs`` the backup's. An *anchor*
is a record that is equal in both.

Within one history, a durable record never changes, and compaction never removes the last value of
a key. So a record that differs between equal ones is damaged on one side, and a key that only a
backup has is lost.

A backup copies damage as it is, and a restore or a recovery reuses offsets. So the record of a
backup replaces that of the directory only if :func:`_find_doubt` finds nothing. Every difference is
reported either way. The transaction journal has checksums, so it is a third source for the records
of the last transactions.

A *history* is one sequence of writes. A *witness* is a backup whose log begins like the
directory's, so that it can check it. A ``Change`` is one differing record, and a *run* a series of
them, whose ``anchors`` count the equal records that follow. A change is ``slight`` if it looks like
damage, and ``foreign`` if it looks like another record.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.evidence.checksums import has_changed, is_verified
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER, Difference, LostKeys
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import select_faults
from inspect_db.check.scrub_result import Compared, Scrub
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.from_copies import sort_newest_first
from inspect_db.salvage.log import Log
from inspect_db.salvage.lost_keys import find_lost_records
from inspect_db.salvage.shared_records import ENOUGH_ANCHORS, Change, ChangeRun
from inspect_db.salvage.transactions import Journal

_TEXT_FIELDS: Final = ("payload", "key", "event_type", "metadata", "producer_id")
_INTERNAL: Final = layout.INTERNAL_TOPIC
_UNLESS_DOUBTFUL: Final = (
    " (but if the transaction journal contradicts this record, consumers do not get it, and only "
    "doubtful/ in the salvage has it)"
)
_OTHER_HISTORY: Final = "the directory may have been restored or recovered since the backup"


def scrub(
    comparisons: Sequence[Comparison],
    journal: Journal,
    read_filled_log: Callable[[PartitionKey], Log],
    only: str | None,
) -> Scrub:
    """Compare the directory with each backup. With ``only``, other topics are not reported."""
    result = Scrub(
        [
            Compared(comparison.backup.name, *comparison.count_compared())
            for comparison in comparisons
        ]
    )
    keys = {key for comparison in comparisons for key in comparison.shared_keys}
    ordered: list[Comparison] = []
    for key in sorted(key for key in keys if only in {None, key[0]} or key[0] == _INTERNAL):
        witnesses = [comparison for comparison in comparisons if comparison.is_witness_of(key)]
        if any(comparison.compare(key).runs for comparison in witnesses):
            result.differences += _decide_differences(key, witnesses, journal)
        lost = {
            comparison: records
            for comparison in witnesses
            if (records := find_lost_records(comparison, key, read_filled_log))
        }
        if lost:
            ordered = ordered or sort_newest_first(comparisons)
            _decide_lost_keys(
                key,
                {comparison: lost[comparison] for comparison in ordered if comparison in lost},
                result,
            )
    return result


# -- records that differ -------------------------------------------------------------------


class _Witness(NamedTuple):
    """A backup, with its records at the offsets at which any backup differs."""

    comparison: Comparison
    records: Mapping[int, Record]
    changes: Mapping[int, tuple[Change, ChangeRun]]
    #: The reason why no record of this log of the backup may be chosen.
    doubt: str | None

    def has_vote(self, offset: int) -> bool:
        """Does this backup's version count? Not if its file is known to have changed."""
        if offset in self.changes:
            path = self.changes[offset][0].their_path
            return not has_changed(self.comparison.backup.plan.findings, path)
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
    ours, witnesses = log.find_records(offsets), []
    for comparison, by_offset in zip(comparisons, changes, strict=True):
        # From this offset on, the backup has another history.
        stop = comparison.compare(key).diverged_at
        records = comparison.backup.read_log(key).find_records(
            [it for it in offsets if not stop or it < stop]
        )
        doubt = _find_doubt_about_log(comparison, log) if by_offset else None
        witnesses.append(_Witness(comparison, records, by_offset, doubt))
    for offset in offsets:
        differing = [it for it in witnesses if offset in it.changes]
        versions = {it.records.get(offset) for it in witnesses if it.has_vote(offset)}
        doubts = [_find_doubt(it, key, offset, ours.get(offset), journal) for it in differing]
        best = doubts.index(None) if None in doubts else 0
        reason = "the backups disagree" if len(versions) > 1 else doubts[best]
        own = ours.get(offset)
        if reason and own is not None and own.transactional_id and not journal.confirms(key, own):
            reason += _UNLESS_DOUBTFUL
        change, name = differing[best].changes[offset][0], differing[best].comparison.backup.name
        yield Difference(*key, offset, change.path, change.position, name, reason is None, reason)


def _find_doubt_about_log(comparison: Comparison, log: Log) -> str | None:
    """Return why no record of this backup's log may be chosen, or ``None``."""
    if comparison.may_have_other_history(log.key[0]):
        return _OTHER_HISTORY
    # Two recoveries of one directory can differ in a single record, and then only times tell.
    anchor = comparison.compare(log.key).last_anchor or 0
    last = log.find_records([anchor]).values()
    restored = any(record.producer_id == RESTORE_PRODUCER.encode() for record in last)
    return _OTHER_HISTORY if restored and not comparison.shares_file_times(log.key[0]) else None


def _find_doubt(
    witness: _Witness, key: PartitionKey, offset: int, ours: Record | None, journal: Journal
) -> str | None:
    """The reason why the record of this backup may be the wrong one."""
    comparison, theirs = witness.comparison, witness.records.get(offset)
    copy, (change, run) = comparison.backup, witness.changes[offset]
    if not _is_proven_by_journal(journal, key, ours, theirs):
        if has_changed(copy.plan.findings, change.their_path):
            return "the backup's file differs from its checksum list"
        if not is_verified(copy.evidence, change.their_path):
            return "the backup has no valid checksums"
        if ours is None or theirs is None:
            return "its offset is in doubt"
        if _has_damaged_file(comparison, key, change.their_path) or _looks_damaged(theirs, ours):
            return "the backup's record looks damaged"
        if journal.confirms(key, ours) and not journal.confirms(key, theirs):
            return "the transaction journal confirms the directory's record"
        if not run.anchors:
            return "no equal record follows, so the log may also have continued differently"
    is_weak = not (change.is_slight or change.same_producer) and run.anchors < ENOUGH_ANCHORS
    if is_weak or any(item.is_foreign for item in run.changes):
        return "it may be another record, and not a damaged one"
    if comparison.has_older_file(change.path, change.their_path):
        return _OTHER_HISTORY
    return witness.doubt


def _is_proven_by_journal(
    journal: Journal, key: PartitionKey, ours: Record | None, theirs: Record | None
) -> bool:
    """Do the records differ only in key or payload, and does the journal have the backup's?

    The checksum of the directory's own journal then covers every byte that would change, so the
    backup needs none. Without the replacement, a salvage would serve neither version.
    """
    if ours is None or theirs is None or not journal.confirms(key, theirs):
        return False
    return structs.replace(ours, key=theirs.key, payload=theirs.payload) == theirs


def _has_damaged_file(comparison: Comparison, key: PartitionKey, path: str) -> bool:
    """Is the backup's segment damaged, or does its index of events contradict its log?"""
    theirs = comparison.backup.plan.partitions[key]
    damaged = (scan.segment.path for scan in theirs.log.segments if scan.end == "damaged")
    return path in damaged or bool(select_faults(theirs.aggregates.findings))


def _looks_damaged(record: Record, other: Record) -> bool:
    """Has a field zeros in place of the other's bytes, or has it ceased to be text or JSON?"""
    for name in _TEXT_FIELDS:
        value, good = getattr(record, name), getattr(other, name)
        if value == good:
            continue
        differing = [one for one, two in zip(value, good, strict=False) if one != two]
        if (len(differing) > 1 and not any(differing)) or _rank_form(value) < _rank_form(good):
            return True
    return False


def _rank_form(value: bytes) -> int:
    """0 for any bytes, 1 for text, and 2 for a JSON object or array."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return 0
    if not text.translate(dict.fromkeys(b"\t\n\r")).isprintable():
        return 0
    try:
        return 1 + isinstance(json.loads(text), dict | list)
    except (ValueError, RecursionError):
        return 1


# -- lost keys -----------------------------------------------------------------------------


def _decide_lost_keys(
    key: PartitionKey, lost: Mapping[Comparison, Mapping[int, tuple[bytes, str]]], result: Scrub
) -> None:
    """Add the lost keys of a partition to ``result``, and decide which are restored.

    ``lost`` has the newest backup first. An older one adds only keys that the newer ones do not
    have.
    """
    # The restored offset of each key. A record without a key is filed under its offset.
    taken: dict[bytes | int, int] = {}
    for comparison, records in lost.items():
        doubt = _OTHER_HISTORY if comparison.may_have_other_history(key[0]) else None
        by_reason: dict[str | None, list[int]] = {}
        for offset, (record_key, path) in sorted(records.items()):
            if taken.get(record_key or offset, -1) >= offset:
                continue
            reason = doubt
            if has_changed(comparison.backup.plan.findings, path):
                reason = "the backup's file differs from its checksum list"
            if reason is None:
                taken[record_key or offset] = offset
            by_reason.setdefault(reason, []).append(offset)
        for reason, offsets in by_reason.items():
            keys, backup_name = sum(bool(records[it][0]) for it in offsets), comparison.backup.name
            # The numbers of keys and of records, and the first and last offset.
            counts = keys, len(offsets), offsets[0], offsets[-1]
            result.lost_keys.append(LostKeys(*key, *counts, backup_name, reason is None, reason))
            if reason is None:
                result.restored.setdefault(key, {})[backup_name] = offsets
