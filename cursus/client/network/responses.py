"""Parse the broker's responses into typed values, many of which the client's methods return.

A response is either text of the form ``OK name=value …`` or a JSON document.

``leo`` is the log end offset, and ``hwm`` is the high watermark.

Source: docs/spec/wire-v2.md, sections 7.2 and 8.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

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
from cursus.wire.arguments import HOLDING_FIELD, parse_holding

_FIELD: Final = re.compile(r"([A-Za-z_]+)=(\[[^\]]*\]|\S*)")
_OFFSETS: Final = re.compile(r"P(\d+):earliest=(\d+):latest=(\d+):leo=(\d+):hwm=(\d+)")


class TopicDefinition(msgspec.Struct, frozen=True):
    """The definition of a topic.

    ``revision`` is the version of the definition, and ``lifecycle_epoch`` counts the truncations of
    the topic.
    """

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
    timeout if that has aborted the transaction. The broker forgets this at a restart.
    """

    transactional_id: str
    state: str
    messages: int = 0
    offsets: int = 0
    exceeded_timeout_ms: int | None = None


def parse_fields(response: bytes) -> Mapping[str, str]:
    """Parse the fields of a response such as ``OK name=value …``."""
    text = response.decode("utf-8", "surrogateescape")
    if not text.startswith("OK"):
        raise unexpected_response_error(text)
    return dict(_FIELD.findall(text))


def stream_end_error(frame: bytes, host: str) -> CursusError:
    """Return the error for the last frame of a stream.

    The field ``offset`` of the error is the next offset to read.
    """
    values = dict(_FIELD.findall(frame.decode("utf-8", "replace")))
    reason = values.get("reason", "error")
    if reason == "offset_out_of_range":
        text = "the next records do not exist any more"
        return Conflict(text, code="OFFSET_OUT_OF_RANGE", fields=values, host=host)
    if reason == "removed":
        text = "the topic was deleted or truncated"
        return NotFound(text, code=reason, fields=values, host=host)
    kind = Fenced if reason == "replaced" else Unavailable
    return kind(f"the broker has ended the stream: {reason}", code=reason, fields=values, host=host)


def split_names(value: str) -> tuple[str, ...]:
    """Split a comma-separated list."""
    return tuple(item for item in value.split(",") if item)


def parse_definition(response: bytes) -> TopicDefinition:
    """Parse the response to ``CREATE`` or ``METADATA``."""
    values: dict[str, Any] = dict(parse_fields(response))
    for name in ("read_acl", "write_acl"):
        values[name] = split_names(values.get(name, ""))
    return convert_fields(values, TopicDefinition)


def parse_assignment(response: bytes) -> Assignment:
    """Parse the response to ``JOIN_GROUP`` or ``SYNC_GROUP``."""
    values = parse_fields(response)
    listed = re.findall(r"\d+", values.get("assignments", ""))
    try:
        return Assignment(values["member"], int(values["generation"]), tuple(map(int, listed)))
    except (KeyError, ValueError) as error:
        raise unexpected_response_error(response.decode("utf-8", "replace")) from error


def parse_held_partitions(response: bytes) -> frozenset[int] | None:
    """Return the partitions that a join holds, or ``None`` if it takes no part in handovers."""
    text = parse_fields(response).get(HOLDING_FIELD)
    return None if text is None else parse_holding(text, limit=len(text))


def parse_offsets(response: bytes) -> list[PartitionOffsets]:
    """Parse the response to ``LIST_OFFSETS``."""
    listed = _OFFSETS.findall(parse_fields(response).get("offsets", ""))
    return [PartitionOffsets(*map(int, numbers)) for numbers in listed]


def parse_group_status(response: bytes) -> GroupStatus:
    """Parse the response to ``GROUP_STATUS``."""
    return parse_json(response, GroupStatus)


def parse_json[Value](response: bytes, kind: type[Value]) -> Value:
    """Parse a JSON response."""
    try:
        return msgspec.json.decode(response, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise unexpected_response_error(response.decode("utf-8", "replace")) from error


def parse_last_offset(response: bytes) -> int:
    """Read the offset of the last published record from the response to ``PUBLISH``."""
    return parse_json(response, _Published).last_offset


class _Published(msgspec.Struct, frozen=True):
    last_offset: int


def convert_fields[Value](values: Mapping[str, Any], kind: type[Value]) -> Value:
    """Convert each value in a response to the type of its field in ``kind``."""
    try:
        return msgspec.convert(values, kind, strict=False)
    except msgspec.ValidationError as error:
        raise unexpected_response_error(str(dict(values))) from error


def unexpected_response_error(text: str) -> BrokerFailed:
    """Return the error for a response that cannot be parsed."""
    return BrokerFailed(
        f"the broker sent an unexpected response: {text[:200]!r}", code="bad_answer"
    )
