"""A consumer reads the records of a topic, alone or as a member of a group.

::

    fetching: one task per partition  ->  readings  ->  cursor  ->  async for, get, get_many
    membership: joins, heartbeats, assignments  ->  list of partitions to read

The membership has its own connection, so a heartbeat never waits for a fetch.

After a restart of the broker, a consumer continues at the next offset. It stops when it is closed
or when an error occurs. With ``until="end"``, it also stops at the end of the log.

Source: docs/spec/wire-v2.md, sections 8.4 and 8.5; docs/spec/README.md, decisions 70 and 82.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from sys import exception
from types import CoroutineType, TracebackType
from typing import Any, Final, Literal, NamedTuple, Self

from cursus.client import introspection
from cursus.client.batches import Record
from cursus.client.client import Client
from cursus.client.consumer.cursor import Cursor, Page, check_max_records
from cursus.client.consumer.fetcher import Fetcher, Reset
from cursus.client.consumer.membership import Membership
from cursus.client.consumer.partition_state import Reading
from cursus.client.consumer.warnings import beyond_the_end, unread_partitions
from cursus.client.errors import (
    BrokerFailed,
    ClientClosed,
    CommitFenced,
    CursusError,
    Fenced,
    NotAccepted,
    NotFound,
    OutcomeUnknown,
    TransactionAborted,
)
from cursus.client.loop_affinity import Move, Owner, cancel
from cursus.client.network.requests import overlapped
from cursus.client.network.responses import Assignment, PartitionOffsets
from cursus.client.transaction import Progress

log = logging.getLogger("cursus.client")

Start = Literal["earliest", "latest"]
#: Time limits for closing a consumer, which includes the last commit and leaving the group.
#: The first limit is for a normal close. The second limit is for a close after Ctrl-C or a
#: cancellation.
CLOSE_SECONDS: Final = 5.0
_INTERRUPTED_SECONDS: Final = 2.0
#: Maximum number of offsets in one commit.
_MOST_PAIRS: Final = 1024
#: How often a commit joins a group that keeps changing.
_MOST_JOINS: Final = 5


class PartitionStatus(NamedTuple):
    """The progress of a consumer in one partition.

    ``silence`` is the number of seconds since the last answer from the broker.
    """

    position: int
    committed: int
    silence: float


def ended() -> ClientClosed:
    """Return the error of ``get()`` after the last record."""
    return ClientClosed("there are no more records", code="consumer_ended")


def _first(found: PartitionOffsets, start: Start | int | Mapping[int, int]) -> int:
    """Return the first offset to read in a partition, for a consumer without a group."""
    if isinstance(start, Mapping):
        start = start.get(found.partition, "earliest")
    if isinstance(start, int):
        return start
    return found.latest if start == "latest" else found.earliest


class Consumer:
    """Reads a topic. Use it with ``async with``, or call :meth:`start` and :meth:`close`.

    With a ``group``, the consumer shares the partitions with the other members, and continues at
    the committed offsets. Without a group, it reads ``partitions`` (default: all), and the broker
    stores no offsets for it. It begins at ``start``, which is ``"earliest"``, ``"latest"``, an
    offset for all partitions, or a mapping from partitions to offsets. If the consumer creates its
    group, the group begins at ``"earliest"`` or ``"latest"``, and commits that position at once.

    ``commit`` is the interval in seconds at which the consumer commits the offsets of processed
    records. With ``None``, the application must call :meth:`commit`. A record counts as processed
    when the application requests the next record, commits, or closes the consumer after the work
    on it has ended well (:mod:`cursus.client.consumer.commit_on_close`). If the next records no
    longer exist, ``reset`` determines where the consumer continues. With ``push``, the broker sends
    records as they arrive, and the consumer does not poll.
    """

    def __init__(
        self,
        client: Client,
        topic: str,
        *,
        group: str | None = None,
        partitions: Iterable[int] | None = None,
        start: Start | int | Mapping[int, int] = "earliest",
        until: Literal["end"] | None = None,
        reset: Reset = "earliest",
        committed_only: bool = True,
        push: bool = False,
        commit: float | None = 5.0,
        heartbeat: float = 3.0,
        on_rebalance: Callable[[Sequence[int], Sequence[int]], object] | None = None,
    ) -> None:
        if group is not None and partitions is not None:
            raise ValueError("a member of a group gets its partitions from the broker")
        if group is not None and start not in ("earliest", "latest"):
            log.warning("group %s begins at its committed offsets, not at %r", group, start)
        if push and until is not None:
            raise ValueError("a stream of the broker has no end; read until the end without push")
        self.client = client
        self.topic = topic
        self.group = group
        self._partitions = None if partitions is None else tuple(partitions)
        self._start = start
        self._reset_policy = reset
        #: False for the classes of cursus-client, where ``reset`` says where a new group begins.
        self.has_start = True
        #: The first offsets of a group that this consumer has created, until they are committed.
        self._firsts: dict[int, int] = {}
        self._until_end = until == "end"
        self._commit_every = commit if group is not None else None
        self._on_rebalance = on_rebalance
        self._membership = (
            Membership(client, topic, group, heartbeat, self._check_logs, self._assign, self._fail)
            if group is not None
            else None
        )
        self._readings: dict[int, Reading] = {}
        self._fetchers: dict[int, asyncio.Task[None]] = {}
        #: For the classes that wrap this one; see :meth:`ready`.
        self.cursor = Cursor(None if self._commit_every is None else f"group {group} of {topic}")
        #: Does a wrapping class tell the cursor who closes?
        self.wrapped = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._news = asyncio.Event()
        self._fetcher = Fetcher(
            client,
            topic,
            committed_only=committed_only,
            push=push,
            reset=reset,
            told=self._news.set,
        )
        self._wanted = asyncio.Event()
        self._error: BaseException | None = None
        #: The tasks that commit offsets and look for new partitions.
        self._tasks: list[asyncio.Task[None]] = []
        #: The number of partitions that the topic had at the last look.
        self._count = 0
        #: The number of these partitions that the group reads.
        self._group_count = 0
        self._started = self._closed = False
        self._closing = asyncio.Lock()
        #: The offsets that a close has tried to commit in vain.
        self._given_up: dict[int, int] = {}
        #: Has the application received uncommitted records of a partition that is now revoked?
        self._overtaken = False
        self._owner = Owner(
            "consumer", self._uses_loop, self._move_in, client=client._owner, stays=True
        )

    # -- life ------------------------------------------------------------------------------

    def _uses_loop(self) -> bool:
        # A forked child that completes a close would make its parent leave the group.
        return self._started and (self._owner.is_inherited or not self._closed)

    def _move_in(self, move: Move) -> None:
        if move.new_loop and self._started:  # only to close
            self._loop, self._closing = self._owner.loop, asyncio.Lock()
            self._news = asyncio.Event()
        if move.new_process and not self._started and self._membership is not None:
            self._membership.rename()

    @property
    def _topic_name(self) -> str:
        """The name at the broker, for messages. It differs from the text of an enum member."""
        return self.client.shared.name("topic", self.topic)

    @property
    def _group_name(self) -> str | None:
        return self.group and self.client.shared.name("group", self.group)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._owner.enter_to_close():
            return
        await self.await_askers()
        self.let_go(failed=error is not None)
        interrupted = error is not None and not isinstance(error, Exception)
        await self._shut_down(_INTERRUPTED_SECONDS if interrupted else CLOSE_SECONDS)

    async def start(self) -> None:
        """Join the group, or get the list of partitions. Raises a :class:`CursusError`."""
        self._owner.enter()
        if self._started or self._closed:
            return
        self._started = True
        self._loop = asyncio.get_running_loop()
        self.client.join(self)
        try:
            if self._membership is not None:
                await self._membership.start()
                if self._commit_every is not None:
                    self._tasks.append(self._task(self._commit_often(self._commit_every)))
            else:
                await self._read_alone(self._partitions, self._start)
            definition = await self.client.topic(self.topic)
            self._fetcher.continuity.epoch = definition.lifecycle_epoch
            if self._partitions is None and not self._closed:
                self._tasks.append(self._task(self._watch_partitions()))
                await self._grown_to(definition.partitions)
        except BaseException:
            await self._shut_down(_INTERRUPTED_SECONDS)
            raise
        if self._closed:  # by another task, which could not yet undo all of this
            await self._shut_down(CLOSE_SECONDS)

    async def close(self, timeout: float = CLOSE_SECONDS) -> Mapping[int, int]:
        """Commit the processed records, leave the group and close the connections.

        Waits for a close that has already begun. Returns the processed offsets that could not be
        committed in time, by partition.
        """
        if not self._owner.enter_to_close():
            return {}
        await self.await_askers()
        self.let_go(failed=self.cursor.has_new_exception())
        try:
            return await self._shut_down(timeout)
        finally:
            if self.client.closing:  # so the reader cannot commit later
                self.cursor.custody.warn()

    async def await_askers(self) -> None:
        """Stop delivering, and give a thread time to begin its wait for this close."""
        if not self._owner.enter_to_close():
            return
        self._closed = True
        self._stop_delivering()
        if self.cursor.unfinished and not self.wrapped:
            await self.cursor.custody.await_askers(introspection.current())

    def let_go(self, *, failed: bool) -> None:
        """Decide about the records in hand, because the running task is about to close."""
        if not (self.wrapped or self._owner.is_inherited):
            self.cursor.closed_by(introspection.current(), failed=failed, blocks=False)

    async def _shut_down(self, timeout: float) -> Mapping[int, int]:
        """Do what is left of closing.

        Every step can be repeated. So a later call completes a cancelled one, and commits a record
        that the reader has finished after another task closed the consumer.
        """
        self._closed = True
        self._stop_delivering()
        membership = self._membership
        tasks = [*self._fetchers.values(), *self._tasks, *(membership.stop() if membership else ())]
        async with self._closing:
            deadline = asyncio.get_running_loop().time() + timeout
            await cancel([task for task in tasks if not task.done()])
            for reading in self._readings.values():
                reading.drop()
            await self._fetcher.close()
            while (due := self._due()) and due != self._given_up:
                try:
                    if timeout:
                        async with asyncio.timeout_at(deadline):
                            await self._commit_last(due, timeout)
                except (CursusError, TimeoutError) as error:
                    log.warning(
                        "%s: offsets %s were not committed: %s", self._group_name, due, error
                    )
                self._given_up = {n: at for n, at in self._due().items() if due.get(n) == at}
            if membership is not None:
                await membership.leave(deadline)
            if not self.cursor.unfinished:  # otherwise the reader may end by closing the client
                self.client.leave(self)
        return due

    def abandon(self) -> None:
        """Do not commit the offset of the last record that the application received."""
        self.cursor.abandon()

    def _fail(self, error: BaseException) -> None:
        """Store an error. It is raised the next time the application asks for records."""
        if self._error is None:
            self._error = error
        self._stop_delivering()

    def _stop_delivering(self) -> None:
        self.cursor.reading = None
        self._news.set()

    def _task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(work)
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        """Report the error of a task, unless this consumer has cancelled it."""
        if self._closed or task not in {*self._tasks, *self._fetchers.values()}:
            if not task.cancelled():
                task.exception()
        elif task.cancelled():
            self._fail(BrokerFailed("a task of the consumer was cancelled", code="task_cancelled"))
        elif (error := task.exception()) is not None:
            self._fail(error)

    # -- which partitions ------------------------------------------------------------------

    async def _read_alone(
        self, partitions: Iterable[int] | None, start: Start | int | Mapping[int, int]
    ) -> None:
        offsets = {item.partition: item for item in await self.client.offsets(self.topic)}
        for partition in offsets if partitions is None else partitions:
            if partition not in offsets:
                text = f"{self._topic_name} has no partition {partition}"
                raise NotFound(text, code="partition_not_found", host=str(self.client.address))
            if partition not in self._readings:
                self._begin(offsets[partition], _first(offsets[partition], start))

    async def _watch_partitions(self) -> None:
        while True:
            await asyncio.sleep(self.client.refresh)
            with suppress(CursusError):  # the fetchers report a lost broker or a deleted topic
                await self._grown_to((await self.client.topic(self.topic)).partitions)

    async def _grown_to(self, count: int) -> None:
        """Read new partitions from their beginning, or warn that the group does not read them."""
        if count <= self._count:
            return
        if self.group is not None and count > len(self.assignment.partitions):
            group = await self.client.group(self.group)
            self._group_count = min(count, group.partition_count)
            if group.partition_count < count:
                log.warning("%s", unread_partitions(group, self._topic_name, count))
        elif self.group is not None:
            self._group_count = count
        elif count > len(self._readings) and not self._until_end:
            await self._read_alone(None, "earliest")
        self._count = count

    async def _check_logs(self) -> None:
        """Keep the offsets of a deleted log out of the new group that a join would create."""
        ahead = [item for item in self._readings.values() if item.fetched > item.committed]
        await overlapped(self._fetcher.continuity.check, ahead)

    async def _committed(self, partitions: Sequence[int]) -> dict[int, int]:
        assert self.group is not None
        ask = partial(self.client.committed, self.group, self.topic)
        return dict(zip(partitions, await overlapped(ask, partitions), strict=True))

    async def _assign(self, partitions: Sequence[int], is_new: bool) -> None:
        """Read the partitions that the group has assigned. ``is_new`` is True for a new group."""
        if self._closed:
            return
        revoked = [partition for partition in self._readings if partition not in partitions]
        await cancel([self._fetchers.pop(partition) for partition in revoked])
        repeated = []
        for partition in revoked:
            lost = self._readings.pop(partition)
            lost.drop()
            if lost.position > lost.committed:
                repeated.append(partition)
        if repeated:
            self._overtaken = True
            log.warning(
                "group %s of %s: partitions %s have moved to another member, which gets their "
                "uncommitted records again. This consumer can no longer commit them",
                self._group_name,
                self._topic_name,
                repeated,
            )
        gained = [partition for partition in partitions if partition not in self._readings]
        # The offsets come before the ends of the logs, or a new commit could seem beyond the end.
        commits = await self._committed(partitions)
        logs = await self.client.offsets(self.topic) if gained else []
        for partition, committed in commits.items():
            reading = self._readings.get(partition)
            if reading is None:
                # A group on a pattern can have more partitions than one of its topics.
                missing = partition >= len(logs)
                found = PartitionOffsets(partition, 0, 0, 0, 0) if missing else logs[partition]
                if is_new and not committed:
                    committed = self._firsts[partition] = self._choose_first_offset(found)
                self._begin(found, committed)
            elif committed > max(reading.position, reading.committed):
                reading.seek(committed)  # another member has read records in the meantime
        await self._commit_first_offsets(commits)
        if self._on_rebalance is not None and (revoked or gained):
            result = self._on_rebalance(revoked, gained)
            if isinstance(result, Coroutine):
                result.close()
                log.warning("on_rebalance was not run: it must be a plain function, not async def")
        self._news.set()

    def _choose_first_offset(self, found: PartitionOffsets) -> int:
        """Return the offset at which a new group begins in a partition."""
        if self.has_start:
            return found.latest if self._start == "latest" else found.earliest
        if found.earliest == 0 or self._reset_policy == "error":
            return 0
        return _first(found, self._reset_policy)

    async def _commit_first_offsets(self, commits: Mapping[int, int]) -> None:
        """Commit where a new group begins, or it would stand at offset 0 after a restart.

        If another member has joined meanwhile, the next join tries again.
        """
        self._firsts = {n: at for n, at in self._firsts.items() if commits.get(n) == 0}
        if any(self._firsts.values()):
            try:
                await self._commit(self._firsts, None)
            except CursusError as error:
                # A regression means that the application has just committed a later offset.
                if not isinstance(error, CommitFenced) and error.code != "offset_regression":
                    raise

    def _begin(self, found: PartitionOffsets, position: int) -> None:
        partition = found.partition
        if position > found.leo:
            text = beyond_the_end(
                self._topic_name, partition, position, found.latest, self._group_name
            )
            log.warning("%s", text)
        self._read(partition, position, found.latest if self._until_end else None)

    def _read(self, partition: int, position: int, end: int | None) -> None:
        reading = self._readings[partition] = Reading(partition, position, end)
        reading.last_answer = asyncio.get_running_loop().time()
        self._fetchers[partition] = self._task(self._fetcher.fetch(reading))

    # -- records ---------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    @introspection.relay
    async def __anext__(self) -> Record:
        # The same reader goes on in the same page. Calling take() and current_task() for each
        # record would make the loop a fifth slower.
        cursor = self.cursor
        reading = cursor.in_hand
        looping = cursor.looping
        if reading is cursor.reading and reading and looping is not None and looping.cr_running:
            if exception() is not None:
                cursor.custody.older.note_reader()
            for found in reading.rest:
                reading.processed = reading.position
                reading.position = found.offset + 1
                return found
        self._owner.enter()
        task = asyncio.current_task(self._loop)
        while (record := cursor.take(task or introspection.current())) is None:
            if not await self.ready():
                raise StopAsyncIteration
        if task is not None and isinstance(coroutine := task.get_coro(), CoroutineType):
            cursor.looping = coroutine
        return record

    @introspection.relay
    async def get(self, timeout: float | None = None) -> Record:
        """Return the next record.

        Raises ``TimeoutError``, or :class:`ClientClosed` if the consumer has ended.
        """
        self._owner.enter()
        reader = asyncio.current_task(self._loop) or introspection.current()
        while (record := self.cursor.take(reader)) is None:
            if not await self.ready(timeout):
                raise ended()
        return record

    async def get_many(
        self, timeout: float | None = None, *, max_records: int | None = None
    ) -> Sequence[Record]:
        """Wait for records and return those of one partition, at most ``max_records``.

        The result is empty only when the consumer has ended. Raises ``TimeoutError``.
        """
        check_max_records(max_records)
        self._owner.enter()
        reader = asyncio.current_task(self._loop) or introspection.current()
        while (records := self.cursor.take_many(reader, max_records)) is None:
            if not await self.ready(timeout):
                return ()
        return records

    async def page(self) -> Page | None:
        """Return the next records of one partition, or ``None`` if the consumer has ended."""
        self._owner.enter()
        self.cursor.go_on(reader := introspection.current())
        while await self.ready():
            page = Page(self.cursor, reader)
            if not self.cursor.custody.is_early:
                return page
        return None

    def caller(self) -> object:
        """Return the running task. Only programs written for 0.3.0 need this."""
        return None if self._loop is None else asyncio.current_task(self._loop)

    async def ready(self, timeout: float | None = None) -> bool:
        """Wait until the cursor has records, and take none. Raises ``TimeoutError``.

        Returns False if the consumer has ended.
        """
        self._owner.enter()
        if self.cursor.custody.is_early:
            await self.cursor.custody.await_heir()
        if not self._closed:
            async with asyncio.timeout(timeout):
                if await self._wait():
                    return True
        if self._closed:  # the program may end with its loop, so the close must be complete
            await self._shut_down(CLOSE_SECONDS)
        return False

    async def _wait(self) -> bool:
        if not self._started:
            raise ClientClosed("the consumer was not started", code="not_started")
        while not self._closed:
            if self._error is not None:
                raise self._error
            if self.cursor.has_records:
                return True
            if (reading := self._next_reading()) is not None:
                reading.open_page()
                self.cursor.reading = reading
                return True
            if self._readings and all(item.at_end for item in self._readings.values()):
                break
            self._news.clear()
            await self._news.wait()
        return False

    def _next_reading(self) -> Reading | None:
        """Return a partition that has records. Partitions take turns."""
        for partition, reading in self._readings.items():
            if reading.waiting:
                if len(self._readings) > 1:
                    self._readings[partition] = self._readings.pop(partition)
                return reading
        return None

    @property
    def assignment(self) -> Assignment:
        """The member ID, the generation and the partitions that the group has assigned."""
        if self._membership is None:
            raise ClientClosed("a consumer without a group has no assignment", code="no_group")
        return self._membership.assignment

    @property
    def held_by_others(self) -> tuple[int, ...]:
        """The partitions of the topic that the group has assigned to other members."""
        if not self._group_count:
            return ()
        return tuple(sorted(set(range(self._group_count)).difference(self.assignment.partitions)))

    def status(self) -> Mapping[int, PartitionStatus]:
        """Return the progress in each partition."""
        now = (self._loop or asyncio.get_running_loop()).time()
        return {
            partition: PartitionStatus(
                reading.past_markers(reading.position), reading.committed, now - reading.last_answer
            )
            for partition, reading in sorted(self._readings.items())
        }

    # -- commits ---------------------------------------------------------------------------

    async def commit(
        self, offsets: Mapping[int, int] | None = None, *, timeout: float | None = None
    ) -> None:
        """Commit ``offsets``.

        If ``offsets`` is not given, commit the offset after the last record that the application
        received from each partition.

        If the group has changed or the broker has restarted, join again, and commit the partitions
        that this member still owns. Raises :class:`CommitFenced` for the others. The consumer
        continues with its new partitions.
        """
        self._owner.enter()
        if self._membership is None:
            raise ClientClosed("a consumer without a group commits nothing", code="no_group")
        if offsets is None:
            self.cursor.finish()
            offsets = self._processed()
        if offsets:
            await self._commit_owned(offsets, self.client.timeout if timeout is None else timeout)

    async def _commit_owned(self, offsets: Mapping[int, int], timeout: float) -> None:
        assert self._membership is not None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        lost: dict[int, int] = {}
        for joins in itertools.count():
            try:
                await self._commit(offsets, deadline - loop.time())
                break
            except CommitFenced as error:
                refusal = error
            owned: dict[int, int] = {}
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    if joins < _MOST_JOINS and await self._membership.rejoined():
                        owned = await self._committed_in_own(offsets)
            lost |= {n: at for n, at in offsets.items() if n not in owned}
            offsets = {n: at for n, at in offsets.items() if n in owned and at > owned[n]}
        if lost:
            assert isinstance(refusal.__cause__, Fenced)
            raise self._fenced(lost, refusal.__cause__) from refusal.__cause__

    async def _committed_in_own(self, partitions: Iterable[int]) -> dict[int, int]:
        """Return how far any member has got in those partitions that this one still owns."""
        own = sorted(set(self.assignment.partitions).intersection(partitions))
        found = await self._committed(own)
        for partition in found.keys() & self._readings.keys():
            self._readings[partition].committed = found[partition]
        return found

    def commit_soon(self) -> None:
        """Commit the offsets of processed records in the background."""
        self._owner.call_soon(self._wanted.set)

    def stop_committing(self) -> None:
        """Commit no more offsets automatically, as with ``commit=None``."""
        self._commit_every = self.cursor.custody.name = None

    def _due(self) -> dict[int, int]:
        return {} if self._commit_every is None else self._processed()

    def _processed(self) -> dict[int, int]:
        """Return the offsets after the processed records, where they are not committed."""
        return {
            partition: offset
            for partition, reading in self._readings.items()
            if (offset := reading.past_markers(reading.processed)) > reading.committed
        }

    async def _commit(self, offsets: Mapping[int, int], timeout: float | None) -> None:
        membership = self._membership
        assert membership is not None
        pairs = sorted(offsets.items())
        for start in range(0, len(pairs), _MOST_PAIRS):
            part = dict(pairs[start : start + _MOST_PAIRS])
            counters = self.client.counters
            counters["cursus.consumer.commit.count"] += 1
            # Count this commit as failed until it succeeds.
            counters["cursus.consumer.commit.failed"] += 1
            try:
                await membership.commit(part, timeout)
                counters["cursus.consumer.commit.failed"] -= 1
            except Fenced as error:
                membership.rejoin()
                raise self._fenced(part, error) from error
            for partition, offset in part.items():
                if partition in self._readings:
                    self._readings[partition].committed = offset

    def _fenced(self, offsets: Mapping[int, int], error: Fenced) -> CommitFenced:
        text = f"offsets {offsets} of {self._topic_name} were not committed: {error.message}"
        fenced = CommitFenced(text, code=error.code, fields=error.fields, host=error.host)
        fenced.offsets = offsets
        return fenced

    async def _commit_last(self, offsets: Mapping[int, int], timeout: float) -> None:
        """Commit the last offsets before leaving the group.

        If the group has changed, join it again first. Then commit only the partitions that this
        member still owns, and in which no other member has got further.
        """
        assert self._membership is not None
        try:
            await self._commit(offsets, timeout)
        except CommitFenced:
            await self._membership.join()
            mine = await self._committed_in_own(offsets)
            await self._commit({n: at for n, at in self._due().items() if n in mine}, timeout)
            if len(mine) < len(offsets):
                raise

    async def _commit_often(self, seconds: float) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._wanted.wait()
            self._wanted.clear()
            due = self._due()
            if not due:
                continue
            try:
                await self._commit(due, None)
            except CommitFenced as error:
                log.warning(
                    "%s; joining again. A new owner reads their records again", error.message
                )
            except (NotAccepted, OutcomeUnknown) as error:
                log.warning("offsets %s were not committed, and will be later: %s", due, error)

    # -- calls from a transaction ----------------------------------------------------------

    def require_transactional(self) -> None:
        """Raise ``ValueError`` unless transactions can commit the offsets of this consumer."""
        if self._membership is None or self._commit_every is not None:
            raise ValueError("the consumer of a transaction needs a group and commit=None")

    async def progress(self) -> Progress:
        """Return the offsets after the records that the application has received.

        Raises :class:`TransactionAborted` if another transaction may contain the same records. The
        broker accepts the offsets only in the generation that was current before this check. So no
        other member can commit them between the check and the commit.
        """
        assert self.group is not None
        self._owner.enter()
        assignment = self.assignment
        ends = {item: item.past_markers(item.position) for item in self._readings.values()}
        readings = [item for item, end in ends.items() if end > item.committed]
        offsets = {item.partition: ends[item] for item in readings}
        overtaken = self._overtaken
        for reading in readings:
            committed = await self.client.committed(self.group, self.topic, reading.partition)
            overtaken |= committed != reading.committed
            reading.committed = committed
        if overtaken:
            group, topic = self._group_name, self._topic_name
            text = f"group {group} has moved on since the records of {topic} were read"
            raise TransactionAborted(text, code="group_changed", host=str(self.client.address))
        return Progress(self.topic, self.group, assignment.member, assignment.generation, offsets)

    def advance(self, progress: Progress) -> None:
        """Note that a transaction has committed these offsets."""
        for partition, offset in progress.offsets.items():
            if (reading := self._readings.get(partition)) is not None:
                reading.committed = max(reading.committed, offset)

    async def rewind(self) -> None:
        """Deliver the uncommitted records again, because their transaction did not commit."""
        if self._closed or self._owner.is_gone:
            return
        self._owner.enter()
        self._overtaken = False
        self.cursor.abandon()
        # A fetcher may have ended, or may be waiting for a later offset. So it is replaced.
        replaced = []
        for partition, task in list(self._fetchers.items()):
            reading = self._readings[partition]
            if reading.position == reading.committed:
                continue
            reading.drop()
            replaced.append(task)
            self._read(partition, reading.committed, reading.end)
            self._readings[partition].last = reading.last
        await cancel(replaced)

    def rejoin(self) -> None:
        """Get the current assignment in the background, because the broker refused the old one."""
        assert self._membership is not None
        self._owner.call_soon(self._membership.rejoin)
