"""Handle CONSUME: return the next records of a partition, and wait for them if requested.

STREAM and READ_STREAM share the functions that parse arguments, fetch records and encode batches.
Before each read, a handler reserves memory for its response in ``services.response_budget``.

A request names one partition number, and a topic or a pattern such as ``orders-*``. The handler
reads one *page* from that partition of each matching topic. A page has blocks of consecutive
records in their stored form (``runs``), and the offset for the next read (``next``). If all pages
are empty, the handler releases its memory, waits for new records, and reads again.

The connection remembers where each consumer's last read ended (its *cursor*), so asking twice for
offset 0 returns successive records. A group member that sends its generation gets no cursor: if it
asks for the same offset again, for example after its processing failed, it gets the same records.

Source: docs/spec/wire-v2.md, section 8.3; docs/spec/broker.md, section 8.4; docs/spec/README.md,
decisions 43, 44, 46, 71, 79, 80, 85 and 111.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Final
from weakref import ref

from cursus import layout
from cursus.broker.coordinator.group_membership import MAX_MEMBER_ID
from cursus.broker.partition.fetch import BlockedError, Fetched, fetch
from cursus.broker.partition.partition import Partition
from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.record import decode
from cursus.formats.segment.frames import RecordFrames
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.verdict_text import LOST_MARKER
from cursus.server.context.auth import may_use
from cursus.server.context.request import Call
from cursus.server.context.responses import RefusalError, refuse
from cursus.server.context.services import Services, require_access
from cursus.server.context.session import CursorKey, Session
from cursus.storage.errors import DamagedRecordError, StoreError
from cursus.storage.log.read_raw import LargeRecordError
from cursus.wire import reasons
from cursus.wire.arguments import (
    LOSS_RECORDS_FIELD,
    REPORT_BLOCKED_FIELD,
    parse_signed,
    parse_unsigned,
)
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.columnar.stored_frames import (
    MIN_COLUMNAR_RECORDS,
    decode_frames_to_columns,
    encode_columns_as_batch,
)
from cursus.wire.errors import WireError
from cursus.wire.frame import Payload
from cursus.wire.record import from_stored

MAX_RECORDS: Final = 8192
MAX_WAIT_MS: Final = 30_000
#: Fraction of the request time limit that a CONSUME may spend waiting. The rest of the time is for
#: sending the response.
_WAITING_SHARE: Final = 0.9
MAX_PATTERN: Final = 256
#: Maximum number of record bytes in a response. The first limit is for requests without the field
#: ``batch``, and the second limit is for requests with this field. The second limit is below the
#: frame limit of 64 MiB, because records are slightly larger in a frame than in the log.
DEFAULT_FETCH_BYTES: Final = 1 << 20
MAX_FETCH_BYTES: Final = 60 << 20
#: Batches above this size in bytes are encoded in a thread.
_INLINE_ENCODE_BYTES: Final = 1 << 15
#: Maximum number of read positions of a connection, and of patterns with a round-robin counter.
MAX_CURSORS: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class FetchArguments:
    """The arguments of a CONSUME or STREAM.

    ``offset`` is ``None`` if it was not sent. The limits apply to each response.
    """

    topic: str
    partition: int
    offset: int | None
    group: str
    member: str
    read_committed: bool
    max_records: int
    max_bytes: int
    reset_to_latest: bool
    report_blocked: bool = False
    with_loss_records: bool = False

    @property
    def is_pattern(self) -> bool:
        """Is the topic name a pattern?"""
        return "*" in self.topic or "?" in self.topic


def parse_fetch_arguments(
    call: Call, missing_code: str, required_names: Sequence[str]
) -> FetchArguments:
    """Parse the arguments that CONSUME and STREAM share."""
    if not all(call.get(name) for name in required_names):
        raise refuse(missing_code)
    isolation = call.get("isolation").lower() or "read_committed"
    if isolation not in {"read_committed", "read_uncommitted"}:
        raise refuse("invalid_isolation", isolation=call.get("isolation"))
    partition = parse_signed(call.get("partition"))
    if partition is None:
        raise _invalid_number_error(call, "partition")
    if call.get("generation") and parse_signed(call.get("generation")) is None:
        raise _invalid_number_error(call, "generation")
    offset = None
    if call.get("offset"):
        offset = parse_unsigned(call.get("offset"))
        if offset is None:
            raise _invalid_number_error(call, "offset")
    max_records = _parse_limit(call, "batch", "invalid_batch", "fetch_batch_too_large", MAX_RECORDS)
    group = call.get("group")
    if max(len(group), len(call.get("member"))) > MAX_MEMBER_ID:
        text = f"the name of the group or member has more than {MAX_MEMBER_ID} characters"
        raise refuse("command_failed", reason=text)
    return FetchArguments(
        topic=call.get("topic"),
        partition=partition,
        offset=offset,
        group=DEFAULT_GROUP if group in {"", "-"} else group,
        member=call.get("member"),
        read_committed=isolation == "read_committed",
        max_records=max_records or MAX_RECORDS,
        max_bytes=MAX_FETCH_BYTES if max_records else DEFAULT_FETCH_BYTES,
        reset_to_latest=call.get("autoOffsetReset").lower() == "latest",
        report_blocked=call.get(REPORT_BLOCKED_FIELD) == "true",
        with_loss_records=call.get(LOSS_RECORDS_FIELD) == "true",
    )


def parse_wait_seconds(call: Call) -> float:
    """Return how long a request with ``wait_ms`` may wait, or 0 without that field."""
    wait_ms = _parse_limit(call, "wait_ms", "invalid_wait_ms", "fetch_wait_too_large", MAX_WAIT_MS)
    max_wait_ms = _WAITING_SHARE * call.services.config.client_request_timeout_ms
    return min(wait_ms or 0, max_wait_ms) / 1000


def _invalid_number_error(call: Call, name: str) -> Exception:
    return refuse("command_failed", reason=f"invalid {name} value: {call.get(name)}")


def _parse_limit(
    call: Call, name: str, invalid_code: str, too_large_code: str, maximum: int
) -> int | None:
    """Parse an optional number from 1 to ``maximum``. The two codes are for the refusals."""
    text = call.arguments.get(name)
    if text is None:
        return None
    value = parse_signed(text)
    if value is None or value <= 0:
        raise refuse(invalid_code, maximum=maximum)
    if value > maximum:
        raise refuse(too_large_code, requested=value, maximum=maximum)
    return value


def find_partitions(
    services: Services, session: Session, arguments: FetchArguments, *, allow_pattern: bool = True
) -> list[Partition]:
    """Return the requested partition of the topic, or of each topic that matches the pattern.

    The topics are sorted by name.
    """
    definitions = services.storage.topics.definitions
    if allow_pattern and arguments.is_pattern:
        if len(arguments.topic) > MAX_PATTERN:
            text = f"topic pattern exceeds maximum length of {MAX_PATTERN} characters"
            raise refuse("command_failed", reason=text)
        names = sorted(
            name
            for name in definitions
            if name != layout.INTERNAL_TOPIC and topic_matches(arguments.topic, name)
        )
        if not names:
            text = f"no topics match pattern '{arguments.topic}'"
            raise refuse("command_failed", reason=text)
    else:
        names = [arguments.topic]
    partitions = []
    for name in names:
        definition = definitions.get(name)
        if definition is None:
            raise refuse("command_failed", reason=f"topic '{name}' does not exist")
        count = definition.partitions
        if not 0 <= arguments.partition < count:
            text = (
                f"partition {arguments.partition} out of range for topic '{name}' (0-{count - 1})"
            )
            raise refuse("command_failed", reason=text)
        if name == layout.INTERNAL_TOPIC or not may_use(definition, session.principal, "read"):
            raise refuse("NOT_AUTHORIZED_FOR_TOPIC", operation="read", topic=name)
        partitions.append(services.storage.topics.partition(name, arguments.partition))
    return partitions


def choose_start_offset(
    services: Services, arguments: FetchArguments, partition: Partition, cursor: int
) -> int:
    """Return the offset at which a consumer continues.

    It is the highest of the committed offset, the requested offset and ``cursor``
    (docs/spec/README.md, decision 71).
    ``cursor`` is the position after the last read on this connection, or 0.
    """
    group = services.storage.groups.get(arguments.group)
    topic, number = partition.key
    committed = group.offsets.get(topic, {}).get(number) if group is not None else None
    if committed is not None and committed > partition.log.next:
        services.group_warnings.check_offset(arguments.group, topic, number, committed)
    if committed is None and arguments.offset is None and not cursor:
        return partition.log.hwm if arguments.reset_to_latest else 0
    return max(committed or 0, arguments.offset or 0, cursor)


async def consume(call: Call) -> Payload:
    """Return records from an offset onwards.

    With ``wait_ms``, wait until there is at least one record.
    """
    services, session = call.services, call.session
    arguments = parse_fetch_arguments(
        call, "invalid_consume_syntax", ("topic", "partition", "offset", "member")
    )
    wait_seconds = parse_wait_seconds(call)
    partitions = find_partitions(services, session, arguments)
    uses_cursors = not call.get("generation")
    cursor_keys = [
        # With a weak reference, a cursor does not keep the partition of a deleted topic alive.
        CursorKey(arguments.group, arguments.member, ref(partition))
        for partition in partitions
    ]
    offsets = []
    for partition, key in zip(partitions, cursor_keys, strict=True):
        cursor = session.cursors.get(key, 0) if uses_cursors else 0
        offsets.append(choose_start_offset(services, arguments, partition, cursor))
    deadline = services.loop.time() + wait_seconds
    pages, response = await _read_or_wait(call, arguments, partitions, offsets, deadline)
    if uses_cursors:
        for key, page in zip(cursor_keys, pages, strict=True):
            if page.next:
                _store_bounded(session.cursors, key, page.next)
    return response


async def _read_or_wait(
    call: Call,
    arguments: FetchArguments,
    partitions: Sequence[Partition],
    offsets: Sequence[int],
    deadline: float,
) -> tuple[list[Fetched], Payload]:
    """Read until there is a record or ``deadline`` passes. Return the pages and their response."""
    services, session = call.services, call.session
    min_bytes = 0
    with RecordWaiter(services.loop, session, partitions) as waiter:
        while True:
            waiter.clear()
            reserved = await reserve_memory(services, arguments.max_bytes, min_bytes)
            try:
                pages = await _read_partitions(services, arguments, partitions, offsets, reserved)
                records = sum(page.records for page in pages)
                if records or services.loop.time() >= deadline or session.input_closed:
                    for partition in partitions:
                        require_readable(services, session, partition)
                    response = await encode_pages(services, arguments, partitions, offsets, pages)
                    return pages, response
            except LargeRecordError as error:
                # The first record does not fit into the reservation. Reserve its size and retry.
                min_bytes = error.take_size()
                continue
            finally:
                services.response_budget.release(reserved)
            offsets = [page.next for page in pages]
            await waiter.wait(deadline)


def _store_bounded[Key](values: dict[Key, int], key: Key, value: int) -> None:
    """Store a value under a key that a client chose. Forget the oldest value if there are many."""
    values.pop(key, None)
    values[key] = value
    if len(values) > MAX_CURSORS:
        del values[next(iter(values))]


def require_readable(services: Services, session: Session, partition: Partition) -> None:
    """Check the policy again after a read, because it can change while a reader waits."""
    topic, _ = partition.key
    definition = services.storage.topics.definitions.get(topic)
    if definition is not None:
        require_access(definition, session, "read")


class RecordWaiter:
    """Waits for new records in some partitions, or for the client to disconnect.

    Create this object before the first read. Otherwise, records that arrive between the read and
    the wait would be missed.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, session: Session, partitions: Sequence[Partition]
    ) -> None:
        self._loop = loop
        self._session = session
        self._partitions = partitions
        self._event = asyncio.Event()
        self._notify: Callable[[], None] = self._event.set  # a method of self would be a cycle

    def __enter__(self) -> RecordWaiter:
        for partition in self._partitions:
            partition.watchers[self._notify] = None
        self._session.on_input_closed = self._notify
        return self

    def __exit__(self, *_exception: object) -> None:
        for partition in self._partitions:
            partition.watchers.pop(self._notify, None)
        self._session.on_input_closed = None

    def wake(self) -> None:
        """End the current or next :meth:`wait`."""
        self._event.set()

    def clear(self) -> None:
        """Forget all previous events."""
        self._event.clear()

    async def wait(self, deadline: float) -> None:
        """Wait for an event after :meth:`clear`, or until the loop clock reaches ``deadline``."""
        timer = self._loop.call_at(deadline, self._notify)
        try:
            await self._event.wait()
        finally:
            timer.cancel()


