"""Check that the real client reports true outcomes while connections and the broker fail."""

from collections import Counter

import pytest

from campaigns.simulation.applications import simulate

SEEDS, PARTS = 12, 3


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("part", range(PARTS))
def test_what_the_client_says_is_true(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * SEEDS // PARTS, (part + 1) * SEEDS // PARTS):
        counts += simulate(seed)
    assert all(counts[name] for name in ("there", "unknown", "cuts", "kills")), counts
