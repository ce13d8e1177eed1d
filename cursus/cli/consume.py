"""``cursus consume``: print the records of a topic."""

import asyncio
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, Literal

import click

from cursus.cli.completion import complete_topic_names
from cursus.cli.help_layout import Command
from cursus.cli.option_types import unescape
from cursus.cli.output import (
    escape_for_terminal,
    escape_json_for_terminal,
    print_message,
    require_reader,
    warn_no_effect,
    write_stdout,
)
from cursus.cli.record_counts import find_start_of_last_records
from cursus.cli.signals import cancel_on_signals, killable_blocking_call
from cursus.cli.target import (
    Target,
    format_connection_options,
    partitions_option,
    run_with_client,
    target_options,
)
from cursus.cli.times import (
    EXPECTED_TIME,
    describe_replay,
    fetch_offsets_since,
    parse_time,
    warn_if_offset_looks_like_time,
)
from cursus.cli.typos import open_consumer
from cursus.console.shell import quote
lazy from cursus.client import Client, Consumer, Record
lazy from cursus.client.consumer.warnings import describe_other_members
lazy from cursus.formats.recovery.jsonl import RecordLine, encode, to_json_data

_FIELDS: Final = (
    "topic",
    "partition",
    "offset",
    "key",
    "value",
    "event_type",
    "schema_version",
    "aggregate_version",
    "metadata",
)
#: An escaped character, or something that looks like a field. Braces of JSON do not.
_FIELD: Final = re.compile(r"\\[\\{]|\{( *[A-Za-z_][\w.]* *(?:[:!][^{}\"]*)?)\}")
_START: Final = re.compile(r"earliest|latest|-?\d{1,4000}")
_COMMIT_INTERVAL_SECONDS: Final = 5.0
_READER_CHECK_SECONDS: Final = 0.25


def make_formatter(jsonl: bool, template: str | None) -> Callable[[Record], bytes]:
    """Return the function that formats one record for stdout."""
    terminal = sys.stdout.isatty()
    if jsonl and terminal:
        return lambda record: escape_json_for_terminal(_encode_json_line(record)[:-1]) + b"\n"
    if jsonl:
        return _encode_json_line
    if template is None and not terminal:
        return lambda record: record.value + b"\n"
    fields, trailing_text = _parse_template("{value}\n" if template is None else template)

    def format_record(record: Record) -> bytes:
        parts: list[bytes] = []
        for leading_text, name in fields:
            value = getattr(record, name)
            if not isinstance(value, bytes):
                value = str(value).encode("utf-8", "surrogateescape")
            if terminal:
                value = escape_for_terminal(value, is_payload=name == "value")
            parts += leading_text, value
        return b"".join(parts) + trailing_text

    return format_record


def _parse_template(template: str) -> tuple[list[tuple[bytes, str]], bytes]:
    """Return each field of a template with the text before it, and the text after the last."""
    fields, position = [], 0
    for match in _FIELD.finditer(template):
        if match[1] is None:  # an escaped character
            continue
        if match[1] not in _FIELDS:
            print_message(
                f"warning: --format has no field {match[0]}, so it is printed as text; "
                f"the fields are {', '.join(_FIELDS)}"
            )
            continue
        fields.append((unescape(template[position : match.start()]), match[1]))
        position = match.end()
    return fields, unescape(template[position:])


def _encode_json_line(record: Record) -> bytes:
    return encode(
        RecordLine(
            to_json_data(record.value),
            record.topic,
            record.partition,
            record.offset,
            to_json_data(record.key),
            to_json_data(record.event_type.encode("utf-8", "surrogateescape")),
            record.schema_version,
            record.aggregate_version,
            to_json_data(record.metadata),
        )
    )


async def resolve_start_offsets(
    client: Client, topic: str, start: str, partitions: Sequence[int], committed_only: bool
) -> Mapping[int, int]:
    """Return the offset at which to start reading each partition.

    ``start`` is ``earliest``, ``latest``, an offset, ``-N`` for the last N records, or a time.
    """
    if since := parse_time(start):
        return await fetch_offsets_since(client, topic, since, partitions)
    logs = [
        log for log in await client.offsets(topic) if log.partition in partitions or not partitions
    ]
    if start in {"earliest", "latest"}:
        return {log.partition: getattr(log, start) for log in logs}
    if start.startswith("-"):
        return await find_start_of_last_records(client, topic, logs, -int(start), committed_only)
    warn_if_offset_looks_like_time("--from", start, (log.latest for log in logs))
    return {log.partition: int(start) for log in logs}


async def _choose_group_start(
    client: Client, topic: str, group: str, start: str | None
) -> Literal["earliest", "latest"]:
    """Return the consumer's ``start`` for a group, and warn if ``--from`` has no effect.

    ``--from`` applies only to a new group, and only as ``earliest`` or ``latest``. In all other
    cases the result is the default, ``earliest``, and committed offsets take precedence over it.
    """
    if start is None:
        return "earliest"
    if start in {"earliest", "latest"}:
        if group not in await client.groups():
            return "latest" if start == "latest" else "earliest"
        logs = (await client.offsets(topic))[: (await client.group(group)).partition_count]
        commits = [await client.committed(group, topic, item.partition) for item in logs]
        pairs = zip(commits, logs, strict=True)
        # No warning is needed if the group already stands where ``--from`` points.
        if all(max(offset, item.earliest) == getattr(item, start) for offset, item in pairs):
            return "earliest"
    warn_no_effect(
        f"--from {start}",
        f"because group {group} continues at its committed offsets, or at the first record if it "
        "has none; `cursus offset reset` moves a group forward",
    )
    if since := parse_time(start):
        print_message(describe_replay(topic, since))
    warn_if_offset_looks_like_time("--from", start, log_ends=())
    return "earliest"


