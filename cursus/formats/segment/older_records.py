"""The record layouts of older releases. They have the frames of ``CDM2``, but no magic::

    all           topic, partition, offset, and then:
    A             u32 size of the rest; producer_id, sequence, payload, key, epoch
    B             producer_id, sequence, epoch, payload
    unversioned   the fields of B, then up to six groups of fields (:data:`GROUPS`)

The offset field of layout A is meaningless. The offset of such a record is its position in the
partition. A record has a layout only if it names the topic and the partition of its file, and if
the fields of the layout fill it exactly. Nothing else tells it from damage.

Source: docs/spec/older-generations.md; docs/spec/segments.md, section 19.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal

from cursus.formats.record import Record
from cursus.formats.record_fields import FIELDS, FORMS, MAX_EPOCH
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
_OF_A: Final = ("offset", "envelope_length", "producer_id", "sequence", "payload", "key", "epoch")
_OF_B: Final = ("offset", "producer_id", "sequence", "epoch", "payload")


@dataclass(frozen=True, slots=True, order=True)
class OlderLayout:
    """A layout. ``groups`` is the number of optional groups. Layouts sort from old to new."""

    name: Literal["A", "B", "unversioned"]
    groups: int = 0

    @property
    def fields(self) -> tuple[str, ...]:
        """The fields after the topic and the partition, in their order on disk."""
        return _OF_A if self.name == "A" else sum(GROUPS[: self.groups], _OF_B)


A: Final = OlderLayout("A")
B: Final = OlderLayout("B")
#: The layouts in files with a segment number, and in files with a base offset. ``B`` has the same
#: bytes as an unversioned record without groups.
NUMBERED: Final = (A, B)
UNVERSIONED: Final = tuple(OlderLayout("unversioned", count) for count in range(len(GROUPS) + 1))
#: Size of the smallest record, which has a topic name of one byte.
MIN_OLDER_BYTES: Final = 7 + sum(FORMS[name].size for name in _OF_B)

_CODES: Final = {2: "H", 4: "I", 8: "Q"}


def _step(name: str) -> tuple[str, Callable[[bytes, int], tuple[Any, ...]], int, bool]:
    size, value, signed = FORMS[name]
    code = _CODES[size].lower() if signed else _CODES[size]
    return name, struct.Struct(f">{code}").unpack_from, size, value


_STEPS: Final = {item: tuple(map(_step, item.fields)) for item in (*NUMBERED, *UNVERSIONED)}


def address(topic: bytes, partition: int) -> bytes:
    """Return the bytes with which all older records of a partition begin."""
    return len(topic).to_bytes(2, "big") + topic + partition.to_bytes(4, "big")


def decode(
    data: bytes, topic: bytes, partition: int, layouts: tuple[OlderLayout, ...], counted: int = 0
) -> tuple[OlderLayout, Record] | None:
    """Decode a record without its length field, in the first of ``layouts`` that fits.

    ``counted`` becomes the offset of a record in layout A. Returns ``None`` if no layout fits.
    """
    begins = address(topic, partition)
    if not data.startswith(begins):
        return None
    for layout in layouts:
        values = _values(data, len(begins), layout)
        if values is not None:
            if layout.name == "A":
                values["offset"] = counted
            known = {name: value for name, value in values.items() if name in FIELDS}
            return layout, Record(topic, partition, **known)
    return None


def decode_alone(data: bytes) -> tuple[OlderLayout, Record] | None:
    """Like :func:`decode`, if the file is unknown. The record must name a valid topic."""
    end = 2 + int.from_bytes(data[:2], "big")
    topic, partition = data[2:end], int.from_bytes(data[end : end + 4], "big")
    if partition > MAX_PARTITION or not is_topic_name(topic.decode("latin-1")):
        return None
    return decode(data, topic, partition, (A, *UNVERSIONED))


def _values(data: bytes, at: int, layout: OlderLayout) -> dict[str, Any] | None:
    values: dict[str, Any] = {}
    envelope = len(data) - at - 12
    try:
        for name, unpack, size, has_length in _STEPS[layout]:
            (number,) = unpack(data, at)
            at += size
            if has_length:
                values[name] = data[at : at + number]
                at += number
            else:
                values[name] = number
    except struct.error:
        return None
    if at != len(data) or values["epoch"] > MAX_EPOCH:
        return None
    # The last group was written only if it had a value, so four zeros in its place are damage.
    if "event_id" in values and not (values["event_id"] or values["payload_digest"]):
        return None
    return values if values.get("envelope_length", envelope) == envelope else None
