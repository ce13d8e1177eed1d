"""Describe where the records of a log are, in memory that does not grow with their number.

The other salvage modules keep these descriptions in NumPy arrays, and query them here.

An *extent* is a part of a segment that holds nothing but the records with the offsets ``offset`` to
``offset + size - 1``, each of them once. In the logs of older releases, their order within the
extent can be any. A record with a flaw is always an extent of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray


class Extent(NamedTuple):
    """One row of :data:`Extents`. ``size`` is in records, and ``length`` in bytes.

    ``segment`` is the number of the file. ``estimated`` offsets give only the order of the records.
    ``markers`` counts the transaction markers among the records. A ``repaired`` record has a wrong
    length field. ``transactional`` means that a record of the extent may have transaction fields.
    ``special`` means that one may have an aggregate version, the state ``aborted``, or a control
    type without being a marker.
    """

    offset: int
    size: int
    position: int
    length: int
    segment: int
    markers: int
    estimated: bool
    repaired: bool
    doubtful: bool
    transactional: bool
    special: bool


# The NumPy type of each field of ``Extent``, in order. ``?`` is a boolean.
EXTENT_DTYPE: Final = np.dtype(
    list(zip(Extent._fields, ("u8", "u4", "i8", "i4", "i4", "u4", *"?????"), strict=True))
)
Extents = NDArray[np.void]
Mask = NDArray[np.bool_]
NO_EXTENTS: Final[Extents] = np.empty(0, EXTENT_DTYPE)
#: An extent is read at once, so it ends at the first possible place after a multiple of this size.
_EXTENT_BYTES: Final = 1 << 20
#: Older releases wrote out of order. At the end of a log, a record may have been written before
#: this many lower offsets, which a crash then lost.
_MAX_REORDERING: Final = 64


def last_offsets(rows: Extents) -> NDArray[np.uint64]:
    """The highest offset of each extent."""
    return np.asarray(rows["offset"] + (rows["size"] - 1), np.uint64)


def with_data(rows: Extents) -> Extents:
    """The extents that have a record other than a transaction marker."""
    return rows[rows["markers"] < rows["size"]]


def follows(rows: Extents) -> Mask:
    """For each extent but the first: do its offsets continue those of the extent before it?"""
    first, last = rows["offset"][1:], last_offsets(rows)[:-1]
    mask: Mask = (first > last) & (first - last == 1)
    return mask


def within(rows: Extents, start: int, stop: int) -> Mask:
    """Which extents begin at an offset from ``start`` up to ``stop``?"""
    mask: Mask = (rows["offset"] >= start) & (rows["offset"] < stop)
    return mask


def holds(rows: Extents, offsets: NDArray[np.uint64]) -> Mask:
    """For each offset: is it in one of the extents? ``rows`` are ordered by offset."""
    if not len(rows):
        return np.zeros(len(offsets), np.bool_)
    after = np.searchsorted(rows["offset"], offsets, "right")
    mask: Mask = (after > 0) & (offsets <= last_offsets(rows)[after - 1])
    return mask


def have_any(rows: Extents, offsets: Sequence[int]) -> Mask:
    """Which extents have one of these offsets?"""
    wanted = np.sort(np.array(offsets, np.uint64))
    after = np.searchsorted(wanted, last_offsets(rows), "right")
    mask: Mask = np.searchsorted(wanted, rows["offset"]) < after
    return mask


def spans(rows: Extents) -> list[tuple[int, int]]:
    """The start and stop of each run of consecutive offsets. ``rows`` are ordered by offset."""
    if not len(rows):
        return []
    first, last = rows["offset"], np.maximum.accumulate(last_offsets(rows))
    cuts = (first[1:] > last[:-1]) & (first[1:] - last[:-1] > 1)
    starts, ends = first[np.append(True, cuts)].tolist(), last[np.append(cuts, True)].tolist()
    return [(start, end + 1) for start, end in zip(starts, ends, strict=True)]


def find_common_spans(one: Extents, other: Extents) -> list[tuple[int, int]]:
    """The start and stop of each run of offsets that both have."""
    shared_spans, one_spans, other_spans = [], spans(one), spans(other)
    while one_spans and other_spans:
        start, stop = (
            max(one_spans[-1][0], other_spans[-1][0]),
            min(one_spans[-1][1], other_spans[-1][1]),
        )
        if start < stop:
            shared_spans.append((start, stop))
        # Going backwards, the span that starts later cannot overlap any other.
        (one_spans if one_spans[-1][0] == start else other_spans).pop()
    return shared_spans[::-1]


def overlapping(rows: Extents) -> Mask:
    """Which extents share an offset with another one? ``rows`` are ordered by offset."""
    mask, last = np.zeros(len(rows), np.bool_), last_offsets(rows)
    mask[1:] = rows["offset"][1:] <= np.maximum.accumulate(last)[:-1]
    mask[:-1] |= rows["offset"][1:] <= last[:-1]
    return mask


def merge_adjacent(rows: Extents, *, older: bool) -> Extents:
    """Describe the same records with fewer extents. ``rows`` are in the order of their files.

    In an ``older`` log, markers stay apart, so that :func:`find_suspect_offsets` checks each of
    them.
    """
    if len(rows) < 2:
        return rows
    position, length = rows["position"], rows["length"]
    mergeable = ~(rows["repaired"] | rows["doubtful"] | (older & (rows["markers"] > 0)))
    # Element n of ``links`` is about the border after row n.
    links = position[1:] == (position + length)[:-1]
    links &= rows["segment"][1:] == rows["segment"][:-1]
    links &= mergeable[1:] & mergeable[:-1] & (rows["estimated"][1:] == rows["estimated"][:-1])
    in_order = follows(rows)
    if older and not in_order.all():
        links = _link_unordered(rows, links)
    else:
        links &= in_order & (position[1:] // _EXTENT_BYTES == position[:-1] // _EXTENT_BYTES)
    starts = np.flatnonzero(np.append(True, ~links))
    merged = rows[starts]
    merged["offset"] = np.minimum.reduceat(rows["offset"], starts)
    for name in ("transactional", "special"):
        merged[name] = np.logical_or.reduceat(rows[name], starts)
    for name in ("size", "length", "markers"):
        merged[name] = np.add.reduceat(rows[name], starts)
    return merged


def _link_unordered(rows: Extents, links: Mask) -> Mask:
    """Decide which neighbours of an unordered log can be merged.

    It finds the smallest groups of rows that sorting keeps in place, and merges only whole groups.
    """
    highest = np.maximum.accumulate(last_offsets(rows))
    lowest = np.minimum.accumulate(rows["offset"][::-1])[::-1]
    # A group ends where all offsets so far are lower than all that follow.
    cuts = highest[:-1] < lowest[1:]
    links = links & follows(rows[np.argsort(rows["offset"], kind="stable")])
    group = np.append(0, np.cumsum(cuts))
    # A group is broken if it has a border inside that cannot be merged.
    broken = np.zeros(group[-1] + 1, np.bool_)
    broken[group[1:][~cuts & ~links]] = True
    part = (rows["position"][np.append(True, cuts)] // _EXTENT_BYTES)[group]
    whole = ~broken[group]
    mask: Mask = links & whole[1:] & whole[:-1] & (part[1:] == part[:-1])
    return mask


def find_suspect_offsets(rows: Extents, start: int, end: int) -> Mask:
    """Mark the single records of an older release's log that may have a wrong offset.

    Their place in the file says little, so they are compared with the whole log. ``rows`` are in
    the order of its files. Other files show that it has the offsets from ``start`` up to ``end``.
    """
    single: Mask = (rows["size"] == 1) & ~rows["estimated"]
    if not single.any():
        return single
    offsets, order = rows["offset"], np.argsort(rows["offset"], kind="stable")
    shared, trusted = np.empty(len(rows), np.bool_), ~single
    shared[order] = overlapping(rows[order])
    joins = follows(rows[order])
    # A single record is trusted if its offset continues another extent, or is continued by one.
    trusted[order] |= np.append(joins, False) | np.append(False, joins)
    low = int(offsets[trusted].min(initial=start))
    high = int(last_offsets(rows)[trusted].max(initial=max(start, end - 1)))
    outside = (offsets < low) | (offsets > high)
    # A killed broker loses the records that it would have written late: 1, 3, 5 and no more.
    tail = len(rows)
    while tail and offsets[tail - 1] > high:
        tail -= 1
    for row, offset in enumerate(offsets[tail:].tolist(), tail):
        if not high < offset <= high + _MAX_REORDERING:
            break
        outside[row], high = False, offset
    joins = follows(rows)
    # These records continue both of their neighbours in the file.
    in_place = np.append(joins, True) & np.append(offsets[0] == start, joins)
    suspect: Mask = single & (outside | (shared & ~in_place))
    return suspect
