"""Restart the engine without a reboot, retry, and only then cut the power.

A restarted engine reads the page cache, which can show more than the disk has. Two sequences check
that it promises nothing on that basis::

    kill            the process dies just before a sync, so its last writes are only in the cache
    failed-fsync    an fsync fails, and the process is stopped; the pages stay readable, but no
                    later fsync writes them (``model.py``)

Then the engine starts, the client retries its request, and the workload continues. After each of
these steps, a power cut drops everything unsynced, and ``harness.py`` checks the remaining files.
Whatever was read or acknowledged must be there, and an idempotent retry must be there once.

The operator follows the engine's advice: if it asks for a reboot, that comes before the start.
"""

import random
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import chain, islice, product, zip_longest
from typing import Final

from campaigns.crash import faults
from campaigns.crash.harness import Examination, Report, observe
from campaigns.crash.memory import ROOT, MemoryFileSystem, Tree, replay_trace
from campaigns.crash.model import Disk, State
from campaigns.crash.operations import UNDECLARED, Delete, DropTail, Operation
from campaigns.crash.recording import (
    NOON,
    SETTINGS,
    Recording,
    StartedEngine,
    Step,
    Workload,
    Wrap,
    machine,
    run_setup,
)
from campaigns.crash.sample import SYNCS
from campaigns.crash.world import World, difference
from cursus.broker.blocking import BlockingRuntime

KILL: Final = "kill"
FAILED_FSYNC: Final = "failed-fsync"
SEQUENCES: Final = (KILL, FAILED_FSYNC)
#: Operations of the workload that follow the retry.
_LATER_OPERATIONS: Final = 2


@dataclass(frozen=True, slots=True)
class Restart:
    """One run of a sequence, which hits disk operation number ``at`` in request ``request``.

    A read makes the engine sync, so only some runs have one before the retry. After a failed fsync,
    the process is killed unless it ``shuts_down``. With ``lasting``, the disk fails until then.
    """

    sequence: str
    request: int
    at: int
    reads_first: bool
    lasting: bool = False
    shuts_down: bool = False


