"""``cursus topic``: create, alter, delete, truncate, list and describe topics."""

import sys
from collections.abc import Mapping
from typing import Any

import click

from cursus.cli import option_types
from cursus.cli.completion import complete_topic_names
from cursus.cli.files import read_file
from cursus.cli.group_status import fetch_groups
from cursus.cli.help_layout import Group
from cursus.cli.option_rules import ANY_TEXT, excludes
from cursus.cli.output import (
    confirm_on_terminal,
    json_option,
    print_change,
    print_message,
    print_result,
)
from cursus.cli.record_counts import count_records
from cursus.cli.signals import interruptible_prompt
from cursus.cli.target import EXIT_REFUSED, Target, run_with_client, target_options
from cursus.cli.topic_text import (
    Content,
    describe_definition,
    describe_removal,
    explain_settings,
)
lazy from cursus.client import (
    Client,
    Conflict,
    Deleted,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    TopicDefinition,
    Truncated,
)
lazy from cursus.client.topics import define_topic, find_topic
lazy from cursus.formats.metadata.access_risks import grants_more
lazy from cursus.formats.metadata.manifest import Policy
lazy from cursus.formats.metadata.topic_changes import Intent
lazy from cursus.formats.recovery.expectations import ExpectedTopic, decode_topics
lazy from cursus.formats.topic_pattern import topic_matches

_name_argument = click.argument("name", shell_complete=complete_topic_names)


@click.group(cls=Group)
def topic() -> None:
    """Create, change, list and delete topics."""


def _definition_options(command: Any) -> Any:
    for option in reversed(
        [
            click.option(
                "--partitions", type=int, help="Number of partitions. It cannot be reduced later."
            ),
            click.option(
                "--cleanup-policy", help="delete, compact, or both, separated by a comma."
            ),
            click.option(
                "--retention-hours",
                type=option_types.HOURS,
                help="Age at which closed segments are deleted, such as 12 (hours) or 7d. "
                "0 for the broker's default, which is no limit unless it is configured.",
            ),
            click.option(
                "--retention-bytes",
                type=option_types.BYTES,
                help="Partition size above which the oldest segments are deleted, "
                "such as 4096 (bytes), 1GB or 1GiB. 0 for the broker's default.",
            ),
            click.option(
                "--idempotent",
                type=bool,
                metavar="true|false",
                help="Check the sequence numbers of all producers.",
            ),
            click.option(
                "--event-sourcing",
                type=bool,
                metavar="true|false",
                help="Store events of aggregates.",
            ),
            click.option("--partitioner", help="hash_key or round_robin."),
            click.option("--auth-policy", help="open, deny_write, deny_read or acl."),
            click.option(
                "--read-acl",
                type=ANY_TEXT,
                help="Principals that may read, separated by commas, or * for every user. "
                "With --write-acl, this sets the policy acl.",
            ),
            click.option(
                "--write-acl",
                type=ANY_TEXT,
                help="Principals that may write, separated by commas, or * for every user.",
            ),
            click.option(
                "--min-in-sync-replicas",
                type=int,
                help="Replicas that acks=all needs. A standalone broker has 1.",
            ),
        ]
    ):
        option(command)
    return command


def _explicit_settings(definition: dict[str, Any]) -> dict[str, Any]:
    """Return the options that were given, as arguments of ``Client.create_topic``."""
    settings = {name: value for name, value in definition.items() if value is not None}
    for name in settings.keys() & {"read_acl", "write_acl"}:
        settings[name] = option_types.split_names(settings[name])
    if "cleanup_policy" in settings:
        settings["cleanup_policy"] = ",".join(option_types.split_names(settings["cleanup_policy"]))
    return settings


async def _define_topic(
    client: Client, name: str, settings: dict[str, Any], intent: Intent
) -> TopicDefinition:
    """Create or alter a topic, with advice for a negative retention."""
    try:
        return await define_topic(client, name, settings, intent)
    except InvalidRequest as error:
        for setting in ("retention_hours", "retention_bytes"):
            if f"{setting} is negative" in error.message:
                error.message += (
                    f"; for no limit, pass 0, and leave the broker's log_{setting} unset"
                )
        raise


def _report_effects(old: TopicDefinition, new: TopicDefinition) -> None:
    """Print the effects of a change that its options do not show."""
    if new.partitions > old.partitions:
        print_message(
            f"{new.topic} grows from {old.partitions} to {new.partitions} partitions, "
            "so keys can move to other partitions"
        )
    before, after = (
        Policy(auth_policy=item.auth_policy, read_acl=item.read_acl, write_acl=item.write_acl)
        for item in (old, new)
    )
    if after.auth_policy != before.auth_policy and grants_more(after, before):
        print_message(
            f'warning: ACCESS WIDENS: with the policy {after.auth_policy}, "{new.topic}" admits '
            f"readers or writers that its earlier policy {before.auth_policy} denied"
        )


