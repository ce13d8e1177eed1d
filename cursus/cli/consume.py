"""``cursus consume``: print the records of a topic."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import click

from cursus.cli.completion import topic_names
from cursus.cli.output import write
from cursus.cli.target import Target, partitions_option, run, target_options

if TYPE_CHECKING:
    from cursus.client import Client, Record

_FIELD: Final = re.compile(r"\{(topic|partition|offset|key|value)\}")


def formatter(jsonl: bool, template: str | None) -> Callable[[Record], bytes]:
    """Return the function that formats one record."""
    if jsonl:
        return _json_line
    if template is None:
        return lambda record: record.value + b"\n"
    pieces = _FIELD.split(template.replace("\\n", "\n").replace("\\t", "\t"))

    def formatted(record: Record) -> bytes:
        found = []
        for at, piece in enumerate(pieces):
            value = getattr(record, piece) if at % 2 else piece
            found.append(value if isinstance(value, bytes) else str(value).encode())
        return b"".join(found)

    return formatted


def _json_line(record: Record) -> bytes:
    from cursus.formats.record_lines import RecordLine, data, encode

    return encode(
        RecordLine(
            data(record.value),
            record.topic,
            record.partition,
            record.offset,
            data(record.key),
            data(record.event_type.encode("utf-8", "surrogateescape")),
            record.schema_version,
            record.aggregate_version,
            data(record.metadata),
        )
    )


async def start_offsets(client: Client, topic: str, start: str) -> Mapping[int, int]:
    """Return the offset at which to start reading each partition.

    ``start`` is ``earliest``, ``latest``, an offset, or ``-N`` for the last N records.
    """
    if start not in {"earliest", "latest"} and re.fullmatch(r"-?\d+", start) is None:
        text = f"--from is earliest, latest, an offset or -N, not {start!r}; records have no time"
        raise click.UsageError(text)
    found = {}
    for item in await client.offsets(topic):
        if start in {"earliest", "latest"}:
            found[item.partition] = getattr(item, start)
        elif start.startswith("-"):
            found[item.partition] = max(item.earliest, item.latest + int(start))
        else:
            found[item.partition] = int(start)
    return found


@click.command()
@click.argument("topic", shell_complete=topic_names)
@click.option(
    "--from",
    "start",
    default="earliest",
    help="First offset: earliest, latest, a number, or -N for the last N records.",
)
@click.option("--until", type=click.Choice(["end"]), help="Stop at the current end of the log.")
@click.option("--count", type=int, help="Stop after this number of records.")
@partitions_option
@click.option("--group", help="Join this group and start at its committed offsets.")
@click.option(
    "--commit", is_flag=True, help="With --group: commit the offsets of the printed records."
)
@click.option("--jsonl", is_flag=True, help="Print one JSON object per line, with the exact bytes.")
@click.option("--format", "template", help=r"Output format, such as '{offset} {key} {value}\n'.")
@click.option(
    "--uncommitted", is_flag=True, help="Include records of unfinished and aborted transactions."
)
@target_options
def consume(
    topic: str,
    start: str,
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

    Without --group, the broker stores no offsets for this command.

    \b
        cursus consume bills --until end
        cursus consume bills --from -10 --format '{key}: {value}\\n'
        cursus consume bills --jsonl --until end | cursus produce --jsonl --broker other:9000
    """
    if commit and group is None:
        raise click.UsageError("--commit needs --group")
    shown = formatter(jsonl, template)

    async def work(client: Client) -> None:
        from cursus.client import Consumer

        consumer = Consumer(
            client,
            topic,
            group=group,
            partitions=partitions or None,
            start="earliest" if group else await start_offsets(client, topic, start),
            until="end" if until else None,
            committed_only=not uncommitted,
            commit=5.0 if commit else None,
        )
        left = -1 if count is None else count
        async with consumer:
            while left and (page := await consumer.page()) is not None:
                found = []
                for record in page:
                    found.append(shown(record))
                    left -= 1
                    if not left:
                        break
                write(b"".join(found))

    run(target, work)
