"""One asyncio connection to a broker, which matches pipelined requests with their responses.

``address.connect()`` opens it. :class:`cursus.wire.connection.ClientConnection` implements the
protocol, and this module sends and receives the bytes. It also records whether each request was
sent completely. If it was not, the broker cannot have executed it, and a retry is safe.

A frame is passed to the transport only after all earlier frames were sent. So at most one frame is
incomplete when the connection is lost, and the broker ignores incomplete frames.

A request that times out does not fail the others. Its late response is dropped, and the connection
closes when no other request is waiting. Fetches and transactions are the exception: their timeout
closes the connection at once.

Two kinds of request have several response frames. ``STREAM`` subscribes to a partition, and the
broker then pushes frames of records. ``READ_STREAM`` reads the events of one aggregate, and gets a
JSON header and then a batch.

Source: docs/spec/wire-v2.md, sections 1 and 2.1.
"""

import asyncio
import os
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final, cast

import msgspec

from cursus.client.errors import (
    ConnectionFailed,
    CursusError,
    OutcomeUnknown,
    encoding_error,
    error_from_reply,
)
from cursus.host.system import detect_fork
from cursus.wire.command import CommandPayload
from cursus.wire.connection import ClientConnection, Negotiated, Reply, State, Violation
from cursus.wire.error_reply import ErrorReply
from cursus.wire.errors import WireError
from cursus.wire.frame import Command, Payload
from cursus.wire.negotiation import Offer

