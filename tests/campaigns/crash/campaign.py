"""``make crash``: run named and random workloads until enough crash states have been checked.

    python -m campaigns.crash.campaign --states 100000 --seed 0 --jobs 2

A *task* runs one part of the campaign on one workload. The part ``power-cut`` checks the workload's
crash states against the invariants (``harness.py``), also those of a crash during startup repairs.
States are counted once by their content, over all tasks. The parts ``kill`` and ``failed-fsync``
restart the engine before they cut the power (``restarts.py``). All three grow with ``--states``,
and a small run has a sample of every named workload.

    python -m campaigns.crash.campaign --faults 8 --jobs 2
    python -m campaigns.crash.campaign --faults 8 --seed 5 --sample 300

makes the disk fail instead (``faults.py``): at every operation of the named workloads and of so
many random ones, in every way, and in starts after crashes. ``--sample`` draws so many errors.

The campaign continues after a violation. It ends with the command that repeats each failed task,
and then has the exit status 1.
"""

import argparse
import logging
import multiprocessing
import random
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice

from campaigns.crash.faults import FaultExamination, faults
from campaigns.crash.harness import Examination, Report
from campaigns.crash.model import State, crash_states, fingerprint, omit_optional
from campaigns.crash.random_workloads import random_workload
from campaigns.crash.recording import Recording, Workload, record
from campaigns.crash.restarts import SEQUENCES, RestartExamination
from campaigns.crash.workloads import WORKLOADS

POWER_CUT, DISK_ERROR = "power-cut", "disk-error"
#: Starts of one task that are crashed into themselves: at most so many, and one in so many states.
NESTED, STATES_PER_NESTED = 40, 50
#: Starts of one workload that meet failing disks.
FAULTY_STARTS = 6
#: In a sample, one error in so many hits a start.
ERRORS_PER_FAULTY_START = 8
#: Each sequence of ``restarts.py`` runs once for so many crash states.
STATES_PER_RESTART = 40
#: The states are divided so that at least so many random workloads get a share.
RANDOM_WORKLOADS = 4


@dataclass(frozen=True, slots=True)
class Task:
    """One part on one workload, which is a name, or the seed of a random one.

    ``sample`` limits the states, restarts or errors. ``None`` means all.
    """

    part: str
    workload: str
    seed: int
    sample: int | None

    def make_workload(self) -> Workload:
        name = self.workload
        return WORKLOADS[name]() if name in WORKLOADS else random_workload(int(name))

    def format_failure(self) -> str:
        sample = "" if self.sample is None else f" --sample {self.sample}"
        return (
            f"FAILED {self.part} of workload {self.workload}: cd tests && python -m "
            f"campaigns.crash.campaign --only {self.part} {self.workload} "
            f"--seed {self.seed}{sample}"
        )


@dataclass(slots=True)
class Result:
    """What tasks have found. ``seen`` has the fingerprints of the part ``power-cut``."""

    report: Report = field(default_factory=Report)
    seen: set[bytes] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)


# -- one task ------------------------------------------------------------------------------


class _Counting(Examination):
    """Notes the content of every state that was examined."""

    def __init__(self, recording: Recording, nested: int) -> None:
        super().__init__(recording, nested=nested)
        self.seen: set[bytes] = set()

    def _examine(self, state: State, *, nested: bool) -> None:
        key = fingerprint(omit_optional(state.tree))
        if key not in self.seen:
            self.seen.add(key)
            super()._examine(state, nested=nested)


def _draw_sample[T](items: Sequence[T], size: int | None, seed: int) -> Sequence[T]:
    return items if size is None or size >= len(items) else random.Random(seed).sample(items, size)


