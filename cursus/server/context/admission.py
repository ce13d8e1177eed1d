"""Limits on the memory for requests and answers.

A large request has two stages::

    arriving   its payload counts with the bytes that have arrived, not with those it announces
    admitted   it is complete, and counts with its encoded and its decoded size until it is answered

The broker reads a payload only while all its missing bytes would fit. The request that was read
last can therefore always be completed, and requests cannot block each other for ever. A complete
request waits in a queue if it would exceed a limit. It counts towards the maximum number of
requests until its handler has checked it.

Only the arriving stage and an unsent answer depend on the speed of a client. If other clients are
waiting for that memory, the broker disconnects a slow client (:class:`Pace`).

Source: docs/spec/wire-v2.md, section 2.2; docs/spec/README.md, decision 48.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

#: Answers up to this size in bytes can use the whole limit. Larger ones can use only half of it.
SMALL_ANSWER: Final = 2 << 20
#: In each period, a client must transfer this share of the memory that it occupies.
_PACE_SECONDS: Final = 1.0
_PACE_SHARE: Final = 1 / 16
#: A client that occupies at most this number of bytes can be as slow as it likes.
_HARMLESS: Final = 32 << 10


class Admission:
    """Counts requests and their bytes. ``most`` and ``most_bytes`` are the limits."""

    def __init__(self, most: int, most_bytes: int) -> None:
        self.most = most
        self.most_bytes = most_bytes
        self.requests = 0
        #: The bytes of admitted requests, and the bytes of arriving requests.
        self.bytes = self.arriving = 0
        #: Number of requests that were too large, and of those whose client left while they waited.
        self.rejected = self.abandoned = 0
        #: For each connection that must not read now, its callback and the missing bytes.
        self.paused: dict[Callable[[], None], int] = {}
        self._waiting: deque[tuple[int, Callable[[], bool]]] = deque()

    @property
    def waiting(self) -> int:
        """Number of connections that are waiting because of these limits."""
        return len(self._waiting) + len(self.paused)

    def has_room_for(self, missing: int) -> bool:
        """Can this number of bytes arrive?"""
        return self.bytes + self.arriving + missing <= self.most_bytes

    def dropped(self, size: int) -> None:
        """Subtract the bytes of an arriving request whose client has disconnected."""
        self.arriving -= size
        self._let_in()

    def enter(self, size: int, admitted: Callable[[], bool]) -> bool:
        """Admit a complete request of ``size`` bytes, or return False if it has to wait.

        ``admitted`` is called when there is room for a waiting request. ``admitted`` returns False
        if the request no longer needs the room.
        """
        if not self._waiting and self._fits(size):
            self.requests += 1
            self.bytes += size
            return True
        self._waiting.append((size, admitted))
        return False

    def _fits(self, size: int) -> bool:
        return self.requests < self.most and self.bytes + size <= self.most_bytes

    def judged(self) -> None:
        """Stop counting a request whose handler has checked it. Its bytes still count."""
        self.requests -= 1
        self._let_in()

    def release(self, size: int) -> None:
        """Subtract the bytes of an admitted request that was answered or abandoned."""
        self.bytes -= size
        self._let_in()

    def _let_in(self) -> None:
        while self._waiting and self._fits(self._waiting[0][0]):
            size, admitted = self._waiting.popleft()
            self.requests += 1
            self.bytes += size
            if not admitted():
                self.requests -= 1
                self.bytes -= size
        for resume, missing in list(self.paused.items()):
            if self.has_room_for(missing):
                del self.paused[resume]
                resume()


class ResponseBudget:
    """Counts the bytes of unsent answers. ``most`` is the limit.

    Large answers get only half of the limit. The other half keeps small answers going, and covers
    the second copy that exists while an answer is encoded or passed to the transport.
    """

    def __init__(self, most: int) -> None:
        self.most = most
        self.bytes = 0
        self._waiting: dict[asyncio.Future[None], int] = {}

    @property
    def waiting(self) -> int:
        """Number of answers that are waiting for memory."""
        return len(self._waiting)

    def has_room_for(self, size: int) -> bool:
        """Can ``size`` bytes be reserved now?"""
        most = self.most if size <= SMALL_ANSWER else self.most // 2
        return not self.bytes or self.bytes + size <= most

    def take(self, size: int) -> bool:
        """Reserve ``size`` bytes, or return False if they are not available now."""
        if not self.has_room_for(size):
            return False
        self.bytes += size
        return True

    async def wait_for(self, size: int) -> None:
        """Reserve ``size`` bytes as soon as they are available. A cancelled call reserves none."""
        if self.take(size):
            return
        reserved = asyncio.get_running_loop().create_future()
        self._waiting[reserved] = size
        try:
            await reserved
        except asyncio.CancelledError:
            self._waiting.pop(reserved, None)
            if not reserved.cancelled():
                self.give_back(size)
            raise

    def add(self, size: int) -> None:
        """Count ``size`` more bytes, even if they exceed the limit."""
        self.bytes += size

    def give_back(self, size: int) -> None:
        """Release bytes that :meth:`take`, :meth:`wait_for` or :meth:`add` counted."""
        self.bytes -= size
        if self._waiting:
            # The next turn of the loop, because a handler first returns its reservation, and its
            # connection then counts the answer.
            next(iter(self._waiting)).get_loop().call_soon(self._let_in)

    def _let_in(self) -> None:
        for reserved, wanted in list(self._waiting.items()):
            if not reserved.cancelled() and self.take(wanted):
                del self._waiting[reserved]
                reserved.set_result(None)


class Pace:
    """Finds out whether a client is too slow for the memory that it occupies."""

    __slots__ = ("_since", "_transferred")

    def __init__(self) -> None:
        self._since: float | None = None
        self._transferred = 0

    def is_slow(self, now: float, occupied: int, transferred: int) -> bool:
        """Take a sample. ``occupied`` is 0 if no other client needs the memory.

        ``transferred`` counts all bytes of the connection.
        """
        if occupied <= _HARMLESS:
            self._since = None
            return False
        if self._since is not None:
            if now - self._since < _PACE_SECONDS:
                return False
            if transferred - self._transferred < occupied * _PACE_SHARE:
                return True
        self._since, self._transferred = now, transferred
        return False
