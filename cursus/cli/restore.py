"""``cursus restore``: send the records that ``inspect-db salvage`` saved to a new broker.

A salvage is a directory with the readable records of a damaged broker. :mod:`cursus.restore`
compares it with the new broker, and returns a plan: the topics, groups and records to send. This
module prints the plan, and runs it if the user has passed ``--execute``.

The new broker renumbers the records, so the plan also has translated consumer offsets, called
positions. The command commits the exact ones, and writes up to three files::

    positions.json            each group's last commit, where that is known for certain
    positions-DATE.json       "dated": earlier commits, after which some records are read twice
    unproven-positions.json   commits that may predate a truncation, and so may skip records
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
lazy from asyncio import CancelledError
lazy from collections.abc import Sequence

import click

from cursus.cli.files import read_file
from cursus.cli.help_layout import Command
from cursus.cli.output import ONLY_PLANNED, json_option, print_message, print_result
from cursus.cli.signals import cancel_on_signals
from cursus.cli.target import (
    EXIT_REFUSED,
    Target,
    format_connection_options,
    run_with_client,
    target_options,
)
from cursus.console.name_lists import format_names, join_first, join_with_and
from cursus.console.progress import counted_stage
from cursus.console.progress_bar import show_on_terminal
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.host.private_files import open_private
from cursus.host.system import sync_to_disk
from cursus.host.user_files import sync_folder
lazy from cursus import restore as library
lazy from cursus.client import Client, CursusError
lazy from cursus.console.display import safe_text
lazy from cursus.formats.metadata import access_risks
lazy from cursus.formats.recovery import expectations
lazy from cursus.formats.recovery.positions import (
    FILE_NAME,
    UNPROVEN_NAME,
    UNPROVEN_RISK,
    Position,
    Positions,
    decode,
    encode,
    format_new_records_warning,
)
lazy from cursus.formats.topic_pattern import topic_matches
lazy from cursus.restore import Plan, Progress, RestoreError, execute
lazy from cursus.restore.commits import commit_exact_positions

#: The exit code if a part of the salvage cannot be carried over, as in ``inspect-db salvage``.
_EXIT_INCOMPLETE: Final = 3


@click.command(cls=Command)
@click.argument("directory", metavar="SALVAGE_DIR")
@click.option(
    "--execute", is_flag=True, help="Send the records. By default, only the plan is printed."
)
@click.option(
    "--topic", "only_topics", multiple=True, help="Restore only this topic. Can be repeated."
)
@click.option(
    "--expect",
    metavar="FILE",
    help="Read topic settings and additional groups from this expected.json, "
    "which `inspect-db bootstrap-plan` wrote.",
)
@click.option("--edited", is_flag=True, help="Accept salvaged files that you have edited.")
@click.option(
    "--commit-offsets/--no-commit-offsets",
    default=True,
    help="Commit the exact consumer offsets, so that the groups continue where they stopped. "
    "This is the default. Offsets cannot be moved back.",
)
@click.option(
    "--positions",
    metavar="FILE",
    help="Write the new consumer offsets to this file. Default: SALVAGE_DIR/positions.json.",
)
@target_options
@json_option
def restore(
    directory: str,
    execute: bool,
    only_topics: tuple[str, ...],
    expect: str | None,
    edited: bool,
    commit_offsets: bool,
    positions: str | None,
    target: Target,
    as_json: bool,
) -> None:
    """Load the records that `inspect-db salvage` saved into a new broker.

    This command does not restore a backup. For that, use `cursus replace`.

    It creates the topics and groups, sends the records and aggregate snapshots, and reads them back
    to verify them. It rejects topics that already hold other records. If it is interrupted, run it
    again: no record is stored twice.

    The records get new offsets. The command commits those at which each group continues, if they
    are exact, and prints the `cursus offset reset --from` for any others.

    \b
    Examples:
      cursus restore saved
      cursus restore saved --execute

    The exit code is 1 if the restore could not begin or has stopped, and 3 if some of the salvaged
    data cannot be restored.
    """
    expected = read_file(expect, expectations.decode) if expect else None
    offsets_file = Path(positions or Path(directory, FILE_NAME))
    try:
        salvage = library.Salvage(directory)
    except library.RestoreError as error:
        raise click.ClickException(_format_error(error)) from error

    async def work(client: Client) -> int:
        report = salvage.report
        total = sum(item.records for item in report.partitions) if report else 0
        try:
            with _count_records("checking", {"checking": total}) as progress:
                plan = await library.plan(
                    client,
                    salvage,
                    expected=expected,
                    only=only_topics,
                    edited=edited,
                    progress=progress,
                )
        except library.RestoreError as error:
            for reason in error.args:
                print_message(f"error: {reason}")
            print_message("Nothing was changed.")
            return EXIT_REFUSED
        if plan.positions or plan.fallback_positions or plan.unproven_positions:
            _require_writable(offsets_file)
        for text in access_risks.format_risk_warnings(plan.risks):
            print_message(text)
        if not (as_json and execute):  # that case prints its one JSON document after the run
            print_result(_plan_to_json(plan) if as_json else _build_topic_rows(plan), as_json)
        printed_notes = list(_list_notes(plan))
        for text in printed_notes:
            print_message(text)
        if execute:
            if not await _try_execute(client, plan, commits_offsets=commit_offsets):
                return EXIT_REFUSED
            if as_json:
                print_result(_plan_to_json(plan), as_json=True)
            for text in _list_notes(plan):  # the execution can add notes to the plan
                if text not in printed_notes:
                    print_message(text)
            advice = _write_offset_files(plan, offsets_file)
            for text in (_summarize(plan), *advice):
                print_message(text)
        else:
            print_message(ONLY_PLANNED)
        return _EXIT_INCOMPLETE if plan.left_out else 0

    show_on_terminal()
    run_with_client(target, lambda client: cancel_on_signals(work(client)))


def _format_error(error: Exception) -> str:
    return safe_text("; ".join(error.args))


@contextmanager
def _count_records(activity: str, totals: Mapping[str, int]) -> Iterator[Progress]:
    """Show one bar for the steps in ``totals``, which take turns from partition to partition."""
    done = 0
    with counted_stage(activity, unit=None) as report:

        def advance(step: str, records: int) -> None:
            nonlocal done
            if step in totals:
                done += records
            report(done, sum(totals.values()))

        yield advance


async def _try_execute(client: Client, plan: Plan, *, commits_offsets: bool) -> bool:
    """Carry out the plan with a progress bar. After an error, print it and return False."""
    partitions = [item for topic in plan.topics for item in topic.partitions]
    # ``log`` is the saved log. The broker already has its records up to ``broker_end_offset``.
    totals = {
        "sending": sum(item.log.record_count - item.broker_end_offset for item in partitions),
        "comparing": sum(
            item.log.record_count
            for item in partitions
            if item.broker_end_offset < item.log.record_count
        ),
        "snapshots": sum(item.snapshots.count for item in partitions),
    }
    try:
        with _count_records("restoring", totals) as progress:
            await execute(client, plan, progress)
        if commits_offsets:
            await commit_exact_positions(client, plan)
    except (CursusError, RestoreError) as error:
        for reason in error.args if isinstance(error, RestoreError) else [error]:
            print_message(f"error: {reason}")
        print_message(
            "The restore has stopped. To continue, remove the cause and run the command again."
        )
        return False
    except CancelledError:
        print_message("The restore is unfinished. To continue, run the command again.")
        raise
    return True


def _build_topic_rows(plan: Plan) -> list[dict[str, Any]]:
    return [
        {
            "topic": topic.definition.name,
            "partitions": topic.definition.partitions,
            "records": sum(item.log.record_count for item in topic.partitions),
            "on_broker": sum(item.broker_end_offset for item in topic.partitions),
            "snapshots": sum(item.snapshots.count for item in topic.partitions),
            "groups": sum(topic_matches(item.topic, topic.definition.name) for item in plan.groups),
        }
        for topic in sorted(plan.topics, key=lambda topic: topic.definition.name)
    ]


def _plan_to_json(plan: Plan) -> dict[str, Any]:
    return {
        "topics": _build_topic_rows(plan),
        "access": plan.risks,
        "committed_groups": sorted({it.group for it in plan.committed_positions if it.offset}),
        "notes": list(map(safe_text, plan.notes)),
        "left_out": list(map(safe_text, plan.left_out)),
    }


def _list_notes(plan: Plan) -> Iterator[str]:
    """Yield the plan's notes, and what the restore cannot carry over."""
    yield from (f"note: {text}" for text in plan.notes)
    for group, reason in plan.unreliable_groups.items():
        yield f"note: no consumer offsets were salvaged for group {group}: {reason}"
    yield (
        "note: records get new offsets and the time of this restore, and their retention begins "
        "again; producer IDs and transactional IDs are not carried over"
    )
    entries = (
        it.log.report_entry
        for topic in plan.topics
        for it in topic.partitions
        if it.log.record_count
    )
    if any(entry is None or entry.unchecked != () for entry in entries):
        yield (
            "note: records without a checksum get one, even if they are already corrupt; only "
            "`inspect-db recover` can keep them unchecked"
        )
    yield from (f"left out: {text}" for text in plan.left_out)


