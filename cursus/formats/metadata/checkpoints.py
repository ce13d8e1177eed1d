"""Encode and decode the checkpoint files: high watermark, producer state and lifecycle epoch.

High watermark, ``partition_<p>.hwm``::

    decimal u64, "\\n"             consumers can read the records before this offset
    {"version":2,"hwm":12}        the form of later upstream releases; this broker replaces it

Lifecycle marker, ``.cursus_lifecycle_epoch``::

    decimal u64 above 0, "\\n"     the truncation that began this epoch is complete

Producer state, ``partition_<p>.producers``: compact JSON with sorted keys, and "\\n"::

    {"p":12}                                                     oldest form: sequence only
    {"p":{"epoch":0,"seq":12}}                                   the form that this broker writes
    {"version":2,"producers":{"p":{"epoch":0,"seq":12}}}
    {"version":4,"covered_offset":10,"producers":{"p":{"epoch":2,"seq":3,"offset":5}}}

These files have no checksum. Readers ignore Unicode whitespace around a number, and accept leading
zeros. They accept no sign, no underscore, and no digits other than 0-9. A producer can have the
name "version". So the file has a version only if ``version`` is a number *and* there is a member
``producers``.

The *lifecycle epoch* of a topic increases each time the topic is truncated. *Upstream* is the
original Cursus broker, which is written in Go.

Source: docs/spec/journal.md, sections 5.1, 6.1 and 6.2; docs/spec/later-generations.md,
section 5.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

from cursus.catalogue.findings import FormatError
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import UINT64, JsonError, JsonValue, Number
from cursus.formats.json.schema import Member, Reader, Table
from cursus.layout import name_sort_key

#: Maximum size of a file that contains one number. The rest of a longer file is not read.
MAX_NUMBER_BYTES: Final = 256
#: Maximum size of a producer checkpoint, which is enough for about a million producers. A larger
#: file is invalid and is rebuilt.
MAX_PRODUCERS_BYTES: Final = 64 << 20
#: All characters with the Unicode property White_Space. ``str.strip()`` would also remove four
#: control characters.
WHITE_SPACE: Final = (
    "\t\n\v\f\r \x85\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008"
    "\u2009\u200a\u2028\u2029\u202f\u205f\u3000"
)
_DIGITS: Final = re.compile("[0-9]+")

_READER: Final = Reader("producer_checkpoint_invalid")
_ENTRY: Final = Table("an entry", epoch="i64", seq="u64")
_ENTRY_WITH_OFFSET: Final = Table("an entry", epoch="i64", seq="u64", offset="u64")

_LATER_HWM: Final = Table("a checkpoint", version="i64", hwm=Member("u64", nullable=True))

Form = Literal["sequence_only", "epoch_sequence", "version_2", "version_4"]


def _decode_number(data: bytes, code: str) -> int:
    if len(data) > MAX_NUMBER_BYTES:
        raise FormatError(code, f"more than {MAX_NUMBER_BYTES} bytes", position=MAX_NUMBER_BYTES)
    try:
        text = data.decode("utf-8").strip(WHITE_SPACE)
    except UnicodeDecodeError as error:
        raise FormatError(code, "not UTF-8", position=error.start) from None
    digits = text.lstrip("0") or "0"
    if not _DIGITS.fullmatch(text) or len(digits) > 20 or int(digits) > UINT64[1]:
        raise FormatError(code, "not a decimal number below 2^64", position=0)
    return int(digits)


def decode_hwm(data: bytes) -> int:
    """Decode a high-watermark checkpoint.

    Raises :class:`FormatError` ``hwm_checkpoint_invalid``.
    """
    return _decode_number(data, "hwm_checkpoint_invalid")


def decode_later_hwm(data: bytes) -> int | None:
    """Return the high watermark in the JSON form of later releases, or ``None`` for other bytes."""
    try:
        members = _READER.read_object(canonical_json.parse(data), _LATER_HWM)
    except JsonError, FormatError:
        return None
    return members["hwm"] if members["version"] == 2 and len(data) <= MAX_NUMBER_BYTES else None


def decode_any_hwm(data: bytes) -> int:
    """Like :func:`decode_hwm`, but also for the form of later releases."""
    json_hwm = decode_later_hwm(data) if data.lstrip().startswith(b"{") else None
    return decode_hwm(data) if json_hwm is None else json_hwm


def encode_hwm(offset: int) -> bytes:
    """Encode a high-watermark checkpoint. The largest value is 2^64-1."""
    return b"%d\n" % min(offset, UINT64[1])


def encode_later_hwm(offset: int) -> bytes:
    """Encode a high-watermark checkpoint in the JSON form of later releases."""
    return b'{"version":2,"hwm":%d}\n' % offset


def decode_lifecycle_epoch(data: bytes) -> int:
    """Decode a lifecycle marker. The epoch must be above 0.

    Raises :class:`FormatError` ``lifecycle_marker_invalid``.
    """
    epoch = _decode_number(data, "lifecycle_marker_invalid")
    if epoch == 0:
        raise FormatError("lifecycle_marker_invalid", "epoch 0", position=0)
    return epoch


def encode_lifecycle_epoch(epoch: int) -> bytes:
    """Encode a lifecycle marker."""
    return b"%d\n" % epoch


class ProducerEntry(msgspec.Struct, frozen=True):
    """Epoch and sequence of a producer's last record. Only version 4 files contain ``offset``."""

    epoch: int
    sequence: int
    offset: int | None = None


