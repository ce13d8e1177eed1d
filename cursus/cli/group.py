"""``cursus group``: list, describe and register consumer groups."""

import sys

import click

from cursus.cli.completion import complete_group_names
from cursus.cli.files import read_file
from cursus.cli.group_status import fetch_group, list_matching_topics
from cursus.cli.help_layout import Group
from cursus.cli.lags import fetch_lags, show_lags
from cursus.cli.option_rules import excludes
from cursus.cli.output import (
    confirm_on_terminal,
    json_option,
    print_message,
    print_result,
)
from cursus.cli.target import EXIT_REFUSED, Target, run_with_client, target_options
from cursus.formats.topic_pattern import is_pattern
lazy from cursus.client import BrokerFailed, Client, InvalidRequest, NotFound, PermissionDenied
lazy from cursus.formats.recovery.expectations import decode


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

    To see the lag of all groups, run `cursus offset get`.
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
@excludes("NAME", "--from", advice="--from registers all groups of the file")
@excludes("--partitions", "--from", advice="edit the file instead")
@target_options
def register(
    name: str | None, topic: str | None, file: str | None, partitions: int | None, target: Target
) -> None:
    """Register a group, or all groups listed in a file.

    TOPIC can also be a pattern that matches several topics. But `cursus consume` and the Python
    client read one topic each, and refuse such a group. Give them one group for each topic.

    \b
    Examples:
      cursus group register mail bills
      cursus group register watch 'bills-*'
      cursus group register --from expected.json

    If the broker rejects a group of the file, the command registers the others and exits with 1.
    """
    if topic is None and file is None:
        raise click.UsageError("pass a name and a topic, or --from FILE")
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
        status = await fetch_group(client, name)
        rows = await fetch_lags(client, name)
        if as_json:
            print_result({"group": status, "partitions": rows}, as_json=True)
            return
        summary = {"group": name, "topic": status.topic_name, "state": status.state}
        if status.state == "Dead" and sys.stdout.isatty():  # in Kafka, such a group is gone
            summary["state"] = "Dead (idle, keeps its offsets)"
        print_result(
            {**summary, "generation": status.generation, "members": status.member_count},
            as_json=False,
        )
        show_lags(rows)

    run_with_client(target, work)
