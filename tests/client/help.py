"""A runner for asyncio tests, and a proxy and a dialler that break connections."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Self

from support.broker_process import BrokerProcess as BrokerProcess

from cursus.client.network.address import Address, dial
from cursus.client.network.connection import BrokerConnection
from cursus.wire.frame import Command


def run(main: Coroutine[Any, Any, None]) -> None:
    """Run a test; it fails when a task or an exception is left behind."""
    problems: list[str] = []

    async def run_and_check() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: problems.append(str(context)))
        await main
        await asyncio.sleep(0)
        left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        assert not left, left

    asyncio.run(run_and_check())
    assert not problems, problems


async def run_unawaited(work: Coroutine[Any, Any, Any]) -> Any:
    """Run ``work`` as a signal handler would: the caller is busy meanwhile, not waiting for it."""
    task, ended = asyncio.ensure_future(work), asyncio.Event()
    task.add_done_callback(lambda _: ended.set())
    await ended.wait()
    return task.result()


#: Gets the number of bytes that a connection has passed on in one direction, and those that come;
#: gives how many of them may pass before the connection is cut (``None``: all).
Rule = Callable[[int, int], int | None]


def everything(_passed: int, _size: int) -> int | None:
    """Nothing is cut."""
    return None


def first(count: int) -> Rule:
    """Only so many bytes pass."""
    return lambda passed, size: None if passed + size <= count else count - passed


class Proxy:
    """Passes bytes on until a rule cuts the connection, or ``stalled`` is set."""

    def __init__(self, port: int) -> None:
        self.target = port
        self.port = 0
        self.answers: Rule = everything
        self.requests: Rule = everything
        self.stalled = False
        self.connections = 0
        self._server: asyncio.Server
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        """Where clients connect."""
        return f"127.0.0.1:{self.port}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_exception: object) -> None:
        self._server.close()
        self.cut_all()
        while self._tasks:
            await asyncio.wait(self._tasks)

    def cut_all(self) -> None:
        """Break every connection."""
        for task in self._tasks:
            task.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        to_broker = None
        try:
            from_broker, to_broker = await asyncio.open_connection("127.0.0.1", self.target)
            directions = [
                asyncio.ensure_future(self._pass(reader, to_broker, self.requests)),
                asyncio.ensure_future(self._pass(from_broker, writer, self.answers)),
            ]
            try:
                await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for direction in directions:
                    direction.cancel()
                await asyncio.gather(*directions, return_exceptions=True)
        except OSError, asyncio.CancelledError:
            pass
        finally:
            for end in (writer, to_broker):
                if end is not None:
                    end.close()
            self._tasks.discard(task)

    async def _pass(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, rule: Rule
    ) -> None:
        passed = 0
        with suppress(OSError):
            while data := await reader.read(65536):
                while self.stalled:
                    await asyncio.sleep(0.01)
                allowed = rule(passed, len(data))
                writer.write(data[:allowed])
                await writer.drain()
                if allowed is not None and allowed < len(data):
                    return
                passed += len(data)


Meanwhile = Callable[[], Awaitable[object]]


class Faults:
    """Breaks a client's connection at a chosen command. Pass :meth:`dial` to the client.

    ``meanwhile`` runs before the client gets its next connection.
    """

    def __init__(self) -> None:
        self.planned: list[tuple[Command, bool, Meanwhile | None]] = []
        self._meanwhile: Meanwhile | None = None

    def lose_request(self, command: Command, meanwhile: Meanwhile | None = None) -> None:
        """The client sends the next such request, but it never arrives."""
        self.planned.append((command, False, meanwhile))

    def lose_response(self, command: Command, meanwhile: Meanwhile | None = None) -> None:
        """The broker executes the next such request, but its response never arrives."""
        self.planned.append((command, True, meanwhile))

    def _take_planned_fault(self, command: Command, executed: bool) -> bool:
        if not self.planned or self.planned[0][:2] != (command, executed):
            return False
        self._meanwhile = self.planned.pop(0)[2]
        return True

    async def dial(
        self, address: Address, make_connection: Callable[[], BrokerConnection], seconds: float
    ) -> None:
        """Connect in the usual direction, with a connection that loses what is planned."""
        meanwhile, self._meanwhile = self._meanwhile, None
        if meanwhile is not None:
            await meanwhile()

        def make_faulty_connection() -> BrokerConnection:
            connection = make_connection()
            dispatch, encode = connection._dispatch_reply, connection._wire.request

            def request(command: Command, payload: Any) -> Any:
                number, pieces = encode(command, payload)
                if not self._take_planned_fault(command, executed=False):
                    return number, pieces
                asyncio.get_running_loop().call_soon(connection.abort)
                return number, (b"", b"")

            def receive(reply: Any) -> None:
                if self._take_planned_fault(reply.command, executed=True):
                    connection.abort()
                elif connection.is_usable:
                    dispatch(reply)

            connection._dispatch_reply, connection._wire.request = receive, request
            return connection

        await dial(address, make_faulty_connection, seconds)
