"""The steps of each route. Commands are for a POSIX shell with GNU tools."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import structs

from cursus.console.terminal import counted
from cursus.evidence.fs.files import names_in
from cursus.findings import Finding
from cursus.formats.metadata import access_risks
from cursus.formats.recovery import positions, salvage_report
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.finding_limits import listed
from cursus.replay.interfaces import Evidence
from cursus.user_files import read_limited
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.cutover import START, START_APPLICATIONS, STOP
from inspect_db.bootstrap.steps import addresses, new_paths, quote
from inspect_db.check.assessment import Step
from inspect_db.check.renames import UNPACK, Rename
from inspect_db.incident import output_folder
from inspect_db.incident.output_folder import Need
from inspect_db.salvage.orphans import Orphan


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

    def place(self, need: Need, *, above_first: bool = False) -> str:
        """The folder for new files. Raises :class:`places.NoPlace`."""
        return output_folder.choose(
            self.log_dir, need, self.settings, self.fill_from, above_first=above_first
        )

    def new_path(self, ending: str, need: Need) -> str:
        """An unused path in :meth:`place`."""
        return new_paths(os.path.realpath(self.log_dir), self.place(need), [ending])[0]

    def beside(self, evidence: Evidence) -> cutover.Beside:
        """The paths of the recovery that the way out makes. Raises :class:`places.NoPlace`."""
        return cutover.Beside.unused(
            self.new_path("recovered", output_folder.of_recovery(evidence))
        )


REPEAT: Final = Step("Run `inspect-db verdict` again.")
_DATED: Final = re.compile(r"positions-([0-9-]+|undated)\.json")
_FROM_START: Final = "If you skip this step, consumers read their topics from the beginning."
#: For a guard whose record cannot be read. Nothing else names the new directory.
_UNSEEN_POSITIONS: Final = Step(
    f"{cutover.RESTORE_OFFSETS} This is necessary only if `inspect-db recover` built the new "
    "directory, because it then has no committed offsets. The command is in NEW_DIR-report.txt.",
    owner=True,
    without=_FROM_START,
)


def look_for_copies(at: CommandContext) -> Step:
    """The first step if records are lost and the user has named no copy."""
    return Step(
        "Look for a backup, which may contain the missing data. If you have one, run "
        "`inspect-db verdict` again with `--fill-from BACKUP` before you continue."
    )


def with_hints(hints: Sequence[Step], steps: Sequence[Step]) -> tuple[Step, ...]:
    """In a recovery, the hints join the first step, so that ``recover`` has the same numbers."""
    if cutover.NEW_BACKUP not in steps:
        return (*hints, *steps)
    if not hints:
        return tuple(steps)
    first, notes = steps[0], " ".join(hint.text for hint in hints)
    text = f"{first.text} {notes}"
    if first == STOP:
        text = f"Stop the applications and the broker. {notes} To stop the broker, for example:"
    return (structs.replace(first, text=text), *steps[1:])


def add_after_stop(step: Step, steps: Sequence[Step]) -> list[Step]:
    """Begin a route with ``step``, which needs a stopped broker.

    In a recovery, it joins the first step, so that ``recover`` has the same numbers. That route is
    only for a directory that no broker is using, so the command that stops one can be mere text.
    """
    stop = next((it for it in steps if it.command == STOP.command), STOP)
    rest = [it for it in steps if it != stop]
    if cutover.NEW_BACKUP not in rest:
        return with_starts([stop, step, *rest])
    stop_text = stop.text.removesuffix(":")
    text = f"{stop_text} with `{stop.command}`. {step.text}"
    return [structs.replace(step, text=text), *rest]


def elsewhere(*, restored: bool) -> Step:
    """The route for an archive, whose commands depend on the paths of the broker's machine."""
    if restored:
        return Step(
            "Build a recovered directory from this archive with "
            "`inspect-db recover ARCHIVE -o NEW_DIR`. That command prints the steps that install "
            "the directory and restore the consumer offsets.",
            without="Without the offsets, consumers read their topics from the beginning.",
        )
    return Step(
        "Keep the directory; it does not need to be rebuilt. To get the commands, run "
        "`inspect-db verdict` on the broker's own log directory, or on the unpacked archive."
    )


def own_advice(item: Finding) -> Step:
    """The step for a finding that no route covers."""
    where = item.path or "the log directory"
    if "not_regular" in item.code or item.code.endswith("not_directory"):
        return Step(
            f"Move {where} out of the log directory. The reason: {item.message}. If you have the "
            "correct file from the same point in time, put it in its place."
        )
    return Step(f"Solve the problem with {where}. {item.action}")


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
    return Step("Undo the rename. The startup check then passes.", " && ".join(first + then))


def archive(at: CommandContext, topic: str, records: int, size: int) -> Iterator[Step]:
    """Move an orphan of ``size`` bytes out of the log directory, and save its records first."""
    saved, _, move = _archiving(at, topic, records, size)
    if records:
        yield Step(
            f'Save the {counted(records, "record")} of "{topic}". If nobody has deleted this '
            "topic, run `cursus restore` on the saved directory after you start the broker. "
            "That brings the topic back.",
            f"inspect-db salvage {quote(at.log_dir)} --topic {quote(topic)} -o {saved} "
            "|| [ $? -eq 3 ]",
        )
    yield Step(f'Move "{topic}" out of the log directory.', move)


