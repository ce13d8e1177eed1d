"""Check whether records fit into a lost range, by its offsets, its size and its remains.

Records fill a range if they have as many offsets. If the range is inside a file, they must also
have as many bytes, and agree with the bytes that are left.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import Final

from cursus import layout
from cursus.evidence.fs.bad_blocks import read_with_zeros
from cursus.formats.record import Record, encode_frame, encoded_size
from inspect_db.salvage.commits.comparison import differs_only_by_zeros
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRange
from inspect_db.salvage.reading.frames import LENGTH_BYTES, Hole, Segment
from inspect_db.salvage.reading.log import Log

#: No record has this many zeros outside its payload, so they show that a disk has zeroed bytes.
_ZEROED: Final = bytes(64)


class Room:
    """One lost range of a log, and the *hole* of damaged bytes that it may have left."""

    def __init__(self, log: Log, lost: LostRange) -> None:
        self._log, self._lost = log, lost

    def can_hold(self, records: Sequence[Record]) -> bool:
        """Can the range have held these records, alone or with others?"""
        spare_offsets = self._lost.stop - self._lost.start - len(records)
        if spare_offsets < 0 or self._size is None:
            return spare_offsets >= 0
        spare_bytes = self._size - _measure(records)
        return spare_bytes > 0 if spare_offsets else spare_bytes == 0

    def is_filled_by(self, records: Sequence[Record]) -> bool:
        """Do numbered records fill all offsets, or else all damaged bytes at the log's end?"""
        lost = self._lost
        fills_offsets = lost.start + len(records) == min(lost.stop, self._log.end)
        tail = self._log.find_damaged_tail() if lost.stop == OPEN_END else None
        fills_tail = tail and (tail.start_offset, tail.length) == (lost.start, _measure(records))
        return bool(fills_offsets or fills_tail) and not self._has_remains_of_others(records)

    @cached_property
    def _hole(self) -> tuple[Segment, Hole] | None:
        """The hole in which the range begins. A lost file leaves none."""
        start = self._lost.start
        for segment in self._log.own_segments:
            ref = segment.ref
            if not ref.deleted and ref.base <= start < (ref.following or OPEN_END):
                holes = (it for it in segment.list_holes() if it.start_offset <= start)
                return next(((segment, it) for it in holes if start < it.stop_offset), None)
        return None

    @cached_property
    def _size(self) -> int | None:
        """The bytes that the range had. At the end of a file, a cut can have removed some."""
        if self._hole is None or (hole := self._hole[1]).stop_offset > layout.MAX_OFFSET:
            return None
        for gap in self._log.gaps:
            is_other_loss = gap.is_loss and not self._lost.start <= gap.first < self._lost.stop
            if is_other_loss and hole.start_offset <= gap.first < hole.stop_offset:
                return None  # a backup has divided the hole
        from_backups = self._log.slice_extents(hole.start_offset, hole.stop_offset)
        return hole.length - int(from_backups["length"].sum())

    def _has_remains_of_others(self, records: Sequence[Record]) -> bool:
        """May the hole have bytes that these records did not have?

        Zeros and cuts leave the other bytes as they were. After other damage, none proves anything.
        """
        if self._hole is None or self._hole[1].start_offset != self._lost.start:
            return False
        segment, hole = self._hole
        if segment.scan.end == "unreadable":
            return True  # the file can have any records
        expected = b"".join(map(encode_frame, records))
        with segment.open() as source:
            remains = read_with_zeros(source, min(hole.length, len(expected)), hole.position)
        is_zeroed_or_cut = _ZEROED in remains or hole.length < _measure(records[:1])
        return is_zeroed_or_cut and not differs_only_by_zeros(remains, expected[: len(remains)])


def _measure(records: Sequence[Record]) -> int:
    return sum(LENGTH_BYTES + encoded_size(record) for record in records)
