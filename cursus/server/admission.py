"""Limits on the memory for requests and answers.

The broker admits or delays a request after reading its header, before reading its payload. If a
request would exceed a limit, it waits in a queue. Meanwhile, the broker reads nothing more from the
connection of this request. Waiting requests are admitted in order of arrival. A request counts
towards the maximum number of requests until its handler has checked it. Its bytes count until it is
answered.

Source: docs/spec/wire-v2.md, section 2.2; docs/spec/README.md, decision 48.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class Admission:
    """Counts requests and their bytes. ``most`` and ``most_bytes`` are the limits."""

    def __init__(self, most: int, most_bytes: int) -> None:
        self.most = most
        self.most_bytes = most_bytes
        self.requests = 0
        self.bytes = 0
        self.rejected = 0
        self._waiting: deque[tuple[int, Callable[[], bool]]] = deque()

    @property
    def waiting(self) -> int:
        """Number of connections that are waiting because of these limits."""
        return len(self._waiting)

    def enter(self, size: int, admitted: Callable[[], bool]) -> bool:
        """Admit a request of ``size`` bytes, or return False if it has to wait.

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
        """Subtract the bytes of a request that was answered, or that did not arrive completely."""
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


class ResponseBudget:
    """Counts the bytes of unsent answers. ``most`` is the limit."""

    def __init__(self, most: int) -> None:
        self.most = most
        self.bytes = 0
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    def take(self, size: int) -> bool:
        """Reserve ``size`` bytes, or return False if they are not available now."""
        if self.bytes and self.bytes + size > self.most:
            return False
        self.bytes += size
        return True

    async def wait_for(self, size: int) -> None:
        """Reserve ``size`` bytes as soon as they are available. A cancelled call reserves none."""
        if not self._waiting and self.take(size):
            return
        reserved = asyncio.get_running_loop().create_future()
        self._waiting.append((size, reserved))
        try:
            await reserved
        except asyncio.CancelledError:
            if not reserved.cancelled():
                self.give_back(size)
            raise

    def add(self, size: int) -> None:
        """Count ``size`` more bytes, even if they exceed the limit."""
        self.bytes += size

    def give_back(self, size: int) -> None:
        """Release bytes that :meth:`take`, :meth:`wait_for` or :meth:`add` counted."""
        self.bytes -= size
        while self._waiting:
            wanted, reserved = self._waiting[0]
            if not reserved.cancelled():
                if not self.take(wanted):
                    return
                reserved.set_result(None)
            self._waiting.popleft()