class RestartExamination:
    """Runs the sequences on one workload. ``reboots`` counts the runs that were advised one."""

    def __init__(self, workload: Workload, wrap: Wrap = lambda system: system) -> None:
        self.report = Report()
        self.reboots = 0
        self._workload = workload
        self._wrap = wrap
        self._base = run_setup(workload, wrap)
        self._undisturbed = faults.run(workload, self._base, None, wrap)
        self._settled: set[bytes] = set()

    def list_restarts(self, sequence: str, seed: int) -> list[Restart]:
        """Return all runs in random order, but one for each kind of sync before any second one."""
        run, operations = self._undisturbed, self._workload.operations
        steps = run.recording.steps[-len(operations) :]
        syncs = SYNCS if sequence == KILL else {"fsync"}
        endings = [{}] if sequence == KILL else [{}, {"shuts_down": True}, {"lasting": True}]
        by_kind = defaultdict(list)
        for at, (effect, moment) in enumerate(zip(run.effects, run.effect_moments, strict=True), 1):
            if effect.kind in syncs and moment < run.moments[0]:
                request = sum(step.begun <= moment for step in steps) - 1
                suffix = effect.path.rpartition(".")[2] if effect.kind == "fsync" else ""
                by_kind[type(operations[request]), suffix] += [
                    Restart(sequence, request, at, reads_first, **ending)
                    for reads_first, ending in product((False, True), endings)
                ]
        rng = random.Random(seed)
        groups = [rng.sample(group, len(group)) for group in by_kind.values()]
        rng.shuffle(groups)
        return list(filter(None, chain(*zip_longest(*groups))))

    def examine(self, restarts: Iterable[Restart]) -> Report:
        """Run each sequence, also after one has violated an invariant."""
        for restart in restarts:
            name = f"{self._workload.name}, {restart}"
            try:
                self._examine(restart, name)
            except Exception as error:  # whatever an engine raises here is a violation
                self.report.violate("continues", f"{name}: {type(error).__name__}: {error}")
        return self.report

    def _examine(self, restart: Restart, name: str) -> None:
        run, moment = self._run_first_process(restart)
        recording = replace(run.recording, name=name)
        disk = recording.disk()
        for event in recording.trace[:moment]:
            disk.take(event)
        system = replay_trace(recording.base, recording.trace[:moment], clock=NOON)
        if run.advises_reboot:
            self.reboots += 1
            system = MemoryFileSystem(cut_power(disk), clock=NOON)
            disk = Disk(system.root)
        self._check(recording, [State(system.tree(), [moment])])
        with BlockingRuntime.start(ROOT, SETTINGS, machine(system, self._wrap(system))) as runtime:
            if runtime.storage is None:
                return  # the check above has judged the refusal, and has tried its remedy
            engine = StartedEngine(system, runtime, {}, World(), World(), [])
            self._run_second_process(restart, engine, recording, moment)
        states, taken = [], 0
        for step in engine.steps:
            for event in system.trace[taken : step.acknowledged]:
                disk.take(event)
            taken = step.acknowledged
            states.append(State(cut_power(disk), [taken]))
        self._check(
            Recording(name, system.trace, engine.steps, World(), {}, earlier=recording), states
        )

    def _run_first_process(self, restart: Restart) -> tuple[faults.FaultedRun, int]:
        """Return the run of the first process, and the moment at which that process ends."""
        if restart.sequence == KILL:
            return self._undisturbed, self._undisturbed.effect_moments[restart.at - 1]
        requests = self._workload.operations[: restart.request + 1]
        fault = faults.Fault(restart.at, lasting=restart.lasting)
        run = faults.run(
            replace(self._workload, operations=requests), self._base, fault, self._wrap, reads=False
        )
        assert not run.broken, run.broken
        return run, run.moments[restart.shuts_down]

    def _run_second_process(
        self, restart: Restart, engine: StartedEngine, first: Recording, moment: int
    ) -> None:
        """Read, retry and continue. ``engine.steps`` gets what each step has promised."""
        operations = self._workload.operations[restart.request :][: 1 + _LATER_OPERATIONS]
        interrupted = operations[0]
        worlds = [world.started() for world in first.allowed(moment)[0]]
        expected = faults.Expected(worlds)
        if restart.sequence == KILL and isinstance(interrupted, Delete):
            # The next engine does not own the directory, so it never syncs the removal of the logs.
            # They can come back as an orphan (docs/spec/README.md, decision 34).
            expected.left["the killed deletion"] = frozenset({UNDECLARED})
        # A read does not promise that the records of an unacknowledged truncation stay away.
        if restart.reads_first and not isinstance(interrupted, DropTail):
            self._read(engine, expected, interrupted)
        for operation in operations:
            violation, _ = faults.run_step(engine, operation, expected)
            assert violation is None, f"{operation!r:.120}: {violation}"
        self._read(engine, expected, operations[-1])

    def _read(self, engine: StartedEngine, expected: faults.Expected, last: Operation) -> None:
        """Read everything. Only the worlds that agree with the result remain possible."""
        seen = observe(engine.runtime, self._undisturbed.recording.groups)
        # A running engine has dropped the expired producers, which a start restores.
        differences = [difference(replace(it, producers={}), seen) for it in expected.worlds]
        assert None in differences, f"a client reads {differences[-1]}"
        worlds = [it for it, text in zip(expected.worlds, differences, strict=True) if not text]
        expected.worlds = worlds
        engine.system.mark("read")
        now = len(engine.system.trace)
        engine.steps.append(Step(last, worlds, now, now, worlds, expected.refuses))

    def _check(self, recording: Recording, states: list[State]) -> None:
        examination = Examination(recording, wrap=self._wrap, real_remedies=0)
        examination.report, examination._settled = self.report, self._settled
        examination.examine(states)


def cut_power(disk: Disk) -> Tree:
    """Return the files without anything that is not durable."""
    _all_kept, all_lost = islice(disk.states(random.Random(0)), 2)
    return all_lost