#: Requests that change no data, so they can be repeated if the response is missing.
READ_COMMANDS: Final = frozenset(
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
#: of a connection, and the steps of a transaction depend on each other. So a dropped response could
#: skip records.
_CLOSE_ON_TIMEOUT: Final = frozenset(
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
#: Separates the two frames in the response to ``READ_STREAM``. The first frame is JSON, so it
#: cannot contain this byte.
FRAME_SEPARATOR: Final = b"\0"
#: How many bytes are needed to recognise a TLS or HTTP server.
_FIRST_BYTES: Final = 16
#: From this size on, header and payload are written separately, to avoid a copy.
_LARGE_PAYLOAD_BYTES: Final = 1 << 16
_TIMEOUT_MESSAGE: Final = "no response before the deadline"


class _Status(msgspec.Struct):
    status: str = ""


def _has_second_frame(frame: bytes) -> bool:
    """Does a batch follow this first frame of a response to ``READ_STREAM``?

    Upstream Cursus, the Go broker, reports an error as JSON in the first frame and sends no batch.
    """
    try:
        return msgspec.json.decode(frame, type=_Status).status == "OK"
    except msgspec.MsgspecError, UnicodeDecodeError:
        return False


class _Request:
    """A request that is waiting for its response."""

    __slots__ = ("command", "expects_response", "first_frame", "response", "sent", "size", "timer")
    timer: asyncio.TimerHandle

    def __init__(
        self, command: Command, response: asyncio.Future[bytes], expects_response: bool
    ) -> None:
        self.command = command
        self.response = response
        self.expects_response = expects_response
        #: Can the whole request have reached the broker?
        self.sent = False
        #: The bytes of the payload after compression.
        self.size = 0
        #: The first of the two frames of the response to ``READ_STREAM``.
        self.first_frame = b""


class BrokerConnection(asyncio.BufferedProtocol):
    """A connection to a broker. The future ``opened`` completes when it accepts requests.

    ``offer`` lists the protocol versions and compression methods that the client proposes in the
    opening handshake (the *negotiation*). ``host`` is the broker's address, for error messages.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, offer: Offer, host: str) -> None:
        self.host = host
        self.opened: asyncio.Future[None] = loop.create_future()
        self.closed = loop.create_future()
        #: First bytes from the server. They show whether the server is a broker.
        self.first_bytes = b""
        self.last_response_time = loop.time()
        #: Since when the next response has been awaited.
        self.silent_since = self.last_response_time
        self._loop = loop
        #: The protocol's state machine, which encodes and decodes frames but does no I/O.
        self._wire = ClientConnection(offer)
        self._transport: asyncio.Transport | None = None
        self._encrypted = False
        self._paused = False
        #: The requests that have not been passed to the transport.
        self._send_queue: deque[tuple[_Request, CommandPayload | Payload]] = deque()
        #: The requests that were passed to the transport and expect a response, oldest first.
        self._in_flight: deque[_Request] = deque()
        #: The request whose frame is still in the transport's buffer.
        self._partly_sent: _Request | None = None
        #: Pushed frames that arrived before :meth:`next_stream_frame` was called.
        self._buffered_frames: deque[Reply] = deque()
        #: The error that ended the connection, or ``None`` while it is alive.
        self._close_reason: BaseException | None = None
        self._receive_buffer = memoryview(b"")
        #: Has a request timed out since the last response?
        self._has_timed_out = False
        #: The futures of the commands that change data and were pending at that timeout.
        self._writes_at_timeout: list[asyncio.Future[bytes]] = []
        self._closes_when_idle = False
        self._is_dropped = False

    @property
    def is_usable(self) -> bool:
        """Is the connection open and negotiated?"""
        return self._wire.state is State.OPEN and self._close_reason is None

    @property
    def busy(self) -> bool:
        """Are there requests without a response?"""
        return bool(self._in_flight or self._send_queue)

    @property
    def awaited_bytes(self) -> int:
        """The size of the request whose response is due next."""
        return self._in_flight[0].size if self._in_flight else 0

    @property
    def may_be_dead(self) -> bool:
        """Should new requests use a new connection, because one has timed out on this one?

        Any response shows that the connection is alive again. While a command that changes data is
        still pending from before the timeout, the result is False, so that later commands cannot
        overtake it on another connection.
        """
        return self._has_timed_out and all(write.done() for write in self._writes_at_timeout)

    def _pending_requests(self) -> Iterator[_Request]:
        """Yield the requests whose callers still wait, beginning with the newest."""
        partly_sent = () if self._partly_sent is None else (self._partly_sent,)
        unsent = (request for request, _ in reversed(self._send_queue))
        requests = chain(unsent, partly_sent, reversed(self._in_flight))
        return (request for request in requests if not request.response.done())

    # -- calls from the transport ----------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the negotiation. asyncio calls this method when the transport is connected."""
        # The transports of uvloop have the methods of asyncio.Transport, but not the class.
        self._transport = transport = cast(asyncio.Transport, transport)
        self._encrypted = transport.get_extra_info("ssl_object") is not None
        # With this limit, pause_writing() is called whenever any byte remains unsent.
        transport.set_write_buffer_limits(high=0)
        transport.write(self._wire.open())

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next received bytes."""
        # In a forked child, this runs the client's fork handler, which calls detach_socket(). So
        # the child cannot take bytes that are meant for its parent.
        detect_fork()
        self._receive_buffer = self._wire.get_buffer()
        return self._receive_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes."""
        if len(self.first_bytes) < _FIRST_BYTES:
            self.first_bytes += bytes(self._receive_buffer[: min(nbytes, _FIRST_BYTES)])
        self._wire.buffer_updated(nbytes)
        while (event := self._wire.next_event()) is not None:
            if isinstance(event, Reply):
                self._dispatch_reply(event)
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
        """Report an error for all requests without a response, because the connection is closed."""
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
        if self._partly_sent is not None:
            self._mark_sent(self._partly_sent)
            self._partly_sent = None
        self._write()

    # -- requests --------------------------------------------------------------------------

    def send(
        self, command: Command, payload: CommandPayload | Payload, expects_response: bool = True
    ) -> asyncio.Future[bytes]:
        """Send a request. The result of the future is the payload of the response.

        If the broker does not respond to this request (``acks="0"``), the result is ``b""`` as soon
        as the request has been sent. Raises :class:`ConnectionFailed` if the connection is not
        usable.
        """
        return self.submit(command, payload, expects_response).response

    def submit(
        self, command: Command, payload: CommandPayload | Payload, expects_response: bool
    ) -> _Request:
        """Queue a request, write as much as possible, and return the request."""
        if not self.is_usable:
            raise self._no_response_error(command, self._close_reason, sent=False)
        request = _Request(command, self._loop.create_future(), expects_response)
        self._send_queue.append((request, payload))
        self._write()
        return request

    async def ask(
        self,
        command: Command,
        payload: CommandPayload | Payload,
        deadline: float,
        expects_response: bool = True,
    ) -> bytes:
        """Send a request and wait for its response until ``deadline``.

        ``deadline`` is a time on the event loop's clock. Raises a :class:`CursusError`.
        """
        request = self.submit(command, payload, expects_response)
        if command in _CLOSE_ON_TIMEOUT:
            return await self.wait_for_response(request.response, deadline)
        return await self.wait_or_expire(request, deadline)

    async def wait_or_expire(
        self,
        request: _Request,
        deadline: float,
        alarm_time: float = 0.0,
        on_alarm: Callable[[], None] | None = None,
    ) -> bytes:
        """Wait for the response to a request from :meth:`submit`, which fails alone if late.

        ``on_alarm`` is called if the wait lasts until ``alarm_time``.
        """
        if on_alarm is not None and alarm_time < deadline:
            request.timer = self._loop.call_at(alarm_time, self._alarm, request, deadline, on_alarm)
        else:
            request.timer = self._loop.call_at(deadline, self._expire_request, request)
        try:
            return await request.response
        finally:
            request.timer.cancel()
            if self._closes_when_idle:
                self.retire()

    def _alarm(self, request: _Request, deadline: float, on_alarm: Callable[[], None]) -> None:
        # The deadline gets its timer only now, because a second timer slows down every request.
        request.timer = self._loop.call_at(deadline, self._expire_request, request)
        on_alarm()

    async def wait_for_response(self, response: asyncio.Future[bytes], deadline: float) -> bytes:
        """Wait for a response from :meth:`send`. Close the connection if it is not in time."""
        timer = self._loop.call_at(deadline, self._abort_if_pending, response)
        try:
            return await response
        finally:
            timer.cancel()
            if self._closes_when_idle:
                self.retire()

    def _abort_if_pending(self, response: asyncio.Future[bytes]) -> None:
        """Close the connection at a deadline, unless the response has arrived."""
        if not response.done():
            self.abort(TimeoutError(_TIMEOUT_MESSAGE))

    def _expire_request(self, request: _Request) -> None:
        """Fail a request that has timed out. Close the connection if no other one is waiting."""
        if request.response.done() or all(item is request for item in self._pending_requests()):
            self._abort_if_pending(request.response)
            return
        # The transport goes on sending a frame that it has begun.
        sent = request.sent or request is self._partly_sent
        request.response.set_exception(
            self._no_response_error(request.command, TimeoutError(_TIMEOUT_MESSAGE), sent=sent)
        )
        if not self._has_timed_out:
            self._has_timed_out = True
            writes = (
                item for item in self._pending_requests() if item.command not in READ_COMMANDS
            )
            self._writes_at_timeout = [item.response for item in writes]

    def _write(self) -> None:
        """Pass frames to the transport until its buffer is full."""
        detect_fork()
        transport = self._transport
        while self._send_queue and not self._paused and transport is not None:
            if transport.is_closing():
                return
            request, payload = self._send_queue.popleft()
            if request.response.done():
                continue  # the request was cancelled or has expired
            try:
                _request_id, (header, body) = self._wire.request(request.command, payload)
            except WireError as error:
                request.response.set_exception(encoding_error(error))
                continue
            if request.expects_response:
                if not self._in_flight:
                    self.silent_since = self._loop.time()
                request.size = len(body)
                self._in_flight.append(request)
            if len(body) < _LARGE_PAYLOAD_BYTES:
                transport.write(b"".join((header, body)))
            else:
                transport.write(header)
                transport.write(body)
            if not (self._paused or transport.is_closing()):
                self._mark_sent(request)
            else:
                self._partly_sent = request
                # With TLS, the remaining bytes may be TLS's own messages and not part of the
                # request. So assume that the broker may have received it.
                request.sent = self._encrypted

    @staticmethod
    def _mark_sent(request: _Request) -> None:
        request.sent = True
        if not request.expects_response and not request.response.done():
            request.response.set_result(b"")

    def _dispatch_reply(self, reply: Reply) -> None:
        """Pass a reply to the oldest request, or buffer it if it is an unrequested stream frame."""
        self.last_response_time = self.silent_since = self._loop.time()
        if self._has_timed_out:
            self._has_timed_out = False
            self._writes_at_timeout = []
        if self._in_flight:
            request = self._in_flight[0]
            is_first_frame = request.command == Command.READ_STREAM and not request.first_frame
            if (
                is_first_frame
                and isinstance(reply.payload, bytes)
                and _has_second_frame(reply.payload)
            ):
                request.first_frame = reply.payload + FRAME_SEPARATOR
                return
            self._in_flight.popleft()
            self._resolve(request.response, reply, request.first_frame)
        elif self._transport is not None:  # a stream frame that nobody has requested yet
            self._buffered_frames.append(reply)
            self._transport.pause_reading()

    def _resolve(
        self, response: asyncio.Future[bytes], reply: Reply, first_frame: bytes = b""
    ) -> None:
        """Complete a future with the reply's error, or with ``first_frame`` and its payload."""
        if response.done():
            return
        if isinstance(reply.payload, ErrorReply):
            response.set_exception(error_from_reply(reply.payload, self.host))
        else:
            response.set_result(first_frame + reply.payload)

    async def next_stream_frame(self, deadline: float) -> bytes:
        """Return the next frame of a stream. The response to ``STREAM`` was the first frame.

        If a frame arrives before this method is called, the connection stops reading from the
        connection until the frame has been taken.
        """
        response: asyncio.Future[bytes] = self._loop.create_future()
        if self._buffered_frames:
            self._resolve(response, self._buffered_frames.popleft())
            if not self._buffered_frames and self._transport is not None:
                self._transport.resume_reading()
        elif self._close_reason is not None:
            raise self._no_response_error(Command.STREAM, self._close_reason, sent=False)
        else:
            self._in_flight.append(_Request(Command.STREAM, response, expects_response=True))
        return await self.wait_for_response(response, deadline)

    async def probe(self, seconds: float) -> None:
        """Provoke a response from a silent peer, to find out whether it is an HTTP server.

        Sends an empty line, and waits at most ``seconds`` for the connection to close. Any response
        appears in ``first_bytes``.
        """
        if self._transport is not None:
            self._transport.write(b"\r\n\r\n")
            await asyncio.wait([self.closed], timeout=seconds)

    # -- closing ---------------------------------------------------------------------------

    def abort(self, reason: BaseException | None = None) -> None:
        """Close the connection immediately. Requests without a response get an error."""
        detect_fork()
        self._fail(reason or ConnectionResetError("the broker closed the connection"))
        if self._transport is not None:
            self._transport.abort()

    def retire(self) -> None:
        """Close the connection as soon as no caller waits for a response."""
        self._closes_when_idle = True
        if next(self._pending_requests(), None) is None:
            self.abort()

    async def close(self) -> None:
        """Close the connection immediately, and wait until it is closed."""
        if self._is_dropped:
            return
        self.abort()
        if not self.closed.done():
            await asyncio.wait([self.closed])  # a cancelled caller must not cancel the future

    def detach_socket(self) -> None:
        """Let go of the socket without the event loop, which is closed or shared with the parent.

        An unconnected socket replaces its descriptor. So this process no longer keeps the
        connection open, and cannot read from it, write to it, or remove it from the selector of the
        parent.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if (connected := transport.get_extra_info("socket")) is not None:
            with suppress(OSError), socket.socket() as unconnected:
                unconnected.setblocking(False)
                os.dup2(unconnected.fileno(), connected.fileno(), inheritable=False)

    def drop(self) -> None:
        """Forget a connection after :meth:`detach_socket`, because its loop will not run again."""
        self._close_reason = self._close_reason or ConnectionResetError("the event loop has ended")
        self._transport, self._is_dropped = None, True

    def _fail(self, reason: BaseException) -> None:
        """Remember why the connection has ended, and fail all pending requests."""
        if self._close_reason is None:
            self._close_reason = reason
        if not self.opened.done():
            self.opened.set_exception(self._close_reason)
            self.opened.exception()  # otherwise asyncio logs a warning if nobody awaits the future
        pending = [*self._pending_requests()]
        self._in_flight.clear()
        self._send_queue.clear()
        for request in reversed(pending):  # so the callers send them again in the same order
            if not request.response.done():
                error = self._no_response_error(
                    request.command, self._close_reason, sent=request.sent
                )
                request.response.set_exception(error)
                request.response.exception()

    def _no_response_error(
        self, command: Command, reason: BaseException | None, *, sent: bool
    ) -> CursusError:
        """Return the error for a request that has no response."""
        error: CursusError
        if sent and command not in READ_COMMANDS:
            text = f"no complete response to {command.name}; it may have been carried out"
            error = OutcomeUnknown(text, code="outcome_unknown", host=self.host)
        else:
            timed_out = isinstance(reason, TimeoutError)
            text = f"no response to {command.name}" if timed_out else "the connection was lost"
            code = "no_answer" if timed_out else "connection_lost"
            error = ConnectionFailed(text, code=code, host=self.host)
        error.__cause__ = reason
        return error
