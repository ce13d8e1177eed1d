"""Decide whether a log may have lost more records than its files show.

When a log loses its end, only its high-watermark checkpoint says how long it was. A broker writes
that checkpoint up to 250 ms after the records, and once more when it stops. Suppose that a log is
truncated at offset 40, its checkpoint says 95, and a backup supplies 40 to 94::

    the broker had stopped cleanly   the log ended at 95, so nothing is lost
    the broker was killed            the log may have ended at 100, and no file shows that

If a broker starts on such a log, it continues at 95 in a new segment, and so leaves a gap. The
start also removes all signs of the kill. So only a backup or the transaction journal can prove the
size of such a gap.

A salvage lists the result of :func:`explain_unproven_end` as a problem, and the verdict then gives
its figures no upper bound.

Source: docs/spec/README.md, decision 98.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from cursus import layout
from cursus.catalogue import INCIDENTS, Trait, codes_with
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.replay.interfaces import SegmentScan
from cursus.replay.plan import Plan
from inspect_db.salvage import blocks
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Journal

#: Findings that a clean stop does not leave. A missing checkpoint may not have been written yet.
_SIGNS_OF_NO_CLEAN_STOP: Final = frozenset(
    {code for code, kind in INCIDENTS.items() if kind == "crash"} - codes_with(Trait.TORN_WRITE)
    | {"hwm_checkpoint_missing", "archived_while_written"}
)


def explain_unproven_end(log: Log, journal: Journal) -> str | None:
    """Return why more records may be lost than the gaps of ``log`` show, or ``None``."""
    if _has_lost_end(log):
        more = f"the log has lost its end, and may have had records from offset {log.end} on"
        if log.hwm < log.end:
            return f"{more}, because its checkpoint is missing or outdated"
        if _may_checkpoints_lag(log.plan):
            return f"{more}, because the broker was not stopped cleanly"
    for base in _find_restarts(log):
        if not _is_end_in_journal(log, journal, base):
            return (
                f"a broker may have continued the log at offset {base} after it had lost its end, "
                "and the lost records may have reached beyond that offset"
            )
    return None


def find_own_end(log: Log) -> int:
    """Return the offset after the directory's own readable records, without any added ones."""
    is_own = log.trusted_extents["segment"] < len(log.own_segments)
    last_extent = log.trusted_extents[is_own][-1:]  # the salvage may have repaired it
    ends: list[int] = (last_extent["offset"] + last_extent["record_count"]).tolist()
    partition = log.plan.partitions.get(log.key)
    if partition and (active := partition.log.active):
        # ``unreachable`` has the runs of readable records after damage, which no broker reads.
        ends += [active.expected_next, *(run.last_offset + 1 for run in active.unreachable)]
    return max(ends, default=0)


def _has_lost_end(log: Log) -> bool:
    """Did the log have records after the last byte of its active segment?"""
    partition = log.plan.partitions.get(log.key)
    active = partition.log.active if partition else None
    if active and active.end == "damaged" and (tail := log.find_damaged_tail()):
        # Overwritten bytes still show the size of the file, unless more than these is missing.
        return int(log.slice_extents(tail.start_offset, log.end)["length"].sum()) > tail.length
    return log.end > find_own_end(log)


def _may_checkpoints_lag(plan: Plan) -> bool:
    """Does any file show that the broker did not write its checkpoints when it stopped?"""
    # A file that ends below its checkpoint was truncated afterwards, so only these can be torn.
    last_written = {layout.JOURNAL}
    for partition in plan.partitions.values():
        log, checkpoint = partition.log, partition.hwm.written
        if checkpoint is not None and checkpoint < log.log_end:
            return True
        if log.active and (checkpoint or 0) <= log.active.expected_next:
            last_written.add(log.active.segment.path)
    return any(
        item.code in _SIGNS_OF_NO_CLEAN_STOP
        or (item.code in codes_with(Trait.TORN_WRITE) and item.path in last_written)
        for item in plan.findings
    )


def _find_restarts(log: Log) -> Iterator[int]:
    """Yield the base offset of each segment that a broker may have begun after a lost end.

    A start leaves the same files as the loss of a closed segment. Where no backup tells the two
    apart, a start is assumed only for a gap before the active segment or after an empty one.
    """
    if not log.gaps_between_segments or log.plan.release.age != "current":
        return
    partition = log.plan.partitions[log.key]
    if partition.producers.in_gap:
        return  # a start would have removed the lost records from the producer checkpoint
    for before, after in pairwise(partition.log.segments):
        base = after.segment.base
        if before.expected_next >= base or not _looks_repaired(log, before):
            continue
        in_backups = [scan for backup_log in log.backup_logs for scan in backup_log.segments]
        if any(it.segment.following == base == it.expected_next for it in in_backups):
            continue  # the segment had been begun before the loss
        was_truncated = not before.record_count or any(
            it.segment.base == before.segment.base and it.expected_next > before.expected_next
            for it in in_backups
        )
        if was_truncated or after.segment.active:
            yield base


def _looks_repaired(log: Log, scan: SegmentScan) -> bool:
    """A start removes a torn tail, a compaction marker, and index entries beyond the records."""
    index = log.files.listing.indexes.get(scan.segment.base)
    has_longer_index = index is not None and any(
        item.code == "index_entry_beyond_log" and item.path == index.path
        for item in log.plan.partitions[log.key].log.findings
    )
    return scan.end == "clean" and not (scan.segment.gaps_allowed or has_longer_index)


def _is_end_in_journal(log: Log, journal: Journal, end: int) -> bool:
    """Does the journal show that no lost record has followed the commit before offset ``end``?"""
    marker = log.find_records([end - 1]).get(end - 1)
    if marker is None or not marker.transaction_marker:
        return False
    last = journal.commits.get((marker.transactional_id, marker.epoch))
    # Compaction removes this frame. While it is there, the frames of all later commits are too.
    if last is None or not any(
        (it.transactional_id, it.epoch, it.state) == (last.state.id, marker.epoch, "committing")
        for it in log.plan.journal.frames
    ):
        return False
    in_log = {name for name, _, kind in blocks.read_transaction_entries(log) if kind}
    return not _has_plain_records(log) and all(
        name in in_log or commit.precedes(last)
        for name, commit in journal.commits.items()
        if log.key in commit.records and commit.is_finished
    )


def _has_plain_records(log: Log) -> bool:
    """Has an application written outside a transaction? The journal knows nothing of that."""
    restored = log.plan.partitions[log.key].producers.from_log.get(RESTORE_PRODUCER)
    start = (restored.offset or 0) + 1 if restored else 0
    for extents, long_extent in blocks.group_extents(log.slice_extents(start, log.end)):
        if long_extent and (columns := blocks.read_sorted_columns(log, long_extent)):
            if not columns.transactional_id.is_nonempty.all():
                return True
        elif not all(record.transactional_id for _, record in log.read_records(extents)):
            return True
    return False
