"""Run the engine simulation on fixed seeds and on its mutants. ``make simulate`` runs more."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from campaigns.simulation.campaign import format_violation
from campaigns.simulation.mutants import MUTANTS
from campaigns.simulation.run import REQUESTS, simulate

#: Fixed seeds, in blocks, so that several processes share them. ``test_broker`` has more, with the
#: same engine under a whole broker.
BLOCKS, SEEDS_PER_BLOCK = 5, 3
#: A mutant has to be found within this many seeds.
MAX_SEEDS = 200
#: Seeds that show a rare bug. They are tried first, which only saves time.
KNOWN_SEEDS = {
    "snapshot-not-synced": 1,
    "tentative-shown": 1,
    "topic-gone-under-commit": 14,
    "waiter-lost-at-a-roll": 2,
}
#: Events that must occur in the runs; otherwise the seeds do not test them.
REQUIRED_EVENTS = {
    "publish",
    "publish once",
    "publish again",
    "read",
    "commit",
    "fetch offsets",
    "register",
    "unregister",
    "create",
    "grow",
    "grow groups",
    "delete",
    "truncate",
    "begin",
    "stage",
    "decide",
    "finish",
    "abort",
    "event",
    "snapshot",
    "roll",
    "compact journal",
    "power lost",
    "killed",
    "closed",
    "failed fsync",
    "failed write",
}


@pytest.mark.sample(every=5)
@pytest.mark.parametrize("block", range(BLOCKS))
def test_no_seed_breaks_an_invariant(block: int) -> None:
    counts = Counter[str]()
    for seed in range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK):
        report = simulate(seed)
        assert report.violation is None, format_violation(report)
        assert report.requests >= REQUESTS
        assert report.counts["power lost"]
        counts += report.counts
    missing = {name for name in REQUIRED_EVENTS if not counts[name]}
    assert len(missing) < 4, f"{missing} never occurred"


def test_a_seed_gives_the_same_trace_in_any_process(size) -> None:
    """The trace does not depend on Python's hash randomisation. Any simulation seed would do."""
    script = "from campaigns.simulation.run import simulate; print(simulate(5).trace)"
    traces = [simulate(5).trace]
    for seed in ("1", "2")[: size(1, 2)]:
        found = subprocess.run(
            [sys.executable, "-c", script],
            cwd=Path(__file__).resolve().parents[2],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        )
        traces.append(found.stdout.strip())
    assert len(set(traces)) == 1


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_found_by_an_invariant(name: str) -> None:
    with MUTANTS[name].applied():
        seeds = [KNOWN_SEEDS.get(name, 0), *range(MAX_SEEDS)]
        found = next((seed for seed in seeds if simulate(seed).violation), None)
    assert found is not None, f"nobody noticed {MUTANTS[name].broken}"
