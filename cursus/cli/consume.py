"""``cursus consume``: print the records of a topic."""

import asyncio
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, Literal

import click

from cursus.cli.completion import complete_topic_names
from cursus.cli.help_layout import Command
from cursus.cli.option_rules import ANY_TEXT, excludes, needs
from cursus.cli.option_types import unescape
from cursus.cli.output import (
    escape_for_terminal,
    escape_json_for_terminal,
    print_message,
    require_reader,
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
    guess_time,
    parse_time,
)
from cursus.cli.typos import open_consumer
from cursus.console.shell import quote
lazy from cursus.client import Client, Consumer, PartitionOffsets, Record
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
            raise click.UsageError(
                f"--format has no field {match[0]}; the fields are {', '.join(_FIELDS)}. "
                r"To print a brace, write \{"
            )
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
    client: Client,
    topic: str,
    start: str,
    partitions: Sequence[int],
    *,
    committed_only: bool,
    until_end: bool,
) -> Mapping[int, int]:
    """Return the offset at which to start reading each partition.

    ``start`` is ``earliest``, ``latest``, an offset, ``-N`` for the last N records, or a time.
    """
    logs = [
        log for log in await client.offsets(topic) if log.partition in partitions or not partitions
    ]
    if others := sorted({*partitions} - {log.partition for log in logs}):
        raise click.ClickException(f"--partition {others[0]}: {topic} has no such partition")
    if since := parse_time(start):
        return await fetch_offsets_since(client, topic, since, partitions)
    if start in {"earliest", "latest"}:
        return {log.partition: getattr(log, start) for log in logs}
    if start.startswith("-"):
        return await find_start_of_last_records(client, topic, logs, -int(start), committed_only)
    return _start_at_offset(topic, start, logs, until_end)


def _start_at_offset(
    topic: str, start: str, logs: Sequence[PartitionOffsets], until_end: bool
) -> Mapping[int, int]:
    """Refuse an offset beyond the end of a log, because the command would skip its next records.

    A command that stops at the end reads no such records, so it only leaves out the shorter logs.
    """
    offset = int(start)
    too_short = [log for log in logs if log.latest < offset]
    offsets = {log.partition: offset for log in logs if log.latest >= offset}
    if not too_short or (until_end and offsets):
        return offsets
    log = max(too_short, key=attrgetter("latest"))
    if offsets:
        advice = "Choose partitions with --partition, or add --until end"
    elif time := guess_time(start):
        advice = f"If you mean a time, write --from {time}"
    else:
        advice = "To wait for new records, write --from latest"
    raise click.ClickException(
        f"--from {start} is beyond the end of {topic} partition {log.partition}, "
        f"which is at offset {log.latest}. {advice}"
    )


def _check_start(topic: str, start: str, group: str | None) -> None:
    """Refuse a value of ``--from`` that is no position, or at which no group can start."""
    since = parse_time(start)
    if not (since or _START.fullmatch(start)):
        text = f"--from is earliest, latest, an offset, -N or {EXPECTED_TIME}, not {start!r}"
        raise click.UsageError(text)
    if group is None or start in {"earliest", "latest"}:
        return
    if time := since or guess_time(start):
        advice = describe_replay(topic, time)
    else:
        advice = "Leave out one of them, or move the group forward with `cursus offset reset`."
    raise click.UsageError(
        f"--from {start} and --group cannot be used together, because a group continues at its "
        f"committed offsets, and a new one starts at earliest or latest. {advice}"
    )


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
    "of a nightly backup. With --group, only earliest and latest are allowed, and say where a "
    "new group starts.",
)
@click.option(
    "--until",
    type=click.Choice(["end"]),
    help="Stop at the current end of the log. With --group, read only the partitions "
    "assigned to this member, and warn about the others. On a compacted topic, the command can "
    "also print newer records, so that no key is missing.",
)
@click.option(
    "--count", type=click.IntRange(0), metavar="N", help="Stop after this number of records."
)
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
    type=ANY_TEXT,
    help=rf"Output format, such as '{{offset}}\t{{value}}\n'. Fields: {', '.join(_FIELDS)}.",
)
@click.option(
    "--uncommitted", is_flag=True, help="Include records of unfinished and aborted transactions."
)
@needs("--commit", "--group")
@excludes("--group", "--partition", advice="the broker assigns the partitions of a group")
@excludes("--jsonl", "--format")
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
    the command leaves its group, and with --commit it commits first. A record counts as printed
    once it is in the pipe, so limit --commit with --count, and not with `head`. If the last commit
    fails, the exit code is not 0.

    On a terminal, the command escapes control characters and shows the first 4,096 bytes of each
    value. A pipe or a file gets the exact bytes.
    """
    if start is not None:
        _check_start(topic, start, group)
    format_record = make_formatter(jsonl, template)

    async def work(client: Client) -> int:
        initial_offsets: Literal["earliest", "latest"] | Mapping[int, int]
        if group is not None:
            initial_offsets = "latest" if start == "latest" else "earliest"
            if start is not None and group in await client.groups():
                print_message(f"Group {group} exists, so it continues at its committed offsets.")
        else:
            initial_offsets = await resolve_start_offsets(
                client,
                topic,
                start or "earliest",
                partitions,
                committed_only=not uncommitted,
                until_end=bool(until),
            )
        consumer = Consumer(
            client,
            topic,
            group=group,
            partitions=list(initial_offsets) if isinstance(initial_offsets, Mapping) else None,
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
            if commit:
                # A close would only warn of a failure, and after Ctrl-C it counts no last records.
                await consumer.commit()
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
