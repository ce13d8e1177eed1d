"""Mutants that each restore a former bug of the verdict or the startup, for ``test_mutants.py``.

A mutant patches one function for the duration of a test. Only this module names the patched
functions. If one of them no longer exists, its test fails.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from campaigns.contradictions import encoding
from cursus import layout
from cursus.broker.startup_repairs import StartupRepairer
from cursus.formats.segment import control_record
from cursus.replay import openings
from cursus.replay.changes import commit, planner, storage_state
from cursus.replay.checks import aggregates, transactions
from cursus.replay.checks.producers import ProducerIndex
from cursus.replay.judging import journal_step, partition_data
from cursus.replay.openings import Opening, Write

Patched = Callable[[], AbstractContextManager[Any]]


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug, which ``broken`` describes."""

    broken: str
    patched: Patched


def _patch(owner: Any, name: str, replacement: Any) -> Patched:
    return lambda: patch.object(owner, name, replacement)


def _yield_nothing(*_: Any, **__: Any) -> Iterator[Any]:
    return iter(())


# -- commits that are decided ------------------------------------------------------------------

_REAL_PLAN_APPEND: Final = commit.CommitPlanner._plan_append


def _trust_checkpoint(planner: Any, state: Any, key: Any, staged: Sequence[Any]) -> Any:
    """Treat every sequence number in the producer checkpoint as written."""
    log = planner._storage.logs.get(key)
    producers = {} if log is None else log.producers
    names = {record.producer_id.decode() for record in staged}
    names.add(control_record.marker_producer_id(state.id))
    if all(name in producers and producers[name].epoch >= state.epoch for name in names):
        return None
    return _REAL_PLAN_APPEND(planner, state, key, staged)


@contextmanager
def _checkpoint_says_written() -> Iterator[None]:
    with (
        patch.object(ProducerIndex, "_find_ahead_of_log", lambda *_: []),
        patch.object(commit.CommitPlanner, "_plan_append", _trust_checkpoint),
    ):
        yield


_REAL_STORAGE_APPEND: Final = storage_state.StorageState.append


def _marker_by_producer(planner: Any, state: Any, key: Any, staged: Sequence[Any]) -> Any:
    """Treat a marker as written if any record has its producer ID."""
    written = planner._log_contents.get(key)
    if written is None or control_record.marker_producer_id(state.id) not in written.producers:
        return _REAL_PLAN_APPEND(planner, state, key, staged)

    def without_marker(storage: Any, where: Any, records: Sequence[Any]) -> Any:
        data_records = [record for record in records if not record.transaction_marker]
        return _REAL_STORAGE_APPEND(storage, where, data_records or records)

    with patch.object(storage_state.StorageState, "append", without_marker):
        return _REAL_PLAN_APPEND(planner, state, key, staged)


def _increment_without_error(counter: int, _what: str) -> int:
    return min(counter + 1, encoding.LAST)


@contextmanager
def _no_last_offset() -> Iterator[None]:
    """Ignore the maximum offset of a log."""
    endless = SimpleNamespace(**{**vars(layout), "MAX_OFFSET": 2**70})
    with patch.object(storage_state, "layout", endless):
        yield


# -- what a start does to files --------------------------------------------------------------------

_REAL_APPLY_CHANGES: Final = StartupRepairer.apply_changes
_REAL_PREDICT_OUTCOMES: Final = openings._predict_outcomes


def _skip_last_change(repairer: StartupRepairer, planned: Iterable[Opening]) -> None:
    """Skip the last change that the verdict has announced."""
    _REAL_APPLY_CHANGES(repairer, list(planned)[:-1])


def _truncate_one_more_byte(repairer: StartupRepairer, planned: Iterable[Opening]) -> None:
    """Truncate a file by one byte too many."""

    def truncate_further(change: Any) -> Any:
        is_truncation = (
            isinstance(change, Write) and not change.data and change.size == change.keeps > 0
        )
        return (
            replace(change, keeps=change.keeps - 1, size=change.size - 1)
            if is_truncation
            else change
        )

    _REAL_APPLY_CHANGES(
        repairer,
        [replace(item, changes=tuple(map(truncate_further, item.changes))) for item in planned],
    )