@topic.command()
@click.argument("name", required=False)
@_definition_options
@click.option(
    "--from",
    "file",
    help="Create all topics listed in this file, which `inspect-db bootstrap-plan` wrote.",
)
@excludes("NAME", "--from")
@target_options
@json_option
def create(
    name: str | None, file: str | None, target: Target, as_json: bool, **definition: Any
) -> None:
    """Create a topic, or all topics listed in a file.

    \b
    Examples:
      cursus topic create bills --partitions 3 --retention-hours 7d
      cursus topic create --from expected.json

    The command never changes a topic, and fails if NAME exists. With --from, a topic may exist if
    it has the settings that the file mentions. Otherwise, the command creates the other topics,
    and then fails.
    """
    if name is None and file is None:
        raise click.UsageError("pass a name or --from FILE")
    settings = _explicit_settings(definition)
    if file is not None and settings:
        option = f"--{next(iter(settings)).replace('_', '-')}"
        raise click.UsageError(
            f"--from and {option} cannot be used together; edit the file instead"
        )

    async def work(client: Client) -> int:
        if name is None:
            return await _create_from_file(client, str(file), as_json)
        if await find_topic(client, name):
            raise click.ClickException(f"{name} exists; change it with: cursus topic alter")
        created = await _define_topic(client, name, settings, "create")
        print_change(created, as_json, describe_definition("Created", created))
        return 0

    run_with_client(target, work)


async def _create_from_file(client: Client, file: str, as_json: bool) -> int:
    """Create the topics of an ``expected.json``, check those that exist, and return the status."""
    topics, conflicts = [], []
    for item, given in read_file(file, decode_topics):
        try:
            new = await _create_expected(client, item, given)
        except Conflict as error:
            conflicts.append(error)
            continue
        if new.auth_policy != "acl" and (new.read_acl or new.write_acl):
            print_message(
                f"warning: {new.topic} has the policy {new.auth_policy}, which ignores its "
                f"access lists; to apply them: cursus topic alter {new.topic} --auth-policy acl"
            )
        topics.append(new)
    print_change(topics, as_json, *(describe_definition("Set up", item) for item in topics))
    for conflict in conflicts:
        print_message(f"error: {conflict}")
    return EXIT_REFUSED if conflicts else 0


async def _create_expected(
    client: Client, item: ExpectedTopic, given: Mapping[str, Any]
) -> TopicDefinition:
    """Create a topic with all expected settings. One that exists needs only the ``given`` ones."""
    # The file can have the definition of a stored topic whose policy ignores its lists.
    try:
        return await define_topic(client, item.topic, item.definition(), "create", stored=True)
    except Conflict as error:
        if error.code != "topic_exists":
            raise
    return await define_topic(client, item.topic, given, "create", stored=True)


@topic.command()
@_name_argument
@_definition_options
# Scripts pass --yes to every command that changes a topic. This one has nothing to confirm.
@click.option("--yes", is_flag=True, hidden=True, expose_value=False)
@target_options
@json_option
def alter(name: str, target: Target, as_json: bool, **definition: Any) -> None:
    """Change the definition of a topic.

    Omitted options keep their values.

    \b
    Example:
      cursus topic alter bills --partitions 6
    """

    async def work(client: Client) -> None:
        old = await client.topic(name)
        new = await _define_topic(client, name, _explicit_settings(definition), "alter")
        _report_effects(old, new)
        verb = "Changed nothing in" if new == old else "Changed"
        print_change(new, as_json, describe_definition(verb, new))

    run_with_client(target, work)


@topic.command("list")
@target_options
@json_option
def list_(target: Target, as_json: bool) -> None:
    """Print the names of all topics.

    \b
    Example:
      cursus topic list
    """

    async def work(client: Client) -> None:
        print_result(await client.topics(), as_json)

    run_with_client(target, work)


