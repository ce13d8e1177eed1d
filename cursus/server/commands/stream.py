"""STREAM: send the records of a partition as they arrive, on a separate connection.

A stream sends a batch, waits until the client has received it, and sends the next one. When there
are no records, it sends keep-alives. There is at most one stream for each combination of topic,
partition and group, so a new stream ends the old one.

Each batch is read as for CONSUME: reserve memory in ``services.response_budget``, fetch a *page*
that fits into it, and encode the page's blocks of records (``runs``). The last frame tells the
client why the stream has ended, and where to continue::

    STREAM_CONTROL type=CLOSE reason=replaced offset=42

Source: docs/spec/wire-v2.md, section 9; docs/spec/broker.md, section 8.4; docs/spec/README.md,
decisions 47 and 74.
"""

from typing import Final

from cursus.broker.partition.partition import Partition
from cursus.catalogue.findings import FormatError
from cursus.server.commands.consume import (
    FetchArguments,
    RecordWaiter,
    choose_start_offset,
    encode_pages,
    fetch_page,
    find_partitions,
    out_of_range_error,
    parse_fetch_arguments,
    require_readable,
    reserve_memory,
)
from cursus.server.context.request import Call
from cursus.server.context.responses import RefusalError, Streaming, StreamOutput, refuse
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.storage.errors import StoreError
from cursus.storage.log.read_raw import LargeRecordError
from cursus.wire.frame import Payload

#: Existing clients wait 5 seconds for a frame.
KEEP_ALIVE_SECONDS: Final = 4.0
#: Time limits for the client to receive a batch, and a keep-alive or the last frame.
_DATA_SECONDS: Final = 10.0
_CONTROL_SECONDS: Final = 0.25


def stream(call: Call) -> Streaming:
    """Begin a stream. If the request is refused, the connection remains unchanged."""
    services = call.services
    arguments = parse_fetch_arguments(
        call, "invalid_stream_syntax", ("topic", "partition", "group")
    )
    partition = find_partitions(services, call.session, arguments, allow_pattern=False)[0]
    offset = choose_start_offset(services, arguments, partition, cursor=0)
    if offset < partition.log.log_start:
        raise out_of_range_error(offset, partition)
    key = (*partition.key, arguments.group)
    limit = services.config.max_stream_connections
    if key not in services.streams and len(services.streams) >= limit:
        raise refuse("command_failed", reason=f"maximum connections ({limit}) reached")
    new_stream = Stream(services, call.session, arguments, partition, offset)
    replaced = services.streams.get(key)
    if replaced is not None:
        replaced.stop("replaced")
    services.streams[key] = new_stream
    return Streaming(new_stream.run, new_stream.release)


class Stream:
    """One stream. ``offset`` is the offset after the last record that was sent."""

    def __init__(
        self,
        services: Services,
        session: Session,
        arguments: FetchArguments,
        partition: Partition,
        offset: int,
    ) -> None:
        self.offset = offset
        #: This also skips records that consumers do not receive, such as transaction markers.
        self._next_read_offset = offset
        self._services = services
        self._arguments = arguments
        self._partition = partition
        self._session = session
        self._waiter = RecordWaiter(services.loop, session, [partition])
        self._close_reason = ""

    def stop(self, reason: str) -> None:
        """End the stream, and send the client the reason."""
        self._close_reason = self._close_reason or reason
        self._waiter.wake()

    def release(self) -> None:
        """Remove the stream from the open streams, unless a new stream has replaced it."""
        key = (*self._partition.key, self._arguments.group)
        if self._services.streams.get(key) is self:
            del self._services.streams[key]

    async def run(self, connection: StreamOutput) -> None:
        """Send records until the stream is stopped. Raises ``ConnectionError``."""
        details = ""
        try:
            with self._waiter:
                await self._send_until_stopped(connection)
        except RefusalError as error:
            fields = error.reply.fields
            if error.reply.code == "OFFSET_OUT_OF_RANGE":
                self._close_reason = "offset_out_of_range"
                details = "".join(f" {n}={fields[n]}" for n in ("requested", "earliest", "latest"))
        except StoreError, FormatError:
            pass
        if self._partition.log.closed:
            self._close_reason = self._close_reason or "removed"
        reason = self._close_reason or "error"
        text = f"STREAM_CONTROL type=CLOSE reason={reason} offset={self.offset}{details}"
        await connection.end(text.encode(), _CONTROL_SECONDS)

    async def _send_until_stopped(self, connection: StreamOutput) -> None:
        loop = self._services.loop
        next_keep_alive = loop.time() + KEEP_ALIVE_SECONDS
        while not self._close_reason and not self._partition.log.closed:
            self._waiter.clear()
            if await self._send_next_batch(connection):
                continue
            if loop.time() >= next_keep_alive:
                next_keep_alive = loop.time() + KEEP_ALIVE_SECONDS
                await connection.send(b"", _CONTROL_SECONDS)
            await self._waiter.wait(next_keep_alive)

    async def _send_next_batch(self, connection: StreamOutput) -> bool:
        """Send the next records. Return False if there are none."""
        batch_and_offset = await self._read_next_batch()
        if batch_and_offset is None:
            return False
        batch, offset = batch_and_offset
        sending = connection.send(batch, _DATA_SECONDS)
        del batch, batch_and_offset  # a slow client must not keep a second copy in memory
        await sending
        self.offset = offset
        return True

    async def _read_next_batch(self) -> tuple[Payload, int] | None:
        """Return a batch and the offset after its last record, or ``None`` without new records."""
        services = self._services
        arguments = self._arguments
        partition = self._partition
        offset, min_bytes = self._next_read_offset, 0
        while True:
            reserved = await reserve_memory(services, arguments.max_bytes, min_bytes)
            try:
                page = await fetch_page(
                    services, arguments, partition, offset, arguments.max_records, reserved
                )
                require_readable(services, self._session, partition)
                self._next_read_offset = page.next
                if not page.records:
                    return None
                batch = await encode_pages(services, arguments, [partition], [offset], [page])
                return batch, page.runs[-1].last_offset + 1
            except LargeRecordError as error:
                # The first record does not fit into the reservation. Reserve its size and retry.
                min_bytes = error.take_size()
            finally:
                services.response_budget.release(reserved)
