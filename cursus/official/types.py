"""The data types of the official client (``cursus-client``), with the same names and fields."""

from dataclasses import dataclass, field
from enum import Enum, StrEnum
from typing import NamedTuple
from uuid import UUID

from cursus.client.batches import Record

#: A key is stored as its text.
type Key = str | int | float | UUID


def text_of(value: object) -> str:
    """Return the text for a key or field, as the official client does. ``None`` means absent.

    Bytes are stored as they are, and a member of a string enum as its value.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).decode("utf-8", "surrogateescape")
    return "" if value is None else str(value)


def aggregate_key_of(key: Key) -> str:
    """Return the key of an aggregate. Raises ``ValueError`` if it could have been stored two ways.

    The official client stores a member of ``class Kind(str, Enum)`` as ``Kind.OPENED``, and
    ``cursus.client`` as its value. With the wrong text, an aggregate would seem to have no events.
    """
    if isinstance(key, Enum) and isinstance(key, str) and str(key) != key.value:
        raise ValueError(
            f"this enum member can be stored as {str(key)!r} or as {key.value!r}; pass str(key) "
            "if cursus-client has created the aggregate, and otherwise key.value"
        )
    return text_of(key)


class Acks(StrEnum):
    """The acknowledgement that a producer waits for."""

    NONE = "0"
    ONE = "1"
    ALL = "-1"


class ConsumerMode(StrEnum):
    """The way in which records are fetched. This client uses long polls for both values."""

    POLLING = "polling"
    STREAMING = "streaming"


class AutoOffsetReset(StrEnum):
    """The position at which to continue if the next records no longer exist."""

    EARLIEST = "earliest"
    LATEST = "latest"
    ERROR = "error"


class IsolationLevel(StrEnum):
    """The isolation level. ``READ_COMMITTED`` excludes records of uncommitted transactions."""

    READ_UNCOMMITTED = "read_uncommitted"
    READ_COMMITTED = "read_committed"


class TopicCleanupPolicy(StrEnum):
    """The method of removing old records."""

    DELETE = "delete"
    COMPACT = "compact"


@dataclass
class Message:
    """A record that a consumer receives."""

    offset: int = 0
    seq_num: int = 0
    payload: str = ""
    key: str = ""
    producer_id: str = ""
    epoch: int = 0
    event_type: str = ""
    schema_version: int = 0
    aggregate_version: int = 0
    metadata: str = ""
    partition: int = 0
    timestamp: int = 0
    transactional_id: str = ""
    transaction_state: str = ""
    transaction_marker: str = ""
    control_batch_type: str = ""
    control_batch_version: int = 0
    control_batch_coordinator_epoch: int = 0
    control_batch_key: bytes | None = None
    control_batch_value: bytes | None = None


def message_of(record: Record) -> Message:
    """Convert a record to a message with text values. Raises ``UnicodeDecodeError``."""
    return Message(
        record.offset,
        record.sequence,
        record.value.decode(),
        record.key.decode(),
        record.producer_id.decode(),
        record.epoch,
        record.event_type,
        record.schema_version,
        record.aggregate_version,
        record.metadata.decode(),
        record.partition,
        record.timestamp,
        record.transactional_id,
        record.transaction_state,
        record.transaction_marker,
    )


@dataclass
class AckResponse:
    """This client never returns this type. It exists because programs may import it."""

    status: str = ""
    last_offset: int = 0
    producer_epoch: int = 0
    producer_id: str = ""
    seq_start: int = 0
    seq_end: int = 0
    leader: str = ""
    error: str = ""


@dataclass
class Event:
    """An event to append to an event store."""

    type: str
    payload: str
    schema_version: int = 1
    metadata: str | None = ""


@dataclass
class StreamEvent:
    """An event in an event store."""

    version: int
    offset: int
    payload: str
    type: str = ""
    schema_version: int = 0
    metadata: str = ""


@dataclass
class Snapshot:
    """A snapshot: the state of an aggregate after the event whose version is ``version``."""

    version: int
    payload: str


@dataclass
class StreamData:
    """The newest snapshot of an aggregate, or ``None``, and the events after this snapshot."""

    snapshot: Snapshot | None
    events: list[StreamEvent] = field(default_factory=list)


@dataclass
class AppendResult:
    """The version, offset and partition of an appended event."""

    version: int
    offset: int
    partition: int


@dataclass
class PartitionOffsetRange:
    """The offsets of a partition.

    ``earliest`` is the offset of the first record. ``latest`` is the next offset after the last
    record.
    """

    partition: int
    earliest: int
    latest: int
    leo: int
    hwm: int


@dataclass
class ProducerSession:
    """The producer ID and epoch of a transactional ID."""

    transactional_id: str
    producer_id: str
    epoch: int


@dataclass
class TransactionStatus:
    """The state of a transaction, with the number of its records and offsets."""

    transactional_id: str
    state: str
    messages: int
    offsets: int


class TransactionalOffsetMetadata(NamedTuple):
    """The first four arguments of ``TransactionalProducer.send_offsets_to_transaction``."""

    topic: str
    group: str
    member: str
    generation: int


@dataclass(frozen=True)
class OffsetRange:
    """A requested offset and the retained range. This client never returns this type."""

    requested: int
    earliest: int
    latest: int


@dataclass(frozen=True)
class StreamControl:
    """A notice from the broker about a stream. This client never returns this type."""

    type: str
    reason: str = ""
    offset: int | None = None
    requested: int | None = None
    earliest: int | None = None
    latest: int | None = None
