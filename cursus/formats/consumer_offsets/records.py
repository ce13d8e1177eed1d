"""Decode, validate and encode the records of ``__consumer_offsets``, version 1.

The broker stores the registrations and committed offsets of consumer groups in these records, and
the startup check reads them.

The payload is one JSON object without whitespace. Its fields have this order::

    version          int     always, 1
    type             string  group_registration | offset_snapshot | group_tombstone
    group            string  any non-empty name
    topic            string  omitted when ""      exact name or pattern (* and ?)
    partition_count  int     omitted when 0       registration only
    epoch            uint    lifecycle epoch of the group, at least 1
    revision         uint    omitted when 0       snapshot only
    offsets          [{"partition":int,"offset":uint}, …]   omitted when empty
    initial_offsets  [{"topic":…,"revision":…,"offsets":[…]|null}, …]   omitted when empty
    timestamp        RFC 3339, informative only

A snapshot contains *all* committed offsets of one group in one topic. Each offset is the next
offset to read. Compaction keeps the newest record of each key::

    cursus.consumer.group.v1.<sha256(group)>               registration, tombstone
    cursus.consumer.offset.v1.<sha256(group NUL topic)>    snapshot

The partition of a record is the FNV-1a-64 hash of its key modulo the number of partitions. Two
records are equal if their canonical encodings differ only in the timestamp
(:meth:`ConsumerRecord.encode_without_timestamp`).

Records without a version (from older builds) and records of later versions are recognised, but they
never change the state.

The *lifecycle epoch* distinguishes the registrations of one group name, and the *revision* numbers
the snapshots of a group and topic within one epoch. The *disk record* is the log record that
carries the payload. *Upstream* Cursus is the original broker, which is written in Go.

Source: docs/spec/consumer-metadata.md, sections 1.1, 2, 3, 4, 12 and 13.
"""

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import fast_decoder, foreign_records
from cursus.formats.consumer_offsets.keys import (
    REGISTRATION,
    SNAPSHOT,
    TOMBSTONE,
    OffsetItem,
    group_key,
    offset_key,
)
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import INT64, JsonError, JsonValue, Number
from cursus.formats.json.schema import Member, Reader, Table, to_json_object
from cursus.formats.topic_pattern import topic_matches
from cursus.layout import name_sort_key

VERSION: Final = 1


@dataclass(frozen=True, slots=True)
class TopicSnapshot:
    """The initial offsets of one topic in a group registration."""

    topic: str
    revision: int
    offsets: tuple[OffsetItem, ...] = ()


@dataclass(frozen=True, slots=True)
class ConsumerRecord:
    """A record of ``__consumer_offsets``.

    ``timestamp`` is in nanoseconds since 0001-01-01T00:00:00Z. ``timestamp_text`` is the original
    text from the payload, with its time zone and all digits. It is only for investigations and is
    never compared.
    """

    type: str
    group: str
    epoch: int
    topic: str = ""
    partition_count: int = 0
    revision: int = 0
    offsets: tuple[OffsetItem, ...] = ()
    initial_offsets: tuple[TopicSnapshot, ...] = ()
    timestamp: int = timestamps.ZERO
    version: int = VERSION
    timestamp_text: str = field(default="", compare=False)

    def to_canonical(self) -> ConsumerRecord:
        """Sort the offsets by partition, and the initial offsets by the bytes of the topic name."""
        if not self.initial_offsets and _partitions_ascend(self.offsets):
            return self
        return replace(
            self,
            offsets=tuple(sorted(self.offsets)),
            initial_offsets=tuple(
                TopicSnapshot(item.topic, item.revision, tuple(sorted(item.offsets)))
                for item in sorted(self.initial_offsets, key=lambda item: name_sort_key(item.topic))
            ),
        )

    def encode_without_timestamp(self) -> bytes:
        """Return the canonical encoding with a zero timestamp. It is the same for equal records."""
        record = replace(self.to_canonical(), timestamp=timestamps.ZERO)
        return canonical_json.encode_compact(to_json_object(record, _RECORD))

    def key(self) -> str:
        """Return the key of the disk record."""
        if self.type == SNAPSHOT:
            return offset_key(self.group, self.topic)
        return group_key(self.group)


def _partitions_ascend(items: tuple[OffsetItem, ...]) -> bool:
    return all(left.partition < right.partition for left, right in itertools.pairwise(items))


def quote_name(name: str) -> str:
    """Quote a name for a message, with the same escapes as upstream Cursus."""
    short_escapes = {"\a": "\\a", "\b": "\\b", "\f": "\\f", "\n": "\\n", "\r": "\\r", "\t": "\\t",
             "\v": "\\v", '"': '\\"', "\\": "\\\\"}  # fmt: skip
    parts = []
    for character in name:
        code = ord(character)
        if character in short_escapes:
            parts.append(short_escapes[character])
        elif character == " " or character.isprintable():
            parts.append(character)
        elif code < 0x80:
            parts.append(f"\\x{code:02x}")
        elif code <= 0xFFFF:
            parts.append(f"\\u{code:04x}")
        else:
            parts.append(f"\\U{code:08x}")
    return f'"{"".join(parts)}"'


