"""``cursus offset``: show the committed offsets of a group, and move them forward."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from cursus.cli.completion import group_names, topic_names
from cursus.cli.files import read_file
from cursus.cli.group import lags, matching, show_lags
from cursus.cli.output import json_option, say, show, without_effect
from cursus.cli.target import REFUSED, Target, partitions_option, run, target_options
from cursus.console.terminal import counted
from cursus.formats.topic_pattern import is_pattern, topic_matches

if TYPE_CHECKING:
    from cursus.client import Client
    from cursus.formats.recovery.positions import LastRecord

#: The most partitions that a message names.
_NAMED: Final = 5


@click.group()
def offset() -> None:
    """Print or change the committed offsets of a group."""


@offset.command()
@click.argument("group", shell_complete=group_names)
@target_options
@json_option
def get(group: str, target: Target, as_json: bool) -> None:
    """Print the committed offsets of a group."""

    async def work(client: Client) -> None:
        rows = await lags(client, group)
        if as_json:
            show(rows, True)
        else:
            show_lags(rows)

    run(target, work)


class _Move(NamedTuple):
    """The planned change of one committed offset. ``end`` is the end of the log."""

    topic: str
    partition: int
    old: int
    new: int
    end: int


#: The new offset, or ``earliest`` or ``latest``, by topic and partition.
_Wanted = Mapping[str, Mapping[int, int | str]]


@offset.command()
@click.argument("group", required=False, shell_complete=group_names)
@click.option("--to", help="New offset: earliest, latest, or a number.")
@click.option(
    "--from",
    "file",
    metavar="FILE",
    help="Take the offsets from this file, which `cursus restore` wrote. "
    "Without GROUP, move all groups of the file.",
)
@click.option(
    "--from-group",
    "model",
    metavar="OLD",
    shell_complete=group_names,
    help="Take the offsets from this group, to continue where it has stopped.",
)
@click.option(
    "--topic",
    shell_complete=topic_names,
    help="Use only this topic. A group on a pattern needs it with --to.",
)
@partitions_option
@click.option(
    "--execute", is_flag=True, help="Commit the offsets. By default, the command only prints them."
)
@target_options
@json_option
def reset(
    group: str | None,
    to: str | None,
    file: str | None,
    model: str | None,
    topic: str | None,
    partitions: tuple[int, ...],
    execute: bool,
    target: Target,
    as_json: bool,
) -> None:
    """Move the committed offsets of a group forward.

    The group must have no members, because this command joins the group to commit the offsets. The
    broker refuses an offset below the committed one. To read older records again, use a new group.
    If one group of a file cannot be moved, the command moves the others and exits with 1. If the
    file is from another recovery, it moves none.
    After a restore, the application's owner runs --from before the consumers start, so that the
    groups do not repeat what they have read.

    \b
        cursus offset reset mail --to latest
        cursus offset reset mail --to latest --execute
        cursus offset reset --from saved/positions.json --execute
        cursus offset reset mail-2 --from-group mail --execute
    """
    if [to, file, model].count(None) != 2 or (file is None and group is None):
        raise click.UsageError("give a group and --to or --from-group, or --from FILE")
    if to not in {None, "earliest", "latest"} and not (to and to.isdecimal()):
        text = f"--to is earliest, latest or an offset, not {to!r}; records have no time"
        raise click.UsageError(text)
    from_file, last_records = (
        ({}, None) if file is None else _from_file(file, group, topic, partitions)
    )

    async def work(client: Client) -> int:
        from cursus.client import NotFound, PermissionDenied

        wanted: Mapping[str, _Wanted] = {}
        closed: dict[str, str] = {}
        if file is not None:
            topics = sorted({name for offsets in from_file.values() for name in offsets})
            readable, closed = await _by_access(client, topics)
            if not await _belongs_here(client, file, readable, last_records):
                show([], as_json)
                return REFUSED
            wanted = _without(from_file, closed)
        elif group is not None and to is not None:
            wanted = {group: await _from_options(client, group, to, topic, partitions)}
        elif group is not None and model is not None:
            wanted = {group: await _from_group(client, model, topic, partitions)}
        plans, refusals = {}, {}
        for name, offsets in wanted.items():
            try:
                plans[name] = await _plan(client, name, offsets)
                if refusal := await _refusal(client, name, plans[name], execute):
                    refusals[name] = refusal
            except (NotFound, PermissionDenied) as error:
                refusals[name] = f"error: {error}"
        show([_row(file and name, move) for name in plans for move in plans[name]], as_json)
        for name, moves in plans.items():
            if execute and name not in refusals and (refusal := await _commit(client, name, moves)):
                refusals[name] = refusal
        for name, refusal in refusals.items():
            say(f"group {name}: {refusal}" if file else refusal)
        left = {*refusals, *_say_logins(from_file, closed)}
        if len(refusals) < len(wanted):
            if not execute:
                say("nothing was changed; repeat the command with --execute")
            elif left:
                say(f"moved {len(from_file) - len(left)} of {counted(len(from_file), 'group')}")
        return REFUSED if left else 0

    run(target, work)


def _row(group: str | None, move: _Move) -> dict[str, object]:
    row = {"group": group} if group else {}
    place = {"topic": move.topic, "partition": move.partition}
    return {**row, **place, "old": move.old, "new": move.new, "difference": move.new - move.old}


def _from_file(
    file: str, group: str | None, topic: str | None, partitions: Sequence[int]
) -> tuple[Mapping[str, _Wanted], Sequence[LastRecord] | None]:
    from cursus.formats.recovery.positions import decode

    found: dict[str, dict[str, dict[int, int]]] = {}
    content = read_file(file, decode)
    for name, reason in content.unknown.items():
        if group in {None, name}:
            say(f"warning: group {name} has no positions, so it reads all records again: {reason}")
    for item in content.positions:
        chosen = group in {None, item.group} and topic in {None, item.topic}
        if chosen and (not partitions or item.partition in partitions):
            offsets = found.setdefault(item.group, {}).setdefault(item.topic, {})
            offsets[item.partition] = item.offset
    if not content.positions:
        raise click.ClickException(f"{file} has no position, so there is no group to move")
    if not found:
        raise click.ClickException(f"{file} has no position for this group, topic and partition")
    return found, content.last_records


async def _by_access(client: Client, topics: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """The topics that this login may read, and for each other one a text with its logins."""
    from cursus.client import NotFound, PermissionDenied
    from cursus.formats.metadata import access_risks

    readable, closed = [], {}
    for topic in topics:
        try:
            await client.offsets(topic)
        except NotFound:
            continue  # the plan of each group reports it
        except PermissionDenied as error:
            if error.code != "NOT_AUTHORIZED_FOR_TOPIC":
                raise
            policy = (await client.describe(topic)).definition.policy
            closed[topic] = access_risks.about_logins({topic: access_risks.readers(policy) or ()})
        else:
            readable.append(topic)
    return readable, closed


def _without(wanted: Mapping[str, _Wanted], topics: Collection[str]) -> Mapping[str, _Wanted]:
    """A group on a pattern keeps its other topics, because no single login may read them all."""
    rest = {
        group: {topic: to for topic, to in offsets.items() if topic not in topics}
        for group, offsets in wanted.items()
    }
    return {group: offsets for group, offsets in rest.items() if offsets}


def _say_logins(wanted: Mapping[str, _Wanted], closed: Mapping[str, str]) -> set[str]:
    """Name the topics that need another login. Return the groups that read them."""
    left: set[str] = set()
    for topic, need in closed.items():
        groups = [group for group, offsets in wanted.items() if topic in offsets]
        say(f"error: moving group {', '.join(groups)} needs access to {need}")
        left.update(groups)
    if closed:
        say(
            "before the consumers start, repeat the command for each of these topics with "
            "--topic, --principal and --token-file"
        )
    return left


async def _belongs_here(
    client: Client, file: str, topics: Sequence[str], expected: Sequence[LastRecord] | None
) -> bool:
    """Say why if a file is from another recovery, or if that cannot be checked."""
    from cursus.restore.positions_check import match

    doubt = "make sure that it is from the recovery that is in service"
    if expected is None:
        say(f"warning: {file} does not say for which logs it was written; {doubt}")
        return True
    found = await match(client, topics, expected)
    if found.differences:
        say(f"error: {file} was written for other logs, so groups could skip records for good")
        say(_some(found.differences, "; "))
        say("no group was moved; use the file of the recovery that is in service")
    elif found.unchecked:
        say(
            f"warning: {file} cannot be checked against {_some(found.unchecked, ', ')}, because "
            f"retention or compaction has removed the last restored record; {doubt}"
        )
    return not found.differences


def _some(texts: Sequence[str], separator: str) -> str:
    more = [f"and {len(texts) - _NAMED:,} more"] * (len(texts) > _NAMED)
    return separator.join([*texts[:_NAMED], *more])


async def _from_options(
    client: Client, group: str, to: str, topic: str | None, partitions: Sequence[int]
) -> _Wanted:
    found = await client.group(group)
    if topic is None and is_pattern(found.topic_name):
        names = ", ".join(await matching(client, found.topic_name))
        raise ValueError(f"the group reads {found.topic_name!r}; choose with --topic: {names}")
    topic = topic or found.topic_name
    count = min(found.partition_count, (await client.topic(topic)).partitions)
    if read := [n for n in partitions if 0 <= n < count]:  # if there are none, the plan refuses
        for other in sorted({*partitions} - {*read}):
            without_effect(f"--partition {other}", f"because group {group} does not read it")
    chosen = read or partitions or range(count)
    return {topic: dict.fromkeys(chosen, int(to) if to.isdecimal() else to)}


async def _from_group(
    client: Client, model: str, topic: str | None, partitions: Sequence[int]
) -> _Wanted:
    from cursus.client import NotFound

    found = await client.group(model)
    if topic is not None and not topic_matches(found.topic_name, topic):
        raise NotFound(f"group {model} reads {found.topic_name}, not {topic}")
    if found.members:
        say(f"warning: group {model} has members, so its offsets can still move")
    wanted = {}
    for name in [topic] if topic else await matching(client, found.topic_name):
        count = min(found.partition_count, (await client.topic(name)).partitions)
        if others := [n for n in partitions if not 0 <= n < count]:
            raise NotFound(f"group {model} does not read {name} partition {others[0]}")
        wanted[name] = {
            n: await client.committed(model, name, n) for n in partitions or range(count)
        }
    return wanted


async def _plan(client: Client, group: str, wanted: _Wanted) -> list[_Move]:
    from cursus.client import NotFound

    found, moves, expired = await client.group(group), [], []
    for topic, offsets in wanted.items():
        if not topic_matches(found.topic_name, topic):
            raise NotFound(f"the group reads {found.topic_name}, not {topic}")
        logs = (await client.offsets(topic))[: found.partition_count]
        for partition, to in sorted(offsets.items()):
            if not 0 <= partition < len(logs):
                raise NotFound(f"the group does not read {topic} partition {partition}")
            old = await client.committed(group, topic, partition)
            new = to if isinstance(to, int) else int(getattr(logs[partition], to))
            moves.append(_Move(topic, partition, old, new, logs[partition].latest))
            if old <= new < (first := logs[partition].earliest):
                expired.append(f"{topic} partition {partition} begins at {first}, not at {new}")
    if expired:
        say(
            f"warning: the next records of group {group} no longer exist, so the `reset` of its "
            f"consumers decides where they continue: {_some(expired, '; ')}"
        )
    return moves


async def _refusal(client: Client, group: str, moves: Sequence[_Move], execute: bool) -> str | None:
    """Return the reason against moving a group, if there is one."""
    if back := [
        f"{move.topic} partition {move.partition}" for move in moves if move.new < move.old
    ]:
        return (
            f"offset_regression: the broker refuses lower offsets ({', '.join(back)})"
            "; to read these records again, use a new group"
        )
    if beyond := [move for move in moves if move.new > move.end]:
        ends = ", ".join(f"{m.topic} partition {m.partition} ends at {m.end}" for m in beyond)
        return (
            f"nothing was changed: {ends}; the group would miss new records, "
            "and its offsets could not go back"
        )
    if execute and (members := (await client.group(group)).members):
        names = ", ".join(member.member_id for member in members)
        return f"the group has members; stop them first: {names}"
    return None


async def _commit(client: Client, group: str, moves: Sequence[_Move]) -> str | None:
    """Commit the offsets as a member of the group. Return the reason if they are not there now."""
    from cursus.client import Consumer

    for topic in dict.fromkeys(move.topic for move in moves):
        # Nobody reads from this consumer, so it must not warn that it continues elsewhere.
        async with Consumer(client, topic, group=group, commit=None, reset="error") as consumer:
            await consumer.commit({m.partition: m.new for m in moves if m.topic == topic})
    for move in moves:
        now = await client.committed(group, move.topic, move.partition)
        if now != move.new:
            where = f"{move.topic} partition {move.partition}"
            return f"{where} is at {now}, not at {move.new}: somebody else has committed"
    return None
