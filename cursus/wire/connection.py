"""A connection as a state machine that does not read from or write to a socket.

::

    NEGOTIATING --> OPEN --> STREAMING --> CLOSED        FAILED, from any state

The server and the client have the same states. The client begins with an *offer* of protocol
versions and compression methods. The server changes to OPEN when it has accepted the offer, and the
client when it has received the broker's choice. After an accepted ``STREAM``, the server ignores
all further requests, and closes the connection after the stream. Input that violates the protocol
creates one :class:`Violation` event. The connection then stays in the state FAILED, because the
start of the next frame is unknown.

The caller reads from and writes to the socket. An ``asyncio.BufferedProtocol`` does this as
follows::

    def get_buffer(self, hint): return self.wire.get_buffer()
    def buffer_updated(self, count):
        self.wire.buffer_updated(count)
        while event := self.wire.next_event(): ...
    def eof_received(self): self.wire.receive_eof(); ...

For a large request, a server gets an :class:`Announced` event before the buffer for the payload is
allocated. The server calls ``next_event`` again when it has admitted the request. If the payload
must be decompressed, the server makes this call in another thread. While
``receiver.has_free_space`` is False, the server stops reading from the socket.

Source: docs/spec/wire-v2.md, sections 1, 3, 7.1 and 9.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

import msgspec

from cursus.wire.arguments import MAX_SEPARATORS, check_separators, expects_no_response
from cursus.wire.batch import decode_head
from cursus.wire.command import CommandPayload, RequestDecoder, encode_command
from cursus.wire.compression import Compression
from cursus.wire.error_reply import ErrorReply, decode_error, encode_error, refusal
from cursus.wire.errors import WireError
from cursus.wire.frame import (
    COMMAND_POSITION,
    ENCODED_LENGTH_POSITION,
    HEADER_BYTES,
    KIND_POSITION,
    STATUS_POSITION,
    Command,
    EncodedFrame,
    Header,
    Kind,
    Payload,
    Status,
    encode_frame,
)
from cursus.wire.frame_receiver import SMALL_BUFFER_BYTES, FrameReceiver
from cursus.wire.negotiation import (
    ALL_COMPRESSIONS,
    Offer,
    decode_choice,
    decode_offer,
    encode_choice,
    encode_offer,
    select_compression,
)

#: Start of the last frame of a stream. Early builds sent this frame with the status *ok*.
STREAM_CONTROL: Final = b"STREAM_CONTROL"
#: Commands that can have more than one reply.
_SEVERAL_REPLIES: Final = frozenset({Command.READ_STREAM, Command.STREAM})


class State(Enum):
    """The state of a connection."""

    __hash__ = object.__hash__  # the default hash function of enumerations is slow

    NEGOTIATING = auto()
    OPEN = auto()
    STREAMING = auto()
    CLOSED = auto()
    FAILED = auto()


_ENDED: Final = frozenset({State.CLOSED, State.FAILED})
_DEFAULT_OFFER: Final = Offer()
#: Maximum size of the head of a batch, with the longest topic name that can be stored.
_MAX_BATCH_HEAD_BYTES: Final = 1 << 17


class Negotiated(msgspec.Struct, frozen=True):
    """The negotiation was successful. A server must send ``reply``. A client sends nothing."""

    compression: Compression
    reply: bytes = b""


class Announced(msgspec.Struct, frozen=True):
    """The header of a large request is valid. The buffer for its payload is not yet allocated."""

    header: Header


class Request(msgspec.Struct, frozen=True):
    """A request. ``payload`` is a command, or the encoded batch of a ``PUBLISH``."""

    request_id: int
    command: Command
    payload: CommandPayload | bytes


class Reply(msgspec.Struct, frozen=True):
    """A reply to a request. ``payload`` is an :class:`ErrorReply` if the status is *error*."""

    request_id: int
    command: Command
    kind: Kind
    status: Status
    payload: bytes | ErrorReply


class Violation(msgspec.Struct, frozen=True):
    """The peer has violated the protocol. Close the connection without a response."""

    error: WireError


class Ended(msgspec.Struct, frozen=True):
    """The peer has closed the connection, and all received frames were complete."""


type ServerEvent = Negotiated | Announced | Request | Violation | Ended
#: What a client's ``next_event()`` returns. It is public, for the annotations of other programs.
type ClientEvent = Negotiated | Reply | Violation | Ended


class _Connection[Event](ABC):
    """The code that the client side and the server side share.

    It handles violations and the end of the input.
    """

    def __init__(self) -> None:
        self.state = State.NEGOTIATING
        self.compression = Compression.NONE
        self.receiver = FrameReceiver()
        self.get_buffer = self.receiver.get_buffer
        self.buffer_updated = self.receiver.buffer_updated
        self.receive_eof = self.receiver.receive_eof

    def next_event(self) -> Event | Violation | Ended | None:
        """Return the next event.

        The result is ``None`` if more bytes are needed or if the connection has ended.
        """
        if self.state in _ENDED:
            return None
        receiver = self.receiver
        try:
            event = self._read_event()
            if event is not None or not receiver.at_eof:
                return event
            receiver.finish()
        except WireError as error:
            self.state = State.FAILED
            receiver.discard()
            return Violation(error.shift_position(receiver.frame_position))
        self.state = State.CLOSED
        return Ended()

    @abstractmethod
    def _read_event(self) -> Event | None:
        """Return the next event, or ``None`` if more bytes are needed."""


class ServerConnection(_Connection[Negotiated | Announced | Request]):
    """The broker's side of a connection."""

    def __init__(self, supported: Sequence[Compression] = ALL_COMPRESSIONS) -> None:
        super().__init__()
        self._supported = supported
        self._requests = RequestDecoder()
        #: Has the :class:`Announced` event for the current request been returned?
        self._announced = False

    @property
    def takes_long(self) -> bool:
        """Will ``next_event`` decompress a large request? The server then calls it in a thread."""
        return self.compression != Compression.NONE and self.receiver.payload_is_large

    def _read_event(self) -> Negotiated | Announced | Request | None:
        if self.state is State.OPEN:
            return self._next_request()
        return self._negotiate() if self.state is State.NEGOTIATING else None

    def _negotiate(self) -> Negotiated | None:
        header = self.receiver.read_header(negotiated=None)
        if header is None:
            return None
        if header.kind != Kind.NEGOTIATION_REQUEST:
            raise WireError(
                "negotiation_required", f"the first frame is a {header.kind.name}", KIND_POSITION
            )
        if header.encoded_length > SMALL_BUFFER_BYTES:  # no valid offer needs a large buffer
            raise WireError(
                "frame_too_large",
                f"an offer of {header.encoded_length} bytes",
                ENCODED_LENGTH_POSITION,
            )
        payload = self.receiver.read_payload()
        if payload is None:
            return None
        try:
            chosen = select_compression(decode_offer(payload), self._supported)
        except WireError as error:
            raise _with_frame_position(header, error) from None
        self.compression = chosen
        self.state = State.OPEN
        reply = encode_frame(
            Kind.NEGOTIATION_RESPONSE,
            Command.NEGOTIATE,
            Status.OK,
            header.request_id,
            encode_choice(chosen),
        )
        return Negotiated(chosen, b"".join(reply))

    def _next_request(self) -> Announced | Request | None:
        header = self.receiver.read_header(self.compression)
        if header is None:
            return None
        if not self._announced:
            if header.kind != Kind.REQUEST:
                raise WireError(
                    "request_kind_required", f"a client sent a {header.kind.name}", KIND_POSITION
                )
            if (
                header.encoded_length > SMALL_BUFFER_BYTES
                or header.decoded_length > SMALL_BUFFER_BYTES
            ):
                self._announced = True
                return Announced(header)
        data = self.receiver.read_payload()
        if data is None:
            return None
        self._announced = False
        try:
            payload = self._requests.decode(header.command, data)
            # A shorter payload cannot exceed the limit on whitespace characters.
            if len(data) > MAX_SEPARATORS and isinstance(payload, CommandPayload):
                check_separators(payload)
        except WireError as error:
            raise _with_frame_position(header, error) from None
        if header.command == Command.NEGOTIATE:
            raise WireError(
                "invalid_application_command", "NEGOTIATE as a request", COMMAND_POSITION
            )
        return Request(header.request_id, header.command, payload)

    def reply(self, request: Request, answer: Payload | ErrorReply) -> EncodedFrame:
        """Encode the response to a request.

        A response to ``STREAM`` that is not an error begins the stream. Encode all data frames and
        keep-alives of the stream with this method too.
        """
        kind, status = Kind.RESPONSE, Status.OK
        if isinstance(answer, ErrorReply):
            answer, status = encode_error(answer), Status.ERROR
        if request.command == Command.STREAM:
            kind = Kind.STREAM
            if status is Status.OK and self.state is State.OPEN:
                self.begin_stream()
        try:
            return encode_frame(
                kind, request.command, status, request.request_id, answer, self.compression
            )
        except WireError:
            if self.state is State.STREAMING:
                raise
            return self.reply(request, refusal("command_failed", reason="the answer is too large"))

    def begin_stream(self) -> None:
        """Use the connection for a stream only, and ignore everything that the client sends."""
        self.state = State.STREAMING
        self.receiver.discard()

    def end_stream(self, request: Request, control: bytes) -> EncodedFrame:
        """Encode the last frame of a stream.

        The caller must close the connection after sending it.
        """
        self.state = State.CLOSED
        command, request_id = request.command, request.request_id
        return encode_frame(
            Kind.STREAM, command, Status.STREAM_END, request_id, control, self.compression
        )


