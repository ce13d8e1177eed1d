"""Decode the records of older upstream releases during a scan, and collect their offsets.

Older brokers wrote records out of order, also across the end of a segment. So a scan only collects
their offsets, and the check of the partition finds those that are missing or duplicated.

The offsets are kept as *ranges* of consecutive numbers: 0, 1, 4, 2, 7 become 0-2, 4-4 and 7-7. If
the next batch has offset 3, the first two ranges join to 0-4.

Older records do not name their format. So the decoder tries each *layout*, which is the list of
fields that one release wrote, until one fits.

Source: docs/spec/older-generations.md.
"""

from typing import Final

import numpy as np

from cursus.formats.record import Record
from cursus.formats.segment import older_records
from cursus.formats.segment.older_records import NUMBERED, UNVERSIONED, OlderLayout
from cursus.formats.segment.text_column import UInt64s
from cursus.replay.interfaces import SegmentRef

_ONE: Final = np.uint64(1)


class OlderRecords:
    """Decodes older records, and collects their layouts and offsets.

    ``layouts`` has the position of the first record of each layout. ``count`` is the number of
    older records before any damage.
    """

    def __init__(self, ref: SegmentRef, topic: bytes) -> None:
        self.layouts: dict[OlderLayout, int] = {}
        self.count = 0
        self._ref = ref
        self._topic = topic
        # The earliest releases put a serial ``number`` in the file name, and used other layouts.
        self._possible_layouts = UNVERSIONED if ref.number is None else NUMBERED
        self._layouts_to_try = self._possible_layouts
        self._range_starts: UInt64s = np.empty(0, np.uint64)
        self._range_ends = self._range_starts

    def decode(self, data: bytes, implied_offset: int) -> tuple[OlderLayout, Record] | None:
        """Decode a record. The oldest layout stores no offset, and gets ``implied_offset``."""
        return older_records.decode(
            data, self._topic, self._ref.partition, self._layouts_to_try, implied_offset
        )

    def add_layout(self, layout: OlderLayout, position: int) -> bool:
        """Note the layout of a record. Returns True if the layout is new."""
        if layout in self.layouts:
            return False
        self.layouts[layout] = position
        if self._ref.number is None:  # only one layout can fit, so try the latest one first
            self._layouts_to_try = (
                layout,
                *(item for item in self._possible_layouts if item != layout),
            )
        return True

    def add_offsets(self, offsets: UInt64s) -> None:
        """Add the offsets of valid records."""
        ordered = offsets if (offsets[1:] > offsets[:-1]).all() else np.sort(offsets)
        self.add_ranges(*_merge_adjacent_runs(ordered, ordered))

    def add_ranges(self, starts: UInt64s, ends: UInt64s) -> None:
        """Add ranges with these first and last offsets, and join those that touch.

        Gaps in a compacted segment are no loss, so only one overall range is kept for it.
        """
        starts, ends = np.append(self._range_starts, starts), np.append(self._range_ends, ends)
        if self._ref.gaps_allowed:
            self._range_starts, self._range_ends = (
                starts.min(keepdims=True),
                ends.max(keepdims=True),
            )
        else:
            # An end n and a start n + 1 cancel each other. For the starts [0, 3, 7] and the ends
            # [2, 4, 7], the 2 cancels the 3, which leaves 0-4 and 7-7. Each end cancels only one
            # start, so duplicated offsets stay visible, whatever the sizes of the batches.
            starts, ends = np.sort(starts), np.sort(ends)
            starts_at_zero = starts[starts == 0]  # kept apart, because 0 - 1 would wrap around
            offsets_before_starts = starts[starts > 0] - _ONE
            unjoined_starts = _subtract_multiset(offsets_before_starts, ends) + _ONE
            self._range_starts = np.append(starts_at_zero, unjoined_starts)
            self._range_ends = _subtract_multiset(ends, offsets_before_starts)

    @property
    def ranges(self) -> tuple[tuple[int, int], ...]:
        """The first and last offset of each range, ascending. Duplicates make ranges overlap."""
        return tuple(zip(self._range_starts.tolist(), self._range_ends.tolist(), strict=True))

    @property
    def bounds(self) -> tuple[int, int]:
        """The lowest and the highest offset."""
        return int(self._range_starts[0]), int(self._range_ends.max())


def _subtract_multiset(values: UInt64s, others: UInt64s) -> UInt64s:
    """Remove a value once for each time that it is in ``others``. Both arrays are sorted."""
    equal_predecessors = np.arange(len(values)) - np.searchsorted(values, values)
    count_in_others = np.searchsorted(others, values, "right") - np.searchsorted(others, values)
    remaining: UInt64s = values[equal_predecessors >= count_in_others]
    return remaining


def _merge_adjacent_runs(starts: UInt64s, ends: UInt64s) -> tuple[UInt64s, UInt64s]:
    """Join each of the sorted runs with the previous run, if it continues that run exactly."""
    breaks = np.flatnonzero((starts[1:] != ends[:-1] + _ONE) | (starts[1:] == 0))
    return starts[np.append(0, breaks + 1)], ends[np.append(breaks, len(ends) - 1)]
