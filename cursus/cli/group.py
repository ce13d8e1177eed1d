"""``cursus group``: list, describe and register consumer groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from cursus.cli.completion import complete_group_names
from cursus.cli.files import read_file
from cursus.cli.help_layout import Group
from cursus.cli.output import (
    confirm_on_terminal,
    json_option,
    print_message,
    print_result,
    warn_no_effect,
)
from cursus.cli.record_counts import count_records
from cursus.cli.target import EXIT_REFUSED, Target, run_with_client, target_options
from cursus.formats.topic_pattern import is_pattern, topic_matches

if TYPE_CHECKING:
    from cursus.client import Client, GroupStatus


@click.group(cls=Group)
def group() -> None:
    """List, describe and register consumer groups.

    There is no command that deletes only a group. `cursus topic delete` and `cursus topic truncate`
    delete the groups of a topic, together with all of its records.
    """


@group.command("list")
@target_options
@json_option
def list_(target: Target, as_json: bool) -> None:
    """Print the names of all groups.

    \b
    Example:
      cursus group list
    """

    async def work(client: Client) -> None:
        print_result(await client.groups(), as_json)

    run_with_client(target, work)


@group.command()
@click.argument("name", required=False)
@click.argument("topic", required=False)
@click.option(
    "--from",
    "file",
    help="Register all groups listed in this file, which `inspect-db bootstrap-plan` wrote.",
)
@click.option(
    "--partitions",
    type=click.IntRange(1),
    help="For a pattern: how many partitions of each topic the group reads. "
    "Default: as many as the largest matching topic has.",
)
@target_options
def register(
    name: str | None, topic: str | None, file: str | None, partitions: int | None, target: Target
) -> None:
    """Register a group, or all groups listed in a file.

    TOPIC can also be a pattern that matches several topics.

    \b
    Examples:
      cursus group register mail bills
      cursus group register watch 'bills-*'
      cursus group register --from expected.json

    If the broker rejects a group of the file, the command registers the others and exits with 1.
    """
    if (topic is None) == (file is None):
        raise click.UsageError("pass a name and a topic, or --from FILE")
    if name is not None and file is not None:
        warn_no_effect(f"the name {name}", "with --from, which registers all groups of the file")
    if partitions and not is_pattern(topic or ""):
        raise click.UsageError("--partitions needs a pattern; other groups read all partitions")

    async def work(client: Client) -> int:
        if name is not None and topic is not None:
            await _register(client, name, topic, partitions)
            return 0
        return await _register_from_file(client, str(file))

    run_with_client(target, work)


async def _register_from_file(client: Client, file: str) -> int:
    """Register the groups of an ``expected.json``, and return the exit code."""
    from cursus.client import BrokerFailed, InvalidRequest, NotFound, PermissionDenied
    from cursus.formats.recovery.expectations import decode

    status = 0
    existing = await client.groups()
    for item in read_file(file, decode).groups:
        try:
            registered = await client.group(item.group) if item.group in existing else None
            if registered is not None and registered.topic_name == item.topic:
                confirm_on_terminal(f"Group {item.group} is already registered for {item.topic}.")
                continue
            await _register(client, item.group, item.topic, item.partitions or None)
        except (BrokerFailed, InvalidRequest, NotFound, PermissionDenied) as error:
            print_message(f"error: {item.group}: {error}")
            status = EXIT_REFUSED
    return status


async def _register(client: Client, name: str, topic: str, partitions: int | None) -> None:
    if is_pattern(topic) and partitions is None:
        counts = [
            (await client.topic(item)).partitions
            for item in await list_matching_topics(client, topic)
        ]
        partitions = max(counts, default=None)
    await client.register_group(name, topic, partition_count=partitions)
    confirm_on_terminal(f"Registered group {name} for {topic}.")


async def list_matching_topics(client: Client, pattern: str) -> list[str]:
    """Return the topics of a group. For a pattern, only those that the client may read."""
    from cursus.layout import INTERNAL_TOPIC

    if not is_pattern(pattern):
        return [pattern]
    names = await client.topics()
    return [name for name in names if name != INTERNAL_TOPIC and topic_matches(pattern, name)]


async def fetch_lags(client: Client, name: str) -> list[dict[str, Any]]:
    """Return the committed offset and the lag of each partition.

    The lag counts the offsets that are still in the log, and ``record_lag`` leaves out those of
    transaction markers. Partitions that were added after the group was created have rows with
    ``"assignable": False``.

    The committed offsets are read before the ends of the logs, so that no lag is negative. If a
    committed offset is still beyond the end of its log, this function prints a message, and the lag
    is ``None``.
    """
    status = await client.group(name)
    topics = await list_matching_topics(client, status.topic_name)
    return [row for topic in topics for row in await _fetch_topic_lags(client, status, topic)]


async def _fetch_topic_lags(
    client: Client, status: GroupStatus, topic: str
) -> list[dict[str, Any]]:
    from cursus.client.consumer.warnings import offset_beyond_end_warning, unread_partitions_warning

    name = status.group_name
    owners = {part: member.member_id for member in status.members for part in member.assignments}
    committed = [await client.committed(name, topic, n) for n in range(status.partition_count)]
    logs = await client.offsets(topic)
    if len(logs) > status.partition_count:
        print_message(f"warning: {unread_partitions_warning(status, topic, len(logs))}")
    rows = []
    for log in logs:
        assignable = log.partition < status.partition_count
        offset = committed[log.partition] if assignable else 0
        is_beyond_end = offset > log.latest
        if is_beyond_end:
            print_message(
                "warning: "
                + offset_beyond_end_warning(topic, log.partition, offset, log.latest, name)
            )
        elif 0 < offset < log.earliest:
            print_message(
                f"warning: retention has deleted offsets {offset} to {log.earliest - 1} of "
                f"{topic} partition {log.partition} before group {name} committed them"
            )
        lag = None if is_beyond_end else log.latest - max(offset, log.earliest)
        record_lag = lag
        if lag:
            record_lag = await count_records(client, topic, log.partition, offset, log.latest)
        rows.append(
            {
                "topic": topic,
                "partition": log.partition,
                "offset": offset,
                # The protocol returns 0 if no offset was committed (docs/spec/wire-v2.md, section
                # 8.4).
                "committed": "yes" if offset else "unknown",
                "end": log.latest,
                "lag": lag,
                "member": owners.get(log.partition),
                "assignable": assignable,
                "record_lag": record_lag,
            }
        )
    return rows


def show_lags(rows: list[dict[str, Any]]) -> None:
    """Print the lags as a table. An offset of 0 can mean that the group has never committed."""
    shown = [{**row, "offset": row["offset"] or "0 or none"} for row in rows]
    for row in shown:
        del row["committed"]
        if not row.pop("assignable"):
            row["offset"] = "never read"
    print_result(shown, as_json=False)


@group.command()
@click.argument("name", shell_complete=complete_group_names)
@target_options
@json_option
def describe(name: str, target: Target, as_json: bool) -> None:
    """Print the members of a group and the lag of each partition.

    \b
    Example:
      cursus group describe mail

    The column lag counts offsets. The column record_lag leaves out transaction markers, which no
    consumer receives.

    The state Dead only means that no member is connected; the group keeps its offsets. The offset
    "0 or none" means that the broker reports 0, as it also does before the first commit.
    """

    async def work(client: Client) -> None:
        status = await client.group(name)
        rows = await fetch_lags(client, name)
        if as_json:
            print_result({"group": status, "partitions": rows}, as_json=True)
            return
        summary = {"group": name, "topic": status.topic_name, "state": status.state}
        print_result(
            {**summary, "generation": status.generation, "members": status.member_count},
            as_json=False,
        )
        show_lags(rows)

    run_with_client(target, work)
