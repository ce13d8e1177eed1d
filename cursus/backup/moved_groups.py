"""Find the groups whose committed offsets ``cursus replace`` changes, for the history."""

from datetime import datetime

from cursus import layout
from cursus.evidence import parallel_scan
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.formats.history import Actor, Operation
from cursus.replay.losses import select_damage
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_names, collect_suspects


def list_moved_groups(
    old: Plan | None, archive: str, new: Plan, at: datetime, by: Actor
) -> list[Operation] | None:
    """Return a line for each group and topic that moves, or ``None`` if that is unknown.

    ``old`` is the startup check of the files that are now in the ``archive``. A run that finishes
    an interrupted one does not have it, and repeats the check there.
    """
    if old is None:
        try:
            with LogDirectory.at(archive, holds_lock=True) as directory:
                old = parallel_scan.plan(directory)
        except OSError, LogDirectoryError:
            return None
    if not _has_all_commits(old):
        return None
    before, after = _collect_offsets(old), _collect_offsets(new)
    moves = []
    for group, topic in sorted(before.keys() | after.keys()):
        ours, theirs = before.get((group, topic), {}), after.get((group, topic), {})
        if changed := sorted({partition for partition, _ in ours.items() ^ theirs.items()}):
            was, now = ({str(it): side.get(it) for it in changed} for side in (ours, theirs))
            moves.append(Operation(at, "group_moved", topic, group=group, old=was, new=now, by=by))
    return moves


def _has_all_commits(plan: Plan) -> bool:
    """The startup check stops at damage, so it may have seen only the earlier commits."""
    was_read = any(topic == layout.INTERNAL_TOPIC for topic, _ in plan.partitions)
    suspects = collect_names(collect_suspects(select_damage(plan.findings), plan))
    is_intact = plan.consumers.failure is None and layout.INTERNAL_TOPIC not in suspects
    return was_read and is_intact and plan.release.age == "current"


def _collect_offsets(plan: Plan) -> dict[tuple[str, str], dict[int, int]]:
    """Include the transactional commits that a broker would finish at startup."""
    groups = (plan.after or plan.consumers).groups
    return {(name, topic): it for name in groups for topic, it in groups[name].offsets.items()}
