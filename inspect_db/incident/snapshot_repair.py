"""Find damaged snapshot files, and build the steps that remove them for a later upstream broker.

That broker reads nothing from a damaged file, and is known to start without it. For this project's
broker, a rebuild leaves out the snapshots that the damage puts in doubt.
"""

from collections.abc import Iterator, Sequence

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.replay.finding_limits import format_names
from cursus.replay.plan import Partition
from inspect_db.check.classification import find_zeroed_snapshots
from inspect_db.check.steps import PlannedStep
from inspect_db.incident.damage import Damage
from inspect_db.incident.output_folder import SpaceNeeded
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage.metadata.snapshots import may_hide_withdrawal


def build_steps(context: CommandContext, damage: Damage) -> Iterator[PlannedStep]:
    """Yield the steps that copy the damaged files out of the log directory, and remove them."""
    if not (damaged := _find_damaged_files(damage)):
        return
    size = sum(entry.size for entry in map(damage.salvage.evidence.get, damaged) if entry)
    target = context.choose_new_path("snapshots", SpaceNeeded(written=size))
    copies = {path: quote(f"{target}/{path}") for path in damaged}
    folders = " ".join(quote(f"{target}/{path.rpartition('/')[0]}") for path in damaged)
    # A rerun keeps a finished copy, because the original may be gone by then.
    unfinished = quote(f"{target}/unfinished")
    copy_commands = (
        f"([ -e {copy} ] || (cp {context.quote_path(path)} {unfinished} && mv {unfinished} {copy}))"
        for path, copy in copies.items()
    )
    yield PlannedStep(
        "save",
        f"Copy {format_quantity(len(damaged), 'damaged snapshot file')} out of the log directory.",
        " && ".join([f"mkdir -p -m 700 {quote(target)}", f"mkdir -p {folders}", *copy_commands]),
    )
    if with_events := {path: item for path, item in damaged.items() if not item.log.log_start}:
        yield PlannedStep(
            "repair",
            "Remove the snapshots that you have copied.",
            " && ".join(
                f"([ ! -s {context.quote_path(path)} ] || "
                f"cmp {context.quote_path(path)} {copies[path]}) && "
                f"rm -f {context.quote_path(path)}"
                for path in with_events
            ),
        ).with_notes(
            "after",
            "Applications then read the events instead. The readable snapshots must go too, "
            "because the damage keeps upstream Cursus from reading any.",
            _warn_of_initial_states(list(with_events.values())),
        )
    for path in sorted(damaged.keys() - with_events.keys()):
        yield PlannedStep(
            "decide", f"Have the application's owner check the snapshots in {path}."
        ).with_notes(
            "after",
            "A broker may serve a damaged or withdrawn one, but the log has lost its first events "
            "and cannot replace them. Empty the file only if the application can save the right "
            "states again.",
        )


def has_damage(damage: Damage) -> bool:
    """Is any snapshot file damaged?"""
    return bool(_find_damaged_files(damage))


def has_irreplaceable_damage(damage: Damage) -> bool:
    """Is a later snapshot file damaged whose first events are gone? A recovery saves the rest."""
    return any(item.log.log_start for item in _find_damaged_later_files(damage).values())


def _find_damaged_later_files(damage: Damage) -> dict[str, Partition]:
    paths = {item.path for item in damage.faults if item.code == "snapshot_file_damaged"}
    return {
        path: partition
        for key, partition in sorted(damage.plan.partitions.items())
        for path in layout.later_snapshot_paths(*key)
        if path in paths and not damage.is_orphan(key[0])
    }


def _find_damaged_files(damage: Damage) -> dict[str, Partition]:
    """Return the partition of each damaged file. A write that a crash has torn is no damage."""
    torn = (item for item in damage.faults if item.code == "snapshot_record_torn")
    paths = {item.path for item in torn if may_hide_withdrawal(damage.salvage.evidence, item)}
    paths.update(item.path for item in find_zeroed_snapshots(damage.plan))
    paths.update(item.path for item in damage.salvage.scrub.snapshot_differences)
    return _find_damaged_later_files(damage) | {
        path: partition
        for key, partition in sorted(damage.plan.partitions.items())
        if (path := layout.aggregate_path(*key, layout.FileKind.AGGREGATE_SNAPSHOTS)) in paths
        and not damage.is_orphan(key[0])
    }


def _warn_of_initial_states(partitions: Sequence[Partition]) -> str:
    """Name the aggregates that have a snapshot of version 0, if there are any."""
    rows = (row for partition in partitions for row in partition.aggregates.snapshots)
    keys = {row.key for row in rows if row.key and row.payload_bytes and not row.version}
    if not keys:
        return ""
    names = format_names(sorted(key.decode(errors="replace") for key in keys))
    return (
        f"No events can rebuild a snapshot of version 0, so save the state of {names} again after "
        "the start. `inspect-db dump` shows the snapshots in a copy."
    )