def _require_writable(offsets_file: Path) -> None:
    """Fail now, and not after hours of sending, if the offsets file cannot be written."""
    if offsets_file.exists():
        read_file(str(offsets_file), decode, "; pass another file with --positions")
    if not os.access(offsets_file.parent, os.W_OK | os.X_OK):
        raise click.UsageError(f"cannot write {offsets_file}; pass another file with --positions")


def _write_positions(
    plan: Plan,
    offsets_file: Path,
    positions: Sequence[Position],
    groups_without_offsets: Mapping[str, str],
) -> None:
    """Replace an offsets file atomically. It keeps the offsets of topics that this run skipped."""
    names = {topic.definition.name for topic in plan.topics}
    earlier = (
        read_file(str(offsets_file), decode)
        if offsets_file.exists()
        else Positions(version=1, positions=())
    )
    other_offsets = [item for item in earlier.positions if item.topic not in names]
    other_last_records = [item for item in earlier.last_records or () if item.topic not in names]
    temporary = offsets_file.with_name(f".{offsets_file.name}.{os.getpid()}")
    try:
        with open_private(temporary, "wb") as output:
            output.write(
                encode(
                    [*other_offsets, *positions],
                    [*other_last_records, *plan.last_records],
                    groups_without_offsets,
                )
            )
            output.flush()
            sync_to_disk(output.fileno())
        temporary.replace(offsets_file)
        with suppress(PermissionError):  # a directory can be writable without being readable
            sync_folder(offsets_file.parent)
    except OSError as error:
        raise click.ClickException(f"cannot write {offsets_file}: {error.strerror}") from error


