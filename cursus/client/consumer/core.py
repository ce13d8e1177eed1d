"""Connect the parts of a consumer, and start and stop them.

The asyncio consumer, the blocking consumer and the cursus-client classes all use one
:class:`ConsumerCore`. Records move through these parts::

    fetcher: one task per partition  ->  partition states  ->  cursor  ->  async for, get, get_many
    membership: joins, heartbeats  ->  assignment: which partitions to read  ->  handover, commits

A partition state buffers *pages*, each with the records of one fetch response. The cursor hands
them to the application, and tracks which records are *unprocessed*: delivered, but not yet safe to
commit.

For example, the consumer has fetched offsets 0 to 99 of a partition, and the application is working
on record 41. The partition's ``fetch_offset`` is then 100, its ``position`` is 42, and
``processed`` is 41, which is what an automatic commit stores.

If the application now closes the consumer, record 41 may or may not be finished. So a close has two
steps. The first decides that, in the task or thread that runs the close. The second commits and
leaves the group, in the event loop::

    consumer.close()     judge_close          finish_close
    end of the block     judge_block          finish_block -> finish_close
    client.close()       judge_client_close   close        -> finish_close

After a restart of the broker, a consumer continues at the next offset. It stops when it is closed,
or after an error that no retry can solve (:mod:`cursus.client.consumer.read_errors` has the
others). With ``until="end"``, it also stops at the end of the log.

Source: docs/spec/wire-v2.md, sections 8.4 and 8.5; docs/spec/README.md, decisions 70 and 82.
"""

import asyncio
import atexit
import logging
from collections.abc import Coroutine, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final
from weakref import WeakSet

from cursus.client.batch_watch import BatchWatch
from cursus.client.client import Client
from cursus.client.consumer.assignment import GroupAssignment
from cursus.client.consumer.closing import ClosingRule
from cursus.client.consumer.cursor import Cursor
from cursus.client.consumer.fetcher import Fetcher
from cursus.client.consumer.manual_commits import ManualCommits
from cursus.client.consumer.options import Options
from cursus.client.consumer.own_assignment import OwnAssignment
from cursus.client.consumer.partitions import Partitions
from cursus.client.consumer.read_errors import RETRYABLE
from cursus.client.consumer.subscription import Subscription
from cursus.client.consumer.transaction_link import TransactionLink
from cursus.client.contexts import Closer, ExecutionContext, current_context
from cursus.client.errors import (
    BrokerFailed,
    ClientClosed,
    CursusError,
    RecordsLost,
    Unavailable,
    convert_error,
)
from cursus.client.loop_affinity import LoopAffinity, Migration, cancel_and_wait
from cursus.client.transaction import Progress
from cursus.formats.arguments import read_seconds
from cursus.host.system import call_after_fork
from cursus.host.tasks import start_task

log = logging.getLogger("cursus.client")

#: Time limits for closing a consumer, which includes the last commit and leaving the group.
#: The first limit is for a normal close. The second limit is for a close after Ctrl-C or a
#: cancellation.
_CLOSE_SECONDS: Final = 5.0
_INTERRUPTED_SECONDS: Final = 2.0

#: The consumers that are running, or whose last records are still undecided.
_registered: Final[WeakSet[ConsumerCore]] = WeakSet()
call_after_fork(_registered.clear)


@atexit.register
def _warn_of_unclosed_consumers() -> None:
    for core in _registered:
        core.warn_at_exit()


