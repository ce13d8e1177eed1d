"""Encode columns of fields as rows of bytes.

Each row is one record. This module encodes the fields of many records in one step, without creating
an object for each record. Neighbouring fields with the same width in every row are copied together
as one matrix. Other fields are copied one by one.

A number that is the same in all rows is represented by one ``int``. This saves most of the work if
all records of a batch have fields of the same length.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.frames import window
from cursus.formats.segment.text_column import Bytes, Int64s, TextColumn

#: A number for each row, or one number for all rows.
Numbers: TypeAlias = int | NDArray[Any]
#: One field: the same bytes in every row, or a value for each row.
Part: TypeAlias = bytes | NDArray[Any] | TextColumn

#: Minimum width, in bytes, at which to look for evenly spaced values.
_WIDE: Final = 64


@lru_cache(256)
def repeated(value: int, count: int, kind: str = "i8") -> NDArray[Any]:
    """Return a read-only column that repeats one number, but stores it only once."""
    found: NDArray[Any] = np.ndarray((count,), kind, np.array([value], kind), strides=(0,))
    found.flags.writeable = False
    return found


def simplest(column: NDArray[Any]) -> Numbers:
    """Return a single number if all rows of a column are equal, otherwise the column.

    The column must have at least one row.
    """
    first = column[0]
    same = column.strides == (0,) or bool((column == first).all())
    return int(first) if same else column


def largest(numbers: Numbers) -> int:
    """Return the highest number."""
    return numbers if isinstance(numbers, int) else int(numbers.max())


def packed(numbers: Numbers, form: str) -> bytes | NDArray[Any]:
    """Encode numbers with the given width and byte order."""
    if isinstance(numbers, int):
        return numbers.to_bytes(int(form[2:]), "big", signed=form[1] == "i")
    return numbers.astype(form)


def join_rows(parts: Sequence[Part], count: int, before: bytes = b"") -> Bytes:
    """Return ``before``, followed by the bytes of all parts, row by row.

    There must be at least one row. The result is mutable.
    """
    groups: list[tuple[list[Part], TextColumn | None]] = []
    even: list[Part] = []
    size: Numbers = 0
    for part in parts:
        if isinstance(part, TextColumn) and not isinstance(simplest(part.length), int):
            groups.append((even, part))
            size = size + part.length
            even = []
        elif isinstance(part, bytes) and even and isinstance(even[-1], bytes):
            even[-1] += part
        else:
            even.append(part)
    if isinstance(size, int):
        return _matrix(even, count, before)
    groups.append((even, None))
    size = size + sum(_width(part) for group, _ in groups for part in group)
    end = size.cumsum() + len(before)
    found: Bytes = np.empty(int(end[-1]), np.uint8)
    found[: len(before)] = np.frombuffer(before, np.uint8)
    at = end - size
    for group, uneven in groups:
        matrix = _matrix(group, count)
        width = len(matrix) // count
        if width:
            window(found, width)[at] = matrix.view(f"V{width}")
            at = at + width
        if uneven is not None:
            _copy_values(uneven, found, at)
            at = at + uneven.length
    return found


def _matrix(parts: Sequence[Part], count: int, before: bytes = b"") -> Bytes:
    """Encode rows that all have the same width."""
    widths = [_width(part) for part in parts]
    total = sum(widths)
    found: Bytes = np.empty(len(before) + count * total, np.uint8)
    found[: len(before)] = np.frombuffer(before, np.uint8)
    if not total:
        return found
    # First write the fields that are the same in every row. Then write the other fields.
    pairs = list(zip(parts, widths, strict=True))
    row = [part if isinstance(part, bytes) else bytes(width) for part, width in pairs]
    np.ndarray((count,), f"V{total}", found, len(before))[:] = np.void(b"".join(row))
    at = len(before)
    for part, width in pairs:
        if width and not isinstance(part, bytes):
            field: NDArray[Any] = np.ndarray((count,), f"V{width}", found, at, (total,))
            if isinstance(part, TextColumn):
                field[:] = _even_values(part, width)
            else:
                field[:] = part.view(field.dtype)
        at += width
    return found


def _width(part: Part) -> int:
    if isinstance(part, bytes):
        return len(part)
    return part.dtype.itemsize if isinstance(part, np.ndarray) else int(part.length[0])


def _even_values(column: TextColumn, width: int) -> NDArray[Any]:
    """Return values of equal width. They are not copied if they are evenly spaced."""
    start = column.start
    if width >= _WIDE and len(start) > 1:
        step = int(start[1] - start[0])
        if step > 0 and (np.diff(start) == step).all():
            return np.ndarray((len(start),), f"V{width}", column.data, int(start[0]), (step,))
    return window(column.data, width)[start]


def _copy_values(column: TextColumn, found: Bytes, at: Int64s) -> None:
    """Copy the value of each row to its position in ``found``.

    Values of similar length are copied together. For example, for all values of 64 to 127 bytes,
    the first 64 bytes are copied in one step, and then the last 64 bytes. The two parts can
    overlap.
    """
    powers = np.frexp(column.length)[1]
    for power in range(max(int(powers.min()), 1), int(powers.max()) + 1):
        rows = np.flatnonzero(powers == power)
        if len(rows):
            width = 1 << power - 1
            source, target = window(column.data, width), window(found, width)
            start, place = column.start[rows], at[rows]
            target[place] = source[start]
            rest = column.length[rows] - width
            target[place + rest] = source[start + rest]
