"""``cursus aggregate``: append and read the events and snapshots of aggregates."""

import os
import sys
from collections.abc import Callable
from typing import Any

import click

from cursus.cli.completion import complete_topic_names
from cursus.cli.help_layout import Group
from cursus.cli.option_rules import ANY_TEXT, excludes, needs
from cursus.cli.output import (
    json_option,
    print_message,
    print_result,
    print_table,
    shorten,
    write_lines,
)
from cursus.cli.target import EXIT_REFUSED, Target, run_with_client, target_options
lazy from cursus.client import Client, EventStore, History, VersionConflict
lazy from cursus.console.display import safe_text
lazy from cursus.formats.recovery.jsonl import to_json_data
lazy from cursus.wire.frame import MAX_PAYLOAD_BYTES

_VERSION = click.IntRange(1, 2**64 - 1)


@click.group(cls=Group)
def aggregate() -> None:
    """Append and read the events and snapshots of aggregates.

    An aggregate is a key of a topic that was created with --event-sourcing true. Its events have
    the versions 1, 2, 3 and so on.
    """


def _topic_and_key(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.argument("topic", shell_complete=complete_topic_names)(
        click.argument("key")(command)
    )


def _read_value(argument: str) -> bytes:
    """Return the bytes of an argument. ``-`` stands for stdin without its last line break."""
    if argument != "-":
        return os.fsencode(argument)
    data = sys.stdin.buffer.read(MAX_PAYLOAD_BYTES + 1)
    if len(data) > MAX_PAYLOAD_BYTES:
        raise click.ClickException(f"the input has more than {MAX_PAYLOAD_BYTES:,} bytes")
    return data.removesuffix(b"\n").removesuffix(b"\r")


@aggregate.command()
@_topic_and_key
@click.argument("value")
@click.option(
    "--version",
    type=_VERSION,
    metavar="N",
    help="Version of the new event. Default: the next version.",
)
@click.option("--type", "event_type", type=ANY_TEXT, default="", help="Type of the event.")
@click.option(
    "--schema-version",
    type=click.IntRange(1, 2**32 - 1),
    default=1,
    metavar="N",
    help="Version of the event's schema. Default: 1.",
)
@click.option("--metadata", type=ANY_TEXT, default="", help="Text to store with the event.")
@target_options
@json_option
def append(
    topic: str,
    key: str,
    value: str,
    version: int | None,
    event_type: str,
    schema_version: int,
    metadata: str,
    target: Target,
    as_json: bool,
) -> None:
    """Append one event to an aggregate.

    With - as VALUE, the event is read from stdin.

    \b
    Examples:
      cursus aggregate append accounts alice '{"cents":500}' --version 1
      cursus aggregate append accounts alice --type Paid -- -20

    If another writer has appended this version first, the command appends nothing and exits with 1.
    """
    data = _read_value(value)

    async def work(client: Client) -> int:
        store = EventStore(client, topic)
        try:
            appended = await store.append(
                key,
                data,
                version=version or await store.version(key) + 1,
                event_type=event_type,
                schema_version=schema_version,
                metadata=metadata,
            )
        except VersionConflict as error:
            print_message(
                f"error: version conflict: {key} has version {error.current}, "
                f"so its next version is {error.current + 1}, not {error.version}"
            )
            return EXIT_REFUSED
        print_result(appended, as_json)
        return 0

    run_with_client(target, work)


@aggregate.command(short_help="Print the snapshot and the events of an aggregate.")
@_topic_and_key
@click.option(
    "--from", "first", type=_VERSION, default=1, metavar="N", help="First version. Default: 1."
)
@click.option("--no-snapshot", is_flag=True, help="Ignore the snapshot, and print all events.")
@target_options
@json_option
def read(
    topic: str, key: str, first: int, no_snapshot: bool, target: Target, as_json: bool
) -> None:
    """Print the newest usable snapshot of an aggregate, and the events after it.

    \b
    Example:
      cursus aggregate read accounts alice
    """

    async def work(client: Client) -> None:
        history = await EventStore(client, topic).read(key, first, snapshot=not no_snapshot)
        if as_json:
            print_result(_history_to_json(history), as_json=True)
        elif rows := _history_to_rows(history):
            print_table(["version", "kind", "type", "value"], rows)
        else:
            print_message(
                f"{key} has no events" + (f" from version {first} on" if first > 1 else "")
            )

    run_with_client(target, work)


def _history_to_json(history: History) -> dict[str, object]:
    """Return a history as JSON. Bytes become text, or Base64 if they are not UTF-8."""
    latest = history.snapshot
    snapshot = (
        None if latest is None else {"version": latest.version, "value": to_json_data(latest.value)}
    )
    events = [
        {
            "version": event.aggregate_version,
            "partition": event.partition,
            "offset": event.offset,
            "event_type": to_json_data(event.event_type.encode("utf-8", "surrogateescape")),
            "schema_version": event.schema_version,
            "metadata": to_json_data(event.metadata),
            "value": to_json_data(event.value),
        }
        for event in history.events
    ]
    return {"snapshot": snapshot, "events": events}


def _history_to_rows(history: History) -> list[list[object]]:
    """Return one row for each line. Values are escaped, because they can contain line breaks."""

    def format_value(value: bytes, *, is_payload: bool = True) -> str:
        if sys.stdout.isatty():
            return shorten(value, is_payload=is_payload)  # a table on a terminal escapes its cells
        return safe_text(value.decode("utf-8", "surrogateescape"))

    rows: list[list[object]] = []
    if history.snapshot is not None:
        rows.append(
            [history.snapshot.version, "snapshot", "", format_value(history.snapshot.value)]
        )
    for event in history.events:
        event_type = format_value(
            event.event_type.encode("utf-8", "surrogateescape"), is_payload=False
        )
        rows.append([event.aggregate_version, "event", event_type, format_value(event.value)])
    return rows


@aggregate.command(short_help="Print the version of an aggregate.")
@_topic_and_key
@target_options
def version(topic: str, key: str, target: Target) -> None:
    """Print the version of an aggregate's last event, or 0 if it has no events.

    \b
    Example:
      cursus aggregate version accounts alice
    """

    async def work(client: Client) -> None:
        print_result(await EventStore(client, topic).version(key), as_json=False)

    run_with_client(target, work)


@aggregate.command(short_help="Print or save the snapshot of an aggregate.")
@_topic_and_key
@click.argument("value", required=False)
@click.option(
    "--version",
    type=_VERSION,
    metavar="N",
    help="With VALUE: the version of the last event in the snapshot.",
)
@needs("VALUE", "--version", reason="to save a snapshot")
@needs("--version", "VALUE", reason="to save a snapshot")
@excludes("VALUE", "--json", advice="saving a snapshot prints nothing")
@target_options
@json_option
def snapshot(
    topic: str, key: str, value: str | None, version: int | None, target: Target, as_json: bool
) -> None:
    """Print the newest snapshot of an aggregate, or replace it with VALUE.

    With - as VALUE, the snapshot is read from stdin.

    \b
    Examples:
      cursus aggregate snapshot accounts alice '{"cents":500}' --version 1
      cursus aggregate snapshot accounts alice --json

    The exit code is 1 if there is no snapshot to print.
    """
    data = None if value is None else _read_value(value)

    async def work(client: Client) -> int:
        store = EventStore(client, topic)
        if data is not None and version is not None:
            await store.save_snapshot(key, data, version=version)
            return 0
        latest = await store.snapshot(key)
        if latest is None:
            print_message(f"error: {key} has no snapshot")
            return EXIT_REFUSED
        if as_json:
            print_result({"version": latest.version, "value": latest.value.decode()}, as_json=True)
        else:
            print_message(f"version {latest.version}")
            write_lines([latest.value], is_payload=True)
        return 0

    run_with_client(target, work)