async def reserve_memory(services: Services, max_bytes: int, min_bytes: int = 0) -> int:
    """Reserve memory for a response, and return its size: ``max_bytes``, or less in a shortage.

    ``min_bytes`` is the size of the first record, if that is known to be large.
    """
    min_bytes, budget = max(min_bytes, DEFAULT_FETCH_BYTES), services.response_budget
    for size in (max_bytes, max_bytes // 4, max_bytes // 16):
        # Take more than the minimum only if the same amount stays free for other fetches.
        if size > min_bytes and budget.has_room_for(2 * size) and budget.try_reserve(size):
            return size
    await budget.reserve(min_bytes)
    return min_bytes


async def _read_partitions(
    services: Services,
    arguments: FetchArguments,
    partitions: Sequence[Partition],
    offsets: Sequence[int],
    remaining_bytes: int,
) -> list[Fetched]:
    """Read records of all partitions, up to the limits for one response.

    Each call begins with the next partition, round-robin, so that no topic of a pattern starves.
    """
    count = len(partitions)
    pages = [Fetched([], offset) for offset in offsets]
    counter_key = arguments.topic, arguments.partition, arguments.group
    first_index = services.pattern_counters.get(counter_key, 0)
    if count > 1:
        _store_bounded(services.pattern_counters, counter_key, first_index + 1)
    records_left = arguments.max_records
    for step in range(count):
        index = (first_index + step) % count
        response_has_records = records_left < arguments.max_records
        if records_left <= 0 or remaining_bytes <= 0:
            break
        try:
            page = await fetch_page(
                services,
                arguments,
                partitions[index],
                offsets[index],
                records_left,
                remaining_bytes,
            )
        except LargeRecordError:
            if response_has_records:
                break  # only the first record of a response may exceed the limit
            if count > 1:  # the second attempt must begin with the same partition
                _store_bounded(services.pattern_counters, counter_key, first_index + step)
            raise
        if response_has_records and page.size > remaining_bytes:
            break
        pages[index] = page
        records_left -= page.records
        remaining_bytes -= page.size
    return pages


async def fetch_page(
    services: Services,
    arguments: FetchArguments,
    partition: Partition,
    offset: int,
    max_records: int,
    max_bytes: int,
) -> Fetched:
    """Read records of one partition, or none if ``offset`` is above the high watermark.

    Raises :class:`LargeRecordError` if the first record needs more than ``max_bytes``.

    With ``read_committed``, the read calls ``storage.decision`` to learn the state of each record's
    transaction, and returns no records of open or aborted ones.
    """
    log = partition.log
    if offset > log.hwm:
        return Fetched([], offset)
    if offset < log.log_start:
        raise out_of_range_error(offset, partition)
    try:
        return await fetch(
            partition,
            offset,
            services.storage.decision,
            committed=arguments.read_committed,
            max_records=max_records,
            max_bytes=max_bytes,
            strict=True,
            report_blocked=arguments.report_blocked,
            with_loss_records=arguments.with_loss_records,
        )
    except (DamagedRecordError, BlockedError) as error:
        raise _damage_error(error) from error
    except StoreError as error:
        if error.code == "offset_out_of_range":
            raise out_of_range_error(offset, partition) from error
        raise refuse("command_failed", reason=error.message) from error
    except OSError as error:
        problem = "was deleted" if log.closed else f"cannot be read: {error.strerror or error}"
        raise refuse("command_failed", reason=f"topic '{log.topic}' {problem}") from error


def _damage_error(error: DamagedRecordError | BlockedError) -> Exception:
    """Create the error reply for a fetch that damage has stopped, with its cause and place."""
    if isinstance(error, BlockedError):
        cause = reasons.MARKER_LOST if error.code == LOST_MARKER else reasons.MARKER_DAMAGED
    elif error.code == RECORD_CHANGED:
        cause = reasons.RECORD_CHANGED
    else:
        cause = reasons.RECORD_UNREADABLE
    fields = {name: error.detail[name] for name in reasons.PLACE_FIELDS}
    return refuse("command_failed", reason=error.message, **fields, **{reasons.CAUSE_FIELD: cause})


def out_of_range_error(offset: int, partition: Partition) -> Exception:
    """Create the error reply for a request whose offset is no longer in the log."""
    log = partition.log
    return refuse("OFFSET_OUT_OF_RANGE", requested=offset, earliest=log.log_start, latest=log.hwm)


async def encode_pages(
    services: Services,
    arguments: FetchArguments,
    partitions: Sequence[Partition],
    offsets: Sequence[int],
    pages: Sequence[Fetched],
) -> Payload:
    """Encode into one batch the ``pages`` that were read from ``offsets`` of the partitions."""
    blocks = [block for page in pages for block in page.runs]
    try:
        return await encode_records(services, arguments.topic, arguments.partition, blocks)
    except RefusalError:
        # A record without a checksum is decoded only now, so the log has not seen its damage.
        for partition, offset, page in zip(partitions, offsets, pages, strict=True):
            try:
                await partition.log.require_readable(offset, page.next)
            except DamagedRecordError as error:
                raise _damage_error(error) from error
            except StoreError, OSError:  # the records have been removed since the fetch
                pass
        raise


async def encode_records(
    services: Services, topic: str, partition: int, blocks: Sequence[RecordFrames]
) -> Payload:
    """Encode a batch for a consumer. A thread encodes large batches."""
    head = BatchHead(topic.encode("utf-8", "surrogateescape"), partition)
    size = sum(len(block.data) for block in blocks)
    try:
        if size <= _INLINE_ENCODE_BYTES:
            return _encode_blocks(head, blocks)
        return await services.run_in_thread(partial(_encode_blocks, head, blocks))
    except (FormatError, WireError) as error:
        raise refuse("command_failed", reason=error.message) from error


def _encode_blocks(head: BatchHead, blocks: Sequence[RecordFrames]) -> Payload:
    if sum(map(len, blocks)) >= MIN_COLUMNAR_RECORDS:
        return encode_columns_as_batch(
            head, [decode_frames_to_columns(block) for block in blocks if len(block)]
        )
    records = []
    for block in blocks:
        data = block.data.tobytes()
        starts = block.start.tolist()
        for start, end in pairwise(starts):
            records.append(from_stored(decode(data, start + 4, end)))
    return encode_batch(Batch(head, records))
