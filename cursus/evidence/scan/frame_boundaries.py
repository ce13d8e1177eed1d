"""Find the frames in a window by following many chains of frames at once.

A segment is a series of *frames*, each a 4-byte length and a record, and a *window* is the part of
it that is in memory. Only the length of a frame leads to the next one, and following this *chain*
in a Python loop is slow. So :func:`walk` splits the window into equal strips, guesses the start of
a frame in each, and advances all chains in lockstep, with one array operation for each step::

    chain 0     0 -> 100 -> 210 -> 300    correct, because a window begins with a frame
    chain 1   300 -> 390 -> 500 -> 620    proven, because chain 0 ends exactly at 300
    chain 2   605 -> ...                  a wrong guess, because chain 1 skips 605

A sequential walk reads whatever follows the proven frames, here from byte 620. The result is
therefore always the same as that of a sequential walk through the whole window.

The guesses come from the offset index, or from a search for the bytes with which every record of
the partition begins.

Source: docs/spec/segments.md, sections 3 and 5; docs/design.md, principle 10.
"""

import struct
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.record import MAX_RECORD_BYTES, MIN_RECORD_BYTES
from cursus.formats.segment.columns import PADDING_BYTES
from cursus.formats.segment.text_column import Bytes, Int64s

#: Maximum number of chains that are followed at once.
MAX_CHAINS: Final = 1024
#: Maximum number of chains without an index. Each of them costs a search.
_MAX_SEARCHED_CHAINS: Final = 384
#: Minimum number of frames in each chain, estimated from the last window.
_MIN_FRAMES_PER_CHAIN: Final = 8
#: When only this many chains remain, a Python loop follows each of them to its end.
_FEW_CHAINS: Final = 8
_U32 = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class Tuning:
    """Sizes that affect only the speed of a scan.

    ``window`` is the number of bytes in one read, unless a single record is larger. ``records`` is
    the maximum number of records in a batch. Files below ``min_vectorized_bytes`` are decoded
    record by record, because array operations on a few records are slower.
    """

    window: int = 4 << 20
    records: int = 32_768
    max_chains: int = MAX_CHAINS
    min_vectorized_bytes: int = 32 << 10


@dataclass(frozen=True, slots=True)
class FrameRun:
    """Complete consecutive frames in a buffer.

    ``starts`` contains the position of each frame, and ``stop`` is the position after the last
    frame. Unless an invalid length follows, the next frame is incomplete in the buffer.
    """

    starts: Int64s
    stop: int
    invalid_length_follows: bool = False


def walk(
    buffer: bytearray,
    data: Bytes,
    filled: int,
    *,
    record_prefix: bytes,
    guesses: Int64s | None = None,
    frame_bytes: int = 0,
    max_chains: int = MAX_CHAINS,
    min_length: int = MIN_RECORD_BYTES,
) -> FrameRun:
    """Follow the frames of ``buffer[:filled]`` from its first byte onwards.

    ``data`` is the same buffer as an array, with padding after ``filled``. ``guesses`` contains
    the positions from the index where frames may begin, in ascending order. If ``guesses`` is
    ``None``, this function searches for ``record_prefix`` instead. ``frame_bytes`` is the
    approximate length of a frame, or 0 if it is unknown.
    """
    if len(data) < filled + PADDING_BYTES:
        raise ValueError("too few bytes after the window")
    chain_count = min(
        max_chains, filled // max(frame_bytes * _MIN_FRAMES_PER_CHAIN, 4 * MIN_RECORD_BYTES)
    )
    if chain_count < 2 * _FEW_CHAINS:
        return _walk_sequentially(buffer, 0, filled, min_length)
    # At most two attempts: with guesses from the index, and then with guesses from a search.
    while True:
        chain_starts = _guess_chain_starts(buffer, filled, record_prefix, guesses, chain_count)
        if len(chain_starts) < 2 * _FEW_CHAINS:
            return _walk_sequentially(buffer, 0, filled, min_length)
        proven, covers_window = _walk_in_lockstep(buffer, data, filled, chain_starts, min_length)
        if covers_window:
            return proven
        if guesses is None:
            break
        guesses = None  # the index does not match this file, so search instead
    rest = _walk_sequentially(buffer, proven.stop, filled, min_length)
    return FrameRun(
        np.concatenate((proven.starts, rest.starts)), rest.stop, rest.invalid_length_follows
    )


