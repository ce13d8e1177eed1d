"""STREAM: send the records of a partition as they arrive, on a separate connection.

A stream sends a batch, waits until the client has received it, and sends the next one. When there
are no records, it sends keep-alives. There is at most one stream for each combination of topic,
partition and group, so a new stream ends the old one.

Source: docs/spec/wire-v2.md, section 9; docs/spec/broker.md, section 8.4; docs/spec/README.md,
decisions 47 and 74.
"""

from __future__ import annotations

from typing import Final

from cursus.broker.partition.partition import Partition
from cursus.findings import FormatError
from cursus.server.commands.consume import (
    Wanted,
    Watch,
    encoded_batch,
    fetch_page,
    find,
    out_of_range,
    read_wanted,
    require_readable,
    start_offset,
    take_room,
)
from cursus.server.context.request import Call
from cursus.server.context.responses import Outlet, RefusalError, Streaming, refuse
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.storage.errors import StoreError
from cursus.storage.log.read_raw import LargeRecordError
from cursus.wire.frame import Payload

#: Existing clients wait 5 seconds for a frame.
KEEP_ALIVE_SECONDS: Final = 4.0
_DATA_SECONDS: Final = 10.0
_SHORT_SECONDS: Final = 0.25


def stream(call: Call) -> Streaming:
    """Begin a stream. If the request is refused, the connection remains unchanged."""
    services = call.services
    wanted = read_wanted(call, "invalid_stream_syntax", ("topic", "partition", "group"))
    partition = find(services, call.session, wanted, patterns=False)[0]
    offset = start_offset(services, wanted, partition, 0)
    if offset < partition.log.log_start:
        raise out_of_range(offset, partition)
    key = (*partition.key, wanted.group)
    most = services.config.max_stream_connections
    if key not in services.streams and len(services.streams) >= most:
        raise refuse("command_failed", reason=f"maximum connections ({most}) reached")
    found = Stream(services, call.session, wanted, partition, offset)
    replaced = services.streams.get(key)
    if replaced is not None:
        replaced.stop("replaced")
    services.streams[key] = found
    return Streaming(found.run, found.release)


class Stream:
    """One stream. ``offset`` is the offset after the last record that was sent."""

    def __init__(
        self,
        services: Services,
        session: Session,
        wanted: Wanted,
        partition: Partition,
        offset: int,
    ) -> None:
        self.offset = offset
        #: The offset of the next read. It is after any hidden records.
        self._position = offset
        self._services = services
        self._wanted = wanted
        self._partition = partition
        self._session = session
        self._watch = Watch(services.loop, session, [partition])
        self._ends = ""

    def stop(self, reason: str) -> None:
        """End the stream, and send the client the reason."""
        self._ends = self._ends or reason
        self._watch.wake()

    def release(self) -> None:
        """Remove the stream from the open streams, unless a new stream has replaced it."""
        key = (*self._partition.key, self._wanted.group)
        if self._services.streams.get(key) is self:
            del self._services.streams[key]

    async def run(self, outlet: Outlet) -> None:
        """Send records until the stream is stopped. Raises ``ConnectionError``."""
        more = ""
        try:
            with self._watch:
                await self._send_all(outlet)
        except RefusalError as error:
            facts = error.reply.fields
            if error.reply.code == "OFFSET_OUT_OF_RANGE":
                self._ends = "offset_out_of_range"
                more = "".join(f" {n}={facts[n]}" for n in ("requested", "earliest", "latest"))
        except (StoreError, FormatError):
            pass
        if self._partition.log.closed:
            self._ends = self._ends or "removed"
        reason = self._ends or "error"
        text = f"STREAM_CONTROL type=CLOSE reason={reason} offset={self.offset}{more}"
        await outlet.end(text.encode(), _SHORT_SECONDS)

    async def _send_all(self, outlet: Outlet) -> None:
        loop = self._services.loop
        tick = loop.time() + KEEP_ALIVE_SECONDS
        while not self._ends and not self._partition.log.closed:
            self._watch.clear()
            if await self._send_page(outlet):
                continue
            if loop.time() >= tick:
                tick = loop.time() + KEEP_ALIVE_SECONDS
                await outlet.send(b"", _SHORT_SECONDS)
            await self._watch.wait(tick)

    async def _send_page(self, outlet: Outlet) -> bool:
        """Send the next records. Return False if there are none."""
        page = await self._next_page()
        if page is None:
            return False
        sending, offset = outlet.send(page[0], _DATA_SECONDS), page[1]
        del page  # a slow client must not keep a second copy of the batch in memory
        await sending
        self.offset = offset
        return True

    async def _next_page(self) -> tuple[Payload, int] | None:
        """Return a batch and the offset after its last record, or ``None``."""
        services, wanted, partition, least = self._services, self._wanted, self._partition, 0
        while True:
            room = await take_room(services, wanted.bytes, least)
            try:
                found = await fetch_page(
                    services, partition, self._position, wanted.committed, wanted.records, room
                )
                require_readable(services, self._session, partition)
                self._position = found.next
                if not found.records:
                    return None
                batch = await encoded_batch(services, wanted.topic, wanted.partition, found.runs)
                return batch, found.runs[-1].last_offset + 1
            except LargeRecordError as error:
                least = error.handled()
            finally:
                services.responses.give_back(room)
