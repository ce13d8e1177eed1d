"""Members of text enums as names and settings."""

from enum import Enum

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.formats.record import Record
from cursus.storage.errors import StoreError


class Name(str, Enum):  # noqa: UP042 - a StrEnum does not have the fault
    TOPIC = "orders"
    GROUP = "readers"
    ID = "worker"
    POLICY = "compact"


@pytest.fixture
def storage(tmp_path):
    with BlockingRuntime.start(tmp_path) as runtime:
        yield runtime.storage


def use_members(storage):
    storage.create_topic(Name.TOPIC, {"partitions": 1, "cleanup_policy": Name.POLICY})
    storage.publish(Name.TOPIC, 0, [Record(key=b"k", payload=b"plain")])
    storage.register_group(Name.GROUP, Name.TOPIC, 1)
    storage.commit_offsets(Name.GROUP, Name.TOPIC, {0: 1})

    async def commit():
        coordinator = storage.inner.coordinator
        state = coordinator.initialise(Name.ID)
        owner = Owner(Name.ID, state.producer, state.epoch)
        coordinator.begin(owner)
        coordinator.stage_record(owner, StageRequest(1, Name.TOPIC, 0, "k", "staged"), 0)
        coordinator.stage_offsets(owner, Name.TOPIC, (Name.GROUP, "m", 1), {0: 2})
        coordinator.decide(owner)
        await storage.inner.transactions.finish(Name.ID)

    storage.run(commit())
    assert storage.transactions[Name.ID].state == "committed"
    assert storage.group_epoch(Name.GROUP) == 1


def test_a_member_means_its_value(tmp_path):
    with BlockingRuntime.start(tmp_path) as runtime:
        use_members(runtime.storage)
    with BlockingRuntime.start(tmp_path) as runtime:
        storage = runtime.storage
        assert runtime.plan.verdict == "starts_clean"
        assert set(storage.topics) == {"__consumer_offsets", "orders"}
        offsets = {name: group.offsets for name, group in storage.groups.items()}
        assert offsets == {"readers": {"orders": {0: 2}}}
        assert list(storage.transactions) == ["worker"]
        assert Name.ID in storage.transactions
        *records, marker = storage.partition(Name.TOPIC, 0).records()
        assert [record.payload for record in records] == [b"plain", b"staged"]
        assert marker.producer_id == b"txn-marker:worker:commit"
        storage.truncate_topic(Name.TOPIC, storage.topics["orders"].revision)
        assert storage.delete_topic(Name.TOPIC)
    assert [path.name for path in tmp_path.iterdir() if path.is_dir()] == ["__consumer_offsets"]


def test_a_topic_that_is_named_like_a_member_is_another_topic(tmp_path):
    with BlockingRuntime.start(tmp_path) as runtime:
        runtime.storage.create_topic("Name.TOPIC", {"partitions": 1})
        runtime.storage.publish("Name.TOPIC", 0, [Record(payload=b"kept")])
    with BlockingRuntime.start(tmp_path) as runtime:
        with pytest.raises(StoreError) as refusal:
            runtime.storage.publish(Name.TOPIC, 0, [Record()])
        assert refusal.value.code == "topic_not_found"
        records = runtime.storage.partition("Name.TOPIC", 0).records()
        assert [record.payload for record in records] == [b"kept"]
