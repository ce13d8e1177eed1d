"""One client connection. It turns bytes into requests and sends the responses in the same order.

A request normally takes this path:

1. The transport writes its bytes into ``_input_buffer``.
2. ``_wire``, the protocol's state machine, decodes them into a ``Request`` event. Other events are
   ``Negotiated`` (the end of the handshake) and ``Violation`` (a protocol error).
3. ``handle`` runs the command, and returns an *outcome*: a response, a coroutine that produces one,
   ``AfterDisk`` (a response to send after an fsync), or ``Streaming`` (from now on, the connection
   only pushes records to the client).
4. The response is sent when all earlier ones have been sent.

Requests run one at a time, except that a write can begin while earlier writes wait for their fsync.

All connections share two memory limits, one for requests and one for responses.

A request is *large* if its payload exceeds the input buffer of ``SMALL_BUFFER_BYTES``, before or
after decompression. ``_wire`` then reports its header first, as ``Announced``. Suppose that 10 MiB
are announced, and only 4 MiB of the limit are free. The connection stops reading from the socket
until 10 MiB are free. It then allocates a buffer, and counts the bytes as they arrive. The complete
request waits until there is memory to decode it too. It is then *admitted*, and goes on at step 2.
Its memory is released when its response is sent.

``admission`` keeps these totals for all connections. It also limits how many large requests may be
admitted, but not yet passed to their handlers.

A response counts against the other limit, ``services.response_budget``, until the transport has
sent it. While a client does not read its responses, the connection handles no new requests. A slow
client is disconnected if others are waiting for the memory that it occupies.

Source: docs/spec/wire-v2.md, sections 1 and 2.2; docs/spec/README.md, decisions 69, 76, 87.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, cast

import numpy as np

from cursus.server.commands.dispatch import (
    DISCOVERY_COMMANDS,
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
from cursus.wire.arguments import is_probe_miss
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
FRAME_TIMEOUT_SECONDS: Final = 60.0
#: Commands that change nothing if they are cancelled. The handler of PUBLISH awaits only before it
#: appends its records.
_SAFE_TO_CANCEL: Final = frozenset({Command.CONSUME, Command.PUBLISH})
#: Commands that can be handled while earlier requests wait for the disk.
_PIPELINED: Final = frozenset({Command.PUBLISH, Command.TXN_PUBLISH, Command.APPEND_STREAM})
#: Responses of this size in bytes or more are compressed in a thread, and sent without joining
#: their parts.
_LARGE_RESPONSE_BYTES: Final = 1 << 16


class EncodedResponse(NamedTuple):
    """A response that is ready to be sent. ``pieces`` are its header and its payload."""

    pieces: tuple[bytes, bytes | memoryview]


class _PendingRequest:
    """A request in the connection's queue, with its response once that is ready.

    ``task`` runs an asynchronous handler. ``awaits_disk`` is true once the handler has finished,
    and only the fsync is outstanding.
    """

    __slots__ = (
        "admitted_bytes",
        "awaits_disk",
        "request",
        "response",
        "started",
        "task",
        "timed_out",
    )

    def __init__(self, request: Request, started: float, admitted_bytes: int) -> None:
        self.request = request
        self.started = started
        self.admitted_bytes = admitted_bytes
        self.response: Response | EncodedResponse | None = None
        self.awaits_disk = False
        self.task: asyncio.Task[Any] | None = None
        self.timed_out = False


class Connection(asyncio.BufferedProtocol):
    """A client connection. It is also the ``StreamOutput`` through which a stream sends records.

    :meth:`_process_input` drives it. That method handles requests until something makes it wait:
    missing bytes, an earlier request, the memory limit, or a client that does not read. Whatever
    ends such a wait calls it again. A request without an immediate response joins
    ``_pending_requests``, and :meth:`_flush` sends the finished responses from the front of that
    queue.
    """

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._loop = clients.loop
        self._wire = ServerConnection()
        self._input_buffer = self._wire.receiver
        self.session = Session("")
        self._transport: asyncio.Transport | None = None
        self._pending_requests: deque[_PendingRequest] = deque()
        #: The large request that is arriving or waiting for admission. It schedules
        #: :meth:`_process_input` when the memory for which it waits is free.
        self._large_request: LargeRequest | None = None
        #: A small request that has to wait for earlier requests.
        self._deferred_request: Request | None = None
        #: True if the buffer for the payload of ``_large_request`` is allocated.
        self._payload_allocated = False
        #: All bytes that were received, and all bytes that were passed to the transport.
        self._bytes_in = self._bytes_out = 0
        self._slow_sender_detector = SlowClientDetector()
        self._slow_reader_detector = SlowClientDetector()
        #: When the last response was sent.
        self._last_active = self._loop.time()
        #: When :meth:`check_timeouts` last found no partly received frame.
        self._last_between_frames = self._last_active
        #: False while reading from the socket is paused.
        self._reading = True
        self._eof_received = False
        #: True if no more requests will be handled.
        self._closing = False
        #: Prevents :meth:`_process_input` from being re-entered.
        self._processing_input = False
        self._decompressing = False
        #: ``None`` while the transport has no unsent data.
        self._write_paused_since: float | None = None
        #: This connection's share of the broker's memory budget for responses.
        self._unsent_bytes = 0
        #: The future on which a stream waits until the transport has sent everything.
        self._drained: asyncio.Future[None] | None = None
        self._stream_task: asyncio.Task[None] | None = None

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
        buffer = self._input_buffer.get_buffer()
        large_request = self._large_request
        if large_request is not None and not large_request.has_memory_for_rest:
            # No memory is free, but asyncio forbids an empty buffer. Take one byte, then pause.
            return buffer[:1]
        return buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Called when the transport has received bytes."""
        self._input_buffer.buffer_updated(nbytes)
        self._bytes_in += nbytes
        self._process_input()

    def eof_received(self) -> bool:
        """Called when the client has closed its side.

        Returning True keeps our side open, for the responses that the client still expects.
        """
        self._eof_received = True
        if self._stream_task is not None:
            return False
        self.session.mark_input_closed()
        self._process_input()
        return self._transport is not None

    def connection_lost(self, exc: Exception | None) -> None:
        """Called when the client has disconnected.

        Records that the broker has already accepted are still written.
        """
        self._transport = None
        self._closing = True
        self.session.mark_input_closed()
        if exc is not None and self._unsent_bytes:
            self._clients.counters.write_failures["error"] += 1
        self._release_response_memory()
        if not self._decompressing:  # otherwise, ``_decompress_request`` does this when it ends
            self._abandon_large_request()
        for pending in self._pending_requests:
            if pending.task is None or pending.awaits_disk:
                continue
            if not has_acks_0(pending.request):  # a fire-and-forget write must still happen
                pending.task.cancel()
        if self._stream_task is not None:
            self._stream_task.cancel()
        if self._drained is not None and not self._drained.done():
            self._drained.set_exception(ConnectionResetError("the client is gone"))
        self._clients.on_disconnect(self)

    def _abandon_large_request(self) -> None:
        """Release the memory of a large request whose client has disconnected."""
        if self._large_request is not None:
            self._large_request.abandon()
            self._large_request = None

    def pause_writing(self) -> None:
        """Called when the transport cannot send everything immediately."""
        self._write_paused_since = self._loop.time()

    def resume_writing(self) -> None:
        """Called when the transport has sent everything."""
        self._write_paused_since = None
        self._release_response_memory()
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        # Not at once, because a transport must not be closed inside this callback.
        self._schedule_process_input()

    def _release_response_memory(self) -> None:
        """Give the bytes of unsent responses back to the broker's memory budget for responses."""
        unsent, self._unsent_bytes = self._unsent_bytes, 0
        if unsent:
            self._clients.services.response_budget.release(unsent)

    # -- requests --------------------------------------------------------------------------

    def _process_input(self) -> None:
        """Handle as many of the received requests as possible."""
        if self._processing_input or self._decompressing or self._stream_task is not None:
            return
        self._processing_input = True
        try:
            while (
                not self._closing and self._write_paused_since is None and self._handle_next_event()
            ):
                pass
            if (
                self._large_request is not None
                and not self._closing
                and self._write_paused_since is not None
            ):
                self._update_admission_while_paused(self._large_request)
        finally:
            self._processing_input = False
        if self._closing or self._eof_received:
            self._close_if_done()
        must_pause_or_resume = self._reading != self._input_buffer.has_free_space
        if must_pause_or_resume or self._large_request is not None:
            self._update_reading()

    def _handle_next_event(self) -> bool:
        """Handle the next event. Return False if the connection has to wait first."""
        if self._deferred_request is not None:
            request, self._deferred_request = self._deferred_request, None
            return self._handle_event(request)
        if not self._input_buffer.in_frame and not self._eof_received:
            return False  # no byte of the next frame has arrived
        if self._large_request is not None and not self._receive_large_request(self._large_request):
            return False
        if self._wire.takes_long:  # a large compressed request
            self._decompressing = True
            self._loop.create_task(self._decompress_request())
            return False
        return self._handle_event(self._wire.next_event())

    async def _decompress_request(self) -> None:
        """Decompress a request in a thread. The connection reads nothing during this time."""
        event = await self._clients.services.run_in_thread(self._wire.next_event)
        self._decompressing = False
        self._handle_event(event)
        if self._transport is None:
            self._abandon_large_request()
        self._process_input()

    def _handle_event(self, event: ServerEvent | None) -> bool:
        """Handle an event. Return False if there is none, or if it has to wait."""
        if event is None:
            return False
        if isinstance(event, Request):
            if self._pending_requests and not self._can_pipeline(event.command):
                self._deferred_request = event
                self.session.mark_next_request()
                return False
            self.session.has_next_request = False
            self._begin_request(event)
        elif isinstance(event, Announced):
            self._begin_large_request(
                LargeRequest(self._clients.admission, event.header, self._schedule_process_input)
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
            self._large_request = large_request
            self._payload_allocated = False

    def _receive_large_request(self, large_request: LargeRequest) -> bool:
        """Count the received bytes of a large request. Return whether it has been admitted.

        This is called repeatedly, and gets as far as the broker's memory limit allows. It allocates
        the buffer once the whole payload would fit, counts the bytes as they arrive, and asks for
        admission when all are there. Only an admitted request is decoded and handled.
        """
        if large_request.admitted:
            return True
        if self._pending_requests and not self._can_pipeline(large_request.header.command):
            return False
        length = large_request.header.encoded_length
        if length > SMALL_BUFFER_BYTES and not self._payload_allocated:
            # Counting 0 bytes only asks whether the whole payload would fit.
            self._payload_allocated = large_request.try_count_received(0)
            if not self._payload_allocated:
                return False
            self._input_buffer.read_payload()  # allocates the buffer; unfilled pages use no memory
        received = self._received_payload_bytes(length)
        if not large_request.try_count_received(received) or received != length:
            return False
        return large_request.request_admission()

    def _received_payload_bytes(self, length: int) -> int:
        """Return how many bytes have arrived of a payload with this length."""
        free_bytes = len(self._input_buffer.get_buffer())
        if length > SMALL_BUFFER_BYTES:  # the payload has a buffer of exactly its length
            return length - free_bytes
        return min(SMALL_BUFFER_BYTES - free_bytes, length)

    def _update_admission_while_paused(self, large_request: LargeRequest) -> None:
        """Keep counting a large request while its client is not reading responses.

        Such a connection normally handles no requests. But only a limited number of requests can be
        admitted at a time, so an admitted one is handled anyway, or it would block other clients.
        """
        if large_request.admitted:
            self._handle_next_event()
        elif self._payload_allocated:
            large_request.try_count_received(
                self._received_payload_bytes(large_request.header.encoded_length)
            )

    def _schedule_process_input(self) -> None:
        self._loop.call_soon(self._process_input)

    def _can_pipeline(self, command: Command) -> bool:
        """Can a command be handled while earlier requests wait for the disk?"""
        last = self._pending_requests[-1]
        # SAVE_SNAPSHOT refers to an event that must be on disk already. So it cannot overlap with
        # earlier appends, but only with other snapshots.
        pipelined = (
            {Command.SAVE_SNAPSHOT} if last.request.command == Command.SAVE_SNAPSHOT else _PIPELINED
        )
        return (
            command in pipelined
            and last.awaits_disk
            and len(self._pending_requests) < MAX_PIPELINED
        )

    def _begin_request(self, request: Request) -> None:
        """Call the handler of a request, and send or queue its response."""
        large_request, self._large_request = self._large_request, None
        admitted_bytes = large_request.size if large_request is not None else 0
        pending = _PendingRequest(request, self._loop.time(), admitted_bytes)
        outcome = handle(self._clients.services, self.session, request)
        if large_request is not None:
            # Another request may be admitted now. The bytes of this one count until ``_finish``.
            self._clients.admission.release_slot()
        if isinstance(outcome, AfterDisk):
            self._pending_requests.append(pending)
            self._wait_for_disk(pending, outcome)
        elif isinstance(outcome, Streaming):
            self._begin_stream(pending, outcome)
        elif isinstance(outcome, Coroutine):
            self._pending_requests.append(pending)
            pending.task = self._loop.create_task(self._await_and_encode(request, outcome))
            # Close the coroutine, because the task may be cancelled before it starts.
            pending.task.add_done_callback(lambda _: outcome.close())
            pending.task.add_done_callback(partial(self._on_handler_done, pending))
        else:
            pending.response = outcome
            if self._pending_requests:
                self._pending_requests.append(pending)
            else:
                self._finish(pending)

    async def _await_and_encode(
        self, request: Request, outcome: Coroutine[Any, Any, Response | TwoFrames | AfterDisk]
    ) -> Response | AfterDisk | EncodedResponse:
        """Wait for the response of a handler. A thread compresses large responses."""
        response = await outcome
        if isinstance(response, bytes | np.ndarray):
            self._reserve_response_memory(len(response))
            return await self._encode_frame(request, response)
        if isinstance(response, TwoFrames):  # a JSON description, then a batch of records
            self._reserve_response_memory(len(response.head) + len(response.batch))
            head = await self._encode_frame(request, response.head)
            header, batch = (await self._encode_frame(request, response.batch)).pieces
            return EncodedResponse((b"".join((*head.pieces, header)), batch))
        return response

    def _reserve_response_memory(self, size: int) -> None:
        """Count a response against the memory limit, in place of its handler's reservation.

        A handler reserves memory before it reads records, and releases it when it returns. The
        response still occupies memory until the transport has sent it, so the connection takes
        over.
        """
        if self._transport is not None:
            self._clients.services.response_budget.force_reserve(size)
            self._unsent_bytes += size

    async def _encode_frame(self, request: Request, response: Payload) -> EncodedResponse:
        encode = partial(self._wire.reply, request, response)
        if self._wire.compression == Compression.NONE or len(response) < _LARGE_RESPONSE_BYTES:
            return EncodedResponse(encode())
        return EncodedResponse(await self._clients.services.run_in_thread(encode))

    def _wait_for_disk(self, pending: _PendingRequest, outcome: AfterDisk) -> None:
        pending.awaits_disk = True

        def on_durable(error: BaseException | None) -> None:
            pending.response = (
                outcome.response if error is None else outcome.make_error_reply(error)
            )
            if outcome.acks:
                result = "success" if error is None else "failure"
                self._clients.counters.publish_results[outcome.acks, result] += 1
            self._flush()

        outcome.write.when_durable(on_durable)

    def _on_handler_done(self, pending: _PendingRequest, task: asyncio.Task[Any]) -> None:
        """Turn the result of an asynchronous handler into a response, or wait for the disk."""
        if task.cancelled():
            code = "request_timeout" if pending.timed_out else "request_cancelled"
            without_effect = pending.request.command in _SAFE_TO_CANCEL
            pending.response = refusal(
                code, outcome="not_accepted" if without_effect else "unknown"
            )
        elif (error := task.exception()) is not None:
            pending.response = error_reply_for(error, pending.request.command)
        else:
            outcome = task.result()
            if isinstance(outcome, AfterDisk):
                self._wait_for_disk(pending, outcome)
                self._process_input()
                return
            pending.response = outcome
        self._flush()

    # -- responses -------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the responses that are ready, in order."""
        queue = self._pending_requests
        while queue and queue[0].response is not None:
            self._finish(queue.popleft())
        has_pending_input = (
            self._input_buffer.in_frame or self._deferred_request is not None or not self._reading
        )
        if has_pending_input or self._closing or self._eof_received:
            self._process_input()

    def _finish(self, pending: _PendingRequest) -> None:
        """Count a finished request, release its memory, and send its response."""
        response, request = pending.response, pending.request
        assert response is not None
        now = self._last_active = self._loop.time()
        error_code = ""
        if isinstance(response, ErrorReply):
            error_code = "" if is_probe_miss(request.payload, response.code) else response.code
            response = response_to_refusal(self._clients.services, self.session, request, response)
        self._clients.counters.count_command(request.command, error_code, now - pending.started)
        if pending.admitted_bytes:
            self._clients.admission.release_bytes(pending.admitted_bytes)
        if isinstance(response, EncodedResponse):
            self._write(response.pieces)
        elif response is not NO_RESPONSE and self._transport is not None:
            self._write(self._wire.reply(request, response))
        if request.command in DISCOVERY_COMMANDS:  # the peer expects a cluster, which this is not
            self._closing = True

    def _write(self, pieces: tuple[bytes, bytes | memoryview]) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        header, payload = pieces
        if len(payload) < _LARGE_RESPONSE_BYTES:
            transport.write(b"".join(pieces))
        else:
            transport.write(header)
            transport.write(payload)
        self._bytes_out += len(header) + len(payload)
        if self._unsent_bytes or self._write_paused_since is not None:
            self._recount_response_memory(transport.get_write_buffer_size())

    def _recount_response_memory(self, buffered_bytes: int) -> None:
        """After a write, count exactly the bytes that the transport still holds.

        That is usually less than was reserved. It is more if a response without a reservation, such
        as an error, could not be sent. Releasing the negative difference then adds to the total.
        """
        reserved_bytes, self._unsent_bytes = self._unsent_bytes, buffered_bytes
        self._clients.services.response_budget.release(reserved_bytes - buffered_bytes)

    # -- streams ---------------------------------------------------------------------------

    def _begin_stream(self, pending: _PendingRequest, streaming: Streaming) -> None:
        self._clients.counters.count_command(
            Command.STREAM, code="", seconds=self._loop.time() - pending.started
        )
        self._clients.admission.release_bytes(pending.admitted_bytes)
        # Keep a copy without the payload, which can be large.
        self._stream_request = Request(pending.request.request_id, Command.STREAM, b"")
        self._wire.begin_stream()
        self._stream_task = self._loop.create_task(streaming.run(self))
        self._stream_task.add_done_callback(partial(self._on_stream_done, streaming))
        self._update_reading()

    def _on_stream_done(self, streaming: Streaming, task: asyncio.Task[None]) -> None:
        streaming.release()
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ConnectionError):
            error_reply_for(error, Command.STREAM)  # only to log an unexpected error
        self.close()

    async def send(self, payload: Payload, timeout: float) -> None:
        """Send a frame of the stream and wait until the client has received it."""
        self._reserve_response_memory(len(payload))
        self._write((await self._encode_frame(self._stream_request, payload)).pieces)
        del payload  # the transport has its own copy of the unsent part
        await self._drain(timeout)

    async def end(self, control_message: bytes, timeout: float) -> None:
        """Send the last frame of the stream and close the connection."""
        self._write(self._wire.end_stream(self._stream_request, control_message))
        await self._drain(timeout)
        self.close()

    async def _drain(self, timeout: float) -> None:
        """Wait until the transport has sent everything. Abort the connection after ``timeout``."""
        if self._transport is None:
            raise ConnectionResetError("the client is gone")
        if self._write_paused_since is None:
            return
        self._drained = self._loop.create_future()
        try:
            await asyncio.wait_for(self._drained, timeout)
        except TimeoutError:
            self._clients.counters.write_failures["timeout"] += 1
            self.abort()
            raise ConnectionAbortedError("the client does not read") from None
        finally:
            self._drained = None

    # -- closing ---------------------------------------------------------------------------

    def _close_if_done(self) -> None:
        """Close the connection if no response is outstanding."""
        has_work = self._pending_requests or self._decompressing or self._stream_task is not None
        if has_work or self._transport is None:
            return
        # After EOF, the input buffer can still hold complete requests that have to wait.
        waits_to_continue = self._write_paused_since is not None or (
            self._large_request and self._large_request.is_waiting_for_broker
        )
        if self._closing or (self._eof_received and not waits_to_continue):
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
        if self._transport is None or self._eof_received:
            return
        paused = self._decompressing or (
            self._large_request is not None and self._large_request.is_reading_paused
        )
        may_read = not paused and self._input_buffer.has_free_space
        if may_read and not self._reading and not self._closing:
            self._reading = True
            self._transport.resume_reading()
        elif self._reading and not may_read:
            self._reading = False
            self._transport.pause_reading()

    def begin_shutdown(self) -> None:
        """Answer the requests in progress, then disconnect, because the broker is shutting down."""
        self.session.mark_input_closed()  # a waiting CONSUME then returns immediately
        if self._stream_task is None:
            self._closing = True
            self._close_if_done()

    @property
    def is_busy(self) -> bool:
        """Is a request still unanswered?"""
        return bool(self._pending_requests)

    def check_timeouts(self, now: float) -> None:
        """Close the connection if it exceeds a time limit. A timer calls this at intervals."""
        if self._is_too_slow(now):
            self.abort()
            return
        limits = self._clients.timeouts
        if self._write_paused_since is not None:
            if now - self._write_paused_since > limits.request and self._stream_task is None:
                self._clients.counters.write_failures["timeout"] += 1
                self.abort()
            return
        if self._stream_task is not None:
            return
        if self._pending_requests:
            self._check_request_timeouts(now)
            return
        if self._wire.state is State.NEGOTIATING:
            deadline = self._last_active + min(limits.idle, limits.request)
        elif self._input_buffer.in_frame:
            deadline = max(self._last_active, self._last_between_frames) + FRAME_TIMEOUT_SECONDS
        else:
            self._last_between_frames = now
            deadline = self._last_active + limits.idle
        if now > deadline:
            self.close()

    def _is_too_slow(self, now: float) -> bool:
        """Does the client delay others, because it occupies memory that they are waiting for?"""
        clients, large_request, transport = self._clients, self._large_request, self._transport
        # Each detector compares the memory that the client occupies with its rate of transfer.
        arriving = unsent = 0
        # Memory counts only while others wait for it, and while the delay is this client's fault.
        if (
            clients.admission.paused_readers
            and large_request is not None
            and not large_request.is_waiting_for_broker
        ):
            arriving = large_request.arriving_bytes
        if clients.services.response_budget.waiting and transport is not None:
            unsent = transport.get_write_buffer_size()
        if self._slow_sender_detector.is_slow(now, arriving, self._bytes_in):
            clients.report_slow_client(self.session.peer, "request")
        elif self._slow_reader_detector.is_slow(now, unsent, self._bytes_out - unsent):
            clients.report_slow_client(self.session.peer, "answer")
        else:
            return False
        return True

    def _check_request_timeouts(self, now: float) -> None:
        """Enforce the time limits of the oldest unfinished request."""
        limits = self._clients.timeouts
        oldest = self._pending_requests[0]
        age = now - oldest.started
        if oldest.request.command == Command.PUBLISH and limits.publish and age > limits.publish:
            # The client would mistake a late response for the response to its next request.
            self.abort()
        elif oldest.task is not None and age > limits.request and not oldest.timed_out:
            oldest.timed_out = True
            oldest.task.cancel()
