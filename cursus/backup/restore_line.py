"""Record in a log directory that ``cursus replace`` has installed it, and from which source."""

import os
from datetime import UTC, datetime, timedelta

from cursus import layout
from cursus.backup.moved_groups import list_moved_groups
from cursus.evidence import recovery_report
from cursus.evidence.live_copy import name_current_backup
from cursus.evidence.restores import list_lost_ranges, read_restore_history
from cursus.formats import history, timestamps
from cursus.formats.recovery import restore_history
from cursus.host.actor import find_actor
from cursus.replay.plan import Plan


def read_clock() -> datetime:
    """Return the time of an operation. A test that simulates time replaces this function."""
    return datetime.now(UTC)


def extend_history(
    source: str, plan: Plan, last_write: int | None, archive: str, old: Plan | None
) -> bytes:
    """Return the history of ``source``, followed by this restore and the groups that it moves.

    ``plan`` is its startup check, and ``last_write`` the time that
    :func:`cursus.evidence.last_write.find_last_write` finds in it. ``old`` is the startup check of
    the archived files, if this run has made it.
    """
    now, actor = read_clock(), find_actor()
    kind, has_data = _find_kind(source), _has_data(archive)
    moves = list_moved_groups(old, archive, plan, now, actor) if has_data else None
    restore = restore_history.Restore(
        restored_at=now,
        went_back_to=_convert_time(last_write, now) if kind == "restore" else None,
        source=name_current_backup(source),
        archive=archive if has_data else None,
        kind=kind,
        by=actor,
        moved_groups=None if moves is None else len(moves),
    )
    data = read_restore_history(source)
    lost = list_lost_ranges(plan, data, now if kind == "rebuild" else None)
    return history.extend(restore_history.append(data, restore, lost), history.encode(moves or ()))


def _find_kind(source: str) -> restore_history.Kind:
    if not os.path.lexists(recovery_report.report_path(source)):
        return "restore"
    return "rebuild" if recovery_report.keeps_offsets(source) else "recovery"


def _convert_time(last_write: int | None, now: datetime) -> datetime | None:
    """Round up to microseconds, so that the last write does not count as undone.

    A time in the future comes from a wrong clock, and says nothing about what is undone.
    """
    if last_write is None or not 0 < last_write <= timestamps.from_datetime(now):
        return None
    return now - timedelta(microseconds=(timestamps.from_datetime(now) - last_write) // 1000)


def _has_data(archive: str) -> bool:
    """A broker may have started on the emptied directory, but it then left only empty logs."""
    return any(
        layout.is_log_name(name) and os.lstat(os.path.join(folder, name)).st_size
        for folder, _, names in os.walk(archive)
        for name in names
    )
