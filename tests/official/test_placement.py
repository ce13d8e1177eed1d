"""Where the producers send a key, and how ``cursus.client`` keeps upstream's placement."""

import asyncio

import pytest
from server.running import RunningBroker

import cursus
from cursus.client import cursus_client_partitioner, sync
from cursus.formats.arguments import ArgumentError

KEYS = ["order-123", "order-124", "a", "user:1", "7", "müller", "東京", "🙂"]
#: The partitions of these keys for each ``ProducerConfig.partitions``. Both producers of
#: cursus-client 0.1.1 have computed them.
UPSTREAM = {
    3: [1, 0, 1, 1, 0, 1, 1, 0],
    4: [2, 3, 0, 3, 2, 0, 3, 3],
    6: [4, 3, 4, 1, 0, 4, 1, 3],
    8: [2, 3, 4, 3, 6, 4, 7, 3],
}


@pytest.fixture
def client(tmp_path):
    with RunningBroker(tmp_path) as broker, sync.Client(f"127.0.0.1:{broker.port}") as connected:
        connected.brokers = [f"127.0.0.1:{broker.port}"]
        yield connected


def read_partitions(client, value, keys=KEYS):
    with sync.Consumer(client, "t", until="end") as records:
        found = {it.key.decode(): it.partition for it in records if it.value == value}
    return [found[key] for key in keys]


@pytest.mark.parametrize(
    ("topic_partitions", "configured", "expected"),
    [(6, (6,), UPSTREAM[6]), (8, (8,), UPSTREAM[8]), (8, (), UPSTREAM[4]), (3, (), UPSTREAM[3])],
    ids=["six", "eight", "more than the default", "fewer than the default"],
)
def test_three_producers_place_keys_as_upstream(client, topic_partitions, configured, expected):
    client.create_topic("t", topic_partitions)
    config = cursus.ProducerConfig("t", client.brokers, *configured)

    async def send():
        async with cursus.AsyncProducer(config) as producer:
            for key in KEYS:
                await producer.send("asyncio", key=key)

    asyncio.run(send())
    with (
        cursus.Producer(config) as old,
        sync.Producer(client, partitioner=cursus_client_partitioner(*configured)) as new,
    ):
        for key in KEYS:
            old.send("blocking", key=key)
            new.put("t", "switched", key=key)
    assert read_partitions(client, b"asyncio") == expected
    assert read_partitions(client, b"blocking") == expected
    assert read_partitions(client, b"switched") == expected


def test_keys_stay_when_the_topic_grows_beyond_the_configured_number(client):
    client.create_topic("t", 3)
    client.alter_topic("t", partitions=8)
    with sync.Producer(client, partitioner=cursus_client_partitioner(3)) as producer:
        assert [producer.send("t", "v", key=key).partition for key in KEYS] == UPSTREAM[3]


def test_the_default_producer_and_both_transactions_follow_the_broker(client):
    client.create_topic("t", 6)
    keys, expected = KEYS[:4], [0, 1, 4, 3]  # docs/spec/broker.md, section 7.5
    official = cursus.TransactionalProducer("old", client.brokers)
    with sync.Producer(client) as producer, official, client.transaction("new") as transaction:
        for key in keys:
            producer.put("t", "default", key=key)
            official.publish("t", "old", key=key)
            transaction.send("t", "new", key=key)
    official.close()
    assert read_partitions(client, b"default", keys) == expected
    assert read_partitions(client, b"old", keys) == expected
    assert read_partitions(client, b"new", keys) == expected


@pytest.mark.parametrize("partitions", [0, 2.5, None, b"key"])
def test_an_unusable_number_of_partitions_raises(partitions):
    with pytest.raises(ArgumentError, match="partitions must be a whole number from 1"):
        cursus_client_partitioner(partitions)
