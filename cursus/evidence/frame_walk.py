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
from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.record import MAX_RECORD_BYTES, MIN_RECORD_BYTES
from cursus.formats.record_columns import SLACK
from cursus.formats.text_column import Bytes, Int64s

#: Maximum number of chains that are followed at once.
LANES: Final = 512
#: Minimum number of frames in each chain, estimated from the last window.
_FRAMES_A_LANE: Final = 8
#: When only this many chains remain, a plain loop follows each of them to its end.
_FEW: Final = 8
_U32 = struct.Struct(">I")
_SHORTEST: Final = np.uint32(MIN_RECORD_BYTES)
_RANGE: Final = np.uint32(MAX_RECORD_BYTES - MIN_RECORD_BYTES)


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
) -> Walked:
    """Follow the frames of ``buffer[:filled]`` from its first byte onwards.

    ``data`` is the same buffer as an array, with SLACK bytes after ``filled``. ``guesses`` contains
    the positions from the index where frames may begin, in ascending order. If ``guesses`` is
    ``None``, this function searches for ``record_prefix`` instead. ``frame_bytes`` is the
    approximate length of a frame, or 0 if it is unknown.
    """
    if len(data) < filled + SLACK:
        raise ValueError("too few bytes after the window")
    wanted = min(lanes, filled // max(frame_bytes * _FRAMES_A_LANE, 4 * MIN_RECORD_BYTES))
    if wanted < 2 * _FEW:
        return _plain(buffer, 0, filled)
    while True:
        places = _places(buffer, filled, record_prefix, guesses, wanted)
        if len(places) < 2 * _FEW:
            return _plain(buffer, 0, filled)
        starts, proven, stop, invalid = _lockstep(buffer, data, filled, places)
        if proven:
            return Walked(starts, stop, invalid)
        if guesses is None:
            break
        guesses = None  # the index does not match this file, so search instead
    rest = _plain(buffer, stop, filled)
    return Walked(np.concatenate((starts, rest.starts)), rest.stop, rest.invalid)


def _plain(buffer: bytearray, begin: int, end: int) -> Walked:
    """Follow one frame after another.

    Stop at the first frame that is invalid or extends past ``end``.
    """
    walked = _chain(buffer, begin, end - 3)  # an incomplete length field is not a frame
    if walked.stop > end:
        return Walked(walked.starts[:-1], int(walked.starts[-1]), False)
    return walked


def _places(
    buffer: bytearray, filled: int, record_prefix: bytes, guesses: Int64s | None, wanted: int
) -> Int64s:
    """Return at most ``wanted`` positions where frames may begin, in ascending order.

    The first position is always 0.
    """
    strip = filled // wanted
    targets = np.arange(1, wanted, dtype=np.int64) * strip
    if guesses is not None and len(guesses) >= wanted // 2:
        near = np.searchsorted(guesses, targets)
        places = np.unique(guesses[near[near < len(guesses)]])
        if len(places) >= wanted // 2:
            return np.concatenate((np.zeros(1, np.int64), places))
    found = [0]
    for target in targets.tolist():
        if target <= found[-1]:
            continue
        at = buffer.find(record_prefix, target + 4, filled)
        if at < 0:
            break
        found.append(at - 4)
    return np.array(found, np.int64)


def _lockstep(
    buffer: bytearray, data: Bytes, filled: int, places: Int64s
) -> tuple[Int64s, bool, int, bool]:
    """Follow all chains at once.

    Returns the proven starts of frames, whether these frames cover the window, the position after
    the last frame, and whether an invalid length follows.
    """
    prefixes: NDArray[np.uint32] = np.ndarray((len(data) - 3,), ">u4", data, strides=(1,))
    lane = np.arange(len(places))
    at = places
    goal = np.append(places[1:], filled - 3)  # an incomplete length field is not a frame
    landed = np.empty(len(places), np.int64)
    invalid = np.zeros(len(places), np.bool_)
    steps: list[Int64s] = []
    while len(at) > _FEW:
        # Every chain is inside the window here, so its next length field is inside the buffer.
        length = prefixes[at].astype(np.uint32)
        following = at + length + 4
        going = following < goal
        # The numbers are unsigned. So if a length is too short, the subtraction wraps around to a
        # very large number, which is outside the valid range.
        valid = (length - _SHORTEST) <= _RANGE
        if not valid.all():
            bad = ~valid
            invalid[lane[bad]] = True
            landed[lane[bad]] = at[bad]
            going &= valid
            steps.append(at[valid])
            arrived = valid & ~going
        else:
            steps.append(at)
            if going.all():
                at = following
                continue
            arrived = ~going
        landed[lane[arrived]] = following[arrived]
        lane, at, goal = lane[going], following[going], goal[going]
    for number, begin, end in zip(lane.tolist(), at.tolist(), goal.tolist(), strict=True):
        # The last frame of a chain may begin before its goal and end after it.
        walked = _chain(buffer, begin, end)
        landed[number], invalid[number] = walked.stop, walked.invalid
        steps.append(walked.starts)
    missed = np.flatnonzero((landed[:-1] != places[1:]) | invalid[:-1])
    starts = np.sort(np.concatenate(steps))
    last = int(missed[0]) if len(missed) else len(places) - 1
    if len(missed):
        starts = starts[: np.searchsorted(starts, places[last + 1])]
    stop = int(landed[last])
    if stop > filled:
        # The last frame extends past the end of the window, so it is incomplete.
        stop, starts = int(starts[-1]), starts[:-1]
        return starts, True, stop, False
    ended = bool(invalid[last]) or last == len(places) - 1
    return starts, ended, stop, bool(invalid[last])


def _chain(buffer: bytearray, begin: int, goal: int) -> Walked:
    """Follow one frame after another, up to the first frame that begins at ``goal`` or later."""
    starts: list[int] = []
    at, invalid = begin, False
    unpack = _U32.unpack_from
    while at < goal:
        (length,) = unpack(buffer, at)
        if not MIN_RECORD_BYTES <= length <= MAX_RECORD_BYTES:
            invalid = True
            break
        starts.append(at)
        at += 4 + length
    return Walked(np.array(starts, np.int64), at, invalid)
