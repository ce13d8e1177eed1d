"""``cursus offset``: show the committed offsets of a group, and move them forward.

``reset`` takes the new offsets from ``--to``, from another group, or from a file. For each group,
it looks up the current offsets, checks that the move is allowed, and prints it. With ``--execute``,
it then joins the group, commits the offsets and reads them back.

The file is the ``positions.json`` of a restore or a translation, which has copied records into new
logs and so renumbered them. Its offsets are right only for those new logs. So the file also
describes the last restored record of each partition, and is rejected if the broker's record
differs. Groups whose offsets that command has committed itself may already be running, and have
nothing left to move.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import click

from cursus.cli.completion import complete_group_names, complete_topic_names
from cursus.cli.files import read_file
from cursus.cli.group_status import fetch_group, list_matching_topics
from cursus.cli.help_layout import Group
from cursus.cli.lags import AllLags, fetch_lags, show_lags
from cursus.cli.option_rules import excludes
from cursus.cli.output import (
    ONLY_PLANNED,
    confirm_on_terminal,
    json_option,
    print_message,
    print_result,
)
from cursus.cli.target import (
    EXIT_INCOMPLETE,
    EXIT_REFUSED,
    Target,
    partitions_option,
    run_with_client,
    target_options,
)
from cursus.cli.times import (
    EXPECTED_TIME,
    announce_time,
    describe_replay,
    format_with_zone,
    guess_time,
    is_in_future,
    parse_time,
    warn_if_offset_looks_like_time,
)
from cursus.cli.typos import add_suggestion
from cursus.console.name_lists import join_first
from cursus.console.shell import quote_option
from cursus.console.suggestions import suggest_name
from cursus.console.terminal import format_quantity
from cursus.formats.topic_pattern import is_pattern, topic_matches
lazy from cursus.client import Client, NotFound, PermissionDenied
lazy from cursus.formats.metadata import access_risks
lazy from cursus.formats.recovery.positions import (
    ALL_NAME,
    FILE_NAME,
    LastRecord,
    Positions,
    decode,
)
lazy from cursus.restore.commits import commit_offsets
lazy from cursus.restore.positions_check import match_last_records

#: Maximum number of partitions that a message lists.
_MAX_LISTED: Final = 5


@click.group(cls=Group)
def offset() -> None:
    """Print the lag of groups, or change their offsets."""


@offset.command()
@click.argument("group", required=False, shell_complete=complete_group_names)
@target_options
@json_option
def get(group: str | None, target: Target, as_json: bool) -> None:
    """Print the committed offsets and the lag of a group, or of all groups.

    \b
    Examples:
      cursus offset get mail
      cursus offset get

    Without GROUP, each row begins with its group, and ends with the total lag of that group.
    The group with the largest lag comes first. A warning lists the groups that have no rows. The
    exit code is 3 if the lag of a group cannot be read, for example because you may not read its
    topic.

    The broker registers default-group by itself, for its first topic. Ignore the lag of that group
    unless a consumer uses it. While it is unused, a terminal shows it last.
    """
    print_rows = partial(print_result, as_json=True) if as_json else show_lags

    async def work(client: Client) -> int:
        if group is not None:
            print_rows(await fetch_lags(client, group))
            return 0
        names, lags = await client.groups(), AllLags()
        await lags.fetch(client, names)
        print_rows(lags.rows)
        lags.print_warnings()  # last, or a long table would push them off the screen
        if not names:
            confirm_on_terminal("The broker has no groups.")
        return 0 if lags.is_complete else EXIT_INCOMPLETE

    run_with_client(target, work)


class _Move(NamedTuple):
    """The planned change of one committed offset."""

    topic: str
    partition: int
    old: int
    new: int
    log_end: int


#: The new offset, or ``earliest`` or ``latest``, by topic and partition.
_NewOffsets = Mapping[str, Mapping[int, int | str]]
#: The offsets that a recovery has committed itself, by group, topic and partition.
_RecoveredOffsets = Mapping[tuple[str, str, int], int]


@offset.command()
@click.argument("group", required=False, shell_complete=complete_group_names)
@click.option(
    "--to",
    help="New offset: earliest, latest, a number, a time such as 2026-09-15T12:00:00Z or "
    "2026-09-15 (in UTC), or the name of a nightly backup. A time in the future means latest.",
)
@click.option(
    "--from",
    "file",
    metavar="FILE",
    help="Read the offsets from this positions.json, which `inspect-db recover` or "
    "`cursus restore` wrote. Without GROUP, move all groups of the file.",
)
@click.option(
    "--from-group",
    "source_group",
    metavar="OLD",
    shell_complete=complete_group_names,
    help="Copy the offsets of this group, to continue where it has stopped.",
)
@click.option(
    "--topic",
    shell_complete=complete_topic_names,
    help="Use only this topic. A group on a pattern needs it with --to.",
)
@partitions_option
@click.option(
    "--execute", is_flag=True, help="Commit the offsets. By default, the command only prints them."
)
@excludes("--to", "--from", "--from-group")
@target_options
@json_option
def reset(
    group: str | None,
    to: str | None,
    file: str | None,
    source_group: str | None,
    topic: str | None,
    partitions: tuple[int, ...],
    execute: bool,
    target: Target,
    as_json: bool,
) -> None:
    """Move the committed offsets of a group forward.

    Stop the consumers of the group first, because this command joins the group to commit the
    offsets. Offsets cannot be moved back. To read older records again, register a new group, and
    move that one.

    Use --from for the offsets that `inspect-db recover` or `cursus restore` has left to you, before
    you start their consumers. The offsets that these commands have committed are left as they are.

    \b
    Examples:
      cursus offset reset mail --to latest
      cursus offset reset mail --to latest --execute
      cursus offset reset mail --to 2026-09-15T14:00+02:00
      cursus offset reset --from saved/positions.json --execute
      cursus offset reset mail-2 --from-group mail --execute

    The exit code is 1 if a group cannot be moved. The other groups of the file are still moved,
    unless the file is from another recovery.
    """
    has_destination = to is not None or source_group is not None
    if file is None and (group is None or not has_destination):
        raise click.UsageError("pass a group and --to or --from-group, or --from FILE")
    since = parse_time(to)
    if to is not None and not (to in {"earliest", "latest"} or to.isdecimal() or since):
        text = f"--to is earliest, latest, an offset or {EXPECTED_TIME}, not {to!r}"
        raise click.UsageError(text)
    saved_offsets: Mapping[str, _NewOffsets] = {}
    last_records = None
    recovered: _RecoveredOffsets = {}
    if file is not None:
        if not os.path.exists(file) and (time := parse_time(file) or guess_time(file)):
            raise click.UsageError(f"--from needs a file. If you mean a time, write --to {time}")
        content = read_file(file, decode)
        if content.keeps_offsets:
            print_result([], as_json)
            print_message("No group needs to be moved, because this recovery has kept all offsets.")
            return
        saved_offsets = _select_offsets(file, content, group, topic, partitions)
        last_records = content.last_records
        recovered = {
            (it.group, it.topic, it.partition): it.committed
            for it in content.positions
            if it.committed is not None
        }

    async def work(client: Client) -> int:
        new_offsets: Mapping[str, _NewOffsets] = {}
        forbidden_topics: dict[str, str] = {}
        if file is not None:
            topics = sorted({name for offsets in saved_offsets.values() for name in offsets})
            readable, forbidden_topics = await _split_by_access(client, topics)
            if not await _file_matches_broker(client, file, readable, last_records):
                print_result([], as_json)
                return EXIT_REFUSED
            new_offsets = _without_topics(saved_offsets, forbidden_topics)
        elif group is not None and to is not None:
            new_offsets = {group: await _offsets_from_options(client, group, to, topic, partitions)}
        elif group is not None and source_group is not None:
            new_offsets = {
                group: await _offsets_from_group(client, source_group, topic, partitions)
            }
        # Only a file can move several groups, so only then does the output name them.
        refused_groups = await _move_groups(
            client,
            new_offsets,
            execute=execute,
            as_json=as_json,
            from_file=bool(file),
            to=to,
            recovered=recovered,
        )
        unmoved = refused_groups | _report_forbidden_topics(saved_offsets, forbidden_topics)
        any_group_accepted = len(refused_groups) < len(new_offsets)
        if any_group_accepted:
            if not execute:
                # A long table pushes the warning off the screen.
                if since and is_in_future(since):
                    print_message("This plan moves the group to the end of the log for good.")
                print_message(ONLY_PLANNED)
            elif unmoved:
                total = len(saved_offsets)
                print_message(f"Moved {total - len(unmoved)} of {format_quantity(total, 'group')}.")
            elif not as_json:
                confirm_on_terminal(
                    f"Committed the new offsets of {join_first(list(new_offsets))}."
                )
        return EXIT_REFUSED if unmoved else 0

    run_with_client(target, work)


async def _move_groups(
    client: Client,
    new_offsets: Mapping[str, _NewOffsets],
    *,
    execute: bool,
    as_json: bool,
    from_file: bool,
    to: str | None,
    recovered: _RecoveredOffsets,
) -> set[str]:
    """Print the planned moves, and commit them if ``execute`` is set. Return the refused groups."""
    since = parse_time(to)
    plans: dict[str, list[_Move]] = {}
    pending: dict[str, list[_Move]] = {}
    refusals: dict[str, str] = {}
    for group, offsets in new_offsets.items():
        try:
            moves = await _plan_moves(client, group, offsets)
            plans[group], moves = _keep_recovered(group, moves, recovered)
            if since:
                _announce_move_to_time(group, moves, since)
            if from_file and await _has_arrived(client, group, moves):
                continue
            pending[group] = moves
            if refusal := _reject_lowering(group, moves, recovered) or await _find_obstacle(
                client, group, moves, execute, since, from_file=from_file
            ):
                refusals[group] = refusal
        except (NotFound, PermissionDenied) as error:
            if not from_file:  # nobody has typed the names in a file
                await add_suggestion(client, error)
            refusals[group] = str(error)
    rows = [
        _build_row(move, group if from_file else None)
        for group, moves in plans.items()
        for move in moves
    ]
    print_result(rows, as_json)
    if execute:
        for group, moves in pending.items():
            if group not in refusals and (
                refusal := await _commit_and_verify(client, group, moves, from_file=from_file)
            ):
                refusals[group] = refusal
    for group, refusal in refusals.items():
        print_message(f"error: group {group}: {refusal}" if from_file else f"error: {refusal}")
    if to is not None and rows:
        log_ends = (move.log_end for moves in plans.values() for move in moves)
        warn_if_offset_looks_like_time("--to", to, log_ends)
    return set(refusals)


def _keep_recovered(
    group: str, moves: Sequence[_Move], recovered: _RecoveredOffsets
) -> tuple[list[_Move], list[_Move]]:
    """Return all moves, and those still to commit. A recovered offset stays where it is now."""
    shown, pending = [], []
    for move in moves:
        if move.new == recovered.get((group, move.topic, move.partition)) and move.old >= move.new:
            shown.append(move._replace(new=move.old))
        else:
            shown.append(move)
            pending.append(move)
    return shown, pending


def _reject_lowering(
    group: str, moves: Sequence[_Move], recovered: _RecoveredOffsets
) -> str | None:
    """Explain why the file cannot lower an offset that the recovery has committed, if it tries."""
    lowered = [
        f"{move.topic} partition {move.partition}"
        for move in moves
        if move.new < min(move.old, recovered.get((group, move.topic, move.partition), 0))
    ]
    if not lowered:
        return None
    return (
        f"the recovery has committed a higher offset than the file's for {join_first(lowered)}, "
        "and offsets cannot move back (offset_regression); to read these records again, use a new "
        "group"
    )


async def _has_arrived(client: Client, group: str, moves: Sequence[_Move]) -> bool:
    """Is nothing left to move, so that the members of the group need not be stopped?"""
    if any(move.old != move.new for move in moves):
        return False
    return not moves or bool((await client.group(group)).members)


def _announce_move_to_time(group: str, moves: Sequence[_Move], since: str) -> None:
    """Show the time of ``--to``. If it is in the future, say first what the group loses."""
    skipped = sum(max(move.new - move.old, 0) for move in moves)
    if skipped and is_in_future(since):
        print_message(
            f"warning: this move makes group {group} skip {format_quantity(skipped, 'offset')} for "
            f"good, because {format_with_zone(since)} is in the future and selects the present end "
            "of the log. Offsets cannot move back, so check the time and this machine's clock"
        )
    else:
        announce_time(since)


def _build_row(move: _Move, group: str | None) -> dict[str, object]:
    row = {"group": group} if group else {}
    location = {"topic": move.topic, "partition": move.partition}
    return {**row, **location, "old": move.old, "new": move.new, "difference": move.new - move.old}


def _select_offsets(
    file: str, content: Positions, group: str | None, topic: str | None, partitions: Sequence[int]
) -> Mapping[str, _NewOffsets]:
    """Return the selected offsets of a ``positions.json`` by group."""
    by_group: dict[str, dict[str, dict[int, int]]] = {}
    for name, reason in content.unknown.items():
        if group in {None, name}:
            print_message(
                f"warning: group {name} has no saved offsets, so it rereads all records: {reason}"
            )
    combined_file = os.path.join(os.path.dirname(file), ALL_NAME)
    if content.unknown and os.path.basename(file) == FILE_NAME and os.path.isfile(combined_file):
        print_message(
            f"note: {combined_file} also has earlier offsets of groups without exact ones"
        )
    for item in content.positions:
        chosen = group in {None, item.group} and topic in {None, item.topic}
        if chosen and (not partitions or item.partition in partitions):
            offsets = by_group.setdefault(item.group, {}).setdefault(item.topic, {})
            offsets[item.partition] = item.offset
    if not content.positions:
        raise click.ClickException(f"{file} has no offsets, so there is no group to move")
    if not by_group:
        groups = {item.group for item in content.positions} | set(content.unknown)
        hint = suggest_name(group or "", groups)
        hint = hint or suggest_name(topic or "", {item.topic for item in content.positions})
        raise click.ClickException(
            f"{file} has no offset for this group, topic and partition{hint}"
        )
    found = {n for topics in by_group.values() for offsets in topics.values() for n in offsets}
    if others := [n for n in partitions if n not in found]:
        raise click.ClickException(f"{file} has no offset for --partition {others[0]}")
    return by_group


async def _split_by_access(
    client: Client, topics: Sequence[str]
) -> tuple[list[str], dict[str, str]]:
    """Split topics into those that this client may read, and the others.

    Each of the others is mapped to a text that says which principals may read it.
    """
    readable, forbidden_topics = [], {}
    for topic in topics:
        try:
            await client.offsets(topic)
        except NotFound:
            continue  # _plan_moves() fails for each group that reads the missing topic
        except PermissionDenied as error:
            if error.code != "NOT_AUTHORIZED_FOR_TOPIC":
                raise
            policy = (await client.describe(topic)).definition.policy
            forbidden_topics[topic] = access_risks.describe_logins(
                {topic: access_risks.allowed_readers(policy) or ()}
            )
        else:
            readable.append(topic)
    return readable, forbidden_topics


def _without_topics(
    new_offsets: Mapping[str, _NewOffsets], topics: Collection[str]
) -> Mapping[str, _NewOffsets]:
    """Remove ``topics`` from the new offsets, and drop the groups that have no other topic.

    A group that subscribes to a pattern is still moved in its other topics. There may be no
    principal that can read all of them, so the user may need several runs.
    """
    rest = {
        group: {topic: offset for topic, offset in offsets.items() if topic not in topics}
        for group, offsets in new_offsets.items()
    }
    return {group: offsets for group, offsets in rest.items() if offsets}


def _report_forbidden_topics(
    new_offsets: Mapping[str, _NewOffsets], forbidden_topics: Mapping[str, str]
) -> set[str]:
    """Report the topics that need another principal. Return the groups that read them."""
    unmoved: set[str] = set()
    for topic, required_access in forbidden_topics.items():
        groups = [group for group, offsets in new_offsets.items() if topic in offsets]
        print_message(f"error: moving group {', '.join(groups)} needs access to {required_access}")
        unmoved.update(groups)
    if forbidden_topics:
        print_message(
            "Before the consumers start, run the command for each of these topics with "
            "--topic, --principal and --token-file."
        )
    return unmoved


async def _file_matches_broker(
    client: Client, file: str, topics: Sequence[str], expected: Sequence[LastRecord] | None
) -> bool:
    """Return False if the file is from another recovery. Warn if that cannot be checked."""
    advice = "make sure that it is from the recovery that you installed"
    if expected is None:
        print_message(f"warning: {file} does not say for which logs it was written; {advice}")
        return True
    result = await match_last_records(client, topics, expected)
    if result.differences:
        print_message(
            f"error: {file} was written for other logs, so groups could permanently skip records"
        )
        print_message(_join_first(result.differences, "; "))
        print_message("No group was moved. Use the file of the recovery that you installed.")
    elif result.unchecked:
        print_message(
            f"warning: {file} cannot be checked against {_join_first(result.unchecked, ', ')}, "
            f"because retention or compaction has removed the last restored record; {advice}"
        )
    return not result.differences


def _join_first(texts: Sequence[str], separator: str) -> str:
    """Join the first few texts, and say how many more there are."""
    if len(texts) > _MAX_LISTED:
        texts = [*texts[:_MAX_LISTED], f"and {len(texts) - _MAX_LISTED:,} more"]
    return separator.join(texts)


async def _offsets_from_options(
    client: Client, group: str, to: str, topic: str | None, partitions: Sequence[int]
) -> _NewOffsets:
    """Return the offsets that ``--to`` selects."""
    status = await fetch_group(client, group)
    if topic is None and is_pattern(status.topic_name):
        names = ", ".join(await list_matching_topics(client, status.topic_name))
        raise ValueError(f"the group reads {status.topic_name!r}; choose with --topic: {names}")
    topic = topic or status.topic_name
    count = min(status.partition_count, (await client.topic(topic)).partitions)
    if others := [n for n in partitions if not 0 <= n < count]:
        raise NotFound(f"the group does not read {topic} partition {others[0]}")
    chosen = partitions or range(count)
    if since := parse_time(to):
        return {topic: await client.offsets_since(topic, since, partitions=chosen)}
    return {topic: dict.fromkeys(chosen, int(to) if to.isdecimal() else to)}


async def _offsets_from_group(
    client: Client, source_group: str, topic: str | None, partitions: Sequence[int]
) -> _NewOffsets:
    """Return the committed offsets of the group ``source_group``, for ``--from-group``."""
    status = await fetch_group(client, source_group)
    if topic is not None and not topic_matches(status.topic_name, topic):
        raise NotFound(f"group {source_group} reads {status.topic_name}, not {topic}")
    if status.members:
        print_message(f"warning: group {source_group} has members, so its offsets can still move")
    new_offsets = {}
    for name in [topic] if topic else await list_matching_topics(client, status.topic_name):
        count = min(status.partition_count, (await client.topic(name)).partitions)
        if others := [n for n in partitions if not 0 <= n < count]:
            raise NotFound(f"group {source_group} does not read {name} partition {others[0]}")
        new_offsets[name] = {
            n: await client.committed(source_group, name, n) for n in partitions or range(count)
        }
    return new_offsets


async def _plan_moves(client: Client, group: str, new_offsets: _NewOffsets) -> list[_Move]:
    """Look up the current offsets of a group, and resolve ``earliest`` and ``latest``."""
    status = await fetch_group(client, group)
    moves, expired = [], []
    for topic, offsets in new_offsets.items():
        if not topic_matches(status.topic_name, topic):
            raise NotFound(f"the group reads {status.topic_name}, not {topic}")
        logs = (await client.offsets(topic))[: status.partition_count]
        for partition, requested in sorted(offsets.items()):
            if not 0 <= partition < len(logs):
                raise NotFound(f"the group does not read {topic} partition {partition}")
            old = await client.committed(group, topic, partition)
            new = (
                requested
                if isinstance(requested, int)
                else int(getattr(logs[partition], requested))
            )
            moves.append(_Move(topic, partition, old, new, logs[partition].latest))
            if old <= new < (first := logs[partition].earliest):
                expired.append(f"{topic} partition {partition} begins at {first}, not at {new}")
    if expired:
        print_message(
            f"warning: the next records of group {group} no longer exist, so the `reset` of its "
            f"consumers decides where they continue: {_join_first(expired, '; ')}"
        )
    return moves


async def _find_obstacle(
    client: Client,
    group: str,
    moves: Sequence[_Move],
    execute: bool,
    since: str | None,
    *,
    from_file: bool,
) -> str | None:
    """Return any reason against moving a group. ``since`` is a time of ``--to``."""
    if backwards := [
        f"{move.topic} partition {move.partition}" for move in moves if move.new < move.old
    ]:
        if from_file:
            return _describe_passed_offsets(join_first(backwards), moves)
        problem = f"the offset of {join_first(backwards)} cannot move back (offset_regression)"
        if since:
            return f"{problem}. {describe_replay(moves[0].topic, since)}"
        return f"{problem}; to read these records again, use a new group"
    if beyond := [move for move in moves if move.new > move.log_end]:
        ends = ", ".join(f"{m.topic} partition {m.partition} ends at {m.log_end}" for m in beyond)
        return (
            f"nothing was changed: {ends}; the group would miss new records, "
            "and its offsets could not go back"
        )
    if execute and (members := (await client.group(group)).members):
        names = ", ".join(member.member_id for member in members)
        return f"the group has members; stop them first: {names}"
    return None


def _describe_passed_offsets(where: str, moves: Sequence[_Move]) -> str:
    """Say what it means that a group is ahead of a file, and how to move its other partitions."""
    text = (
        f"it is already past the file's offsets for {where}, so it was not moved "
        "(offset_regression). Unless another reset has moved it, its consumers have run since the "
        "recovery: those that kept running have restored their own offsets, and new ones have "
        "read old records again"
    )
    behind: dict[str, list[str]] = {}
    for move in moves:
        if move.old < move.new:
            behind.setdefault(move.topic, []).append(f"--partition {move.partition}")
    if not behind:
        return f"{text}. No partition is behind the file, so there is nothing left to restore"
    options = ", and with ".join(
        f"`{quote_option('--topic', name)} {' '.join(it)}`" for name, it in behind.items()
    )
    return (
        f"{text}. Other partitions are still behind the file. To move them, stop the consumers, "
        f"and repeat the command with the group's name and {options}"
    )


async def _commit_and_verify(
    client: Client, group: str, moves: Sequence[_Move], *, from_file: bool
) -> str | None:
    """Commit the offsets as a member of the group. Return a message if they then differ."""
    for topic in dict.fromkeys(move.topic for move in moves):
        offsets = {move.partition: move.new for move in moves if move.topic == topic}
        await commit_offsets(client, group, topic, offsets, is_restored=from_file)
    for move in moves:
        committed = await client.committed(group, move.topic, move.partition)
        if committed != move.new:
            where = f"{move.topic} partition {move.partition}"
            return f"{where} is at {committed}, not at {move.new}: another client has committed"
    return None
