"""Compare the entries of an offset index with the records during a scan.

The broker can read a log without its index, so a wrong entry is a problem with the index, not with
the log.

Source: docs/spec/segments.md, section 5.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.offset_index import IndexPrefix
from cursus.formats.segment.text_column import Int64s, UInt64s
from cursus.replay.index_check import MAX_INDEX_FINDINGS
from cursus.replay.interfaces import IndexMatch

#: Maximum number of stored mismatches. The finding that counts the rest points to the last one.
MAX_MISMATCHES: Final = MAX_INDEX_FINDINGS + 1


class IndexComparison:
    """Compares index entries with records.

    ``prefix`` has the valid entries at the start of the index: offsets and their byte positions in
    the log. Pass all valid records to :meth:`compare_records` in order, then call :meth:`result`.
    """

    def __init__(self, prefix: IndexPrefix) -> None:
        self.positions: UInt64s = np.frombuffer(prefix.positions, np.uint64)
        self._offsets: UInt64s = np.frombuffer(prefix.offsets, np.uint64)
        self._compared_count = 0
        self._mismatches: list[int] = []
        self._mismatch_count = 0

    def has_entries_before(self, end: int) -> bool:
        """Do any of the remaining entries refer to a byte before ``end``?"""
        return (
            self._compared_count < len(self.positions)
            and int(self.positions[self._compared_count]) < end
        )

    def positions_between(self, begin: int, end: int) -> Int64s:
        """Return the positions in the index from ``begin`` to ``end``, without checking them."""
        bounds = np.array([max(begin, 0), max(begin, end, 0)], np.uint64)
        first, last = np.searchsorted(self.positions, bounds).tolist()
        return self.positions[first:last].astype(np.int64)

    def skip_before(self, end: int) -> None:
        """Skip the entries that point to a byte before ``end``. They were already compared."""
        self._compared_count = int(np.searchsorted(self.positions, np.uint64(end)))

    def compare_records(self, positions: Int64s, offsets: UInt64s, end: int) -> None:
        """Compare the next records, up to byte ``end`` of the log."""
        begin = self._compared_count
        self._compared_count = int(np.searchsorted(self.positions, np.uint64(end)))
        entry_positions = self.positions[begin : self._compared_count].astype(np.int64)
        if not len(positions):
            wrong: NDArray[np.bool_] = np.ones(len(entry_positions), np.bool_)
        else:
            nearest = np.searchsorted(positions, entry_positions)
            # An entry beyond the last record gets any valid row, and then fails the comparison.
            nearest[nearest == len(positions)] = 0
            wrong = positions[nearest] != entry_positions
            wrong |= offsets[nearest] != self._offsets[begin : self._compared_count]
        wrong_rows = np.flatnonzero(wrong)
        self._mismatch_count += len(wrong_rows)
        capacity = MAX_MISMATCHES - len(self._mismatches)
        self._mismatches += (begin + wrong_rows[: max(capacity, 0)]).tolist()

    def result(self) -> IndexMatch:
        """Return the result for all entries."""
        return IndexMatch(self._compared_count, tuple(self._mismatches), self._mismatch_count)
