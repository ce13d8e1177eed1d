"""The transaction journal on the event loop, with the latest and the durable state of each ID.

The transaction coordinator adds a new *state* for each change of a transactional ID, and each state
is stored as one *frame* of the journal file. The broker checks each request against the latest
state, which may not be on disk yet. Readers get the durable state. States that wait at the same
time share one write and one fsync. If a write fails, every waiting request gets the error, and the
latest states are reset to the durable states. The next write first removes what the failed write
left in the file.

Each frame repeats all records of its transaction. Three quick publishes would write the frames [a],
[a, b] and [a, b, c], of which only the last matters. So :meth:`Journal.add_prechecked` replaces a
state of the same open transaction that is still queued, and the frame is encoded only when the
write begins.

After a crash, the journal can contain any state from the durable state to the latest state. Before
a caller deletes a topic or group, it therefore waits for :meth:`Journal.make_durable`. The caller
then checks again that no unfinished transaction refers to this topic or group.

Queued states are numbered from 1. Adding a state returns its number, the new *end* of the journal,
which the caller passes to :meth:`Journal.until_durable`. A transaction is *unfinished* while it is
open or committing. Long after it has finished, its ID expires, and only a *tombstone* remains.

Source: docs/spec/journal.md, sections 1.7, 1.8 and 2.5.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType

from cursus import layout
from cursus.formats.metadata.journal import Transaction
from cursus.formats.segment import control_record
from cursus.replay.checks.transactions import UNFINISHED_STATES, refers_to
from cursus.storage.disk.executor import Executor
from cursus.storage.disk.log_once import LoggedFailure
from cursus.storage.disk.loop_affinity import require_engine_loop
from cursus.storage.disk.write_queue import DurableCallback, LogQueue
from cursus.storage.errors import FileLostError, StoreError
from cursus.storage.metadata.journal_store import (
    JournalStore,
    encode_checked,
    refuse_reverted_commit,
)

#: A state, and its frame if it is already encoded.
_Item = tuple[Transaction, bytes | None]
#: The (state, end) of an ID whose latest state is on disk. The end 0 is always durable.
_NOTHING_UNWRITTEN = (None, 0)


class PendingState:
    """Remembers whether the write of one state has succeeded, for a caller that asks later.

    The queue does not remember that. If the write of state 7 fails, the queue tells those who are
    waiting, and moves on. A caller that only then asked for state 7 would hear that it is durable.
    """

    __slots__ = ("_callback", "_error", "_loop", "_written")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._written = False
        self._error: BaseException | None = None
        self._callback: DurableCallback | None = None

    def set_result(self, error: BaseException | None) -> None:
        """Store the result of the write."""
        self._written = True
        self._error = error
        # The callback refers to this object. The cycle would keep its request in memory.
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(error)

    def when_durable(self, callback: DurableCallback) -> None:
        """Call ``callback`` when the state is on disk, or with the error. Call this only once."""
        if self._written:
            self._loop.call_soon(callback, self._error)
        else:
            self._callback = callback


class Journal:
    """The journal of a broker. After its creation, only jobs of its queue may use ``store``."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, executor: Executor, store: JournalStore
    ) -> None:
        self._loop = loop
        #: Raises ``storage_not_owned`` for a caller on another event loop.
        self.require_engine_loop = partial(require_engine_loop, loop, executor)
        self._store = store
        self.guard = store.guard
        self._logged_failure = LoggedFailure()
        #: The number of writes in a row that have failed, and its value at the last :meth:`retry`.
        self._failures = self._failures_at_last_retry = 0
        self._states = dict(store.transactions)
        #: The durable states that are open or committing. Most IDs are finished.
        self._durable_unfinished = {
            name: state for name, state in self._states.items() if _is_unfinished(state)
        }
        #: States that are not on disk yet. Each is durable when the queue has written up to its
        #: ``end``.
        self._unwritten: dict[str, tuple[Transaction, int]] = {}
        self._queue: LogQueue[_Item] = LogQueue(
            loop,
            executor,
            self._write,
            end=0,
            make_error=_make_unavailable_error,
            after_job=self._after_job,
            continues_after_failure=True,
        )

    def _write(self, items: Sequence[_Item]) -> None:
        """Write states. This runs as a file job."""
        try:
            self._store.append_all(
                (state, frame or encode_checked(state)) for state, frame in items
            )
        except StoreError as error:
            self._failures += 1
            self._logged_failure.log_once(f"requests of transactions fail: {error.message}")
            raise
        self._failures = self._failures_at_last_retry = 0
        self._logged_failure.log_recovery("the transaction journal accepts writes again")

    def _after_job(self) -> None:
        """Update the durable states. The queue calls this method between two jobs."""
        for name, state in self._store.take_changes().items():
            if state is None:
                self._states.pop(name, None)
            else:
                self._states[name] = state
            if state is not None and _is_unfinished(state):
                self._durable_unfinished[name] = state
            else:
                self._durable_unfinished.pop(name, None)
        for name, (_, end) in list(self._unwritten.items()):
            if end <= self._queue.durable:
                del self._unwritten[name]

    # -- current state ---------------------------------------------------------------------

    @property
    def states(self) -> Mapping[str, Transaction]:
        """The durable state of every ID, including tombstones.

        A finished transaction has only a summary of its records; :meth:`whole` reads their content.
        """
        return MappingProxyType(self._states)

    @property
    def problem(self) -> str | None:
        """The reason why writes keep failing, or ``None``. A single failure does not count."""
        if self.guard.is_lost:
            return str(FileLostError.of(self.guard.path))
        return self._logged_failure.problem if self._failures > 1 else None

    @property
    def live_bytes(self) -> int:
        """The size of the last frames of all IDs."""
        return self._store.live_bytes

    def frame_bytes(self, transactional_id: str) -> int:
        """Return the size of the last durable frame of an ID, or 0."""
        return self._store.frame_bytes(transactional_id)

    def latest(self, transactional_id: str) -> Transaction | None:
        """Return the latest state of an ID. The next request is checked against this state."""
        state, _ = self._unwritten.get(transactional_id, _NOTHING_UNWRITTEN)
        return state if state is not None else self._states.get(transactional_id)

    def _unfinished_after_crash(self) -> Iterator[Transaction]:
        """Yield every unfinished state that a crash could leave, whether durable or queued.

        Suppose that ``open`` is on disk and ``aborted`` is queued. :meth:`unfinished` omits this
        transaction. But a crash would make it open again, so its topics must not be deleted yet.
        An ID can appear twice.
        """
        yield from self._durable_unfinished.values()
        yield from (state for state, _ in self._unwritten.values() if _is_unfinished(state))

    def unfinished(self) -> list[Transaction]:
        """Return the latest states that are open or committing."""
        latest = self._durable_unfinished | {
            name: state for name, (state, _) in self._unwritten.items()
        }
        return [state for state in latest.values() if _is_unfinished(state)]

    def has_unfinished_transaction(self, producer: str) -> bool:
        """Does an unfinished transaction have this producer ID?"""
        return any(state.producer == producer for state in self._unfinished_after_crash())

    def committing(self) -> list[Transaction]:
        """Return the transactions whose commit is durable but not finished.

        They are sorted by the bytes of their IDs.
        """
        states = [
            state for state in self._durable_unfinished.values() if state.state == "committing"
        ]
        return sorted(states, key=lambda state: layout.name_sort_key(state.id))

    def find_unfinished_ids(self, topic: str) -> list[str]:
        """IDs of unfinished transactions that refer to ``topic`` and prevent its deletion."""
        ids = {state.id for state in self._unfinished_after_crash() if refers_to(state, topic)}
        return sorted(ids, key=layout.name_sort_key)

    def find_committing_ids(self, groups: Collection[str]) -> list[str]:
        """IDs of committing transactions that contain an offset for one of ``groups``."""
        ids = {
            state.id
            for state in self._unfinished_after_crash()
            if state.state == "committing" and any(item.group in groups for item in state.offsets)
        }
        return sorted(ids, key=layout.name_sort_key)

    def unfinished_producers(self) -> set[str]:
        """The producer IDs in the records and markers of unfinished transactions."""
        producers: set[str] = set()
        for state in self._unfinished_after_crash():
            producers |= {state.producer, control_record.marker_producer_id(state.id)}
            producers |= {item.message.producer_id for item in state.messages}
        return producers

    # -- changes ---------------------------------------------------------------------------

    def add(self, state: Transaction) -> int:
        """Add a new state of an ID, and return the new end of the journal.

        The state is durable when the journal is durable up to this end. Raises ``FormatError`` if
        the state is too large or the broker would refuse it at startup. Raises :class:`StoreError`
        if the state would revert a decided commit.

        Source: docs/spec/journal.md, section 3.1.
        """
        return self._add(state, encode_checked(state))

    def add_prechecked(self, state: Transaction) -> int:
        """Like :meth:`add`, for a state whose validity and size the caller has already checked."""
        return self._add(state, frame=None)

    def _add(self, state: Transaction, frame: bytes | None) -> int:
        refuse_reverted_commit(self.latest(state.id), state)
        queued_state, end = self._unwritten.get(state.id, _NOTHING_UNWRITTEN)
        may_replace = frame is None and queued_state is not None and queued_state.state == "open"
        replaced = may_replace and self._queue.replace(end, (state, frame))
        if not replaced:
            self._queue.refuse_if_unavailable()
            end = self._queue.add((state, frame))
        self._unwritten[state.id] = (state, end)
        return end

    def when_durable(self, end: int, callback: DurableCallback) -> None:
        """Call ``callback`` when everything up to ``end`` is on disk."""
        self._queue.when_durable(end, callback)

    def pending(self, transactional_id: str) -> PendingState:
        """Return the object that reports when the latest state of an ID is on disk."""
        pending = PendingState(self._loop)
        _, end = self._unwritten.get(transactional_id, _NOTHING_UNWRITTEN)
        self.when_durable(end, pending.set_result)
        return pending

    async def until_durable(self, end: int) -> None:
        """Wait until everything up to ``end`` is on disk."""
        await self._queue.until_durable(end)

    async def wait_for_latest_state(self, transactional_id: str) -> Transaction:
        """Wait until the latest state of an ID is on disk, and return it.

        Raises :class:`StoreError` if the write fails.
        """
        state, end = self._unwritten.get(transactional_id, _NOTHING_UNWRITTEN)
        await self.until_durable(end)
        return state or self._states[transactional_id]

    #: The public name, for programs that embed the engine (docs/embedding.md).
    decided = wait_for_latest_state

    async def make_durable(self) -> None:
        """Make sure that the next startup would find exactly the states in :attr:`states`.

        All states that were added earlier are then durable. Raises :class:`StoreError`.
        """
        await self._queue.run_exclusive(self._store.make_durable)

    async def check_files(self) -> None:
        """Raise :class:`StoreError` if another program has deleted or replaced the journal."""
        await self._queue.run_exclusive(self._store.check_file)

    async def retry(self) -> None:
        """After a failed write, find out whether writes work again. Call this at intervals.

        The failure marks the broker as not ready, so clients may send nothing that would show a
        recovery. This tries an empty write instead, but only if no request has failed since the
        last call, because an empty write can succeed where a real one fails.
        """
        no_new_failures = self._failures == self._failures_at_last_retry
        self._failures_at_last_retry = self._failures
        if self._failures and no_new_failures:
            with suppress(StoreError):
                await self._queue.run_exclusive(partial(self._write, ()))
            self._failures_at_last_retry = self._failures

    async def compact(self) -> None:
        """Rewrite the journal with the last state of each ID."""
        await self._queue.run_exclusive(self._store.compact)

    async def whole(self, transactional_id: str) -> Transaction | None:
        """Return the durable state of an ID with the content of its records, from the file."""
        read = partial(self._store.read_with_records, transactional_id)
        state: Transaction | None = await self._queue.run_exclusive(read)
        return state

    async def expire(self, now: int | None = None) -> tuple[str, ...]:
        """Turn old finished transactions into tombstones, and remove old tombstones.

        Returns the changed IDs.
        """
        changed_ids: tuple[str, ...] = await self._queue.run_exclusive(
            partial(self._store.expire, now)
        )
        return changed_ids

    async def forget_topic(self, topic: str) -> tuple[str, ...]:
        """Remove a deleted topic from finished transactions. Return the changed IDs."""
        changed_ids: tuple[str, ...] = await self._queue.run_exclusive(
            partial(self._store.forget_topic, topic)
        )
        return changed_ids

    def running_job(self) -> asyncio.Future[None] | None:
        """Return a future that is done when the running job ends, or ``None`` if no job runs."""
        return self._queue.running_job()

    async def close(self) -> None:
        """Write all added states, notify the waiting callers, then close the file."""
        await self._queue.close(self._store.close)

    def abandon_without_writing(self) -> None:
        """Close the file without a write, because another process owns it."""
        self._queue.closed = True
        self.guard.abandon_without_writing()


def _is_unfinished(state: Transaction) -> bool:
    return state.state in UNFINISHED_STATES and not state.expired


def _make_unavailable_error(cause: BaseException | None, nothing_written: bool) -> StoreError:
    if isinstance(cause, StoreError):
        error = StoreError(cause.code, cause.message, path=cause.path)
    else:
        text = f"the journal could not be written: {cause}" if cause else "the journal is closed"
        error = StoreError("journal_write_unavailable", text, path=layout.JOURNAL)
    error.__cause__ = cause
    return error