async def _wait_for_records(consumer: Consumer, max_records: int) -> Sequence[Record]:
    """Wait only while stdout has a reader. On a quiet topic, no write would notice its exit."""
    while True:
        try:
            async with asyncio.timeout(_READER_CHECK_SECONDS) as limit:
                return await consumer.get_many(max_records=max_records)
        except TimeoutError:
            if not limit.expired():
                raise
        require_reader()


@click.command(cls=Command)
@click.argument("topic", shell_complete=complete_topic_names)
@click.option(
    "--from",
    "start",
    help="First offset: earliest (the default), latest, a number, -N for the last N records "
    "of each partition, a time such as 2026-09-15T12:00:00Z or 2026-09-15 (in UTC), or the name "
    "of a nightly backup. A new group can start at earliest or latest, and commits this offset.",
)
@click.option(
    "--until",
    type=click.Choice(["end"]),
    help="Stop at the current end of the log. With --group, read only the partitions "
    "assigned to this member, and warn about the others.",
)
@click.option("--count", type=int, help="Stop after this number of records.")
@partitions_option
@click.option(
    "--group",
    help="Join this group and start at its committed offsets. A group that does not exist is "
    "created, and stays until the topic is deleted or truncated.",
)
@click.option(
    "--commit", is_flag=True, help="With --group: commit the offsets of the printed records."
)
@click.option("--jsonl", is_flag=True, help="Print one JSON object per line, with the exact bytes.")
@click.option(
    "--format",
    "template",
    help=rf"Output format, such as '{{offset}}\t{{value}}\n'. Fields: {', '.join(_FIELDS)}.",
)
@click.option(
    "--uncommitted", is_flag=True, help="Include records of unfinished and aborted transactions."
)
@target_options
def consume(
    topic: str,
    start: str | None,
    until: str | None,
    count: int | None,
    partitions: tuple[int, ...],
    group: str | None,
    commit: bool,
    jsonl: bool,
    template: str | None,
    uncommitted: bool,
    target: Target,
) -> None:
    """Print the records of a topic.

    \b
    Examples:
      cursus consume bills --until end
      cursus consume bills --from -10 --format '{key}: {value}\\n'
      cursus consume bills --from 2026-09-15T14:00+02:00 --until end
      cursus consume bills --group mail --commit
      cursus consume bills --jsonl --until end |
          cursus produce --jsonl --broker other:9000

    Without --group, the broker stores no offsets for this command. After Ctrl-C, SIGTERM or SIGHUP,
    the command leaves its group, and with --commit it commits first. An option without effect, such
    as --from latest for an existing group, only causes a warning.

    On a terminal, the command escapes control characters and shows the first 4,096 bytes of each
    value. A pipe or a file gets the exact bytes.
    """
    if commit and group is None:
        raise click.UsageError("--commit needs --group")
    if jsonl and template is not None:
        warn_no_effect("--format", "with --jsonl")
    if count is not None and count < 0:
        warn_no_effect("--count", "if it is negative")
        count = None
    if group is None and start is not None and not (_START.fullmatch(start) or parse_time(start)):
        text = f"--from is earliest, latest, an offset, -N or {EXPECTED_TIME}, not {start!r}"
        raise click.UsageError(text)
    format_record = make_formatter(jsonl, template)

    async def work(client: Client) -> int:
        initial_offsets: Literal["earliest", "latest"] | Mapping[int, int]
        if group is not None:
            initial_offsets = await _choose_group_start(client, topic, group, start)
        else:
            initial_offsets = await resolve_start_offsets(
                client, topic, start or "earliest", partitions, committed_only=not uncommitted
            )
        consumer = Consumer(
            client,
            topic,
            group=group,
            partitions=partitions or None,
            start=initial_offsets,
            until="end" if until else None,
            committed_only=not uncommitted,
            commit=_COMMIT_INTERVAL_SECONDS if commit else None,
        )
        remaining = sys.maxsize if count is None else count
        async with open_consumer(consumer):
            # With --until, the command ends by itself, and succeeds if it has written everything.
            get_many = consumer.get_many if until else partial(_wait_for_records, consumer)
            while remaining and (records := await get_many(max_records=remaining)):
                with killable_blocking_call():
                    write_stdout(b"".join(map(format_record, records)))
                remaining -= len(records)
            if until and remaining and consumer.held_by_others:
                others = describe_other_members(group, topic, consumer.held_by_others)
                print_message(
                    f"warning: the output may be incomplete, because {others}. "
                    "A killed member keeps its partitions until its session times out; "
                    f"`cursus group describe {quote(str(group))}{format_connection_options()}` "
                    "lists the members"
                )
        return 0

    run_with_client(target, lambda client: cancel_on_signals(work(client)))