@topic.command()
@_name_argument
@target_options
@json_option
def describe(name: str, target: Target, as_json: bool) -> None:
    """Print the definition and offsets of a topic.

    \b
    Example:
      cursus topic describe bills
    """

    async def work(client: Client) -> None:
        definition = await client.topic(name)
        try:
            offsets = await client.offsets(name)
        except PermissionDenied:
            print_message(f"the offsets are not shown, because this client may not read {name}")
            offsets = []
        if as_json:
            print_result({"definition": definition, "partitions": offsets}, as_json=True)
            return
        shown = explain_settings(definition) if sys.stdout.isatty() else definition
        print_result(shown, as_json=False)
        print_result(offsets, as_json=False)
        if offsets:
            confirm_on_terminal("leo is the log end offset, and hwm is the high watermark.")

    run_with_client(target, work)


def _require_confirmation(name: str, consequence: str) -> None:
    """Ask the user to type the name of the topic. Scripts must use --yes."""
    print_message(consequence)
    if sys.stdin is None or not sys.stdin.isatty():
        raise click.UsageError("this cannot be undone; add --yes to confirm")
    with interruptible_prompt():
        if click.prompt("Type the name of the topic to continue", err=True) != name:
            raise click.ClickException("the names differ; nothing was done")


async def _count_content(client: Client, name: str) -> Content:
    """Find what is deleted together with a topic."""
    try:
        records = 0
        for item in await client.offsets(name):
            count, _ = await count_records(client, name, item.partition, 0)
            records += item.latest - item.earliest if count is None else count
    except PermissionDenied:
        # Without the right to read, the high watermarks still give an upper bound.
        records = sum(item.hwm for item in (await client.describe(name)).partitions)
    return Content(records, *await _find_groups(client, name))


async def _find_groups(client: Client, name: str) -> tuple[list[str], list[str]]:
    """Return the groups that read a topic by its name, and those that read it through a pattern."""
    statuses = await fetch_groups(client, await client.groups())
    topics = {status.group_name: status.topic_name for status in statuses}
    groups = [group for group, subscription in topics.items() if topic_matches(subscription, name)]
    return (
        [group for group in groups if topics[group] == name],
        [group for group in groups if topics[group] != name],
    )


async def _confirm_removal(client: Client, name: str, yes: bool) -> Content:
    """Ask unless ``yes`` is set. Return the content afterwards, because producers do not wait."""
    if not yes:
        content = await _count_content(client, name)
        _require_confirmation(name, describe_removal(f"Topic {name} will lose", content))
    return await _count_content(client, name)


def _print_removal(result: Deleted | Truncated, as_json: bool, sentence: str) -> None:
    print_change(result, as_json, sentence)
    if result.cleanup_pending:
        confirm_on_terminal("warning: the broker has not finished the cleanup; see its log")


async def _confirm_leftover_groups(client: Client, name: str) -> bool:
    """Return whether groups of a missing topic remain, and ask if other topics are affected.

    The offsets in a missing topic are of no use, so their deletion needs no confirmation. But the
    broker deletes a group with a pattern as a whole.
    """
    groups, pattern_groups = await _find_groups(client, name)
    if pattern_groups:
        consequence = (
            f"{name} does not exist. If the groups {', '.join(pattern_groups)} have offsets "
            "in it, they will be gone with their offsets in all topics"
        )
        _require_confirmation(name, consequence)
    return bool(groups or pattern_groups)


@topic.command()
@_name_argument
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@target_options
@json_option
def delete(name: str, yes: bool, target: Target, as_json: bool) -> None:
    """Delete a topic with its records and groups.

    The command asks you to type the name of the topic. In a script, pass --yes.

    \b
    Example:
      cursus topic delete bills

    If the topic is already gone, the command deletes the groups that it has left behind. Such
    groups prevent you from creating a topic with the same name.
    """

    async def work(client: Client) -> None:
        try:
            content = await _confirm_removal(client, name, yes)
        except NotFound:
            if not (yes or await _confirm_leftover_groups(client, name)):
                raise
            sentence = f"Deleted what was left of topic {name}."
        else:
            sentence = describe_removal(f"Deleted topic {name} with", content)
        _print_removal(await client.delete_topic(name), as_json, sentence)

    run_with_client(target, work)


@topic.command()
@_name_argument
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@target_options
@json_option
def truncate(name: str, yes: bool, target: Target, as_json: bool) -> None:
    """Delete all records and groups of a topic, but keep the topic.

    The command asks you to type the name of the topic. In a script, pass --yes.

    \b
    Example:
      cursus topic truncate bills
    """

    async def work(client: Client) -> None:
        revision = (await client.topic(name)).revision
        content = await _confirm_removal(client, name, yes)
        sentence = describe_removal(f"Truncated topic {name}, which deleted", content)
        _print_removal(await client.truncate_topic(name, revision), as_json, sentence)

    run_with_client(target, work)
