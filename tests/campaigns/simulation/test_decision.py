"""Crash at every disk operation of a commit that is applied immediately after its decision.

This needs its own test, because only one random seed in 500 loses power between two states of the
journal.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, ClassVar
from unittest.mock import patch

from campaigns.crash.harness import Examination, Report
from campaigns.crash.model import crash_states
from campaigns.crash.operations import FinishTransaction, Journal, Operation, Stages
from campaigns.crash.recording import Workload, record
from campaigns.crash.workloads import WORKLOADS
from campaigns.crash.world import World
from cursus.broker.blocking import BlockingStorage
from cursus.storage.disk.executor import DoneCallback, Job, inline_executor
from cursus.storage.metadata.journal_log import Journal as JournalLog


@dataclass(frozen=True)
class CommitAtOnce(Operation):
    """Nobody waits for the decision before asking for what follows from it."""

    decision: Journal
    finish: FinishTransaction

    refuses: ClassVar[frozenset[str]] = FinishTransaction.refuses

    def run(self, storage: BlockingStorage) -> Any:
        async def committed() -> None:
            transactions = storage.inner.transactions
            transactions.add(self.decision.values)
            await transactions.finish(self.finish.name)

        with patch.object(storage.inner.transactions.journal._queue, "_executor", _slow):
            return storage.run(committed())

    def after(self, world: World) -> Stages:
        for operation in (self.decision, self.finish):
            for stage in operation.after(world):
                yield stage.copy()


def _slow(job: Job, done: DoneCallback, turns: int = 30) -> None:
    """The journal's disk is slower than those of the logs."""
    if turns:
        asyncio.get_running_loop().call_soon(_slow, job, done, turns - 1)
    else:
        inline_executor(job, done)


def examined(**options: int) -> Report:
    """Every state that a crash may leave of such a commit."""
    whole = WORKLOADS["decided-and-deleted"]()
    begun = [item for item in whole.operations if isinstance(item, Journal)]
    finish = next(item for item in whole.operations if isinstance(item, FinishTransaction))
    operations = (*begun[:-1], CommitAtOnce(begun[-1], finish))
    recording = record(Workload("commit-at-once", operations, before=whole.before))
    states = crash_states(recording.trace, seed=1, disk=recording.disk())
    return Examination(recording, real_remedies=0, **options).examine(states)


def test_a_commit_is_there_as_a_whole_or_not_at_all() -> None:
    report = examined()
    assert report.states > 100
    assert not report.violations, "\n".join(report.violations)


def test_records_that_are_written_before_their_decision_are_noticed() -> None:
    async def undecided(journal: JournalLog, name: str) -> Any:
        return journal.latest(name)

    with patch.object(JournalLog, "wait_for_latest_state", undecided):
        assert examined(stop_at=1).violations
