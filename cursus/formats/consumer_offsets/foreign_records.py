"""Records that other releases have written to ``__consumer_offsets``.

The inspector shows these records, but they never change the state of a broker.

Source: docs/spec/consumer-metadata.md, sections 12 and 13.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from cursus.findings import FormatError
from cursus.formats.consumer_offsets.keys import (
    REGISTRATION,
    SNAPSHOT,
    TOMBSTONE,
    OffsetItem,
    group_key,
    lifecycle_key,
    offset_key,
    transaction_key,
)
from cursus.formats.json.canonical import UINT64, JsonValue, Number
from cursus.formats.json.schema import Reader

Form = Literal["single", "bulk", "unrecognised", "invalid_json"]
_READER: Final = Reader("invalid_field_type")


@dataclass(frozen=True, slots=True)
class UnversionedRecord:
    """Offsets without epoch or revision, as brokers wrote them before August 2026.

    Source: docs/spec/consumer-metadata.md, section 12.
    """

    form: Form
    group: str = ""
    topic: str = ""
    offsets: tuple[OffsetItem, ...] = ()
    timestamp_text: str = ""


@dataclass(frozen=True, slots=True)
class LaterRecord:
    """The readable fields of a record of version 2 or later.

    ``topic`` is an exact name or a pattern. Version 2 added ``topics``. Version 3 added the
    transaction fields. Version 4 added ``topic_partitions``, ``members`` (IDs) and ``generation``.
    Version 5 added ``reserved_by`` (transactional IDs). ``key`` is the expected key of the disk
    record, or ``None`` if unknown.

    Source: docs/spec/consumer-metadata.md, section 13.
    """

    version: int
    type: str
    group: str = ""
    topic: str = ""
    epoch: int = 0
    revision: int = 0
    topics: tuple[str, ...] = ()
    topic_partitions: tuple[tuple[str, int], ...] = ()
    offsets: tuple[OffsetItem, ...] = ()
    transactional_id: str = ""
    producer_id: str = ""
    producer_epoch: int = 0
    coordinator_epoch: int = 0
    generation: int = 0
    members: tuple[str, ...] = ()
    reserved_by: tuple[str, ...] = ()
    key: str | None = None


def unversioned(fields: Mapping[str, JsonValue]) -> UnversionedRecord:
    """Decode a JSON object without a version. Never raises an error."""
    group, topic = _text_of(fields, "group"), _text_of(fields, "topic")
    if not group or not topic:
        return UnversionedRecord("unrecognised")
    listed = fields.get("offsets")
    several = isinstance(listed, list) and bool(listed)
    try:
        items = tuple(
            OffsetItem(
                _READER.scalar("i64", item.get("partition"), "partition"),
                _READER.scalar("u64", item.get("offset"), "offset"),
            )
            for item in (
                [_READER.fields(each, "an item") for each in _READER.array(listed, "offsets")]
                if several
                else [fields]
            )
        )
    except FormatError:
        return UnversionedRecord("unrecognised")
    time = _text_of(fields, "timestamp")
    return UnversionedRecord("bulk" if several else "single", group, topic, items, time)


def later(fields: Mapping[str, JsonValue], version: int) -> LaterRecord:
    """Decode a record of a later version. A field with an unexpected type counts as missing."""
    kind, group = _text_of(fields, "type"), _text_of(fields, "group")
    inside = fields.get("lifecycle")
    life: Mapping[str, JsonValue] = inside if isinstance(inside, dict) else fields
    topic = _text_of(life, "topic") or _text_of(life, "topic_pattern")
    transactional_id = _text_of(fields, "transactional_id")
    producer_epoch = _count_of(fields, "producer_epoch")
    key: str | None = None
    if kind == "transactional_offset_snapshot":
        key = transaction_key(group, topic, transactional_id, producer_epoch)
    elif kind == "group_lifecycle_snapshot":
        key = lifecycle_key(group)
    elif kind in {REGISTRATION, TOMBSTONE}:
        key = group_key(group)
    elif kind == SNAPSHOT:
        key = offset_key(group, topic)
    return LaterRecord(
        version=version,
        type=kind,
        group=group,
        topic=topic,
        epoch=_count_of(fields, "epoch"),
        revision=_count_of(fields, "revision"),
        topics=_texts_of(life, "topics"),
        topic_partitions=tuple(
            (_text_of(item, "topic"), _count_of(item, "partition"))
            for item in _objects_of(life, "topic_partitions")
        ),
        offsets=tuple(
            OffsetItem(_count_of(item, "partition"), _count_of(item, "offset"))
            for item in _objects_of(fields, "offsets")
        ),
        transactional_id=transactional_id,
        producer_id=_text_of(fields, "producer_id"),
        producer_epoch=producer_epoch,
        coordinator_epoch=_count_of(fields, "coordinator_epoch"),
        generation=_count_of(life, "generation"),
        members=_members(life.get("members")),
        reserved_by=tuple(
            _text_of(item, "transactional_id") for item in _objects_of(fields, "reservations")
        ),
        key=key,
    )


def _members(value: JsonValue) -> tuple[str, ...]:
    """Return the IDs of members from an object, a list of objects or a list of names."""
    if isinstance(value, dict):
        return tuple(value)
    listed = value if isinstance(value, list) else []
    names = [
        item if isinstance(item, str) else _text_of(item, "id") or _text_of(item, "member_id")
        for item in listed
        if isinstance(item, (str, dict))
    ]
    return tuple(name for name in names if name)


def _text_of(fields: Mapping[str, JsonValue], name: str) -> str:
    value = fields.get(name)
    return value if isinstance(value, str) else ""


def _count_of(fields: Mapping[str, JsonValue], name: str) -> int:
    value = fields.get(name)
    if isinstance(value, Number):
        try:
            return value.as_int(*UINT64)
        except ValueError:
            return 0
    return 0


def _texts_of(fields: Mapping[str, JsonValue], name: str) -> tuple[str, ...]:
    value = fields.get(name)
    listed = value if isinstance(value, list) else []
    return tuple(item for item in listed if isinstance(item, str))


def _objects_of(fields: Mapping[str, JsonValue], name: str) -> list[dict[str, JsonValue]]:
    value = fields.get(name)
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []
