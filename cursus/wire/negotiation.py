"""The first exchange of a connection: protocol version and compression.

::

    request    u16  lowest version        at least 1
               u16  highest version       at least the lowest
               u16  count                 1 to 4
               u8   compression[count]    in order of preference, without duplicates

    response   u16  version               2
               u8   compression

The client must offer version 2. The broker chooses the first supported compression method in the
client's list. If it supports none of these methods, or if version 2 is not offered, the broker
closes the connection without a response.

Source: docs/spec/wire-v2.md, section 3.
"""

import struct
from collections.abc import Sequence
from typing import Final

import msgspec

from cursus.wire.compression import Compression
from cursus.wire.errors import WireError
from cursus.wire.frame import VERSION
from cursus.wire.reader import Reader

_REQUEST: Final = struct.Struct(">HHH")
_RESPONSE: Final = struct.Struct(">HB")
ALL_COMPRESSIONS: Final = tuple(Compression)


class Offer(msgspec.Struct, frozen=True):
    """The versions and compression methods that a client offers."""

    compressions: tuple[Compression, ...] = (Compression.NONE,)
    lowest_version: int = VERSION
    highest_version: int = VERSION


def encode_offer(offer: Offer) -> bytes:
    """Encode the payload of a negotiation request."""
    count = len(offer.compressions)
    versions = _REQUEST.pack(offer.lowest_version, offer.highest_version, count)
    return versions + bytes(offer.compressions)


def decode_offer(data: bytes) -> Offer:
    """Decode the payload of a negotiation request.

    Raises :class:`WireError` with the first of these codes that applies:
    ``invalid_compression_count``, ``truncated``, ``unsupported_compression``,
    ``duplicate_compression``, ``trailing_bytes``, ``invalid_version_range``.
    """
    if len(data) < _REQUEST.size:
        raise WireError("invalid_compression_count", "the request is cut short", len(data))
    lowest, highest, count = _REQUEST.unpack_from(data)
    if not 1 <= count <= len(ALL_COMPRESSIONS):
        raise WireError("invalid_compression_count", f"{count} compressions", position=4)
    reader = Reader(data, _REQUEST.size)
    compressions: list[Compression] = []
    for position in range(_REQUEST.size, _REQUEST.size + count):
        number = reader.read_u8()
        if number >= len(ALL_COMPRESSIONS):
            raise WireError("unsupported_compression", f"compression {number}", position)
        if number in compressions:
            raise WireError("duplicate_compression", f"compression {number} twice", position)
        compressions.append(ALL_COMPRESSIONS[number])
    reader.require_end()
    if not 1 <= lowest <= highest:
        raise WireError("invalid_version_range", f"versions {lowest} to {highest}", position=0)
    return Offer(tuple(compressions), lowest, highest)


def select_compression(
    offer: Offer, supported: Sequence[Compression] = ALL_COMPRESSIONS
) -> Compression:
    """Choose the compression for a connection.

    Raises :class:`WireError` ``version_out_of_range`` or ``no_common_compression``.
    """
    if not offer.lowest_version <= VERSION <= offer.highest_version:
        message = f"the client speaks versions {offer.lowest_version} to {offer.highest_version}"
        raise WireError("version_out_of_range", message, position=0)
    for compression in offer.compressions:
        if compression in supported:
            return compression
    raise WireError(
        "no_common_compression", "the broker supports none of those offered", position=4
    )


def encode_choice(compression: Compression) -> bytes:
    """Encode the payload of a negotiation response."""
    return _RESPONSE.pack(VERSION, compression)


def decode_choice(data: bytes, offer: Offer | None = None) -> Compression:
    """Decode the choice of the broker, and check that it was in ``offer``.

    Raises :class:`WireError` ``truncated``, ``trailing_bytes``,
    ``invalid_negotiation_response`` or ``compression_not_requested``.
    """
    reader = Reader(data)
    version = reader.read_u16()
    number = reader.read_u8()
    reader.require_end()
    if version != VERSION or number >= len(ALL_COMPRESSIONS):
        message = f"the broker chose version {version}, compression {number}"
        raise WireError("invalid_negotiation_response", message, position=0)
    chosen = ALL_COMPRESSIONS[number]
    if offer is not None and chosen not in offer.compressions:
        message = f"the broker chose {chosen.name.lower()}, which was not offered"
        raise WireError("compression_not_requested", message, position=2)
    return chosen
