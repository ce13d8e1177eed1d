"""``cursus produce``: send lines, files or JSON lines to a topic."""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import takewhile
from operator import attrgetter
from typing import IO, TYPE_CHECKING, Final, TypeAlias

import click

from cursus.cli.completion import topic_names
from cursus.cli.output import say
from cursus.cli.target import REFUSED, UNKNOWN, Target, acks_option, run, target_options

if TYPE_CHECKING:
    from cursus.client import Client, Delivery, Extras


#: One record to send: value, key, topic, partition and optional fields.
Item: TypeAlias = "tuple[bytes, bytes, str | None, int | None, Extras | None]"
#: Each time this many records have been sent, the accepted ones are removed from memory.
_MANY: Final = 10_000


def _lines(files: list[IO[bytes]], key: bytes, separator: bytes) -> Iterator[Item]:
    for file in files:
        for line in file:
            value = line[:-1] if line.endswith(b"\n") else line
            if separator:
                found, mark, rest = value.partition(separator)
                if mark:
                    yield rest, found, None, None, None
                    continue
            yield value, key, None, None, None


def _json_lines(files: list[IO[bytes]]) -> Iterator[Item | None]:
    """The record of each line, or ``None`` for an empty line."""
    from cursus.client import Extras
    from cursus.formats.record_lines import raw, read

    for file in files:
        for found in read(file):
            if found is None:
                yield None
                continue
            extras = None
            if (
                found.event_type
                or found.schema_version
                or found.aggregate_version
                or found.metadata
            ):
                extras = Extras(
                    raw(found.event_type).decode("utf-8", "surrogateescape"),
                    found.schema_version,
                    found.aggregate_version,
                    raw(found.metadata),
                )
            yield raw(found.value), raw(found.key), found.topic, found.partition, extras


@click.command()
@click.argument("topic", required=False, shell_complete=topic_names)
@click.option(
    "-f",
    "--file",
    "files",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False),
    help="Read this file instead of standard input. Can be repeated.",
)
@click.option("--jsonl", is_flag=True, help="Read the output of `cursus consume --jsonl`.")
@click.option("--whole", is_flag=True, help="Send each file as one record.")
@click.option("--key", default="", help="Key of all records.")
@click.option(
    "--key-separator", default="", help="Text between the key and the value in each line."
)
@click.option("--partition", type=int, help="Send to this partition.")
@click.option("--by-key", is_flag=True, help="With --jsonl: use the key to select the partition.")
@acks_option
@target_options
def produce(
    topic: str | None,
    files: tuple[str, ...],
    jsonl: bool,
    whole: bool,
    key: str,
    key_separator: str,
    partition: int | None,
    by_key: bool,
    acks: str,
    target: Target,
) -> None:
    """Send each line of standard input, or of files, as a record.

    \b
        echo hello | cursus produce bills
        cursus produce --jsonl -f chosen.jsonl
        cursus produce pictures --whole -f cat.png -f dog.png

    The exit code is 1 if the broker refused records, and 3 if the outcome of some records is
    unknown. In both cases, the command prints how many records were accepted, and the line from
    which to continue.
    """
    if topic is None and not jsonl:
        raise click.UsageError("name a topic")
    with ExitStack() as stack:
        inputs: list[IO[bytes]] = [stack.enter_context(open(name, "rb")) for name in files]
        inputs = inputs or [sys.stdin.buffer]
        if whole:
            items: Iterator[Item | None] = (
                (file.read(), key.encode(), None, None, None) for file in inputs
            )
        elif jsonl:
            items = _json_lines(inputs)
        else:
            items = _lines(inputs, key.encode(), key_separator.encode())

        async def work(client: Client) -> int:
            sending = Sending(client, topic, partition, by_key, acks)
            return await sending.run(items)

        run(target, work)


class Sending:
    """Sends records, and finds the first one that was not accepted."""

    def __init__(
        self, client: Client, topic: str | None, partition: int | None, by_key: bool, acks: str
    ) -> None:
        from cursus.client import Producer

        checked = {"0": "0", "1": "1"}.get(acks, "all")
        self._producer = Producer(client, acks=checked, linger=0.005)  # type: ignore[arg-type]
        self._topic = topic
        self._partition = partition
        self._by_key = by_key
        self._sent = 0
        #: For each empty line, the number of records before it.
        self._empty_lines: list[int] = []
        #: The sent records that are still in memory. From time to time, accepted records are
        #: removed from the front of this list.
        self._open: list[Delivery] = []

    async def run(self, items: Iterator[Item | None]) -> int:
        """Send everything and return the exit code."""
        from cursus.client import CursusError, OutcomeUnknown, RecordsLost

        problem: Exception | None = None
        try:
            await self._send(items)
        except (CursusError, ValueError) as error:
            problem = error
        try:
            await self._producer.close()
        except RecordsLost as error:
            problem = error
        if problem is None:
            return 0
        accepted = self._producer.acknowledged
        unknown = problem.unknown if isinstance(problem, RecordsLost) else 0
        unknown += isinstance(problem, OutcomeUnknown)
        say(f"error: {problem}")
        next_line = self._line_after(self._sent - len(self._open) + self._accepted())
        say(
            f"{accepted} accepted, {unknown} unknown, the others not; "
            f"the first that was not accepted is line {next_line}"
        )
        return UNKNOWN if unknown else REFUSED

    async def _send(self, items: Iterator[Item | None]) -> None:
        """Send records until the input ends or a record fails."""
        put, opened = self._producer.put, self._open
        for item in items:
            if item is None:
                self._empty_lines.append(self._sent)
                continue
            value, key, topic, partition, extras = item
            topic = self._topic or topic
            if not topic:
                line = self._line_after(self._sent)
                raise ValueError(f"line {line} names no topic; name one on the command line")
            if self._partition is not None or self._by_key:
                partition = self._partition
            opened.append(await put(topic, value, key=key, partition=partition, extras=extras))
            self._sent += 1
            if self._sent % _MANY == 0:
                del opened[: self._accepted()]
                if opened and opened[0].done:
                    return

    def _line_after(self, records: int) -> int:
        """The line number of the record that follows this many records."""
        return records + bisect_right(self._empty_lines, records) + 1

    def _accepted(self) -> int:
        """Count the accepted records at the front of the list ``_open``.

        The count ends at the first record that was not accepted.
        """
        return sum(1 for _ in takewhile(attrgetter("accepted"), self._open))
