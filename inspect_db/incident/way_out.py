"""The steps of each route. Commands are for a POSIX shell with GNU tools."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from cursus.findings import Finding
from cursus.formats.terminal import counted
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.limited import listed
from inspect_db.bootstrap.steps import addresses, new_paths, quote
from inspect_db.incident.result import Step
from inspect_db.recovery import route
from inspect_db.recovery.route import START, STOP
from inspect_db.renames import UNPACK, Rename


@dataclass(frozen=True, slots=True)
class CommandContext:
    """What the commands depend on. ``settings`` are from the configuration file ``config``."""

    log_dir: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    fill_from: Sequence[str] = ()
    #: The directory was unpacked from an archive, so no command can change it.
    archived: bool = False
    config: str | None = None

    def path(self, relative: str) -> str:
        """A quoted path in the log directory."""
        return quote(os.path.join(self.log_dir, relative))

    def new_path(self, ending: str) -> str:
        """An unused path in the working directory, or else beside the log directory."""
        log_dir, folder = os.path.realpath(self.log_dir), os.getcwd()
        if Path(folder).is_relative_to(log_dir) or not os.access(folder, os.W_OK):
            folder = os.path.dirname(log_dir)
        return new_paths(log_dir, folder, [ending])[0]

    @property
    def beside(self) -> route.Beside:
        """The paths of the recovery that the way out makes."""
        return route.Beside.unused(self.new_path("recovered"))


REPEAT: Final = Step("Then run `inspect-db verdict` again.")


def look_for_copies(at: CommandContext) -> Step:
    """The first step if records are lost and the user has named no copy."""
    return Step(
        "If you have a backup or any other copy, begin again with "
        f"`inspect-db verdict {quote(at.log_dir)} --fill-from COPY`. It may have the lost records."
    )


def elsewhere(*, restored: bool) -> Step:
    """The route for an archive, whose commands depend on the paths of the broker's machine."""
    if restored:
        return Step(
            "Build a new directory from this archive with `inspect-db recover ARCHIVE -o NEW_DIR`. "
            "It prints the steps that put the directory into service."
        )
    return Step(
        "The way out is to keep the directory. For the commands, run the verdict on the broker's "
        "own log directory, or unpack the archive and run it there."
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
    parent = os.path.dirname(os.path.realpath(at.log_dir))
    # A rename cannot leave a volume. Outside it, a container keeps nothing.
    copied = not os.access(parent, os.W_OK) or _is_mount_point(at.log_dir)
    ends = (f"{topic[:100]}-saved", "orphans")
    paths = map(at.new_path, ends) if copied else new_paths(at.log_dir, parent, ends)
    saved, target = map(quote, paths)
    if records:
        yield Step(
            f'Save the {counted(records, "record")} of "{topic}". If nobody has deleted this '
            f"topic, `cursus restore {saved} --execute` brings it back after the start.",
            f"inspect-db salvage {here} --topic {quote(topic)} -o {saved} || [ $? -eq 3 ]",
        )
    yield Step(
        f'Move "{topic}" out of the log directory.'
        + " The archive needs persistent storage, so in a container choose a volume." * copied,
        f"cursus-storage orphan archive --log-dir {here} --archive-dir {target} "
        f"--topic={quote(topic)}{' --copy' * copied}",
    )


def _is_mount_point(path: str) -> bool:
    """``os.path.ismount`` overlooks a bind mount within one file system, such as a volume."""
    real = os.path.realpath(path)
    # The kernel writes white space and backslashes as octal escapes.
    escaped = re.sub(rb"[ \t\n\\]", lambda at: b"\\%03o" % at[0][0], os.fsencode(real))
    with suppress(OSError), open("/proc/self/mountinfo", "rb") as mounts:
        return any(line.split(b" ")[4] == escaped for line in mounts)
    return os.path.ismount(real)


def about_groups_ahead(groups: Sequence[str]) -> Step:
    """No command lowers a committed offset, so the application's owner has to choose."""
    return Step(
        f"The consumers of {listed(groups)} would skip new records, because their offsets are "
        "after the end of a log. Give them a new group. Or use `inspect-db recover` instead of "
        "this route; then groups without proven offsets read from the beginning."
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
        f"Optional, for the application's owner: move {listed(moves)} to the offsets that the "
        "journal proves.",
        " && ".join(commands),
        owner=True,
        without=f"Without this step, up to {counted(again, 'more record')} are processed twice.",
    )


def obstacle(danger: str) -> Iterator[Step]:
    """The route if ``cursus replace`` would refuse the directory."""
    yield Step(f"The directory cannot be replaced safely yet: {danger}. Correct this.")
    yield REPEAT


def recover(
    at: CommandContext,
    unknown: Sequence[str],
    borrowed: Iterable[str],
    again: int | None,
    *,
    older_release: bool,
) -> Iterator[Step]:
    """Build a new directory, and put it into service. The settings of ``unknown`` are lost.

    ``borrowed`` are the warnings about settings from copies. Without the owner's step, the groups
    read ``again`` records. ``None`` omits this step.
    """
    beside = at.beside
    copies = " and the copies" * bool(at.fill_from)
    yield STOP
    yield Step(
        f"Build a new directory from the old one{copies}. Nothing else is changed.",
        route.recover_command(
            at.log_dir,
            beside.new_dir,
            fill_from=[os.path.abspath(path) for path in at.fill_from],
            config=at.config,
        ),
    )
    if unknown:
        yield Step(
            f"The settings of {listed(unknown)} are unknown, and the defaults give everyone "
            f"access. To protect a topic, correct {beside.expected}, and recover again as the "
            "result says. Then follow the steps that it prints instead of these."
        )
    yield from (Step(f"Check the result: {text}.") for text in borrowed)
    yield from route.remaining_steps(
        at.log_dir, beside, at.settings, read_again=again, older_release=older_release
    )


def start_empty(at: CommandContext) -> Iterator[Step]:
    """The route if the directory has no topic that a recovery could save."""
    yield STOP
    yield Step(
        "Archive the directory, and empty it. It has no topic of an application.",
        f"cursus replace --log-dir {quote(at.log_dir)} --archive {quote(at.new_path('archive'))} "
        "--execute",
    )
    yield START


def finish_replace(at: CommandContext, guard: Finding) -> Iterator[Step]:
    """The rest of the route that an interrupted ``cursus replace`` belongs to."""
    command, source = guard.detail.get("command"), guard.detail.get("source")
    if at.archived or command is None:
        yield Step("Repeat the interrupted `cursus replace` with the same arguments.")
        return
    yield from (STOP, Step("Finish the replacement.", str(command)))
    beside = route.Beside(str(source))
    if source is None or not os.path.isfile(beside.report):
        yield START
        return
    without = "Without this step, they read from the beginning."
    yield from route.after_replace(
        beside, at.settings, without if os.path.isfile(beside.positions) else None
    )