def _commit_wrong_payloads(repairer: StartupRepairer, planned: Iterable[Opening]) -> None:
    """A transaction is finished with payloads in capital letters."""

    def uppercase_payloads(change: Any) -> Any:
        if not isinstance(change, Write) or not change.data.startswith(b"\0\0"):
            return change
        topic, _, name = change.path.partition("/")
        partition_key = (topic, int(name.split("_")[1])) if name.endswith(".log") else None
        if partition_key is None or topic == encoding.INTERNAL:
            return change
        items = encoding.records(change.data)
        data = b"".join(
            encoding.frame(*partition_key, offset, replace(item, payload=item.payload.upper()))
            for offset, item in items
        )
        return replace(change, data=data)

    _REAL_APPLY_CHANGES(
        repairer,
        [replace(item, changes=tuple(map(uppercase_payloads, item.changes))) for item in planned],
    )


def _omit_leftover(change: Any) -> Iterator[Any]:
    """The action does not announce the removal of a leftover temporary file."""
    yield from (item for item in _REAL_PREDICT_OUTCOMES(change) if not item.path.endswith(".tmp"))


PLANNERS: Final[dict[str, Mutant]] = {
    "checkpoint-says-written": Mutant(
        "records of a decided commit are looked for in the checkpoint of the producers",
        _checkpoint_says_written,
    ),
    "checkpoint-wins": Mutant(
        "a producer checkpoint ahead of its log counts",
        _patch(ProducerIndex, "_find_ahead_of_log", lambda *_: []),
    ),
    "marker-by-producer": Mutant(
        "a client's record with the producer of a marker is taken for the marker",
        _patch(commit.CommitPlanner, "_plan_append", _marker_by_producer),
    ),
    "internal-topic-written": Mutant(
        "a commit may write to the offsets topic",
        _patch(commit, "layout", SimpleNamespace(**{**vars(layout), "INTERNAL_TOPIC": ""})),
    ),
    "revision-past-its-end": Mutant(
        "a revision at its end is not raised, and nobody minds",
        _patch(commit, "increment_counter", _increment_without_error),
    ),
    "offset-past-its-end": Mutant(
        "a commit is planned for a log that has no offset left", _no_last_offset
    ),
    "any-year": Mutant(
        "times outside the calendar pass",
        _patch(transactions, "find_transaction_problem", lambda _: None),
    ),
    "truncation-not-blocked": Mutant(
        "a truncation is resumed although an open transaction needs the topic",
        _patch(planner.Planner, "_find_blocking_transaction", lambda *_: None),
    ),
    "events-not-foreseen": Mutant(
        "the events that a commit writes are not judged",
        _patch(journal_step.JournalStep, "_add_events_of_planned_commits", lambda *_: None),
    ),
    "journal-loss-untold": Mutant(
        "nobody compares the epochs of journal and logs",
        _patch(journal_step, "report_journal_behind_logs", _yield_nothing),
    ),
    "commits-not-looked-for": Mutant(
        "nobody looks for committed transactions in logs and groups",
        _patch(journal_step.CommittedTransactionCheck, "report_missing_data", _yield_nothing),
    ),
    "head-not-missed": Mutant(
        "a log that never loses its head may begin anywhere",
        _patch(partition_data, "check_log_start", lambda _evidence, log, *_, **__: log),
    ),
    "snapshots-not-compared": Mutant(
        "a snapshot may be ahead of its aggregate",
        _patch(aggregates.AggregateIndex, "_report_snapshots_ahead_of_log", _yield_nothing),
    ),
    "marker-names-loose": Mutant(
        "a compaction marker with a sign in its number is taken for stale",
        _patch(layout, "is_misspelt_marker", lambda _: False),
    ),
    "leftovers-unsaid": Mutant(
        "a leftover that goes with a checkpoint is no part of the action",
        _patch(openings, "_predict_outcomes", _omit_leftover),
    ),
}

EXECUTORS: Final[dict[str, Mutant]] = {
    "skips-one": Mutant(
        "the last action is skipped", _patch(StartupRepairer, "apply_changes", _skip_last_change)
    ),
    "does-more": Mutant(
        "a cut takes one more byte",
        _patch(StartupRepairer, "apply_changes", _truncate_one_more_byte),
    ),
    "finishes-otherwise": Mutant(
        "a transaction is finished with other payloads",
        _patch(StartupRepairer, "apply_changes", _commit_wrong_payloads),
    ),
}
