"""Encode columns of fields as rows of bytes, for the columnar encoders in this package.

Each row is one record. This module encodes the fields of many records in one step, without creating
an object for each record. Neighbouring fields with the same width in every row are copied together
as one matrix. Other fields are copied one by one.

A number that is the same in all rows is represented by one ``int``. This saves most of the work if
all records of a batch have fields of the same length.

A ``TextColumn`` is a buffer with the start and length of each row's value. The NumPy type ``V<n>``
treats n bytes as one element. ``sliding_view(data, n)`` has such an element at every byte position,
so indexing it reads or writes n bytes at many positions at once.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.frames import sliding_view
from cursus.formats.segment.text_column import Bytes, Int64s, TextColumn

#: A number for each row, or one number for all rows.
type Numbers = int | NDArray[Any]
#: One field: the same bytes in every row, or a value for each row.
type FieldValues = bytes | NDArray[Any] | TextColumn

#: Minimum width, in bytes, at which to look for evenly spaced values.
_MIN_STRIDED_BYTES: Final = 64


@lru_cache(256)
def constant_column(value: int, count: int, dtype: str = "i8") -> NDArray[Any]:
    """Return a read-only column that repeats one number, but stores it only once."""
    column: NDArray[Any] = np.ndarray((count,), dtype, np.array([value], dtype), strides=(0,))
    column.flags.writeable = False
    return column


def scalar_if_constant(column: NDArray[Any]) -> Numbers:
    """Return a single number if all rows of a column are equal, otherwise the column.

    The column must have at least one row.
    """
    first = column[0]
    same = column.strides == (0,) or bool((column == first).all())
    return int(first) if same else column


def max_value(numbers: Numbers) -> int:
    """Return the highest number."""
    return numbers if isinstance(numbers, int) else int(numbers.max())


def pack_numbers(numbers: Numbers, type_code: str) -> bytes | NDArray[Any]:
    """Encode numbers as big-endian integers of a NumPy type such as ``">u4"``."""
    if isinstance(numbers, int):
        return numbers.to_bytes(int(type_code[2:]), "big", signed=type_code[1] == "i")
    return numbers.astype(type_code)


def join_rows(parts: Sequence[FieldValues], count: int, prefix: bytes = b"") -> Bytes:
    """Return ``prefix``, followed by the bytes of all parts, row by row.

    There must be at least one row. The result is mutable.

    For example, with two rows::

        parts:   b"#", the uint8 array [2, 1], a TextColumn of b"ab" and b"c"
        result:  # 2 a b # 1 c

    The first two parts have a fixed width, so they are joined into the matrix ``[# 2], [# 1]``. Its
    rows are copied to the row starts 0 and 4, and the texts then to the positions 2 and 6.
    """
    # Each group is a run of fixed-width fields, and the variable-width field that follows it.
    groups: list[tuple[list[FieldValues], TextColumn | None]] = []
    fixed_width: list[FieldValues] = []
    row_sizes: Numbers = 0
    for part in parts:
        if isinstance(part, TextColumn) and not isinstance(scalar_if_constant(part.length), int):
            groups.append((fixed_width, part))
            row_sizes = row_sizes + part.length
            fixed_width = []
        elif isinstance(part, bytes) and fixed_width and isinstance(fixed_width[-1], bytes):
            fixed_width[-1] += part
        else:
            fixed_width.append(part)
    if isinstance(row_sizes, int):  # there is no variable-width field
        return _join_fixed_width(fixed_width, count, prefix)
    groups.append((fixed_width, None))
    row_sizes = row_sizes + sum(_get_width(part) for group, _ in groups for part in group)
    row_ends = row_sizes.cumsum() + len(prefix)
    output: Bytes = np.empty(int(row_ends[-1]), np.uint8)
    output[: len(prefix)] = np.frombuffer(prefix, np.uint8)
    positions = row_ends - row_sizes
    for group, variable_width in groups:
        matrix = _join_fixed_width(group, count)
        width = len(matrix) // count
        if width:
            sliding_view(output, width)[positions] = matrix.view(f"V{width}")
            positions = positions + width
        if variable_width is not None:
            _copy_values(variable_width, output, positions)
            positions = positions + variable_width.length
    return output


def _join_fixed_width(parts: Sequence[FieldValues], count: int, prefix: bytes = b"") -> Bytes:
    """Encode rows that all have the same width."""
    widths = [_get_width(part) for part in parts]
    row_width = sum(widths)
    output: Bytes = np.empty(len(prefix) + count * row_width, np.uint8)
    output[: len(prefix)] = np.frombuffer(prefix, np.uint8)
    if not row_width:
        return output
    # First write the fields that are the same in every row. Then write the other fields.
    parts_and_widths = list(zip(parts, widths, strict=True))
    template_row = [
        part if isinstance(part, bytes) else bytes(width) for part, width in parts_and_widths
    ]
    np.ndarray((count,), f"V{row_width}", output, len(prefix))[:] = np.void(b"".join(template_row))
    position = len(prefix)
    for part, width in parts_and_widths:
        if width and not isinstance(part, bytes):
            field: NDArray[Any] = np.ndarray((count,), f"V{width}", output, position, (row_width,))
            if isinstance(part, TextColumn):
                field[:] = _fixed_width_values(part, width)
            else:
                field[:] = part.view(field.dtype)
        position += width
    return output


def _get_width(part: FieldValues) -> int:
    if isinstance(part, bytes):
        return len(part)
    return part.dtype.itemsize if isinstance(part, np.ndarray) else int(part.length[0])


def _fixed_width_values(column: TextColumn, width: int) -> NDArray[Any]:
    """Return values of equal width. They are not copied if they are evenly spaced."""
    start = column.start
    if width >= _MIN_STRIDED_BYTES and len(start) > 1:
        step = int(start[1] - start[0])
        if step > 0 and (np.diff(start) == step).all():
            return np.ndarray((len(start),), f"V{width}", column.data, int(start[0]), (step,))
    values: NDArray[Any] = sliding_view(column.data, width)[start]
    return values


def _copy_values(column: TextColumn, output: Bytes, positions: Int64s) -> None:
    """Copy the value of each row to its position in ``output``.

    Values of similar length are copied together. For example, for all values of 64 to 127 bytes,
    the first 64 bytes are copied in one step, and then the last 64 bytes. The two parts can
    overlap.
    """
    _, bit_lengths = np.frexp(column.length)
    for bit_length in range(max(int(bit_lengths.min()), 1), int(bit_lengths.max()) + 1):
        rows = np.flatnonzero(bit_lengths == bit_length)
        if len(rows):
            width = 1 << (bit_length - 1)
            source, target = sliding_view(column.data, width), sliding_view(output, width)
            start, target_start = column.start[rows], positions[rows]
            target[target_start] = source[start]
            tail_offset = column.length[rows] - width
            target[target_start + tail_offset] = source[start + tail_offset]
