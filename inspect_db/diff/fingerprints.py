"""Compare two sets of records by offset and fingerprint, with a bounded amount of memory.

``records`` calls this for each partition. A *fingerprint* is a 64-bit hash of a record. Damage and
bad restores put offsets in any order, and can repeat them. So each side is written to a temporary
file in chunks, and both are read back one *window* (a range of offsets) at a time.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import IO, Any, Final, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.record_checksums import CHANGED, INTACT, UNCHECKED

#: What shows that the records at one offset are two records, and not two versions of one:
#: ``always``, or for intact records, another time or ``content``. Where a recovery may have moved
#: records, only a ``time`` after the last one of the other side shows it.
Reuse = Literal["always", "time", "content"]
#: ``partial`` is set if the fingerprint does not cover the whole record. ``state`` is that of its
#: checksum, and ``second`` the Unix time of its append, or 0.
_RECORD: Final = np.dtype(
    [
        *(("offset", "u8"), ("fingerprint", "i8"), ("marker", "?"), ("partial", "?")),
        *(("state", "i1"), ("second", "u4")),
    ]
)
#: A window has about this many records.
WINDOW: Final = 400_000
#: Compaction can leave millions of ranges. Later ones are only counted.
MAX_RANGES: Final = 1000


class _Chunk(NamedTuple):
    min_offset: int
    max_offset: int
    record_count: int
    file_position: int


class Fingerprints:
    """The offsets and fingerprints of one side's records, stored in the temporary ``file``."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.chunks: list[_Chunk] = []
        #: The latest Unix time of a record, or 0.
        self.last_second = 0

    def add(
        self,
        offsets: Sequence[int] | NDArray[np.uint64],
        fingerprints: Sequence[int],
        partial: Sequence[bool] | bool = False,
        marker: Sequence[bool] | NDArray[np.bool_] | bool = False,
        state: Sequence[int] | NDArray[np.int8] | int = UNCHECKED,
        second: Sequence[int] | NDArray[np.uint64] | int = 0,
    ) -> None:
        """Add one or more records."""
        chunk = np.empty(len(offsets), _RECORD)
        chunk["offset"] = np.asarray(offsets, np.uint64)
        chunk["fingerprint"], chunk["partial"] = fingerprints, partial
        chunk["marker"], chunk["state"], chunk["second"] = marker, state, second
        self.last_second = max(self.last_second, int(chunk["second"].max()))
        low, high = int(chunk["offset"].min()), int(chunk["offset"].max())
        self.chunks.append(_Chunk(low, high, len(chunk), self._file.tell()))
        self._file.write(chunk.tobytes())

    def read_range(self, start: int, end: int) -> NDArray[Any]:
        """Return the records with ``start <= offset < end``."""
        parts = [np.empty(0, _RECORD)]
        for low, high, count, position in self.chunks:
            if low < end and high >= start:
                self._file.seek(position)
                chunk = np.frombuffer(self._file.read(count * _RECORD.itemsize), _RECORD)
                offsets = chunk["offset"]
                parts.append(chunk[(offsets >= np.uint64(start)) & (offsets <= np.uint64(end - 1))])
        return np.concatenate(parts)


@dataclass(slots=True)
class Offsets:
    """A set of offsets: its size, its highest member, and its first ranges (both ends included).

    ``data_records`` is the number of offsets that have a record other than a transaction marker.
    """

    count: int = 0
    data_records: int = 0
    last: int = -1
    ranges: list[list[int]] = field(default_factory=list)

    def add(self, records: NDArray[Any]) -> None:
        """Add records whose offsets are higher than all earlier ones."""
        if not len(records):
            return
        self.data_records += len(np.unique(records["offset"][~records["marker"]]))
        offsets = np.sort(records["offset"])
        steps = np.diff(offsets)
        self.count += 1 + int(np.count_nonzero(steps))
        self.last = int(offsets[-1])
        before_gaps = np.flatnonzero(steps > 1)[: MAX_RANGES + 1]
        firsts = offsets[np.append(0, before_gaps + 1)]
        lasts = offsets[np.append(before_gaps, -1)]
        for first, last in zip(firsts.tolist(), lasts.tolist(), strict=True):
            if self.ranges and self.ranges[-1][1] + 1 == first:
                self.ranges[-1][1] = last
            elif len(self.ranges) < MAX_RANGES:
                self.ranges.append([first, last])
            else:
                break


