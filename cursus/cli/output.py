"""The output of the ``cursus`` commands: data on stdout, everything else on stderr.

On a terminal, a listing is an aligned table. In a pipe, it is tab-separated text. With ``--json``,
it is one JSON value. A terminal gets data escaped and shortened, and a pipe gets the exact bytes.
A command that changes something tells a terminal in a sentence what it did.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final
lazy import json
lazy import logging
lazy import select
lazy import shutil

import click
lazy import msgspec

lazy from cursus.console.display import (
    drop_split_character,
    keep_mark,
    mark_payload,
    safe_line,
    safe_text,
)
lazy from cursus.console.progress_bar import hide_progress_bar
lazy from cursus.console.table import GAP, format_table, measure_columns, sum_widths
lazy from cursus.console.terminal import wrap_for_terminal

#: A terminal gets at most this many bytes of one value.
_SHOWN_BYTES: Final = 4096
#: The last line of a command that has only printed its plan.
ONLY_PLANNED: Final = (
    "Nothing was changed. To apply this plan, run the command again with --execute."
)


class ReaderGoneError(Exception):
    """The program that read stdout has exited."""


def json_option(command: Any) -> Any:
    """Add the option ``--json``. Its value is passed to the command as ``as_json``."""
    return click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")(
        command
    )


def print_message(text: str) -> None:
    """Print a message for the user on stderr."""
    print_wrapped(safe_text(text), err=True)


def print_error(text: str, *items: str) -> None:
    """Print an error, and below it a line for each of the ``items``."""
    print_message(f"error: {text}")
    for item in items:
        print_message(f"- {item}")


def print_sentences(lines: Iterable[str]) -> None:
    """Print text for the user on stdout. Each line is escaped, and keeps its indentation."""
    for line in lines:
        print_wrapped(safe_line(line))


def print_wrapped(text: str, *, err: bool = False) -> None:
    """Print text that is already escaped. A terminal gets it wrapped, except for commands."""
    hide_progress_bar()
    click.echo(wrap_for_terminal(text, sys.stderr if err else sys.stdout), err=err)


def confirm_on_terminal(sentence: str) -> None:
    """Say what a command did, but only to a person. In a script, success stays silent."""
    if sys.stdout.isatty():
        print_message(sentence)


def print_change(value: Any, as_json: bool, *sentences: str) -> None:
    """Print the result of a change: ``sentences`` on a terminal, and ``value`` for a program."""
    if as_json or not sys.stdout.isatty():
        print_result(value, as_json)
    else:
        print_sentences(sentences)


@contextmanager
def print_client_warnings() -> Iterator[None]:
    """Print the warnings of the client library like other messages.

    A warning that ends with advice for Python programs also has that text in ``python_advice``.
    """

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            text = record.getMessage().removesuffix(getattr(record, "python_advice", ""))
            print_message(f"warning: {text}")

    log, handler = logging.getLogger("cursus.client"), Handler(logging.WARNING)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)


def shorten(value: bytes, *, is_payload: bool = False) -> str:
    """Return as much of a value as a terminal should get. The result is not escaped yet."""
    text = value[:_SHOWN_BYTES].decode("utf-8", "surrogateescape")
    if len(value) > _SHOWN_BYTES:
        text = drop_split_character(text)
        text += f"… ({len(value):,} bytes; a pipe or a file gets all of them)"
    return keep_mark(mark_payload(value), text) if is_payload else text


def escape_for_terminal(value: bytes, *, is_payload: bool = False) -> bytes:
    """Shorten a value, and escape everything in it that could control a terminal."""
    return safe_text(shorten(value, is_payload=is_payload)).encode()


def escape_json_for_terminal(line: bytes) -> bytes:
    """Like :func:`escape_for_terminal`, for one line of JSON and with the escapes of JSON."""
    text = shorten(line)
    if not text.isprintable():
        text = "".join(
            character if character.isprintable() else json.dumps(character)[1:-1]
            for character in text
        )
    return text.encode()


def print_result(value: Any, as_json: bool) -> None:
    """Print one result, or a list of results that have the same fields."""
    if as_json:
        text = msgspec.json.format(msgspec.json.encode(value), indent=2)
        if sys.stdout.isatty():
            text = b"\n".join(map(escape_json_for_terminal, text.split(b"\n")))
        write_stdout(text + b"\n")
        return
    rows = value if isinstance(value, list | tuple) else [value]
    builtins = [msgspec.to_builtins(row) for row in rows]
    if not builtins:
        return
    if isinstance(builtins[0], dict):
        print_table(list(builtins[0]), [list(row.values()) for row in builtins])
    else:
        write_lines([_encode_text(str(row)) for row in builtins])


def write_lines(values: Sequence[bytes], *, is_payload: bool = False) -> None:
    """Print each value and a line feed."""
    if sys.stdout.isatty():
        values = [escape_for_terminal(value, is_payload=is_payload) for value in values]
    write_stdout(b"".join(value + b"\n" for value in values))


def print_table(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
    """Print a table with a heading.

    If the table has only one row and this row is too wide, print one column per line.
    """
    lines = [list(columns), *([_format_cell(value) for value in row] for row in rows)]
    if not sys.stdout.isatty():
        write_stdout(b"".join(_encode_text("\t".join(line)) + b"\n" for line in lines))
        return
    names, *cells = ([safe_text(cell) for cell in line] for line in lines)
    width = sum_widths(measure_columns(names, cells))
    if len(cells) == 1 and width > shutil.get_terminal_size().columns:
        name_width = max(map(len, names))
        for name, cell in zip(names, cells[0], strict=True):
            click.echo(f"{name:<{name_width}}{GAP}{cell}".rstrip())
    else:
        click.echo("\n".join(format_table(names, cells)))


def _format_cell(value: Any) -> str:
    if isinstance(value, str):  # ``str`` would remove the mark of a payload
        return value
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ",".join(map(_format_cell, value))
    return "" if value is None else str(value)


def _encode_text(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def discard_stdout() -> None:
    """Prevent an error when the interpreter flushes a broken stdout at exit."""
    sink = os.open(os.devnull, os.O_WRONLY)
    os.dup2(sink, 1)
    os.close(sink)


def require_reader() -> None:
    """Raise :class:`ReaderGoneError` if nobody reads stdout any more. Nothing is written."""
    poller = select.poll()
    with suppress(ValueError):  # a file in memory has no descriptor
        poller.register(sys.stdout, select.POLLOUT)
    if any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0)):
        raise ReaderGoneError


def write_stdout(data: bytes) -> None:
    """Write exact bytes to stdout and flush them."""
    try:
        sys.stdout.flush()
        rest = memoryview(data)
        while rest:  # with PYTHONUNBUFFERED, a signal can end a write after a part
            rest = rest[sys.stdout.buffer.write(rest) :]
        sys.stdout.buffer.flush()
    except BrokenPipeError as error:
        raise ReaderGoneError from error