# -- reading -------------------------------------------------------------------


def _unknown_field_error(name: str, _: Table) -> FormatError:
    if name.lower() == "version":
        return FormatError("version_mismatch", "consumer metadata version mismatch")
    text = f"json: unknown field {quote_name(shorten(name))}"
    return FormatError("unknown_field", text, field=name)


_READER: Final = Reader("invalid_field_type", _unknown_field_error, report_in_document_order=True)
_OFFSET: Final = Table("an item of offsets", OffsetItem, partition="i64", offset="u64")
_INITIAL: Final = Table(
    "an item of initial_offsets",
    TopicSnapshot,
    topic="string",
    revision="u64",
    offsets=Member(_OFFSET, container="tuple", nullable=True),
)
#: The members in the order in which they are written.
_RECORD: Final = Table(
    "a record",
    version="any",
    type="string",
    group="string",
    topic=Member("string", omit_empty=True),
    partition_count=Member("i64", omit_empty=True),
    epoch="u64",
    revision=Member("u64", omit_empty=True),
    offsets=Member(_OFFSET, container="tuple", omit_empty=True),
    initial_offsets=Member(_INITIAL, container="tuple", omit_empty=True),
    timestamp="time",
)


def decode(payload: bytes) -> ConsumerRecord:
    """Decode and validate one record, and return it in canonical form.

    Raises :class:`FormatError` with the code of the first failed check
    (docs/spec/consumer-metadata.md, section 3). For a record of a later version, the error contains
    a :class:`LaterRecord` in ``detail["later"]``. For a record without a version, it contains an
    :class:`UnversionedRecord` in ``detail["unversioned"]``.
    """
    return _decode_fast(payload) or _decode_strictly(payload)


def _decode_fast(payload: bytes) -> ConsumerRecord | None:
    """Decode a payload quickly, or return ``None`` if it needs :func:`_decode_strictly`."""
    document = fast_decoder.read(payload)
    if document is None:
        return None
    record = ConsumerRecord(
        document.type,
        document.group,
        document.epoch,
        document.topic,
        document.partition_count,
        document.revision,
        tuple([OffsetItem(item.partition, item.offset) for item in document.offsets]),
        timestamp=timestamps.parse(document.timestamp),
        timestamp_text=document.timestamp,
    ).to_canonical()
    validate(record)
    return record


def _decode_strictly(payload: bytes) -> ConsumerRecord:
    """Decode a payload in any spelling. This is slow, and defines the result of :func:`decode`."""
    fields = _parse_object(payload)
    if "version" not in fields:
        raise FormatError(
            "unversioned_record",
            "unversioned consumer metadata; clean bootstrap required",
            unversioned=foreign_records.read_unversioned(fields),
        )
    version = _parse_version(fields["version"])
    try:
        values = _READER.read_object(fields, _RECORD)
        text = fields.get("timestamp") or ""
        record = ConsumerRecord(**{**values, "version": version, "timestamp_text": text})
        record = record.to_canonical()
        validate(record)
    except FormatError as error:
        if version > VERSION:
            error.detail["later"] = foreign_records.read_later(fields, version)
        raise
    return record


def _parse_object(payload: bytes) -> dict[str, JsonValue]:
    try:
        value = canonical_json.parse(payload)
    except JsonError as error:
        raise error.with_code("invalid_json") from None
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise FormatError("invalid_field_type", "the payload is not an object")
    return value


def _parse_version(value: JsonValue) -> int:
    if value is None:
        return 0
    problem = "it is not an integer"
    if isinstance(value, Number):
        try:
            return value.as_int(*INT64)
        except ValueError as error:
            problem = str(error)
    raise FormatError("invalid_version_type", f"decode consumer metadata version: {problem}")


# -- validation -----------------------------------------------------------------


def validate(record: ConsumerRecord) -> None:
    """Validate a canonical record. Raises :class:`FormatError`.

    These are checks 8 to 10 of docs/spec/consumer-metadata.md, section 3.
    """
    if record.version != VERSION:
        raise FormatError(
            "unsupported_record_version",
            f"unsupported consumer metadata record version {record.version}",
        )
    if not record.group or record.epoch == 0:
        raise FormatError(
            "missing_group_or_epoch", "consumer metadata record is missing group or epoch"
        )
    if record.type == REGISTRATION:
        _validate_registration(record)
    elif record.type == SNAPSHOT:
        _validate_snapshot(record)
    elif record.type == TOMBSTONE:
        if record.partition_count or record.revision or record.offsets or record.initial_offsets:
            raise FormatError(
                "tombstone_has_live_fields", "group tombstone contains live metadata fields"
            )
    else:
        raise FormatError(
            "unsupported_record_type",
            f"unsupported consumer metadata record type {quote_name(record.type)}",
        )


