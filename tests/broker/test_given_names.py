"""Members of text enums as names and settings, and settings that do not exist."""

from enum import Enum

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.formats.record import Record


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


@pytest.mark.parametrize("old", [False, True], ids=["value", "old name"])
def test_a_member_means_its_value_unless_only_its_old_name_exists(tmp_path, caplog, old):
    topic, group, name = ("Name.TOPIC", "Name.GROUP", "Name.ID") if old else [*Name][:3]
    with BlockingRuntime.start(tmp_path) as runtime:
        if old:
            runtime.storage.create_topic(topic, {"partitions": 1})
            runtime.storage.register_group(group, topic, 1)
            runtime.storage.inner.coordinator.initialise(name)
        use_members(runtime.storage)
    warnings = sorted(text.split("'")[1] for text in caplog.messages if "is used instead" in text)
    assert warnings == ([group, name, topic] if old else [])
    with BlockingRuntime.start(tmp_path) as runtime:
        storage = runtime.storage
        assert runtime.plan.verdict == "starts_clean"
        assert set(storage.topics) == {"__consumer_offsets", topic}
        assert {key: it.offsets for key, it in storage.groups.items()} == {group: {topic: {0: 2}}}
        assert list(storage.transactions) == [name]
        *records, marker = storage.partition(Name.TOPIC, 0).records()
        assert [record.payload for record in records] == [b"plain", b"staged"]
        assert marker.producer_id == b"txn-marker:%s:commit" % (b"Name.ID" if old else b"worker")
        storage.truncate_topic(Name.TOPIC, storage.topics[topic].revision)
        assert storage.delete_topic(Name.TOPIC)
    assert [path.name for path in tmp_path.iterdir() if path.is_dir()] == ["__consumer_offsets"]


def test_the_value_wins_if_both_names_exist(storage):
    for name in ("orders", "Name.TOPIC"):
        storage.create_topic(name, {"partitions": 1})
    storage.publish(Name.TOPIC, 0, [Record()])
    assert [storage.partition(name, 0).hwm for name in ("orders", "Name.TOPIC")] == [1, 0]


def test_a_misspelt_setting_gets_a_warning(storage, caplog):
    storage.create_topic("t", {"partitions": 1, "retention_hours": 1, "idempotent": True})
    assert not caplog.messages
    assert storage.create_topic("u", {"event_sourced": True, 7: 1}).definition.partitions == 4
    misspelt, unknown = caplog.messages
    assert misspelt == (
        "topic 'u': 'event_sourced' is not a setting, and is ignored; "
        "did you mean 'event_sourcing'?"
    )
    assert "7 is not a setting, and is ignored; use partitions, " in unknown
