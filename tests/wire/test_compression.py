"""Payloads are compressed for every reader, and decompressed into bounded buffers."""

import random
import tracemalloc
import zlib

import cramjam
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cursus.wire.compression import Compression, compress, decompress
from cursus.wire.errors import WireError
from cursus.wire.frame import MAX_PAYLOAD_BYTES


def outcome(kind: Compression, data: bytes, size: int) -> int | str:
    """The length of the result, or the code of the error."""
    try:
        return len(decompress(kind, data, size))
    except WireError as error:
        return error.code


REFUSALS = {"decoded_length_mismatch", "decompress_failed"}


@given(st.sampled_from(list(Compression)), st.binary(max_size=3000), st.integers(1, 3000))
@settings(max_examples=200, deadline=None)
def test_what_was_compressed_comes_back(kind: Compression, data: bytes, times: int) -> None:
    data *= times
    packed = compress(kind, data)
    assert decompress(kind, packed, len(data)) == data
    for wrong in (len(data) - 1, len(data) + 1):
        assert wrong < 0 or outcome(kind, packed, wrong) in REFUSALS


@pytest.mark.parametrize(
    "data", [b"", b"x", random.Random(1).randbytes(9_000_000), bytes(9_000_000)]
)
def test_lz4_frames_have_independent_blocks(data: bytes) -> None:
    """The Java client refuses linked blocks. Another reader checks the frame."""
    packed = compress(Compression.LZ4, data)
    assert packed[4] & 0x20
    assert bytes(cramjam.lz4.decompress(packed)) == data


@pytest.mark.parametrize("kind", [Compression.GZIP, Compression.SNAPPY, Compression.LZ4])
def test_a_length_that_lies_allocates_nothing(kind: Compression) -> None:
    """100 such frames at once must not take gigabytes."""
    packed = compress(kind, b"small")
    if kind == Compression.SNAPPY:
        packed = b"\x80\x80\x80\x20" + packed[1:]  # claims 64 MiB
    tracemalloc.start()
    try:
        with pytest.raises(WireError):
            decompress(kind, packed, MAX_PAYLOAD_BYTES)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_gzip_bomb_stops_at_the_declared_length() -> None:
    bomb = zlib.compress(bytes(50_000_000), wbits=31)
    tracemalloc.start()
    try:
        with pytest.raises(WireError) as caught:
            decompress(Compression.GZIP, bomb, 1000)
        assert caught.value.code == "decoded_length_mismatch"
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_crowd_of_empty_parts_is_refused() -> None:
    """They cost time and give nothing; a frame has room for millions."""
    xerial = bytes.fromhex("82534e4150505900") + bytes(8)
    for kind, data in (
        (Compression.GZIP, zlib.compress(b"", wbits=31) * 70_000),
        (Compression.SNAPPY, xerial + b"\0\0\0\1\0" * 70_000),
    ):
        with pytest.raises(WireError) as caught:
            decompress(kind, data, 0)
        assert caught.value.code == "decompress_failed"


@pytest.mark.slow
@given(st.sampled_from(list(Compression)), st.binary(max_size=200), st.integers(0, 1000))
@settings(max_examples=300, deadline=None)
def test_any_bytes_give_the_length_or_an_error(kind: Compression, data: bytes, size: int) -> None:
    assert outcome(kind, data, size) in {size, *REFUSALS}


def test_damaged_payloads_fail_or_keep_their_length() -> None:
    """Seeded, so that a failure repeats."""
    chance = random.Random(7)
    text = b"cross-language-compression-" * 40
    for _ in range(10_000):
        kind = chance.choice(list(Compression))
        data = bytearray(compress(kind, text))
        data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
        assert outcome(kind, bytes(data), len(text)) in {len(text), *REFUSALS}
