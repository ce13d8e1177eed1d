"""Mutants of the storage engine, with which ``test_simulation.py`` tests the simulation.

A mutant is a deliberate bug, made by patching a method for the duration of a test. Each of these
breaks one rule of ordering or durability, and an invariant must detect it.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from typing import Any, Final
from unittest.mock import patch

from cursus.broker.coordinator.group_offsets import Groups, _check_offsets
from cursus.broker.coordinator.transaction_state import Transactions
from cursus.broker.lifecycle import Lifecycle
from cursus.broker.partition.producer_state import Producers
from cursus.broker.topics import Topics
from cursus.formats.consumer_offsets.keys import REGISTRATION
from cursus.replay.checks.consumer_state import GroupState
from cursus.storage.disk.write_queue import LogQueue
from cursus.storage.log.partition_files import PartitionFiles
from cursus.storage.log.partition_log import PartitionLog
from cursus.storage.log.segment_files import ActiveSegment
from cursus.storage.metadata.aggregate_store import AggregateFiles


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug. ``broken`` describes it; ``replaced`` has (owner, name, replacement)."""

    broken: str
    replaced: tuple[tuple[Any, str, Any], ...]

    def applied(self) -> AbstractContextManager[Any]:
        """The engine is broken inside the block."""
        stack = ExitStack()
        for owner, name, replacement in self.replaced:
            stack.enter_context(patch.object(owner, name, replacement))
        return stack


def _bug(broken: str, owner: Any, name: str, replacement: Callable[..., Any]) -> Mutant:
    return Mutant(broken, ((owner, name, replacement),))


def _nothing(*_: Any, **__: Any) -> None:
    """Replace a required step with a no-op."""


async def _nothing_yet(*_: Any, **__: Any) -> None:
    """Replace a required wait with a no-op."""


# -- the queue of a log --------------------------------------------------------------------


def _acknowledge_at_once(queue: LogQueue[Any], _end: int, callback: Any) -> None:
    queue._loop.call_soon(callback, None)


def _last_first(queue: LogQueue[Any], end: int) -> None:
    queue.durable, queue.synced_since_startup = end, True
    queue._after_job()
    done = [item for item in queue._waiting if item[0] <= end]
    queue._waiting = deque(item for item in queue._waiting if item[0] > end)
    for _, callback in reversed(done):
        queue._notify(callback, None)


async def _roll_and_forget(log: PartitionLog) -> bool:
    before = log.extent.bases[-1]
    await log._queue.run_exclusive(log._files.roll, fatal=True)
    if log._queue._waiting:
        log._queue._waiting.popleft()
    return log.extent.bases[-1] != before


def _sync_the_index(segment: ActiveSegment, confirm) -> None:
    segment.write_out()
    segment.index.fsync()
    confirm()


def _continue_after_failure(queue: LogQueue[Any], error: BaseException) -> None:
    """Pass the error to the waiters, but keep accepting writes."""
    queue._after_job()
    waiting, queue._waiting = queue._waiting, deque()
    for _, callback in waiting:
        queue._notify(callback, queue._make_error(error, False))


def _fail_quietly(queue: LogQueue[Any], error: BaseException) -> None:
    """Report success to the waiters of a failed write."""
    waiting = queue._waiting
    queue._waiting = deque()
    _FAIL(queue, error)
    for _, callback in waiting:
        queue._notify(callback, None)


async def _close_at_once(queue: LogQueue[Any], job: Any) -> None:
    """Discard the queued records at a close."""
    if not queue.closed:
        queue.closed = True
        queue._entries.clear()
        for _, callback in queue._waiting:
            queue._notify(callback, None)
        queue._waiting.clear()
        await queue._submit(_entry(queue, job))


def _entry(queue: LogQueue[Any], job: Any) -> Any:
    from cursus.storage.disk.write_queue import _Entry

    return _Entry(job, queue._loop.create_future(), closes=True)


def _write_twice(files: PartitionFiles, units: Any) -> None:
    """A batch that made the log roll is written once more."""
    before = files.extent().bases
    _WRITE(files, units)
    if files.extent().bases != before and units[-1].count == 1:
        files._next = units[-1].first  # otherwise the engine skips what it has written
        _WRITE(files, units[-1:])


# -- groups, producers, journal ------------------------------------------------------------


def _shown_at_once(groups: Groups, group: Any, topic: str, given: Any) -> Any:
    accepted = _SNAPSHOT(groups, group, topic, given)
    group.state.offsets.setdefault(topic, {}).update(given)
    return accepted


