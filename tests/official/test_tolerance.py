"""The classes take what the official client takes, and raise what its programs catch."""

import asyncio
import pickle
import uuid

import pytest
from server.running import RunningBroker
from support.broker_process import BrokerProcess
from support.eager_tasks import also_with_eager_tasks

import cursus
from cursus import (
    AsyncEventStore,
    AsyncProducer,
    BrokerError,
    ConsumerConfig,
    Event,
    EventStore,
    Producer,
    ProducerConfig,
    TransactionalProducer,
)
from cursus.client import sync

UNSET = dict.fromkeys(("compression_type", "tls_cert_path", "tls_key_path", "principal"), "")
KEYS = {uuid.UUID(int=7): b"00000000-0000-0000-0000-000000000007", 7: b"7", 0: b"0"}


@pytest.fixture
def broker(tmp_path):
    with RunningBroker(tmp_path / "logs") as running:
        running.address = f"127.0.0.1:{running.port}"
        with running.client() as client:
            client.ask("CREATE", topic="t", partitions=1)
        yield running


def read_records(broker):
    with sync.Client(broker.address) as client, sync.Consumer(client, "t", until="end") as records:
        return list(records)


def test_producers_take_any_key_and_unset_settings(broker):
    keys = KEYS | {None: b"", "": b""}
    config = ProducerConfig("t", [broker.address], **UNSET)

    async def send():
        async with AsyncProducer(config) as producer:
            for key in keys:
                await producer.send("v", key=key)

    asyncio.run(send())
    transaction = TransactionalProducer(uuid.UUID(int=1), [broker.address], compression_type=None)
    with Producer(config) as producer, transaction:
        for key in keys:
            producer.send("v", key=key)
            transaction.publish("t", 5, key=key, partition=None)
        producer.flush()
    transaction.close()
    assert [record.key for record in read_records(broker)] == [*keys.values()] * 3


def test_event_stores_take_any_key_and_absent_fields(broker):
    async def go_on(key):
        async with AsyncEventStore(broker.address, "events", "p", **UNSET) as store:
            await store.append(key, 2, Event(None, "two", None, None))
            await store.save_snapshot(key, 1, 500)
            return await store.read_stream(key, None), await store.stream_version(key)

    with EventStore(broker.address, "events", "p", **UNSET) as store:
        store.create_topic(2)
        for key, text in KEYS.items():
            store.append(key, 1, Event("Opened", "one", metadata=None))
            data, version = asyncio.run(go_on(key))
            assert (data.snapshot.payload, data.events[0].payload, version) == ("500", "two", 2)
            assert store.read_stream(text.decode()) == store.read_stream(key) == data
            assert store.read_snapshot(key) == data.snapshot


def test_a_refusal_has_both_classes_but_a_conflict_only_one(broker):
    with EventStore(broker.address, "events", "p") as store:
        with pytest.raises(cursus.ConnectionError, match="topic_not_found") as missing:
            store.stream_version("a")
        store.create_topic(1)
        with pytest.raises(cursus.ValidationError) as invalid:
            store.append("", 1, Event("Opened", "{}"))
        with pytest.raises(cursus.ConnectionError, match="version_conflict") as conflict:
            store.append("a", 2, Event("Opened", "{}"))
    assert not isinstance(conflict.value, BrokerError)
    with (
        cursus.Consumer(ConsumerConfig("missing", [broker.address], "g")) as consumer,
        pytest.raises(BrokerError) as unread,
    ):
        next(iter(consumer))
    for raised in (missing, invalid, unread):
        error = pickle.loads(pickle.dumps(raised.value))
        assert isinstance(error, BrokerError)
        assert isinstance(error, cursus.ConnectionError)
        assert not error.can_retry(idempotent=False)
        assert cursus.classify_error(error) == "connection"
    assert missing.value.error_class == "not_found"


@pytest.mark.slow
def test_a_transaction_without_an_answer_raises_a_connection_error(tmp_path):
    with BrokerProcess(tmp_path / "logs") as broker:
        cursus.AdminClient(cursus.AdminConfig([broker.address])).create_topic(
            "t", cursus.TopicDefinitionPatch()
        )
        producer = TransactionalProducer("id", [broker.address], timeout_ms=700)
        producer.begin_transaction()
        broker.freeze()
        with pytest.raises(cursus.ConnectionError) as lost:
            producer.publish("t", "v")
    assert isinstance(lost.value, BrokerError)
    with pytest.raises(BrokerError) as aborted:
        producer.commit_transaction()
    assert not isinstance(aborted.value, cursus.ConnectionError), "a program would repeat for ever"
    producer.close()


@also_with_eager_tasks
def test_the_asyncio_producer_waits_for_room_in_order(broker):
    config = ProducerConfig("t", [broker.address], buffer_size=7, linger_ms=600_000)

    async def load():
        async with AsyncProducer(config) as producer:
            with pytest.raises(BrokerError, match="too large"):
                await producer.send("v", key="k" * 70_000)
            calls = [asyncio.create_task(producer.send(str(n))) for n in range(50)]
            await asyncio.sleep(0)
            calls.pop(7).cancel()
            for count, call in enumerate(calls, 1):
                await call
                assert count - producer.unique_ack_count <= 7
        return producer.unique_ack_count

    assert asyncio.run(asyncio.wait_for(load(), 60)) == 49
    assert [int(record.value) for record in read_records(broker)] == [
        n for n in range(50) if n != 7
    ]


def test_a_close_ends_the_calls_that_wait_for_room(broker):
    async def load():
        async with AsyncProducer(ProducerConfig("t", [broker.address], buffer_size=1)) as producer:
            await producer.send("first")
            calls = [asyncio.create_task(producer.send("late")) for _ in range(3)]
            await asyncio.sleep(0)
        return await asyncio.gather(*calls, return_exceptions=True)

    errors = asyncio.run(asyncio.wait_for(load(), 60))
    assert [isinstance(error, cursus.ProducerClosedError) for error in errors] == [True] * 3
    assert [record.value for record in read_records(broker)] == [b"first"]


def test_a_block_ends_with_the_close_of_a_subclass(broker):
    closed = []

    def noting(base):
        class Noting(base):
            def close(self):
                closed.append(base)
                return super().close()

        return Noting

    sending = ProducerConfig("t", [broker.address])
    reading = ConsumerConfig("t", [broker.address], "g")
    store = broker.address, "t", "p"

    async def use():
        async with (
            noting(AsyncProducer)(sending),
            noting(cursus.AsyncConsumer)(reading),
            noting(AsyncEventStore)(*store),
        ):
            pass

    asyncio.run(use())
    with noting(Producer)(sending), noting(cursus.Consumer)(reading), noting(EventStore)(*store):
        pass
    assert len(closed) == len(set(closed)) == 6
