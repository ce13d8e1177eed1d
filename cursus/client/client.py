"""A client for one broker. It manages topics and groups, and opens connections for consumers.

::

    async with Client("localhost:9000") as client:
        await client.create_topic("bills", partitions=3)
        async with Producer(client) as producer:
            receipt = await producer.send("bills", b"42 EUR", key=b"customer-7")
        async with Consumer(client, "bills", group="mail") as bills:
            async for bill in bills:
                print(bill.partition, bill.offset, bill.value)

If the connection is lost, the client reconnects and repeats the request if that is safe. The delay
between attempts grows. When ``timeout`` has passed, the call raises the last error.
"""

from __future__ import annotations

import asyncio
import ssl
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from random import Random, SystemRandom
from types import TracebackType
from typing import Final, Protocol, Self, runtime_checkable

from cursus.client.errors import CursusError, NotFound, OutcomeUnknown
from cursus.client.loop_affinity import Move, Owner, keep_for_parent
from cursus.client.network import responses
from cursus.client.network.address import Address, Dial, connect, dial, parse_address
from cursus.client.network.backoff import Backoff
from cursus.client.network.connection import READS, Link
from cursus.client.network.requests import Attempts, closed, name_of
from cursus.client.network.requests import Part as Part
from cursus.client.network.requests import Shared as Shared
from cursus.client.network.requests import sendable as sendable
from cursus.client.network.responses import (
    Deleted,
    Description,
    GroupStatus,
    PartitionOffsets,
    TopicDefinition,
    TransactionStatus,
    Truncated,
)
from cursus.client.transaction import Source, Transaction
from cursus.wire.compression import Compression
from cursus.wire.frame import Command
from cursus.wire.tls import client_context

#: Commands that can safely be sent twice.
REPEATABLE: Final = READS | {
    Command.CREATE,
    Command.ALTER_TOPIC_CONFIG,
    Command.REGISTER_GROUP,
    Command.JOIN_GROUP,
    Command.COMMIT_OFFSET,
    Command.BATCH_COMMIT,
    Command.SAVE_SNAPSHOT,
}


@runtime_checkable
class _Reader(Protocol):
    def let_go(self, *, failed: bool) -> None: ...


