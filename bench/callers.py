"""Simple clients that send prepared frames over plain sockets."""

import selectors
import socket
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Final

from cursus.wire.command import CommandPayload, encode_command
from cursus.wire.connection import ClientConnection
from cursus.wire.frame import Command, Kind, Status
from cursus.wire.frame import encode_frame as framed

#: Seconds between two rebalances.
PAUSE: Final = 0.02


class Caller:
    """One connection, which sends frames and receives the responses."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.ask(ClientConnection().open())

    def ask(self, frame: bytes) -> bytes:
        """Send a frame, and wait for the response."""
        self.send(frame)
        return self.receive()

    def send(self, frame: bytes) -> None:
        """Send a frame."""
        self.socket.sendall(frame)

    def receive(self) -> bytes:
        """Wait for the next frame."""
        data = self.socket.recv(1 << 20)
        while len(data) < 32 or len(data) < 32 + int.from_bytes(data[20:24], "big"):
            data += self.socket.recv(1 << 20)
        assert data[11] != Status.ERROR, data[32:200]
        return data


def request(command: Command, payload: bytes) -> bytes:
    """Encode a request as a frame."""
    return b"".join(framed(Kind.REQUEST, command, Status.NONE, 1, payload))


def command(name: Command, **fields: object) -> bytes:
    """Encode a command as a frame."""
    texts = {key: str(value) for key, value in fields.items()}
    return request(name, encode_command(CommandPayload(texts)))


def all_at_once(callers: Sequence[Caller], next_frame: Callable[[int], bytes], count: int) -> None:
    """Send requests on all connections until ``count`` responses have arrived."""
    selector = selectors.DefaultSelector()
    for number, caller in enumerate(callers):
        selector.register(caller.socket, selectors.EVENT_READ, number)
        caller.socket.sendall(next_frame(number))
    left = count
    while left > 0:
        for key, _ in selector.select():
            caller = callers[key.data]
            data = caller.socket.recv(1 << 16)
            assert data[11] != Status.ERROR, data[32:200]
            left -= 1
            caller.socket.sendall(next_frame(key.data))
    for caller in callers:  # receive the last response on each connection
        caller.socket.recv(1 << 16)
    selector.close()


def latencies(callers: Sequence[Caller], frame: bytes, count: int) -> list[float]:
    """Measure how many seconds each of ``count`` requests takes. Return the sorted times.

    Every connection always has one request in progress.
    """
    selector, sent, found = selectors.DefaultSelector(), dict[Caller, float](), list[float]()

    def send(caller: Caller) -> None:
        sent[caller] = time.perf_counter()
        caller.send(frame)

    for caller in callers:
        selector.register(caller.socket, selectors.EVENT_READ, caller)
        send(caller)
    while len(found) < count:
        for key, _ in selector.select():
            key.data.receive()
            found.append(time.perf_counter() - sent[key.data])
            send(key.data)
    for caller in callers:
        caller.receive()
    selector.close()
    return sorted(found[:count])


# -- clients that run in another process until it is killed ------------------------------------


def keep_publishing(port: int, frame: bytes, owner: Connection) -> None:
    """Send the same frame repeatedly from 8 connections."""
    callers = [Caller(port) for _ in range(8)]
    owner.send("ready")
    all_at_once(callers, lambda _: frame, 1 << 30)


def keep_rebalancing(port: int, topic: str, members: int, owner: Connection) -> None:
    """Let one member repeatedly leave and rejoin a group.

    Each time, the broker assigns the partitions to the members again.
    """
    group = {"topic": topic, "group": "crowd"}
    callers = [Caller(port) for _ in range(members)]
    names = [_join(caller, group, "m") for caller in callers]
    owner.send("ready")
    while True:
        callers[0].ask(command(Command.LEAVE_GROUP, **group, member=names[0]))
        names[0] = _join(callers[0], group, "m")
        joins = [command(Command.JOIN_GROUP, **group, member=name) for name in names]
        me = {**group, "generation": _words(_together(callers, joins)[0])["generation"]}
        _together(callers, [command(Command.SYNC_GROUP, **me, member=name) for name in names])
        time.sleep(PAUSE)


def _join(caller: Caller, group: dict[str, str], name: str) -> str:
    return _words(caller.ask(command(Command.JOIN_GROUP, **group, member=name)))["member"]


def _together(callers: Sequence[Caller], frames: Sequence[bytes]) -> list[bytes]:
    for caller, frame in zip(callers, frames, strict=True):
        caller.send(frame)
    return [caller.receive() for caller in callers]


def _words(answer: bytes) -> dict[str, str]:
    """Decode the fields of a response."""
    words = answer[32:].decode().split(" assignments=")[0].split()[1:]
    return dict(word.split("=", 1) for word in words)
