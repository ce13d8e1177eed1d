"""Decode records of ``__consumer_offsets`` that are spelled exactly as brokers write them.

This is the fast path of :mod:`cursus.formats.consumer_offsets.records`, which has the *strict
reader*. ``msgspec`` is many times faster than the strict reader, but it accepts
duplicate keys and other spellings that a broker treats differently. So each decoded document is
encoded again. If the bytes are the same, the payload has no such spelling, and both readers give
the same values. Every other payload needs the strict reader.

Source: docs/spec/consumer-metadata.md, sections 2.2 and 3.
"""

import re
from collections.abc import Sequence
from operator import eq
from typing import Annotated, Final, Literal

import msgspec

from cursus.formats.json import canonical as canonical_json

#: A larger payload is decoded in pieces of about this many bytes, to limit the memory.
PIECE_BYTES: Final = 1 << 20

_LEAP_YEAR: Final = "(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:[02468][048]|[13579][26])00)"
_MONTH_AND_DAY: Final = (
    "(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)|(?:0[13578]|1[02])-31"
)
#: A real date and time in UTC, with at most nine digits of fraction. As a constraint of the
#: struct, the same pattern would take three times as long.
_is_valid_timestamp: Final = re.compile(
    rf"(?:[0-9]{{4}}-(?:{_MONTH_AND_DAY})|{_LEAP_YEAR}-02-29)"
    r"T(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]{1,9})?Z"
).fullmatch
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class OffsetEntry(msgspec.Struct, gc=False, forbid_unknown_fields=True):
    """An element of ``offsets``."""

    partition: _Count
    offset: _Count


class RecordDocument(
    msgspec.Struct, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """The members of a payload, in the order in which brokers write them.

    The members have the right types, but the record as a whole is not validated yet.
    """

    version: Literal[1]
    type: str
    group: str
    topic: str = ""
    partition_count: _Count = 0
    epoch: _Count
    revision: _Count = 0
    offsets: tuple[OffsetEntry, ...] = ()
    timestamp: str


_decode: Final = msgspec.json.Decoder(RecordDocument).decode
_encode: Final = msgspec.json.Encoder().encode


def read(payload: bytes) -> RecordDocument | None:
    """Decode a payload. Returns ``None`` if only the strict reader can decide what it means."""
    if len(payload) > PIECE_BYTES and (joined := _read_in_pieces(payload)) is not None:
        return joined
    try:
        document = _decode(payload)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    if not _is_valid_timestamp(document.timestamp):
        return None
    # Brokers escape a few characters that msgspec does not.
    if (
        _encode(document) == payload
        or canonical_json.encode_compact(_to_builtins(document)) == payload
    ):
        return document
    return None


def read_all(payloads: list[bytes]) -> Sequence[RecordDocument | None]:
    """Return the result of :func:`read` for each payload, but faster."""
    if max(map(len, payloads), default=0) <= PIECE_BYTES:
        try:
            documents = list(map(_decode, payloads))
        except msgspec.DecodeError, UnicodeDecodeError:
            pass
        else:
            times = [document.timestamp for document in documents]
            round_trips = all(map(eq, map(_encode, documents), payloads))
            if round_trips and all(map(_is_valid_timestamp, times)):
                return documents
    return list(map(read, payloads))


def _to_builtins(document: RecordDocument) -> canonical_json.Writable:
    builtins: canonical_json.Writable = msgspec.to_builtins(document)
    return builtins


def _read_in_pieces(payload: bytes) -> RecordDocument | None:
    """Decode a large offset snapshot as several small ones, each with a part of its offsets.

    This limits the memory for encoding it again. Returns ``None`` if it cannot be split or read.
    """
    list_opening = b',"offsets":['
    opening_position = payload.find(list_opening)
    start = opening_position + len(list_opening)
    end = payload.rfind(b'],"timestamp":')
    if opening_position <= 0 or start >= end:
        return None
    # The bytes around the list of offsets are repeated in each piece. They may fill a quarter of
    # it, and the offsets the rest, so that ``read`` never splits a piece again.
    if len(payload) - (end - start) > PIECE_BYTES // 4:
        return None
    head, tail = payload[:start], payload[end:]
    items: list[OffsetEntry] = []
    while True:
        closing_brace = payload.find(b"},{", start + PIECE_BYTES // 2, end)
        piece_end = closing_brace + 1 if closing_brace >= 0 else end
        if piece_end - start > PIECE_BYTES * 3 // 4:
            return None
        document = read(head + payload[start:piece_end] + tail)
        if document is None:
            return None
        items += document.offsets
        if piece_end == end:
            return msgspec.structs.replace(document, offsets=tuple(items))
        start = piece_end + 1  # skip the comma
