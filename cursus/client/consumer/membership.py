"""Membership of a consumer in its group: join, heartbeats, and rejoin.

Each member has a UUID and sends it with every join. So the broker recognises a member that joins
again, for example after a lost answer, and does not add a second member.

One task sends the heartbeats and another joins, because a join takes requests for each partition
and can last longer than a session.

Source: docs/spec/wire-v2.md, section 8.5; docs/spec/README.md, decisions 70, 75 and 82.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from cursus.client.client import Client
from cursus.client.errors import CursusError, Fenced, OutcomeUnknown
from cursus.client.network import responses
from cursus.client.network.requests import Shared, name_of
from cursus.client.network.responses import Assignment
from cursus.wire.arguments import format_offsets
from cursus.wire.frame import Command

log = logging.getLogger("cursus.client")

#: Called with the assigned partitions, and with True if the group is new.
Assign = Callable[[Sequence[int], bool], Awaitable[None]]
#: If a heartbeat is late by more than this time, the application has blocked the event loop.
_BLOCKED_SECONDS: Final = 2.0
_OLD_GENERATION: Final = "GEN_MISMATCH"


class Membership:
    """A group member. If an error ends the membership, ``failed`` is called with this error.

    ``check`` is called before each join. It raises an error if the consumer must not join.
    """

    def __init__(
        self,
        client: Client,
        topic: str,
        group: str,
        heartbeat: float,
        check: Callable[[], Awaitable[None]],
        assign: Assign,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._client = client
        self._given = {"topic": topic, "group": group}
        self._name = client.unique_name()
        self._heartbeat = heartbeat
        self._check = check
        self._assign = assign
        self._failed = failed
        self._shared = Shared(client)
        self._now: Assignment | None = None
        #: The member ID that the broker may have registered.
        self._member: str | None = None
        self._again = asyncio.Event()
        #: The newest assignment, for heartbeats. The consumer may not have been told of it yet.
        self._newest: Assignment | None = None
        self._joining = False
        self._tasks: list[asyncio.Task[None]] = []
        self._closing = False
        #: Callers that wait for the end of the next join.
        self._waiters: list[asyncio.Future[None]] = []

    def rename(self) -> None:
        """Take a new name before the first join, or all forked children would be one member."""
        self._name = self._client.unique_name()

    @property
    def assignment(self) -> Assignment:
        """The member ID, the generation and the partitions that the broker has assigned."""
        assert self._now is not None, "the consumer has not joined its group"
        return self._now

    async def start(self) -> None:
        """Join the group and start to send heartbeats."""
        group = await name_of(self._client, "group", self._given["group"], None)
        is_new = group not in await self._client.groups()
        self._run(self._beat())
        await self.join(is_new)
        self._run(self._stay())

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(asyncio.ensure_future(work))
        self._tasks[-1].add_done_callback(self._ended)

    def rejoin(self) -> None:
        """Join the group again in the background, to get a new assignment."""
        self._again.set()

    async def rejoined(self) -> bool:
        """Like :meth:`rejoin`, but wait for the join. Return False if the membership has ended."""
        if self._closing or any(task.done() for task in self._tasks):
            return False
        joined = asyncio.get_running_loop().create_future()
        self._waiters.append(joined)
        self.rejoin()
        await asyncio.wait([joined, *self._tasks], return_when=asyncio.FIRST_COMPLETED)
        return joined.done() and not self._closing

    async def commit(self, offsets: Mapping[int, int], timeout: float | None) -> None:
        """Commit the next offset of each given partition."""
        given = {**self._identity(self.assignment), "offsets": format_offsets(offsets)}
        await self._client.ask(Command.BATCH_COMMIT, given, timeout=timeout)

    def _identity(self, now: Assignment) -> dict[str, object]:
        return {**self._given, "member": now.member, "generation": now.generation}

    async def join(self, is_new: bool = False) -> None:
        """Join the group, or join it again. Raises a :class:`CursusError`."""
        self._joining = True
        try:
            await self._check()
            self._now = await self._register()
            await self._assign(self._now.partitions, is_new)
        finally:
            self._joining = False

    async def _register(self) -> Assignment:
        given = {**self._given, "member": self._name}
        try:
            answer = await self._client.ask(Command.JOIN_GROUP, given, shared=self._shared)
        except asyncio.CancelledError:  # the broker may still execute the request
            self._member = self._member or self._name
            raise
        self._newest = responses.assignment(answer)
        self._member = self._newest.member
        return self._newest

    async def _stay(self) -> None:
        while True:
            await self._again.wait()
            self._again.clear()
            waiting = len(self._waiters)  # for later ones, this join may bring an old generation
            try:
                await self.join()
            except CursusError as error:
                self._bear(error)
                self._again.set()
                await asyncio.sleep(self._client.backoff.wait(error))
            else:
                for _ in range(waiting):
                    self._waiters.pop(0).set_result(None)

    async def _beat(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + self._heartbeat
            await asyncio.sleep(self._heartbeat)
            late = loop.time() - due
            if late > _BLOCKED_SECONDS:
                log.warning(
                    "the event loop was blocked for %.0f s, and no heartbeat was sent; "
                    "use cursus.client.sync where records are processed without await",
                    late + self._heartbeat,
                )
            if (sent := self._newest) is None:
                continue
            try:
                await self._client.ask(Command.HEARTBEAT, self._identity(sent), shared=self._shared)
            except CursusError as error:
                if self._bear(error) and sent is self._newest:
                    await self._keep_up(error)

    async def _keep_up(self, refusal: CursusError) -> None:
        """Join again. The broker ignores heartbeats of an old generation, also during a join."""
        if self._joining and refusal.code == _OLD_GENERATION:
            try:
                await self._register()
            except CursusError as error:
                self._bear(error)
        self._again.set()

    def _bear(self, error: CursusError) -> bool:
        """Raise an error that will not pass. Return whether the group has changed."""
        self._client.counters["cursus.consumer.heartbeat.failed"] += 1
        fenced = isinstance(error, Fenced) or error.code == "group_not_found"
        if not (fenced or error.passing or isinstance(error, OutcomeUnknown)):
            raise error
        return fenced

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if not self._closing:
            for other in self._tasks:  # or a member that cannot join would keep its partitions
                other.cancel()
            ended = CursusError("the membership in the group has ended", code="membership_ended")
            self._failed(error or ended)

    def stop(self) -> list[asyncio.Task[None]]:
        """Return the tasks that join and send heartbeats, for the caller to cancel."""
        self._closing = True
        return self._tasks

    async def leave(self, deadline: float) -> None:
        """Leave the group and close the connection. Call :meth:`stop` first."""
        left = deadline - asyncio.get_running_loop().time()
        if self._member is not None and left > 0:
            given = {**self._given, "member": self._member}
            with suppress(CursusError):
                await self._client.ask(
                    Command.LEAVE_GROUP, given, timeout=left, shared=self._shared
                )
        self._member = None
        await self._shared.close()
