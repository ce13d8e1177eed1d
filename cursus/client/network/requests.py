"""What all calls to a broker have in common: the connection, the fields and the attempts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, Protocol, TypeVar

from cursus.client.errors import (
    ClientClosed,
    ConnectionFailed,
    CursusError,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    unsendable,
)
from cursus.client.loop_affinity import Owner, cancel
from cursus.client.network.address import Address
from cursus.client.network.backoff import Backoff
from cursus.client.network.connection import Link
from cursus.client.network.enum_names import Names, has_members, is_name, text_to_send
from cursus.formats.enum_names import old_name, plain_text
from cursus.wire.arguments import command_payload
from cursus.wire.command import CommandPayload
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

#: Some brokers close a connection that has been idle for a minute. If the client sends a request at
#: that moment, it cannot find out whether the broker executed the request. So the client opens a
#: new connection if the old one has been idle for this many seconds.
_IDLE_SECONDS: Final = 45.0
_GRACE_SECONDS: Final = 0.1
#: Maximum number of overlapping calls. The time limit of each includes the wait for those before.
_OVERLAPPING: Final = 128
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


class Part(Protocol):
    """A producer, consumer or transaction. A client closes its open parts when it closes."""

    async def close(self) -> object:
        """Close the part."""


class Caller(Protocol):
    """The members of :class:`cursus.client.Client` that the modules below it use."""

    address: Address
    backoff: Backoff
    timeout: float
    #: Connections that no transaction is using.
    spare: list[Shared]
    #: The connection for all requests that need none of their own.
    shared: Shared
    _owner: Owner

    async def connect(self, deadline: float) -> Link:
        """Open a connection."""

    def join(self, part: Part) -> None:
        """Register an open part."""

    def leave(self, part: Part) -> None:
        """Remove a closed part."""


class Shared:
    """A connection that is opened on first use, and reopened if it was lost."""

    def __init__(self, client: Caller) -> None:
        self._client = client
        self._link: Link | None = None
        self._connecting: asyncio.Task[Link] | None = None
        #: Replaced connections on which calls still wait.
        self._retired: set[Link] = set()
        #: All connections of a client use the names of its general connection.
        self._names = Names()

    async def link(self, deadline: float) -> Link:
        """Return the open connection.

        Raises :class:`ConnectionFailed` or ``AuthenticationFailed``.
        """
        self._client._owner.enter()
        link = self._link
        if link is not None and link.usable:
            idle = asyncio.get_running_loop().time() - link.last_answer
            if (link.busy or idle < _IDLE_SECONDS) and not link.may_be_dead:
                return link
            self._retire(link)
        if self._connecting is None or self._connecting.get_loop() is not self._client._owner.loop:
            self._connecting = asyncio.ensure_future(self._client.connect(deadline))
            self._connecting.add_done_callback(self._connected)
        task = self._connecting
        try:
            # The connection attempt has the same deadline, and its error is more precise than a
            # timeout. So wait a little longer for that error.
            async with asyncio.timeout_at(deadline + _GRACE_SECONDS):
                return await asyncio.shield(task)
        except TimeoutError as error:
            host = str(self._client.address)
            raise ConnectionFailed("no connection in time", code="no_answer", host=host) from error
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if task.cancelled() and not (current and current.cancelling()):
                raise closed() from None
            raise

    async def ask(self, command: Command, payload: CommandPayload, deadline: float) -> bytes:
        """Send a request once, and return its answer. Raises a :class:`CursusError`."""
        if has_members(payload.fields):
            payload = await self.named(payload, deadline)
        link = await self.link(deadline)
        answer = await link.ask(command, payload, deadline)
        self._client.backoff.served()
        return answer

    async def named(self, payload: CommandPayload, deadline: float) -> CommandPayload:
        """Replace enum members with names (``enum_names``), as :meth:`ask` does."""
        if not has_members(payload.fields):
            return payload

        async def ask(command: Command, fields: Mapping[str, object]) -> bytes:
            return await self.ask(command, sendable(command, fields), deadline)

        return CommandPayload(await self._client.shared._names.choose(payload.fields, ask))

    def name(self, field: str, given: str) -> str:
        """Return the name that :meth:`named` has chosen for a topic, a group or an ID."""
        return given if type(given) is str else self._client.shared._names.recall(field, given)

    def _retire(self, link: Link) -> None:
        self._link = None
        self._retired.add(link)
        link.closed.add_done_callback(lambda _: self._retired.discard(link))
        link.retire()

    def _connected(self, task: asyncio.Task[Link]) -> None:
        self._connecting = None
        if not task.cancelled() and task.exception() is None:
            self._link = task.result()

    async def close(self) -> None:
        """Close the connection."""
        if not self._client._owner.enter_to_close():
            return
        await cancel([self._connecting])
        link, self._link = self._link, None
        for other in (link, *self._retired):
            if other is not None:
                await other.close()


class Attempts:
    """The attempts of one call, which has ``timeout`` seconds (default: those of the client).

    ``lost`` is the error of an attempt that the broker may have executed, or ``None``.
    """

    def __init__(self, client: Caller, timeout: float | None) -> None:
        self._backoff = client.backoff
        self._loop = asyncio.get_running_loop()
        self.deadline = self._loop.time() + (client.timeout if timeout is None else timeout)
        self.lost: OutcomeUnknown | None = None

    async def again(self, error: CursusError) -> bool:
        """Wait before the next attempt. Return False if another attempt cannot succeed in time."""
        if isinstance(error, OutcomeUnknown):
            self.lost = error
        elif not error.passing:
            return False
        pause = self._backoff.wait(error)
        if self._loop.time() + pause >= self.deadline:
            return False
        await asyncio.sleep(pause)
        return True

    async def repeat(self, shared: Shared, command: Command, payload: CommandPayload) -> bytes:
        """Send a request that is safe to repeat, until the broker answers or the time is over."""
        while True:
            try:
                return await shared.ask(command, payload, self.deadline)
            except CursusError as error:
                if not await self.again(error):
                    raise


async def name_of(client: Caller, field: str, name: str, timeout: float | None) -> str:
    """Return what the client sends for the name of a ``topic`` or ``group``."""
    attempts = Attempts(client, timeout)
    while True:
        try:
            named = await client.shared.named(CommandPayload({field: name}), attempts.deadline)
        except CursusError as error:
            if not await attempts.again(error):
                raise
        else:
            return named.fields[field]


async def topic_to_publish(client: Caller, topic: str, timeout: float | None) -> str:
    """Return the name under which a producer sends to a topic."""
    if old_name(topic) is None:
        return topic
    value = plain_text(topic)
    try:
        payload = sendable(Command.DESCRIBE, {"topic": value})
        await Attempts(client, timeout).repeat(client.shared, Command.DESCRIBE, payload)
    except (NotFound, InvalidRequest):
        return await name_of(client, "topic", topic, timeout)
    return value


async def overlapped(
    call: Callable[[_Item], Coroutine[Any, Any, _Result]], items: Sequence[_Item]
) -> list[_Result]:
    """Make a call for each item without a round trip for each. The first error ends all calls."""
    if len(items) == 1:
        return [await call(items[0])]
    results: list[_Result] = []
    for start in range(0, len(items), _OVERLAPPING):
        tasks = [asyncio.ensure_future(call(item)) for item in items[start : start + _OVERLAPPING]]
        try:
            results += await asyncio.gather(*tasks)
        except BaseException:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            raise
    return results


def closed() -> ClientClosed:
    """Return the error for a call to a closed client."""
    return ClientClosed("the client is closed", code="client_closed")


def sendable(command: Command, fields: Mapping[str, object]) -> CommandPayload:
    """Encode the fields of a command. Fields that are ``None`` are left out.

    A name that is an enum member stays one, for :meth:`Shared.named`. Raises
    :class:`cursus.client.errors.InvalidRequest` if a value cannot be encoded.
    """
    given = {
        name: _text(command, name, value) for name, value in fields.items() if value is not None
    }
    try:
        return command_payload(command, given)
    except WireError as error:
        raise unsendable(error) from error


def exact(value: bytes | str) -> bytes:
    """Return the bytes of a key or a value. Raises ``TypeError`` for a number or another object."""
    if isinstance(value, str):
        try:
            return value.encode("utf-8", "surrogateescape")
        except UnicodeEncodeError as error:
            raise InvalidRequest(str(error), code="invalid_field_value") from error
    try:
        return bytes(memoryview(value))
    except TypeError:
        kind = type(value).__name__
        if value is None:
            kind = 'None; Cursus has no null values, so send b"" for an empty one'
        raise TypeError(f"a key or value must be bytes or str, not {kind}") from None


def _text(command: Command, field: str, value: object) -> str:
    if type(value) is str:
        return value
    if isinstance(value, str) and old_name(value):
        text = text_to_send(field, value)
        return value if is_name(command, field) and text == value else text
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple | set | frozenset):
        return ",".join(str(plain_text(item)) for item in value)
    return str(value)
