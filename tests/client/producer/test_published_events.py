"""Events that a producer sends: each one that is acknowledged reaches its aggregate."""

import pytest
from server.running import RunningBroker

from cursus.client import Extras, InvalidRequest, RecordsLost, VersionConflict
from cursus.client.sync import Client, Consumer, EventStore, Producer


@pytest.fixture
def running(tmp_path):
    with RunningBroker(tmp_path / "logs") as broker:
        yield broker


@pytest.fixture
def client(running):
    with Client(f"127.0.0.1:{running.port}") as client:
        client.create_topic("carts", 1, event_sourcing=True)
        EventStore(client, "carts").append("a", "first", version=1)
        yield client


def event(value, version, key="a"):
    extras = Extras(aggregate_version=version)
    return {"topic": "carts", "value": value, "key": key, "extras": extras}


def read(client):
    return [it.value for it in EventStore(client, "carts").read("a").events]


@pytest.mark.parametrize("acks", ["1", "all"])
def test_a_taken_version_is_refused_and_a_retry_is_not(client, acks):
    with Producer(client, acks=acks) as producer:
        with pytest.raises(VersionConflict, match='version 1 to "a": the next version is 2'):
            producer.send(**event("other", 1))
        producer.put(**event("other", 1))
        with pytest.raises(RecordsLost) as lost:
            producer.flush()
        assert isinstance(lost.value.__cause__, VersionConflict)
        producer.send(**event("first", 1))
        producer.send(**event("second", 2))
    assert read(client) == [b"first", b"second"]


def test_a_taken_version_is_not_stored_without_acks_either(client):
    with Producer(client, acks="0") as producer, Consumer(client, "carts") as consumer:
        producer.send(**event("other", 1))
        producer.send(**event("second", 2))
        records = iter(consumer)
        assert [next(records).value, next(records).value] == [b"first", b"second"]


def test_an_aggregate_does_not_begin_again_after_its_topic_has_grown(running, client):
    with running.client() as admin:
        admin.ask("CREATE", topic="carts", partitions=3)  # the hash of "a" now selects 1
    with Producer(client) as producer:
        with pytest.raises(VersionConflict) as taken:
            producer.send(**event("other", 1))
        assert taken.value.current == 1
        with pytest.raises(InvalidRequest, match='"a" is in partition 0'):
            producer.send(**event("second", 2))
        producer.send(**event("second", 2), partition=0)
    assert read(client) == [b"first", b"second"]
