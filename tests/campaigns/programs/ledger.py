"""Judge the runs of a program by what it has noted, and by what the broker has stored.

*lost record*     no commit passes a record whose work is not finished
*lost result*     no commit passes a record whose result is not stored
*doubled result*  with transactions, exactly the committed records have a result, and only one
*no progress*     a run that finishes records without an accident commits some, or raises an error
*repeats*         a run repeats no more records than the manual says for its shape
*hang*            a run ends
*error*           a run raises only what the manual says for its shape
"""

import math
import re
import signal
from collections import Counter
from dataclasses import dataclass

from campaigns.programs.shapes import BATCH_READS, CLOSES, STOPS, Shape
from campaigns.simulation.ledger import check_invariant

#: The exceptions with which an interruption itself ends a program.
_OWN_ERRORS = {"WorkError", "CancelledError", "KeyboardInterrupt"}


@dataclass(frozen=True)
class Run:
    """One run of all members. A record is named by its value, ``PARTITION-OFFSET``."""

    output: str
    exit_codes: list[int]
    #: The records below the committed offsets, and all stored results, after the run.
    committed: set[str]
    results: list[str]

    @property
    def finished(self) -> list[str]:
        return re.findall(r"ledger: finished (\S+)", self.output)

    @property
    def errors(self) -> set[str]:
        return set(re.findall(r"ledger: raised (\S+)", self.output))

    @property
    def is_interrupted(self) -> bool:
        return "ledger: interrupted" in self.output


class Ledger:
    def __init__(self, shape: Shape, records: set[str]) -> None:
        self.shape, self.records = shape, records
        self.runs: list[Run] = []

    def add(self, run: Run) -> None:
        """Raises ``InvariantError``."""
        progress = len(run.committed) - (len(self.runs[-1].committed) if self.runs else 0)
        self.runs.append(run)
        self._check_losses(run.committed)
        has_ended = {-signal.SIGALRM, -signal.SIGPROF}.isdisjoint(run.exit_codes)
        check_invariant("hang", has_ended, "the launcher has ended the program")
        self._check_errors(run, progress)
        self._check_progress(run, progress)
        repeats, allowed = len(run.finished) - progress, self._count_allowed_repeats(run)
        check_invariant("repeats", repeats <= allowed, f"{repeats} records, and not {allowed}")

    def conclude(self, rest: set[str]) -> None:
        """``rest`` is what a correct reader of the group has received after the last run."""
        self._check_losses(self.records - rest)

    def _check_losses(self, passed: set[str]) -> None:
        unfinished = passed.difference(*(run.finished for run in self.runs))
        check_invariant("lost record", not unfinished, f"{sorted(unfinished)}")
        results = Counter(self.runs[-1].results)
        if self.shape.results is not None:
            missing = passed.difference(results)
            check_invariant("lost result", not missing, f"{sorted(missing)}")
        if self.shape.has_transactions:
            surplus = results - Counter(passed)
            check_invariant("doubled result", not surplus, f"{sorted(surplus)}")

    def _check_errors(self, run: Run, progress: int) -> None:
        unexpected = run.errors - self._list_allowed_errors(run, progress)
        check_invariant("error", not unexpected, f"raised {sorted(unexpected)}")
        is_killed = run.is_interrupted and self.shape.interruption == "kill"
        codes = set(run.exit_codes) - {0, -signal.SIGKILL if is_killed else 0}
        is_explained = run.errors or (run.is_interrupted and self.shape.interruption == "refusal")
        check_invariant("error", is_explained or not codes, f"exit codes {run.exit_codes}")

    def _list_allowed_errors(self, run: Run, progress: int) -> set[str]:
        shape, allowed = self.shape, set()
        interruption = shape.interruption if run.is_interrupted else None
        if interruption is not None:
            allowed |= _OWN_ERRORS
        if interruption == "refusal":
            allowed |= {"RecordsLost", "NotFound", "TransactionAborted"}
        if interruption in CLOSES:  # the work goes on with what was closed
            allowed |= {"ClientClosed", "CommitFenced", "TransactionAborted"}
        may_stall = interruption is not None or not self._closes_as_holder()
        if may_stall and shape.is_automatic and (progress == 0 or shape.members > 1):
            allowed.add("no_progress")
        splits_batch = shape.reading in BATCH_READS and (
            shape.commits == "each record" or interruption in STOPS
        )
        if shape.has_transactions and (splits_batch or interruption == "retry"):
            allowed.add("batch_mismatch")
        if shape.has_transactions and interruption == "close in the loop":
            allowed |= {"ClientClosed", "TransactionAborted"}
        return allowed

    def _check_progress(self, run: Run, progress: int) -> None:
        shape = self.shape
        has_accident = run.is_interrupted and shape.interruption not in STOPS
        # A program that leaves its loop before its own commit() has chosen to commit nothing.
        skips_commit = run.is_interrupted and shape.commits == "each read"
        has_raised = run.errors or "ledger: caught" in run.output
        if progress or has_raised or has_accident or skips_commit or not run.finished:
            return
        # A limit: such a close looks like a signal in the middle of the work, so it only warns.
        closes_elsewhere = shape.close_through == "atexit" or (
            shape.closed == "client" and not self._closes_in_main()
        )
        is_warned = closes_elsewhere and "commit()" in run.output
        check_invariant("no progress", is_warned, "the next run would do the same, in silence")

    def _closes_in_main(self) -> bool:
        return self.shape.close_through in ("with", "finally", "wait_for")

    def _closes_as_holder(self) -> bool:
        """Can the close know that the last records are finished, without a further read?"""
        shape = self.shape
        is_plain_read = shape.read_through in (None, "wait_for")
        is_holder_known = is_plain_read or shape.reading in BATCH_READS
        return self._closes_in_main() and is_holder_known and shape.work_through != "thread"

    def _count_allowed_repeats(self, run: Run) -> float:
        shape = self.shape
        interruption = shape.interruption if run.is_interrupted else None
        loses_commits = interruption in ("kill", "refusal") and shape.is_automatic
        # A change of the group aborts a transaction, as often as it happens.
        if loses_commits or (shape.has_transactions and shape.members > 1):
            return math.inf
        last_reads = shape.read_size * shape.members
        if interruption in ("supervisor", "retry"):  # each of the two attempts can leave a read
            return 2 * last_reads
        if run.errors or interruption not in (None, *STOPS):
            return last_reads
        if interruption == "commit and break":
            return 0
        if not shape.is_automatic:
            return last_reads if interruption and shape.commits == "each read" else 0
        if interruption is None and shape.reading not in ("one get", "one batch"):
            return 0  # the read that found the end has counted the last records
        if not self._closes_as_holder():
            return last_reads
        # A loop has not got past the record at which it stops.
        is_in_loop = shape.reading not in ("get", "one get")
        stops_after_work = interruption in ("break after", "close in the loop")
        return shape.members if is_in_loop and stops_after_work else 0