class Client:
    """A client of one broker. Use it with ``async with``, or call :meth:`close`.

    ``address`` is ``host`` or ``host:port``. ``tls`` is an SSL context, or True to use TLS with the
    certificate authorities of the system. ``timeout`` is in seconds and applies to each call that
    does not set its own. A consumer raises an error if the broker is unreachable for
    ``reconnect_timeout`` seconds. Producers and consumers look for new partitions every
    ``refresh`` seconds. Simulations pass ``dial`` and ``random`` to control the connections, the
    generated names and the delays.

    The client belongs to one event loop at a time (:mod:`cursus.client.loop_affinity`).
    """

    def __init__(
        self,
        address: str = "localhost:9000",
        *,
        tls: bool | ssl.SSLContext = False,
        principal: str = "",
        token: str = "",
        compression: str = "none",
        timeout: float = 30.0,
        reconnect_timeout: float = 300.0,
        refresh: float = 20.0,
        dial: Dial = dial,
        random: Random | None = None,
    ) -> None:
        if not refresh > 0:
            raise ValueError(f"refresh must be more than 0 seconds, not {refresh}")
        host, port = parse_address(address)
        context = client_context() if tls is True else tls or None
        method = Compression[compression.upper()]
        self.address = Address(host, port, context, principal, token, method)
        self.timeout = timeout
        self.reconnect_timeout = reconnect_timeout
        self.refresh = refresh
        self.random = random or SystemRandom()
        #: Counters for metrics. Their names are the same as in the official client.
        self.counters: Counter[str] = Counter()
        self.backoff = Backoff(_now, random=self.random)
        #: Connections that no transaction is using.
        self.spare: list[Shared] = []
        self._dial = dial
        #: The connection for all requests that need none of their own.
        self.shared = Shared(self)
        self._links: set[Link] = set()
        self._parts: dict[Part, None] = {}
        #: Has :meth:`close` begun?
        self.closing = False
        self._closed = False
        self._owner = Owner("client", self._uses_loop, self._move_in, forked=self._sever_links)

    def _uses_loop(self) -> bool:
        loop = self._owner.loop
        return bool(self._links) or (loop is not None and loop.is_running() and not self._closed)

    def _sever_links(self) -> None:
        for link in self._links:
            keep_for_parent(link._transport)
            link.sever()

    def _move_in(self, move: Move) -> None:
        if move.new_process and not isinstance(self.random, SystemRandom):
            self.random = SystemRandom()  # or all children would choose the same names
        while self._links:
            link = self._links.pop()
            if not move.new_process:
                link.sever()
            if move.new_loop:
                link.drop()
            else:
                link.abort()

    async def __aenter__(self) -> Self:
        """Connect, so that a wrong address raises an error immediately."""
        self._owner.enter()
        self._closed = self.closing = False
        try:
            await self.ask(Command.HELP, {})
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        # close() cannot see that a bare ``raise`` has ended the block.
        if error is not None and self._owner.enter_to_close():
            for part in list(self._parts):
                if isinstance(part, _Reader):
                    part.let_go(failed=True)
        await self.close()

    async def close(self) -> None:
        """Close all connections, and the producers, consumers and transactions that are open."""
        if not self._owner.enter_to_close():
            return
        self.closing = True
        async with AsyncExitStack() as stack:
            # The parts may need a new connection for their last records and offsets.
            stack.push_async_callback(self._disconnect)
            for part in list(self._parts):  # another thread may add one
                stack.push_async_callback(part.close)

    async def _disconnect(self) -> None:
        self._closed = True
        for shared in (self.shared, *self.spare):
            await shared.close()
        for link in list(self._links):
            await link.close()

    def unique_name(self) -> str:
        """Return a new UUID."""
        return str(uuid.UUID(int=self.random.getrandbits(128), version=4))

    # -- connections -----------------------------------------------------------------------

    async def connect(self, deadline: float) -> Link:
        """Open a separate connection. :meth:`close` also closes this connection."""
        self._owner.enter()
        if self._closed:
            raise closed()
        link = await connect(self.address, deadline, self._dial)
        self._links.add(link)
        link.closed.add_done_callback(lambda _: self._links.discard(link))
        if self._closed:
            link.abort()
        return link

    def join(self, part: Part) -> None:
        """Register a producer or consumer, so that :meth:`close` also closes it."""
        self._parts[part] = None

    def leave(self, part: Part) -> None:
        """Remove a producer or consumer that is already closed."""
        self._parts.pop(part, None)

    async def ask(
        self,
        command: Command,
        fields: Mapping[str, object],
        *,
        timeout: float | None = None,
        shared: Shared | None = None,
    ) -> bytes:
        """Send a command and return its answer. Repeat the command if that is safe.

        Raises a :class:`CursusError`.
        """
        self._owner.enter()
        payload = sendable(command, fields)
        attempts = Attempts(self, timeout)
        while True:
            try:
                return await (shared or self.shared).ask(command, payload, attempts.deadline)
            except CursusError as error:
                if isinstance(error, OutcomeUnknown) and command not in REPEATABLE:
                    raise
                if await attempts.again(error):
                    continue
                if attempts.lost is not None and error.passing and command not in READS:
                    raise attempts.lost from error
                raise

    # -- topics ----------------------------------------------------------------------------

    async def create_topic(
        self,
        topic: str,
        partitions: int | None = None,
        *,
        cleanup_policy: str | None = None,
        retention_hours: int | None = None,
        retention_bytes: int | None = None,
        idempotent: bool | None = None,
        event_sourcing: bool | None = None,
        partitioner: str | None = None,
        auth_policy: str | None = None,
        read_acl: Sequence[str] | None = None,
        write_acl: Sequence[str] | None = None,
        replication_factor: int | None = None,
        min_in_sync_replicas: int | None = None,
        timeout: float | None = None,
    ) -> TopicDefinition:
        """Create a topic, or change the given options of an existing topic."""
        given = {
            "topic": topic,
            "partitions": partitions,
            "replication_factor": replication_factor,
            "idempotent": idempotent,
            "event_sourcing": event_sourcing,
            "min_in_sync_replicas": min_in_sync_replicas,
            "cleanup_policy": cleanup_policy,
            "retention_hours": retention_hours,
            "retention_bytes": retention_bytes,
            "partitioner": partitioner,
            "auth_policy": auth_policy,
            "read_acl": read_acl,
            "write_acl": write_acl,
        }
        return responses.definition(await self.ask(Command.CREATE, given, timeout=timeout))

    async def delete_topic(
        self, topic: str, *, missing_ok: bool = False, timeout: float | None = None
    ) -> Deleted:
        """Delete a topic, its records and the groups that read it."""
        given = {"topic": topic, "if_exists": missing_ok}
        answer = await self.ask(Command.DELETE, given, timeout=timeout)
        return responses.converted(responses.fields(answer), Deleted)

    async def truncate_topic(
        self, topic: str, expected_revision: int, *, timeout: float | None = None
    ) -> Truncated:
        """Remove all records of a topic."""
        given = {"topic": topic, "expected_revision": expected_revision}
        answer = await self.ask(Command.TRUNCATE, given, timeout=timeout)
        return responses.converted(responses.fields(answer), Truncated)

    async def topics(self, *, timeout: float | None = None) -> tuple[str, ...]:
        """Return the names of all topics that the principal may read."""
        answer = await self.ask(Command.LIST, {}, timeout=timeout)
        return responses.names(responses.fields(answer).get("topics", ""))

    async def topic(self, topic: str, *, timeout: float | None = None) -> TopicDefinition:
        """Return the definition of a topic. Raises :class:`NotFound`."""
        return responses.definition(
            await self.ask(Command.METADATA, {"topic": topic}, timeout=timeout)
        )

    async def describe(self, topic: str, *, timeout: float | None = None) -> Description:
        """Return all settings of a topic, and the ends of its partitions.

        This also works if the topic's policy does not allow the principal to read its records.
        """
        answer = await self.ask(Command.DESCRIBE, {"topic": topic}, timeout=timeout)
        return responses.document(answer, Description)

    async def offsets(self, topic: str, *, timeout: float | None = None) -> list[PartitionOffsets]:
        """Return the offsets of each partition of a topic."""
        answer = await self.ask(Command.LIST_OFFSETS, {"topic": topic}, timeout=timeout)
        return responses.offsets(answer)

    # -- groups ----------------------------------------------------------------------------

    async def register_group(
        self,
        group: str,
        topic: str,
        *,
        partition_count: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Create a consumer group on a topic, or on a pattern with ``partition_count``."""
        given = {"topic": topic, "group": group, "partition_count": partition_count}
        await self.ask(Command.REGISTER_GROUP, given, timeout=timeout)

    async def groups(self, *, timeout: float | None = None) -> tuple[str, ...]:
        """Return the names of all consumer groups."""
        answer = await self.ask(Command.LIST_GROUPS, {}, timeout=timeout)
        return responses.names(responses.fields(answer).get("groups", ""))

    async def group(self, group: str, *, timeout: float | None = None) -> GroupStatus:
        """Return the status of a consumer group. Raises :class:`NotFound`."""
        group = await name_of(self, "group", group, timeout)
        if group not in await self.groups(timeout=timeout):
            text = f"there is no group {group}"
            raise NotFound(text, code="group_not_found", host=str(self.address))
        return responses.group_status(
            await self.ask(Command.GROUP_STATUS, {"group": group}, timeout=timeout)
        )

    async def committed(
        self, group: str, topic: str, partition: int, *, timeout: float | None = None
    ) -> int:
        """Return the committed offset of a group, or 0 if the group has never committed."""
        given = {"topic": topic, "partition": partition, "group": group}
        answer = await self.ask(Command.FETCH_OFFSET, given, timeout=timeout)
        return int(responses.fields(answer)["offset"])

    # -- transactions ----------------------------------------------------------------------

    def transaction(self, transactional_id: str, *, consumer: Source | None = None) -> Transaction:
        """Return a transaction for ``async with``. See :class:`Transaction`."""
        return Transaction(self, transactional_id, consumer=consumer)

    async def transaction_status(
        self, transactional_id: str, *, timeout: float | None = None
    ) -> TransactionStatus:
        """Return the state of the latest transaction of an ID. Raises :class:`NotFound`."""
        given = {"transactional_id": transactional_id}
        answer = await self.ask(Command.TXN_STATUS, given, timeout=timeout)
        return responses.converted(responses.fields(answer), TransactionStatus)

    async def fence(self, transactional_id: str, *, timeout: float | None = None) -> None:
        """Abort the open transaction of an ID, if there is one, and fence its producer.

        If the broker has already decided to commit the transaction, wait for the commit.
        """
        transaction = self.transaction(transactional_id)
        try:
            await transaction.initialise(timeout=timeout)
        finally:
            await transaction.close()


def _now() -> float:
    return asyncio.get_running_loop().time()