def delete_groups(at: CommandContext, topic: str, groups: Iterable[GroupState]) -> Iterator[Step]:
    """Free the name of an archived orphan. ``groups`` are all groups that a broker loads.

    The command has no ``--yes``, so it deletes nothing if it reaches a broker that has the topic.
    """
    readers = [it for it in groups if topic_matches(it.topic, topic)]
    if not (names := sorted(it.name for it in readers if topic in {it.topic, *it.offsets})):
        return
    command = f"cursus topic delete{addresses(at.settings)[0]} -- {quote(topic)}"
    reason = (
        f"The broker cannot create or restore the topic while it has the groups {listed(names)}."
    )
    if patterns := sorted(it.name for it in readers if it.topic != topic):
        yield Step(
            f'Decide whether you need the topic "{topic}" again. {reason} If you need it, run '
            f"`{command}` to delete them. That can also delete the offsets of {listed(patterns)} "
            "in other topics. To keep the topic and all offsets, use `inspect-db recover` instead "
            "of these steps."
        )
    else:
        yield Step(
            f'Delete the groups of "{topic}". {reason} If you restore the topic, `cursus restore` '
            "registers them again, and prints the command that restores their offsets."
            + cutover.about_connecting(at.settings),
            command,
        )


def archive_copy(at: CommandContext, folder: Orphan, size: int) -> Iterator[Step]:
    """Like :func:`archive`. A salvage trusts the name in the records only outside the directory."""
    saved, moved, move = _archiving(at, folder.folder, folder.only_here, size)
    then = "It is only a copy, so you may then delete it."
    if folder.answer != "only a copy":
        then = "Do not delete it."
    yield Step(f'Move "{folder.folder}" out of the log directory. {then}', move)
    if folder.only_here:
        yield Step(
            f'Save its records. The topic "{folder.topic}" is missing '
            f"{folder.only_here:,} of them, "
            "but they may have been removed on purpose. After you start the broker, send only "
            "those that you need, with `cursus produce --jsonl -f FILE`.",
            f"inspect-db salvage {moved} -o {saved} || [ $? -eq 3 ]",
        )


def _archiving(at: CommandContext, topic: str, records: int, size: int) -> tuple[str, str, str]:
    """The quoted paths of the salvage and of the moved folder, and the command that moves it."""
    real = os.path.realpath(at.log_dir)
    need = Need(cutover.saved_size(size) if records else 0, size)
    folder = at.place(need, above_first=output_folder.can_rename(real, os.path.dirname(real)))
    copied = not output_folder.can_rename(at.log_dir, folder)
    saved, target = new_paths(real, folder, (f"{topic[:100]}-saved", "orphans"))
    # Outside a terminal, its JSON has a problem for each record. Errors go to stderr.
    move = (
        f"cursus-storage orphan archive --log-dir {quote(at.log_dir)} "
        f"--archive-dir {quote(target)} --topic={quote(topic)}{' --copy' * copied} >/dev/null"
    )
    return quote(saved), quote(os.path.join(target, topic)), move


def about_groups_ahead(groups: Sequence[str]) -> Step:
    """No command lowers a committed offset, so the application's owner has to choose."""
    return Step(
        f"Give the consumers of {listed(groups)} a new group. Otherwise they skip new records, "
        "because their committed offsets are beyond the end of a log. You can also use "
        "`inspect-db recover` instead of these steps, but then groups without verified offsets "
        "read from the beginning."
    )


def move_groups(
    at: CommandContext,
    moves: Mapping[str, Mapping[PartitionKey, int]],
    new: Sequence[str],
    outrun: Sequence[str],
    again: int,
) -> Step:
    """Commit the offsets in ``moves``. The groups in ``new`` are registered first.

    ``outrun`` names the topics with a log that ends before the proven offset of a group.
    """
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
    text = (
        f"{cutover.RESTORE_OFFSETS} {cutover.ASK_CONSUMER_TEAM} The command moves {listed(moves)} "
        "forward to the offsets that the files or a backup confirm."
    )
    if outrun:
        remedy = "leave out the topic's resets, and accept that consumers reprocess records"
        text += f" {positions.warn_of_new_records(outrun, remedy)}."
    return Step(
        text + cutover.about_connecting(at.settings),
        " && ".join(commands),
        owner=True,
        without=cutover.state_cost(again),
    )


def with_starts(given: Iterable[Step]) -> list[Step]:
    """Complete a route that keeps the directory: whatever it has stopped must start again."""
    steps = list(given)
    if REPEAT in steps:
        return steps
    if STOP in steps and not any(step.command == START.command for step in steps):
        later = (at for at, step in enumerate(steps) if step.owner or step == START_APPLICATIONS)
        steps.insert(next(later, len(steps)), START)
    waiting = STOP in steps or any(step.owner for step in steps)
    return steps + [START_APPLICATIONS] * (waiting and START_APPLICATIONS not in steps)


