"""The sample of ``make test-slow`` must detect every mutant, an engine with a deliberate bug."""

import pytest

from campaigns.crash.harness import Examination, Report
from campaigns.crash.mutants import MUTANTS, Mutant
from campaigns.crash.recording import record
from campaigns.crash.sample import CI_SAMPLER, STARTUP_SAMPLER, list_moments_before_syncs
from campaigns.crash.workloads import WORKLOADS


def caught(mutant: Mutant) -> Report:
    """Examine the sample of ``test_invariants.py`` until a state breaks an invariant."""
    with mutant.patched():
        recording = record(WORKLOADS[mutant.workload](), mutant.wrap)
        examination = Examination(
            recording, wrap=mutant.wrap, startup_sampler=STARTUP_SAMPLER, real_remedies=0, stop_at=1
        )
        if not mutant.killed:
            return examination.examine(CI_SAMPLER.choose_workload_states(recording))
        for moment in reversed(list_moments_before_syncs(recording)):
            if examination.killed([moment]).invariants:
                break
        return examination.report


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_engine_is_caught_by_the_invariant_that_it_breaks(name: str) -> None:
    mutant = MUTANTS[name]
    report = caught(mutant)
    assert report.invariants, f"nobody noticed that {mutant.broken}"
    assert set(report.invariants) <= mutant.invariant | {"continues"}, report.violations


def test_the_sample_has_one_of_the_few_states_that_show_an_unsynced_compaction_marker() -> None:
    assert caught(MUTANTS["marker-directory-not-synced"]).invariants == {"starts": 1}


def test_there_are_more_than_twelve_of_them_and_each_breaks_something_else() -> None:
    assert len({mutant.broken for mutant in MUTANTS.values()}) == len(MUTANTS) >= 12
