"""Describe where the records of a log are, in memory that does not grow with their number.

A *stretch* is a part of a segment that holds nothing but the records with the offsets ``offset`` to
``offset + size - 1``, each of them once. In the logs of older releases, their order within the
stretch can be any. A record with a flaw is always a stretch of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray


class Stretch(NamedTuple):
    """One row of :data:`Stretches`. ``size`` is in records, and ``length`` in bytes.

    ``segment`` is the number of the file. ``estimated`` offsets give only the order of the records.
    ``markers`` counts the transaction markers among the records. A ``repaired`` record has a wrong
    length field. ``transactional`` means that a record of the stretch may have transaction fields.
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


STRETCH: Final = np.dtype(
    list(zip(Stretch._fields, ("u8", "u4", "i8", "i4", "i4", "u4", *"?????"), strict=True))
)
Stretches = NDArray[np.void]
Mask = NDArray[np.bool_]
NO_STRETCHES: Final[Stretches] = np.empty(0, STRETCH)
#: A stretch is read at once, so it ends at the first possible place after a multiple of this size.
_BYTES: Final = 1 << 20
#: At the end of an older log, a record may have overtaken this many records that were then lost.
_OVERTAKEN: Final = 64


def last_offsets(rows: Stretches) -> NDArray[np.uint64]:
    """The highest offset of each stretch."""
    return np.asarray(rows["offset"] + (rows["size"] - 1), np.uint64)


def with_data(rows: Stretches) -> Stretches:
    """The stretches that have a record other than a transaction marker."""
    return rows[rows["markers"] < rows["size"]]


def follows(rows: Stretches) -> Mask:
    """For each stretch but the first: do its offsets continue those of the stretch before it?"""
    first, last = rows["offset"][1:], last_offsets(rows)[:-1]
    found: Mask = (first > last) & (first - last == 1)
    return found


def within(rows: Stretches, start: int, stop: int) -> Mask:
    """Which stretches begin at an offset from ``start`` up to ``stop``?"""
    found: Mask = (rows["offset"] >= start) & (rows["offset"] < stop)
    return found


def holds(rows: Stretches, offsets: NDArray[np.uint64]) -> Mask:
    """For each offset: is it in one of the stretches? ``rows`` are ordered by offset."""
    if not len(rows):
        return np.zeros(len(offsets), np.bool_)
    after = np.searchsorted(rows["offset"], offsets, "right")
    found: Mask = (after > 0) & (offsets <= last_offsets(rows)[after - 1])
    return found


def have_any(rows: Stretches, offsets: Sequence[int]) -> Mask:
    """Which stretches have one of these offsets?"""
    wanted = np.sort(np.array(offsets, np.uint64))
    after = np.searchsorted(wanted, last_offsets(rows), "right")
    found: Mask = np.searchsorted(wanted, rows["offset"]) < after
    return found


def spans(rows: Stretches) -> list[tuple[int, int]]:
    """The start and stop of each run of consecutive offsets. ``rows`` are ordered by offset."""
    if not len(rows):
        return []
    first, last = rows["offset"], np.maximum.accumulate(last_offsets(rows))
    cuts = (first[1:] > last[:-1]) & (first[1:] - last[:-1] > 1)
    starts, ends = first[np.append(True, cuts)].tolist(), last[np.append(cuts, True)].tolist()
    return [(start, end + 1) for start, end in zip(starts, ends, strict=True)]


def common(one: Stretches, other: Stretches) -> list[tuple[int, int]]:
    """The start and stop of each run of offsets that both have."""
    found, ours, theirs = [], spans(one), spans(other)
    while ours and theirs:
        start, stop = max(ours[-1][0], theirs[-1][0]), min(ours[-1][1], theirs[-1][1])
        if start < stop:
            found.append((start, stop))
        (ours if ours[-1][0] == start else theirs).pop()
    return found[::-1]


