"""Seeds of the bank, and planted bugs; more seeds in ``make simulate BANK=1``."""

from __future__ import annotations

from collections import Counter

import pytest

from campaigns.simulation.bank import simulate_bank
from campaigns.simulation.campaign import told
from campaigns.simulation.planted_bank import PLANTED, Found

SEEDS = 10
#: If a change of the code has moved a bug away from its seed, so many other seeds are tried.
PATIENCE = 40
#: What has to occur, or the seeds prove nothing about it.
OCCURS = {
    *("power lost", "killed", "connections cut", "abort", "fence", "time out"),
    *("orders committed", "transfers committed", "snapshots saved"),
    *("OutcomeUnknown", "Fenced", "TransactionAborted", "VersionConflict"),
}


def test_sums_and_histories_survive(size) -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS + PATIENCE):
        report = simulate_bank(seed)
        assert report.violation is None, told(report)
        counts += report.counts
        if seed >= size(3, SEEDS) - 1 and set(counts) >= OCCURS:
            break
    assert set(counts) >= OCCURS


def test_a_seed_repeats_itself() -> None:
    assert simulate_bank(3).trace == simulate_bank(3).trace != ""


@pytest.mark.parametrize("found", PLANTED, ids=lambda found: found.bug.broken)
def test_a_planted_bug_is_found(found: Found) -> None:
    with found.bug.planted():
        violations = (simulate_bank(seed).violation for seed in [found.seed, *range(PATIENCE)])
        assert any(text and text.startswith(f"{found.law}:") for text in violations)