def obstacle(danger: str) -> Iterator[Step]:
    """The route if ``cursus replace`` would refuse the directory."""
    yield Step(f"Make the directory safe to replace. It cannot be replaced yet: {danger}.")
    yield REPEAT


def without_place(error: output_folder.NoPlace) -> tuple[Step, ...]:
    """The route if its new files can be put nowhere."""
    return Step(str(error)), REPEAT


def recover(
    at: CommandContext,
    beside: cutover.Beside,
    unknown: Sequence[str],
    borrowed: Iterable[str],
    uncompacted: Sequence[access_risks.Risk],
    offsets: cutover.Offsets,
    *,
    older_release: bool,
) -> Iterator[Step]:
    """Build a new directory, and put it into service. The settings of ``unknown`` are lost.

    ``borrowed`` are the warnings about settings from copies, and ``uncompacted`` the topics that
    lose their ``compact`` policy.
    """
    text = "Build a recovered directory."
    text += "".join(f" {warning}." for warning in access_risks.warnings(uncompacted))
    if unknown:
        text += (
            f" The settings of {listed(unknown)} are unknown. The default settings give "
            "everyone access, and let retention delete old records, even if a topic was compacted."
        )
    if unknown or uncompacted:
        text += (
            f" To protect a topic, correct {beside.expected} after this step, run the command that "
            "`recover` prints, and continue with its steps."
        )
    text += "".join(f" Check the result: {warning}." for warning in borrowed)
    copies = [os.path.abspath(path) for path in at.fill_from]
    command = cutover.recover_command(
        at.log_dir, beside.new_dir, fill_from=copies, config=at.config
    )
    yield from cutover.list_steps(
        at.log_dir,
        beside,
        at.settings,
        offsets,
        build=Step(text, command),
        older_release=older_release,
        config=at.config,
    )


def start_empty(at: CommandContext, size: int) -> Iterator[Step]:
    """The route if the directory, of ``size`` bytes, has no topic that a recovery could save."""
    target = quote(at.new_path("archive", Need(moved=size)))
    yield STOP
    yield Step(
        "Archive the directory, and empty it. It contains no application topics.",
        f"cursus replace --log-dir {quote(at.log_dir)} --archive {target} --execute",
    )
    yield from (START, START_APPLICATIONS)


def finish_replace(at: CommandContext, guard: Finding) -> Iterator[Step]:
    """The rest of the route that an interrupted ``cursus replace`` belongs to."""
    command, source = guard.detail.get("command"), guard.detail.get("source")
    if at.archived or command is None:
        yield Step("Rerun the interrupted `cursus replace` with the same arguments.")
        if not at.archived and guard.detail.get("role") == "log_dir":
            yield from (START, _UNSEEN_POSITIONS, START_APPLICATIONS)
        return
    archive = str(guard.detail["archive"])
    record = ReplaceRecord("log_dir", at.log_dir, archive, None if source is None else str(source))
    finish = Step("Finish the replacement.", record.command(at.log_dir, at.config))
    beside = cutover.Beside(str(source))
    if source is None or _is_file(beside.report) is False:
        yield from (STOP, finish, START, START_APPLICATIONS)
    else:
        yield from (
            STOP,
            Step("Continue with step 3, because the recovered directory is already built."),
            finish,
            *cutover.after_replace(_owners_steps(at, beside)),
        )


def _owners_steps(at: CommandContext, beside: cutover.Beside) -> Iterator[Step]:
    """The steps for the files of positions that a finished recovery has left."""
    dated = []
    outrun: Sequence[str] = ()
    with suppress(OSError, ValueError):
        report = read_limited(os.path.join(beside.salvage, salvage_report.FILE_NAME))
        outrun = salvage_report.decode(report).outrun_topics
    with suppress(OSError):
        names = filter(_DATED.fullmatch, names_in(beside.salvage))
        dated = [os.path.join(beside.salvage, name) for name in names]
    both = os.path.join(beside.salvage, positions.ALL_NAME)
    for file in [both] if _is_file(both) else [beside.positions, *dated]:
        if (seen := _is_file(file)) is False or (file == beside.positions and _moves_nobody(file)):
            continue
        origin = "Some offsets come from earlier commits." * (file != beside.positions)
        step, more = cutover.owners_step(file, at.settings, _FROM_START, origin, outrun), ""
        if not (seen and os.access(file, os.R_OK)):
            more = " This account cannot read the file, so use the one that ran the recovery."
        if seen is None:
            more += (
                f" If the file does not exist, or {beside.screen} lists another file, "
                "follow that report."
            )
        yield structs.replace(step, text=step.text + more)


def _moves_nobody(file: str) -> bool:
    try:
        return not any(item.offset for item in positions.decode(read_limited(file)).positions)
    except (OSError, ValueError):
        return False


def _is_file(path: str) -> bool | None:
    """``None`` means that this account cannot find out."""
    try:
        return stat.S_ISREG(os.stat(path).st_mode)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    except OSError:
        return None
