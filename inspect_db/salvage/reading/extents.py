"""Describe where the records of a log are, in memory that does not grow with their number.

A *salvage* exports the readable records of a damaged log. It first locates them, keeps their
locations in NumPy arrays, and queries these arrays here.

An *extent* is a part of a segment that holds nothing but the records with the offsets ``offset`` to
``offset + record_count - 1``, each of them once. In the logs of older releases, their order within
the extent can be any. A record with a flaw is always an extent of its own.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray


class Extent(NamedTuple):
    """One row of :data:`Extents`."""

    offset: int
    record_count: int
    #: The byte range in the file.
    position: int
    length: int
    #: The index of the file among the segments of the log.
    segment: int
    #: How many of the records are transaction markers.
    marker_count: int
    #: The format stores no offsets and earlier records are lost, so only the order is known.
    estimated: bool
    #: The record was read despite a wrong length field.
    repaired: bool
    #: The record may be corrupt.
    doubtful: bool
    #: A record may have transaction fields.
    transactional: bool
    #: The extent may hold records that a restore skips, so ``record_count`` does not say how many
    #: are restored. These are versioned events, aborted records, and control records other than
    #: markers.
    needs_decoding: bool
    #: Each record matches a checksum.
    checked: bool
    #: Each record contains a right checksum, which proves its bytes, but not its place in the log.
    has_own_checksum: bool
    #: Each record is a loss record. They count as markers, but belong to no transaction.
    is_loss_record: bool


# The NumPy type of each field of ``Extent``, in order. ``?`` is a boolean.
EXTENT_DTYPE: Final = np.dtype(
    list(zip(Extent._fields, ("u8", "u4", "i8", "i4", "i4", "u4", *"????????"), strict=True))
)
Extents = NDArray[np.void]
Mask = NDArray[np.bool_]
NO_EXTENTS: Final[Extents] = np.empty(0, EXTENT_DTYPE)
#: An extent is read at once, so it ends at the first possible place after a multiple of this size.
EXTENT_BYTES: Final = 1 << 20
#: Older releases wrote out of order. At the end of a log, a record may have been written before
#: this many lower offsets, which a crash then lost.
_MAX_REORDERING: Final = 64


def get_last_offsets(extents: Extents) -> NDArray[np.uint64]:
    """The highest offset of each extent."""
    return np.asarray(extents["offset"] + (extents["record_count"] - 1), np.uint64)


def drop_marker_only(extents: Extents) -> Extents:
    """The extents that have a record other than a transaction marker."""
    return extents[extents["marker_count"] < extents["record_count"]]


def drop_loss_records(extents: Extents) -> Extents:
    """The extents of the records that a broker has written."""
    return extents[np.logical_not(extents["is_loss_record"])]


def continues_previous(extents: Extents) -> Mask:
    """For each extent but the first: do its offsets continue those of the extent before it?"""
    first, last = extents["offset"][1:], get_last_offsets(extents)[:-1]
    mask: Mask = (first > last) & (first - last == 1)
    return mask


def begins_within(extents: Extents, start: int, stop: int) -> Mask:
    """Which extents begin at an offset from ``start`` up to ``stop``?"""
    mask: Mask = (extents["offset"] >= start) & (extents["offset"] < stop)
    return mask


def covers_offsets(extents: Extents, offsets: NDArray[np.uint64]) -> Mask:
    """For each offset: is it in one of the extents? ``extents`` are ordered by offset."""
    if not len(extents):
        return np.zeros(len(offsets), np.bool_)
    next_index = np.searchsorted(extents["offset"], offsets, "right")
    mask: Mask = (next_index > 0) & (offsets <= get_last_offsets(extents)[next_index - 1])
    return mask


def has_any_offset(extents: Extents, offsets: Sequence[int]) -> Mask:
    """Which extents have one of these offsets?"""
    sorted_offsets = np.sort(np.array(offsets, np.uint64))
    next_index = np.searchsorted(sorted_offsets, get_last_offsets(extents), "right")
    mask: Mask = np.searchsorted(sorted_offsets, extents["offset"]) < next_index
    return mask


def list_offset_spans(extents: Extents) -> list[tuple[int, int]]:
    """The start and stop of each run of consecutive offsets. ``extents`` are ordered by offset."""
    if not len(extents):
        return []
    first = extents["offset"]
    last = np.maximum.accumulate(get_last_offsets(extents))
    precedes_gap = (first[1:] > last[:-1]) & (first[1:] - last[:-1] > 1)
    starts = first[np.append(True, precedes_gap)].tolist()
    ends = last[np.append(precedes_gap, True)].tolist()
    return [(start, end + 1) for start, end in zip(starts, ends, strict=True)]


def list_unchecked_ranges(extents: Extents) -> list[tuple[int, int]]:
    """The first and last offset of each run of unchecked records, which gaps do not interrupt."""
    is_confirmed = extents["checked"] | extents["has_own_checksum"]
    borders = np.flatnonzero(np.diff(is_confirmed, prepend=True, append=True))
    first, last = extents["offset"][borders[::2]], get_last_offsets(extents)[borders[1::2] - 1]
    return list(zip(first.tolist(), last.tolist(), strict=True))


def find_common_spans(one: Extents, other: Extents) -> list[tuple[int, int]]:
    """The start and stop of each run of offsets that both have."""
    shared_spans = []
    one_spans = list_offset_spans(one)
    other_spans = list_offset_spans(other)
    while one_spans and other_spans:
        one_start, one_stop = one_spans[-1]
        other_start, other_stop = other_spans[-1]
        start = max(one_start, other_start)
        stop = min(one_stop, other_stop)
        if start < stop:
            shared_spans.append((start, stop))
        # Going backwards, the span that starts later cannot overlap any other.
        if one_start >= other_start:
            one_spans.pop()
        else:
            other_spans.pop()
    return shared_spans[::-1]


def overlaps_another(extents: Extents) -> Mask:
    """Which extents share an offset with another one? ``extents`` are ordered by offset."""
    mask = np.zeros(len(extents), np.bool_)
    last = get_last_offsets(extents)
    mask[1:] = extents["offset"][1:] <= np.maximum.accumulate(last)[:-1]
    mask[:-1] |= extents["offset"][1:] <= last[:-1]
    return mask


def merge_adjacent(extents: Extents, *, older_release: bool) -> Extents:
    """Describe the same records with fewer extents. ``extents`` are in the order of their files.

    In the log of an older release, markers stay apart, so that :func:`find_suspect_offsets` checks
    each of them.
    """
    if len(extents) < 2:
        return extents
    position, length = extents["position"], extents["length"]
    mergeable = ~(extents["repaired"] | extents["doubtful"])
    if older_release:
        mergeable &= extents["marker_count"] == 0
    merges_with_next = position[1:] == (position + length)[:-1]
    for name in ("segment", "estimated", "checked", "has_own_checksum", "is_loss_record"):
        merges_with_next &= extents[name][1:] == extents[name][:-1]
    merges_with_next &= mergeable[1:] & mergeable[:-1]
    in_order = continues_previous(extents)
    if older_release and not in_order.all():
        merges_with_next = _link_unordered(extents, merges_with_next)
    else:
        file_chunk = position // EXTENT_BYTES
        merges_with_next &= in_order & (file_chunk[1:] == file_chunk[:-1])
    starts = np.flatnonzero(np.append(True, ~merges_with_next))
    merged = extents[starts]
    merged["offset"] = np.minimum.reduceat(extents["offset"], starts)
    for name in ("transactional", "needs_decoding"):
        merged[name] = np.logical_or.reduceat(extents[name], starts)
    for name in ("record_count", "length", "marker_count"):
        merged[name] = np.add.reduceat(extents[name], starts)
    return merged


def _link_unordered(extents: Extents, merges_with_next: Mask) -> Mask:
    """Narrow ``merges_with_next`` for a log whose records are out of order.

    A merged extent must hold a complete range of offsets. So the rows are divided into the smallest
    groups that sorting keeps in place. For example, the offsets 1, 0, 2, 5, 3 form the groups (1,
    0), (2) and (5, 3). The first two merge into one extent, 0 to 2. The last lacks offset 4, so it
    is *broken*, and its rows stay apart.
    """
    highest_so_far = np.maximum.accumulate(get_last_offsets(extents))
    lowest_from_here = np.minimum.accumulate(extents["offset"][::-1])[::-1]
    # A group ends where all offsets so far are lower than all that follow.
    ends_group = highest_so_far[:-1] < lowest_from_here[1:]
    by_offset = extents[np.argsort(extents["offset"], kind="stable")]
    merges_with_next = merges_with_next & continues_previous(by_offset)
    group_numbers = np.append(0, np.cumsum(ends_group))
    # A group is broken if it has a border inside that cannot be merged.
    is_broken = np.zeros(group_numbers[-1] + 1, np.bool_)
    is_broken[group_numbers[1:][~ends_group & ~merges_with_next]] = True
    # Apply the size limit to the start of each group, so that it never splits a group.
    group_positions = extents["position"][np.append(True, ends_group)]
    file_chunk = (group_positions // EXTENT_BYTES)[group_numbers]
    in_whole_group = ~is_broken[group_numbers]
    mask: Mask = (
        merges_with_next
        & in_whole_group[1:]
        & in_whole_group[:-1]
        & (file_chunk[1:] == file_chunk[:-1])
    )
    return mask


def find_suspect_offsets(extents: Extents, start: int, end: int) -> Mask:
    """Mark the one-record extents of an older release's log whose offset may be corrupt.

    Such a log is unordered, so a jump between neighbours proves nothing. A record is suspect if:

    * its offset is outside the range of the trusted offsets, like 900 in 0, 1, 900, 3, 4; or
    * it repeats an offset and does not fit its neighbours, like the first 4 in 0, 1, 4, 3, 4.

    ``extents`` are in file order. Other files show that the log has the offsets from ``start`` up
    to ``end``, so these are always in range.
    """
    is_single: Mask = (extents["record_count"] == 1) & ~extents["estimated"]
    if not is_single.any():
        return is_single
    offsets = extents["offset"]
    order = np.argsort(extents["offset"], kind="stable")
    repeats_offset = np.empty(len(extents), np.bool_)
    is_trusted = ~is_single
    repeats_offset[order] = overlaps_another(extents[order])
    is_consecutive = continues_previous(extents[order])
    # A single record is trusted if its offset continues another extent, or is continued by one.
    is_trusted[order] |= np.append(is_consecutive, False) | np.append(False, is_consecutive)
    lowest_trusted = int(offsets[is_trusted].min(initial=start))
    highest_trusted = int(get_last_offsets(extents)[is_trusted].max(initial=max(start, end - 1)))
    is_out_of_range = (offsets < lowest_trusted) | (offsets > highest_trusted)
    is_out_of_range[_find_reordered_tail(offsets, highest_trusted)] = False
    is_consecutive = continues_previous(extents)
    # Of two records with one offset, trust the one that fits its neighbours in the file.
    fits_previous = np.append(offsets[0] == start, is_consecutive)
    fits_neighbours = fits_previous & np.append(is_consecutive, True)
    suspect: Mask = is_single & (is_out_of_range | (repeats_offset & ~fits_neighbours))
    return suspect


def _find_reordered_tail(offsets: NDArray[np.uint64], highest_trusted: int) -> slice:
    """Find the last records of a log that rise above ``highest_trusted`` in small steps.

    A killed broker loses the records that it would have written late, so a log can end 1, 3, 5.
    """
    start = len(offsets)
    while start and offsets[start - 1] > highest_trusted:
        start -= 1
    stop = start
    for offset in offsets[start:].tolist():
        if not highest_trusted < offset <= highest_trusted + _MAX_REORDERING:
            break
        highest_trusted = offset
        stop += 1
    return slice(start, stop)