class ConsumerCore:
    """The parts of one consumer, its background tasks, and the error that has ended it."""

    def __init__(self, client: Client, options: Options) -> None:
        self.client = client
        self.topic = options.topic
        self.group = options.group
        self._options = options
        self._subscription = Subscription(client, self.topic, self.group, options.until_end)
        #: Refuses calls from another event loop or process while the consumer is running.
        self.affinity = LoopAffinity(
            "consumer", self._uses_loop, self._migrate, client=client._affinity, pinned=True
        )
        self._is_started = False
        self._close_timeout: float | None = None
        self._shutdown_lock = asyncio.Lock()
        #: The tasks that commit offsets and look for new partitions.
        self._tasks: list[asyncio.Task[None]] = []
        #: The error that has ended the consumer, and whether a read has raised it.
        self._error: BaseException | None = None
        self._has_raised_error = False
        #: Where closed consumers of this client and group have stopped without progress.
        self._earlier_stops: set[tuple[int, int]] = set()
        self._create_read_path(options)
        self._create_assignment(options)

    def _create_read_path(self, options: Options) -> None:
        """Create the parts that bring records from the broker to the application."""
        self._state_changed = asyncio.Event()
        owner = "the consumer" if self.group is None else f"group {self.group}"
        self.cursor = Cursor(f"{owner} of {self.topic}")
        self.closing_rule = ClosingRule(self.cursor, self._commits_itself)
        self._fetcher = Fetcher(
            self.client,
            self.topic,
            group=self.group,
            committed_only=options.committed_only,
            push=options.push,
            reset=options.reset,
            on_progress=self._state_changed.set,
            may_have_expired=self._may_have_expired,
        )
        self.partitions = Partitions(
            self._subscription,
            self._fetcher,
            self.cursor,
            self._spawn_task,
            self._state_changed.set,
        )

    def _create_assignment(self, options: Options) -> None:
        """Create the parts that choose the partitions, and those that commit for a group."""
        self._batch_watch = BatchWatch(
            self.group, self.partitions.has_unsettled_records, lambda: self.cursor.batch
        )
        self._unanswered_commits: list[Progress] = []
        self.group_assignment: GroupAssignment | None = None
        self._assignment: OwnAssignment | GroupAssignment
        if self.group is None:
            self._assignment = OwnAssignment(self._subscription, options, self.partitions)
            return
        self._assignment = self.group_assignment = group = GroupAssignment(
            self._subscription,
            options,
            self.partitions,
            self.cursor,
            self._fetcher.truncation_check,
            self._unanswered_commits,
            on_failure=self._fail,
        )
        self.manual_commits = ManualCommits(
            self._subscription, self.partitions, self.cursor, group, self._batch_watch
        )

    # -- start -----------------------------------------------------------------------------

    async def start(self) -> None:
        """Join the group, or get the list of partitions. Raises a :class:`CursusError`."""
        self.affinity.check_call()
        if self._is_started or self._subscription.is_closed:
            return
        self._is_started = True
        self._take_over_from_closed_consumers()
        self.client.join(self)  # so that closing the client closes this consumer too
        _registered.add(self)
        try:
            await self._start_parts()
        except BaseException:
            await self._shut_down(_INTERRUPTED_SECONDS)
            raise
        # Another task has closed it during the start, and could not clean up all of it.
        if self._subscription.is_closed:
            await self._shut_down(_CLOSE_SECONDS)

    def _take_over_from_closed_consumers(self) -> None:
        """Relieve the closed consumers of this client and group, which wait for the client's close.

        A scheduler can run its job for ever with one client, so this consumer checks for progress.
        """
        for other in self.client.list_components():
            if not (isinstance(other, ConsumerCore) and other._subscription.is_closed):
                continue
            if (other.group, other.topic) != (self.group, self.topic):
                continue
            if (position := other.cursor.stuck_position) is not None:
                self._earlier_stops.add(position)
            else:
                other.closing_rule.end_with_warning()
            other._leave_client()

    async def _start_parts(self) -> None:
        group = self.group_assignment
        if group is not None:
            group.committer.start()
        with self.note_waiting(current_context()):
            await self._assignment.start()
        if group is not None and (interval := group.committer.interval) is not None:
            commits = group.committer.commit_periodically(interval, self._stop_delivering)
            self._tasks.append(self._spawn_task(commits))
        definition = await self.client.topic(self.topic)
        self._fetcher.truncation_check.epoch = definition.lifecycle_epoch
        if self._options.partitions is None and not self._subscription.is_closed:
            self._tasks.append(self._spawn_task(self._watch_partitions(definition.partitions)))
            await self._assignment.handle_partition_count(definition.partitions)

    async def _watch_partitions(self, known_count: int) -> None:
        """Tell the assignment when the topic has grown."""
        while True:
            await asyncio.sleep(self.client.refresh)
            with suppress(CursusError):  # the fetchers report a lost broker or a deleted topic
                count = (await self.client.topic(self.topic)).partitions
                if count > known_count:
                    await self._assignment.handle_partition_count(count)
                    known_count = count

    # -- records ---------------------------------------------------------------------------

    async def wait_until_ready(self, reader: ExecutionContext, timeout: float | None) -> bool:
        """Wait until the cursor has records, and take none. Raises ``TimeoutError``.

        Returns False if the consumer has ended. After a close, it first commits what this read has
        counted. The blocking consumer runs only this wait in the event loop, and then takes the
        records from the cursor in its own thread.
        """
        self.affinity.check_call()
        if not self._subscription.is_closed:
            try:
                async with asyncio.timeout(read_seconds("timeout", timeout)):
                    with self._batch_watch.reading(), self.note_waiting(reader):
                        if await self._wait_for_page():
                            return True
            except TimeoutError as error:
                if error is self._error:  # such as one from ``on_rebalance``
                    raise
                text = f"no record of {self.topic} arrived in time; you can ask again"
                raise TimeoutError(text) from None
        if self._subscription.is_closed:
            # The program may end with its loop, so the close must be complete.
            await self._commit_and_shut_down(None)
        return False

    async def _wait_for_page(self) -> bool:
        """Wait until the cursor has a page. Return False if the consumer has ended."""
        if not self._is_started:
            text = "the consumer was not started; use it in a with block, or call start()"
            raise ClientClosed(text, code="not_started")
        group = self.group_assignment
        while not self._subscription.is_closed:
            if self._error is not None:
                raise self._take_final_error(self._error)
            if self.cursor.must_redeliver:
                await self.partitions.redeliver()
            if group is not None:
                await group.committer.require_space()
            if self._subscription.is_closed or self._error is not None:  # during these waits
                continue
            self.partitions.read_errors.retry()
            if self.cursor.has_records or self.partitions.begin_turn():
                return True
            if self._has_fetched_to_end():
                break
            if group is not None:
                group.warn_of_waiting()
            self._state_changed.clear()
            await self._state_changed.wait()
        return False

    def _has_fetched_to_end(self) -> bool:
        """Has a read with ``until="end"`` fetched all of its partitions?"""
        states, group = self.partitions.states.values(), self.group_assignment
        has_fetched_all = bool(states) and all(state.at_end for state in states)
        return has_fetched_all and not (group and group.handover.list_awaited())

    def _take_final_error(self, error: BaseException) -> BaseException:
        """Return the error for a read from a consumer that has ended.

        After the first such read, the application may still commit. If it reads again instead,
        stop the heartbeats, so that other members get the partitions, and end its retry loop.
        """
        is_retry, self._has_raised_error = self._has_raised_error, True
        if is_retry and self.group_assignment is not None:
            for task in self.group_assignment.membership.stop():
                task.cancel()
        if is_retry and isinstance(error, RETRYABLE):
            return convert_error(error, CursusError, "the consumer has ended, so start a new one")
        return error

    def note_waiting(self, caller: ExecutionContext) -> AbstractContextManager[None]:
        """Tell the group's other members in this process who waits for this one."""
        group = self.group_assignment
        return nullcontext() if group is None else group.handover.note_waiting(caller)

    # -- commits ---------------------------------------------------------------------------

    def _commits_itself(self) -> bool:
        group = self.group_assignment
        return group is not None and group.committer.interval is not None

    def link_transaction(self) -> TransactionLink:
        """Let a transaction commit the offsets. Raises ``ValueError`` if that is not possible."""
        if self.group_assignment is None or self._commits_itself():
            raise ValueError("the consumer of a transaction needs a group and commit=None")
        return TransactionLink(
            self._subscription,
            self.partitions,
            self.cursor,
            self.group_assignment,
            self.affinity,
            self._batch_watch,
            self._unanswered_commits,
        )

    # -- close -----------------------------------------------------------------------------

    def judge_close(self, closer: Closer) -> None:
        """Take the first step of a ``close()``, after which a loop can still ask for more."""
        repeats_earlier_run = self.cursor.stuck_position in self._earlier_stops
        self.closing_rule.apply(closer, is_final=repeats_earlier_run)

    def judge_block(self, error: BaseException | None) -> None:
        """Take the first step at the end of a ``with`` block."""
        self.closing_rule.apply(Closer.of_block(error), is_final=True)

    def judge_client_close(self, closer: Closer) -> None:
        """Take the first step for the client, which then calls :meth:`close`."""
        # An exception may have passed since the consumer's own close, so nothing more counts then.
        self.closing_rule.apply(closer, is_final=True, may_count=not self._subscription.is_closed)

    async def close(self) -> None:
        """Take the second step for the client."""
        await self.finish_close(None)

    async def finish_block(self, error: BaseException | None) -> None:
        """Take the second step at the end of a ``with`` block, without hiding its exception."""
        is_interrupted = error is not None and not isinstance(error, Exception)
        try:
            await self.finish_close(_INTERRUPTED_SECONDS if is_interrupted else None)
        except (RecordsLost, Unavailable) as refusal:
            if error is None:
                raise
            if error is not self._error:
                error.add_note(str(refusal))

    async def finish_close(self, timeout: float | None) -> Mapping[int, int]:
        """Take the second step of a close, and raise if the next run would only repeat this one."""
        if not self.affinity.check_close():
            return {}
        no_progress = self.closing_rule.take_error()
        uncommitted = await self._commit_and_shut_down(timeout)
        if no_progress is not None:
            raise no_progress
        return uncommitted

    async def _commit_and_shut_down(self, timeout: float | None) -> Mapping[int, int]:
        self._subscription.is_closed = True
        self._stop_delivering()
        # The reader's next read and the end of its block keep to the limit of an earlier close.
        timeout = self._close_timeout = self._close_timeout if timeout is None else timeout
        group = self.group_assignment
        if group is not None and timeout is None:
            try:
                # The heartbeats continue meanwhile, so a slow producer does not cost the commit.
                await group.committer.wait_for_results()
            except BaseException:
                await self._shut_down(_INTERRUPTED_SECONDS)
                raise
        uncommitted = await self._shut_down(_CLOSE_SECONDS if timeout is None else timeout)
        if group is not None and uncommitted:
            group.committer.require_results()
        return uncommitted

    async def _shut_down(self, timeout: float) -> Mapping[int, int]:
        """Stop the tasks, commit, and leave the group. Return the offsets that were not committed.

        Every step can be repeated. So a later call completes a cancelled one, and commits a record
        that the reader has finished after another task closed the consumer.
        """
        self._subscription.is_closed = True
        self._stop_delivering()
        group, uncommitted = self.group_assignment, {}
        tasks = [*self._list_own_tasks(), *(group.membership.stop() if group else ())]
        async with self._shutdown_lock:
            deadline = asyncio.get_running_loop().time() + timeout
            await cancel_and_wait([task for task in tasks if not task.done()])
            for state in self.partitions.states.values():
                state.discard_buffered()
            await self._fetcher.close()
            if group is not None:
                uncommitted = await group.committer.commit_until_deadline(timeout, deadline)
                await group.membership.leave(deadline)
            if not self.closing_rule.needs_final_close:
                self._leave_client()
        return uncommitted

    def _leave_client(self) -> None:
        self.client.leave(self)
        _registered.discard(self)

    def warn_at_exit(self) -> None:
        """Say that records come again, because the program has not closed all that it should."""
        has_uncommitted = any(it.position > it.committed for it in self.partitions.states.values())
        if self._subscription.is_closed:
            self.closing_rule.end_with_warning()
        elif has_uncommitted and self._commits_itself():
            text = "%s gets records again, because the program has not closed its consumer"
            log.warning(text, self.cursor.name)

    # -- background tasks ------------------------------------------------------------------

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = start_task(work)
        task.add_done_callback(self._on_task_ended)
        return task

    def _list_own_tasks(self) -> list[asyncio.Task[None]]:
        return [*self.partitions.fetch_tasks.values(), *self._tasks]

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        """Report the error of a task, unless this consumer has cancelled it."""
        if self._subscription.is_closed or task not in self._list_own_tasks():
            if not task.cancelled():
                task.exception()
        elif task.cancelled():
            self._fail(BrokerFailed("a task of the consumer was cancelled", code="task_cancelled"))
        elif (error := task.exception()) is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        """End the consumer with an error, which every further read raises."""
        if self._error is None:
            self._error = error
        self._stop_delivering()

    def _stop_delivering(self) -> None:
        self.partitions.end_turn()
        self._state_changed.set()

    def _may_have_expired(self) -> bool:
        group = self.group_assignment
        return group is not None and group.membership.may_have_expired()

    # -- other event loops and processes ---------------------------------------------------

    def _uses_loop(self) -> bool:
        """Must calls from another event loop be refused?"""
        # In a forked child, this holds even for a closed consumer. A read would complete the close
        # there, and so remove the parent from its group.
        is_open = not self._subscription.is_closed
        return self._is_started and (self.affinity.is_inherited or is_open)

    def _migrate(self, migration: Migration) -> None:
        """Adapt to a new event loop, or to a forked process."""
        # A started consumer changes its loop only to close.
        if migration.new_loop and self._is_started:
            self._shutdown_lock = asyncio.Lock()
            self._state_changed = asyncio.Event()
        if migration.new_process and not self._is_started and self.group_assignment is not None:
            self.group_assignment.membership.rename()
