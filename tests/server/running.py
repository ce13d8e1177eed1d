"""Test support: a broker in a thread, on a real socket and disk, and a simple blocking client."""

import asyncio
import errno
import itertools
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from support.transports import TCP, Transport

from cursus.broker.machine import Machine, this_machine
from cursus.broker.partition.partition import Partition
from cursus.broker.runtime import Runtime
from cursus.broker.storage import Storage
from cursus.server.network.socket_server import SocketServer, build_storage_settings
from cursus.server.network.tls import Certificate
from cursus.settings.load import load
from cursus.storage.disk.durable import Durable, Operation
from cursus.wire.command import CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.connection import ClientConnection, Negotiated, Reply
from cursus.wire.error_reply import ErrorReply
from cursus.wire.frame import Command, Payload
from cursus.wire.negotiation import Offer


def _ports() -> Iterator[int]:
    """Return the ports of this test process, in random order. No other worker uses them.

    They are below the ports that the system gives to outgoing connections.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    ports = range(10_000 + worker, 32_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
    return itertools.cycle(random.Random().sample(ports, len(ports)))


_PORTS = _ports()


def accepts_clients(port: int) -> bool:
    """Has the broker on this port finished its startup?

    A connection does not prove that, because the client port listens before the metrics port does.
    But the broker accepts connections last, and only then closes one that the client has ended.
    """
    try:
        with socket.create_connection(("127.0.0.1", port), 1) as probe:
            probe.shutdown(socket.SHUT_WR)
            probe.recv(1)
    except OSError:
        return False
    return True


def free_port() -> int:
    """Return a port that is not in use and that no recent call has returned."""
    while True:
        port = next(_PORTS)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def wait_for(condition: Callable[[], object], seconds: float = 60.0) -> None:
    """Wait until a condition is true."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "it did not happen"
        time.sleep(0.01)


class Controls:
    """A real disk that a test can pause or break, and a session clock that the test sets.

    Writes to files whose path contains ``broken`` fail.
    """

    def __init__(self) -> None:
        self.seconds = 0
        self.broken: str | None = None
        self.fsync_waits = threading.Event()
        self._running = threading.Event()
        self._running.set()
        real = this_machine(Durable(self._observe))
        self.machine = replace(real, ticks_ns=lambda: self.seconds * 10**9)

    def _observe(self, operation: Operation) -> None:
        if operation.kind == "write" and self.broken and self.broken in operation.path:
            raise OSError(errno.EIO, "Input/output error")
        if operation.kind == "fsync" and not self._running.is_set():
            self.fsync_waits.set()
            self._running.wait(60)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let every fsync wait until the end of the ``with`` block."""
        self._running.clear()
        try:
            yield
        finally:
            self._running.set()


class RunningBroker:
    """A broker in a thread of this process. Inside ``with`` it serves clients."""

    def __init__(
        self,
        log_dir: Path,
        machine: Machine | None = None,
        transport: Transport = TCP,
        **settings: Any,
    ) -> None:
        self.transport = transport
        self._machine = machine or this_machine()
        self.port = settings.pop("broker_port", None) or free_port()
        options = {key: str(value) for key, value in (transport.settings | settings).items()}
        options |= {"log_dir": str(log_dir), "broker_port": str(self.port)}
        options.setdefault("host", "127.0.0.1")
        options.setdefault("storage_min_free_bytes", "0")
        options.setdefault("storage_min_free_percent", "0")
        self.config = load(options).config
        self.loop = asyncio.new_event_loop()
        self.serving: SocketServer
        self.storage: Storage
        self._ready = threading.Event()
        self._stop = asyncio.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        try:
            self.loop.run_until_complete(self._serve())
        except BaseException as error:
            self._failure = error
        finally:
            self._ready.set()
            self.loop.close()

    async def _serve(self) -> None:
        settings = build_storage_settings(self.config)
        runtime = await Runtime.start(self.config.log_dir, settings, self._machine)
        assert runtime.storage is not None, runtime.diagnostics
        self.storage = runtime.storage
        self.serving = await SocketServer.open(self.config, runtime.storage, self.loop)
        context = Certificate(self.config).context
        self.serving.accept(lambda: context)
        self._ready.set()
        await self._stop.wait()
        await self.serving.close()
        await runtime.close()
        self.serving.stop_threads()

    def __enter__(self) -> Self:
        self._thread.start()
        self._ready.wait()
        if self._failure is not None:
            raise self._failure
        return self

    def __exit__(self, *_exception: object) -> None:
        self.loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def partition(self, topic: str, number: int) -> Partition:
        """A partition of the engine, which only its own loop may open."""

        async def find() -> Partition:
            return self.storage.topics.partition(topic, number)

        return asyncio.run_coroutine_threadsafe(find(), self.loop).result(60)

    def client(self, **options: Any) -> Client:
        """A new connection."""
        return Client(self.port, transport=self.transport, **options)


class RefusedError(Exception):
    """The broker has refused a request."""

    def __init__(self, reply: ErrorReply) -> None:
        super().__init__(f"{reply.code} {dict(reply.fields)}")
        self.code = reply.code
        self.fields = reply.fields
        self.reply = reply


class Client:
    """One connection on which each request waits for its response."""

    def __init__(
        self,
        port: int,
        compression: Compression = Compression.NONE,
        timeout: float = 20,
        transport: Transport = TCP,
    ) -> None:
        self.wire = ClientConnection(Offer(compressions=(compression,)))
        self.socket = transport.connect(port, timeout)
        self.socket.sendall(self.wire.open())
        assert isinstance(self.event(), Negotiated)

    def event(self) -> Any:
        """The next event; ``EOFError`` when the broker has closed the connection."""
        while (event := self.wire.next_event()) is None:
            count = self.socket.recv_into(self.wire.get_buffer())
            if not count:
                raise EOFError
            self.wire.buffer_updated(count)
        return event

    def send(self, command: Command, payload: CommandPayload | Payload) -> None:
        """Send a request without waiting."""
        self.socket.sendall(b"".join(self.wire.request(command, payload)[1]))

    def reply(self) -> bytes:
        """The payload of the next reply. Raises :class:`RefusedError`."""
        reply = self.event()
        assert isinstance(reply, Reply), reply
        if isinstance(reply.payload, ErrorReply):
            raise RefusedError(reply.payload)
        return reply.payload

    def pushed(self) -> bytes:
        """The next frame of a stream that is not a keep-alive."""
        for _ in range(15):
            if payload := self.reply():
                return payload
        raise AssertionError("the stream sends only keep-alives")

    def begin(self, command: str, **fields: object) -> None:
        """Send a command without waiting for its response."""
        texts = {name: str(value) for name, value in fields.items()}
        self.send(Command[command], CommandPayload(texts))

    def ask(self, command: str, **fields: object) -> bytes:
        """Send a command and return the payload of its response."""
        self.begin(command, **fields)
        return self.reply()

    def refusal(self, command: str, **fields: object) -> RefusedError:
        """Send a command that the broker must refuse, and return the refusal."""
        try:
            answer = self.ask(command, **fields)
        except RefusedError as error:
            return error
        raise AssertionError(f"the broker accepted {command} {fields}: {answer[:200]!r}")

    def values(self, command: str, **fields: object) -> Mapping[str, str]:
        """The values in the text of a response, by name."""
        words = self.ask(command, **fields).decode().replace("[", "").replace("]", "").split(" ")
        assert words[0] == "OK", words
        return dict(word.split("=", 1) for word in words[1:] if "=" in word)

    def close(self) -> None:
        """Close the connection."""
        self.socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
