"""The crash harness must detect every mutant, which is an engine with a deliberate bug."""

from __future__ import annotations

import random

import pytest

from campaigns.crash.harness import Examination, Report
from campaigns.crash.model import crash_states
from campaigns.crash.mutants import MUTANTS, Mutant
from campaigns.crash.recording import record
from campaigns.crash.workloads import WORKLOADS


def caught(mutant: Mutant) -> Report:
    """Examine states in random order until one breaks an invariant."""
    with mutant.patched():
        recording = record(WORKLOADS[mutant.workload](), mutant.wrap)
        examination = Examination(recording, wrap=mutant.wrap, real_remedies=0, stop_at=1)
        if mutant.killed:
            for moment in range(len(recording.trace), 0, -1):
                if examination.killed([moment]).invariants:
                    break
            return examination.report
        states = crash_states(recording.trace, seed=3, disk=recording.disk())
        random.Random(3).shuffle(states)
        return examination.examine(states)


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_engine_is_caught_by_the_invariant_that_it_breaks(name: str) -> None:
    mutant = MUTANTS[name]
    report = caught(mutant)
    assert report.invariants, f"nobody noticed that {mutant.broken}"
    assert set(report.invariants) <= mutant.invariant | {"continues"}, report.violations


def test_there_are_more_than_twelve_of_them_and_each_breaks_something_else() -> None:
    assert len({mutant.broken for mutant in MUTANTS.values()}) == len(MUTANTS) >= 12
