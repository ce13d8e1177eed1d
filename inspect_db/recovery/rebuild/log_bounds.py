"""Decide where a rebuilt log begins, and where it continues.

It begins where retention has left it, so a lost start gets loss records, which a backup can still
replace. It continues at its old end if the files prove that end. Otherwise it jumps, so that no new
record takes the offset of a lost one.
"""

from collections.abc import Iterator
from typing import Final

from msgspec import structs

from cursus import layout
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.formats.segment.loss_record import Loss
from cursus.replay.checks.lost_end import MAX_LOST_OFFSETS
from inspect_db.failure import Failure
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.problems import list_known_ends
from inspect_db.salvage.unknown_end import may_have_lost_end

#: A log whose end is unknown continues at a multiple of this, at least this far from any known end.
END_MARGIN: Final = 10_000_000


def explain_start(
    log: Log, start: int, *, has_snapshots: bool
) -> tuple[tuple[Removal, ...], list[Loss]]:
    """Return the removals below ``start``, and the losses that they accept.

    Such a loss is final, because retention has removed later records.
    """
    known = StartRecord(lifecycle_epoch=0, removals=tuple(log.gap_classifier.removals))
    # Retention removes only events that a snapshot covers, so without any they are lost too.
    lacks_snapshots = log.definition and log.begins_at_snapshots and not has_snapshots
    removals, losses = [], []
    for it in known.list_below(start):
        is_lost = it.cause == "lost" or lacks_snapshots
        removals.append(structs.replace(it, cause="accepted_loss") if is_lost else it)
        if is_lost:
            losses.append(Loss(it.first, it.end - 1, "missing"))
    return tuple(removals), losses


def find_jump(directory: DirectorySalvage, log: Log, appended: int) -> int | None:
    """Return the offset at which the log must continue, or ``None`` if its end is proven.

    ``appended`` offsets after the end go to the commits that the rebuild finishes.
    """
    # A client can commit any offset, so an absurd one must not use up the others.
    ends = (it for it in _list_known_ends(directory, log) if it <= log.end + MAX_LOST_OFFSETS)
    highest = max([log.end, *ends])
    if highest > log.end + appended or may_have_lost_end(directory, log):
        return (highest // END_MARGIN + 2) * END_MARGIN
    return None


def require_room(log: Log, end: int) -> None:
    """Raise :class:`Failure` unless a new record can get the offset ``end``."""
    if end <= layout.MAX_OFFSET:
        return
    topic, partition = log.key
    cause = "its segments reach the highest possible offset"
    advice = "`inspect-db salvage` can still save its records"
    if log.hwm == log.end > log.trusted_end:
        path = layout.topic_file(topic, layout.hwm_file_name(partition))
        cause = (
            f"{path} says that it ends at offset {log.hwm}, which leaves too few for new records"
        )
        advice = "If that file is damaged, move it out of the log directory, and try again"
    raise Failure(f"{topic} partition {partition} cannot be rebuilt, because {cause}. {advice}")


def _list_known_ends(directory: DirectorySalvage, log: Log) -> Iterator[int]:
    topic, partition = log.key
    yield from (it.offset for it in list_known_ends(log.evidence, log.plan, log.files))
    yield from log.longer_backup_ends.values()
    # A backup of another history supplies no records, but applications may have seen its offsets.
    for it in directory.backup_comparisons:
        if log.key in it.shared_keys and it.find_relation(topic) != "other":
            yield it.backup.plan.partitions[log.key].log.log_end
    for group in directory.list_groups_to_restore():
        yield group.offsets.get(topic, {}).get(partition, 0)
