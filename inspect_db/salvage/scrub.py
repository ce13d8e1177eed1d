"""Use the named backups as a second witness, as a scrub of a mirrored disk does.

Within one history, a durable record never changes, and compaction never removes the last value of
a key. So a record that differs between equal ones is damaged on one side, and a key that only a
backup has is lost.

A backup copies damage as it is, and a restore or a recovery reuses offsets. So the record of a
backup replaces that of the directory only if :func:`_find_doubt` finds nothing. Every difference is
reported either way. The transaction journal has checksums, so it is a third source for the records
of the last transactions.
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
from inspect_db.salvage.from_copies import newest_first
from inspect_db.salvage.log import Log
from inspect_db.salvage.lost_keys import find_lost_records
from inspect_db.salvage.shared_records import ENOUGH_ANCHORS, Change, Run
from inspect_db.salvage.transactions import Journal

_TEXT_FIELDS: Final = ("payload", "key", "event_type", "metadata", "producer_id")
_INTERNAL: Final = layout.INTERNAL_TOPIC
_UNLESS_DOUBTFUL: Final = (
    " (but if the transaction journal contradicts this record, consumers do not get it, and only "
    "doubtful/ in the salvage has it)"
)
_OTHER_HISTORY: Final = "the directory may have been restored or recovered since the backup"


def scrub(
    named: Sequence[Comparison],
    journal: Journal,
    read_filled_log: Callable[[PartitionKey], Log],
    only: str | None,
) -> Scrub:
    """Compare the directory with each backup. With ``only``, other topics are not reported."""
    found = Scrub([Compared(each.copy.name, *each.count_compared()) for each in named])
    keys = {key for each in named for key in each.shared_keys}
    ordered: list[Comparison] = []
    for key in sorted(key for key in keys if only in {None, key[0]} or key[0] == _INTERNAL):
        witnesses = [each for each in named if each.is_witness_of(key)]
        if any(each.compare(key).runs for each in witnesses):
            found.differences += _judge_differences(key, witnesses, journal)
        lost = {
            each: records
            for each in witnesses
            if (records := find_lost_records(each, key, read_filled_log))
        }
        if lost:
            ordered = ordered or newest_first(named)
            _judge_lost_keys(key, {each: lost[each] for each in ordered if each in lost}, found)
    return found


# -- records that differ -------------------------------------------------------------------


class _Witness(NamedTuple):
    """A backup, with its records at the offsets at which any backup differs."""

    comparison: Comparison
    records: Mapping[int, Record]
    changes: Mapping[int, tuple[Change, Run]]
    #: The reason why no record of this log of the backup may be chosen.
    doubt: str | None

    def has_vote(self, offset: int) -> bool:
        """A file that is known to have changed contradicts no other backup."""
        if offset in self.changes:
            path = self.changes[offset][0].their_path
            return not has_changed(self.comparison.copy.plan.findings, path)
        return offset in self.records


def _judge_differences(
    key: PartitionKey, copies: Sequence[Comparison], journal: Journal
) -> Iterator[Difference]:
    changes = [
        {item.offset: (item, run) for run in each.compare(key).runs for item in run.changes}
        for each in copies
    ]
    offsets = sorted({offset for found in changes for offset in found})
    log = copies[0].read_own_log(key)
    ours, witnesses = log.find_records(offsets), []
    for each, found in zip(copies, changes, strict=True):
        stop = each.compare(key).parted_at
        records = each.copy.log(key).find_records([it for it in offsets if not stop or it < stop])
        doubt = _find_doubt_about_log(each, log) if found else None
        witnesses.append(_Witness(each, records, found, doubt))
    for offset in offsets:
        differing = [it for it in witnesses if offset in it.changes]
        versions = {it.records.get(offset) for it in witnesses if it.has_vote(offset)}
        doubts = [_find_doubt(it, key, offset, ours.get(offset), journal) for it in differing]
        best = doubts.index(None) if None in doubts else 0
        reason = "the backups disagree" if len(versions) > 1 else doubts[best]
        own = ours.get(offset)
        if reason and own is not None and own.transactional_id and not journal.confirms(key, own):
            reason += _UNLESS_DOUBTFUL
        change, name = differing[best].changes[offset][0], differing[best].comparison.copy.name
        yield Difference(*key, offset, change.path, change.position, name, reason is None, reason)


def _find_doubt_about_log(each: Comparison, log: Log) -> str | None:
    if each.may_have_other_history(log.key[0]):
        return _OTHER_HISTORY
    # Two recoveries of one directory can differ in a single record, and then only times tell.
    anchor = each.compare(log.key).last_anchor or 0
    last = log.find_records([anchor]).values()
    restored = any(record.producer_id == RESTORE_PRODUCER.encode() for record in last)
    return _OTHER_HISTORY if restored and not each.shares_file_times(log.key[0]) else None


def _find_doubt(
    witness: _Witness, key: PartitionKey, offset: int, ours: Record | None, journal: Journal
) -> str | None:
    """The reason why the record of this backup may be the wrong one."""
    each, theirs = witness.comparison, witness.records.get(offset)
    copy, (change, run) = each.copy, witness.changes[offset]
    if not _is_proven_by_journal(journal, key, ours, theirs):
        if has_changed(copy.plan.findings, change.their_path):
            return "the backup's file differs from its checksum list"
        if not is_verified(copy.evidence, change.their_path):
            return "the backup has no valid checksums"
        if ours is None or theirs is None:
            return "its offset is in doubt"
        if _has_damaged_file(each, key, change.their_path) or _looks_damaged(theirs, ours):
            return "the backup's record looks damaged"
        if journal.confirms(key, ours) and not journal.confirms(key, theirs):
            return "the transaction journal confirms the directory's record"
        if not run.anchors:
            return "no equal record follows, so the log may also have continued differently"
    is_weak = not (change.is_slight or change.same_producer) and run.anchors < ENOUGH_ANCHORS
    if is_weak or any(item.is_foreign for item in run.changes):
        return "it may be another record, and not a damaged one"
    if each.has_older_file(change.path, change.their_path):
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


def _has_damaged_file(each: Comparison, key: PartitionKey, path: str) -> bool:
    """Is the backup's segment damaged, or does its index of events contradict its log?"""
    theirs = each.copy.plan.partitions[key]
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


def _judge_lost_keys(
    key: PartitionKey, lost: Mapping[Comparison, Mapping[int, tuple[bytes, str]]], found: Scrub
) -> None:
    """``lost`` has the newest backup first. An older one adds only keys that this lacks."""
    taken: dict[bytes | int, int] = {}
    for each, records in lost.items():
        doubt = _OTHER_HISTORY if each.may_have_other_history(key[0]) else None
        by_reason: dict[str | None, list[int]] = {}
        for offset, (name, path) in sorted(records.items()):
            if taken.get(name or offset, -1) >= offset:
                continue
            reason = doubt
            if has_changed(each.copy.plan.findings, path):
                reason = "the backup's file differs from its checksum list"
            if reason is None:
                taken[name or offset] = offset
            by_reason.setdefault(reason, []).append(offset)
        for reason, offsets in by_reason.items():
            keys, name_of_copy = sum(bool(records[it][0]) for it in offsets), each.copy.name
            counts = keys, len(offsets), offsets[0], offsets[-1]
            found.lost_keys.append(LostKeys(*key, *counts, name_of_copy, reason is None, reason))
            if reason is None:
                found.restored.setdefault(key, {})[name_of_copy] = offsets
