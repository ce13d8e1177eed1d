"""Run the bank simulation on a few seeds and on its mutants. ``make simulate BANK=1`` runs more."""

from collections import Counter

import pytest

from campaigns.simulation.bank import simulate_bank
from campaigns.simulation.bank_mutants import MUTANTS, MutantCase
from campaigns.simulation.campaign import format_violation

SEEDS = 10
#: If a change of the code has moved a bug away from its seed, this many other seeds are tried.
EXTRA_SEEDS = 40
#: Events that must occur in the runs; otherwise the seeds do not test them.
REQUIRED_EVENTS = {
    *("power lost", "killed", "connections cut", "abort", "fence", "time out"),
    *("orders committed", "transfers committed", "snapshots saved", "groups grown"),
    *("OutcomeUnknown", "Fenced", "TransactionAborted", "VersionConflict"),
}


def test_sums_and_histories_survive(size) -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS + EXTRA_SEEDS):
        report = simulate_bank(seed)
        assert report.violation is None, format_violation(report)
        counts += report.counts
        if seed >= size(3, SEEDS) - 1 and set(counts) >= REQUIRED_EVENTS:
            break
    assert set(counts) >= REQUIRED_EVENTS


def test_a_seed_repeats_itself() -> None:
    """The simulation is deterministic. The choice of the seed does not matter."""
    assert simulate_bank(3).trace == simulate_bank(3).trace != ""


@pytest.mark.parametrize("found", MUTANTS, ids=lambda found: found.bug.broken)
def test_a_mutant_is_found(found: MutantCase) -> None:
    with found.bug.applied():
        violations = (simulate_bank(seed).violation for seed in [found.seed, *range(EXTRA_SEEDS)])
        assert any(text and text.startswith(f"{found.invariant}:") for text in violations)
