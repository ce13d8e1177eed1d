"""Represent sets of unsigned 64-bit numbers as sorted, disjoint intervals.

:mod:`inspect_db.offsets.partition_offsets` uses them for sets of offsets.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from cursus.formats.segment.text_column import UInt64s

_ONE = np.uint64(1)


@dataclass(frozen=True, slots=True, eq=False)
class Intervals:
    """Interval ``i`` contains the numbers ``first[i]`` to ``last[i]``."""

    first: UInt64s
    last: UInt64s

    @classmethod
    def of(cls, first: UInt64s, last: UInt64s) -> Intervals:
        """The union of intervals, which can be in any order."""
        if len(first) < 2:
            return cls(first, last)
        order = np.argsort(first, kind="stable")
        first, last = first[order], np.maximum.accumulate(last[order])
        # Subtracting 1 from 0 wraps around. This has no effect, because 0 is not greater than any
        # ``last``.
        follows_gap = (first[1:] > last[:-1]) & (first[1:] - _ONE != last[:-1])
        start_indexes = np.flatnonzero(np.append(True, follows_gap))
        end_indexes = np.append(start_indexes[1:], len(first)) - 1
        return cls(first[start_indexes], last[end_indexes])

    @classmethod
    def from_pairs(cls, pairs: Iterable[tuple[int, int]]) -> Intervals:
        """The union of the intervals in ``pairs``. Each pair is (first, last)."""
        pairs = list(pairs)
        first, last = zip(*pairs, strict=True) if pairs else ((), ())
        return cls.of(np.array(first, np.uint64), np.array(last, np.uint64))

    @classmethod
    def union(cls, *sets: Intervals) -> Intervals:
        """Every number that is in one of ``sets``."""
        non_empty = [item for item in sets if len(item)]
        if len(non_empty) < 2:
            return non_empty[0] if non_empty else cls.from_pairs(())
        return cls.of(
            np.concatenate([item.first for item in non_empty]),
            np.concatenate([item.last for item in non_empty]),
        )

    def __len__(self) -> int:
        return len(self.first)

    def pairs(self) -> list[tuple[int, int]]:
        """The intervals as pairs of (first, last)."""
        return list(zip(self.first.tolist(), self.last.tolist(), strict=True))

    def count(self) -> int:
        """Count the numbers in the set."""
        return sum(last - first + 1 for first, last in self.pairs())

    def without(self, other: Intervals) -> Intervals:
        """The numbers of this set that are not in ``other``."""
        if not len(self) or not len(other):
            return self
        pairs: list[tuple[int, int]] = []
        # The intervals ``begins[i]`` up to ``ends[i]`` of ``other`` overlap our interval ``i``.
        begins = np.searchsorted(other.last, self.first)
        ends = np.searchsorted(other.first, self.last, side="right")
        overlaps = begins < ends
        columns = (self.first, self.last, begins, ends)
        for first, last, begin, end in zip(
            *(column[overlaps].tolist() for column in columns), strict=True
        ):
            for other_first, other_last in zip(
                other.first[begin:end].tolist(), other.last[begin:end].tolist(), strict=True
            ):
                if other_first > first:
                    pairs.append((first, other_first - 1))
                first = other_last + 1
            if first <= last:
                pairs.append((first, last))
        untouched = Intervals(self.first[~overlaps], self.last[~overlaps])
        return Intervals.union(untouched, Intervals.from_pairs(pairs))


class SuffixCounter:
    """Counts the numbers in a set that are greater than or equal to a given number."""

    def __init__(self, numbers: Intervals) -> None:
        sizes = numbers.last - numbers.first + _ONE
        self._first = array("Q", numbers.first.tobytes())
        self._last = array("Q", numbers.last.tobytes())
        #: For each interval, the count of the numbers in this interval and all later ones.
        self._counts = array("Q", np.cumsum(sizes[::-1])[::-1].tobytes())

    def count(self, number: int) -> int:
        """Count the numbers in the set that are greater than or equal to ``number``."""
        index = bisect_left(self._last, number)
        if index == len(self._last):
            return 0
        return self._counts[index] - max(number - self._first[index], 0)
