""":class:`TextColumn`, which holds one variable-length field, such as the key, of many records.

The columnar decoders create it. It contains the position and length of each value in the buffer
that was read, so that values can be compared and grouped with NumPy without copying each one.

Source: docs/design.md, principle 10.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import as_strided
from numpy.typing import NDArray

Int64s = NDArray[np.int64]
UInt64s = NDArray[np.uint64]
Bytes = NDArray[np.uint8]
Mask = NDArray[np.bool_]

#: Maximum length of values that are compared as words of 8 bytes.
_MAX_WORD_COMPARED_BYTES: Final = 64
_WORD_BYTES: Final = 8
#: When a value is compared as words, at most this number of bytes is read from its start.
READ_AHEAD_BYTES: Final = _MAX_WORD_COMPARED_BYTES + _WORD_BYTES
#: Masks that select the first 0 to 8 bytes of a word in memory.
_MASKS: Final[UInt64s] = np.frombuffer(
    b"".join((b"\xff" * n).ljust(_WORD_BYTES, b"\0") for n in range(_WORD_BYTES + 1)), np.uint64
)
#: The multiplier of the hash function, for each attempt of :func:`_first_equal_columns`.
_HASH_FACTORS: Final[UInt64s] = np.array(
    [0x9E3779B97F4A7C15, 0xC2B2AE3D27D4EB4F, 0xD6E8FEB86659FD93, 0xA0761D6478BD642F], np.uint64
)
_HALF_WORD_BITS: Final = np.uint64(32)
_ZERO: Final[Int64s] = np.zeros(1, np.int64)


@dataclass(frozen=True, slots=True, eq=False)
class TextColumn:
    """One field of many records. Each value is ``data[start : start + length]``.

    For an empty value, ``start`` can be any position in ``data``.
    """

    data: Bytes
    start: Int64s
    length: Int64s

    def __len__(self) -> int:
        return len(self.start)

    @property
    def present(self) -> Mask:
        """Return a mask of the rows with a non-empty value."""
        present: Mask = self.length > 0
        return present

    @property
    def all_empty(self) -> bool:
        """Is the value of every row empty?"""
        return not bool(self.length.any())

    def at(self, row: int) -> bytes:
        """Return the value of one row."""
        start = int(self.start[row])
        return self.data[start : start + int(self.length[row])].tobytes()

    def rows(self, selected: Mask | NDArray[np.intp] | slice) -> TextColumn:
        """Return a column with only the given rows."""
        return TextColumn(self.data, self.start[selected], self.length[selected])

    def values(self) -> list[bytes]:
        """Return copies of all values."""
        size = self._common_length()
        if size is not None:
            return _as_bytes(self._copy_to_matrix(self.start, size))
        first, end = self._extent()
        raw = self.data[first:end].tobytes()
        starts = (self.start - first).tolist()
        ends = (self.start + self.length - first).tolist()
        return [raw[a:b] if a < b else b"" for a, b in zip(starts, ends, strict=True)]

    def equals(self, value: bytes) -> Mask:
        """Return a mask of the rows with exactly this value."""
        size = len(value)
        same: Mask = self.length == size
        if not size or not same.any():
            return same
        if same.all():
            return self._equals_same_length(value)
        selected = np.flatnonzero(same)
        same[selected] = self.rows(selected)._equals_same_length(value)
        return same

    def _equals_same_length(self, value: bytes) -> Mask:
        """Like :meth:`equals`, but every row must have the same length as ``value``."""
        expected = TextColumn(
            np.frombuffer(value + bytes(READ_AHEAD_BYTES), np.uint8), _ZERO, np.array([len(value)])
        )
        words, expected_words = self._as_words(), expected._as_words()
        if words is None or expected_words is None:
            expected_bytes = np.frombuffer(value, np.uint8)
            matches: Mask = (self._copy_to_matrix(self.start, len(value)) == expected_bytes).all(
                axis=1
            )
            return matches
        matches = words[0] == expected_words[0]
        for word, other in zip(words[1:], expected_words[1:], strict=True):
            matches &= word == other
        return matches

    def distinct(self) -> tuple[list[bytes], Int64s]:
        """Return the distinct values in order of first appearance, and a code for each row.

        ``values[codes[row]]`` is the value of ``row``. This method is faster if all values are
        short.
        """
        count = len(self)
        if not count:
            return [], np.zeros(0, np.int64)
        if self.all_empty:
            return [b""], np.zeros(count, np.int64)
        words = self._as_words()
        if words is None:
            code_of: dict[bytes, int] = {}
            codes = [code_of.setdefault(value, len(code_of)) for value in self.values()]
            return list(code_of), np.array(codes, np.int64)
        if self._common_length() is None:
            # Padding with zeros would make b"a" equal to b"a\0", so compare the lengths too.
            words.append(self.length.astype(np.uint64))
        if all(word[0] == word[-1] and (word == word[0]).all() for word in words):
            return [self.at(0)], np.zeros(count, np.int64)
        # In the stacked matrix, each column has the words of one record.
        first_equal_row = _first_equal_columns(np.stack(words))
        distinct_rows = np.flatnonzero(first_equal_row == np.arange(count))
        row_codes = np.empty(count, np.int64)
        row_codes[distinct_rows] = np.arange(len(distinct_rows))
        return [self.at(row) for row in distinct_rows.tolist()], row_codes[first_equal_row]

    def _as_words(self) -> list[UInt64s] | None:
        """Return the values as words of 8 bytes, padded with zeros.

        Returns ``None`` if a value is too long, or ``data`` is too short.
        """
        longest = int(self.length.max(initial=0))
        if longest > _MAX_WORD_COMPARED_BYTES or len(self.data) < READ_AHEAD_BYTES:
            return None
        if int(self.start.min(initial=0)) < 0:
            return None
        if not longest:
            return []
        # Copying all words of a value at once takes as long as copying one of them.
        # Round up to whole words.
        size = -(-longest // _WORD_BYTES) * _WORD_BYTES
        matrix = self._copy_padded(size).view(np.uint64).reshape(len(self), -1)
        shortest = int(self.length.min())
        words = []
        for position, word in zip(range(0, longest, _WORD_BYTES), matrix.T, strict=True):
            # Clear the bytes after the end of each value. One mask will do if it is the same for
            # all.
            if shortest == longest or shortest >= position + _WORD_BYTES:
                words.append(word & _MASKS[min(shortest - position, _WORD_BYTES)])
            else:
                words.append(word & _MASKS.take(self.length - position, mode="clip"))
        return words

    def _copy_padded(self, size: int) -> NDArray[np.void]:
        """Copy ``size`` bytes from the start of each value, with zeros where ``data`` ends."""
        last = len(self.data) - size
        view: NDArray[np.void] = np.ndarray((last + 1,), f"V{size}", self.data, strides=(1,))
        if int(self.start.max()) <= last:
            return view[self.start]
        padded = view[np.minimum(self.start, last)]
        for row in np.flatnonzero(self.start > last).tolist():
            padded[row] = self.at(row).ljust(size, b"\0")
        return padded

    def _common_length(self) -> int | None:
        """Return the length that all values have in common, or ``None`` if their lengths differ."""
        if not len(self):
            return 0
        size = int(self.length[0])
        return size if bool((self.length == size).all()) else None

    def _extent(self) -> tuple[int, int]:
        """Return the start and end of the part of ``data`` that contains the values."""
        present = self.present
        if not present.any():
            return 0, 0
        starts = self.start[present]
        return int(starts.min()), int((starts + self.length[present]).max())

    def _copy_to_matrix(self, start: Int64s, size: int) -> Bytes:
        """Copy values of equal length into the rows of a matrix."""
        if size == 0:
            return np.empty((len(start), 0), np.uint8)
        if len(start) and not 0 <= int(start.min()) <= int(start.max()) <= len(self.data) - size:
            raise IndexError("a value lies outside of the window")
        windows = as_strided(self.data, (len(self.data) - size + 1, size), (1, 1), writeable=False)
        return windows[start]


def _first_equal_columns(words: UInt64s) -> NDArray[np.intp]:
    """For each column of a matrix, return the number of the first column that is equal to it.

    The columns are inserted into a hash table in reverse order, so that each slot contains its
    first column. If a column differs from the column in its slot, the function tries again with
    another hash. After a few attempts, it uses a dictionary, because an attacker can cause hash
    collisions.
    """
    count = words.shape[1]
    first = np.arange(count)
    unresolved = first
    # The table has more than four slots for each column. The top bits of a hash select its slot.
    shift = np.uint64(64 - max(int(4 * count).bit_length(), 4))
    table = np.empty(1 << int(np.uint64(64) - shift), np.intp)
    for factor in _HASH_FACTORS:
        part = words if len(unresolved) == count else words[:, unresolved]
        hashes = part[0] * factor
        for word in part[1:]:
            hashes = (hashes ^ (hashes >> _HALF_WORD_BITS) ^ word) * factor
        slots = (hashes >> shift).view(np.int64)
        table[slots[::-1]] = unresolved[::-1]
        candidates: NDArray[np.intp] = table[slots]
        same = (words.take(candidates, axis=1) == part).all(axis=0)
        if part is words and same.all():
            return candidates
        first[unresolved] = np.where(same, candidates, unresolved)
        unresolved = unresolved[~same]
        if not len(unresolved):
            return first
    # Equal columns have equal hashes, so either all or none of them remain at this point.
    first_column_of: dict[bytes, int] = {}
    for column in unresolved.tolist():
        first[column] = first_column_of.setdefault(words[:, column].tobytes(), column)
    return first


def _as_bytes(matrix: Bytes) -> list[bytes]:
    """Convert each row to bytes.

    The NumPy type ``S`` (string) would remove bytes with the value 0 from the end of a row, so the
    type ``V`` (raw bytes) is used.
    """
    count, size = matrix.shape
    if size == 0:
        return [b""] * count
    values: list[bytes] = np.ascontiguousarray(matrix).view(f"V{size}").ravel().tolist()
    return values
