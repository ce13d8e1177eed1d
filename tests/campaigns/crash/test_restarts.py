"""A sample of the restarts before a power cut (``restarts.py``). ``make crash`` runs many more."""

import pytest

from campaigns.crash.restart_mutants import RESTART_MUTANTS
from campaigns.crash.restarts import FAILED_FSYNC, KILL, SEQUENCES, RestartExamination
from campaigns.crash.workloads import WORKLOADS

IN_CI = {"produce", "groups", "transactions", "snapshot-rewrites"}


@pytest.mark.parametrize("sequence", SEQUENCES)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in IN_CI else pytest.mark.full_size)
        for name in WORKLOADS
    ],
)
def test_a_power_cut_takes_nothing_that_a_restart_has_promised(name, sequence, size) -> None:
    examination = RestartExamination(WORKLOADS[name]())
    restarts = examination.list_restarts(sequence, seed=0)[: size(3, 12)]
    report = examination.examine(restarts)
    assert not report.violations, "\n".join(report.violations)
    assert report.states > len(restarts) > 0


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", RESTART_MUTANTS)
def test_an_engine_that_trusts_the_page_cache_is_caught(name: str) -> None:
    mutant = RESTART_MUTANTS[name]
    with mutant.patched():
        examination = RestartExamination(WORKLOADS[mutant.workload]())
        for restart in examination.list_restarts(KILL if mutant.killed else FAILED_FSYNC, seed=0):
            if examination.examine([restart]).invariants:
                break
    report = examination.report
    assert report.invariants, f"nobody noticed that {mutant.broken}"
    assert set(report.invariants) <= mutant.invariant | {"continues"}, report.violations
