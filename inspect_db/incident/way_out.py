"""The steps of each route. Commands are for a POSIX shell with GNU tools, as in the bootstrap."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from cursus.findings import Finding
from cursus.formats.terminal import counted
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.limited import listed
from inspect_db.bootstrap import BootstrapPlan
from inspect_db.bootstrap.steps import addresses, new_paths, quote
from inspect_db.incident.result import Step
from inspect_db.renames import UNPACK, Rename


@dataclass(frozen=True, slots=True)
class CommandContext:
    """What the commands depend on. ``settings`` are from the broker's configuration file."""

    log_dir: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    fill_from: Sequence[str] = ()
    #: The directory was unpacked from an archive, so no command can change it.
    archived: bool = False

    def path(self, relative: str) -> str:
        """A quoted path in the log directory."""
        return quote(os.path.join(self.log_dir, relative))


STOP: Final = Step("Stop the applications and the broker.", "systemctl stop cursus")
_OWNER: Final = "Outside the supported bootstrap: the application's owner"
REPEAT: Final = Step("Then run `inspect-db verdict` again.")
START: Final = Step("Start the broker.", "systemctl start cursus")


def look_for_copies(at: CommandContext) -> Step:
    """The first step if records are lost and the user has named no copy."""
    return Step(
        "If you have a backup or any other copy, begin again with "
        f"`inspect-db verdict {quote(at.log_dir)} --fill-from COPY`. It may have the lost records."
    )


def elsewhere(*, restored: bool) -> Step:
    """The route for an archive, whose commands depend on the paths of the broker's machine."""
    route = "a salvage and a restore" if restored else "to keep the directory"
    return Step(
        f"The way out is {route}. For the commands, run the verdict on the broker's own log "
        "directory, or unpack the archive and run it there."
    )


def own_advice(item: Finding) -> Step:
    """The step for a finding that no route covers."""
    where = item.path or "The log directory"
    if "not_regular" in item.code or item.code.endswith("not_directory"):
        return Step(
            f"Move {where} out of the log directory: {item.message}. If you have the original "
            "from the same point in time, put it in its place."
        )
    return Step(f"{where}: {item.action}")


def remove_empty(at: CommandContext, paths: Sequence[str]) -> Step:
    """Remove the logs of partitions that a broker had created, but not yet declared."""
    return Step(
        "Remove the empty logs of the partitions that the broker had not finished adding.",
        f"find {' '.join(map(at.path, paths))} -maxdepth 0 -type f -empty -delete",
    )


def undo(at: CommandContext, renames: Sequence[Rename]) -> Step:
    """Give files their names back. If two have swapped names, all are moved aside first."""
    aside = ".renaming" * bool({it.found for it in renames} & {it.original for it in renames})
    first, then = [], []
    for item in renames:
        found = item.found
        if item.packed:
            first.append(f"{UNPACK[item.packed]} {at.path(found)}")
            found = os.path.splitext(found)[0]
        if aside:
            first.append(f"mv -T {at.path(found)} {at.path(found + aside)}")
        if found + aside != item.original:
            then.append(f"mv -T {at.path(found + aside)} {at.path(item.original)}")
    return Step("Undo the rename. The startup check passes after that.", " && ".join(first + then))


def archive(at: CommandContext, topic: str, records: int) -> Iterator[Step]:
    """Move an orphan out of the log directory, and save its records first."""
    here = quote(at.log_dir)
    # The last command renames the folder, so the archive must be on the same file system.
    ends = (f"{topic[:100]}-saved", "orphans")
    saved, target = map(quote, new_paths(at.log_dir, os.path.dirname(at.log_dir), ends))
    if records:
        yield Step(
            f'Save the {counted(records, "record")} of "{topic}". If nobody has deleted this '
            f"topic, `cursus restore {saved} --execute` brings it back after the start.",
            f"inspect-db salvage {here} --topic {quote(topic)} -o {saved} || [ $? -eq 3 ]",
        )
    yield Step(
        f'Move "{topic}" out of the log directory.',
        f"cursus-storage orphan archive --log-dir {here} --archive-dir {target} "
        f"--topic={quote(topic)}",
    )


def move_groups(
    at: CommandContext,
    moves: Mapping[str, Mapping[PartitionKey, int]],
    new: Sequence[str],
    again: int,
) -> Step:
    """Commit the offsets that the journal proves. The groups in ``new`` are registered first."""
    client, commands = addresses(at.settings)[0], []
    for group, offsets in moves.items():
        if group in new:
            topic = quote(next(iter(offsets))[0])
            commands.append(f"cursus group register{client} -- {quote(group)} {topic}")
        commands += [
            f"cursus offset reset{client} --topic={quote(topic)} --partition {partition} "
            f"--to {offset} --execute -- {quote(group)}"
            for (topic, partition), offset in sorted(offsets.items())
        ]
    return Step(
        f"{_OWNER} moves {listed(moves)} to the offsets that the journal proves.",
        " && ".join(commands),
        owner=True,
        without=f"Without this step, up to {counted(again, 'more record')} are processed twice.",
    )


def rebuild(found: BootstrapPlan, again: int) -> Iterator[Step]:
    """The clean bootstrap. Without the owner's step, the groups read ``again`` records."""
    if found.dangers:
        yield Step(f"The directory cannot be emptied safely yet: {found.dangers[0]}. Correct this.")
        yield REPEAT
    without = (
        f"Without this step, every group reads from the beginning: up to {again:,} more records."
    )
    for step in found.route:
        if found.doubts and step.command == START.command:
            more = f" ({counted(len(found.doubts) - 1, 'more warning')})" * (len(found.doubts) > 1)
            yield Step(f"Correct the file of expectations: {found.doubts[0]}{more}.")
        # The unit of the service may still name the older program.
        current = found.older_release and step.command == START.command
        text = "Start the current broker, not the older one." if current else step.text
        yield Step(text, step.command, step.owner, without if step.owner else None)
