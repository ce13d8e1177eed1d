"""Fetch records from a consumer's partitions.

::

    Polls     requests the next records; the broker answers when records are available
    Stream    the broker sends records as they arrive
    InTurn    requests the next records on a connection that partitions share

Up to 16 partitions have their own connection, and all others share one. Every source continues
after the broker has restarted. On one connection, it notices that the topic was truncated or
created again. After a new connection, :mod:`cursus.client.consumer.truncation_check` has to find
out.

Source: docs/spec/wire-v2.md, sections 8.3 and 9; docs/spec/broker.md, section 8.4;
docs/spec/README.md, decisions 74, 79 and 85.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final, Literal, Protocol, cast

from cursus.client.batches import Fetched
from cursus.client.client import Client
from cursus.client.consumer.partition_state import Reading
from cursus.client.consumer.shared_fetch import Turns
from cursus.client.consumer.truncation_check import PENDING, Continuity, replaced
from cursus.client.errors import BrokerFailed, Conflict, CursusError, Unavailable
from cursus.client.network import responses
from cursus.client.network.connection import Link
from cursus.client.network.requests import Shared, sendable
from cursus.wire.connection import STREAM_CONTROL
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

log = logging.getLogger("cursus.client")

Reset = Literal["earliest", "latest", "error"]
_WAIT_SECONDS: Final = 20.0
#: Maximum number of partitions with their own connection.
_CONNECTIONS: Final = 16
#: Maximum number of fetched pages of such a partition.
_PAGES: Final = 2


class Source(Protocol):
    """Where the records of one partition come from."""

    #: Set when the source opens a connection, and cleared by its user.
    reconnected: bool

    async def page(self, offset: int, deadline: float) -> Fetched | None:
        """Return the next records, starting at ``offset``, or ``None`` if there are none yet."""

    async def close(self) -> None:
        """Close the connection."""


class Polls:
    """Fetches records with long polls.

    If ``waits`` is False, the broker answers immediately, even without records.

    Only the first request on a connection names an offset. The others ask for offset 0, and the
    broker continues at its cursor for this connection. The cursor ends with its log. So the answer
    from a new log begins too early, instead of silently skipping the first records.
    """

    def __init__(self, client: Client, given: Mapping[str, object], waits: bool) -> None:
        self._client = client
        self._given = given
        self._topic = cast(str, given["topic"])
        wait_ms = int(_WAIT_SECONDS * 1000) if waits else None
        self._continue = {"offset": 0, "wait_ms": wait_ms}
        self._shared = Shared(client)
        #: The connection that has a cursor, and the next offset that it will return.
        self._cursor: tuple[Link, int] | None = None
        self.reconnected = False

    async def page(self, offset: int, deadline: float) -> Fetched | None:
        """Send one request."""
        if self._cursor is None or self._cursor[1] != offset:
            await self._forget_cursor()  # it cannot go back
        link = await self._shared.link(deadline)
        continues = self._cursor == (link, offset)
        self.reconnected |= not continues
        given = {**self._given, **(self._continue if continues else {"offset": offset})}
        try:
            payload = await self._client.shared.named(sendable(Command.CONSUME, given), deadline)
            answer = await link.ask(Command.CONSUME, payload, deadline)
        except Unavailable as error:
            if error.code != "request_timeout":
                raise
            return None  # the broker's time limit for requests is shorter than this poll
        except Conflict as error:
            if int(error.fields.get("requested", offset)) < offset:
                raise replaced(self._client, self._topic) from error
            raise
        found = Fetched(answer, self._shared.name("topic", self._topic))
        if found.start is not None and found.start < offset:
            raise replaced(self._client, self._topic)
        self._cursor = link, found.next or offset
        return found

    async def _forget_cursor(self) -> None:
        await self._shared.close()

    async def close(self) -> None:
        """Close the connection."""
        await self._shared.close()


class InTurn(Polls):
    """Polls on the connection of :class:`Turns`, when the partition has new records."""

    def __init__(
        self, client: Client, given: Mapping[str, object], turns: Turns, reading: Reading
    ) -> None:
        super().__init__(client, given, waits=False)
        self._shared = turns.shared
        self._turns = turns
        self._reading = reading
        self._has_turn = False
        #: The value of ``seen`` at the last turn.
        self._asked: int | None = None

    async def turn(self) -> bool:
        """Wait for a reason and for room to fetch a page. Returns False after a quiet while."""
        reading, turns = self._reading, self._turns
        await self.close()
        partition, seen = reading.partition, reading.seen
        behind = seen != self._asked and seen < turns.ends.get(partition, 0)
        at_once = behind or self._asked is None or reading.end is not None
        if not (at_once or await turns.news(partition, seen, _WAIT_SECONDS)):
            reading.last_answer = asyncio.get_running_loop().time()
            return False
        self._has_turn, self._asked = await turns.room.acquire(), seen
        return True

    async def _forget_cursor(self) -> None:
        """The broker has one cursor for each member on a connection."""
        self._given = {**self._given, "member": self._client.unique_name()}

    async def close(self) -> None:
        """Pass the turn on."""
        if self._has_turn:
            self._has_turn = False
            self._turns.room.release()


class Stream:
    """Receives records that the broker sends as they arrive. Reopens an interrupted stream."""

    def __init__(self, client: Client, given: Mapping[str, object]) -> None:
        self._client = client
        self._given = given
        self._link: Link | None = None
        self._next: int | None = None
        self.reconnected = False

    async def page(self, offset: int, deadline: float) -> Fetched | None:
        """Return the records in the next frame of the stream. Opens a new stream if necessary."""
        if self._link is not None and self._next == offset:
            try:
                return self._read(await self._link.more(deadline), offset)
            except CursusError as error:
                # The broker also ends a stream if the application reads no records for 10 s.
                if not error.passing:
                    raise
        await self.close()
        payload = sendable(Command.STREAM, {**self._given, "offset": offset})
        payload = await self._client.shared.named(payload, deadline)
        self._link, self.reconnected = await self._client.connect(deadline), True
        return self._read(await self._link.ask(Command.STREAM, payload, deadline), offset)

    def _read(self, frame: bytes, offset: int) -> Fetched | None:
        self._next = None
        if frame.startswith(STREAM_CONTROL):
            raise responses.stream_end(frame, str(self._client.address))
        topic = self._client.shared.name("topic", cast(str, self._given["topic"]))
        found = Fetched(frame, topic) if frame else None
        self._next = offset if found is None else found.next
        return found

    async def close(self) -> None:
        """Close the connection, which ends the stream."""
        link, self._link = self._link, None
        if link is not None:
            await link.close()


class Fetcher:
    """Fetches records for the partitions of a consumer. Calls ``told`` after each page."""

    def __init__(
        self,
        client: Client,
        topic: str,
        *,
        committed_only: bool,
        push: bool,
        reset: Reset,
        told: Callable[[], object],
    ) -> None:
        self._client = client
        self._topic = topic
        self._isolation = None if committed_only else "read_uncommitted"
        self._push = push
        self._reset = reset
        self._told = told
        #: Group name for fetch requests. It is unique, so the broker has no offsets for it.
        self._reader = f"reader-{client.unique_name()}"
        self.continuity = Continuity(client, topic, self._reader)
        self._turns = Turns(client, topic)
        self._connections = 0

    async def fetch(self, reading: Reading) -> None:
        """Fetch the records of a partition.

        If ``reading.end`` is set, stop at this offset. Raises a :class:`CursusError`.
        """
        given: dict[str, object] = {
            "topic": self._topic,
            "partition": reading.partition,
            "group": self._reader,
            "member": self._reader,
            "isolation": self._isolation,
        }
        if self._connections >= _CONNECTIONS:
            await self._fetch_in_turn(InTurn(self._client, given, self._turns, reading), reading)
        if reading.at_end:
            return
        waits = reading.end is None
        source = Stream(self._client, given) if self._push else Polls(self._client, given, waits)
        self._connections += 1
        try:
            while not reading.at_end:
                # Keep the page until the next one is there. Otherwise malloc returns its memory to
                # the system in between, and the page faults make reading much slower.
                _kept = await self._fetch_page(source, reading)
                if not reading.at_end:
                    await reading.wait_for_room(_PAGES)
        finally:
            self._connections -= 1
            await source.close()

    async def _fetch_in_turn(self, source: InTurn, reading: Reading) -> None:
        """Fetch to the end. Without an end, fetch until a connection is free for long polls."""
        try:
            while not reading.at_end:
                if reading.end is None and self._connections < _CONNECTIONS:
                    return
                if await source.turn():
                    await self._fetch_page(source, reading)
                    await reading.wait_for_room(1)
        finally:
            await source.close()

    async def close(self) -> None:
        """Close the shared connection. End the calls of :meth:`fetch` first."""
        await self._turns.close()

    async def _fetch_page(self, source: Source, reading: Reading) -> Fetched | None:
        offset = reading.fetched
        try:
            found, seen = await self._page(source, reading, offset)
        except Conflict as error:
            if error.code == PENDING:
                await self.continuity.check_topic()
            elif error.code != "OFFSET_OUT_OF_RANGE":
                raise
            elif offset < reading.seen:  # only markers are known to be gone
                reading.skip_to(reading.seen)
            elif self._reset == "error":
                raise
            else:
                self._reset_to(reading, error)
                self._told()
            return None
        except BrokerFailed:  # the broker has no error code for a log that is gone
            await self.continuity.check_topic()
            await self.continuity.check_end(reading)
            raise
        reading.last_answer = asyncio.get_running_loop().time()
        if reading.fetched == offset:  # otherwise seek() was called in the meantime
            if found is not None:
                reading.add(found)
            reading.see(seen)
            self._told()
        return found

    async def _page(
        self, source: Source, reading: Reading, offset: int
    ) -> tuple[Fetched | None, int]:
        """Return the next records and the offset after the markers that follow them.

        If the broker is unreachable, try again.
        """
        client, loop = self._client, asyncio.get_running_loop()
        since = loop.time()
        while True:
            try:
                found = await source.page(offset, loop.time() + _WAIT_SECONDS + client.timeout)
                client.backoff.served()
                await self._check(source, reading, offset, found)
                return found, await self._past_markers(reading, found)
            except WireError as error:
                host = str(client.address)
                raise BrokerFailed(error.message, code=error.code, host=host) from error
            except CursusError as error:
                if not error.passing or loop.time() - since > client.reconnect_timeout:
                    raise
                pause = client.backoff.wait(error)
            await asyncio.sleep(pause)

    async def _past_markers(self, reading: Reading, found: Fetched | None) -> int:
        """Look for markers after a page, which the broker hides from a read-committed fetch.

        This happens before the application gets the page, so that its first commit passes them.
        Once retention has deleted them, nothing would show that they were not records.
        """
        if found is None or found.next is None:
            offset, likely = reading.seen, reading.seen > 0
        else:
            offset, likely = found.next, found.transactional
        while likely and self._isolation is None:
            ahead = await self.continuity.peek(reading.partition, offset, 2)
            if ahead is None or ahead.next is None:
                break
            if ahead.first is not None:
                return ahead.first
            offset, likely = ahead.next, ahead.next != offset + 1
        return offset

    async def _check(
        self, source: Source, reading: Reading, offset: int, found: Fetched | None
    ) -> None:
        """Raise an error if an answer is from another log than the answers before it."""
        empty = found is None or found.next is None
        if source.reconnected:
            await self.continuity.check(reading)
            if reading.last is None and empty and offset:
                reading.last = await self.continuity.mark(reading.partition, offset - 1)
            source.reconnected = False
        elif empty and not isinstance(source, Stream):
            await self.continuity.check_end(reading)

    def _reset_to(self, reading: Reading, error: Conflict) -> None:
        offset = int(error.fields.get(self._reset, "0"))
        log.warning(
            "%s partition %d: offset %d does not exist any more; continuing at %d",
            self._client.shared.name("topic", self._topic),
            reading.partition,
            reading.fetched,
            offset,
        )
        if offset > reading.fetched:
            reading.skip_to(offset)
        else:
            reading.seek(offset)
