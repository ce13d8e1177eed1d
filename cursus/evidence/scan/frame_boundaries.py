"""Find the frames in a window by following many chains of frames at once.

Frames have no separators, so only the length of a frame leads to the next one. A plain walk follows
one length at a time. This module splits a window into strips, guesses the start of a frame in each,
and follows all chains in lockstep. Each step is one operation on arrays.

Guesses come from the offset index or from a search for the first bytes of the partition's records,
and each guess is checked. The first chain begins at the end of the previous frames, so it is
correct. If it ends exactly at the next guess, the chain from that guess is correct, too, and so on.
If a chain does not reach the next guess, a plain walk reads the rest of the window. The result is
therefore always the same as that of a plain walk.

Source: docs/spec/segments.md, sections 3 and 5; docs/design.md, principle 10.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.record import MAX_RECORD_BYTES, MIN_RECORD_BYTES
from cursus.formats.segment.columns import SLACK
from cursus.formats.segment.text_column import Bytes, Int64s

#: Maximum number of chains that are followed at once.
LANES: Final = 1024
#: Maximum number of chains without an index. Each of them costs a search.
_SEARCHED_LANES: Final = 384
#: Minimum number of frames in each chain, estimated from the last window.
_FRAMES_A_LANE: Final = 8
#: When only this many chains remain, a plain loop follows each of them to its end.
_FEW: Final = 8
_U32 = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class Tuning:
    """Sizes that affect only the speed of a scan.

    ``window`` is the number of bytes in one read, unless a single record is larger. ``records`` is
    the maximum number of records in a batch. ``lanes`` is the number of chains of frames that are
    followed at once. Files with fewer than ``plain_below`` bytes use the plain scan, because array
    operations on a few records are slower.
    """

    window: int = 4 << 20
    records: int = 32_768
    lanes: int = LANES
    plain_below: int = 32 << 10


@dataclass(frozen=True, slots=True)
class Walked:
    """Complete consecutive frames in a buffer.

    ``starts`` contains the position of each frame, and ``stop`` is the position after the last
    frame. If ``invalid`` is true, an impossible length follows. Otherwise the next frame is
    incomplete in the buffer.
    """

    starts: Int64s
    stop: int
    invalid: bool


def walk(
    buffer: bytearray,
    data: Bytes,
    filled: int,
    *,
    record_prefix: bytes,
    guesses: Int64s | None = None,
    frame_bytes: int = 0,
    lanes: int = LANES,
    least: int = MIN_RECORD_BYTES,
) -> Walked:
    """Follow the frames of ``buffer[:filled]`` from its first byte onwards.

    ``data`` is the same buffer as an array, with SLACK bytes after ``filled``. ``guesses`` contains
    the positions from the index where frames may begin, in ascending order. If ``guesses`` is
    ``None``, this function searches for ``record_prefix`` instead. ``frame_bytes`` is the
    approximate length of a frame, or 0 if it is unknown. ``least`` is the smallest valid length.
    """
    if len(data) < filled + SLACK:
        raise ValueError("too few bytes after the window")
    wanted = min(lanes, filled // max(frame_bytes * _FRAMES_A_LANE, 4 * MIN_RECORD_BYTES))
    if wanted < 2 * _FEW:
        return _plain(buffer, 0, filled, least)
    while True:
        places = _places(buffer, filled, record_prefix, guesses, wanted)
        if len(places) < 2 * _FEW:
            return _plain(buffer, 0, filled, least)
        starts, proven, stop, invalid = _lockstep(buffer, data, filled, places, least)
        if proven:
            return Walked(starts, stop, invalid)
        if guesses is None:
            break
        guesses = None  # the index does not match this file, so search instead
    rest = _plain(buffer, stop, filled, least)
    return Walked(np.concatenate((starts, rest.starts)), rest.stop, rest.invalid)


def walk_by_address(data: Bytes, filled: int, address: bytes, least: int) -> Walked | None:
    """Like :func:`walk`, for older records, which have no index and come in small files.

    All frames that begin with ``address`` are found at once. The result is ``None`` unless they
    follow each other from the first byte on, up to an incomplete frame or the end of the window.
    """
    # The second byte is the length of the topic name, which is rare in text.
    starts = np.flatnonzero(data[5:filled] == address[1])
    head = address[:8] if len(address) >= 8 else address[:4]
    words: NDArray[Any] = np.ndarray((filled,), f"u{len(head)}", data, 4, (1,))
    starts = starts[words[starts] == np.frombuffer(head, words.dtype)[0]]
    prefixes: NDArray[np.uint32] = np.ndarray((filled,), ">u4", data, strides=(1,))
    lengths = prefixes[starts].astype(np.int64)
    ends = starts + lengths + 4
    if not len(starts) or starts[0] or (ends[:-1] != starts[1:]).any():
        return None
    if lengths.min() < least or lengths.max() > MAX_RECORD_BYTES:
        return None
    if ends[-1] > filled:
        return Walked(starts[:-1], int(starts[-1]), False)
    return Walked(starts, int(ends[-1]), False) if filled - ends[-1] < 4 + least else None


def _plain(buffer: bytearray, begin: int, end: int, least: int) -> Walked:
    """Follow one frame after another.

    Stop at the first frame that is invalid or extends past ``end``.
    """
    walked = _chain(buffer, begin, end - 3, least)  # an incomplete length field is not a frame
    if walked.stop > end:
        return Walked(walked.starts[:-1], int(walked.starts[-1]), False)
    return walked


def _places(
    buffer: bytearray, filled: int, record_prefix: bytes, guesses: Int64s | None, wanted: int
) -> Int64s:
    """Return at most ``wanted`` positions where frames may begin, in ascending order.

    The first position is always 0.
    """
    searched = min(wanted, _SEARCHED_LANES)
    if guesses is not None and len(guesses) >= searched // 2:
        near = np.searchsorted(guesses, np.arange(1, wanted) * (filled // wanted))
        places = guesses[near[near < len(guesses)]]
        places = places[np.diff(places, prepend=0) > 0]
        if len(places) >= searched // 2:
            return np.concatenate((np.zeros(1, np.int64), places))
    found = [0]
    strip = filled // searched
    for target in range(strip, strip * searched, strip):
        if target <= found[-1]:
            continue
        at = buffer.find(record_prefix, target + 4, filled)
        if at < 0:
            break
        found.append(at - 4)
    return np.array(found, np.int64)


def _lockstep(
    buffer: bytearray, data: Bytes, filled: int, places: Int64s, least: int
) -> tuple[Int64s, bool, int, bool]:
    """Follow all chains at once.

    Returns the proven starts of frames, whether these frames cover the window, the position after
    the last frame, and whether an invalid length follows.
    """
    starts, ends = _chains(buffer, data, places, np.append(places[1:], filled - 3), least)
    # The numbers are unsigned. So if a length is too short, the subtraction wraps around to a very
    # large number, which is outside the valid range.
    invalid = (ends - starts - (4 + least)).view(np.uint64) > np.uint64(MAX_RECORD_BYTES - least)
    stops = invalid.copy()
    stops[:-1] |= ends[:-1] != starts[1:]
    stops[-1] = True
    last = int(stops.argmax())
    if invalid[last] or ends[last] > filled:
        return starts[:last], True, int(starts[last]), bool(invalid[last])
    return starts[: last + 1], last == len(starts) - 1, int(ends[last]), False


def _chains(
    buffer: bytearray, data: Bytes, at: Int64s, goal: Int64s, least: int
) -> tuple[Int64s, Int64s]:
    """Follow each chain from ``at`` to the last frame that begins before its ``goal``.

    Returns the starts and the ends of all frames, in ascending order. Lengths are not checked here,
    because one check of all frames is much faster than a check in each step.
    """
    prefixes: NDArray[np.uint32] = np.ndarray((len(data) - 3,), ">u4", data, strides=(1,))
    lane = np.arange(len(at), dtype=np.min_scalar_type(len(at)))
    steps: list[tuple[NDArray[Any], Int64s, Int64s]] = []
    # Replaces all shorter lengths, so that a chain does not crawl through a stretch of zeros.
    too_short = np.int64(least - 1)
    while len(at) > _FEW:
        # Every chain is inside the window here, so its next length field is inside the buffer.
        following = prefixes[at].astype(np.int64)
        np.maximum(following, too_short, out=following)
        following += at
        following += 4
        steps.append((lane, at, following))
        at = following
        going = at < goal
        if np.count_nonzero(going) < len(at):
            lane, at, goal = lane[going], at[going], goal[going]
    for number, begin, end in zip(lane.tolist(), at.tolist(), goal.tolist(), strict=True):
        walked = _chain(buffer, begin, end, least)
        # An invalid length field is listed as a frame without bytes.
        bounds = np.append(walked.starts, [walked.stop] * (1 + walked.invalid))
        steps.append((np.full(len(bounds) - 1, number, lane.dtype), bounds[:-1], bounds[1:]))
    lanes, starts, ends = map(np.concatenate, zip(*steps, strict=True))
    # A stable sort of 16-bit numbers is a radix sort, which is much faster than sorting positions.
    order = np.argsort(lanes, kind="stable")
    return starts[order], ends[order]


def _chain(buffer: bytearray, begin: int, goal: int, least: int) -> Walked:
    """Follow one frame after another, up to the first frame that begins at ``goal`` or later."""
    starts: list[int] = []
    at, invalid = begin, False
    unpack = _U32.unpack_from
    while at < goal:
        (length,) = unpack(buffer, at)
        if not least <= length <= MAX_RECORD_BYTES:
            invalid = True
            break
        starts.append(at)
        at += 4 + length
    return Walked(np.array(starts, np.int64), at, invalid)