async def _live_at_once(groups: Groups, record: Any) -> None:
    if record.type == REGISTRATION and groups.get(record.group) is None:
        from cursus.broker.coordinator.group_offsets import LiveGroup

        state = GroupState(record.group, record.topic, record.partition_count, record.epoch)
        groups._groups[record.group] = LiveGroup(state)
        groups._epochs[record.group] = record.epoch
        asyncio.get_running_loop().create_task(_WRITE_LIFE(groups, record))
    else:
        await _WRITE_LIFE(groups, record)


def _check_commit_despite_mark(groups: Groups, group: str, topic: str, offsets: Any) -> Any:
    return _check_offsets(groups.require_group(group), topic, offsets)


def _validate_against_durable(
    producers: Producers, records: Any, first: int, *, idempotent: bool
) -> None:
    """Validate the next request against the durable state instead of the accepted state."""
    before = dict(producers.state)
    _ADDED(producers, records, first, idempotent=idempotent)
    producers.state = before


def _first_partition_only(transactions: Transactions, state: Any) -> Any:
    with patch.object(type(state), "partitions", lambda self: _PARTITIONS(self)[:1]):
        return _CARRIED_OUT(transactions, state)


def _not_marked(topics: Topics, topic: str, refusal: Any) -> None:
    """Let other requests use a topic while it is being deleted."""


def _unsynced_snapshot(files: AggregateFiles, snapshots: Any) -> Any:
    """A snapshot is acknowledged without an fsync."""
    from cursus.layout import FileKind

    file = files._file(FileKind.AGGREGATE_SNAPSHOTS)
    with patch.object(type(file), "fsync", _nothing):
        return _SAVE_SNAPSHOT(files, snapshots)


_FAIL = LogQueue._fail
_WRITE = PartitionFiles.write
_SNAPSHOT = Groups._add_snapshot
_WRITE_LIFE = Groups.write_lifecycle_record
_ADDED = Producers.track_records
_CARRIED_OUT = Transactions._append_commit
_SAVE_SNAPSHOT = AggregateFiles.save_snapshots

from cursus.formats.metadata.journal import Transaction  # noqa: E402

_PARTITIONS = Transaction.partitions

MUTANTS: Final = {
    "answer-before-fsync": _bug(
        "an answer before the fsync", LogQueue, "when_durable", _acknowledge_at_once
    ),
    "answers-out-of-order": _bug("answers out of order", LogQueue, "_advance", _last_first),
    "tentative-shown": _bug(
        "a committed offset that others see before it is durable",
        Groups,
        "_add_snapshot",
        _shown_at_once,
    ),
    "failure-kept-quiet": _bug(
        "a tentative value that stays after a failure", LogQueue, "_fail", _fail_quietly
    ),
    "waiter-lost-at-a-roll": _bug(
        "a lost waiter at a roll", PartitionLog, "roll", _roll_and_forget
    ),
    "wrong-file-synced": _bug(
        "an fsync of the wrong file", ActiveSegment, "sync_log", _sync_the_index
    ),
    "queue-goes-on": _bug(
        "a queued job that runs after a failure", LogQueue, "_fail", _continue_after_failure
    ),
    "topic-gone-under-commit": Mutant(
        "a topic deleted under a waiting commit",
        ((Lifecycle, "refuse_if_referenced", _nothing),),
    ),
    "one-partition-only": _bug(
        "a transaction finished in one partition only",
        Transactions,
        "_append_commit",
        _first_partition_only,
    ),
    "repeat-answered-early": _bug(
        "a repeated publish answered before the first is durable",
        Producers,
        "end_of",
        lambda *_: 0,
    ),
    "written-twice": _bug("a record written twice", PartitionFiles, "write", _write_twice),
    "judged-by-durable": _bug(
        "a request judged by what is durable, not by what was accepted",
        Producers,
        "track_records",
        _validate_against_durable,
    ),
    "group-before-registration": _bug(
        "a group that takes commits before its registration is durable",
        Groups,
        "write_lifecycle_record",
        _live_at_once,
    ),
    "growth-takes-commits": _bug(
        "a group that takes commits of its old epoch while it grows",
        Groups,
        "check_commit",
        _check_commit_despite_mark,
    ),
    "topic-not-marked": _bug(
        "a topic that others use while it is deleted", Topics, "mark", _not_marked
    ),
    "close-drops-writes": _bug(
        "a close that drops what waits to be written", LogQueue, "close", _close_at_once
    ),
    "snapshot-not-synced": _bug(
        "an aggregate's snapshot acknowledged without an fsync",
        AggregateFiles,
        "save_snapshots",
        _unsynced_snapshot,
    ),
}
