"""Encode and decode the frames of the transaction journal, ``__transaction_state.journal``.

The broker appends the whole state of a transaction after each change, and the startup check reads
the states back. Records and offsets are *staged* in that state until the transaction commits.
"Later releases" are those of upstream Cursus, the Go broker.

The file is a sequence of frames without header, footer or padding::

    4   payload length   u32, 1 … 33,554,432 (32 MiB)
    n   payload          one JSON object, UTF-8, no newline
    4   CRC-32 (IEEE) of the payload bytes

    {"version":1,"transaction":{snapshot}}           this broker
    {"version":2|3,"transaction":{snapshot}}         later releases
    {"version":3,"delta":{…}}                        changes since the last state of an ID
    {"version":2|3,"next_producer_epoch":N}          watermark of producer epochs

    snapshot of version 1, members in this order (* = omitted if
    zero, empty or false)
    id, producer, epoch, revision*, ready*, expired*, state, messages*, offsets*,
    created_at, updated_at

Only the last frame of each ID is valid, even if an earlier frame has a higher epoch or revision.
Readers ignore unknown members. They refuse duplicate members, and known members with different
capitalisation (docs/spec/README.md, decisions 16 and 30).

The last frame of a finished transaction still has its records. A broker keeps only a summary in
memory (:func:`summarize_finished`), and copies them from the old file when it rewrites the journal.

A frame has one of three kinds. A *snapshot* is the whole state of one transactional ID. A *delta*
has only the changes to that state. A *watermark* is the next producer epoch that a later release
would assign, and has nothing to do with the high watermark of a partition.

Source: docs/spec/journal.md, section 1.
"""

import struct
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import field, structs

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.formats import timestamps
from cursus.formats.crc32c import crc32c
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json import schema as json_schema
from cursus.formats.json.canonical import JsonError, Writable
from cursus.formats.json.fast_decoder import FastReader
from cursus.formats.json.schema import U64, Member, Reader, Table
from cursus.formats.metadata.packed_sequence import PackedSequence

MAX_PAYLOAD_BYTES: Final = 33_554_432
#: The broker chooses producer IDs with this prefix.
PRODUCER_PREFIX: Final = "txn-"
#: The bytes of a frame besides its payload: the length and the checksum.
OVERHEAD: Final = 8
_U32: Final = struct.Struct(">I")
#: All payloads of all versions begin with these bytes.
PAYLOAD_START: Final = b'{"version":'
MAX_WATERMARK: Final = 2**63
VERSION: Final = 1
#: The payload versions of this release and of the later ones.
KNOWN_VERSIONS: Final = frozenset({1, 2, 3})
#: States in which a transaction needs no more work, and can expire.
FINISHED: Final = frozenset({"committed", "aborted"})

FrameKind = Literal["snapshot", "delta", "watermark"]
#: The members of a JSON object by name, for the parts that only later releases write.
Values = dict[str, Any]


class Message(msgspec.Struct, frozen=True, rename="pascal"):
    """The content of a staged record. The fields have the same order as in the journal."""

    topic: str = ""
    partition: int = 0
    offset: U64 = 0
    timestamp: int = 0
    producer_id: str = field(default="", name="ProducerID")
    sequence: U64 = field(default=0, name="SeqNum")
    payload: str = ""
    key: str = ""
    epoch: int = 0
    event_type: str = ""
    schema_version: Annotated[int, Member("u32")] = 0
    aggregate_version: U64 = 0
    metadata: str = ""
    event_id: str = field(default="", name="EventID")
    payload_digest: str = ""
    transactional_id: str = field(default="", name="TransactionalID")
    transaction_state: str = ""
    transaction_marker: str = ""
    control_batch_type: str = ""
    control_batch_version: Annotated[int, Member("i16")] = 0
    control_batch_coordinator_epoch: int = 0
    control_batch_key: Annotated[bytes | None, Member("base64")] = None
    control_batch_value: Annotated[bytes | None, Member("base64")] = None
    retry_count: int = 0
    retry: bool = False


_MESSAGE: Final = Table.from_struct("Message", Message)


