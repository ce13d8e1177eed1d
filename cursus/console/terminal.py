"""Format text for a terminal: measure, wrap and shorten it, and combine numbers with nouns."""

import math
from collections.abc import Iterable, Iterator
from typing import IO, Final
lazy import shutil

lazy from rich.cells import cell_len

from cursus.console.shell import split_keeping_commands

#: The columns and rows of a small terminal.
_COLUMNS: Final = 80
_ROWS: Final = 24
#: Maximum length of a line of text. Longer lines are hard to read.
MAX_LINE_LENGTH: Final = 100
_SIZE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")


class Command(str):
    """A line that people copy, so it must not be wrapped."""

    __slots__ = ()


def display_width(text: str) -> int:
    """Return the number of columns that ``text`` needs on a terminal."""
    return len(text) if text.isascii() else cell_len(text)  # ASCII need not load Rich


def pad_to_width(text: str, width: int, *, right: bool = False) -> str:
    """Pad ``text`` with spaces to ``width`` columns. With ``right``, align it to the right."""
    space = " " * (width - display_width(text))
    return space + text if right else text + space


def shorten_to_width(text: str, width: int) -> str:
    """Shorten ``text`` to ``width`` columns. An ellipsis replaces the middle."""
    if display_width(text) <= width:
        return text
    head, tail = width // 2, len(text) - (width - 1) // 2
    while display_width(short := f"{text[:head]}…{text[tail:]}") > width:
        head, tail = head - 1, tail + 1
    return short


def wrap_line(line: str, width: int) -> Iterator[str]:
    """Wrap ``line`` at ``width`` columns. Continuation lines are indented by two more spaces.

    Words and commands are never broken, so that they can be copied. A line with a very long one can
    exceed ``width``.
    """
    if display_width(line) <= width:
        yield line
        return
    text = line.lstrip(" ")
    indent = " " * (len(line) - len(text))
    first, *words = split_keeping_commands(text)
    piece = indent + first
    for word in words:
        if display_width(piece) + 1 + display_width(word) > width:
            yield piece.rstrip()
            piece = f"{indent}  {word}"
        else:
            piece += f" {word}"
    yield piece


def terminal_width(stream: IO[str] | None) -> int | None:
    """The width of a terminal in columns, or ``None`` for a pipe, a file or a closed stream."""
    if stream is None or not stream.isatty():
        return None
    return shutil.get_terminal_size().columns


def wrap_for_terminal(text: str, stream: IO[str] | None) -> str:
    """Wrap each line of ``text`` if ``stream`` is a terminal. A pipe gets whole lines."""
    width = terminal_width(stream)
    if width is None:
        return text
    width = min(width, MAX_LINE_LENGTH)
    return "\n".join(piece for line in text.split("\n") for piece in wrap_line(line, width))


def fits_one_screen(lines: Iterable[str]) -> bool:
    """Does a small terminal show all wrapped lines, and the prompt after them?"""
    rows = 0
    for line in lines:
        pieces = [line] if isinstance(line, Command) else wrap_line(line, _COLUMNS)
        for piece in pieces:
            # The terminal breaks a command, and a word that is too long, at its edge.
            rows += max(1, math.ceil(display_width(piece) / _COLUMNS))
    return rows < _ROWS


def format_quantity(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun, for example ``1 byte`` or ``2 bytes``.

    ``plural`` is needed only if the plural is not the noun with an added "s".
    """
    if number != 1:
        noun = plural or f"{noun}s"
    return f"{number:,} {noun}"


def format_duration(seconds: float, *, short: bool = False, min_count: int = 2) -> str:
    """Round a duration down to the largest unit of which it has ``min_count``.

    Examples are ``86 seconds`` and ``2 hours``, or ``86 s`` and ``2 h`` if it is to be ``short``.
    """
    units = ((86_400, "day", "days"), (3600, "hour", "h"), (60, "minute", "min"))
    fitting = (unit for unit in units if seconds >= min_count * unit[0])
    length, noun, symbol = next(fitting, (1, "second", "s"))
    count = int(seconds // length)
    if short:
        return f"{count:,} {symbol}"
    return format_quantity(count, noun) if count > 0 else "less than a second"


def format_size(size: int, unit: str | None = None) -> str:
    """Format a number of bytes with three digits at most, as in ``3.2 MiB`` or ``140 GiB``.

    A message that compares sizes passes one ``unit`` for all, so that rounding hides no difference.
    """
    if unit is not None:
        return f"{size / 1024 ** _SIZE_UNITS.index(unit):,.1f} {unit}"
    if size < 1024:
        return f"{size:,} B"
    scaled, power = size / 1024, 1
    while scaled >= 999.5 and power + 1 < len(_SIZE_UNITS):
        scaled, power = scaled / 1024, power + 1
    return f"{scaled:.{1 if scaled < 99.95 else 0}f} {_SIZE_UNITS[power]}"


def format_range(noun: str, first: int, last: int) -> str:
    """Return a range with its noun, for example ``offset 3`` or ``offsets 3 to 7``."""
    return f"{noun} {first}" if first == last else f"{noun}s {first} to {last}"
