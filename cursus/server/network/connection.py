"""One client connection. It turns bytes into requests and sends the responses in the same order.

::

    receive -> header -> payload -> admission -> request -> outcome -> answer

*Admission* limits the memory of large requests across all connections (see ``context.admission``).
The *outcome* is what a handler returns: a response, or a way to get one (``context.responses``).

The connection handles one request at a time. Commands that add records or snapshots are the
exception: while one is waiting for the disk, the connection can handle the next one. A client can
therefore send many of them without waiting. If the client does not read its responses, the
connection stops reading requests. :meth:`Connection.check_timeouts` runs at intervals and closes
connections that exceed a time limit.

``_wire`` is the protocol's state machine, without I/O. It turns received frames into *events*: a
``Request``, ``Announced`` (the header of a large request, before its payload), ``Negotiated`` (the
end of the handshake) or ``Violation`` (a protocol error). A *slot* is a request's entry in the
queue of responses. The connection is *blocked* while the transport has unsent data. After a STREAM
command, it only sends records and handles no more requests.

Source: docs/spec/wire-v2.md, sections 1 and 2.2; docs/spec/README.md, decisions 69, 76, 87.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, cast

import numpy as np

from cursus.server.commands.dispatch import (
    DISCOVERY,
    error_reply_for,
    handle,
    has_acks_0,
    response_to_refusal,
)
from cursus.server.context.admission import SlowClientDetector
from cursus.server.context.responses import NO_RESPONSE, AfterDisk, Response, Streaming, TwoFrames
from cursus.server.context.session import Session
from cursus.server.network.connections import Clients
from cursus.server.network.large_request import LargeRequest
from cursus.wire.compression import Compression
from cursus.wire.connection import (
    Announced,
    Negotiated,
    Request,
    ServerConnection,
    ServerEvent,
    State,
    Violation,
)
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.frame import Command, Payload
from cursus.wire.frame_receiver import SMALL_BUFFER_BYTES

#: Maximum number of requests on one connection whose records are not on disk yet.
MAX_PIPELINED: Final = 64
#: Seconds after which a connection is closed if a frame is still incomplete.
FRAME_SECONDS: Final = 60.0
#: Commands that change nothing if they are cancelled.
_WITHOUT_EFFECT: Final = frozenset({Command.CONSUME, Command.PUBLISH})
#: Commands that can be handled while earlier requests wait for the disk.
_PIPELINED: Final = frozenset({Command.PUBLISH, Command.TXN_PUBLISH, Command.APPEND_STREAM})
#: Responses of this size in bytes or more are compressed in a thread, and sent without joining
#: their parts.
_LARGE_RESPONSE_BYTES: Final = 1 << 16


class Frame(NamedTuple):
    """A response that is ready to be sent. ``pieces`` are its header and its payload."""

    pieces: tuple[bytes, bytes | memoryview]


class _PendingRequest:
    """A request in the connection's queue, with its response once that is ready.

    ``size`` is the number of bytes that were admitted for it. ``task`` runs an asynchronous
    handler. ``awaits_disk`` is true once the handler has finished, and only the fsync is
    outstanding.
    """

    __slots__ = ("awaits_disk", "request", "response", "size", "started", "task", "timed_out")

    def __init__(self, request: Request, started: float, size: int) -> None:
        self.request = request
        self.started = started
        self.size = size
        self.response: Response | Frame | None = None
        self.awaits_disk = False
        self.task: asyncio.Task[Any] | None = None
        self.timed_out = False


class Connection(asyncio.BufferedProtocol):
    """A client connection. It is also the ``StreamOutput`` through which a stream sends records."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._loop = clients.loop
        self._wire = ServerConnection()
        self._receiver = self._wire.receiver
        self.session = Session("")
        self._transport: asyncio.Transport | None = None
        self._slots: deque[_PendingRequest] = deque()
        #: A large request that has not reached its handler, and a small one that has to wait.
        self._large_request: LargeRequest | None = None
        self._deferred: Request | None = None
        #: True if the buffer for the payload of ``_large_request`` is allocated.
        self._payload_allocated = False
        #: All bytes that were received, and all bytes that were passed to the transport.
        self._bytes_in = self._bytes_out = 0
        self._pace_in, self._pace_out = SlowClientDetector(), SlowClientDetector()
        #: When the last response was sent, and when no partial frame was last seen.
        self._last_active = self._seen_idle = self._loop.time()
        self._reading = True
        #: In this order: the client has closed its side; no more requests will be handled;
        #: :meth:`_advance` is running; a thread is decompressing a request.
        self._ended_input = self._closing = self._advancing = self._decoding = False
        #: Since when the transport has had unsent data, and the bytes counted for responses.
        self._blocked_since: float | None = None
        self._unsent = 0
        #: The future on which a stream waits until the transport has sent everything.
        self._drained: asyncio.Future[None] | None = None
        self._stream: asyncio.Task[None] | None = None

    # -- callbacks of the transport --------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called when the client has connected."""
        self._transport = transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        # With a limit of 0, ``pause_writing`` is called as soon as any byte stays unsent.
        transport.set_write_buffer_limits(high=0)
        peer = transport.get_extra_info("peername")
        self.session.peer = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else "?"
        self._clients.add(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next bytes."""
        buffer, large_request = self._receiver.get_buffer(), self._large_request
        if large_request is not None and not large_request.fits:
            return buffer[:1]  # a transport needs a buffer; the connection then pauses
        return buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Called when the transport has received bytes."""
        self._receiver.buffer_updated(nbytes)
        self._bytes_in += nbytes
        self._advance()

    def eof_received(self) -> bool:
        """Called when the client has closed its side.

        The client may still be waiting for responses.
        """
        self._ended_input = True
        if self._stream is not None:
            return False
        self.session.mark_input_closed()
        self._advance()
        return self._transport is not None

    def connection_lost(self, exc: Exception | None) -> None:
        """Called when the client has disconnected.

        Records that the broker has already accepted are still written.
        """
        self._transport = None
        self._closing = True
        self.session.mark_input_closed()
        if exc is not None and self._unsent:
            self._clients.counters.write_failures["error"] += 1
        self._release_unsent()
        if self._large_request is not None and not self._decoding:
            self._large_request.abandon()
            self._large_request = None
        for slot in self._slots:
            if slot.task is not None and not slot.awaits_disk and not has_acks_0(slot.request):
                slot.task.cancel()
        if self._stream is not None:
            self._stream.cancel()
        if self._drained is not None and not self._drained.done():
            self._drained.set_exception(ConnectionResetError("the client is gone"))
        self._clients.on_disconnect(self)

    def pause_writing(self) -> None:
        """Called when the transport cannot send everything immediately."""
        self._blocked_since = self._loop.time()

    def resume_writing(self) -> None:
        """Called when the transport has sent everything."""
        self._blocked_since = None
        self._release_unsent()
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._loop.call_soon(self._advance)  # a transport must not be closed inside this callback

    def _release_unsent(self) -> None:
        """Give the bytes of unsent responses back to the broker's memory budget for responses."""
        unsent, self._unsent = self._unsent, 0
        if unsent:
            self._clients.services.responses.release(unsent)

    # -- requests --------------------------------------------------------------------------

    def _advance(self) -> None:
        """Handle as many of the received requests as possible."""
        if self._advancing or self._decoding or self._stream is not None:
            return
        self._advancing = True
        try:
            while not self._closing and self._blocked_since is None and self._handle_next_event():
                pass
            if (
                self._large_request is not None
                and not self._closing
                and self._blocked_since is not None
            ):
                self._account_while_blocked(self._large_request)
        finally:
            self._advancing = False
        if self._closing or self._ended_input:
            self._close_if_done()
        if self._reading != self._receiver.has_room or self._large_request is not None:
            self._update_reading()

    def _handle_next_event(self) -> bool:
        """Handle the next event. Return False if the connection has to wait first."""
        if self._deferred is not None:
            held, self._deferred = self._deferred, None
            return self._handle_event(held)
        if not self._receiver.in_frame and not self._ended_input:
            return False
        if self._large_request is not None and not self._receive_large_request(self._large_request):
            return False
        if self._wire.takes_long:  # a large compressed request
            self._decoding = True
            self._loop.create_task(self._decode())
            return False
        return self._handle_event(self._wire.next_event())

    async def _decode(self) -> None:
        """Decompress a request in a thread. The connection reads nothing during this time."""
        event = await self._clients.services.run_in_thread(self._wire.next_event)
        self._decoding = False
        self._handle_event(event)
        if self._transport is None and self._large_request is not None:
            self._large_request.abandon()
            self._large_request = None
        self._advance()

    def _handle_event(self, event: ServerEvent | None) -> bool:
        """Handle an event. Return False if there is none, or if it has to wait."""
        if event is None:
            return False
        if isinstance(event, Request):
            if self._slots and not self._can_pipeline(event.command):
                self._deferred = event
                return False
            self._begin_request(event)
        elif isinstance(event, Announced):
            self._begin_large_request(
                LargeRequest(self._clients.admission, event.header, self._schedule_advance)
            )
        elif isinstance(event, Negotiated):
            self._write((event.reply, b""))
            self._last_active = self._loop.time()
        elif isinstance(event, Violation):
            self._clients.report_violation(self.session.peer, event.error)
            self._closing = True  # the client gets no response
        return True

    def _begin_large_request(self, large_request: LargeRequest) -> None:
        """Start to receive a large request, or close the connection if it can never fit."""
        if large_request.size > self._clients.admission.max_bytes:
            self._clients.admission.rejected += 1
            self._closing = True
        else:
            self._large_request, self._payload_allocated = large_request, False

    def _receive_large_request(self, large_request: LargeRequest) -> bool:
        """Count the received bytes of a large request. Return whether it has been admitted."""
        if large_request.admitted:
            return True
        if self._slots and not self._can_pipeline(large_request.header.command):
            return False
        length = large_request.header.encoded_length
        if length > SMALL_BUFFER_BYTES and not self._payload_allocated:
            # Counting 0 bytes only asks whether the whole payload would fit.
            self._payload_allocated = large_request.count(0)
            if not self._payload_allocated:
                return False
            self._receiver.payload()  # allocates the buffer; its pages use no memory until filled
        received = self._payload_bytes(length)
        # Count what has arrived. Once the payload is complete, ask for admission.
        return large_request.count(received) and received == length and large_request.enter()

    def _payload_bytes(self, length: int) -> int:
        """Return how many bytes have arrived of a payload with this length."""
        # A large payload has a buffer of its own length. A smaller one is in the shared small
        # buffer.
        free = len(self._receiver.get_buffer())
        return (
            length - free if length > SMALL_BUFFER_BYTES else min(SMALL_BUFFER_BYTES - free, length)
        )

    def _account_while_blocked(self, large_request: LargeRequest) -> None:
        """Update the admission counts of a large request while the client is not reading."""
        if large_request.admitted:
            self._handle_next_event()  # it must not go on counting among the admitted requests
        elif self._payload_allocated:
            large_request.count(self._payload_bytes(large_request.header.encoded_length))

    def _schedule_advance(self) -> None:
        self._loop.call_soon(self._advance)

    def _can_pipeline(self, command: Command) -> bool:
        """Can a command be handled while earlier requests wait for the disk?"""
        last = self._slots[-1]
        # A snapshot is checked against durable events, so it follows only other snapshots.
        pipelined = (
            {Command.SAVE_SNAPSHOT} if last.request.command == Command.SAVE_SNAPSHOT else _PIPELINED
        )
        return command in pipelined and last.awaits_disk and len(self._slots) < MAX_PIPELINED

    def _begin_request(self, request: Request) -> None:
        """Call the handler of a request, and send or queue its response."""
        large_request, self._large_request = self._large_request, None
        slot = _PendingRequest(
            request, self._loop.time(), large_request.size if large_request is not None else 0
        )
        outcome = handle(self._clients.services, self.session, request)
        if large_request is not None:
            self._clients.admission.end_handling()
        if isinstance(outcome, AfterDisk):
            self._slots.append(slot)
            self._wait_for_disk(slot, outcome)
        elif isinstance(outcome, Streaming):
            self._begin_stream(slot, outcome)
        elif isinstance(outcome, Coroutine):
            self._slots.append(slot)
            slot.task = self._loop.create_task(self._await_and_encode(request, outcome))
            # Close the coroutine, because the task may be cancelled before it starts.
            slot.task.add_done_callback(lambda _: outcome.close())
            slot.task.add_done_callback(partial(self._task_done, slot))
        else:
            slot.response = outcome
            if self._slots:
                self._slots.append(slot)
            else:
                self._finish(slot)

    async def _await_and_encode(
        self, request: Request, outcome: Coroutine[Any, Any, Response | TwoFrames | AfterDisk]
    ) -> Response | AfterDisk | Frame:
        """Wait for the response of a handler. A thread compresses large responses."""
        response = await outcome
        if isinstance(response, bytes | np.ndarray):
            self._count_until_sent(len(response))
            return await self._encode_frame(request, response)
        if isinstance(response, TwoFrames):
            self._count_until_sent(len(response.head) + len(response.batch))
            head = await self._encode_frame(request, response.head)
            header, batch = (await self._encode_frame(request, response.batch)).pieces
            return Frame((b"".join((*head.pieces, header)), batch))
        return response

    def _count_until_sent(self, size: int) -> None:
        """Count a response against the memory limit, in place of its handler's reservation."""
        if self._transport is not None:
            self._clients.services.responses.add(size)
            self._unsent += size

    async def _encode_frame(self, request: Request, response: Payload) -> Frame:
        encode = partial(self._wire.reply, request, response)
        if self._wire.compression == Compression.NONE or len(response) < _LARGE_RESPONSE_BYTES:
            return Frame(encode())
        return Frame(await self._clients.services.run_in_thread(encode))

    def _wait_for_disk(self, slot: _PendingRequest, outcome: AfterDisk) -> None:
        slot.awaits_disk = True

        def on_durable(error: BaseException | None) -> None:
            slot.response = outcome.response if error is None else outcome.failed(error)
            if outcome.acks:
                result = "success" if error is None else "failure"
                self._clients.counters.acknowledged[outcome.acks, result] += 1
            self._flush()

        outcome.accepted.when_durable(on_durable)

    def _task_done(self, slot: _PendingRequest, task: asyncio.Task[Any]) -> None:
        """Turn the result of an asynchronous handler into a response, or wait for the disk."""
        if task.cancelled():
            code = "request_timeout" if slot.timed_out else "request_cancelled"
            without_effect = slot.request.command in _WITHOUT_EFFECT
            slot.response = refusal(code, outcome="not_accepted" if without_effect else "unknown")
        elif (error := task.exception()) is not None:
            slot.response = error_reply_for(error, slot.request.command)
        else:
            outcome = task.result()
            if isinstance(outcome, AfterDisk):
                self._wait_for_disk(slot, outcome)
                self._advance()
                return
            slot.response = outcome
        self._flush()

    # -- responses -------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the responses that are ready, in order."""
        slots = self._slots
        while slots and slots[0].response is not None:
            self._finish(slots.popleft())
        has_pending_input = (
            self._receiver.in_frame or self._deferred is not None or not self._reading
        )
        if has_pending_input or self._closing or self._ended_input:
            self._advance()

    def _finish(self, slot: _PendingRequest) -> None:
        """Count a finished request, release its memory, and send its response."""
        response, request = slot.response, slot.request
        assert response is not None
        now = self._last_active = self._loop.time()
        code = ""
        if isinstance(response, ErrorReply):
            code = response.code
            response = response_to_refusal(self._clients.services, self.session, request, response)
        self._clients.counters.count_command(request.command, code, now - slot.started)
        if slot.size:
            self._clients.admission.release(slot.size)
        if isinstance(response, Frame):
            self._write(response.pieces)
        elif response is not NO_RESPONSE and self._transport is not None:
            self._write(self._wire.reply(request, response))
        if request.command in DISCOVERY:
            self._closing = True

    def _write(self, pieces: tuple[bytes, bytes | memoryview]) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if len(pieces[1]) < _LARGE_RESPONSE_BYTES:
            transport.write(b"".join(pieces))
        else:
            transport.write(pieces[0])
            transport.write(pieces[1])
        self._bytes_out += len(pieces[0]) + len(pieces[1])
        if self._unsent or self._blocked_since is not None:
            # From now on, only the bytes that the transport still holds count against the limit.
            counted, self._unsent = self._unsent, transport.get_write_buffer_size()
            self._clients.services.responses.release(counted - self._unsent)

    # -- streams ---------------------------------------------------------------------------

    def _begin_stream(self, slot: _PendingRequest, streaming: Streaming) -> None:
        self._clients.counters.count_command(Command.STREAM, "", self._loop.time() - slot.started)
        self._clients.admission.release(slot.size)
        self._request = Request(slot.request.request_id, Command.STREAM, b"")  # frees the payload
        self._wire.begin_stream()
        self._stream = self._loop.create_task(streaming.run(self))
        self._stream.add_done_callback(partial(self._stream_done, streaming))
        self._update_reading()

    def _stream_done(self, streaming: Streaming, task: asyncio.Task[None]) -> None:
        streaming.release()
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ConnectionError):
            error_reply_for(error, Command.STREAM)  # only to log an unexpected error
        self.close()

    async def send(self, payload: Payload, seconds: float) -> None:
        """Send a frame of the stream and wait until the client has received it."""
        self._count_until_sent(len(payload))
        self._write((await self._encode_frame(self._request, payload)).pieces)
        del payload  # the transport has its own copy of the unsent part
        await self._drain(seconds)

    async def end(self, control: bytes, seconds: float) -> None:
        """Send the last frame of the stream and close the connection."""
        self._write(self._wire.end_stream(self._request, control))
        await self._drain(seconds)
        self.close()

    async def _drain(self, seconds: float) -> None:
        """Wait until the transport has sent everything. Abort the connection after ``seconds``."""
        if self._transport is None:
            raise ConnectionResetError("the client is gone")
        if self._blocked_since is None:
            return
        self._drained = self._loop.create_future()
        try:
            await asyncio.wait_for(self._drained, seconds)
        except TimeoutError:
            self._clients.counters.write_failures["timeout"] += 1
            self.abort()
            raise ConnectionAbortedError("the client does not read") from None
        finally:
            self._drained = None

    # -- closing ---------------------------------------------------------------------------

    def _close_if_done(self) -> None:
        """Close the connection if no response is outstanding."""
        if self._slots or self._decoding or self._stream is not None or self._transport is None:
            return
        waits_to_continue = self._blocked_since is not None or (
            self._large_request and self._large_request.waits
        )
        if self._closing or (self._ended_input and not waits_to_continue):
            self.close()

    def close(self) -> None:
        """Close the connection after everything has been sent."""
        self._closing = True
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._closing = True
        if self._transport is not None:
            self._transport.abort()

    def _update_reading(self) -> None:
        """Pause or resume reading, depending on the free space in the buffer."""
        if self._transport is None or self._ended_input:
            return
        paused = self._decoding or (self._large_request is not None and self._large_request.paused)
        may_read = not paused and self._receiver.has_room
        if may_read and not self._reading and not self._closing:
            self._reading = True
            self._transport.resume_reading()
        elif self._reading and not may_read:
            self._reading = False
            self._transport.pause_reading()

    def begin_shutdown(self) -> None:
        """Answer the requests in progress, then disconnect, because the broker is shutting down."""
        self.session.mark_input_closed()  # a waiting CONSUME then returns immediately
        if self._stream is None:
            self._closing = True
            self._close_if_done()

    @property
    def busy(self) -> bool:
        """Is a request still unanswered?"""
        return bool(self._slots)

    def check_timeouts(self, now: float) -> None:
        """Close the connection if it exceeds a time limit."""
        if self._is_too_slow(now):
            self.abort()
            return
        limits = self._clients.timeouts
        if self._blocked_since is not None:
            if now - self._blocked_since > limits.request and self._stream is None:
                self._clients.counters.write_failures["timeout"] += 1
                self.abort()
            return
        if self._stream is not None:
            return
        if self._slots:
            self._check_request_timeouts(now)
            return
        if self._wire.state is State.NEGOTIATING:
            deadline = self._last_active + min(limits.idle, limits.request)
        elif self._receiver.in_frame:
            deadline = max(self._last_active, self._seen_idle) + FRAME_SECONDS
        else:
            self._seen_idle = now
            deadline = self._last_active + limits.idle
        if now > deadline:
            self.close()

    def _is_too_slow(self, now: float) -> bool:
        """Does the client delay others, because it occupies memory that they are waiting for?"""
        clients, large_request, transport = self._clients, self._large_request, self._transport
        arriving = unsent = 0
        # Memory counts only while others wait for it, and while the delay is this client's fault.
        if clients.admission.paused and large_request is not None and not large_request.waits:
            arriving = large_request.occupied
        if clients.services.responses.waiting and transport is not None:
            unsent = transport.get_write_buffer_size()
        if self._pace_in.is_slow(now, arriving, self._bytes_in):
            clients.too_slow(self.session.peer, "request")
        elif self._pace_out.is_slow(now, unsent, self._bytes_out - unsent):
            clients.too_slow(self.session.peer, "answer")
        else:
            return False
        return True

    def _check_request_timeouts(self, now: float) -> None:
        """Enforce the time limits of the oldest unfinished request."""
        limits, oldest = self._clients.timeouts, self._slots[0]
        age = now - oldest.started
        if oldest.request.command == Command.PUBLISH and limits.publish and age > limits.publish:
            # The client would mistake a late response for the response to its next request.
            self.abort()
        elif oldest.task is not None and age > limits.request and not oldest.timed_out:
            oldest.timed_out = True
            oldest.task.cancel()