def overlapping(rows: Stretches) -> Mask:
    """Which stretches share an offset with another one? ``rows`` are ordered by offset."""
    found, last = np.zeros(len(rows), np.bool_), last_offsets(rows)
    found[1:] = rows["offset"][1:] <= np.maximum.accumulate(last)[:-1]
    found[:-1] |= rows["offset"][1:] <= last[:-1]
    return found


def joined(rows: Stretches, *, older: bool) -> Stretches:
    """Describe the same records with fewer stretches. ``rows`` are in the order of their files.

    In an ``older`` log, markers stay apart, so that :func:`astray` judges each of them.
    """
    if len(rows) < 2:
        return rows
    position, length = rows["position"], rows["length"]
    plain = ~(rows["repaired"] | rows["doubtful"] | (older & (rows["markers"] > 0)))
    # Element n of ``links`` is about the border after row n.
    links = position[1:] == (position + length)[:-1]
    links &= rows["segment"][1:] == rows["segment"][:-1]
    links &= plain[1:] & plain[:-1] & (rows["estimated"][1:] == rows["estimated"][:-1])
    in_order = follows(rows)
    if older and not in_order.all():
        links = _shuffled_links(rows, links)
    else:
        links &= in_order & (position[1:] // _BYTES == position[:-1] // _BYTES)
    starts = np.flatnonzero(np.append(True, ~links))
    found = rows[starts]
    found["offset"] = np.minimum.reduceat(rows["offset"], starts)
    for name in ("transactional", "special"):
        found[name] = np.logical_or.reduceat(rows[name], starts)
    for name in ("size", "length", "markers"):
        found[name] = np.add.reduceat(rows[name], starts)
    return found


def _shuffled_links(rows: Stretches, links: Mask) -> Mask:
    """Find the smallest groups of rows that sorting keeps in place, and join only whole ones."""
    highest = np.maximum.accumulate(last_offsets(rows))
    lowest = np.minimum.accumulate(rows["offset"][::-1])[::-1]
    cuts = highest[:-1] < lowest[1:]
    links = links & follows(rows[np.argsort(rows["offset"], kind="stable")])
    group = np.append(0, np.cumsum(cuts))
    broken = np.zeros(group[-1] + 1, np.bool_)
    broken[group[1:][~cuts & ~links]] = True
    part = (rows["position"][np.append(True, cuts)] // _BYTES)[group]
    whole = ~broken[group]
    found: Mask = links & whole[1:] & whole[:-1] & (part[1:] == part[:-1])
    return found


def astray(rows: Stretches, start: int, end: int) -> Mask:
    """Which single records of an older log may have a wrong offset?

    Their place in the file says little, so they are compared with the whole log. ``rows`` are in
    the order of its files. Other files show that it has the offsets from ``start`` up to ``end``.
    """
    single: Mask = (rows["size"] == 1) & ~rows["estimated"]
    if not single.any():
        return single
    offsets, order = rows["offset"], np.argsort(rows["offset"], kind="stable")
    shared, firm = np.empty(len(rows), np.bool_), ~single
    shared[order] = overlapping(rows[order])
    joins = follows(rows[order])
    firm[order] |= np.append(joins, False) | np.append(False, joins)
    low = int(offsets[firm].min(initial=start))
    high = int(last_offsets(rows)[firm].max(initial=max(start, end - 1)))
    outside = (offsets < low) | (offsets > high)
    # A killed broker loses the records that it would have written late: 1, 3, 5 and no more.
    tail = len(rows)
    while tail and offsets[tail - 1] > high:
        tail -= 1
    for row, offset in enumerate(offsets[tail:].tolist(), tail):
        if not high < offset <= high + _OVERTAKEN:
            break
        outside[row], high = False, offset
    joins = follows(rows)
    in_place = np.append(joins, True) & np.append(offsets[0] == start, joins)
    found: Mask = single & (outside | (shared & ~in_place))
    return found
