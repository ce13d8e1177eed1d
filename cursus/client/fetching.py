"""Fetch records from a consumer's partitions.

::

    Polls     requests the next records; the broker answers when records are available
    Stream    the broker sends records as they arrive

Each partition has its own connection. Both classes continue after the broker has restarted. On
one connection, both notice that the topic was truncated or created again. After a new connection,
:mod:`cursus.client.continuity` has to find out.

Source: docs/spec/wire-v2.md, sections 8.3 and 9; docs/spec/broker.md, section 8.4;
docs/spec/README.md, decisions 74, 79 and 85.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final, Literal, Protocol

from cursus.client import answers
from cursus.client.batches import Fetched
from cursus.client.calls import Shared, sendable
from cursus.client.client import Client
from cursus.client.continuity import PENDING, Continuity, replaced
from cursus.client.errors import BrokerFailed, Conflict, CursusError, Unavailable
from cursus.client.link import Link
from cursus.client.subscription import Reading
from cursus.wire.connection import STREAM_CONTROL
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

log = logging.getLogger("cursus.client")

Reset = Literal["earliest", "latest", "error"]
_WAIT_SECONDS: Final = 20.0


class Source(Protocol):
    """The interface that :class:`Polls` and :class:`Stream` implement."""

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
        self._topic = str(given["topic"])
        wait_ms = int(_WAIT_SECONDS * 1000) if waits else None
        self._continue = {**given, "offset": 0, "wait_ms": wait_ms}
        self._shared = Shared(client)
        #: The connection that has a cursor, and the next offset that it will return.
        self._cursor: tuple[Link, int] | None = None
        self.reconnected = False

    async def page(self, offset: int, deadline: float) -> Fetched | None:
        """Send one request."""
        if self._cursor is None or self._cursor[1] != offset:
            await self.close()  # a cursor cannot go back
        link = await self._shared.link(deadline)
        continues = self._cursor == (link, offset)
        self.reconnected |= not continues
        given = self._continue if continues else {**self._given, "offset": offset}
        try:
            answer = await link.ask(Command.CONSUME, sendable(Command.CONSUME, given), deadline)
        except Unavailable as error:
            if error.code != "request_timeout":
                raise
            return None  # the broker's time limit for requests is shorter than this poll
        except Conflict as error:
            if int(error.fields.get("requested", offset)) < offset:
                raise replaced(self._client, self._topic) from error
            raise
        found = Fetched(answer, self._topic)
        if found.start is not None and found.start < offset:
            raise replaced(self._client, self._topic)
        self._cursor = link, found.next or offset
        return found

    async def close(self) -> None:
        """Close the connection."""
        await self._shared.close()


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
        self._link, self.reconnected = await self._client.connect(deadline), True
        payload = sendable(Command.STREAM, {**self._given, "offset": offset})
        return self._read(await self._link.ask(Command.STREAM, payload, deadline), offset)

    def _read(self, frame: bytes, offset: int) -> Fetched | None:
        self._next = None
        if frame.startswith(STREAM_CONTROL):
            raise answers.stream_end(frame, str(self._client.address))
        found = Fetched(frame, str(self._given["topic"])) if frame else None
        self._next = offset if found is None else found.next
        return found

    async def close(self) -> None:
        """Close the connection, which ends the stream."""
        if self._link is not None:
            self._link.abort()
            await self._link.closed
            self._link = None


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

    async def fetch(self, reading: Reading) -> None:
        """Fetch the records of a partition.

        If ``reading.end`` is set, stop at this offset. Raises a :class:`CursusError`.
        """
        source = self._source(reading)
        try:
            while not reading.at_end:
                await reading.wait_for_room()
                offset = reading.fetched
                try:
                    found = await self._page(source, reading, offset)
                except Conflict as error:
                    if error.code == PENDING:
                        await self.continuity.check_topic()
                    elif error.code != "OFFSET_OUT_OF_RANGE" or self._reset == "error":
                        raise
                    else:
                        self._reset_to(reading, error)
                    continue
                except BrokerFailed:  # the broker has no error code for a log that is gone
                    await self.continuity.check_topic()
                    await self.continuity.check_end(reading)
                    raise
                reading.last_answer = asyncio.get_running_loop().time()
                # Skip the page if seek() was called in the meantime.
                if found is not None and reading.fetched == offset:
                    reading.add(found)
                    self._told()
        finally:
            await source.close()

    def _source(self, reading: Reading) -> Source:
        given: dict[str, object] = {
            "topic": self._topic,
            "partition": reading.partition,
            "group": self._reader,
            "member": self._reader,
            "isolation": self._isolation,
        }
        if self._push:
            return Stream(self._client, given)
        return Polls(self._client, given, reading.end is None)

    async def _page(self, source: Source, reading: Reading, offset: int) -> Fetched | None:
        """Return the next records. If the broker is unreachable, try again."""
        client, loop = self._client, asyncio.get_running_loop()
        since = loop.time()
        while True:
            try:
                found = await source.page(offset, loop.time() + _WAIT_SECONDS + client.timeout)
                client.backoff.served()
                await self._check(source, reading, offset, found)
                return found
            except WireError as error:
                host = str(client.address)
                raise BrokerFailed(error.message, code=error.code, host=host) from error
            except CursusError as error:
                if not error.passing or loop.time() - since > client.reconnect_timeout:
                    raise
                pause = client.backoff.wait(error)
            await asyncio.sleep(pause)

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
        elif empty and not self._push:
            await self.continuity.check_end(reading)

    def _reset_to(self, reading: Reading, error: Conflict) -> None:
        offset = int(error.fields.get(self._reset, "0"))
        log.warning(
            "%s partition %d: offset %d does not exist any more; continuing at %d",
            self._topic,
            reading.partition,
            reading.fetched,
            offset,
        )
        reading.seek(offset)