def _validate_registration(record: ConsumerRecord) -> None:
    if not record.topic or record.partition_count <= 0:
        raise FormatError(
            "registration_missing_topic_or_partitions",
            "group registration is missing topic or partition count",
        )
    if record.revision or record.offsets:
        raise FormatError(
            "registration_has_offset_fields", "group registration contains offset-record fields"
        )
    seen: set[str] = set()
    for item in record.initial_offsets:
        if not item.topic:
            raise FormatError(
                "registration_empty_offset_topic",
                "group registration contains an empty offset topic",
            )
        if not topic_matches(record.topic, item.topic):
            raise FormatError(
                "registration_offset_topic_mismatch",
                f"group registration offset topic {quote_name(item.topic)} "
                f"does not match group topic {quote_name(record.topic)}",
            )
        if item.topic in seen:
            raise FormatError(
                "registration_duplicate_offset_topic",
                f"group registration contains duplicate offset topic {quote_name(item.topic)}",
            )
        seen.add(item.topic)
        message_prefix = f"group registration topic {quote_name(item.topic)}: "
        _validate_offsets(item.offsets, record.partition_count, message_prefix)


def _validate_snapshot(record: ConsumerRecord) -> None:
    if not record.topic or not record.revision or not record.offsets:
        raise FormatError(
            "snapshot_missing_fields", "offset snapshot is missing topic, revision, or offsets"
        )
    if record.partition_count or record.initial_offsets:
        raise FormatError(
            "snapshot_has_registration_fields", "offset snapshot contains registration fields"
        )
    _validate_offsets(record.offsets, partition_count=0, message_prefix="")


def _validate_offsets(
    items: tuple[OffsetItem, ...], partition_count: int, message_prefix: str
) -> None:
    """Check sorted offsets. ``partition_count`` is 0 if it is unknown."""
    previous_partition: int | None = None
    for item in items:
        if item.partition < 0:
            raise FormatError(
                "negative_offset_partition",
                f"{message_prefix}negative offset partition {item.partition}",
            )
        if partition_count and item.partition >= partition_count:
            raise FormatError(
                "offset_partition_out_of_range",
                f"{message_prefix}offset partition {item.partition} exceeds "
                f"registration partition count {partition_count}",
            )
        if item.partition == previous_partition:
            raise FormatError(
                "duplicate_offset_partition",
                f"{message_prefix}duplicate offset partition {item.partition}",
            )
        previous_partition = item.partition


# -- writing -------------------------------------------------------------------


def encode(record: ConsumerRecord) -> bytes:
    """Encode a record. Raises :class:`FormatError`, for example ``timestamp_out_of_range``."""
    record = record.to_canonical()
    validate(record)
    try:
        return canonical_json.encode_compact(to_json_object(record, _RECORD))
    except ValueError as error:
        raise FormatError("timestamp_out_of_range", f"timestamp: {error}") from None


class SnapshotWriter:
    """Encodes the snapshots of one group and topic, for one lifecycle epoch of the group.

    The constant parts are encoded only once: the ``key`` of the disk record, its ``key_hash``
    (FNV-1a-64), and the start of the payload. The result and the errors are the same as from
    :func:`encode`.
    """

    __slots__ = ("_payload_prefix", "epoch", "key", "key_hash")

    def __init__(self, group: str, topic: str, epoch: int) -> None:
        sample_offset = OffsetItem(0, 0)
        record = ConsumerRecord(
            SNAPSHOT, group, epoch, topic=topic, revision=1, offsets=(sample_offset,)
        )
        payload = encode(record)
        self.epoch = epoch
        self.key = record.key().encode()
        self.key_hash = fnv1a64(self.key)
        # Keep the sample payload up to the value of ``revision``. Only the rest varies.
        self._payload_prefix = payload[
            : payload.rindex(b'"revision":1,"offsets":[') + len('"revision":')
        ]

    def encode(self, revision: int, offsets: Mapping[int, int], timestamp: int) -> bytes:
        """Encode the snapshot with this ``revision``.

        ``offsets`` contains the next offset to read for each partition.
        """
        items = sorted(offsets.items())
        if revision < 1 or not items:
            raise FormatError(
                "snapshot_missing_fields", "offset snapshot is missing topic, revision, or offsets"
            )
        lowest_partition, _ = items[0]
        if lowest_partition < 0:
            raise FormatError(
                "negative_offset_partition", f"negative offset partition {lowest_partition}"
            )
        try:
            time_text = timestamps.format_rfc3339(timestamp)
        except ValueError as error:
            raise FormatError("timestamp_out_of_range", f"timestamp: {error}") from None
        offsets_json = ",".join(
            [f'{{"partition":{partition},"offset":{offset}}}' for partition, offset in items]
        )
        return (
            self._payload_prefix
            + f'{revision},"offsets":[{offsets_json}],"timestamp":"{time_text}"}}'.encode()
        )
