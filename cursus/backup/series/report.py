"""Format what a run of a series prints. Each line is one entry in the log of a service."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cursus.backup.series.decisions import Check, Restorable
from cursus.backup.series.request import Request
from cursus.console.name_lists import format_names, join_first
from cursus.console.terminal import format_quantity, format_range
from cursus.formats.recovery.series_names import Grade, Member, format_time
from cursus.replay.offset_gaps import OffsetGap

_MAX_REASONS: Final = 10
_TRY_AGAIN: Final = "Remove the cause, and run the backup again."


class Commands(NamedTuple):
    """Two verdicts: with all backups that can have missing records, and with the last good one.

    Backups from before and after a change disagree, so a recovery with both would choose neither.
    """

    for_missing: str
    for_changed: str

    def select(self, *, lacks_records: bool, has_changes: bool) -> Iterator[str]:
        """Yield the commands that apply."""
        if lacks_records and has_changes and self.for_missing != self.for_changed:
            yield f"Check the log directory with: {self.for_missing}"
            yield f"To see which version of a corrupt record is right, run: {self.for_changed}"
            yield (
                "Follow only the first command, because the second can give up missing records. If "
                "the first keeps a corrupt record, it also says how to take the backup's version."
            )
        else:
            command = self.for_changed if has_changes else self.for_missing
            yield f"Check the log directory with: {command}"


def format_success(
    new: Member,
    checks: Sequence[Check],
    references: Sequence[Member],
    gaps: Sequence[OffsetGap],
    *,
    may_differ: bool = False,
) -> Iterator[str]:
    """Yield the lines for a good backup. It ``may_differ`` from a reference after a repair."""
    is_damaged = any(item.grade is Grade.DAMAGED for item in references)
    yield f"{'The new' if is_damaged else 'OK: the'} backup {new.name} is good."
    if is_damaged:
        yield from _format_partial_comparison(references)
    elif references:
        records = format_quantity(sum(check.compared for check in checks), "record")
        names = " and ".join(item.name for item in references)
        yield f"Compared {records} with {names}{'' if may_differ else ', and none differs'}."
    else:
        yield "The series has no earlier good backup to compare with."
    if gaps:
        topics = format_names(sorted({gap.topic for gap in gaps}))
        yield f"The backup has {format_quantity(len(gaps), 'accepted gap')}, in {topics}."
    yield from (note for check in checks for note in check.notes)


def _format_partial_comparison(references: Sequence[Member]) -> Iterator[str]:
    names = " and ".join(item.name for item in references)
    yield f"The comparison with {names} shows no damage in the log directory."
    if all(item.grade is Grade.DAMAGED for item in references):
        yield "No earlier backup is intact, so that comparison was incomplete."
    yield (
        "This run fails, and deletes nothing. Check the disk of the backups, and any job that "
        "deletes old files: a backup keeps the times of its files, so `find -mtime` destroys even "
        "the newest. Use --keep instead. If the new backup stays intact, the next run passes."
    )


def format_damage(before: Member, after: Member, change: str) -> Iterator[str]:
    """Yield the lines for a backup that no longer matches its checksum list."""
    yield (
        f"FAILED: the backup {before.name} has changed since it was made, and is now named "
        f"{after.name}."
    )
    yield f"- {change}."


def format_repaired(suspects: Sequence[Member]) -> str:
    """Say why these suspect backups no longer fail the series."""
    return f"The damage in {join_first([item.name for item in suspects])} is repaired."


def format_removal(topics: Sequence[str]) -> str:
    """Name the topics whose records only older backups have."""
    return f"Deleted or truncated since the last good backup: {format_names(topics)}."


def format_way_back(keep: int | None, command: str | None) -> Iterator[str]:
    """Say how long removed topics can be restored. There is no ``command`` if that is over."""
    if command is None:
        yield "With a limit of 1, this run deletes the last good backup with their records."
        return
    if keep:
        when = "at the next good run" if keep <= 2 else f"within {keep - 1} more good runs"
        yield f"The last good backup with their records is deleted {when}."
    yield 'If that was a mistake, follow "Restore a deleted topic" in the runbook.'
    yield f"To see what the backup has, and how to save it, run: {command}"


def format_space_advice(good: Sequence[Member]) -> str:
    """Say how to make room. The last of the ``good`` backups is known to be intact."""
    text = (
        "A lower --keep frees nothing, because a run deletes only after it has made a backup. "
        "Add space, or move whole backups to another disk."
    )
    if good:
        text += f" Leave {good[-1].name}, which matches its checksums, and all later ones."
    if spare := [item.name for item in good[:-1]]:
        text += f" If you need no older state, you can delete {format_names(spare)}."
    return text


def format_failure(
    new: Member, checks: Sequence[Check], new_gaps: Sequence[OffsetGap], earlier: Sequence[Member]
) -> Iterator[str]:
    """Yield the result and the reasons for a backup that is not good."""
    reasons = list(_format_reasons(checks, new_gaps))
    if new.grade is Grade.UNCHECKED:
        yield f"FAILED: the backup {new.name} did not pass its checks, but no damage was found."
        yield from (*reasons, _TRY_AGAIN)
        return
    yield f"FAILED: the backup {new.name} may contain damage, so no good backup is deleted."
    yield from reasons
    if oldest := next((item for item in earlier if item.grade is Grade.SUSPECT), None):
        if not reasons:
            yield "The checks find no damage now, but an earlier run did. See its log."
        yield f"The backups have been suspect since {format_time(oldest.time)} or earlier."


def format_restore(request: Request) -> str:
    """Name the likely cause of a failure, which the verdict does not count as a loss."""
    return (
        "The log directory has been restored or got new offsets since the last good backup. If "
        f"you want to keep that state, run: {request.format_new_series_command()}"
    )


def format_way_out(request: Request) -> Iterator[str]:
    """Say how the failures end."""
    yield f"To repair it, stop the broker, and run: {request.format_repair_command()}"
    if request.new_series:
        yield "A new series cannot accept this damage. After a repair, none is needed."
    else:
        yield (
            "Every run fails until then, and the next one passes by itself. Only if you take other "
            f"steps, or if no repair is needed, run: {request.format_new_series_command()}"
        )


def format_kept(kept: Sequence[Member], folder: Path, verdict: str) -> Iterator[str]:
    """Say why these backups have left the series."""
    yield (
        f"Moved {join_first([item.name for item in kept])} to {folder}, because no repair can put "
        "back some of the data there. Delete that directory yourself when you no longer need it."
    )
    yield f"To see that data, and how to save it, run: {verdict}"


def format_refused_series(new: Member, checks: Sequence[Check]) -> Iterator[str]:
    """Yield why no new series was begun."""
    yield f"FAILED: no new series was begun, because the backup {new.name} is not good."
    yield from _format_reasons(checks, ())
    if new.grade is Grade.UNCHECKED:
        yield _TRY_AGAIN


def format_restorable(found: Restorable | None, commands: Commands) -> Iterator[str]:
    """Yield what the backups of the old series could still restore, and the command for that."""
    if found == Restorable():
        yield "The comparison with the old backups found no record to restore."
        return
    if found is None:
        yield "The old backups could not be compared, so they may have records that are missing."
        found = Restorable()
    if found.has_superseded:
        yield (
            "Old backups that predate a recovery with new offsets were not compared. Keep them if "
            "that recovery has reported a loss, or has not used them."
        )
        if found == Restorable(has_superseded=True):
            return
    if found.records:
        records = format_quantity(found.records, "record")
        yield f"A repair with the old backups could still restore {records}."
    if found.changed:
        changed = format_quantity(found.changed, "record or snapshot", "records or snapshots")
        yield (
            f"The old backups have another version of {changed}. "
            "The new series takes the log directory's version for the right one."
        )
    if found.has_more or found.has_removed:
        yield (
            "The old backups may have records that the log directory lacks, for example of a "
            "deleted topic, or ones that a repair has reported as lost. Keep them until you have "
            "checked your data."
        )
    lacks_records = bool(found.records or found.has_more)
    yield from commands.select(lacks_records=lacks_records, has_changes=bool(found.changed))


def format_uncompared(old_series: Sequence[str]) -> Iterator[str]:
    """Name the earlier series, because they may restore more than the last one."""
    if old_series:
        yield f"The backups in {format_names(old_series[::-1])} were not compared."


def format_new_series(
    first: Member, gaps: Sequence[OffsetGap], moved: int, old_series: Path
) -> Iterator[str]:
    """Yield the result of a new series."""
    yield f"OK: the backup {first.name} is good, and begins a new series."
    yield from (f"Accepted: {_describe_gap(gap)}." for gap in gaps)
    if moved:
        backups = format_quantity(moved, "old backup")
        yield f"Moved {backups} to {old_series}."
        yield "Delete that directory yourself when you no longer need it."


def format_finished_change(old_series: Path) -> str:
    """Say that this run has finished the work of an interrupted one."""
    return f"Finished an interrupted --new-series. The backups before it are in {old_series}."


def format_waiting(seconds: int) -> str:
    """Say why nothing happens."""
    return f"The broker accepts no backup, and may be starting. Waiting up to {seconds} seconds."


def format_error(cause: str, backup: Member | None) -> str:
    """Say why a run has not come to its end, and whether it has made its ``backup``."""
    if backup is None:
        return f"FAILED: no backup was made, and none was deleted: {cause}"
    return f"FAILED: the run has made the backup {backup.name}, but could not finish: {cause}"


def _format_reasons(checks: Sequence[Check], gaps: Sequence[OffsetGap]) -> Iterator[str]:
    reasons = [*map(_describe_gap, gaps), *(text for check in checks for text in check.reasons)]
    reasons = list(dict.fromkeys(reasons))
    for text in reasons[:_MAX_REASONS]:
        yield f"- {text}" if text.endswith((".", "?", ":")) else f"- {text}."
    if more := len(reasons[_MAX_REASONS:]):
        yield f"… and {more:,} more."


def _describe_gap(gap: OffsetGap) -> str:
    offsets = format_range("offset", gap.first_offset, gap.last_offset)
    return f"{gap.topic}/{gap.partition} has a gap at {offsets}"
