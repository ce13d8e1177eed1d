"""In-memory connections for the simulations, which delay and split data and can break.

Both ends are on the loop of the simulation. The broker's end is a transport as asyncio has
it: it pauses the broker when the client does not read, and drops what a broken connection
still held.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

#: Bytes that the system takes before a sender has to wait.
_TAKEN = 8192


class _Direction:
    """One direction: pieces in order, each after its own delay."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, rng: random.Random, arrive: Callable[[bytes], None]
    ) -> None:
        self.held = 0
        self._loop = loop
        self._rng = rng
        self._arrive = arrive
        self._free = 0.0
        self._pieces: deque[bytes] = deque()

    def send(self, data: bytes) -> None:
        """Cut into pieces, which arrive one after the other."""
        rng = self._rng
        while data:
            size = rng.choice([len(data), len(data), rng.randint(1, len(data))])
            piece, data = data[:size], data[size:]
            self.held += len(piece)
            self._free = max(self._free, self._loop.time() + rng.expovariate(5000))
            self._pieces.append(piece)
            self._loop.call_at(self._free, self._deliver)

    def _deliver(self) -> None:
        piece = self._pieces.popleft()
        self.held -= len(piece)
        self._arrive(piece)


class SimulatedConnection(asyncio.Transport):
    """A connection; as a transport it is the broker's end.

    ``receive`` is called with what the client gets, and with ``b""`` at the end.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        protocol: asyncio.BufferedProtocol,
        receive: Callable[[bytes], None],
    ) -> None:
        super().__init__({"peername": ("client", 1)})
        self._loop = loop
        self._protocol = protocol
        self._receive = receive
        self._up = _Direction(loop, rng, self._at_broker)
        self._down = _Direction(loop, rng, self._at_client)
        self._waiting: deque[bytes] = deque()
        self._reading = True
        self._paused = False
        self._over = self._ended = self._closing = False
        protocol.connection_made(self)

    # -- the client's end ------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """The client sends something."""
        if not self._over:
            self._up.send(data)

    def cut(self) -> None:
        """Break the connection, and drop the data in flight."""
        self._end(ConnectionResetError("cut"))

    def _at_client(self, piece: bytes) -> None:
        if self._over:
            return
        self._receive(piece)
        if self._paused and not self.get_write_buffer_size():
            self._paused = False
            self._protocol.resume_writing()
        if self._closing and not self._down.held:
            self._end(None)

    # -- the broker's end ------------------------------------------------------------------

    def _at_broker(self, piece: bytes) -> None:
        self._waiting.append(piece)
        self._feed()

    def _feed(self) -> None:
        while self._waiting and self._reading and not self._over:
            piece = self._waiting.popleft()
            room = self._protocol.get_buffer(-1)
            assert len(room), "the broker reads without room"
            count = min(len(room), len(piece))
            memoryview(room)[:count] = piece[:count]
            if piece[count:]:
                self._waiting.appendleft(piece[count:])
            self._protocol.buffer_updated(count)

    def write(self, data: Any) -> None:
        """The broker sends something."""
        if self._over or self._closing:
            return
        self._down.send(bytes(data))
        if self.get_write_buffer_size() and not self._paused:
            self._paused = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Several pieces at once."""
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        """Bytes that the system did not take yet."""
        return max(self._down.held - _TAKEN, 0)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because any buffered byte pauses the broker."""

    def pause_reading(self) -> None:
        """Stop delivering data to the broker."""
        self._reading = False

    def resume_reading(self) -> None:
        """Resume delivering data to the broker."""
        self._reading = True
        self._loop.call_soon(self._feed)

    def is_closing(self) -> bool:
        """Has the broker ended it?"""
        return self._closing or self._over

    def close(self) -> None:
        """Close when everything has arrived."""
        self._closing = True
        if not self._down.held:
            self._end(None)

    def abort(self) -> None:
        """Close now."""
        self._end(None)

    def _end(self, error: Exception | None) -> None:
        if self._over or self._loop.is_closed():  # a dead coroutine that is being collected
            return
        self._over = True
        self._loop.call_soon(self._protocol.connection_lost, error)
        self._loop.call_soon(self._receive, b"")
