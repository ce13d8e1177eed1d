"""The steps of each route. Commands are for a POSIX shell with GNU tools, as in the bootstrap."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from cursus.findings import Finding
from cursus.formats.terminal import counted
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.limited import listed
from inspect_db import bootstrap
from inspect_db.bootstrap.steps import quote
from inspect_db.failure import Failure
from inspect_db.incident.renames import UNPACK, Rename
from inspect_db.incident.result import Step


@dataclass(frozen=True, slots=True)
class Setting:
    """What the commands depend on. ``settings`` are from the broker's configuration file."""

    log_dir: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    fill_from: Sequence[str] = ()
    #: The directory was unpacked from an archive, so no command can change it.
    archived: bool = False

    def path(self, relative: str) -> str:
        """A quoted path in the log directory."""
        return quote(os.path.join(self.log_dir, relative))


STOP: Final = Step("Stop the broker and its clients.", "systemctl stop cursus")
START: Final = Step("Start the broker.", "systemctl start cursus")


def look_for_copies(at: Setting) -> Step:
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
    return Step(f"{item.path or 'The log directory'}: {item.action}")


def undo(at: Setting, renames: Sequence[Rename]) -> Step:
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


def archive(at: Setting, topic: str, records: int) -> Iterator[Step]:
    """Move an orphan out of the log directory, and save its records first."""
    here = quote(at.log_dir)
    if records:
        saved = _new_path(os.getcwd(), at, f"{topic[:100]}-saved")
        yield Step(
            f'Save the {counted(records, "record")} of "{topic}". If nobody has deleted this '
            f"topic, `cursus restore {saved} --execute` brings it back after the start.",
            f"inspect-db salvage {here} --topic {quote(topic)} -o {saved} || [ $? -eq 3 ]",
        )
    # The command renames the folder, so the archive must be on the same file system.
    target = _new_path(os.path.dirname(at.log_dir), at, f"{os.path.basename(at.log_dir)}-orphans")
    yield Step(
        f'Move "{topic}" out of the log directory.',
        f"cursus-storage orphan archive --log-dir {here} --archive-dir {target} "
        f"--topic={quote(topic)}",
    )


def _new_path(folder: str, at: Setting, name: str) -> str:
    if f"{folder}/".startswith(f"{at.log_dir}/"):
        folder = os.path.dirname(at.log_dir)
    paths = (os.path.join(folder, name + (f"-{n}" if n > 1 else "")) for n in count(1))
    return quote(next(path for path in paths if not os.path.lexists(path)))


def move_groups(
    at: Setting, moves: Mapping[str, Mapping[PartitionKey, int]], new: Sequence[str], again: int
) -> Step:
    """Commit the offsets that the journal proves. The groups in ``new`` are registered first."""
    client, commands = "", []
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
        f"Before the consumers start, move {listed(moves)} to the offsets in the journal.",
        " && ".join(commands),
        owner=True,
        without=f"up to {counted(again, 'more record')} will be processed twice.",
    )


def rebuild(at: Setting) -> Iterator[Step]:
    """The clean bootstrap, with a salvage and a restore."""
    try:
        found = bootstrap.plan(at.log_dir, at.settings)
    except Failure as error:
        yield Step(f"No commands can be given: {error}.")
        return
    if found.dangers:
        yield Step(f"Not safe yet: {found.dangers[0]}. Correct this, and repeat the verdict.")
        return
    steps = [commands for _, commands in found.steps]
    yield STOP
    yield Step(
        "Save the records, and archive the directory.", " ".join(steps[3][0].split("\n      "))
    )
    yield Step("Empty the directory. Its files remain in the archive.", steps[4][0])
    yield START
    yield Step("Restore topics, groups and records.", f"{steps[5][-1]} || [ $? -eq 3 ]")
    if steps[5][-1].startswith("cursus restore"):
        saved = steps[5][-1].split()[2]
        yield Step(
            "Before the consumers start, apply the positions of the groups.",
            f"[ ! -e {saved}/positions.json ] || "
            f"cursus offset reset --from {saved}/positions.json --execute",
            owner=True,
            without="every group reads from the beginning.",
        )
