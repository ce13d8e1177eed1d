"""Compare the entries of an offset index with the records during a scan.

The broker can read a log without its index, so a wrong entry is a problem with the index, not with
the log.

Source: docs/spec/segments.md, section 5.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.offset_index import Prefix
from cursus.formats.segment.text_column import Int64s, UInt64s
from cursus.replay.index_check import MAX_INDEX_FINDINGS
from cursus.replay.interfaces import IndexMatch

#: Maximum number of stored mismatches. The finding that counts the rest points to the last one.
MAX_MISMATCHES: Final = MAX_INDEX_FINDINGS + 1


class IndexComparison:
    """Compares index entries with records.

    Pass all valid records in order, then call :meth:`result`.
    """

    def __init__(self, prefix: Prefix) -> None:
        self.positions: UInt64s = np.frombuffer(prefix.positions, np.uint64)
        self._offsets: UInt64s = np.frombuffer(prefix.offsets, np.uint64)
        self._passed = 0
        self._mismatches: list[int] = []
        self._count = 0

    def wants(self, end: int) -> bool:
        """Do any of the remaining entries refer to a byte before ``end``?"""
        return self._passed < len(self.positions) and int(self.positions[self._passed]) < end

    def between(self, begin: int, end: int) -> Int64s:
        """Return the positions in the index from ``begin`` to ``end``, without checking them."""
        bounds = np.array([max(begin, 0), max(begin, end, 0)], np.uint64)
        first, last = np.searchsorted(self.positions, bounds).tolist()
        return self.positions[first:last].astype(np.int64)

    def skip(self, end: int) -> None:
        """Skip the entries that point to a byte before ``end``. They were already compared."""
        self._passed = int(np.searchsorted(self.positions, np.uint64(end)))

    def records(self, positions: Int64s, offsets: UInt64s, end: int) -> None:
        """Compare the next records, up to byte ``end`` of the log."""
        begin = self._passed
        self._passed = int(np.searchsorted(self.positions, np.uint64(end)))
        entries = self.positions[begin : self._passed].astype(np.int64)
        if not len(positions):
            wrong: NDArray[np.bool_] = np.ones(len(entries), np.bool_)
        else:
            at = np.searchsorted(positions, entries)
            at[at == len(positions)] = 0
            wrong = positions[at] != entries
            wrong |= offsets[at] != self._offsets[begin : self._passed]
        found = np.flatnonzero(wrong)
        self._count += len(found)
        room = MAX_MISMATCHES - len(self._mismatches)
        self._mismatches += (begin + found[: max(room, 0)]).tolist()

    def result(self) -> IndexMatch:
        """Return the result for all entries."""
        return IndexMatch(self._passed, tuple(self._mismatches), self._count)
