"""Limit the memory that requests and responses occupy, across all connections.

:class:`Admission` counts large requests, and :class:`ResponseBudget` counts unsent responses.

A large request has two stages::

    arriving   its payload counts with the bytes that have arrived, not with those it announces
    admitted   it is complete, and counts with its encoded and its decoded size until it is answered

The broker reads a payload only while all its missing bytes would fit. The request that was read
last can therefore always be completed, and requests cannot block each other for ever. A complete
request waits in a queue if it would exceed a limit. It counts towards the maximum number of
requests until its handler has checked it.

Only the arriving stage and an unsent response depend on the speed of a client. If other clients are
waiting for that memory, the broker disconnects a slow client (:class:`SlowClientDetector`).

Source: docs/spec/wire-v2.md, section 2.2; docs/spec/README.md, decision 48.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

#: Responses up to this size in bytes can use the whole limit. Larger ones can use only half of it.
SMALL_RESPONSE_BYTES: Final = 2 << 20
#: In each period, a client must transfer this share of the memory that it occupies.
_PACE_SECONDS: Final = 1.0
_PACE_SHARE: Final = 1 / 16
#: A client that occupies at most this number of bytes can be as slow as it likes.
_EXEMPT_BYTES: Final = 32 << 10


class Admission:
    """Counts large requests and their bytes, and queues those that would exceed a limit.

    A connection adds to ``arriving_bytes`` as it reads a payload, and puts itself into
    ``paused_readers`` if the rest would not fit. It then calls :meth:`admit_or_queue` when the
    payload is complete, :meth:`release_slot` when the handler has returned, and
    :meth:`release_bytes` with the response. The last two differ because a response may still have
    to wait for the disk.
    """

    def __init__(self, max_requests: int, max_bytes: int) -> None:
        self.max_requests = max_requests
        self.max_bytes = max_bytes
        #: The number of admitted requests that their handlers have not checked yet.
        self.requests = 0
        #: The bytes of admitted requests.
        self.bytes = 0
        self.arriving_bytes = 0
        #: Number of requests that were too large.
        self.rejected = 0
        #: Number of requests whose client left while they waited.
        self.abandoned = 0
        #: For each connection that must not read now, its callback and the missing bytes.
        self.paused_readers: dict[Callable[[], None], int] = {}
        #: The size and the ``on_admitted`` callback of each complete request that is queued.
        self._waiting: deque[tuple[int, Callable[[], bool]]] = deque()

    @property
    def waiting(self) -> int:
        """Number of connections that are waiting because of these limits."""
        return len(self._waiting) + len(self.paused_readers)

    def has_room_for(self, missing_bytes: int) -> bool:
        """Check whether ``missing_bytes`` more bytes of a payload fit within the limit."""
        return self.bytes + self.arriving_bytes + missing_bytes <= self.max_bytes

    def discard_arriving(self, size: int) -> None:
        """Subtract the bytes of an arriving request whose client has disconnected."""
        self.arriving_bytes -= size
        self._wake_waiters()

    def admit_or_queue(self, size: int, on_admitted: Callable[[], bool]) -> bool:
        """Admit a complete request of ``size`` bytes, or queue it and return False.

        ``on_admitted`` is called when a queued request fits. It returns False if the request has
        been abandoned meanwhile.
        """
        if not self._waiting and self._fits(size):
            self.requests += 1
            self.bytes += size
            return True
        self._waiting.append((size, on_admitted))
        return False

    def _fits(self, size: int) -> bool:
        return self.requests < self.max_requests and self.bytes + size <= self.max_bytes

    def release_slot(self) -> None:
        """Stop counting a request whose handler has checked it. Its bytes still count."""
        self.requests -= 1
        self._wake_waiters()

    def release_bytes(self, size: int) -> None:
        """Subtract the bytes of an admitted request that was answered or abandoned."""
        self.bytes -= size
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        """Admit the queued requests that now fit, and resume the paused connections that do."""
        while self._waiting:
            size, on_admitted = self._waiting[0]
            if not self._fits(size):
                break
            self._waiting.popleft()
            self.requests += 1
            self.bytes += size
            if not on_admitted():
                self.requests -= 1
                self.bytes -= size
        for resume, missing_bytes in list(self.paused_readers.items()):
            if self.has_room_for(missing_bytes):
                del self.paused_readers[resume]
                resume()


class ResponseBudget:
    """Counts the bytes of unsent responses, up to ``max_bytes``.

    Large responses get only half of the limit. The other half keeps small responses going, and
    covers the second copy that exists while a response is encoded or passed to the transport.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.bytes = 0
        #: The size that each waiter wants, by the future that is completed when it is reserved.
        self._waiting: dict[asyncio.Future[None], int] = {}

    @property
    def waiting(self) -> int:
        """Number of responses that are waiting for memory."""
        return len(self._waiting)

    def has_room_for(self, size: int) -> bool:
        """Can ``size`` bytes be reserved now?"""
        limit = self.max_bytes if size <= SMALL_RESPONSE_BYTES else self.max_bytes // 2
        return not self.bytes or self.bytes + size <= limit

    def try_reserve(self, size: int) -> bool:
        """Reserve ``size`` bytes, or return False if they are not available now."""
        if not self.has_room_for(size):
            return False
        self.bytes += size
        return True

    async def reserve(self, size: int) -> None:
        """Reserve ``size`` bytes as soon as they are available. A cancelled call reserves none."""
        if self.try_reserve(size):
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = size
        try:
            await waiter
        except asyncio.CancelledError:
            self._waiting.pop(waiter, None)
            if not waiter.cancelled():
                self.release(size)
            raise

    def force_reserve(self, size: int) -> None:
        """Count ``size`` more bytes, even if they exceed the limit."""
        self.bytes += size

    def release(self, size: int) -> None:
        """Release reserved bytes."""
        self.bytes -= size
        if self._waiting:
            # Wake the waiters only in the next iteration of the loop: a handler first releases its
            # reservation, and its connection then counts the actual response.
            next(iter(self._waiting)).get_loop().call_soon(self._wake_waiters)

    def _wake_waiters(self) -> None:
        for waiter, size in list(self._waiting.items()):
            if not waiter.cancelled() and self.try_reserve(size):
                del self._waiting[waiter]
                waiter.set_result(None)


class SlowClientDetector:
    """Detects a client that transfers too slowly for the memory that it occupies."""

    __slots__ = ("_period_start", "_transferred_at_start")

    def __init__(self) -> None:
        self._period_start: float | None = None
        self._transferred_at_start = 0

    def is_slow(self, now: float, contended_bytes: int, total_transferred: int) -> bool:
        """Take a sample, and return whether the client was too slow in the last period.

        ``contended_bytes`` is the client's memory, or 0 if no other client needs that memory.
        """
        if contended_bytes <= _EXEMPT_BYTES:
            self._period_start = None
            return False
        if self._period_start is not None:
            if now - self._period_start < _PACE_SECONDS:
                return False
            if total_transferred - self._transferred_at_start < contended_bytes * _PACE_SHARE:
                return True
        self._period_start, self._transferred_at_start = now, total_transferred
        return False
