"""The public asyncio consumer, which reads a topic alone or as a member of a group.

The blocking consumer and the cursus-client classes wrap it. Records move through these parts::

    fetcher: one task per partition  ->  partition states  ->  cursor  ->  async for, get, get_many
    membership: joins, heartbeats, assignments  ->  list of partitions to read

A partition state buffers *pages*, each with the records of one fetch response. The cursor hands
them to the application, and tracks which records are *unprocessed*: delivered, but not yet safe to
commit.

The membership has its own connection, so a heartbeat never waits for a fetch.

After a restart of the broker, a consumer continues at the next offset. It stops when it is closed,
or after an error that no retry can solve (:mod:`cursus.client.consumer.read_errors` has the
others). With ``until="end"``, it also stops at the end of the log.

For example, the consumer has fetched offsets 0 to 99 of a partition, and the application is working
on record 41. The partition's ``fetch_offset`` is then 100, its ``position`` is 42, and
``processed`` is 41, which is what an automatic commit stores.

If the application now closes the consumer, record 41 may or may not be finished. So a close has
three steps. :meth:`Consumer.await_askers` stops the delivery, and waits until it is known who has
asked for the close. :meth:`Consumer.let_go` counts the record as processed if that was its reader,
and no exception is being handled. ``_shut_down`` then commits and leaves the group.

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

from cursus.arguments import argument_error, read_flag, read_seconds, warn, warn_unused
from cursus.client import arguments, introspection
from cursus.client.batch_watch import BatchWatch
from cursus.client.batches import Record
from cursus.client.client import Client
from cursus.client.consumer.cursor import Cursor, Page, read_max_records
from cursus.client.consumer.fetcher import Fetcher, Reset
from cursus.client.consumer.lost_commits import LostCommits
from cursus.client.consumer.membership import Membership
from cursus.client.consumer.partition_state import LogIdentity, PartitionState
from cursus.client.consumer.read_errors import RETRYABLE, ReadErrors
from cursus.client.consumer.warnings import (
    describe_other_members,
    offset_beyond_end_warning,
    pattern_warning,
    separate_commit_warning,
    unread_partitions_warning,
)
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
    convert_error,
)
from cursus.client.loop_affinity import LoopAffinity, Migration, cancel_and_wait
from cursus.client.network.requests import run_pipelined
from cursus.client.network.responses import Assignment, PartitionOffsets
from cursus.client.subclassing import overridable_property
from cursus.client.transaction import Progress, find_open_transaction
from cursus.formats.topic_pattern import is_pattern

log = logging.getLogger("cursus.client")

Start = Literal["earliest", "latest"]
#: Time limits for closing a consumer, which includes the last commit and leaving the group.
#: The first limit is for a normal close. The second limit is for a close after Ctrl-C or a
#: cancellation.
CLOSE_SECONDS: Final = 5.0
_INTERRUPTED_SECONDS: Final = 2.0
#: Maximum number of offsets in one commit.
_MAX_COMMIT_OFFSETS: Final = 1024
#: Maximum number of rejoins for one commit, if the group keeps changing.
_MAX_REJOINS: Final = 5
#: The shortest pause between two looks for offsets to commit, while there are none.
_IDLE_COMMIT_SECONDS: Final = 0.05
#: For this long, the creator of a group applies its start also to partitions that it gains later.
_NEW_GROUP_SECONDS: Final = 10.0
#: How long a member waits after a recovery for the others to restore their commits.
_LATE_MEMBER_SECONDS: Final = 15.0


class PartitionStatus(NamedTuple):
    """The progress of a consumer in one partition.

    ``silence`` is the number of seconds since the last response from the broker.
    """

    position: int
    committed: int
    silence: float


def consumer_ended_error() -> ClientClosed:
    """Return the error of ``get()`` after the last record."""
    return ClientClosed("there are no more records", code="consumer_ended")


def _start_offset(log_offsets: PartitionOffsets, start: Start | int | Mapping[int, int]) -> int:
    """Return the first offset to read in a partition, for a consumer without a group."""
    if isinstance(start, Mapping):
        start = start.get(log_offsets.partition, "earliest")
    if isinstance(start, int):
        return start
    return log_offsets.latest if start == "latest" else log_offsets.earliest


class Consumer:
    """Reads a topic. Use it with ``async with``, or call :meth:`start` and :meth:`close`.

    With a ``group``, the consumer shares the partitions with the other members, and continues at
    the committed offsets. Without a group, it reads ``partitions`` (default: all), and the broker
    stores no offsets for it. It begins at ``start``, which is ``"earliest"``, ``"latest"``, an
    offset for all partitions, or a mapping from partitions to offsets. If the consumer creates its
    group, the group begins at ``"earliest"`` or ``"latest"``, and commits that position at once.

    ``commit`` is the interval in seconds at which the consumer commits the offsets of processed
    records. ``True`` means 1. With ``None`` or ``False``, you must call :meth:`commit`. A record
    counts as processed when the application requests the next record, commits, or closes the
    consumer after handling it without an exception (:mod:`cursus.client.consumer.commit_on_close`).
    If the next records no longer exist, ``reset`` determines where the consumer continues. With
    ``push``, the broker sends records as they arrive, and the consumer does not poll.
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
        arguments.require_client(client)
        topic = arguments.read_topic(topic)
        if group is None:
            arguments.check_start(start)
            if on_rebalance is not None:
                warn_unused("on_rebalance", "without a group")
        else:
            if start not in ("earliest", "latest", None):
                log.warning(
                    "group %s begins at its committed offsets, not at start=%r", group, start
                )
            if not (on_rebalance is None or callable(on_rebalance)):
                raise argument_error("on_rebalance", on_rebalance, "a function")
            if isinstance(group, bool):
                warn("group", group, "a name or None", f'the group is named "{group}"'.lower())
            commit = arguments.read_commit(commit, 5.0)
            heartbeat = arguments.read_interval("heartbeat", heartbeat, 3.0)
        push, reset = read_flag("push", push), arguments.read_reset(reset)
        if push and until:
            raise ValueError("a stream of the broker has no end; read until the end without push")
        self.client = client
        self.topic = topic
        self.group = group
        self._partitions = None if partitions is None else arguments.read_partitions(partitions)
        self._start = start
        self._reset_policy = reset
        #: Does ``start`` say where a new group begins? The wrappers with the API of the official
        #: client (cursus-client) set this to False, and then ``reset`` decides.
        self.has_start = True
        #: Set by ``cursus offset reset``, which joins a group only to commit.
        self._only_commits = False
        self._has_warned_of_commit = self._has_warned_of_waiting = False
        #: The first offsets of a group that this consumer has created, until they are committed.
        self._initial_offsets: dict[int, int] = {}
        self._new_group_deadline = 0.0
        self._until_end = arguments.read_until(until)
        self._auto_commit_seconds = commit if group is not None else None
        self._on_rebalance = on_rebalance
        self._membership: Membership | None = None
        if group is not None:
            self._membership = Membership(
                client,
                topic,
                group,
                heartbeat,
                before_join=self._check_logs_not_replaced,
                on_assignment=self._apply_assignment,
                on_failure=self._fail,
            )
        self._partition_states: dict[int, PartitionState] = {}
        self._fetchers: dict[int, asyncio.Task[None]] = {}
        #: For the classes that wrap this one; see :meth:`ready`.
        self.cursor = Cursor(
            f"group {group} of {topic}", commits_on_close=self._auto_commit_seconds is not None
        )
        #: Set by the blocking consumer. It calls its own ``let_go()`` in the thread that closes, so
        #: this class must not take the task that runs the close for the one that asked for it.
        self.wrapped = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._state_changed = asyncio.Event()
        self._fetcher = Fetcher(
            client,
            topic,
            group=group,
            committed_only=arguments.read_committed_only(committed_only),
            push=push,
            reset=reset,
            on_progress=self._state_changed.set,
        )
        self._lost_commits = LostCommits(self._fetcher.truncation_check, self._fetch_committed)
        #: Until when other members may return for the partitions whose commits are lost.
        self._late_member_deadline: float | None = None
        self._commit_requested = asyncio.Event()
        #: The error that has ended the consumer, and whether a read has raised it.
        self._error: BaseException | None = None
        self._has_raised_error = False
        self._read_errors = ReadErrors(self._partition_states.values(), self._state_changed.set)
        #: The tasks that commit offsets and look for new partitions.
        self._tasks: list[asyncio.Task[None]] = []
        #: The number of partitions that the topic had at the last refresh.
        self._topic_partition_count = 0
        #: The number of these partitions that the group reads.
        self._group_partition_count = 0
        self._started = self._closed = False
        self._closing = asyncio.Lock()
        #: The offsets that a close has failed to commit.
        self._failed_commits: dict[int, int] = {}
        #: Has the application received uncommitted records of a partition that is now revoked?
        self._has_revoked_records = False
        self._batch_watch = BatchWatch(lambda: self._group_name, self._has_unsettled_records)
        #: Its ``check_call()`` refuses calls from another event loop or process while the consumer
        #: is running. Its ``check_close()`` is False in a forked child that must leave the consumer
        #: to its parent.
        self._affinity = LoopAffinity(
            "consumer", self._uses_loop, self._migrate, client=client._affinity, pinned=True
        )

    # -- lifecycle --------------------------------------------------------------------------

    def _uses_loop(self) -> bool:
        """Must calls from another event loop be refused?"""
        # In a forked child, this holds even for a closed consumer. A read would complete the close
        # there, and so remove the parent from its group.
        return self._started and (self._affinity.is_inherited or not self._closed)

    def _migrate(self, migration: Migration) -> None:
        """Adapt to a new event loop, or to a forked process."""
        # A started consumer changes its loop only to close.
        if migration.new_loop and self._started:
            self._loop = self._affinity.loop
            self._closing = asyncio.Lock()
            self._state_changed = asyncio.Event()
        if migration.new_process and not self._started and self._membership is not None:
            self._membership.rename()

    @property
    def _topic_name(self) -> str:
        """The topic's name for messages. If ``topic`` is an enum member, the name sent for it."""
        return self.client.shared.get_sent_name("topic", self.topic)

    @property
    def _group_name(self) -> str | None:
        return self.group and self.client.shared.get_sent_name("group", self.group)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._affinity.check_close():
            return
        await self.await_askers()
        self.let_go(failed=error is not None)
        interrupted = error is not None and not isinstance(error, Exception)
        await self._shut_down(_INTERRUPTED_SECONDS if interrupted else CLOSE_SECONDS)

    async def start(self) -> None:
        """Join the group, or get the list of partitions. Raises a :class:`CursusError`."""
        self._affinity.check_call()
        if self._started or self._closed:
            return
        self._started = True
        self._loop = asyncio.get_running_loop()
        self.client.join(self)  # so that closing the client closes this consumer too
        try:
            if self._membership is not None:
                await self._membership.start(wait_for_creator=self._start == "latest")
                if self._auto_commit_seconds is not None:
                    self._tasks.append(
                        self._spawn_task(self._auto_commit_loop(self._auto_commit_seconds))
                    )
            else:
                await self._start_without_group(self._partitions, self._start)
            definition = await self.client.topic(self.topic)
            self._fetcher.truncation_check.epoch = definition.lifecycle_epoch
            if self._partitions is None and not self._closed:
                self._tasks.append(self._spawn_task(self._watch_partitions()))
                await self._handle_partition_count(definition.partitions)
                await self._warn_of_pattern()
        except BaseException:
            await self._shut_down(_INTERRUPTED_SECONDS)
            raise
        # Another task closed it during the start, and could not clean up all of it.
        if self._closed:
            await self._shut_down(CLOSE_SECONDS)

    async def close(self, timeout: float = CLOSE_SECONDS) -> Mapping[int, int]:
        """Commit the processed records, leave the group and close the connections.

        Waits for a close that has already begun. Returns the processed offsets that could not be
        committed in time, by partition.
        """
        if not self._affinity.check_close():
            return {}
        await self.await_askers()
        self.let_go(failed=self.cursor.has_new_exception())
        try:
            return await self._shut_down(read_seconds("timeout", timeout, CLOSE_SECONDS))
        finally:
            # Once the client is closed, unprocessed records can never be committed. Warn of any.
            if self.client.closing:
                self.cursor.commit_tracker.warn()

    async def await_askers(self) -> None:
        """Stop delivering records, and wait until it is known who has asked for the close.

        With ``run_coroutine_threadsafe(consumer.close(), loop).result()``, the close can begin
        before the asking thread has reached ``result()``. Only then can :meth:`let_go` see that
        thread, and check whether it is the reader of the last records.
        """
        if not self._affinity.check_close():
            return
        self._closed = True
        self._stop_delivering()
        if self.cursor.has_unprocessed and not self.wrapped:
            await self.cursor.commit_tracker.wait_for_close_waiters(introspection.current_context())

    def let_go(self, *, failed: bool) -> None:
        """Decide whether the last records count as processed, before the running task closes.

        ``failed`` means that an exception has ended the work of this task.
        """
        if not (self.wrapped or self._affinity.is_inherited):
            self.cursor.resolve_at_close(
                introspection.current_context(), failed=failed, may_block=False
            )

    async def _shut_down(self, timeout: float) -> Mapping[int, int]:
        """Stop the tasks, commit, and leave the group. Return the offsets that were not committed.

        Every step can be repeated. So a later call completes a cancelled one, and commits a record
        that the reader has finished after another task closed the consumer.
        """
        self._closed = True
        self._stop_delivering()
        membership = self._membership
        tasks = [*self._fetchers.values(), *self._tasks, *(membership.stop() if membership else ())]
        async with self._closing:
            deadline = asyncio.get_running_loop().time() + timeout
            await cancel_and_wait([task for task in tasks if not task.done()])
            for state in self._partition_states.values():
                state.discard_buffered()
            await self._fetcher.close()
            uncommitted = await self._commit_until_deadline(timeout, deadline)
            if membership is not None:
                await membership.leave(deadline)
            # Stay registered while records are unprocessed: closing the client may still commit
            # them.
            if not self.cursor.has_unprocessed:
                self.client.leave(self)
        return uncommitted

    async def _commit_until_deadline(self, timeout: float, deadline: float) -> dict[int, int]:
        """Commit the processed offsets during a close, and return those that have failed."""
        # Repeat if the reader finishes a record meanwhile, but never retry the same offsets.
        while (pending := self._auto_commit_offsets()) and pending != self._failed_commits:
            try:
                if timeout:
                    async with asyncio.timeout_at(deadline):
                        await self._commit_last(pending, timeout)
            except (CursusError, TimeoutError) as error:
                why = str(error) or f"{self.client.address} did not respond within {timeout:g} s"
                log.warning("%s: offsets %s were not committed: %s", self._group_name, pending, why)
            self._failed_commits = {
                partition: offset
                for partition, offset in self._auto_commit_offsets().items()
                if pending.get(partition) == offset
            }
        return pending

    def abandon(self) -> None:
        """Do not commit the offset of the last record that the application received."""
        self.cursor.abandon()

    def _fail(self, error: BaseException) -> None:
        """End the consumer with an error, which every further read raises."""
        if self._error is None:
            self._error = error
        self._stop_delivering()

    def _stop_delivering(self) -> None:
        self.cursor.partition_state = None
        self._state_changed.set()

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(work)
        task.add_done_callback(self._on_task_ended)
        return task

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        """Report the error of a task, unless this consumer has cancelled it."""
        if self._closed or task not in {*self._tasks, *self._fetchers.values()}:
            if not task.cancelled():
                task.exception()
        elif task.cancelled():
            self._fail(BrokerFailed("a task of the consumer was cancelled", code="task_cancelled"))
        elif (error := task.exception()) is not None:
            self._fail(error)

    # -- which partitions ------------------------------------------------------------------

    async def _start_without_group(
        self, partitions: Iterable[int] | None, start: Start | int | Mapping[int, int]
    ) -> None:
        """Start fetching partitions (default: all) for a consumer without a group."""
        offsets = {item.partition: item for item in await self.client.offsets(self.topic)}
        for partition in offsets if partitions is None else partitions:
            if partition not in offsets:
                text = f"{self._topic_name} has no partition {partition!r}"
                raise NotFound(text, code="partition_not_found", host=str(self.client.address))
            if partition not in self._partition_states:
                self._begin_partition(offsets[partition], _start_offset(offsets[partition], start))

    async def _watch_partitions(self) -> None:
        while True:
            await asyncio.sleep(self.client.refresh)
            with suppress(CursusError):  # the fetchers report a lost broker or a deleted topic
                await self._handle_partition_count((await self.client.topic(self.topic)).partitions)

    async def _handle_partition_count(self, count: int) -> None:
        """Read new partitions from their beginning, or warn that the group does not read them."""
        if count <= self._topic_partition_count:
            return
        if self.group is not None and count > len(self.assignment.partitions):
            group = await self.client.group(self.group)
            self._group_partition_count = min(count, group.partition_count)
            if group.partition_count < count:
                log.warning("%s", unread_partitions_warning(group, self._topic_name, count))
        elif self.group is not None:
            self._group_partition_count = count
        elif count > len(self._partition_states) and not self._until_end:
            await self._start_without_group(None, "earliest")
        self._topic_partition_count = count

    async def _warn_of_pattern(self) -> None:
        if self._membership is None or self._only_commits:
            return
        with suppress(CursusError):  # the membership reports a lost broker or a deleted group
            group = await self._membership.fetch_status()
            if is_pattern(group.topic_name):
                log.warning("%s", pattern_warning(group, self._topic_name))

    async def _check_logs_not_replaced(self) -> None:
        """Raise an error if the topic was truncated or recreated. Called before each join.

        Otherwise the join would create a new group, which would get the offsets of the deleted log.
        """
        uncommitted = [
            item for item in self._partition_states.values() if item.scanned_offset > item.committed
        ]
        await run_pipelined(self._fetcher.truncation_check.check, uncommitted)

    async def _fetch_committed(self, partitions: Sequence[int]) -> dict[int, int]:
        assert self.group is not None
        fetch_committed = partial(self.client.committed, self.group, self.topic)
        return dict(zip(partitions, await run_pipelined(fetch_committed, partitions), strict=True))

    async def _apply_assignment(self, partitions: Sequence[int], is_new_group: bool) -> None:
        """Read the partitions that the group has assigned."""
        if self._closed:
            return
        self._lost_commits.remember(self._partition_states.values())
        revoked = [partition for partition in self._partition_states if partition not in partitions]
        await self._revoke_partitions(revoked)
        gained = [partition for partition in partitions if partition not in self._partition_states]
        # Read the committed offsets first. Otherwise a new commit could seem beyond the log end.
        if is_new_group:
            commits = await self._prepare_new_group(partitions)
        else:
            commits = await self._fetch_committed(partitions)
        await self._restore_commits(commits)
        commits |= await self._commit_first_offsets(commits)
        has_commit = any(commits.values())
        all_log_offsets = await self.client.offsets(self.topic) if gained or not has_commit else []
        uncommitted = [
            all_log_offsets[n] for n in gained if n < len(all_log_offsets) and not commits[n]
        ]
        for partition in await self._wait_for_late_members(uncommitted):
            gained.remove(partition)
            del commits[partition]
        if not has_commit and len(partitions) < len(all_log_offsets):
            await self._lost_commits.remember_logs(all_log_offsets)
        for partition, committed in commits.items():
            state = self._partition_states.get(partition)
            if state is None:
                if partition < len(all_log_offsets):
                    log_offsets = all_log_offsets[partition]
                else:  # a group on a pattern can have more partitions than one of its topics
                    log_offsets = PartitionOffsets(partition, earliest=0, latest=0, leo=0, hwm=0)
                self._begin_partition(log_offsets, committed)
            elif committed > max(state.position, state.committed):
                state.seek(committed)  # another member has read records in the meantime
            self._partition_states[partition].identity.unstored_commit = self._initial_offsets.get(
                partition
            )
        if self._on_rebalance is not None and (revoked or gained):
            result = self._on_rebalance(revoked, gained)
            if isinstance(result, Coroutine):
                result.close()
                log.warning("on_rebalance was not run: it must be a plain function, not async def")
        self._state_changed.set()

    async def _revoke_partitions(self, revoked: Sequence[int]) -> None:
        """Stop reading partitions, and warn about their uncommitted records."""
        await cancel_and_wait([self._fetchers.pop(partition) for partition in revoked])
        redelivered = []
        for partition in revoked:
            revoked_state = self._partition_states.pop(partition)
            revoked_state.discard_buffered()
            if revoked_state.position > revoked_state.committed:
                redelivered.append(partition)
        if redelivered:
            self._has_revoked_records = True
            log.warning(
                "group %s of %s: partitions %s have moved to another member, which gets their "
                "uncommitted records again. This consumer can no longer commit them",
                self._group_name,
                self._topic_name,
                redelivered,
            )

    def _choose_first_offset(self, log_offsets: PartitionOffsets) -> int:
        """Return the offset at which a new group begins in a partition."""
        if self.has_start:
            return log_offsets.latest if self._start == "latest" else log_offsets.earliest
        # For the cursus-client wrappers, a new group begins at offset 0. If that offset is gone,
        # the reset policy applies. With "error", the first fetch raises the error.
        if log_offsets.earliest == 0 or self._reset_policy == "error":
            return 0
        return _start_offset(log_offsets, self._reset_policy)

    async def _prepare_new_group(self, partitions: Sequence[int]) -> dict[int, int]:
        """Choose the first offsets of all partitions, and return the committed ones of these.

        The requests share a round trip, because a member that joins before the commit fences it.
        """
        requests: list[Callable[[], Coroutine[Any, Any, Any]]] = [
            partial(self._fetch_committed, partitions),
            partial(self.client.offsets, self.topic),
        ]
        commits, logs = await run_pipelined(lambda request: request(), requests)
        self._initial_offsets = {item.partition: self._choose_first_offset(item) for item in logs}
        self._new_group_deadline = asyncio.get_running_loop().time() + _NEW_GROUP_SECONDS
        return dict(commits)

    async def _commit_first_offsets(self, commits: Mapping[int, int]) -> dict[int, int]:
        """Commit and return the start offsets of a new group, which would otherwise begin at 0.

        If another member has joined meanwhile, the next join tries again.
        """
        is_recent = asyncio.get_running_loop().time() < self._new_group_deadline
        self._initial_offsets = {
            partition: offset
            for partition, offset in self._initial_offsets.items()
            if not commits.get(partition) and (is_recent or partition in self._partition_states)
        }
        owned = {key: offset for key, offset in self._initial_offsets.items() if key in commits}
        if not any(owned.values()) or await self._commit_after_join(owned):
            for partition in owned:  # after a recovery, these offsets could mean other records
                del self._initial_offsets[partition]
        return owned

    async def _restore_commits(self, commits: dict[int, int]) -> None:
        """Commit again what the group has forgotten in a recovery, and add it to ``commits``.

        Raises :class:`NotFound` unless the records have kept their offsets. The operator cannot
        restore the offsets of a group that has members.
        """
        lost = set(self._lost_commits.find_lost(commits))
        states = [
            it for it in self._partition_states.values() if it.committed and it.partition in lost
        ]
        check = self._fetcher.truncation_check
        if any(state.identity.last_fingerprint is None for state in states):
            raise check.make_error()
        if states:
            await run_pipelined(check.check, states)
            restored = {state.partition: state.committed for state in states}
            await self._commit_after_join(restored)
            commits |= restored

    async def _wait_for_late_members(self, uncommitted: Sequence[PartitionOffsets]) -> list[int]:
        """Return the gained partitions whose commits are lost, when the group has changed again.

        Their last owners restore the commits if they come back. Otherwise raise :class:`NotFound`.
        """
        assert self._membership is not None
        if not (unsafe := await self._lost_commits.find_unsafe(uncommitted)):
            self._late_member_deadline = None
            return []
        if self._late_member_deadline is None:
            self._late_member_deadline = asyncio.get_running_loop().time() + _LATE_MEMBER_SECONDS
        if not await self._membership.wait_for_rebalance(self._late_member_deadline):
            raise self._fetcher.truncation_check.make_error()
        return unsafe

    async def _commit_after_join(self, offsets: Mapping[int, int]) -> bool:
        """Commit offsets, and return whether the broker has accepted them."""
        try:
            await self._commit(offsets, None)
        except CursusError as error:
            # A regression means that the application has just committed a later offset.
            if not isinstance(error, CommitFenced) and error.code != "offset_regression":
                raise
            return False
        return True

    def _begin_partition(self, log_offsets: PartitionOffsets, position: int) -> None:
        """Start fetching at ``position``, with a warning if that is beyond the log end."""
        partition = log_offsets.partition
        if position > log_offsets.leo:
            text = offset_beyond_end_warning(
                self._topic_name, partition, position, log_offsets.latest, self._group_name
            )
            log.warning("%s", text)
        end = log_offsets.latest if self._until_end else None
        self._start_fetcher(PartitionState(partition, position, end, LogIdentity(log_offsets)))

    def _start_fetcher(self, state: PartitionState) -> None:
        state.last_response_time = asyncio.get_running_loop().time()
        self._partition_states[state.partition] = state
        self._fetchers[state.partition] = self._spawn_task(self._fetch(state))

    async def _fetch(self, state: PartitionState) -> None:
        """Fetch a partition, and continue after an error if the application retries."""
        while True:
            try:
                return await self._fetcher.fetch(state)
            except RETRYABLE as error:
                await self._read_errors.report(state, error)

    # -- records ---------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    @introspection.read_method
    async def __anext__(self) -> Record:
        # Fast path: an inlined cursor.take(). It applies if the last record came from the current
        # partition, and the coroutine that read it is running, so the reader is the same task.
        # Calling take() and current_task() for each record would make the loop a fifth slower.
        cursor = self.cursor
        state = cursor.unprocessed_partition
        iterating_coroutine = cursor.iterating_coroutine
        if (
            state is cursor.partition_state
            and state
            and iterating_coroutine is not None
            and iterating_coroutine.cr_running
        ):
            # An exception from before this record must not prevent its commit at the close.
            if exception() is not None:
                cursor.commit_tracker.earlier_exceptions.note_reader()
            for next_record in state.undelivered:
                state.processed = state.position
                state.position = next_record.offset + 1
                return next_record
        self._affinity.check_call()
        task = asyncio.current_task(self._loop)
        while (record := cursor.take(task or introspection.current_context())) is None:
            if not await self.ready():
                raise StopAsyncIteration
        if task is not None and isinstance(coroutine := task.get_coro(), CoroutineType):
            cursor.iterating_coroutine = coroutine
        return record

    @introspection.read_method
    async def get(self, timeout: float | None = None) -> Record:
        """Return the next record.

        Raises ``TimeoutError``, or :class:`ClientClosed` if the consumer has ended.
        """
        self._affinity.check_call()
        reader = asyncio.current_task(self._loop) or introspection.current_context()
        while (record := self.cursor.take(reader)) is None:
            if not await self.ready(timeout):
                raise consumer_ended_error()
        return record

    async def get_many(
        self, timeout: float | None = None, *, max_records: int | None = None
    ) -> Sequence[Record]:
        """Wait for records and return those of one partition, at most ``max_records``.

        The result is empty only when the consumer has ended. Raises ``TimeoutError``.
        """
        max_records = read_max_records(max_records)
        self._affinity.check_call()
        reader = asyncio.current_task(self._loop) or introspection.current_context()
        while (records := self.cursor.take_many(reader, max_records)) is None:
            if not await self.ready(timeout):
                return ()
        return records

    async def page(self) -> Page | None:
        """Return the next records of one partition, or ``None`` if the consumer has ended."""
        self._affinity.check_call()
        self.cursor.request_more(reader := introspection.current_context())
        while await self.ready():
            page = Page(self.cursor, reader)
            # Creating the page may start a search for the thread that has submitted this read. In
            # that case, go round again, so that ready() waits for the search.
            if not self.cursor.commit_tracker.is_search_pending:
                return page
        return None

    def caller(self) -> object:
        """Return the running task. Only programs written for 0.3.0 need this."""
        return None if self._loop is None else asyncio.current_task(self._loop)

    async def ready(self, timeout: float | None = None) -> bool:
        """Wait until the cursor has records, and take none. Raises ``TimeoutError``.

        Returns False if the consumer has ended.

        Every read method calls this when the cursor is empty. The blocking consumer runs only this
        wait in the event loop, and then takes the records from ``cursor`` in its own thread.
        """
        self._affinity.check_call()
        # If another thread has submitted this read to the event loop, give the commit tracker time
        # to find that thread, which will be responsible for the records.
        if self.cursor.commit_tracker.is_search_pending:
            await self.cursor.commit_tracker.wait_for_search()
        if not self._closed:
            try:
                async with asyncio.timeout(read_seconds("timeout", timeout)):
                    with self._batch_watch.reading():
                        if await self._wait_for_page():
                            return True
            except TimeoutError as error:
                if error is self._error:  # such as one from ``on_rebalance``
                    raise
                text = f"no record of {self._topic_name} arrived in time; you can ask again"
                raise TimeoutError(text) from None
        if self._closed:  # the program may end with its loop, so the close must be complete
            await self._shut_down(CLOSE_SECONDS)
        return False

    async def _wait_for_page(self) -> bool:
        """Wait until the cursor has a page. Return False if the consumer has ended."""
        if not self._started:
            raise ClientClosed("the consumer was not started", code="not_started")
        while not self._closed:
            if self._error is not None:
                raise self._take_final_error(self._error)
            self._read_errors.retry()
            if self.cursor.has_records:
                return True
            if (state := self._next_ready_partition()) is not None:
                if not state.has_pages:
                    raise self._read_errors.take(state)
                state.open_page()
                self.cursor.partition_state = state
                return True
            if self._partition_states and all(
                item.at_end for item in self._partition_states.values()
            ):
                break
            self._warn_of_waiting()
            self._state_changed.clear()
            await self._state_changed.wait()
        return False

    def _take_final_error(self, error: BaseException) -> BaseException:
        """Return the error for a read from a consumer that has ended.

        After the first such read, the application may still commit. If it reads again instead,
        stop the heartbeats, so that other members get the partitions, and end its retry loop.
        """
        is_retry, self._has_raised_error = self._has_raised_error, True
        if is_retry and self._membership is not None:
            for task in self._membership.stop():
                task.cancel()
        if is_retry and isinstance(error, RETRYABLE):
            return convert_error(error, CursusError, "the consumer has ended, so start a new one")
        return error

    def _warn_of_waiting(self) -> None:
        """Warn once if a read to the end cannot begin, because this member has no partition."""
        if not self._until_end or self._partition_states or self._has_warned_of_waiting:
            return
        if (held := self.held_by_others) and not self.assignment.partitions:
            self._has_warned_of_waiting = True
            others = describe_other_members(self._group_name, self._topic_name, held)
            log.warning("%s; waiting until one becomes free", others)

    def _next_ready_partition(self) -> PartitionState | None:
        """Return a partition that has buffered records or an error, in round-robin order."""
        for partition, state in self._partition_states.items():
            if state.has_pages or (state.error and self._read_errors.is_due(state)):
                if len(self._partition_states) > 1:
                    # Move it to the end of the dictionary, so that the others go first next time.
                    self._partition_states[partition] = self._partition_states.pop(partition)
                return state
        return None

    @property
    def assignment(self) -> Assignment:
        """The member ID, the generation and the partitions that the group has assigned."""
        if self._membership is None:
            raise ClientClosed("a consumer without a group has no assignment", code="no_group")
        return self._membership.assignment

    @overridable_property
    def held_by_others(self) -> tuple[int, ...]:
        """The partitions of the topic that the group has assigned to other members."""
        if not self._group_partition_count:
            return ()
        return tuple(
            sorted(set(range(self._group_partition_count)).difference(self.assignment.partitions))
        )

    def status(self) -> Mapping[int, PartitionStatus]:
        """Return the progress in each partition."""
        now = (self._loop or asyncio.get_running_loop()).time()
        return {
            partition: PartitionStatus(
                state.skip_trailing_markers(state.position),
                state.committed,
                now - state.last_response_time,
            )
            for partition, state in sorted(self._partition_states.items())
        }

    # -- commits ---------------------------------------------------------------------------

    async def commit(
        self, offsets: Mapping[int, int] | None = None, *, timeout: float | None = None
    ) -> None:
        """Commit ``offsets``.

        If ``offsets`` is not given, commit the offset after the last record that the application
        received from each partition. An aborted transaction has taken its records back, so they do
        not count until the application receives them again.

        If the group has changed or the broker has restarted, join again, and commit the partitions
        that this member still owns. Raises :class:`CommitFenced` for the others. The consumer
        continues with its new partitions.
        """
        self._affinity.check_call()
        if self._membership is None:
            raise ClientClosed("a consumer without a group commits nothing", code="no_group")
        if offsets is None:
            self._batch_watch.note_commit()
            self.cursor.mark_processed()
            offsets = self._processed_offsets()
        if offsets:
            offsets = arguments.read_offsets(offsets, self.topic)
            if not self._has_warned_of_commit and (transaction := find_open_transaction()):
                self._has_warned_of_commit = True
                log.warning("%s", separate_commit_warning(self, str(self._group_name), transaction))
            await self._commit_owned(offsets, read_seconds("timeout", timeout, self.client.timeout))
            if any(
                offsets.get(partition, 0) > state.skip_trailing_markers(state.position)
                for partition, state in self._partition_states.items()
            ):
                self._batch_watch.note_skip()

    async def _commit_owned(self, offsets: Mapping[int, int], timeout: float) -> None:
        """Commit offsets. After a rebalance, rejoin and retry for the partitions still owned.

        This serves :meth:`commit`, and leaves the rejoin to the membership's background task. A
        close has already stopped that task, so it uses :meth:`_commit_last`.
        """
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
            # ``owned`` has the group's committed offset of each partition that is still ours. If
            # the rejoin fails, it stays empty: all offsets are lost, and the empty retry ends the
            # loop.
            owned: dict[int, int] = {}
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    if joins < _MAX_REJOINS and await self._membership.rejoin_and_wait():
                        owned = await self._fetch_committed_if_owned(offsets)
            lost |= {
                partition: offset for partition, offset in offsets.items() if partition not in owned
            }
            offsets = {
                partition: offset
                for partition, offset in offsets.items()
                if partition in owned and offset > owned[partition]
            }
        if lost:
            assert isinstance(refusal.__cause__, Fenced)
            raise self._commit_fenced_error(lost, refusal.__cause__) from refusal.__cause__

    async def _fetch_committed_if_owned(self, partitions: Iterable[int]) -> dict[int, int]:
        """Return the group's committed offsets for those partitions that this member still owns."""
        owned = sorted(set(self.assignment.partitions).intersection(partitions))
        committed = await self._fetch_committed(owned)
        for partition in committed.keys() & self._partition_states.keys():
            state = self._partition_states[partition]
            state.committed = committed[partition] or state.committed  # see _restore_commits()
        return committed

    def commit_soon(self) -> None:
        """Commit the offsets of processed records in the background."""
        self._affinity.call_soon(self._commit_requested.set)

    def stop_committing(self) -> None:
        """Commit no more offsets automatically, as with ``commit=None``."""
        self._auto_commit_seconds = None
        self.cursor.commit_tracker.commits_on_close = False

    def _auto_commit_offsets(self) -> dict[int, int]:
        return {} if self._auto_commit_seconds is None else self._processed_offsets()

    def _processed_offsets(self) -> dict[int, int]:
        """Return the offsets after the processed records, where they are not committed."""
        return {
            partition: offset
            for partition, state in self._partition_states.items()
            if (offset := state.skip_trailing_markers(state.processed)) > state.committed
        }

    async def _commit(self, offsets: Mapping[int, int], timeout: float | None) -> None:
        """Send the offsets in chunks. If the member is fenced, request a rejoin and raise."""
        membership = self._membership
        assert membership is not None
        pairs = sorted(offsets.items())
        for start in range(0, len(pairs), _MAX_COMMIT_OFFSETS):
            chunk = dict(pairs[start : start + _MAX_COMMIT_OFFSETS])
            counters = self.client.counters
            counters["cursus.consumer.commit.count"] += 1
            # Count this commit as failed until it succeeds.
            counters["cursus.consumer.commit.failed"] += 1
            try:
                await membership.commit(chunk, timeout)
                counters["cursus.consumer.commit.failed"] -= 1
            except Fenced as error:
                membership.rejoin()
                raise self._commit_fenced_error(chunk, error) from error
            for partition, offset in chunk.items():
                if partition in self._partition_states:
                    self._partition_states[partition].committed = offset
                    self._partition_states[partition].settle(offset)

    def _commit_fenced_error(self, offsets: Mapping[int, int], error: Fenced) -> CommitFenced:
        text = f"offsets {offsets} of {self._topic_name} were not committed: {error.message}"
        fenced = CommitFenced(text, code=error.code, fields=error.fields, host=error.host)
        fenced.offsets = offsets
        return fenced

    async def _commit_last(self, offsets: Mapping[int, int], timeout: float) -> None:
        """Commit the last offsets before leaving the group.

        If the group has changed, join it again first. Then commit only the partitions that this
        member still owns, unless another member has committed a later offset.
        """
        assert self._membership is not None
        try:
            await self._commit(offsets, timeout)
        except CommitFenced:
            await self._membership.join()
            owned = await self._fetch_committed_if_owned(offsets)
            await self._commit(
                {
                    partition: offset
                    for partition, offset in self._auto_commit_offsets().items()
                    if partition in owned
                },
                timeout,
            )
            if len(owned) < len(offsets):
                raise

    async def _auto_commit_loop(self, seconds: float) -> None:
        pending: dict[int, int] = {}
        while True:
            pause = seconds if pending else max(seconds, _IDLE_COMMIT_SECONDS)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._commit_requested.wait()
            self._commit_requested.clear()
            pending = self._auto_commit_offsets()
            if not pending:
                continue
            try:
                await self._commit(pending, None)
            except CommitFenced as error:
                log.warning(
                    "%s; joining again, to commit those that stay with this member", error.message
                )
            except (NotAccepted, OutcomeUnknown) as error:
                log.warning("offsets %s were not committed, and will be later: %s", pending, error)

    # -- calls from a transaction ----------------------------------------------------------

    def _has_unsettled_records(self) -> bool:
        states = self._partition_states.values()
        return self._has_revoked_records or any(state.has_batch for state in states)

    def require_transactional(self) -> None:
        """Raise ``ValueError`` unless transactions can commit the offsets of this consumer."""
        if self._membership is None or self._auto_commit_seconds is not None:
            raise ValueError("the consumer of a transaction needs a group and commit=None")

    async def progress(self) -> Progress:
        """Return the offsets after the records that the application has received.

        Raises :class:`TransactionAborted` if another transaction may contain the same records. The
        broker accepts the offsets only in the generation that was current before this check. So no
        other member can commit them between the check and the commit.
        """
        assert self.group is not None
        self._affinity.check_call()
        assignment = self.assignment
        states = []
        offsets = {}
        for state in self._partition_states.values():
            next_offset = state.skip_trailing_markers(state.position)
            if next_offset > state.committed:
                states.append(state)
                offsets[state.partition] = next_offset
        may_be_duplicated = self._has_revoked_records
        for state in states:
            committed = await self.client.committed(self.group, self.topic, state.partition)
            may_be_duplicated |= committed != state.committed
            state.committed = committed or state.committed  # see _restore_commits()
        if may_be_duplicated:
            group, topic = self._group_name, self._topic_name
            text = (
                f"group {group} has moved on since the records of {topic} were read; "
                "drop them, and read from the consumer again"
            )
            raise TransactionAborted(text, code="group_changed", host=str(self.client.address))
        return Progress(self.topic, self.group, assignment.member, assignment.generation, offsets)

    def advance(self, progress: Progress) -> None:
        """Note that a transaction has committed these offsets."""
        for partition, offset in progress.offsets.items():
            if (state := self._partition_states.get(partition)) is not None:
                state.committed = max(state.committed, offset)
                state.settle(offset)

    async def rewind(self) -> None:
        """Deliver the uncommitted records again, because their transaction did not commit."""
        if self._closed or self._affinity.is_loop_closed:
            return
        self._affinity.check_call()
        self._batch_watch.note_abort()
        self._has_revoked_records = False
        self.cursor.abandon()
        # A fetcher may have ended, or may be waiting for a later offset. So it is replaced.
        replaced = []
        for partition, task in list(self._fetchers.items()):
            state = self._partition_states[partition]
            if state.position == state.committed:
                state.settle(state.position)
                continue
            state.discard_buffered()
            replaced.append(task)
            self._start_fetcher(state.restart())
        await cancel_and_wait(replaced)

    def rejoin(self) -> None:
        """Get the current assignment in the background, because the broker refused the old one."""
        assert self._membership is not None
        self._affinity.call_soon(self._membership.rejoin)
