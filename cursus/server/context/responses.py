"""The possible results of a command handler.

A handler checks its request and returns one of these results immediately::

    bytes            the response
    ErrorReply       a refusal; the handler can also raise :class:`RefusalError`
    NO_RESPONSE      no response, for a PUBLISH with acks 0
    AfterDisk        a response that is sent when the added records are on disk
    Streaming        a stream that takes over the connection
    a coroutine      a response that takes more time; it can also return ``TwoFrames``

Frequent commands therefore need neither a task nor a coroutine.
"""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, Literal, Protocol

import msgspec

from cursus.storage.disk.write_queue import DurableCallback
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.frame import Payload


class RefusalError(Exception):
    """Raised to refuse a request. ``reply`` is sent to the client."""

    def __init__(self, reply: ErrorReply) -> None:
        super().__init__(reply.code)
        self.reply = reply


def refuse(code: str, /, **fields: object) -> RefusalError:
    """Create the exception for an error code from ``cursus.wire.error_codes``."""
    return RefusalError(refusal(code, "", **fields))


class _NoResponse(Enum):
    NO_RESPONSE = auto()


NO_RESPONSE: Final = _NoResponse.NO_RESPONSE


#: The final response to a client.
type Response = Payload | ErrorReply | Literal[_NoResponse.NO_RESPONSE]


class TwoFrames(msgspec.Struct, frozen=True):
    """The response to READ_STREAM: a description, and then a batch."""

    head: bytes
    batch: Payload


class PendingWrite(Protocol):
    """Records or a transaction state that may not be on disk yet."""

    def when_durable(self, callback: DurableCallback) -> None:
        """Call ``callback(None)`` once the data is on disk, or ``callback(error)`` on failure."""


class AfterDisk(msgspec.Struct, frozen=True):
    """A response that is sent when the added records are on disk.

    If ``write`` fails, the client gets the result of ``make_error_reply`` instead. Only PUBLISH
    sets ``acks``, as the label for its metrics.
    """

    write: PendingWrite
    response: Response
    make_error_reply: Callable[[BaseException], ErrorReply]
    acks: str = ""


class StreamOutput(Protocol):
    """The interface through which a stream writes to its connection."""

    async def send(self, payload: Payload, timeout: float) -> None:
        """Send a frame and wait until the client has received it.

        Raises ``ConnectionError`` if the client has disconnected or does not read in time.
        """

    async def end(self, control_message: bytes, timeout: float) -> None:
        """Send the last frame of the stream and close the connection."""


@dataclass(frozen=True, slots=True)
class Streaming:
    """Turns the connection into a stream. ``run`` sends records until the stream ends.

    The connection calls ``release`` at the end, even if the client has left before ``run`` began.
    """

    run: Callable[[StreamOutput], Coroutine[Any, Any, None]]
    release: Callable[[], None]


type Outcome = Response | AfterDisk | Coroutine[Any, Any, Response | TwoFrames | AfterDisk]


def ok(**fields: object) -> bytes:
    """Format the response to a successful command: ``OK name=value …``."""
    parts = ["OK"]
    for name, value in fields.items():
        shown = str(value).lower() if isinstance(value, bool) else value
        parts.append(f"{name}={shown}")
    return " ".join(parts).encode("utf-8", "surrogateescape")


def describe_later_feature(feature: str) -> str:
    """Return the reason for refusing a request that needs a later upstream release."""
    return f"this broker does not support {feature}; only later releases of upstream Cursus do"