class StagedRecord(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """A record that the broker writes to a partition when the transaction commits.

    The last two members describe the request, so that the broker recognises a retry after a
    restart (docs/spec/README.md, decision 72). ``client_sequence`` is the sequence number that the
    client sent, or 0 if the message has the same number. ``any_partition`` means that the broker
    chose the partition. Other brokers ignore both members.
    """

    topic: str
    partition: int
    message: Annotated[Message, Member(_MESSAGE)]
    client_sequence: Annotated[int, Member("u64", omit_empty=True)] = 0
    any_partition: Annotated[bool, Member("bool", omit_empty=True)] = False


class StagedOffset(msgspec.Struct, frozen=True, rename="pascal"):
    """An offset that the broker commits for a group when the transaction commits.

    ``registration_epoch`` is the lifecycle epoch of the group, or 0 if it is unknown.
    """

    topic: str
    group: str
    member: str
    generation: int
    partition: int
    offset: U64
    registration_epoch: Annotated[int, Member("u64", omit_empty=True)] = field(
        name="registration_epoch"
    )


_PLACEHOLDER_RECORD: Final = StagedRecord("", 0, Message())
_MESSAGES: Final = Table.from_struct("a staged record", StagedRecord)
_OFFSETS: Final = Table.from_struct("a staged offset", StagedOffset)
#: Later releases also stage events of event-sourcing topics, in the member ``streams``.
_STREAMS: Final = Table(
    "a staged event",
    Topic="string",
    Partition="i64",
    Key="string",
    ExpectedVersion="u64",
    Message=_MESSAGE,
)
_PARTICIPANTS: Final = Table(
    "a participant",
    topic="string",
    partition="i64",
)
_ASSIGNMENT: Final = Table(
    "an assignment",
    topic="string",
    requested_partition="i64",
    client_sequence="u64",
    partition="i64",
    sequence="u64",
    fingerprint="string",
)


class Transaction(msgspec.Struct, frozen=True):
    """One state of a transactional ID. Times are in nanoseconds since 0001-01-01T00:00:00Z.

    ``state`` is ``open``, ``committing``, ``committed``, ``aborted``, or a state of a later
    release. ``revision`` is the number of changes. If ``ready`` is True, the ID is initialised and
    a new transaction can begin. ``expired`` marks a tombstone. ``messages`` contains the staged
    records, and ``offsets`` contains the staged group offsets.
    """

    id: str = ""
    mode: str = ""
    producer: str = ""
    epoch: int = 0
    coordinator_epoch: int = 0
    revision: int = 0
    ready: bool = False
    expired: bool = False
    offsets_materialized: bool = False
    offset_reservations_pending: bool = False
    state: str = ""
    messages: Sequence[StagedRecord] = []
    streams: Sequence[Values] = []
    offsets: Sequence[StagedOffset] = []
    participants: Sequence[Values] = []
    sequence_by_partition: Mapping[str, int] = {}
    request_assignments: Mapping[str, Values] = {}
    deadline: int = timestamps.ZERO
    created_at: int = timestamps.ZERO
    updated_at: int = timestamps.ZERO

    def topics(self) -> set[str]:
        """The topics with staged records or offsets."""
        return {item.topic for item in self.messages} | {item.topic for item in self.offsets}

    def partitions(self) -> list[tuple[str, int]]:
        """The partitions with staged records, sorted by topic name and partition number."""
        partitions = {(item.topic, item.partition) for item in self.messages}
        return sorted(partitions, key=lambda item: (layout.name_sort_key(item[0]), item[1]))


_SNAPSHOT: Final = Table(
    "transaction",
    Transaction,
    id="string",
    mode=Member("string", omit_empty=True, only_in_later_releases=True),
    producer="string",
    epoch="i64",
    coordinator_epoch=Member("i64", omit_empty=True, only_in_later_releases=True),
    revision=Member("u64", omit_empty=True),
    ready=Member("bool", omit_empty=True),
    expired=Member("bool", omit_empty=True),
    offsets_materialized=Member("bool", omit_empty=True, only_in_later_releases=True),
    offset_reservations_pending=Member("bool", omit_empty=True, only_in_later_releases=True),
    state="string",
    messages=Member(_MESSAGES, container="list", omit_empty=True),
    streams=Member(_STREAMS, container="list", omit_empty=True, only_in_later_releases=True),
    offsets=Member(_OFFSETS, container="list", omit_empty=True),
    participants=Member(
        _PARTICIPANTS, container="list", omit_empty=True, only_in_later_releases=True
    ),
    sequence_by_partition=Member(
        "u64", container="map", omit_empty=True, only_in_later_releases=True
    ),
    request_assignments=Member(
        _ASSIGNMENT, container="map", omit_empty=True, only_in_later_releases=True
    ),
    deadline=Member("time", only_in_later_releases=True),
    created_at="time",
    updated_at="time",
)
_DELTA: Final = Table(
    "delta",
    base_epoch="i64",
    base_revision="u64",
    metadata=_SNAPSHOT,
    messages_append=Member(_MESSAGES, container="list", omit_empty=True),
    streams_append=Member(_STREAMS, container="list", omit_empty=True),
    offsets_append=Member(_OFFSETS, container="list", omit_empty=True),
    participants_append=Member(_PARTICIPANTS, container="list", omit_empty=True),
    sequence_updates=Member("u64", container="map", omit_empty=True),
    sequence_deletes=Member("string", container="list", omit_empty=True),
    request_assignment_updates=Member(_ASSIGNMENT, container="map", omit_empty=True),
    request_assignment_deletes=Member("string", container="list", omit_empty=True),
)
#: The fields of :class:`Transaction` that must be empty in the ``metadata`` of a delta, because the
#: delta has separate members for their changes.
_COLLECTIONS: Final = (
    "messages",
    "streams",
    "offsets",
    "participants",
    "sequence_by_partition",
    "request_assignments",
)
#: The *envelope* is the outermost object of a payload.
_ENVELOPE: Final = Table(
    "the payload",
    version="i64",
    transaction=Member(_SNAPSHOT, nullable=True),
    delta=Member(_DELTA, nullable=True),
    next_producer_epoch=Member("u64", nullable=True),
)
#: The payload of this broker. It ignores the last two members, so their types are not checked.
_VERSION_1_ENVELOPE: Final = Table(
    "the payload",
    version="i64",
    transaction=Member(_SNAPSHOT, nullable=True),
    delta="any",
    next_producer_epoch="any",
)
#: Members that later releases have added, and that change no record and no offset for a reader.
_IGNORED_MEMBERS: Final = {
    _MESSAGE.description: ("AppendTimeMS", "LeaderEpoch"),
    _OFFSETS.description: ("ownership", "marker_included"),
}


def _misspelling_error(name: str, table: Table) -> FormatError | None:
    """Ignore unknown members, but refuse known members with different capitalisation."""
    known_name = next((known for known in table.members if known.lower() == name.lower()), None)
    if known_name is None:
        return None
    text = f'member "{shorten(name)}" should be spelled "{known_name}"'
    return FormatError("journal_payload_unknown_field", text, field=name)


_READER: Final = Reader("journal_payload_json_invalid", _misspelling_error)
#: The fast reader. It returns ``None`` for a payload that needs the strict ``_READER``.
_FAST_READER: Final = FastReader(_ENVELOPE)


@dataclass(frozen=True, slots=True)
class Envelope:
    """A decoded payload. It contains either a transaction, a delta or a watermark.

    ``unknown_members`` has the names that no known release writes, from all levels of the payload.
    """

    version: int
    kind: FrameKind
    transaction: Transaction | None = None
    delta: Values | None = None
    watermark: int | None = None
    unknown_members: tuple[str, ...] = ()


# -- reading -------------------------------------------------------------------


def checksum(payload: bytes | memoryview) -> int:
    """Return the CRC-32 of a payload."""
    return zlib.crc32(payload)


def decode(payload: bytes, *, versions: frozenset[int] = frozenset({1})) -> Envelope:
    """Decode one payload whose checksum is correct.

    ``versions`` contains the accepted payload versions. If it contains only version 1, the payload
    is checked with the rules of this broker. Otherwise, the payload is checked with the
    rules of later releases. Raises :class:`FormatError` with the codes of docs/spec/journal.md,
    section 2.
    """
    members = _FAST_READER.read(payload)
    if members is None:
        return decode_strictly(payload, versions=versions)
    return _build_envelope(members, unknown_members=(), versions=versions)


def decode_strictly(payload: bytes, *, versions: frozenset[int] = frozenset({1})) -> Envelope:
    """Decode a payload in any spelling. This is slow, and defines the result of :func:`decode`."""
    try:
        value = canonical_json.parse(payload)
    except JsonError as error:
        raise error.with_code("journal_payload_json_invalid") from None
    if not isinstance(value, dict):
        raise FormatError("journal_payload_json_invalid", "the payload is not an object")
    unknown_members: dict[str, None] = {}

    def note_unknown(name: str, table: Table) -> FormatError | None:
        if name not in _IGNORED_MEMBERS.get(table.description, ()):
            unknown_members[name] = None
        return _misspelling_error(name, table)

    table = _VERSION_1_ENVELOPE if versions == {VERSION} else _ENVELOPE
    members = Reader(_READER.type_error_code, note_unknown).read_object(value, table)
    return _build_envelope(members, tuple(unknown_members), versions)


def _build_envelope(
    members: Values, unknown_members: tuple[str, ...], versions: frozenset[int]
) -> Envelope:
    """Check that a payload has an accepted version, and one watermark, delta or transaction."""
    use_later_rules = versions != {VERSION}
    version = members["version"]
    if version not in versions:
        note = " (a bare snapshot without envelope)" if "id" in unknown_members else ""
        raise FormatError(
            "journal_version_unsupported",
            f"payload version {version} is not supported{note}",
            version=version,
        )
    transaction: Transaction | None = members["transaction"]
    # This broker ignores the members that only later releases write.
    delta: Values | None = members["delta"] if use_later_rules else None
    watermark: int | None = members["next_producer_epoch"] if use_later_rules else None
    if watermark is not None:
        if version == 1 or transaction is not None or delta is not None:
            raise FormatError(
                "journal_watermark_record_invalid",
                "a watermark is not allowed in version 1, or with a transaction or a delta",
            )
        if watermark > MAX_WATERMARK:
            raise FormatError("journal_watermark_out_of_range", f"watermark {watermark}")
        return Envelope(version, "watermark", watermark=watermark, unknown_members=unknown_members)
    if delta is not None:
        metadata = delta["metadata"]
        if version != 3 or transaction is not None or not metadata.id:
            raise FormatError("journal_delta_invalid", "a delta is malformed")
        if delta["base_epoch"] < 0 or metadata.epoch < 0:
            raise FormatError("journal_delta_epoch_negative", "a delta has a negative epoch")
        return Envelope(version, "delta", delta=delta, unknown_members=unknown_members)
    if transaction is None or not transaction.id:
        raise FormatError("journal_transaction_missing", "the frame holds no transaction")
    if use_later_rules and transaction.epoch < 0:
        raise FormatError("journal_epoch_negative", f"epoch {transaction.epoch}")
    return Envelope(version, "snapshot", transaction=transaction, unknown_members=unknown_members)


def derive_producer_id(transactional_id: str) -> str:
    """Return the producer ID that a broker gives to a transactional ID."""
    name = transactional_id.encode("utf-8", "surrogateescape")
    return PRODUCER_PREFIX + sha256(name).hexdigest()[:16]


def apply_delta(latest: Mapping[str, Transaction], delta: Values) -> Transaction:
    """Apply a delta to the last state of its ID (docs/spec/journal.md, section 1.5)."""
    metadata: Transaction = delta["metadata"]
    base = latest.get(metadata.id)
    if base is None:
        raise FormatError("journal_delta_no_baseline", f"nothing is known of {metadata.id!r}")
    if (base.epoch, base.revision) != (delta["base_epoch"], delta["base_revision"]):
        raise FormatError(
            "journal_delta_base_mismatch",
            f"builds on epoch {delta['base_epoch']} revision {delta['base_revision']}, "
            f"found {base.epoch} and {base.revision}",
        )
    if any(getattr(metadata, name) for name in _COLLECTIONS):
        raise FormatError("journal_delta_metadata_not_empty", "metadata carries collections")
    merged: Values = {}
    for name in ("messages", "streams", "offsets", "participants"):
        merged[name] = [*getattr(base, name), *delta[f"{name}_append"]]
    for name, prefix in (
        ("sequence_by_partition", "sequence"),
        ("request_assignments", "request_assignment"),
    ):
        entries = {**getattr(base, name), **delta[f"{prefix}_updates"]}
        for key in delta[f"{prefix}_deletes"]:
            entries.pop(key, None)
        merged[name] = entries
    return structs.replace(metadata, **merged)


def list_records_of_frame(envelope: Envelope) -> Sequence[StagedRecord]:
    """Return the records that one frame contains, followed by the events of a later release."""
    events = _staged_items(envelope, "streams")
    records = _staged_items(envelope, "messages")
    return [*records, *map(_event_to_record, events)] if events else records


def list_offset_and_participant_topics(envelope: Envelope) -> list[str]:
    """Return the topics for which one frame has offsets or participants."""
    offsets = _staged_items(envelope, "offsets")
    participants = _staged_items(envelope, "participants")
    return [item.topic for item in offsets] + [item["topic"] for item in participants]


def _staged_items(envelope: Envelope, name: str) -> Sequence[Any]:
    """Return the list ``name`` of a frame's transaction, or what its delta appends to that list."""
    delta = envelope.delta
    items: Sequence[Any] = (
        delta[f"{name}_append"] if delta else getattr(envelope.transaction, name, ())
    )
    return items


def _event_to_record(event: Values) -> StagedRecord:
    """Convert a staged event of a later release to a staged record."""
    message: Message = event["Message"]
    version = message.aggregate_version or event["ExpectedVersion"]
    message = structs.replace(message, key=message.key or event["Key"], aggregate_version=version)
    return StagedRecord(event["Topic"], event["Partition"], message)


def pack_staged(state: Transaction) -> Transaction:
    """Return an equal state whose staged records and offsets are packed into bytes to save memory.

    Unlike :func:`summarize_finished`, this drops nothing, so it also suits open transactions.
    """
    if not state.messages and not state.offsets:
        return state
    return structs.replace(
        state,
        messages=_PackedRecords(state.messages) if state.messages else state.messages,
        offsets=_PackedOffsets(state.offsets) if state.offsets else state.offsets,
    )


def summarize_finished(state: Transaction) -> Transaction:
    """Reduce a finished transaction to what a broker keeps in memory. Other states are unchanged.

    Each record keeps its topic, partition, sequence and epoch. Its other fields then exist only in
    the journal file. :func:`encode_frame` refuses such a state; write it with :func:`copy_frame`.
    """
    if state.state not in FINISHED or not (state.messages or state.offsets):
        return state
    if state.messages and not is_summarized(state):
        state = structs.replace(state, messages=_RecordSummaries(state.messages))
    if state.offsets and not isinstance(state.offsets, PackedSequence):
        # A program that embeds the engine can use a group name that is not valid Unicode.
        with suppress(UnicodeEncodeError):
            state = structs.replace(state, offsets=_PackedOffsets(state.offsets))
    return state


def is_summarized(state: Transaction) -> bool:
    """Check whether :func:`summarize_finished` has dropped the content of the staged records."""
    return isinstance(state.messages, _RecordSummaries)


class _RecordSummaries(PackedSequence[StagedRecord]):
    """Staged records of which only topic, partition, sequence and epoch are kept."""

    __slots__ = ()
    compresses_well = True

    @staticmethod
    def flatten(item: StagedRecord) -> Sequence[Any]:
        return item.topic, item.partition, item.message.sequence, item.message.epoch

    @staticmethod
    def restore(row: Sequence[Any]) -> StagedRecord:
        topic, partition, sequence, epoch = row
        return StagedRecord(topic, partition, Message(sequence=sequence, epoch=epoch))


class _PackedRecords(PackedSequence[StagedRecord]):
    __slots__ = ()

    @staticmethod
    def flatten(item: StagedRecord) -> Sequence[Any]:
        topic, partition, message, *request_fields = structs.astuple(item)
        return topic, partition, structs.astuple(message), *request_fields

    @staticmethod
    def restore(row: Sequence[Any]) -> StagedRecord:
        topic, partition, message, *request_fields = row
        return StagedRecord(topic, partition, Message(*message), *request_fields)


class _PackedOffsets(PackedSequence[StagedOffset]):
    __slots__ = ()
    compresses_well = True

    @staticmethod
    def flatten(item: StagedOffset) -> Sequence[Any]:
        return structs.astuple(item)

    @staticmethod
    def restore(row: Sequence[Any]) -> StagedOffset:
        return StagedOffset(*row)


# -- writing -------------------------------------------------------------------


def snapshot_members(state: Transaction, *, later: bool = False) -> dict[str, Writable]:
    """Return the members to write for a snapshot, in order."""
    return json_schema.to_json_object(state, _SNAPSHOT, later=later)


def encode_payload(state: Transaction) -> bytes:
    """Encode a payload of version 1. Raises :class:`FormatError` ``journal_payload_too_large``."""
    if is_summarized(state):
        raise ValueError(f"the records of transaction {state.id!r} are only in the journal")
    # msgspec encodes staged records like `json_schema`, but much faster. So convert only one
    # record, which gives "messages" its position among the members, and then put in all records
    # unconverted.
    members: dict[str, object] = {
        **snapshot_members(structs.replace(state, messages=state.messages[:1]))
    }
    if state.messages:
        members["messages"] = list(state.messages)
    data = canonical_json.try_compact_fast({"version": VERSION, "transaction": members})
    data = data or canonical_json.encode_compact(
        {"version": VERSION, "transaction": snapshot_members(state)}
    )
    if len(data) > MAX_PAYLOAD_BYTES:
        raise FormatError(
            "journal_payload_too_large", f"payload of {len(data)} bytes is over 32 MiB"
        )
    return data


def staged_size(items: Sequence[StagedRecord] | Sequence[StagedOffset]) -> int:
    """Return how many bytes these records or offsets add to a payload, at most."""
    if not items:
        return 0
    # Each item adds its JSON and one comma. That is the length of their array minus one byte.
    table = _MESSAGES if isinstance(items[0], StagedRecord) else _OFFSETS
    data = canonical_json.try_compact_fast(list(items))
    if data is None:
        data = canonical_json.encode_compact(
            [json_schema.to_json_object(item, table) for item in items]
        )
    return len(data) - 1


def encode_frame(state: Transaction) -> bytes:
    """Encode a complete frame of version 1."""
    payload = encode_payload(state)
    return b"".join((_U32.pack(len(payload)), payload, _U32.pack(checksum(payload))))


def copy_frame(state: Transaction, stored_frame: bytes) -> bytes:
    """Return the frame that a rewritten journal needs for a finished transaction.

    ``state`` has only summaries of its records, so their content comes from ``stored_frame``, the
    transaction's last frame in the old file. If a topic has been deleted since, ``state`` no longer
    lists its records, and they are left out.

    Raises :class:`FormatError` ``file_changed_while_reading`` if ``stored_frame`` is damaged or
    belongs to another transaction.
    """
    payload = memoryview(stored_frame)[4:-4]
    has_right_length = stored_frame[:4] == _U32.pack(len(payload))
    if has_right_length and stored_frame[-4:] == _U32.pack(checksum(payload)):
        # Encode the state with one placeholder record. If the stored bytes before and after the
        # records are the same, the stored frame can be reused without decoding it.
        template = encode_payload(structs.replace(state, messages=[_PLACEHOLDER_RECORD]))
        head, _, tail = template.partition(msgspec.json.encode(_PLACEHOLDER_RECORD))
        if tail and payload[: len(head)] == head and payload[-len(tail) :] == tail:
            return stored_frame
        # The bytes differ, so decode the stored records and encode a new frame around them.
        stored_state = decode(bytes(payload)).transaction
        if stored_state is not None and (stored_state.id, stored_state.epoch) == (
            state.id,
            state.epoch,
        ):
            remaining_topics = {item.topic for item in state.messages}
            messages = [item for item in stored_state.messages if item.topic in remaining_topics]
            if len(messages) == len(state.messages):
                return encode_frame(structs.replace(state, messages=messages))
    text = f'the frame of transaction "{shorten(state.id)}" has changed on disk'
    raise FormatError("file_changed_while_reading", text)


# -- the journal manifest of later releases --------------------------------------


@dataclass(frozen=True, slots=True)
class JournalManifest:
    """The content of ``__transaction_state.manifest``. No broker reads this file."""

    version: int
    state: str
    journal_size: int
    record_count: int
    latest_transactions: int
    next_producer_epoch: int
    has_producer_epoch_watermark: bool
    checksum_ok: bool


_MANIFEST: Final = Table(
    "the journal manifest",
    version="i64",
    state="string",
    journal_size="i64",
    record_count="i64",
    latest_transactions="i64",
    next_producer_epoch="u64",
    has_producer_epoch_watermark="bool",
    checksum="u32",
)


def decode_manifest(data: bytes) -> JournalManifest:
    """Decode a journal manifest. Raises :class:`FormatError` ``journal_manifest_json_invalid``."""

    try:
        values = _READER.read_object(canonical_json.parse(data), _MANIFEST)
    except FormatError as error:
        raise FormatError(
            "journal_manifest_json_invalid", error.message, position=error.position
        ) from None
    stored_checksum = values.pop("checksum")
    checksummed = canonical_json.encode_compact({**values, "checksum": 0})
    return JournalManifest(**values, checksum_ok=stored_checksum == crc32c(checksummed))
