"""Decode the record layouts of older upstream releases, for the segment scan and the inspector.

They have the frames of the current format ``CDM2`` (a length field, then the record), but no
magic::

    all           topic, partition, offset, and then:
    A             u32 size of the rest; producer_id, sequence, payload, key, epoch
    B             producer_id, sequence, epoch, payload
    unversioned   the fields of B, then up to six groups of fields (:data:`GROUPS`)

The offset field of layout A is meaningless. The offset of such a record is its position in the
partition. A record is accepted only if it names the topic and the partition of its file, and if
the fields of the layout fill it exactly. Nothing else distinguishes it from damaged bytes.

The *magic* is the four bytes with which newer records name their format. ``A``, ``B`` and
``unversioned`` are the names of the three layouts, from old to new. The size field of layout A is
called ``envelope_length``. *Upstream* is the original Cursus broker, which is written in Go.

Source: docs/spec/older-generations.md; docs/spec/segments.md, section 19.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal

from cursus.formats.record import Record
from cursus.formats.record_fields import FIELD_ENCODINGS, FIELDS, MAX_EPOCH
from cursus.layout import MAX_PARTITION, is_topic_name

#: The optional fields of an unversioned record. A group exists only if all earlier groups exist.
GROUPS: Final = (
    ("event_type", "schema_version", "aggregate_version", "metadata"),
    ("key",),
    ("transactional_id", "transaction_state", "transaction_marker"),
    ("control_type", "control_version", "control_coordinator_epoch"),
    ("control_key", "control_value"),
    ("event_id", "payload_digest"),
)
_FIELDS_OF_A: Final = (
    "offset",
    "envelope_length",
    "producer_id",
    "sequence",
    "payload",
    "key",
    "epoch",
)
_FIELDS_OF_B: Final = ("offset", "producer_id", "sequence", "epoch", "payload")


@dataclass(frozen=True, slots=True, order=True)
class OlderLayout:
    """A layout. ``groups`` is the number of optional groups. Layouts sort from old to new."""

    name: Literal["A", "B", "unversioned"]
    groups: int = 0

    @property
    def fields(self) -> tuple[str, ...]:
        """The fields after the topic and the partition, in their order on disk."""
        if self.name == "A":
            return _FIELDS_OF_A
        return _FIELDS_OF_B + tuple(name for group in GROUPS[: self.groups] for name in group)


A: Final = OlderLayout("A")
B: Final = OlderLayout("B")
#: The layouts in files with a segment number, and in files with a base offset. ``B`` has the same
#: bytes as an unversioned record without groups.
NUMBERED: Final = (A, B)
UNVERSIONED: Final = tuple(OlderLayout("unversioned", count) for count in range(len(GROUPS) + 1))
#: Size of the smallest record, which has a topic name of one byte. The 7 bytes are that name,
#: its length and the partition.
MIN_OLDER_BYTES: Final = 7 + sum(FIELD_ENCODINGS[name].size for name in _FIELDS_OF_B)

_STRUCT_CODES: Final = {2: "H", 4: "I", 8: "Q"}


def _field_reader(name: str) -> tuple[str, Callable[[bytes, int], tuple[Any, ...]], int, bool]:
    """Return how to read a field: its name, an unpack function, its size, and if it is a length."""
    size, has_length, signed = FIELD_ENCODINGS[name]
    code = _STRUCT_CODES[size].lower() if signed else _STRUCT_CODES[size]
    return name, struct.Struct(f">{code}").unpack_from, size, has_length


_FIELD_READERS: Final = {
    item: tuple(map(_field_reader, item.fields)) for item in (*NUMBERED, *UNVERSIONED)
}


def older_record_prefix(topic: bytes, partition: int) -> bytes:
    """Return the bytes with which all older records of a partition begin."""
    return len(topic).to_bytes(2, "big") + topic + partition.to_bytes(4, "big")


def decode(
    data: bytes,
    topic: bytes,
    partition: int,
    layouts: tuple[OlderLayout, ...],
    implied_offset: int = 0,
) -> tuple[OlderLayout, Record] | None:
    """Decode a record without its length field, in the first of ``layouts`` that fits.

    ``implied_offset`` becomes the offset of a record in layout A. Returns ``None`` if no layout
    fits.
    """
    prefix = older_record_prefix(topic, partition)
    if not data.startswith(prefix):
        return None
    for layout in layouts:
        values = _read_fields(data, len(prefix), layout)
        if values is not None:
            if layout.name == "A":
                values["offset"] = implied_offset
            record_fields = {name: value for name, value in values.items() if name in FIELDS}
            return layout, Record(topic, partition, **record_fields)
    return None


def decode_for_any_partition(data: bytes) -> tuple[OlderLayout, Record] | None:
    """Like :func:`decode`, but for a record of an unknown file. It must name a valid topic."""
    topic_end = 2 + int.from_bytes(data[:2], "big")
    topic = data[2:topic_end]
    partition = int.from_bytes(data[topic_end : topic_end + 4], "big")
    if partition > MAX_PARTITION or not is_topic_name(topic.decode("latin-1")):
        return None
    return decode(data, topic, partition, (A, *UNVERSIONED))


def _read_fields(data: bytes, position: int, layout: OlderLayout) -> dict[str, Any] | None:
    """Read the fields of ``layout`` from ``position`` on. Return ``None`` if they do not fit."""
    values: dict[str, Any] = {}
    # In layout A, this many bytes follow the offset (8 bytes) and the size field (4 bytes).
    envelope_length = len(data) - position - 12
    try:
        for name, unpack, size, has_length in _FIELD_READERS[layout]:
            (number,) = unpack(data, position)
            position += size
            if has_length:
                values[name] = data[position : position + number]
                position += number
            else:
                values[name] = number
    except struct.error:
        return None
    if position != len(data) or values["epoch"] > MAX_EPOCH:
        return None
    # The last group was written only if it had a value, so four zeros in its place are damage.
    if "event_id" in values and not (values["event_id"] or values["payload_digest"]):
        return None
    if layout.name == "A" and values["envelope_length"] != envelope_length:
        return None
    return values
