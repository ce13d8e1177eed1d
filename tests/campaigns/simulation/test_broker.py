"""Run the simulation of the whole broker on a few seeds, and on the mutants of the server."""

import pytest

from campaigns.simulation.broker import simulate_broker
from campaigns.simulation.mutants import Mutant
from campaigns.simulation.server_mutants import MUTANTS

SEEDS, PARTS = 24, 6
#: Seeds within which a mutant has to be found.
MAX_SEEDS = 200
#: The seed that shows a rare bug. It is tried first, which only saves time.
KNOWN_SEEDS = {
    "forgets who waits behind an answer": 2,
    "ignores heartbeats": 1,
    "keeps ended streams": 2,
    "mixes groups up": 1,
    "registers for a deleted topic": 33,
    "shows commits too early": 20,
    "waits for the wrong log": 10,
}


@pytest.mark.sample(every=6)
@pytest.mark.parametrize("part", range(PARTS))
def test_every_answer_is_true(part: int) -> None:
    for seed in range(part * SEEDS // PARTS, (part + 1) * SEEDS // PARTS):
        report = simulate_broker(seed)
        assert report.violation is None, f"seed {seed}: {report.violation}"


def test_a_seed_repeats_itself() -> None:
    """The simulation is deterministic. The choice of the seed does not matter."""
    assert simulate_broker(7).trace == simulate_broker(7).trace


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("bug", MUTANTS, ids=lambda bug: bug.broken)
def test_a_mutant_is_found(bug: Mutant, caplog) -> None:
    with bug.applied():
        seeds = [KNOWN_SEEDS.get(bug.broken, 0), *range(MAX_SEEDS)]
        assert any(simulate_broker(seed).violation for seed in seeds)
    # A mutant that no longer fits the server's code crashes, and then its bug is never tried.
    assert "failed: TypeError" not in caplog.text
    assert "failed: AttributeError" not in caplog.text