@dataclass(slots=True)
class Outcome:
    """The offsets that differ.

    The records in ``unproven`` have equal fingerprints, but these cover only a part of each record.
    An offset that each side has used for another record is in both ``only_a`` and ``only_b``, and
    ``first_reused`` is the lowest. ``matched`` counts the equal records.
    """

    only_a: Offsets = field(default_factory=Offsets)
    only_b: Offsets = field(default_factory=Offsets)
    different: Offsets = field(default_factory=Offsets)
    unproven: Offsets = field(default_factory=Offsets)
    first_reused: int | None = None
    matched: int = 0
    has_corrupt_records: bool = False

    @property
    def differs_throughout(self) -> bool:
        """Do several records differ, and none match? Damage is not that thorough."""
        is_several = self.different.count + (self.first_reused is not None) > 1
        return is_several and not (self.matched or self.has_corrupt_records)


def compare(
    first: Fingerprints,
    second: Fingerprints,
    skipped: Sequence[tuple[int, int]] = (),
    reuse: Reuse = "content",
) -> Outcome:
    """Compare two sides. A fingerprint must depend on the offset too.

    ``skipped`` has the first and last offset of each range that is left out on both sides.
    """
    outcome = Outcome()
    for start, end in pairwise(_window_boundaries([*first.chunks, *second.chunks])):
        a, b = first.read_range(start, end), second.read_range(start, end)
        for low, high in skipped:
            a, b = (
                it[(it["offset"] < np.uint64(low)) | (it["offset"] > np.uint64(high))]
                for it in (a, b)
            )
        reused = _find_reused_offsets(a, b, reuse, min(first.last_second, second.last_second))
        if len(reused) and outcome.first_reused is None:
            outcome.first_reused = int(reused[0])
        offset_in_b, record_in_b = _match_records(a, _omit(b, reused))
        offset_in_a, record_in_a = _match_records(b, _omit(a, reused))
        outcome.matched += int(np.count_nonzero(record_in_b))
        outcome.has_corrupt_records |= any((it["state"] == CHANGED).any() for it in (a, b))
        outcome.only_a.add(a[~offset_in_b])
        outcome.only_b.add(b[~offset_in_a])
        changed_in_a, changed_in_b = a[offset_in_b & ~record_in_b], b[offset_in_a & ~record_in_a]
        outcome.different.add(np.append(changed_in_a, changed_in_b))
        outcome.unproven.add(a[record_in_b & a["partial"]])
    return outcome


def _find_reused_offsets(
    a: NDArray[Any], b: NDArray[Any], reuse: Reuse, earlier_end: int
) -> NDArray[np.uint64]:
    """Return the offsets that each side has given to another record, in ascending order.

    ``earlier_end`` is the last second of the side that ends first.
    """
    if reuse == "always":
        return np.intersect1d(a["offset"], b["offset"])
    if not len(a) or not len(b):
        return np.empty(0, np.uint64)
    offsets = np.ascontiguousarray(b["offset"])
    order = np.argsort(offsets, kind="stable")  # which is fast for a log that is sorted already
    # Mypy needs minutes for nested calls of NumPy, so each step has a name and a type.
    places: NDArray[np.intp] = offsets[order].searchsorted(a["offset"])
    rows: NDArray[np.intp] = order.take(places, mode="clip")
    ours, theirs = a["second"], b["second"][rows]
    differs = (ours != theirs) & (ours != 0) & (theirs != 0)
    if reuse == "content":
        differs |= a["fingerprint"] != b["fingerprint"][rows]
    else:
        differs &= np.maximum(ours, theirs) > earlier_end
    are_intact = (a["state"] == INTACT) & (b["state"][rows] == INTACT)
    reused: NDArray[np.uint64] = a["offset"][differs & are_intact & (offsets[rows] == a["offset"])]
    return np.unique(reused)


def _omit(records: NDArray[Any], offsets: NDArray[np.uint64]) -> NDArray[Any]:
    return records[~np.isin(records["offset"], offsets)] if len(offsets) else records


def _match_records(records: NDArray[Any], other: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return two masks of ``records``: does ``other`` have the offset, and the same record?"""
    offsets = np.ascontiguousarray(other["offset"])
    if not len(other) or not (offsets[1:] > offsets[:-1]).all():
        same = np.isin(records["fingerprint"], other["fingerprint"])
        return np.isin(records["offset"], offsets), same
    # An intact log is sorted already, and sorting takes most of the time of ``isin``.
    indexes = np.minimum(np.searchsorted(offsets, records["offset"]), len(other) - 1)
    has_offset = offsets[indexes] == records["offset"]
    has_record = other["fingerprint"][indexes] == records["fingerprint"]
    return has_offset, has_record


def _window_boundaries(chunks: list[_Chunk]) -> Iterator[int]:
    """Yield the offsets that divide the records into windows of about :data:`WINDOW` records."""
    start = records = 0
    yield start
    for low, _, count, _ in sorted(chunks):
        if records >= WINDOW and low > start:
            start, records = low, 0
            yield start
        records += count
    yield 2**64
