"""Handle the event-sourcing commands: append and read events, and save and read snapshots.

An *aggregate* is the sequence of events with one key in an event-sourcing topic, numbered by
version from 1. A *snapshot* is its state at one version, which a client has saved.

For example, the account ``alice`` has the events 1 to 120, and a snapshot at version 100. A read
returns that snapshot and the events 101 to 120, so the client need not replay the earlier ones. An
append succeeds only with version 121, so only one of two competing writers wins.

Each handler has two halves. The public function checks the request. The second half works on
``partition.events``, the index of the aggregates and snapshots in the key's partition. If that
index must first be loaded, the request waits and then starts again at the public function. A
handler returns :class:`AfterDisk` for a response that must wait for an fsync.

Source: docs/spec/wire-v2.md, section 8.7; docs/spec/journal.md, section 7.4; docs/spec/README.md,
decisions 62, 81 and 83.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple

from cursus import layout
from cursus.broker.partition.partition import Accepted, Partition
from cursus.broker.topics import partition_of
from cursus.catalogue.findings import FormatError
from cursus.formats.json import canonical as canonical_json
from cursus.formats.record import Record
from cursus.formats.segment.frames import RecordFrames
from cursus.server.commands.consume import (
    DEFAULT_FETCH_BYTES,
    MAX_FETCH_BYTES,
    encode_records,
    require_readable,
)
from cursus.server.context.auth import Access
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    AfterDisk,
    Outcome,
    RefusalError,
    Response,
    TwoFrames,
    ok,
    refuse,
)
from cursus.server.context.services import require_access
from cursus.storage.disk.write_queue import DurableCallback
from cursus.storage.errors import StoreError, reason
from cursus.wire.arguments import PAGE_EVENTS_FIELD, parse_unsigned
from cursus.wire.batch import MAX_RECORDS
from cursus.wire.error_reply import ErrorReply, refusal

#: JSON needs at most this many bytes for one byte of text.
_LONGEST_ESCAPE: Final = 6

_Handler = Callable[[Call], Outcome]


# -- shared functions ----------------------------------------------------------------------


def _authorize_and_get_key(call: Call, access: Access) -> bytes:
    """Check the topic of a request, and return the key of the aggregate."""
    topic, key = _require_argument(call, "topic"), _require_argument(call, "key")
    if access == "write" and topic == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_write_forbidden", topic=topic)
    definition = call.services.require_topic(topic)
    require_access(definition, call.session, access)
    if not definition.event_sourcing:
        raise refuse("event_sourcing_not_enabled", topic=topic)
    return _encode_text(key)


def _require_argument(call: Call, name: str) -> str:
    """Return an argument. Unlike other commands, these do not name themselves in the refusal."""
    value = call.arguments.get(name)
    if not value:
        raise refuse(f"missing_{name}")
    return value


def _parse_number(call: Call, name: str, default: int | None = None, bits: int = 64) -> int:
    """Parse an unsigned argument of at most ``bits`` bits. Without a default, it is required."""
    if default is not None and not call.get(name):
        return default
    value = parse_unsigned(_require_argument(call, name), bits)
    if value is None:
        raise refuse(f"invalid_{name}")
    return value


def _run_with_partition(
    call: Call, key: bytes, retry_handler: _Handler, action: Callable[[Partition], Outcome]
) -> Outcome:
    """Call ``action`` with the partition of an aggregate.

    If the partition's index of aggregates is not loaded yet, load it, and call ``retry_handler``
    again.
    """
    try:
        partition = partition_of(call.services.storage.topics, call.get("topic"), key)
    except StoreError as error:
        raise refuse("stream_index_failed", reason=error.message) from error
    if partition.events.is_ready:
        return action(partition)
    return _prepare_and_retry(call, retry_handler, partition.events.try_to_load)


async def _prepare_and_retry(
    call: Call, retry_handler: _Handler, prepare: Callable[[], Coroutine[Any, Any, None]]
) -> Response | TwoFrames | AfterDisk:
    """Run ``prepare``, and then handle the request from the start, because the topic can change."""
    try:
        await prepare()
    except (StoreError, OSError) as error:
        call.services.refuse_if_unavailable(call.get("topic"))
        raise refuse("stream_index_failed", reason=_describe_error(error)) from error
    call.services.refuse_if_unavailable(call.get("topic"))
    outcome = retry_handler(call)
    return await outcome if isinstance(outcome, Coroutine) else outcome


def _describe_error(error: BaseException) -> str:
    return reason(error) if isinstance(error, OSError) else str(error)


def _encode_text(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


# -- events --------------------------------------------------------------------------------


def append(call: Call) -> Outcome:
    """Add an event, if its version is the next version of the aggregate."""
    key = _authorize_and_get_key(call, "write")
    version = _parse_number(call, "version")
    message = _require_argument(call, "message")
    record = Record(
        payload=_encode_text(message),
        key=key,
        event_type=_encode_text(call.get("event_type")),
        schema_version=_parse_number(call, "schema_version", default=1, bits=32),
        aggregate_version=version,
        metadata=_encode_text(call.get("metadata")),
    )
    return _run_with_partition(call, key, append, partial(_append_to_partition, call, record))


def _append_to_partition(call: Call, record: Record, partition: Partition) -> Outcome:
    """Append an event to its partition, or refuse it if its version is not the next one."""
    events = partition.events
    version = record.aggregate_version
    # A snapshot is stale if the log lacks the event with its version. Once new events reached that
    # version, it would look valid again, although it describes other events. So it must be
    # withdrawn on disk before the aggregate gets its next event.
    if version == events.next_version(record.key) and events.has_stale_snapshot(record.key):
        return _prepare_and_retry(call, append, partial(events.withdraw_snapshots, [record.key]))
    try:
        accepted = partition.accept_event(record)
    except (StoreError, FormatError) as error:
        if error.code != "version_conflict":
            return _append_error_reply(error)
        # The client will next read the conflicting event, so that event must be on disk first.
        # Nothing was added (an empty range), but the response waits for the key's last event.
        last_event_write = Accepted(partition.log, offsets=range(0), end=events.end_of(record.key))
        conflict = refusal(
            error.code, current=events.next_version(record.key) - 1, expected=version
        )
        return AfterDisk(last_event_write, conflict, _append_error_reply)
    call.services.counters.accepted_records += 1
    _, partition_number = partition.key
    response = ok(version=version, offset=accepted.last, partition=partition_number)
    return AfterDisk(accepted, response, _append_error_reply)


def _append_error_reply(error: BaseException) -> ErrorReply:
    return refusal("append_stream_failed", reason=_describe_error(error))


def stream_version(call: Call) -> Outcome:
    """Return the version of an aggregate, or 0 if it has no events."""
    key = _authorize_and_get_key(call, "read")
    return _run_with_partition(
        call, key, stream_version, lambda partition: ok(version=partition.events.version(key))
    )


class _Page(NamedTuple):
    """The part of an aggregate that a request with ``max_events`` asks for."""

    max_events: int
    max_bytes: int
    #: The last version to return, or 0 for the newest.
    through_version: int


def read(call: Call) -> Outcome:
    """Return the newest usable snapshot of an aggregate, and the events after it.

    With ``max_events``, the response is a *page*: it can end before the last event, and says where
    to continue. Without this field, the response is complete or refused.
    """
    key = _authorize_and_get_key(call, "read")
    from_version = _parse_number(call, "from_version", default=1)
    if not from_version:
        raise refuse("invalid_from_version")
    page = _parse_page(call) if call.get("max_events") else None
    return _run_with_partition(
        call, key, read, partial(_read_events, call, key, from_version, page)
    )


def _parse_page(call: Call) -> _Page:
    max_events = parse_unsigned(call.get(PAGE_EVENTS_FIELD) or call.get("max_events"))
    if not max_events:
        raise refuse("invalid_batch", maximum=MAX_RECORDS)
    return _Page(
        min(max_events, MAX_RECORDS),
        min(_parse_number(call, "max_bytes", default=MAX_FETCH_BYTES), MAX_FETCH_BYTES),
        _parse_number(call, "through_version", default=0),
    )


def _pin_history(
    call: Call, key: bytes, page: _Page, partition: Partition
) -> tuple[int, dict[str, canonical_json.Writable]]:
    """Return the last version of a read in pages, and the members that tell it to the client.

    The client repeats them in its later requests, so that all pages belong to the same history,
    whatever is appended, saved or truncated meanwhile.
    """
    topic, partition_number = partition.key
    version = partition.events.version(key)
    # Upstream's identity begins with the topic's instance ID, which this broker's topics lack.
    identity = f":{call.services.require_topic(topic).lifecycle_epoch}:{partition_number}"
    if call.get("replay_identity") not in {"", identity}:
        raise refuse("stream_replay_identity_changed")
    if page.through_version > version:
        raise refuse("stream_replay_boundary_unavailable")
    last = page.through_version or version
    return last, {"version": version, "stream_version": last, "replay_identity": identity}


async def _read_events(
    call: Call, key: bytes, from_version: int, page: _Page | None, partition: Partition
) -> TwoFrames:
    """Return a JSON header with the snapshot, if there is one, and a batch with the events."""
    services = call.services
    events = partition.events
    topic, partition_number = partition.key
    extra_fields: dict[str, canonical_json.Writable] = {}
    reserved_bytes = 0
    try:
        is_later_page = page is not None and page.through_version > 0
        with_snapshot = call.get("snapshot") != "false" and not is_later_page
        snapshot = events.usable_snapshot(key) if with_snapshot else None
        if snapshot is not None and snapshot.version < from_version:
            snapshot = None
        first_version = snapshot.version + 1 if snapshot is not None else from_version
        if first_version <= (reclaimed := events.reclaimed_version(key)):
            text = f"retention has removed the events of the aggregate up to version {reclaimed}"
            raise refuse("events_unavailable", reason=text)
        first_version = max(first_version, events.first_version(key))
        snapshot_bytes = snapshot.length if snapshot is not None else 0
        if page is None:
            offsets = events.offsets(key, first_version)
        else:
            last_version, extra_fields = _pin_history(call, key, page, partition)
            unread_count = max(last_version + 1 - first_version, 0)
            offsets = events.offsets(key, first_version, min(page.max_events, unread_count))
        if len(offsets) > MAX_RECORDS:
            raise _too_many_events_error()
        max_bytes = MAX_FETCH_BYTES if page is None else page.max_bytes
        # Most aggregates are small, so the first attempt reserves little memory. The second
        # attempt continues where the first has stopped.
        blocks: list[RecordFrames] = []
        for max_event_bytes in (min(DEFAULT_FETCH_BYTES, max_bytes), max_bytes):
            services.response_budget.release(reserved_bytes)
            reserved_bytes = 0  # in case the wait is cancelled
            if not services.response_budget.has_room_for(max_event_bytes + snapshot_bytes):
                snapshot_payload, blocks = b"", []  # the budget does not count a waiting request
            await services.response_budget.reserve(max_event_bytes + snapshot_bytes)
            reserved_bytes = max_event_bytes + snapshot_bytes
            if blocks:
                blocks = (await events.read(None, offsets, max_event_bytes, blocks))[1]
            else:
                snapshot_payload, blocks = await events.read(snapshot, offsets, max_event_bytes)
            if _count_records(blocks) == len(offsets):
                break
        if page is None and _count_records(blocks) < len(offsets):
            # If the events end before a changed one, this raises the error that says so.
            await events.read(None, offsets[_count_records(blocks) :][:1], max_bytes=1)
            raise _too_many_events_error()
        require_readable(services, call.session, partition)
        if page is not None:
            # Upstream's Go client takes a page without these members for the whole aggregate.
            extra_fields["has_more"] = has_more = _count_records(blocks) < unread_count
            if has_more:
                extra_fields["next_version"] = first_version + _count_records(blocks)
        if snapshot is not None:
            extra_fields["snapshot"] = _snapshot_document(snapshot.version, snapshot_payload)
        header: dict[str, canonical_json.Writable] = {
            "status": "OK",
            "topic": topic,
            "key": call.get("key"),
            "partition": partition_number,
            "count": _count_records(blocks),
            **extra_fields,
        }
        try:
            batch = await encode_records(services, topic, partition_number, blocks)
        except RefusalError:
            # An event without a checksum is decoded only now, so the log has not seen its damage.
            await partition.log.require_readable(offsets[0], offsets[-1] + 1)
            raise
        return TwoFrames(canonical_json.encode_compact(header), batch)
    except (StoreError, OSError) as error:
        raise refuse("command_failed", reason=_describe_error(error)) from error
    finally:
        services.response_budget.release(reserved_bytes)


def _count_records(blocks: list[RecordFrames]) -> int:
    return sum(map(len, blocks))


def _too_many_events_error() -> Exception:
    text = "the events do not fit into one answer; read them in parts with max_events"
    return refuse("command_failed", reason=text)


# -- snapshots -----------------------------------------------------------------------------


def save_snapshot(call: Call) -> Outcome:
    """Store the state of an aggregate at a version."""
    key = _authorize_and_get_key(call, "write")
    version = _parse_number(call, "version")
    message = _require_argument(call, "message")
    # Clients get a snapshot back as JSON text. Refuse one that they could not get back unchanged.
    try:
        payload = message.encode("utf-8")
    except UnicodeEncodeError:
        raise refuse("snapshot_save_failed", reason="the snapshot is not valid UTF-8") from None
    may_be_too_large = len(payload) * _LONGEST_ESCAPE > MAX_FETCH_BYTES
    if may_be_too_large and len(canonical_json.encode_compact(message)) > MAX_FETCH_BYTES:
        text = f"the snapshot has more than {MAX_FETCH_BYTES} bytes as JSON text"
        raise refuse("snapshot_save_failed", reason=text)
    return _run_with_partition(
        call, key, save_snapshot, partial(_save_to_partition, key, version, payload)
    )


def _save_to_partition(key: bytes, version: int, payload: bytes, partition: Partition) -> Outcome:
    try:
        write = partition.events.accept_snapshot(key, version, payload)
    except StoreError as error:
        if error.code == "snapshot_version_exceeds_stream":
            raise refuse(error.code, **error.detail) from error
        return _save_error_reply(error)
    _, partition_number = partition.key
    return AfterDisk(
        _PendingSnapshot(write), ok(version=version, partition=partition_number), _save_error_reply
    )


class _PendingSnapshot(NamedTuple):
    """A snapshot that may not be on disk yet."""

    write: asyncio.Task[None]

    def when_durable(self, callback: DurableCallback) -> None:
        self.write.add_done_callback(
            lambda write: callback(
                asyncio.CancelledError() if write.cancelled() else write.exception()
            )
        )


def _save_error_reply(error: BaseException) -> ErrorReply:
    message = error.message if isinstance(error, StoreError) else _describe_error(error)
    return refusal("snapshot_save_failed", reason=message)


def read_snapshot(call: Call) -> Outcome:
    """Return the newest usable snapshot of an aggregate, or ``null``."""
    key = _authorize_and_get_key(call, "read")
    return _run_with_partition(call, key, read_snapshot, partial(_read_snapshot, call, key))


async def _read_snapshot(call: Call, key: bytes, partition: Partition) -> bytes:
    try:
        snapshot = await partition.events.snapshot(key)
    except StoreError as error:
        raise refuse("snapshot_read_failed", reason=error.message) from error
    require_readable(call.services, call.session, partition)
    return b"OK snapshot=" + canonical_json.encode_compact(
        _snapshot_document(*snapshot) if snapshot else None
    )


def _snapshot_document(version: int, payload: bytes) -> canonical_json.Writable:
    return {"version": version, "payload": payload.decode("utf-8", "surrogateescape")}
