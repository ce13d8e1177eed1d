"""Decode, as far as possible, the ``__consumer_offsets`` records of other upstream releases.

:func:`cursus.formats.consumer_offsets.records.decode` attaches the result to its error for such a
record.

The inspector shows these records, but they never change the state of a broker.

*Upstream* is the original Cursus broker, which is written in Go.

Source: docs/spec/consumer-metadata.md, sections 12 and 13.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from cursus.catalogue.findings import FormatError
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

#: ``single`` has the offset of one partition in the object itself, and ``bulk`` has a list.
UnversionedForm = Literal["single", "bulk", "unrecognised", "invalid_json"]
_READER: Final = Reader("invalid_field_type")


@dataclass(frozen=True, slots=True)
class UnversionedRecord:
    """Offsets without epoch or revision, as brokers wrote them before August 2026.

    Source: docs/spec/consumer-metadata.md, section 12.
    """

    form: UnversionedForm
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


def read_unversioned(fields: Mapping[str, JsonValue]) -> UnversionedRecord:
    """Decode a JSON object without a version. Never raises an error."""
    group, topic = _get_text(fields, "group"), _get_text(fields, "topic")
    if not group or not topic:
        return UnversionedRecord("unrecognised")
    elements = fields.get("offsets")
    is_bulk = isinstance(elements, list) and bool(elements)
    try:
        entries = [fields]
        if is_bulk:
            entries = [
                _READER.read_mapping(element, "an item")
                for element in _READER.read_array(elements, "offsets")
            ]
        items = tuple(map(_read_offset_item, entries))
    except FormatError:
        return UnversionedRecord("unrecognised")
    time = _get_text(fields, "timestamp")
    return UnversionedRecord("bulk" if is_bulk else "single", group, topic, items, time)


def _read_offset_item(entry: Mapping[str, JsonValue]) -> OffsetItem:
    return OffsetItem(
        _READER.read_scalar("i64", entry.get("partition"), "partition"),
        _READER.read_scalar("u64", entry.get("offset"), "offset"),
    )


def read_later(fields: Mapping[str, JsonValue], version: int) -> LaterRecord:
    """Decode a record of a later version. A field with an unexpected type counts as missing."""
    kind, group = _get_text(fields, "type"), _get_text(fields, "group")
    # A lifecycle snapshot has its topics and members in a nested object.
    nested = fields.get("lifecycle")
    lifecycle: Mapping[str, JsonValue] = nested if isinstance(nested, dict) else fields
    topic = _get_text(lifecycle, "topic") or _get_text(lifecycle, "topic_pattern")
    transactional_id = _get_text(fields, "transactional_id")
    producer_epoch = _get_count(fields, "producer_epoch")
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
        epoch=_get_count(fields, "epoch"),
        revision=_get_count(fields, "revision"),
        topics=_get_texts(lifecycle, "topics"),
        topic_partitions=tuple(
            (_get_text(item, "topic"), _get_count(item, "partition"))
            for item in _get_objects(lifecycle, "topic_partitions")
        ),
        offsets=tuple(
            OffsetItem(_get_count(item, "partition"), _get_count(item, "offset"))
            for item in _get_objects(fields, "offsets")
        ),
        transactional_id=transactional_id,
        producer_id=_get_text(fields, "producer_id"),
        producer_epoch=producer_epoch,
        coordinator_epoch=_get_count(fields, "coordinator_epoch"),
        generation=_get_count(lifecycle, "generation"),
        members=_member_ids(lifecycle.get("members")),
        reserved_by=tuple(
            _get_text(item, "transactional_id") for item in _get_objects(fields, "reservations")
        ),
        key=key,
    )


def _member_ids(value: JsonValue) -> tuple[str, ...]:
    """Return the IDs of members from an object, a list of objects or a list of names."""
    if isinstance(value, dict):
        return tuple(value)
    elements = value if isinstance(value, list) else []
    names = [
        item if isinstance(item, str) else _get_text(item, "id") or _get_text(item, "member_id")
        for item in elements
        if isinstance(item, (str, dict))
    ]
    return tuple(name for name in names if name)


def _get_text(fields: Mapping[str, JsonValue], name: str) -> str:
    value = fields.get(name)
    return value if isinstance(value, str) else ""


def _get_count(fields: Mapping[str, JsonValue], name: str) -> int:
    value = fields.get(name)
    if isinstance(value, Number):
        try:
            return value.as_int(*UINT64)
        except ValueError:
            return 0
    return 0


def _get_texts(fields: Mapping[str, JsonValue], name: str) -> tuple[str, ...]:
    value = fields.get(name)
    elements = value if isinstance(value, list) else []
    return tuple(item for item in elements if isinstance(item, str))


def _get_objects(fields: Mapping[str, JsonValue], name: str) -> list[dict[str, JsonValue]]:
    value = fields.get(name)
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []
