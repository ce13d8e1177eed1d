"""Names that are not plain strings: members of enums, bytes and numbers."""

from enum import Enum

import pytest
from server.running import RunningBroker

from cursus.client import InvalidRequest, NotFound
from cursus.client.sync import Client, Consumer, EventStore, Producer


class Name(str, Enum):  # noqa: UP042
    TOPIC = "orders"
    GROUP = "mail"
    ID = "billing"
    KEY = "alice"
    TYPE = "Opened"
    SENTENCE = "Account closed"


Plain = Enum("Plain", ["TOPIC", "GROUP", "ID"])


@pytest.fixture
def client(tmp_path):
    with RunningBroker(tmp_path / "logs") as broker, Client(f"127.0.0.1:{broker.port}") as found:
        yield found


def read_values(client, topic, **options):
    with Consumer(client, topic, until="end", **options) as records:
        return [record.value for record in records]


def test_events_are_stored_with_the_values(client, caplog):
    lists = {"read_acl": [Name.KEY], "write_acl": [Name.KEY]}
    created = client.create_topic(Name.TOPIC, 1, event_sourcing=True, **lists)
    assert (created.topic, created.read_acl) == ("orders", ("alice",))
    client.alter_topic(Name.TOPIC, auth_policy="open")
    EventStore(client, Name.TOPIC).append(Name.KEY, Name.ID, version=1, event_type=Name.TYPE)
    (event,) = EventStore(client, "orders").read("alice").events
    assert (event.event_type, event.value) == ("Opened", b"billing")
    assert not caplog.messages


def test_a_type_that_the_protocol_cannot_carry_is_refused(client):
    client.create_topic("orders", 1, event_sourcing=True)
    with pytest.raises(InvalidRequest, match="event_type cannot contain whitespace"):
        EventStore(client, "orders").append("alice", "1", version=1, event_type=Name.SENTENCE)


@pytest.mark.parametrize(
    ("names", "texts"),
    [
        ((Name.TOPIC, Name.GROUP, Name.ID), ("orders", "mail", "billing")),
        ((b"orders", b"mail", b"billing"), ("orders", "mail", "billing")),
        ((5, 7, 9), ("5", "7", "9")),
        (tuple(Plain), ("Plain.TOPIC", "Plain.GROUP", "Plain.ID")),
    ],
)
def test_a_name_means_its_text_in_every_call(client, names, texts):
    (topic, group, name), (topic_text, group_text, name_text) = names, texts
    client.create_topic(topic, 1)
    client.register_group(group_text, topic_text)
    with Producer(client) as producer:
        assert producer.send(topic, "sent").topic == topic_text
    with pytest.raises(NotFound, match=f"{topic_text} has no partition 1"):
        Consumer(client, topic, partitions=[1]).start()

    # If the group were taken for new, it would skip the record.
    with Consumer(client, topic, group=group, commit=None, start="latest", until="end") as records:
        record = records.get()
        assert (record.topic, record.value) == (topic_text, b"sent")
        with client.transaction(name, consumer=records) as transaction:
            transaction.put(topic, "committed")
    with Consumer(client, topic, push=True) as records:
        assert records.get(20).topic == topic_text

    assert read_values(client, topic_text, group=group_text) == [b"committed"]
    assert client.transaction_status(name_text).offsets == 1
    assert client.group(group).group_name == group_text
    assert set(client.groups()) == {group_text, "default-group"}
    assert set(client.topics()) == {topic_text, "__consumer_offsets"}
