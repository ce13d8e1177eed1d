"""A program that embeds the engine learns which of its arguments is wrong."""

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record


@pytest.fixture
def storage(tmp_path):
    with BlockingRuntime.start(tmp_path / "logs") as runtime:
        runtime.storage.create_topic("parcels", {"partitions": 2})
        yield runtime.storage


@pytest.mark.parametrize("call", ["publish", "enqueue"])
def test_a_field_that_is_not_bytes_is_named_and_nothing_is_written(storage, call):
    for fields, message in [
        ({"payload": "one"}, "Record.payload must be bytes, not str"),
        ({"payload": None}, "Record.payload must be bytes, not NoneType"),
        ({"topic": "ignored", "key": "k"}, "Record.key must be bytes, not str"),
        ({"payload": bytearray(1), "metadata": {1: 2}}, "Record.metadata must be bytes, not dict"),
        ({"producer_id": "p", "sequence": 1}, "Record.producer_id must be bytes, not str"),
    ]:
        with pytest.raises(TypeError, match=message):
            getattr(storage, call)("parcels", 0, [Record(payload=b"good"), Record(**fields)])
    assert storage.publish("parcels", 0, [Record(payload=b"first")]) == range(1)


def test_an_event_with_text_uses_no_version(storage):
    storage.create_topic("accounts", {"partitions": 1, "event_sourcing": True})
    with pytest.raises(TypeError, match="event_type must be bytes, not str"):
        storage.append_event("accounts", 0, Record(key=b"a", aggregate_version=1, event_type="New"))
    assert storage.append_event("accounts", 0, Record(key=b"a", aggregate_version=1)) == 0


def test_a_group_with_another_partition_count_is_registered_with_a_warning(storage, caplog):
    assert storage.register_group("right", "parcels", 2)
    assert storage.register_group("pattern", "par*", 5)
    assert storage.register_group("wrong", "parcels", 1)
    assert caplog.messages == [
        "group 'wrong' is registered with a partition count of 1, but topic 'parcels' has 2; "
        "to correct this, register it again with 2"
    ]
