"""Decide whether a log may have lost more records than its files show.

When a log loses its end, only its high-watermark checkpoint says how long it was. A broker writes
that checkpoint some time after the records, and once more when it stops. Suppose that a log is
truncated at offset 40, its checkpoint says 95, and a backup supplies 40 to 94::

    the broker had stopped cleanly   the log ended at 95, so nothing is lost
    the broker was killed            the log may have ended at 100, and no file shows that

A start on such a log removes all signs of the kill, and leaves a gap up to 95 that looks like any
lost segment. Only the journal (``commits``), a snapshot or a backup can then show a larger loss.

A salvage lists the result of :func:`explain_unproven_end` as a problem, and the verdict then gives
its figures no upper bound.

Source: docs/spec/README.md, decision 98.
"""

from collections.abc import Iterable, Iterator, Sequence

from cursus.formats.recovery.salvage_report import Salvaged
from cursus.replay.clean_stop import may_checkpoints_lag
from cursus.replay.finding_limits import format_names
from cursus.replay.plan import Plan
from inspect_db.salvage.reading.log import Log


def explain_unproven_end(log: Log) -> str | None:
    """Return why more records may be lost than the gaps of ``log`` show, or ``None``."""
    if has_lost_end(log):
        more = f"the log has lost its end, and may have had records from offset {log.end} on"
        if log.hwm < log.end:
            return f"{more}, because its checkpoint is missing or outdated"
        if may_checkpoints_lag(log.plan):
            return f"{more}, because the broker was not stopped cleanly"
    elif names := _list_producers_ahead_after_gaps(log):
        return f"the last records of the producers {format_names(names)} are lost, but in no gap"
    return None


def warn_of_unproven_gaps(
    plan: Plan, partitions: Iterable[Salvaged], backups: Sequence[Plan]
) -> Iterator[str]:
    """Yield a note if a backup ends exactly where a gap that it has filled ends.

    It is no problem, because every restart on a truncated log looks the same, even without a kill.
    """
    names = [
        f"{it.topic}/{it.partition}" for it in partitions if _has_unproven_gap(plan, it, backups)
    ]
    if names:
        yield (
            f"a backup ends exactly where the gap in {format_names(names)} ends. If the broker was "
            "killed before that loss, the records of its last moments can be missing without a "
            "trace, so ask the producers what they sent then"
        )


def _has_unproven_gap(plan: Plan, item: Salvaged, backups: Sequence[Plan]) -> bool:
    key = item.topic, item.partition
    if not item.filled or key not in plan.partitions:
        return False
    bases = {scan.segment.base for scan in plan.partitions[key].log.segments}
    gap_ends = bases.intersection(part.last + 1 for part in item.filled)
    logs = [backup.partitions[key].log for backup in backups if key in backup.partitions]
    # A closed segment shows that the broker has gone from there to the next one.
    closed_ends = {scan.expected_next for log in logs for scan in log.segments[:-1]}
    return any(log.log_end in gap_ends - closed_ends for log in logs)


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


def has_lost_end(log: Log) -> bool:
    """Did the log go on after the last byte of its active segment?"""
    partition = log.plan.partitions.get(log.key)
    if partition and partition.log.lacks_newest_segment:
        return True
    active = partition.log.active if partition else None
    if active and active.end == "damaged" and (tail := log.find_damaged_tail()):
        # Overwritten bytes still show the size of the file, unless more than these is missing.
        return int(log.slice_extents(tail.start_offset, log.end)["length"].sum()) > tail.length
    return log.end > find_own_end(log)


def _list_producers_ahead_after_gaps(log: Log) -> list[str]:
    """Return those that lack their last records, although they have one after the last gap."""
    if (partition := log.plan.partitions.get(log.key)) is None:
        return []
    last_records = partition.producers.from_log
    gaps_end = max(log.list_possible_restarts(), default=log.end)
    return [
        name
        for name in partition.producers.in_gap
        if name in last_records and (last_records[name].offset or 0) >= gaps_end
    ]
