"""The output of the ``cursus`` commands: data on stdout, everything else on stderr.

On a terminal, a listing is an aligned table. In a pipe, it is tab-separated text. With ``--json``,
it is one JSON value.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Final

import click

_GAP: Final = "  "


class ReaderGoneError(Exception):
    """The program that read stdout has exited."""


def json_option(command: Any) -> Any:
    """Add the option ``--json``. Its value is passed to the command as ``as_json``."""
    return click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")(
        command
    )


def say(text: str) -> None:
    """Print a one-line message for the user on stderr."""
    from cursus.formats.display import safe_text

    click.echo(safe_text(text), err=True)


def show(value: Any, as_json: bool) -> None:
    """Print one result, or a list of results that have the same fields."""
    import msgspec

    if as_json:
        write(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")
        return
    rows = value if isinstance(value, list | tuple) else [value]
    found = [msgspec.to_builtins(row) for row in rows]
    if not found:
        return
    if isinstance(found[0], dict):
        table(list(found[0]), [list(row.values()) for row in found])
    else:
        write(b"".join(_bytes(str(row)) + b"\n" for row in found))


def table(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
    """Print a table with a heading.

    If the table has only one row and this row is too wide, print one column per line.
    """
    lines = [list(columns), *([_cell(value) for value in row] for row in rows)]
    if not sys.stdout.isatty():
        write(b"".join(_bytes("\t".join(line)) + b"\n" for line in lines))
        return
    import shutil

    from cursus.formats.display import safe_text
    from cursus.formats.terminal import display_width, padded

    lines = [[safe_text(cell) for cell in line] for line in lines]
    widths = [max(map(display_width, column)) for column in zip(*lines, strict=True)]
    width = sum(widths) + len(_GAP) * (len(widths) - 1)
    if len(rows) == 1 and width > shutil.get_terminal_size().columns:
        lines = [list(field) for field in zip(*lines, strict=True)]
        widths = [max(map(display_width, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        cells = (padded(cell, width) for cell, width in zip(line, widths, strict=True))
        click.echo(_GAP.join(cells).rstrip())


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ",".join(map(_cell, value))
    return "" if value is None else str(value)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def write(data: bytes) -> None:
    """Write exact bytes to stdout and flush them."""
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except BrokenPipeError as error:
        raise ReaderGoneError from error
