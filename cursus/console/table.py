"""Lay out a table for people. The callers have already escaped its cells."""

from collections.abc import Iterator, Sequence
from typing import Final

from cursus.console.terminal import display_width, pad_to_width

GAP: Final = "  "


def format_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the heading, a rule and the rows. Columns of integers are aligned to the right."""
    widths = measure_columns(columns, rows)
    numeric = [all(map(_is_number, values)) for values in zip(*rows, strict=True)]
    numeric = numeric or [True] * len(columns)
    for line in (columns, ["-" * width for width in widths], *rows):
        cells = (
            pad_to_width(cell, width, right=is_numeric)
            for cell, width, is_numeric in zip(line, widths, numeric, strict=True)
        )
        yield GAP.join(cells).rstrip()


def measure_columns(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the width of each column, including its heading."""
    return [max(map(display_width, values)) for values in zip(columns, *rows, strict=True)]


def sum_widths(widths: Sequence[int]) -> int:
    """Return the width of a table with these columns."""
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _is_number(text: str) -> bool:
    return not text or text.lstrip("-").isdigit()
