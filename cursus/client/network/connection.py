"""One asyncio connection to a broker.

:class:`cursus.wire.connection.ClientConnection` implements the protocol. A link sends and receives
the bytes. It also records whether each request was sent completely. If a request was not sent
completely, the broker cannot have executed it.

The link passes a frame to the transport only after all earlier frames were sent. So at most one
frame is incomplete when the connection is lost, and the broker ignores incomplete frames.

A request that expires fails alone. The link drops its late answer, and closes when no other request
waits for one.

Source: docs/spec/wire-v2.md, sections 1 and 2.1.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Final, cast

import msgspec

from cursus.client.errors import (
    ConnectionFailed,
    CursusError,
    OutcomeUnknown,
    refused,
    unsendable,
)
from cursus.system import detect_fork
from cursus.wire.command import CommandPayload
from cursus.wire.connection import ClientConnection, Negotiated, Reply, State, Violation
from cursus.wire.error_reply import ErrorReply
from cursus.wire.errors import WireError
from cursus.wire.frame import Command, Payload
from cursus.wire.negotiation import Offer

#: Requests that change no data, so they can be repeated if the answer is missing.
READS: Final = frozenset(
    {
        Command.AUTH,
        Command.LIST,
        Command.DESCRIBE,
        Command.METADATA,
        Command.CONSUME,
        Command.STREAM,
        Command.HELP,
        Command.HEARTBEAT,
        Command.SYNC_GROUP,
        Command.GROUP_STATUS,
        Command.FETCH_OFFSET,
        Command.LIST_GROUPS,
        Command.LIST_OFFSETS,
        Command.FIND_COORDINATOR,
        Command.TXN_STATUS,
        Command.READ_STREAM,
        Command.READ_SNAPSHOT,
        Command.STREAM_VERSION,
    }
)
#: Requests that close their connection when they expire. The broker keeps a cursor for the fetches
#: of a connection, and the steps of a transaction depend on each other. So a dropped answer could
#: skip records.
_IN_STEP: Final = frozenset(
    {
        Command.CONSUME,
        Command.STREAM,
        Command.INIT_PRODUCER_ID,
        Command.BEGIN_TXN,
        Command.TXN_PUBLISH,
        Command.SEND_OFFSETS_TO_TXN,
        Command.END_TXN,
    }
)
#: Separates the two frames in the answer to ``READ_STREAM``. The first frame is JSON, so it cannot
#: contain this byte.
SEPARATOR: Final = b"\0"
_FIRST_BYTES: Final = 16
_LARGE: Final = 1 << 16
_LATE: Final = "no answer before the deadline"


class _Status(msgspec.Struct):
    status: str = ""


def _batch_follows(frame: bytes) -> bool:
    """Does a second frame follow? The original broker reports errors as JSON in the first frame."""
    try:
        return msgspec.json.decode(frame, type=_Status).status == "OK"
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return False


class _Unanswered:
    """A request that is waiting for its answer."""

    __slots__ = ("answer", "answered", "command", "head", "sent")

    def __init__(self, command: Command, answer: asyncio.Future[bytes], answered: bool) -> None:
        self.command = command
        self.answer = answer
        self.answered = answered
        self.sent = False
        #: The first of the two frames that answer ``READ_STREAM``.
        self.head = b""


class Link(asyncio.BufferedProtocol):
    """A connection to a broker. The future ``opened`` completes when the link accepts requests."""

    def __init__(self, loop: asyncio.AbstractEventLoop, offer: Offer, host: str) -> None:
        self.host = host
        self.opened: asyncio.Future[None] = loop.create_future()
        self.closed = loop.create_future()
        #: First bytes from the server. They show whether the server is a broker.
        self.first_bytes = b""
        self.last_answer = loop.time()
        self._loop = loop
        self._wire = ClientConnection(offer)
        self._transport: asyncio.Transport | None = None
        self._encrypted = False
        self._paused = False
        self._waiting: deque[tuple[_Unanswered, CommandPayload | Payload]] = deque()
        self._unanswered: deque[_Unanswered] = deque()
        self._partial: _Unanswered | None = None
        self._early: deque[Reply] = deque()
        self._reason: BaseException | None = None
        self._room = memoryview(b"")
        #: If a request has expired since the last answer: the writes that were waiting then.
        self._before_expiry: list[asyncio.Future[bytes]] | None = None
        self._retired = self._is_dropped = False

    @property
    def usable(self) -> bool:
        """Is the connection open and negotiated?"""
        return self._wire.state is State.OPEN and self._reason is None

    @property
    def busy(self) -> bool:
        """Are there requests without an answer?"""
        return bool(self._unanswered or self._waiting)

    @property
    def may_be_dead(self) -> bool:
        """Has a request expired since the last answer, so that new ones need a new connection?

        They stay on this one while an earlier write waits, because they must not overtake it.
        """
        writes = self._before_expiry
        return writes is not None and all(answer.done() for answer in writes)

    def _requests(self) -> Iterator[_Unanswered]:
        """Yield the requests whose callers still wait, beginning with the newest."""
        partial = () if self._partial is None else (self._partial,)
        unsent = (request for request, _ in reversed(self._waiting))
        requests = chain(unsent, partial, reversed(self._unanswered))
        return (request for request in requests if not request.answer.done())

    # -- calls from the transport ----------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the negotiation. asyncio calls this method when the transport is connected."""
        # The transports of uvloop have the methods of asyncio.Transport, but not the class.
        self._transport = transport = cast(asyncio.Transport, transport)
        self._encrypted = transport.get_extra_info("ssl_object") is not None
        transport.set_write_buffer_limits(high=0)
        transport.write(self._wire.open())

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next received bytes."""
        detect_fork()  # a child that runs its parent's loop must let go of the socket first
        self._room = self._wire.get_buffer()
        return self._room

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes."""
        if len(self.first_bytes) < _FIRST_BYTES:
            self.first_bytes += bytes(self._room[: min(nbytes, _FIRST_BYTES)])
        self._wire.buffer_updated(nbytes)
        while (event := self._wire.next_event()) is not None:
            if isinstance(event, Reply):
                self._take(event)
            elif isinstance(event, Negotiated):
                if not self.opened.done():
                    self.opened.set_result(None)
            else:
                assert isinstance(event, Violation)
                self.abort(event.error)
                return

    def eof_received(self) -> bool:
        """Close the connection, because the broker has closed its side."""
        self.abort()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Report an error for all requests without an answer, because the connection is closed."""
        self._transport = None
        self._fail(exc or ConnectionResetError("the broker closed the connection"))
        if not self.closed.done():
            self.closed.set_result(None)

    def pause_writing(self) -> None:
        """Stop writing, because the buffer of the transport is full."""
        self._paused = True

    def resume_writing(self) -> None:
        """Continue writing, because the transport has sent its whole buffer."""
        self._paused = False
        if self._partial is not None:
            self._left(self._partial)
            self._partial = None
        self._write()

    # -- requests --------------------------------------------------------------------------

    def send(
        self, command: Command, payload: CommandPayload | Payload, answered: bool = True
    ) -> asyncio.Future[bytes]:
        """Send a request. The result of the future is the payload of the answer.

        If the broker does not answer this request (``acks="0"``), the result is ``b""`` as soon as
        the request has been sent. Raises :class:`ConnectionFailed` if the link is not usable.
        """
        return self._send(command, payload, answered).answer

    def _send(
        self, command: Command, payload: CommandPayload | Payload, answered: bool
    ) -> _Unanswered:
        if not self.usable:
            raise self._lost(False, command, self._reason)
        request = _Unanswered(command, self._loop.create_future(), answered)
        self._waiting.append((request, payload))
        self._write()
        return request

    async def ask(
        self,
        command: Command,
        payload: CommandPayload | Payload,
        deadline: float,
        answered: bool = True,
    ) -> bytes:
        """Send a request and wait for its answer until ``deadline``.

        ``deadline`` is a time on the event loop's clock. Raises a :class:`CursusError`.
        """
        request = self._send(command, payload, answered)
        if command in _IN_STEP:
            return await self.until(request.answer, deadline)
        timer = self._loop.call_at(deadline, self._expire_alone, request)
        try:
            return await request.answer
        finally:
            timer.cancel()
            if self._retired:
                self.retire()

    async def until(self, answer: asyncio.Future[bytes], deadline: float) -> bytes:
        """Wait for an answer from :meth:`send`. Close the connection if it is not in time."""
        timer = self._loop.call_at(deadline, self._expire, answer)
        try:
            return await answer
        finally:
            timer.cancel()
            if self._retired:
                self.retire()

    def _expire(self, answer: asyncio.Future[bytes]) -> None:
        if not answer.done():
            self.abort(TimeoutError(_LATE))

    def _expire_alone(self, request: _Unanswered) -> None:
        if request.answer.done() or all(item is request for item in self._requests()):
            self._expire(request.answer)
            return
        # The transport goes on sending a frame that it has begun.
        sent = request.sent or request is self._partial
        request.answer.set_exception(self._lost(sent, request.command, TimeoutError(_LATE)))
        if self._before_expiry is None:
            writes = (item for item in self._requests() if item.command not in READS)
            self._before_expiry = [item.answer for item in writes]

    def _write(self) -> None:
        """Pass frames to the transport until its buffer is full."""
        detect_fork()
        transport = self._transport
        while self._waiting and not self._paused and transport is not None:
            if transport.is_closing():
                return
            request, payload = self._waiting.popleft()
            if request.answer.done():
                continue  # the request was cancelled or has expired
            try:
                pieces = self._wire.request(request.command, payload)[1]
            except WireError as error:
                request.answer.set_exception(unsendable(error))
                continue
            if request.answered:
                self._unanswered.append(request)
            if len(pieces[1]) < _LARGE:
                transport.write(b"".join(pieces))
            else:
                transport.write(pieces[0])
                transport.write(pieces[1])
            if not (self._paused or transport.is_closing()):
                self._left(request)
            else:
                self._partial = request
                # A message of TLS itself can keep the buffer full after the request has left it.
                request.sent = self._encrypted

    @staticmethod
    def _left(request: _Unanswered) -> None:
        request.sent = True
        if not request.answered and not request.answer.done():
            request.answer.set_result(b"")

    def _take(self, reply: Reply) -> None:
        self.last_answer = self._loop.time()
        self._before_expiry = None
        if self._unanswered:
            request = self._unanswered[0]
            first = request.command == Command.READ_STREAM and not request.head
            if first and isinstance(reply.payload, bytes) and _batch_follows(reply.payload):
                request.head = reply.payload + SEPARATOR
                return
            self._unanswered.popleft()
            self._settle(request.answer, reply, request.head)
        elif self._transport is not None:  # a stream frame that nobody has requested yet
            self._early.append(reply)
            self._transport.pause_reading()

    def _settle(self, answer: asyncio.Future[bytes], reply: Reply, head: bytes = b"") -> None:
        if answer.done():
            return
        if isinstance(reply.payload, ErrorReply):
            answer.set_exception(refused(reply.payload, self.host))
        else:
            answer.set_result(head + reply.payload)

    async def more(self, deadline: float) -> bytes:
        """Return the next frame of a stream. The answer to ``STREAM`` was the first frame.

        If a frame arrives before this method is called, the link stops reading from the connection
        until the frame has been taken.
        """
        answer: asyncio.Future[bytes] = self._loop.create_future()
        if self._early:
            self._settle(answer, self._early.popleft())
            if not self._early and self._transport is not None:
                self._transport.resume_reading()
        elif self._reason is not None:
            raise self._lost(False, Command.STREAM, self._reason)
        else:
            self._unanswered.append(_Unanswered(Command.STREAM, answer, True))
        return await self.until(answer, deadline)

    async def probe(self, seconds: float) -> None:
        """Send an empty line, which makes an HTTP server answer.

        Then wait at most ``seconds`` seconds for the connection to close.
        """
        if self._transport is not None:
            self._transport.write(b"\r\n\r\n")
            await asyncio.wait([self.closed], timeout=seconds)

    # -- the end ---------------------------------------------------------------------------

    def abort(self, reason: BaseException | None = None) -> None:
        """Close the connection immediately. Requests without an answer get an error."""
        detect_fork()
        self._fail(reason or ConnectionResetError("the broker closed the connection"))
        if self._transport is not None:
            self._transport.abort()

    def retire(self) -> None:
        """Close the connection as soon as no caller waits for an answer."""
        self._retired = True
        if next(self._requests(), None) is None:
            self.abort()

    async def close(self) -> None:
        """Close the connection immediately, and wait until it is closed."""
        if self._is_dropped:
            return
        self.abort()
        if not self.closed.done():
            await asyncio.wait([self.closed])  # a cancelled caller must not cancel the future

    def sever(self) -> None:
        """Let go of the socket without the event loop, which is closed or shared with the parent.

        An unconnected socket takes its number. So this process no longer keeps the connection open,
        and cannot read from it, write to it, or remove it from the selector of the parent.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if (connected := transport.get_extra_info("socket")) is not None:
            with suppress(OSError), socket.socket() as unconnected:
                unconnected.setblocking(False)
                os.dup2(unconnected.fileno(), connected.fileno(), inheritable=False)

    def drop(self) -> None:
        """Give up a severed connection whose event loop will not run again."""
        self._reason = self._reason or ConnectionResetError("the event loop has ended")
        self._transport, self._is_dropped = None, True

    def _fail(self, reason: BaseException) -> None:
        if self._reason is None:
            self._reason = reason
        if not self.opened.done():
            self.opened.set_exception(self._reason)
            self.opened.exception()  # otherwise asyncio logs a warning if nobody awaits the future
        left = [*self._requests()]
        self._unanswered.clear()
        self._waiting.clear()
        for request in reversed(left):  # so the callers send them again in the same order
            if not request.answer.done():
                error = self._lost(request.sent, request.command, self._reason)
                request.answer.set_exception(error)
                request.answer.exception()

    def _lost(self, sent: bool, command: Command, reason: BaseException | None) -> CursusError:
        """Return the error for a request that has no answer."""
        error: CursusError
        if sent and command not in READS:
            text = f"no complete answer to {command.name}; it may have been carried out"
            error = OutcomeUnknown(text, code="outcome_unknown", host=self.host)
        else:
            late = isinstance(reason, TimeoutError)
            text = f"no answer to {command.name}" if late else "the connection was lost"
            code = "no_answer" if late else "connection_lost"
            error = ConnectionFailed(text, code=code, host=self.host)
        error.__cause__ = reason
        return error
