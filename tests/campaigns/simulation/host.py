"""The simulated machine of all simulations: one seed decides its timing and its disk faults.

Time is virtual: it goes on when nothing is left to do now. File jobs take a random while,
several run side by side, and their effects appear at their beginning or at their end. The
disk is the in-memory file system of the crash harness. Power goes at any of its operations,
and an fsync or a write may fail. Appends to checksum files fail apart from that schedule, and
excuse no failed request.

When the power is gone, so are the loop and the disk: what still runs of the old program
(``finally`` blocks of dead coroutines) can touch nothing.
"""

import errno
import os
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.memory import MemoryFileSystem, Tree
from campaigns.crash.model import Disk, is_checksum_file, is_optional
from campaigns.crash.recording import NOON
from cursus.broker.machine import Machine
from cursus.storage.blocking_loop import CallersLoop
from cursus.storage.disk.durable import Operation
from cursus.storage.disk.executor import DoneCallback, Job


class PowerLossError(BaseException):
    """The power has failed. ``except Exception`` must not catch this."""


class _Unlocked:
    """No other process sees memory."""

    def close(self) -> None:
        """Nothing is held."""


@dataclass
class FaultSchedule:
    """What goes wrong, by the number of the disk operation: from 1, ``None`` for never.

    ``failures``: operations that fail with ``EIO``, counted from the moment at which the
    host is armed. Starts on failing disks are the crash harness's.
    """

    power: int | None = None
    failures: frozenset[int] = frozenset()


@dataclass
class SimulatedHost:
    """One boot of a machine, from power on to power off. ``time`` is in virtual seconds."""

    rng: random.Random
    tree: Tree
    time: float
    accidents: FaultSchedule
    operations: int = 0
    dead: bool = False
    dead_by_accident: bool = False
    #: Operations fail from now on, and so many there were since.
    armed: bool = False
    since: int = 0
    #: Has an operation of the disk failed?
    failed: bool = False
    counts: Counter[str] = field(default_factory=Counter)
    history: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.disk = MemoryFileSystem(self.tree, self._observe, clock=self.now_ns())
        self.loop = CallersLoop(lambda: self.time, self._pass)
        self.loop.set_exception_handler(self._unhandled)
        self.errors: list[str] = []
        self._checksum_rng = random.Random(hash(self.rng.getstate()[1]))

    def now_ns(self) -> int:
        """The clock of the machine."""
        return NOON + int(self.time * 1e9)

    def _pass(self, seconds: float) -> None:
        self.time += seconds
        self.disk.clock = self.now_ns()

    def _unhandled(self, _loop: object, context: dict[str, Any]) -> None:
        if not self.dead:
            self.errors.append(f"{context.get('message')}: {context.get('exception')!r}")

    def take_checksums(self, operation: Operation, *, may_fail: bool) -> bool:
        """Return whether this is an append of checksums or history. A few checksums fail."""
        is_append = operation.kind in {"create", "write"} and is_optional(operation.path)
        may_fail = may_fail and is_checksum_file(operation.path)
        if is_append and may_fail and self._checksum_rng.random() < 0.01:
            self.counts["failed append of checksums"] += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO), operation.path)
        return is_append

    def _observe(self, operation: Operation) -> None:
        if self.dead:
            raise PowerLossError
        if self.take_checksums(operation, may_fail=self.armed and bool(self.accidents.failures)):
            return
        self.operations += 1
        if self.operations == self.accidents.power:
            self.counts["power lost"] += 1
            self.dead = self.dead_by_accident = True
            self.loop.stop()
            raise PowerLossError
        if self.armed:
            self.since += 1
        if self.since in self.accidents.failures:
            self.since += 1
            self.failed = True
            self.counts[f"failed {operation.kind}"] += 1
            self.history.append(f"{operation.kind} of {operation.path} fails")
            raise OSError(errno.EIO, os.strerror(errno.EIO), operation.path)

    def executor(self, job: Job, done: DoneCallback) -> None:
        """Run a job in virtual time; what it does appears when it begins, or when it ends."""
        spent = min(self.rng.expovariate(400), 0.05)
        if self.rng.random() < 0.5:
            self.loop.call_soon(self._run_and_tell, job, done, spent)
        else:
            self.loop.call_later(spent, self._run_and_tell, job, done, 0.0)

    def _run_and_tell(self, job: Job, done: DoneCallback, later: float) -> None:
        result, error = self._run(job)
        if later:
            self.loop.call_later(later, done, result, error)
        else:
            done(result, error)

    @staticmethod
    def _run(job: Job) -> tuple[Any, BaseException | None]:
        try:
            return job(), None
        except Exception as error:
            return None, error

    def machine(self) -> Machine:
        """Return the ``Machine`` through which the engine uses this host."""
        return Machine(
            files=self.disk,
            make_log_dir=lambda _: None,
            lock_log_dir=lambda _: _Unlocked(),
            lock_partition=None,
            evidence=lambda _: MemoryEvidence(self.disk.tree()),
            now_ns=self.now_ns,
            ticks_ns=self.now_ns,
        )

    # -- the end ---------------------------------------------------------------------------

    def end(self) -> None:
        """Power off, so that no code of this boot has any further effect."""
        self.dead = True
        self.loop.close()
        # The garbage collector later runs the ``finally`` blocks of unfinished tasks. A closed loop
        # would raise an error if one of them woke another task.
        self.loop.call_soon = lambda *_, **__: None

    def left_by_power_loss(self) -> Iterator[Tree]:
        """Disks that a loss of power may have left, in random order."""
        disk = Disk(MemoryFileSystem(self.tree).root)
        for event in self.disk.trace:
            disk.take(event)
        yield from disk.shuffled(self.rng)