@dataclass(frozen=True, slots=True)
class ProducerCheckpoint:
    """A decoded producer checkpoint. Entries without an ID or a sequence are left out.

    ``form`` says which of the four JSON forms the file has. Only version 4 has ``covered_offset``.
    """

    form: Form
    producers: dict[str, ProducerEntry]
    covered_offset: int | None = None


def decode_producers(data: bytes) -> ProducerCheckpoint:
    """Decode a producer checkpoint of any version.

    Raises :class:`FormatError`: ``producer_checkpoint_invalid``,
    ``producer_checkpoint_version_unsupported`` or
    ``producer_checkpoint_producers_missing``.
    """
    if len(data) > MAX_PRODUCERS_BYTES:
        raise _invalid_producers_error(
            f"more than {MAX_PRODUCERS_BYTES} bytes", MAX_PRODUCERS_BYTES
        )
    try:
        value = canonical_json.parse(data)
    except JsonError as error:
        raise _invalid_producers_error(error.message, error.position) from None
    if value is None:
        return ProducerCheckpoint("epoch_sequence", {})
    if not isinstance(value, dict):
        raise _invalid_producers_error("not an object")
    if isinstance(value.get("version"), Number) and "producers" in value:
        return _decode_versioned(value)
    if all(isinstance(item, dict) for item in value.values()):
        return ProducerCheckpoint("epoch_sequence", _decode_entries(value, with_offset=False))
    entries = {}
    for producer_id, item in value.items():
        sequence = _READER.read_scalar("u64", item, "a sequence")
        if producer_id and sequence:
            entries[producer_id] = ProducerEntry(epoch=0, sequence=sequence)
    return ProducerCheckpoint("sequence_only", entries)


def _invalid_producers_error(reason: str, position: int | None = None) -> FormatError:
    return FormatError("producer_checkpoint_invalid", reason, position=position)


def _decode_entries(
    value: Mapping[str, JsonValue], *, with_offset: bool
) -> dict[str, ProducerEntry]:
    entries = {}
    for producer_id, item in value.items():
        if not isinstance(item, dict):
            raise _invalid_producers_error("an entry is not an object")
        entry = _READER.read_object(item, _ENTRY_WITH_OFFSET if with_offset else _ENTRY)
        if producer_id and entry["seq"]:
            entries[producer_id] = ProducerEntry(entry["epoch"], entry["seq"], entry.get("offset"))
    return entries


def _decode_versioned(value: Mapping[str, JsonValue]) -> ProducerCheckpoint:
    version = _READER.read_scalar("i64", value["version"], "version")
    if version not in {2, 4}:
        raise FormatError(
            "producer_checkpoint_version_unsupported", f"version {version} is not known"
        )
    producers = value["producers"]
    if producers is None:
        raise FormatError("producer_checkpoint_producers_missing", "producers is null")
    if not isinstance(producers, dict):
        raise _invalid_producers_error("producers is not an object")
    if version == 2:
        return ProducerCheckpoint("version_2", _decode_entries(producers, with_offset=False))
    return ProducerCheckpoint(
        "version_4",
        _decode_entries(producers, with_offset=True),
        _READER.read_scalar("u64", value.get("covered_offset"), "covered_offset"),
    )


def encode_producers(producers: Mapping[str, ProducerEntry]) -> bytes:
    """Encode the epoch and sequence of each producer, sorted by the bytes of the producer IDs."""
    ordered = sorted(producers.items(), key=lambda item: name_sort_key(item[0]))
    members = {
        producer_id: {"epoch": entry.epoch, "seq": entry.sequence} for producer_id, entry in ordered
    }
    return canonical_json.encode_compact(members) + b"\n"