class ClientConnection(_Connection[Negotiated | Reply]):
    """The client's side of a connection."""

    def __init__(self, offer: Offer = _DEFAULT_OFFER) -> None:
        super().__init__()
        self._offer = offer
        #: The ID and command of each request that waits for a reply, oldest first.
        self._pending: deque[tuple[int, Command]] = deque()
        self._last_replied: tuple[int, Command] | None = None
        #: True while the payload of a reply is awaited whose header has been checked.
        self._header_checked = False
        self._last_id = 0

    def open(self) -> bytes:
        """Return the first bytes to send.

        Send nothing else before the event :class:`Negotiated`.
        """
        offer = encode_offer(self._offer)
        frame = encode_frame(Kind.NEGOTIATION_REQUEST, Command.NEGOTIATE, Status.NONE, 0, offer)
        return b"".join(frame)

    def request(
        self, command: Command, payload: CommandPayload | Payload, request_id: int | None = None
    ) -> tuple[int, EncodedFrame]:
        """Encode a request. Returns its ID and its bytes.

        ``payload`` is a command or an encoded batch. Without a ``request_id``, the ID is one above
        the last ID. Raises ``RuntimeError`` if the connection is not open, and :class:`WireError`
        for a command that cannot be encoded.
        """
        if self.state is not State.OPEN:
            raise RuntimeError(f"a connection cannot send requests when it is {self.state.name}")
        if isinstance(payload, CommandPayload):
            expects_reply = command != Command.PUBLISH or not expects_no_response(payload)
            payload = encode_command(payload)
        else:
            expects_reply = batch_is_answered(bytes(payload[:_MAX_BATCH_HEAD_BYTES]))
        self._last_id = self._last_id + 1 if request_id is None else request_id
        frame = encode_frame(
            Kind.REQUEST, command, Status.NONE, self._last_id, payload, self.compression
        )
        if expects_reply:
            self._pending.append((self._last_id, command))
        return self._last_id, frame

    def _read_event(self) -> Negotiated | Reply | None:
        return self._negotiate() if self.state is State.NEGOTIATING else self._next_reply()

    def _negotiate(self) -> Negotiated | None:
        header = self.receiver.read_header(negotiated=None)
        if header is None:
            return None
        if header.kind != Kind.NEGOTIATION_RESPONSE:
            message = f"the first frame is a {header.kind.name}"
            raise WireError("negotiation_required", message, KIND_POSITION)
        payload = self.receiver.read_payload()
        if payload is None:
            return None
        if header.status == Status.ERROR:
            raise WireError(
                "negotiation_rejected", "the broker rejected the negotiation", STATUS_POSITION
            )
        try:
            self.compression = decode_choice(payload, self._offer)
        except WireError as error:
            raise _with_frame_position(header, error) from None
        self.state = State.OPEN
        return Negotiated(self.compression)

    def _next_reply(self) -> Reply | None:
        header = self.receiver.read_header(self.compression)
        if header is None:
            return None
        if header.kind not in {Kind.RESPONSE, Kind.STREAM}:
            raise WireError(
                "response_kind_required", f"a broker sent a {header.kind.name}", KIND_POSITION
            )
        if not self._header_checked:
            self._match_request(header)
            self._header_checked = True
        data = self.receiver.read_payload()
        if data is None:
            return None
        self._header_checked = False
        payload: bytes | ErrorReply = data
        if header.status == Status.ERROR:
            try:
                payload = decode_error(data)
            except WireError as error:
                raise _with_frame_position(header, error) from None
        elif header.command == Command.STREAM:
            ends = header.status == Status.STREAM_END or data.startswith(STREAM_CONTROL)
            self.state = State.CLOSED if ends else State.STREAMING
        return Reply(header.request_id, header.command, header.kind, header.status, payload)

    def _match_request(self, header: Header) -> None:
        """Check that a reply belongs to the oldest request that is still waiting for one.

        Some commands have several replies.
        """
        request = (header.request_id, header.command)
        if request == self._last_replied and header.command in _SEVERAL_REPLIES:
            return
        if not self._pending or self._pending[0] != request:
            message = f"a reply to {header.command.name} with id {header.request_id}"
            raise WireError("unexpected_response", message, COMMAND_POSITION)
        self._pending.popleft()
        self._last_replied = request


def _with_frame_position(header: Header, error: WireError) -> WireError:
    """Convert the position of an error in a payload to a position in the frame.

    If the payload was compressed, the result is the start of the payload.
    """
    position = error.position if header.compression == Compression.NONE else 0
    return WireError(error.code, error.message, HEADER_BYTES + position)


def batch_is_answered(start: bytes) -> bool:
    """Check whether the broker responds to the batch that begins with the bytes ``start``.

    It does unless ``acks`` is 0. It always responds to a batch that cannot be decoded.
    """
    try:
        return decode_head(start)[0].acks != "0"
    except WireError:
        return True
