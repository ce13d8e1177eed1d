"""Members of ``class Kind(str, Enum)`` are their values, unless data has their old names."""

from enum import Enum

import pytest
from server.running import RunningBroker

from cursus.client import NotFound
from cursus.client.sync import Client, Consumer, EventStore, Producer


class Name(str, Enum):  # noqa: UP042
    TOPIC = "orders"
    GROUP = "mail"
    ID = "billing"
    KEY = "alice"
    TYPE = "Opened"
    SENTENCE = "Account closed"


@pytest.fixture
def client(tmp_path):
    with RunningBroker(tmp_path / "logs") as broker, Client(f"127.0.0.1:{broker.port}") as found:
        yield found


def read_values(client, topic, **options):
    with Consumer(client, topic, until="end", **options) as records:
        return [record.value for record in records]


def test_events_are_stored_with_the_values(client, caplog):
    created = client.create_topic(Name.TOPIC, 1, event_sourcing=True, read_acl=[Name.KEY])
    assert (created.topic, created.read_acl) == ("orders", ("alice",))
    EventStore(client, Name.TOPIC).append(Name.KEY, Name.ID, version=1, event_type=Name.TYPE)
    (event,) = EventStore(client, "orders").read("alice").events
    assert (event.event_type, event.value) == ("Opened", b"billing")
    assert all("ignores its read_acl" in text for text in caplog.messages)


def test_a_type_that_the_protocol_cannot_carry_keeps_its_old_name(client, caplog):
    client.create_topic("orders", 1, event_sourcing=True)
    store = EventStore(client, "orders")
    store.append("alice", "1", version=1, event_type=Name.SENTENCE)
    assert store.read("alice").events[0].event_type == "Name.SENTENCE"
    assert "cannot carry 'Account closed'" in caplog.text


def test_an_aggregate_is_found_under_its_old_names(client, caplog):
    client.create_topic("Name.TOPIC", 1, event_sourcing=True)
    EventStore(client, "Name.TOPIC").append("Name.KEY", "1", version=1)
    client.create_topic("orders", 1, event_sourcing=True)
    store = EventStore(client, Name.TOPIC)
    store.append(Name.KEY, "2", version=2)
    assert [event.value for event in store.read(Name.KEY).events] == [b"1", b"2"]
    assert EventStore(client, store.read(Name.KEY).events[0].topic).version("Name.KEY") == 2
    assert EventStore(client, "orders").version("alice") == 0
    assert [record.getMessage().split(" is used")[0] for record in caplog.records] == [
        "the topic 'Name.TOPIC'",
        "the aggregate 'Name.KEY'",
    ]


def test_an_unused_old_topic_gives_way_to_the_value(client):
    client.create_topic("Name.TOPIC", 1)
    client.create_topic("orders", 1)
    with Producer(client) as producer:
        producer.send("orders", "one")
    assert read_values(client, Name.TOPIC) == [b"one"]


@pytest.mark.parametrize("old", [False, True])
def test_a_program_continues_where_its_data_is(client, caplog, old):
    names = Name.TOPIC, Name.GROUP, Name.ID
    topic, group, name = (f"Name.{each.name}" if old else each.value for each in names)
    client.create_topic(topic, 1)
    with client.transaction(name) as transaction:
        transaction.put(topic, "read")
    assert read_values(client, topic, group=group) == [b"read"]

    client.create_topic(Name.TOPIC, 1)
    with Producer(client) as producer:
        assert producer.send(Name.TOPIC, "sent").topic == topic
        with pytest.raises(NotFound, match=f"{topic} has no partition 1"):
            Consumer(client, Name.TOPIC, partitions=[1]).start()
    with Consumer(client, Name.TOPIC, group=Name.GROUP, commit=None, start="latest") as records:
        record = records.get(20)
        assert (record.topic, record.value) == (topic, b"sent")
        with client.transaction(Name.ID, consumer=records) as transaction:
            transaction.put(Name.TOPIC, "committed")
    with Consumer(client, Name.TOPIC, push=True) as records:
        record = records.get(20)
        assert (record.topic, record.value) == (topic, b"read")

    assert read_values(client, topic, group=group) == [b"committed"]
    assert client.transaction_status(name).offsets == 1
    assert client.group(Name.GROUP).partition_count == 1
    assert set(client.groups()) == {group, "default-group"}
    assert set(client.topics()) == {topic, "__consumer_offsets"}
    assert caplog.text.count("an earlier release stored it") == (3 if old else 0)


def test_a_producer_keeps_sending_to_the_value(client):
    for topic in ("Name.TOPIC", "orders"):
        client.create_topic(topic, 1)
    with client.transaction("id") as transaction:
        transaction.put("Name.TOPIC", "old")
    with Producer(client) as producer:
        producer.send(Name.TOPIC, "new")
    assert read_values(client, "orders") == [b"new"]
