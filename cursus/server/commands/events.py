"""Commands about aggregates: append and read events, and save and read snapshots.

Source: docs/spec/wire-v2.md, section 8.7; docs/spec/journal.md, section 7.4; docs/spec/README.md,
decisions 62, 81 and 83.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple

from cursus import layout
from cursus.broker.partition.partition import Accepted, Partition
from cursus.broker.topics import partition_of
from cursus.findings import FormatError
from cursus.formats.json import canonical as canonical_json
from cursus.formats.record import Record
from cursus.formats.segment.frames import RecordFrames
from cursus.server.commands.consume import MOST_BYTES, USUAL_BYTES, encoded_batch, require_readable
from cursus.server.context.auth import Access
from cursus.server.context.request import Call
from cursus.server.context.responses import AfterDisk, Answer, Outcome, TwoFrames, ok, refuse
from cursus.server.context.services import require_access
from cursus.storage.disk.write_queue import Told
from cursus.storage.errors import StoreError, reason
from cursus.wire.arguments import unsigned
from cursus.wire.batch import MAX_RECORDS
from cursus.wire.error_reply import ErrorReply, refusal

#: JSON needs at most this many bytes for one byte of text.
_LONGEST_ESCAPE: Final = 6

_Handler = Callable[[Call], Outcome]


# -- shared functions ----------------------------------------------------------------------


def _key(call: Call, access: Access) -> bytes:
    """Check the topic of a request, and return the key of the aggregate."""
    topic, key = _need(call, "topic"), _need(call, "key")
    if access == "write" and topic == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_write_forbidden", topic=topic)
    definition = call.services.definition(topic)
    require_access(definition, call.session, access)
    if not definition.event_sourcing:
        raise refuse("event_sourcing_not_enabled", topic=topic)
    return _bytes(key)


def _need(call: Call, name: str) -> str:
    """Return an argument. Unlike other commands, these do not name themselves in the refusal."""
    value = call.arguments.get(name)
    if not value:
        raise refuse(f"missing_{name}")
    return value


def _number(call: Call, name: str, default: int | None = None, bits: int = 64) -> int:
    if default is not None and not call.get(name):
        return default
    value = unsigned(_need(call, name), bits)
    if value is None:
        raise refuse(f"invalid_{name}")
    return value


def _in_partition(
    call: Call, key: bytes, handler: _Handler, go_on: Callable[[Partition], Outcome]
) -> Outcome:
    """Call ``go_on`` with the partition of an aggregate.

    If a log must be read first, call ``handler`` again after that.
    """
    try:
        partition = partition_of(call.services.storage.topics, call.get("topic"), key)
    except StoreError as error:
        raise refuse("stream_index_failed", reason=error.message) from error
    if partition.events.is_ready:
        return go_on(partition)
    return _again(call, handler, partition.events.try_to_load)


async def _again(
    call: Call, handler: _Handler, first: Callable[[], Coroutine[Any, Any, None]]
) -> Answer | TwoFrames | AfterDisk:
    """Run ``first``, and then handle the request from the start, because the topic can change."""
    try:
        await first()
    except (StoreError, OSError) as error:
        call.services.refuse_if_ending(call.get("topic"))
        raise refuse("stream_index_failed", reason=_why(error)) from error
    call.services.refuse_if_ending(call.get("topic"))
    outcome = handler(call)
    return await outcome if isinstance(outcome, Coroutine) else outcome


def _why(error: BaseException) -> str:
    return reason(error) if isinstance(error, OSError) else str(error)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


# -- events --------------------------------------------------------------------------------


def append(call: Call) -> Outcome:
    """Add an event, if its version is the next version of the aggregate."""
    key = _key(call, "write")
    version, message = _number(call, "version"), _need(call, "message")
    record = Record(
        payload=_bytes(message),
        key=key,
        event_type=_bytes(call.get("event_type")),
        schema_version=_number(call, "schema_version", 1, 32),
        aggregate_version=version,
        metadata=_bytes(call.get("metadata")),
    )
    return _in_partition(call, key, append, partial(_append, call, record))


def _append(call: Call, record: Record, partition: Partition) -> Outcome:
    events, version = partition.events, record.aggregate_version
    if version == events.next_version(record.key) and events.has_stale_snapshot(record.key):
        return _again(call, append, partial(events.withdraw_snapshots, [record.key]))
    try:
        accepted = partition.accept_event(record)
    except (StoreError, FormatError) as error:
        if error.code != "version_conflict":
            return _append_failed(error)
        # The client will read the event that won. So this event must be on disk first.
        earlier = Accepted(partition.log, range(0), events.end_of(record.key))
        return AfterDisk(earlier, refusal(error.code, "", **error.detail), _append_failed)
    call.services.tally.records += 1
    answer = ok(version=version, offset=accepted.last, partition=partition.key[1])
    return AfterDisk(accepted, answer, _append_failed)


def _append_failed(error: BaseException) -> ErrorReply:
    return refusal("append_stream_failed", reason=_why(error))


def stream_version(call: Call) -> Outcome:
    """Return the version of an aggregate, or 0 if it has no events."""
    key = _key(call, "read")
    return _in_partition(
        call, key, stream_version, lambda partition: ok(version=partition.events.version(key))
    )


def read(call: Call) -> Outcome:
    """Return the newest usable snapshot of an aggregate, and the events after it.

    With ``max_events``, the answer can end before the last event, and contains the version of the
    aggregate. Without this field, the answer is complete or refused.
    """
    key = _key(call, "read")
    first = _number(call, "from_version", 1)
    if not first:
        raise refuse("invalid_from_version")
    most = unsigned(call.get("max_events")) if call.get("max_events") else None
    if call.get("max_events") and not most:
        raise refuse("invalid_batch", maximum=MAX_RECORDS)
    return _in_partition(call, key, read, partial(_read, call, key, first, most))


async def _read(
    call: Call, key: bytes, first: int, most: int | None, partition: Partition
) -> TwoFrames:
    services, events = call.services, partition.events
    topic, number = partition.key
    more: dict[str, canonical_json.Writable] = {}
    room = 0
    try:
        saved = events.usable_snapshot(key) if call.get("snapshot") != "false" else None
        if saved is not None and saved.version < first:
            saved = None
        offsets = events.offsets(key, saved.version + 1 if saved is not None else first)
        if most is not None:
            offsets, more["version"] = offsets[: min(most, MAX_RECORDS)], events.version(key)
        elif len(offsets) > MAX_RECORDS:
            raise _too_many()
        # Most aggregates are small, so the first attempt reserves little memory.
        for size in (USUAL_BYTES, MOST_BYTES):
            services.responses.give_back(room)
            room, wanted = 0, size + (saved.length if saved is not None else 0)
            await services.responses.wait_for(wanted)
            room = wanted
            payload, runs = await events.read(saved, offsets, size)
            if _count(runs) == len(offsets):
                break
        if most is None and _count(runs) < len(offsets):
            raise _too_many()
        require_readable(services, call.session, partition)
        if saved is not None:
            more["snapshot"] = _snapshot_document(saved.version, payload)
        head = {"status": "OK", "topic": topic, "key": call.get("key")}
        return TwoFrames(
            canonical_json.compact({**head, "partition": number, "count": _count(runs), **more}),
            await encoded_batch(services, topic, number, runs),
        )
    except (StoreError, OSError) as error:
        raise refuse("command_failed", reason=_why(error)) from error
    finally:
        services.responses.give_back(room)


def _count(runs: list[RecordFrames]) -> int:
    return sum(map(len, runs))


def _too_many() -> Exception:
    text = "the events do not fit into one answer; read them in parts with max_events"
    return refuse("command_failed", reason=text)


# -- snapshots -----------------------------------------------------------------------------


def save_snapshot(call: Call) -> Outcome:
    """Store the state of an aggregate at a version."""
    key = _key(call, "write")
    version, message = _number(call, "version"), _need(call, "message")
    # Clients get a snapshot back as JSON text. Refuse one that they could not get back unchanged.
    try:
        payload = message.encode("utf-8")
    except UnicodeEncodeError:
        raise refuse("snapshot_save_failed", reason="the snapshot is not valid UTF-8") from None
    large = len(payload) * _LONGEST_ESCAPE > MOST_BYTES
    if large and len(canonical_json.compact(message)) > MOST_BYTES:
        text = f"the snapshot has more than {MOST_BYTES} bytes as JSON text"
        raise refuse("snapshot_save_failed", reason=text)
    return _in_partition(call, key, save_snapshot, partial(_save, key, version, payload))


def _save(key: bytes, version: int, payload: bytes, partition: Partition) -> Outcome:
    try:
        write = partition.events.accept_snapshot(key, version, payload)
    except StoreError as error:
        if error.code == "snapshot_version_exceeds_stream":
            raise refuse(error.code, **error.detail) from error
        return _save_failed(error)
    return AfterDisk(_Saving(write), ok(version=version, partition=partition.key[1]), _save_failed)


class _Saving(NamedTuple):
    """A snapshot that may not be on disk yet."""

    write: asyncio.Task[None]

    def when_durable(self, told: Told) -> None:
        self.write.add_done_callback(
            lambda write: told(asyncio.CancelledError() if write.cancelled() else write.exception())
        )


def _save_failed(error: BaseException) -> ErrorReply:
    why = error.message if isinstance(error, StoreError) else _why(error)
    return refusal("snapshot_save_failed", reason=why)


def read_snapshot(call: Call) -> Outcome:
    """Return the newest usable snapshot of an aggregate, or ``null``."""
    key = _key(call, "read")
    return _in_partition(call, key, read_snapshot, partial(_read_snapshot, call, key))


async def _read_snapshot(call: Call, key: bytes, partition: Partition) -> bytes:
    try:
        found = await partition.events.snapshot(key)
    except StoreError as error:
        raise refuse("snapshot_read_failed", reason=error.message) from error
    require_readable(call.services, call.session, partition)
    return b"OK snapshot=" + canonical_json.compact(_snapshot_document(*found) if found else None)


def _snapshot_document(version: int, payload: bytes) -> canonical_json.Writable:
    return {"version": version, "payload": payload.decode("utf-8", "surrogateescape")}
