"""Parse the answers of the broker into values.

Source: docs/spec/wire-v2.md, sections 7.2 and 8.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, TypeVar

import msgspec

from cursus.client.errors import (
    BrokerFailed,
    Conflict,
    CursusError,
    Fenced,
    NotFound,
    Unavailable,
)
from cursus.formats.metadata import manifest as topic_manifest

_Value = TypeVar("_Value")
_FIELD: Final = re.compile(r"([A-Za-z_]+)=(\[[^\]]*\]|\S*)")
_OFFSETS: Final = re.compile(r"P(\d+):earliest=(\d+):latest=(\d+):leo=(\d+):hwm=(\d+)")


class TopicDefinition(msgspec.Struct, frozen=True):
    """The definition of a topic."""

    topic: str
    partitions: int
    revision: int = 0
    lifecycle_epoch: int = 0
    replication_factor: int = 1
    idempotent: bool = False
    event_sourcing: bool = False
    cleanup_policy: str = "delete"
    partitioner: str = ""
    auth_policy: str = ""
    read_acl: tuple[str, ...] = ()
    write_acl: tuple[str, ...] = ()
    retention_hours: int = 0
    retention_bytes: int = 0


class PartitionEnd(msgspec.Struct, frozen=True):
    """The log end offset and the high watermark of a partition."""

    id: int
    leo: int
    hwm: int


class Description(msgspec.Struct, frozen=True):
    """The entry of a topic in the broker's manifest, and the ends of its partitions."""

    definition: topic_manifest.TopicDefinition
    partitions: tuple[PartitionEnd, ...]


class Deleted(msgspec.Struct, frozen=True):
    """The result of deleting a topic. ``deleted`` is False if the topic did not exist.

    If ``cleanup_pending`` is True, the broker has not yet removed the files of the topic.
    """

    topic: str
    deleted: bool
    cleanup_pending: bool = False


class Truncated(msgspec.Struct, frozen=True):
    """The state of a topic after the broker has removed all its records."""

    topic: str
    truncated: bool
    revision: int
    lifecycle_epoch: int
    leo: int = 0
    hwm: int = 0
    cleanup_pending: bool = False


class PartitionOffsets(msgspec.Struct, frozen=True):
    """The offsets of a partition.

    ``earliest`` is the offset of the first record. ``latest`` is the next offset after the last
    record.
    """

    partition: int
    earliest: int
    latest: int
    leo: int
    hwm: int


class GroupMember(msgspec.Struct, frozen=True):
    """A group member, and the partitions that are assigned to it."""

    member_id: str
    last_heartbeat: str
    assignments: tuple[int, ...]


class GroupStatus(msgspec.Struct, frozen=True):
    """A consumer group and its members."""

    group_name: str
    topic_name: str
    state: str
    generation: int
    member_count: int
    partition_count: int
    members: tuple[GroupMember, ...]
    last_rebalance: str = ""


class Assignment(msgspec.Struct, frozen=True):
    """The partitions that a member reads in one generation of its group."""

    member: str
    generation: int
    partitions: tuple[int, ...]


class TransactionStatus(msgspec.Struct, frozen=True):
    """The latest transaction of an ID, and the number of its records and offsets.

    ``state`` is ``open``, ``committing``, ``committed`` or ``aborted``. An ID that has a new epoch
    but has not begun a transaction is also ``aborted``. ``exceeded_timeout_ms`` is the broker's
    time-out if that has aborted the transaction. The broker forgets this at a restart.
    """

    transactional_id: str
    state: str
    messages: int = 0
    offsets: int = 0
    exceeded_timeout_ms: int | None = None


def fields(answer: bytes) -> Mapping[str, str]:
    """Parse the fields of an answer such as ``OK name=value …``."""
    text = answer.decode("utf-8", "surrogateescape")
    if not text.startswith("OK"):
        raise unexpected(text)
    return dict(_FIELD.findall(text))


def stream_end(frame: bytes, host: str) -> CursusError:
    """Return the error for the last frame of a stream.

    The field ``offset`` of the error is the next offset to read.
    """
    found = dict(_FIELD.findall(frame.decode("utf-8", "replace")))
    reason = found.get("reason", "error")
    if reason == "offset_out_of_range":
        text = "the next records do not exist any more"
        return Conflict(text, code="OFFSET_OUT_OF_RANGE", fields=found, host=host)
    if reason == "removed":
        text = "the topic was deleted or truncated"
        return NotFound(text, code=reason, fields=found, host=host)
    kind = Fenced if reason == "replaced" else Unavailable
    return kind(f"the broker has ended the stream: {reason}", code=reason, fields=found, host=host)


def names(value: str) -> tuple[str, ...]:
    """Split a comma-separated list."""
    return tuple(item for item in value.split(",") if item)


def definition(answer: bytes) -> TopicDefinition:
    """Parse the answer to ``CREATE`` or ``METADATA``."""
    found: dict[str, Any] = dict(fields(answer))
    for name in ("read_acl", "write_acl"):
        found[name] = names(found.get(name, ""))
    return converted(found, TopicDefinition)


def assignment(answer: bytes) -> Assignment:
    """Parse the answer to ``JOIN_GROUP`` or ``SYNC_GROUP``."""
    found = fields(answer)
    listed = re.findall(r"\d+", found.get("assignments", ""))
    try:
        return Assignment(found["member"], int(found["generation"]), tuple(map(int, listed)))
    except (KeyError, ValueError) as error:
        raise unexpected(answer.decode("utf-8", "replace")) from error


def offsets(answer: bytes) -> list[PartitionOffsets]:
    """Parse the answer to ``LIST_OFFSETS``."""
    listed = _OFFSETS.findall(fields(answer).get("offsets", ""))
    return [PartitionOffsets(*map(int, numbers)) for numbers in listed]


def group_status(answer: bytes) -> GroupStatus:
    """Parse the answer to ``GROUP_STATUS``."""
    return document(answer, GroupStatus)


def document(answer: bytes, kind: type[_Value]) -> _Value:
    """Parse a JSON answer."""
    try:
        return msgspec.json.decode(answer, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise unexpected(answer.decode("utf-8", "replace")) from error


def last_offset(answer: bytes) -> int:
    """Read the offset of the last published record from the answer to ``PUBLISH``."""
    return document(answer, _Published).last_offset


class _Published(msgspec.Struct, frozen=True):
    last_offset: int


def converted(found: Mapping[str, Any], kind: type[_Value]) -> _Value:
    """Convert each value in an answer to the type of its field in ``kind``."""
    try:
        return msgspec.convert(found, kind, strict=False)
    except msgspec.ValidationError as error:
        raise unexpected(str(dict(found))) from error


def unexpected(text: str) -> BrokerFailed:
    """Return the error for an answer that cannot be parsed."""
    return BrokerFailed(f"the broker sent an unexpected answer: {text[:200]!r}", code="bad_answer")