def walk_older_frames(
    data: Bytes, filled: int, topic_and_partition: bytes, min_length: int
) -> FrameRun | None:
    """Like :func:`walk`, for older records, which have no index and come in small files.

    All frames whose record begins with the bytes ``topic_and_partition`` are found at once. The
    result is ``None`` unless they follow each other from the first byte on, up to an incomplete
    frame or the end of the window.
    """
    # Narrow the candidates in two steps. First compare one byte that is rare in text: the low byte
    # of the topic's length, which is byte 5 of a frame. Then compare 4 or 8 bytes as one integer.
    starts = np.flatnonzero(data[5:filled] == topic_and_partition[1])
    head = topic_and_partition[:8] if len(topic_and_partition) >= 8 else topic_and_partition[:4]
    # Overlapping views: element ``i`` has the bytes of a frame that would begin at byte ``i``.
    record_heads: NDArray[Any] = np.ndarray(
        (filled,), f"u{len(head)}", data, offset=4, strides=(1,)
    )
    (expected_head,) = np.frombuffer(head, record_heads.dtype)
    starts = starts[record_heads[starts] == expected_head]
    length_fields: NDArray[np.uint32] = np.ndarray((filled,), ">u4", data, strides=(1,))
    lengths = length_fields[starts].astype(np.int64)
    ends = starts + lengths + 4
    if not len(starts) or starts[0] != 0 or (ends[:-1] != starts[1:]).any():
        return None
    if lengths.min() < min_length or lengths.max() > MAX_RECORD_BYTES:
        return None
    if ends[-1] > filled:
        return FrameRun(starts[:-1], int(starts[-1]))
    # If another frame would fit after the last match, the caller must use ``walk`` to examine it.
    return FrameRun(starts, int(ends[-1])) if filled - ends[-1] < 4 + min_length else None


def _walk_sequentially(buffer: bytearray, begin: int, end: int, min_length: int) -> FrameRun:
    """Follow one frame after another.

    Stop at the first frame that is invalid or extends past ``end``.
    """
    # A length field that begins in the last three bytes is incomplete.
    walked = _follow_chain(buffer, begin, end - 3, min_length)
    if walked.stop > end:
        return FrameRun(walked.starts[:-1], int(walked.starts[-1]))
    return walked