def _write_offset_files(plan: Plan, offsets_file: Path) -> list[str]:
    """Write the files with the new consumer offsets. Return advice on how to use them."""
    advice = []
    if plan.positions:
        _write_positions(plan, offsets_file, plan.positions, plan.unreliable_groups)
        if groups := sorted({item.group for item in plan.positions if item.committed}):
            advice.append(f"Committed the offsets of {format_names(groups)}.")
        if groups := sorted({item.group for item in plan.positions if item.is_pending}):
            advice += [
                f"Did not commit offsets of {format_names(groups)}, so records would be reread.",
                "Check with the team that runs the consumers. While those are stopped, run:",
                _format_reset_command(offsets_file),
            ]
    elif plan.positions is None:
        advice.append(
            "No positions.json was written, because no reliable consumer offsets were salvaged."
        )
    if plan.fallback_positions:
        dated_file = offsets_file.with_name(plan.dated_file_name)
        _write_positions(plan, dated_file, plan.fallback_positions, groups_without_offsets={})
        advice += [
            f"{dated_file} has older offsets for the groups whose exact offsets are unknown.",
            "It does not show whether such a group was deleted later. To restore them, run:",
            _format_reset_command(dated_file),
        ]
    topics_with_offsets = {
        item.topic for item in (*(plan.positions or ()), *plan.fallback_positions)
    }
    if beyond_end := sorted(topics_with_offsets.intersection(plan.topics_committed_past_end)):
        advice.append(f"warning: {format_new_records_warning(beyond_end)}")
    if plan.unproven_positions:
        unproven_file = offsets_file.with_name(UNPROVEN_NAME)
        _write_positions(plan, unproven_file, plan.unproven_positions, groups_without_offsets={})
        advice.append(f"{unproven_file} has the last readable commits, but {UNPROVEN_RISK}.")
    return advice


def _format_reset_command(offsets_file: Path) -> str:
    connection = format_connection_options()
    return f"cursus offset reset --from {quote(str(offsets_file))}{connection} --execute"


def _summarize(plan: Plan) -> str:
    """Say what was restored, and whether that is provably everything."""
    rows = _build_topic_rows(plan)
    amounts = [format_quantity(sum(row["records"] for row in rows), "record")]
    if snapshots := sum(row["snapshots"] for row in rows):
        amounts.append(format_quantity(snapshots, "snapshot"))
    if plan.groups:
        amounts.append(format_quantity(len(plan.groups), "group"))
    topics = join_first([row["topic"] for row in rows]) or "no topic"
    restored = f"the broker has {join_with_and(amounts)} of {topics}"
    if plan.left_out:
        return f"RESTORED, BUT SOMETHING WAS LEFT OUT: {restored}. The lines above say what."
    if not plan.has_all_records:
        return f"RESTORED, BUT SOMETHING MAY BE MISSING: {restored}. Read the notes above."
    if not plan.is_complete:
        return (
            f"RESTORED, BUT CHECK THE CONSUMER OFFSETS: {restored}. "
            "All records are restored, but the salvage may lack groups or their offsets."
        )
    headline = "RESTORED" if plan.is_selection else "RESTORED COMPLETELY"
    return f"{headline}: {restored}, as saved."
