"""The coordinator's time-outs and limits."""

from contextlib import closing
from dataclasses import replace

import pytest
from support import group_storage
from support.group_storage import SETTINGS, Storage

from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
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
    coordinator.stage_record(owner, StageRequest(sequence, "orders", 0, "", payload), 0)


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


def test_open_transactions_share_one_limit_also_after_a_restart(storage, monkeypatch):
    monkeypatch.setattr(
        group_storage, "SETTINGS", replace(SETTINGS, transaction_max_open_bytes=50_000)
    )
    storage.restart()
    owners, refusal = {}, "at most 50000 bytes together .transaction_max_open_bytes"

    async def fill():
        coordinator = storage.storage.inner.coordinator
        owners.update({name: begun(coordinator, name) for name in "abc"})
        stage(coordinator, owners["a"], "x" * 20_000)
        stage(coordinator, owners["b"], "x" * 20_000)
        with pytest.raises(StoreError, match=refusal) as refused:
            stage(coordinator, owners["c"], "x" * 20_000)
        assert refused.value.code == "transaction_limit_exceeded"
        stage(coordinator, owners["a"], "x" * 20_000)  # a repetition needs no room
        with pytest.raises(StoreError, match="a transaction can have at most 50000 bytes"):
            stage(coordinator, owners["a"], "y" * 40_000, 2)  # no wait would help
        assert [len(coordinator.state(name).messages) for name in "abc"] == [1, 1, 0]

    async def go_on():
        inner = storage.storage.inner
        with pytest.raises(StoreError, match=refusal):
            stage(inner.coordinator, owners["c"], "x" * 20_000)
        inner.coordinator.decide(owners["a"])
        with pytest.raises(StoreError, match=refusal):
            stage(inner.coordinator, owners["c"], "x" * 20_000)
        await inner.transactions.finish("a")
        stage(inner.coordinator, owners["c"], "x" * 20_000)
        inner.coordinator.abort(owners["b"])
        stage(inner.coordinator, owners["c"], "y" * 20_000, 2)

    storage.run(fill())
    storage.restart()
    storage.run(go_on())


@pytest.mark.parametrize("epoch", [0, 2])
def test_only_the_current_epoch_owns_a_transaction(storage, epoch):
    coordinator = storage.storage.inner.coordinator

    async def stage_with_another_epoch():
        begun(coordinator, "pay")
        owner = begun(coordinator, "pay")
        assert owner.epoch == 1
        with pytest.raises(StoreError) as refusal:
            stage(coordinator, owner._replace(epoch=epoch), "entry")
        assert refusal.value.code == "producer_fenced"

    storage.run(stage_with_another_epoch())
