"""Simulate handovers with a few seeds and mutants. ``make simulate HANDOVERS=1`` runs more."""

import pytest

from campaigns.simulation.campaign import format_violation
from campaigns.simulation.handovers import simulate_handovers
from cursus.broker.coordinator.partition_holds import Holds
from cursus.client.consumer.handover import Handover

pytestmark = pytest.mark.slow


def test_every_partition_finds_a_reader(size):
    for seed in range(size(6, 60)):
        report = simulate_handovers(seed)
        assert report.violation is None, format_violation(report)


@pytest.mark.parametrize(
    ("owner", "method", "result", "invariant"),
    [
        pytest.param(Handover, "_may_release", False, "reader", id="never releases"),
        pytest.param(Handover, "_is_overdue", False, "reader", id="waits for a hung application"),
        pytest.param(Handover, "_is_finished", True, "repeated", id="releases during a record"),
        pytest.param(Holds, "reserve", None, "repeated", id="reserves nothing after a restart"),
    ],
)
def test_a_mutant_is_found(monkeypatch, owner, method, result, invariant):
    monkeypatch.setattr(owner, method, lambda *_: result)
    violations = (simulate_handovers(seed).violation or "" for seed in range(100))
    assert any(text.startswith(f"{invariant}:") for text in violations)