def _run_power_cuts(task: Task) -> Result:
    recording = record(task.make_workload())
    states = crash_states(
        recording.trace, seed=task.seed, disk=recording.disk(), tears=4, mixtures=6
    )
    nested = NESTED if task.sample is None else min(NESTED, task.sample // STATES_PER_NESTED)
    examination = _Counting(recording, nested)
    examination.examine(_draw_sample(states, task.sample, task.seed))
    return Result(examination.report, examination.seen)


def _run_restarts(task: Task) -> Result:
    examination = RestartExamination(task.make_workload())
    restarts = examination.list_restarts(task.part, task.seed)[: task.sample]
    report = examination.examine(restarts)
    counts = {f"{task.part} restarts": len(restarts), "advised reboots": examination.reboots}
    return Result(report, counts=Counter(counts))


def _run_disk_errors(task: Task) -> Result:
    examination = FaultExamination(task.make_workload(), mixtures=2, inside=True)
    in_starts = None if task.sample is None else task.sample // ERRORS_PER_FAULTY_START
    if in_starts != 0:
        examination.examine_starts(task.seed, FAULTY_STARTS, sample=in_starts)
    remaining = None if task.sample is None else task.sample - examination.runs
    for fault in _draw_sample(list(faults(examination.effects)), remaining, task.seed):
        examination.examine(fault)
    return Result(examination.report, counts=Counter({"injected errors": examination.runs}))


PARTS = {
    POWER_CUT: _run_power_cuts,
    **dict.fromkeys(SEQUENCES, _run_restarts),
    DISK_ERROR: _run_disk_errors,
}


def run_task(task: Task) -> Result:
    """Run a task in a worker process."""
    try:
        return PARTS[task.part](task)
    except Exception as error:  # the workload itself failed: that is a finding too
        result = Result()
        result.report.violate("workload", f"{task}: {type(error).__name__}: {error}")
        return result


# -- the campaign --------------------------------------------------------------------------


def _list_workloads(seed: int) -> Iterator[str]:
    """Yield the named workloads, and then an endless series of random ones."""
    yield from WORKLOADS
    yield from map(str, count(seed * 1000))


def divide_sample(part: str, randoms: int, seed: int, sample: int | None) -> Iterator[Task]:
    """Divide a sample evenly among the named workloads and so many random ones."""
    names = list(islice(_list_workloads(seed), len(WORKLOADS) + randoms))
    random.Random(seed).shuffle(names)
    for number, name in enumerate(names):
        share = None if sample is None else len(range(number, sample, len(names)))
        if share != 0:
            yield Task(part, name, seed, share)


class Campaign:
    """Runs tasks in worker processes, and adds up their results."""

    def __init__(self) -> None:
        self.total = Result()
        self.failed: list[Task] = []

    def plan_crashes(self, states: int, seed: int) -> Iterator[Task]:
        """Yield tasks until their results have ``states`` distinct crash states."""
        for sequence in SEQUENCES:
            restarts = max(1, states // STATES_PER_RESTART)
            yield from divide_sample(sequence, RANDOM_WORKLOADS, seed, restarts)
        least = len(WORKLOADS) + RANDOM_WORKLOADS
        share = max(1, states // least)
        for number, name in enumerate(_list_workloads(seed)):
            # A workload that fails has no states, and must not keep the campaign from ending.
            missed = share * self.total.report.invariants["workload"]
            if number >= least and len(self.total.seen) + missed >= states:
                return
            yield Task(POWER_CUT, name, seed, share)

    def run(self, tasks: Iterable[Task], jobs: int) -> None:
        """Run the tasks. The next one is asked for only when a worker is free."""
        coming = iter(tasks)
        # The engine's log of the injected errors would bury the results.
        with multiprocessing.Pool(jobs, initializer=logging.disable) as pool:
            running = {task: pool.apply_async(run_task, (task,)) for task in islice(coming, jobs)}
            while running:
                next(iter(running.values())).wait(0.05)
                for done in [task for task, result in running.items() if result.ready()]:
                    self._add_result(done, running.pop(done).get())
                    if (task := next(coming, None)) is not None:
                        running[task] = pool.apply_async(run_task, (task,))

    def _add_result(self, task: Task, result: Result) -> None:
        report = result.report
        self.total.report.add(report)
        self.total.seen |= result.seen
        self.total.counts += result.counts
        if report.invariants:
            self.failed.append(task)
        name = f"{task.part} {task.workload}"
        line = f"{name:<40}{report.states:>6} states, {report.invariants.total()} violations"
        print(line, *report.violations, sep="\n    ", flush=True)

    def print_summary(self, seconds: float) -> None:
        report = self.total.report
        counts = self.total.counts + Counter(
            {"distinct crash states": len(self.total.seen), "crashes inside a start": report.nested}
        )
        print(f"\n{report.states} states in {seconds:.0f} s")
        for title, counter in (
            ("tried", counts),
            ("verdicts", report.verdicts),
            ("refusals", report.refusals),
        ):
            print(f"{title}: " + ", ".join(f"{k} {v}" for k, v in sorted(counter.items())))
        print(f"records with a checksum: {report.checked_records}")
        print(f"records with a time: {report.timed_records}")
        print(f"remedies carried out: {report.remedies}")
        print(f"violations: {report.invariants.total()} {dict(report.invariants)}")
        for task in self.failed:
            print(task.format_failure())


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make crash")
    parser.add_argument("--states", type=int, default=100_000)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--seed", type=int, default=0, help="chooses samples and random workloads")
    parser.add_argument("--faults", type=int, metavar="N", help="failing disks; N random workloads")
    parser.add_argument("--sample", type=int, metavar="K", help="K cases of --faults or --only")
    parser.add_argument("--only", nargs=2, metavar=("PART", "WORKLOAD"), help="run one task")
    given = parser.parse_args(argv)
    campaign, begun = Campaign(), time.monotonic()
    tasks: Iterable[Task]
    if given.only is not None:
        tasks = [Task(*given.only, given.seed, given.sample)]
    elif given.faults is not None:
        tasks = divide_sample(DISK_ERROR, given.faults, given.seed, given.sample)
    elif given.sample is not None:
        parser.error("--sample needs --faults or --only; otherwise use --states")
    else:
        tasks = campaign.plan_crashes(given.states, given.seed)
    campaign.run(tasks, given.jobs)
    campaign.print_summary(time.monotonic() - begun)
    return 1 if campaign.failed else 0


if __name__ == "__main__":
    sys.exit(main())