def _guess_chain_starts(
    buffer: bytearray, filled: int, record_prefix: bytes, guesses: Int64s | None, chain_count: int
) -> Int64s:
    """Return at most ``chain_count`` positions where frames may begin, in ascending order.

    The first position is always 0.
    """
    search_count = min(chain_count, _MAX_SEARCHED_CHAINS)
    if guesses is not None and len(guesses) >= search_count // 2:
        # Take the first index entry of each strip.
        strip_starts = np.arange(1, chain_count) * (filled // chain_count)
        nearest = np.searchsorted(guesses, strip_starts)
        starts = guesses[nearest[nearest < len(guesses)]]
        starts = starts[np.diff(starts, prepend=0) > 0]  # drop duplicates
        if len(starts) >= search_count // 2:
            return np.concatenate((np.zeros(1, np.int64), starts))
    # The index has too few entries, so search each strip for the start of a record.
    matches = [0]
    strip_bytes = filled // search_count
    for target in range(strip_bytes, strip_bytes * search_count, strip_bytes):
        if target <= matches[-1]:
            continue
        position = buffer.find(record_prefix, target + 4, filled)
        if position < 0:
            break
        matches.append(position - 4)
    return np.array(matches, np.int64)


def _walk_in_lockstep(
    buffer: bytearray, data: Bytes, filled: int, chain_starts: Int64s, min_length: int
) -> tuple[FrameRun, bool]:
    """Follow all chains at once.

    Returns the proven frames, and whether a sequential walk would also have stopped after them.
    """
    starts, ends = _follow_chains(
        buffer, data, chain_starts, np.append(chain_starts[1:], filled - 3), min_length
    )
    # The numbers are unsigned. So if a length is too short, the subtraction wraps around to a very
    # large number, which is outside the valid range.
    excess_length = (ends - starts - (4 + min_length)).view(np.uint64)
    is_invalid = excess_length > np.uint64(MAX_RECORD_BYTES - min_length)
    # The proof ends at the first frame that is invalid, or that the next one does not touch.
    ends_proof = is_invalid.copy()
    ends_proof[:-1] |= ends[:-1] != starts[1:]
    ends_proof[-1] = True
    last = int(ends_proof.argmax())
    if is_invalid[last] or ends[last] > filled:
        return FrameRun(starts[:last], int(starts[last]), bool(is_invalid[last])), True
    covers_window = last == len(starts) - 1
    return FrameRun(starts[: last + 1], int(ends[last])), covers_window


def _follow_chains(
    buffer: bytearray, data: Bytes, position: Int64s, goal: Int64s, min_length: int
) -> tuple[Int64s, Int64s]:
    """Follow each chain from ``position`` to the last frame that begins before its ``goal``.

    Returns the starts and the ends of all frames, in ascending order. Lengths are not checked here,
    because one check of all frames is much faster than a check in each step.
    """
    # Overlapping view: element ``i`` is the big-endian 32-bit number at byte ``i``.
    length_fields: NDArray[np.uint32] = np.ndarray((len(data) - 3,), ">u4", data, strides=(1,))
    chain = np.arange(len(position), dtype=np.min_scalar_type(len(position)))
    # For each step: the chain numbers, and the starts and ends of their frames.
    steps: list[tuple[NDArray[Any], Int64s, Int64s]] = []
    # Replaces all shorter lengths, so that a chain does not crawl through a run of zeros.
    too_short = np.int64(min_length - 1)
    while len(position) > _FEW_CHAINS:
        # Every chain is inside the window here, so its next length field is inside the buffer.
        next_position = length_fields[position].astype(np.int64)
        np.maximum(next_position, too_short, out=next_position)
        next_position += position
        next_position += 4
        steps.append((chain, position, next_position))
        position = next_position
        unfinished = position < goal
        if np.count_nonzero(unfinished) < len(position):
            chain, position, goal = chain[unfinished], position[unfinished], goal[unfinished]
    for number, begin, end in zip(chain.tolist(), position.tolist(), goal.tolist(), strict=True):
        walked = _follow_chain(buffer, begin, end, min_length)
        bounds = np.append(walked.starts, walked.stop)
        if walked.invalid_length_follows:
            # List the invalid frame with a length of 0, so that the caller rejects it.
            bounds = np.append(bounds, walked.stop)
        steps.append((np.full(len(bounds) - 1, number, chain.dtype), bounds[:-1], bounds[1:]))
    chains, starts, ends = map(np.concatenate, zip(*steps, strict=True))
    # A stable sort of 16-bit numbers is a radix sort, which is much faster than sorting positions.
    order = np.argsort(chains, kind="stable")
    return starts[order], ends[order]


def _follow_chain(buffer: bytearray, begin: int, goal: int, min_length: int) -> FrameRun:
    """Follow one frame after another, up to the first frame that begins at ``goal`` or later."""
    starts: list[int] = []
    position, invalid = begin, False
    unpack = _U32.unpack_from
    while position < goal:
        (length,) = unpack(buffer, position)
        if not min_length <= length <= MAX_RECORD_BYTES:
            invalid = True
            break
        starts.append(position)
        position += 4 + length
    return FrameRun(np.array(starts, np.int64), position, invalid)
