"""The coordinator's time-outs and limits."""

from __future__ import annotations

from contextlib import closing

import pytest
from support.group_storage import Storage

from cursus.broker.coordinator import Owner, Published
from cursus.storage.errors import StoreError


@pytest.fixture
def storage(tmp_path):
    with closing(Storage(tmp_path)) as found:
        found.storage.create_topic("orders", {"partitions": 1})
        yield found


def begun(coordinator, name):
    state = coordinator.initialise(name)
    owner = Owner(name, state.producer, state.epoch)
    coordinator.begin(owner)
    return owner


def stage(coordinator, owner, payload, sequence=1):
    coordinator.stage_record(owner, Published(sequence, "orders", 0, "", payload), 0)


def test_a_time_out_is_logged_and_remembered_for_its_epoch(storage, caplog):
    coordinator = storage.storage.inner.coordinator

    async def dawdle():
        slow, again = begun(coordinator, "slow\n"), begun(coordinator, "again")
        stage(coordinator, slow, "entry")
        coordinator.abort(begun(coordinator, "by hand"))
        later = coordinator._clock() + 2_001_000_000
        coordinator._clock = lambda: later
        assert await coordinator.abort_overdue(2000) == 2
        with pytest.raises(StoreError, match=r"is aborted$"):
            stage(coordinator, slow, "late", 2)
        coordinator.initialise(again.id)

    storage.run(dawdle())
    names = ("slow\n", "again", "by hand", "unknown")
    assert [coordinator.exceeded_timeout_ms(name) for name in names] == [2000, None, None, None]
    assert (
        r'aborted transaction "slow\n" (epoch 0, 1 record), because it was open for longer than '
        "its time-out of 2000 ms (transaction_timeout_ms)"
    ) in caplog.messages
    storage.restart()
    assert storage.storage.inner.coordinator.exceeded_timeout_ms("slow\n") is None
