"""A start aborts the transactions that have timed out, before any client can commit them."""

import pytest
from support.upkeep_help import MINUTE, ManualMachine, store

from cursus.broker.coordinator.transaction_coordinator import Owner


@pytest.fixture
def world(tmp_path):
    """The transaction ``old`` began 61 seconds ago, and ``young`` 31 seconds ago."""
    found = ManualMachine()

    async def begin(engine, name):
        state = engine.coordinator.initialise(name)
        engine.coordinator.begin(Owner(name, state.producer, state.epoch))
        await engine.transactions.journal.wait_for_latest_state(name)

    for name, age in ("old", MINUTE // 2), ("young", MINUTE // 2 + 10**9):
        with store(tmp_path, found) as running:
            running.storage.run(begin(running.storage.inner, name))
        found.now += age
    return found


def test_only_overdue_transactions_are_aborted(tmp_path, world):
    with store(tmp_path, world) as running:
        states = running.storage.inner.transactions.journal.states
        assert {name: it.state for name, it in states.items()} == {
            "old": "aborted",
            "young": "open",
        }


def test_a_failed_abort_does_not_prevent_the_start(tmp_path, world):
    world.fails = lambda operation: operation.kind == "write" and "journal" in operation.path
    with store(tmp_path, world) as running:
        assert running.runtime.ready
        assert list(running.upkeep.failures) == [("transactions", "", 0)]
        world.fails = lambda _: False
        running.after(MINUTE // 3)
        assert running.storage.inner.transactions.journal.states["old"].state == "aborted"
