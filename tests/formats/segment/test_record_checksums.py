"""The checksum file against the vectors of docs/spec/segments.md, section 24."""

import random

import numpy as np
import pytest

from cursus.formats.segment.frames import find_complete_frames
from cursus.formats.segment.record_checksums import (
    CHANGED,
    INTACT,
    UNCHECKED,
    ChecksumFile,
    encode,
    encode_packed_header,
)

FRAMES = {1000: b"123456789", 1001: b"cursus", 1002: b"a" * 300}
SLOTS = bytes.fromhex(
    "e3069283 6b49d200 a1ce1309  bf06c965 6b49d200 088d9706  a6036a7a 00000000 560a132c"
)
KEPT = {1000: FRAMES[1000], 1002: FRAMES[1002]}
PACKED = b"CURSUS.CRC.PACK1" + bytes.fromhex(
    "00000000 00000135"
    "00000000 00000000 00000000 e3069283 6b49d200 a1ce1309"
    "00000002 00000009 bf06c965 a6036a7a 00000000 560a132c"
)


def open_bytes(data, log_bytes=309):
    return ChecksumFile(lambda size, at: data[at : at + size], len(data), 1000, log_bytes)


def check(data, frames):
    """Return the states, which must be the same with arrays and one by one."""
    log = b"".join(frames.values())
    file = open_bytes(data, len(log))
    lengths = np.array([len(frame) for frame in frames.values()])
    starts = lengths.cumsum() - lengths
    slots = file.look_up(np.array([*frames], np.uint64), starts)
    states = slots.check(np.frombuffer(log, np.uint8), starts, lengths).tolist()
    for (offset, frame), start, state in zip(frames.items(), starts, states, strict=True):
        slot = file.find(offset, start)
        assert state == (slot.check(frame) if slot else UNCHECKED)
    return states


def test_the_writers_give_the_vectors():
    assert encode([b"123456789", b"cursus"], 1000, 0, 1_800_000_000) == (SLOTS[:24], 0xBF06C965)
    for unknown in (0, -5, 1 << 32):
        assert encode([b"a" * 300], 1002, 0xBF06C965, unknown)[0] == SLOTS[24:]
    kept = open_bytes(SLOTS).look_up(np.array([1000, 1002, 1003], np.uint64))
    assert encode_packed_header(309) + kept.encode_entries(np.array([0, 9, 309])) == PACKED


def test_a_large_batch_gets_the_slots_of_single_records():
    frames = [size.to_bytes(4) + bytes([size % 251]) * size for size in range(200, 300)]
    first, crc, singles = (1 << 64) - 101, 7, b""
    for offset, frame in enumerate(frames, first):
        slot, crc = encode([frame], offset, crc, 99)
        singles += slot
    for batch in (frames, find_complete_frames(b"".join(frames))):
        assert encode(batch, first, 7, 99) == (singles, crc)
    slots, _ = encode(frames, 1000, 0)
    file = open_bytes(slots[:24] + bytes(4) + slots[28:])  # two guards depend on this CRC
    assert (file.count_slots(1000, 10), file.count_slots(1001, 200)) == (8, 97)


def test_only_the_changed_record_is_accused():
    assert check(SLOTS, FRAMES | {1001: b"cursor"}) == [INTACT, CHANGED, INTACT]
    assert check(SLOTS, FRAMES | {1001: b"longer!"}) == [INTACT, UNCHECKED, INTACT]
    for data in (SLOTS, PACKED):
        assert check(data, KEPT | {1002: b"b" * 300}) == [INTACT, CHANGED]
        assert check(data, {999: b"x", 1003: b"x", (1 << 64) - 1: b"x"}) == [UNCHECKED] * 3


@pytest.mark.parametrize("offset", [1001, 1003, 1 << 60])
def test_a_changed_offset_in_a_compacted_log_is_found_by_its_position(offset):
    assert open_bytes(PACKED).find(offset, position=9).offset == 1002
    assert open_bytes(PACKED).find(offset, position=0).offset == 1000
    assert open_bytes(PACKED, log_bytes=315).find(offset, position=9) is None


@pytest.mark.parametrize(
    ("data", "frames"), [(SLOTS, FRAMES), (PACKED, KEPT)], ids=["plain", "packed"]
)
def test_a_damaged_file_accuses_no_record(data, frames):
    number, size, rng = int.from_bytes(data), len(data), random.Random(1)
    damaged = [(number ^ 1 << bit).to_bytes(size) for bit in range(8 * size)]
    for at in range(size):
        damaged += (data[:at], data[at:], bytes(at) + data[at:], data[:at] + rng.randbytes(40))
    for content in damaged:
        assert CHANGED not in check(content, frames)


def test_the_first_record_continues_from_zero():
    file = open_bytes(SLOTS)
    assert file.read_crc_before(1000) == 0
    assert file.confirms(b"".join(FRAMES.values()), 1000, 3)
