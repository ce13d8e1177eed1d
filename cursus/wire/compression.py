"""Compress and decompress frame payloads.

Client and server negotiate one of four compression methods, and all later frames use this method.
Every method except ``none`` compresses even an empty payload::

    0  none     the payload is not changed
    1  gzip     RFC 1952; a reader also accepts several consecutive members
    2  snappy   one raw block; a reader also accepts xerial framing:
                8 bytes magic, 8 bytes of versions, then (u32 length, raw block) ...
    3  lz4      the LZ4 frame format; a reader also accepts 0 bytes as an empty payload

The frame header contains the decompressed length. The receiver stops decompressing as soon as the
result exceeds this length. Before it allocates a buffer, it refuses a length that the compressed
bytes cannot produce.

Source: docs/spec/wire-v2.md, section 12; docs/spec/README.md, decisions 67 and 84.
"""

import zlib
from enum import IntEnum
from typing import Final

import cramjam

from cursus.wire.errors import WireError


class Compression(IntEnum):
    """The compression methods, with their numbers in negotiation frames and flags."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3


#: Maximum number of bytes that one compressed byte can produce. Snappy needs 3 bytes to repeat 64
#: bytes. In lz4, each byte of a length field adds at most 255 bytes to the output. Gzip needs no
#: limit, because its output buffer grows as needed.
_MAX_EXPANSION: Final = {Compression.SNAPPY: 22, Compression.LZ4: 255}
#: Maximum number of gzip members or xerial blocks in one payload. Without a limit, a payload with
#: many empty members or blocks would waste time.
_MAX_PARTS: Final = 65_536
_GZIP: Final = 31  # zlib's ``wbits`` for a gzip header and trailer
_GZIP_CHUNK_BYTES: Final = 1 << 14
#: *Xerial* framing is the container of the Java library snappy-java, which Kafka also uses.
_XERIAL_MAGIC: Final = bytes.fromhex("82534e4150505900")
_XERIAL_HEADER: Final = 16
#: Version 1, independent blocks of at most 4 MiB, and no checksums, because the Wire v2 frame has a
#: CRC32C. The frame writer of cramjam is not used, because it only writes linked blocks, which the
#: Java client refuses.
_LZ4_HEADER: Final = bytes.fromhex("04224d18607073")
_LZ4_BLOCK: Final = 1 << 22
#: This bit in the length of a block means that the block is not compressed.
_LZ4_STORED: Final = 1 << 31
_LZ4_END: Final = bytes(4)


def compress(compression: Compression, data: bytes) -> bytes:
    """Compress the payload of a frame."""
    if compression == Compression.NONE:
        return data
    if compression == Compression.GZIP:
        return zlib.compress(data, wbits=_GZIP)
    if compression == Compression.SNAPPY:
        return bytes(cramjam.snappy.compress_raw(data))
    return _compress_lz4(data)


def decompress(compression: Compression, data: bytes, size: int) -> bytes:
    """Decompress ``data`` to exactly ``size`` bytes.

    Raises :class:`WireError` ``decompress_failed``, or ``decoded_length_mismatch`` if the result is
    longer or shorter. The caller must check that ``size`` is within the limit for a frame.
    """
    if compression == Compression.NONE:
        payload = data
    elif compression == Compression.GZIP:
        payload = _decompress_gzip(data, size)
    elif compression == Compression.SNAPPY:
        payload = _decompress_snappy(data, size)
    else:
        payload = _decompress_lz4(data, size)
    if len(payload) != size:
        raise _length_mismatch(size, len(payload))
    return payload


def _length_mismatch(size: int, actual: int) -> WireError:
    actual_text = f"more than {size}" if actual > size else str(actual)
    return WireError(
        "decoded_length_mismatch", f"the payload has {actual_text} bytes, the header says {size}"
    )


def _decompression_error(reason: object, position: int = 0) -> WireError:
    return WireError("decompress_failed", f"the payload cannot be decompressed: {reason}", position)


def _decompress_gzip(data: bytes, size: int) -> bytes:
    """Decompress gzip data, and stop after ``size + 1`` bytes.

    The data is passed to zlib in small steps, because zlib copies all bytes that follow a member.
    """
    parts: list[bytes] = []
    capacity = size + 1
    position = 0
    members = 0
    while position < len(data) or not members:
        member = zlib.decompressobj(_GZIP)
        while not member.eof:
            chunk = data[position : position + _GZIP_CHUNK_BYTES]
            if not chunk:
                raise _decompression_error("a gzip member is cut short", position)
            try:
                part = member.decompress(chunk, capacity)
            except zlib.error as error:
                raise _decompression_error(error, position) from None
            parts.append(part)
            capacity -= len(part)
            if not capacity:
                return b"".join(parts)
            position += len(chunk) - len(member.unused_data)
        members += 1
        if members > _MAX_PARTS:
            raise _decompression_error(f"more than {_MAX_PARTS} gzip members", position)
    return b"".join(parts)


def _decompress_snappy(data: bytes, size: int) -> bytes:
    blocks = _split_xerial_blocks(data) if data.startswith(_XERIAL_MAGIC) else [data]
    total = 0
    for block in blocks:
        try:
            total += cramjam.snappy.decompress_raw_len(block)
        except cramjam.DecompressionError as error:
            raise _decompression_error(error) from None
    if total != size:
        raise _length_mismatch(size, total)
    return b"".join([_decompress_snappy_block(block) for block in blocks])


def _split_xerial_blocks(data: bytes) -> list[bytes]:
    blocks: list[bytes] = []
    position = _XERIAL_HEADER
    if len(data) < position:
        raise _decompression_error("the header of the xerial framing is cut short", len(data))
    while position < len(data):
        length = int.from_bytes(data[position : position + 4], "big")
        position += 4
        if position + length > len(data):
            raise _decompression_error(
                "a block of the xerial framing runs past the end", position - 4
            )
        blocks.append(data[position : position + length])
        position += length
        if len(blocks) > _MAX_PARTS:
            raise _decompression_error(f"more than {_MAX_PARTS} blocks", position)
    return blocks


def _decompress_snappy_block(block: bytes) -> bytes:
    size = cramjam.snappy.decompress_raw_len(block)
    _check_expansion(Compression.SNAPPY, block, size)
    return _decompress_bounded(cramjam.snappy.decompress_raw_into, block, size)


def _decompress_lz4(data: bytes, size: int) -> bytes:
    if not data:
        return b""
    _check_expansion(Compression.LZ4, data, size)
    return _decompress_bounded(cramjam.lz4.decompress_into, data, size)


def _check_expansion(compression: Compression, data: bytes, size: int) -> None:
    """Refuse a decompressed length that ``data`` cannot produce."""
    if size > len(data) * _MAX_EXPANSION[compression]:
        raise _decompression_error(
            f"{len(data)} bytes of {compression.name.lower()} cannot give {size}"
        )


def _decompress_bounded(decompress_into: object, data: bytes, size: int) -> bytes:
    """Decompress ``data`` with a function from cramjam.

    The buffer has one byte more than ``size``, so that a longer result can be detected.
    """
    buffer = bytearray(size + 1)
    try:
        written: int = decompress_into(data, buffer)  # type: ignore[operator]
    except cramjam.DecompressionError as error:
        raise _decompression_error(error) from None
    return bytes(memoryview(buffer)[:written])


def _compress_lz4(data: bytes) -> bytes:
    parts = [_LZ4_HEADER]
    for start in range(0, len(data), _LZ4_BLOCK):
        block = data[start : start + _LZ4_BLOCK]
        packed = bytes(cramjam.lz4.compress_block(block, mode="default", store_size=False))
        if len(packed) < len(block):
            parts += (len(packed).to_bytes(4, "little"), packed)
        else:
            parts += ((len(block) | _LZ4_STORED).to_bytes(4, "little"), block)
    return b"".join([*parts, _LZ4_END])
