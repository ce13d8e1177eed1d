"""Decide where a rebuilt log begins, and where it continues.

It begins where retention has left it, or after a lost start. It continues at its old end if the
files prove that end. Otherwise it jumps, so that no new record takes the offset of a lost one.
"""

from collections.abc import Iterator
from typing import Final

from msgspec import structs

from cursus import layout
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.replay.clean_stop import may_checkpoints_lag
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.log_end import explain_unproven_end

#: A log whose end is unknown continues at a multiple of this, at least this far from any known end.
END_MARGIN: Final = 10_000_000


def list_removals(log: Log, floor: int, start: int, *, has_snapshots: bool) -> tuple[Removal, ...]:
    """Explain the offsets below ``start``. Those from ``floor`` on are lost."""
    known = StartRecord(lifecycle_epoch=0, removals=tuple(log.gap_classifier.removals))
    removals = [*known.list_below(floor), *([Removal(floor, start, "lost")] * (floor < start))]
    # Retention removes only events that a snapshot covers, so without any they are lost too.
    lacks_snapshots = log.begins_at_snapshots and log.definition and not has_snapshots
    return tuple(
        structs.replace(it, cause="accepted_loss") if it.cause == "lost" or lacks_snapshots else it
        for it in removals
    )


def find_jump(directory: DirectorySalvage, log: Log, appended: int) -> int | None:
    """Return the offset at which the log must continue, or ``None`` if its end is proven.

    ``appended`` offsets after the end go to the commits that the rebuild finishes.
    """
    highest = max(log.end, *_list_known_ends(directory, log))
    if highest > log.end + appended or _may_have_lost_end(directory, log):
        return (highest // END_MARGIN + 2) * END_MARGIN
    return None


def _list_known_ends(directory: DirectorySalvage, log: Log) -> Iterator[int]:
    topic, partition = log.key
    yield log.find_implied_end().offset
    yield from log.longer_backup_ends.values()
    # A backup of another history supplies no records, but applications may have seen its offsets.
    for it in directory.backup_comparisons:
        if log.key in it.shared_keys and it.find_relation(topic) != "other":
            yield it.backup.plan.partitions[log.key].log.log_end
    for group in directory.list_groups_to_restore():
        yield group.offsets.get(topic, {}).get(partition, 0)


def _may_have_lost_end(directory: DirectorySalvage, log: Log) -> bool:
    topic = log.key[0]
    has_no_files = not (log.files.listing.logs or log.hwm)
    lacks_last_segment = log.end in log.gap_classifier.vanished_bases
    # Only the checkpoint of a clean stop shows how many records unreadable bytes at the end held.
    ends_in_damage = log.unread_bytes and log.has_unfilled_tail()
    has_uncounted_tail = ends_in_damage and (
        log.hwm <= log.trusted_end or may_checkpoints_lag(log.plan)
    )
    may_be_older_copy = topic != layout.INTERNAL_TOPIC and directory.staleness.explain_doubt(topic)
    return bool(
        has_no_files
        or lacks_last_segment
        or has_uncounted_tail
        or may_be_older_copy
        or explain_unproven_end(log)
    )
