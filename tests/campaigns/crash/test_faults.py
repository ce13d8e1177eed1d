"""Inject disk errors into every workload. This is a sample; ``make crash FAULTS=8`` runs all."""

import random
from collections import Counter

import pytest

from campaigns.crash.fault_mutants import FAULT_MUTANTS
from campaigns.crash.faults import Fault, FaultExamination, faults
from campaigns.crash.harness import Examination, Report
from campaigns.crash.model import crash_states, is_optional
from campaigns.crash.mutants import Mutant
from campaigns.crash.recording import record
from campaigns.crash.workloads import WORKLOADS

#: One fault of so many is tried here; another number in each workload to begin with.
STRIDE = 60


@pytest.mark.sample(every=5)
@pytest.mark.parametrize("name", WORKLOADS)
def test_no_error_of_the_disk_breaks_an_invariant(name: str) -> None:
    examination = FaultExamination(WORKLOADS[name]())
    first = list(WORKLOADS).index(name)
    for fault in faults(examination.effects, every=STRIDE, first=first):
        examination.examine(fault)
    examination.examine_starts(first, count=1, every=6)
    report = examination.report
    assert not report.violations, "\n".join(report.violations)
    assert report.states > examination.runs > len(examination.effects) // STRIDE


@pytest.mark.sample(every=2)
@pytest.mark.parametrize("name", ["event-streams", "transactions", "snapshot-rewrites"])
def test_a_directory_whose_sync_failed_is_synced_again(name: str) -> None:
    """The next change in the same directory syncs it again, or is refused."""
    examination = FaultExamination(WORKLOADS[name]())
    for at, effect in enumerate(examination.effects, 1):
        if effect.kind == "sync_directory":
            examination.examine(Fault(at))
    assert not examination.report.violations, "\n".join(examination.report.violations)


def test_every_effect_fails_in_every_way() -> None:
    """One that passes and one that lasts at each; what is written in part, too."""
    effects = FaultExamination(WORKLOADS["produce"]()).effects
    told = list(faults(effects))
    assert {fault.at for fault in told} == set(range(1, len(effects) + 1))
    assert Counter(fault.at for fault in told if fault.lasting and fault.part is None) == Counter(
        at
        for at, effect in enumerate(effects, 1)
        if effect.kind == "fsync" or not is_optional(effect.path)
    )
    kinds = {effects[fault.at - 1].kind for fault in told if fault.part is not None}
    assert kinds == {"write"}
    share = [list(faults(effects, every=STRIDE, first=first)) for first in range(STRIDE)]
    assert sorted(map(str, told)) == sorted(str(fault) for part in share for fault in part)


def caught(mutant: Mutant) -> Report:
    """Inject faults until one violates an invariant. Try fsyncs whose bytes stay first."""
    with mutant.patched():
        examination = FaultExamination(WORKLOADS[mutant.workload](), wrap=mutant.wrap, inside=True)
        found = list(faults(examination.effects))
        random.Random(3).shuffle(found)
        found.sort(key=lambda f: (f.lasting, f.again, not f.twice))
        for fault in found:
            examination.examine(fault)
            if examination.report.invariants:
                break
        return examination.report


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", FAULT_MUTANTS)
def test_a_broken_engine_is_caught_by_the_invariant_that_it_breaks(name: str) -> None:
    mutant = FAULT_MUTANTS[name]
    report = caught(mutant)
    assert report.invariants, f"nobody noticed that {mutant.broken}"
    assert set(report.invariants) <= mutant.invariant | {"continues"}, report.violations


@pytest.mark.sample(every=7)
@pytest.mark.parametrize("name", FAULT_MUTANTS)
def test_no_crash_without_an_error_tells_these_engines_from_a_whole_one(name: str) -> None:
    mutant = FAULT_MUTANTS[name]
    with mutant.patched():
        recording = record(WORKLOADS[mutant.workload](), mutant.wrap)
        states = crash_states(recording.trace, seed=3, disk=recording.disk())
        random.Random(3).shuffle(states)
        examination = Examination(recording, wrap=mutant.wrap, real_remedies=0)
        assert not examination.examine(states[:25]).violations
