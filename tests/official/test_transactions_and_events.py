"""The transactions and event stores of the official client."""

# A transaction raises its error in any of its calls, or at the end of its block.
# ruff: noqa: PT012

import asyncio
import gc
import threading
from collections.abc import Iterator
from enum import Enum, StrEnum
from pathlib import Path

import pytest
from server.running import RunningBroker, wait_for

from cursus import (
    AppendResult,
    AsyncEventStore,
    BrokerError,
    ConnectionError,
    Consumer,
    ConsumerConfig,
    Event,
    EventStore,
    ProducerFencedError,
    Snapshot,
    StreamData,
    StreamEvent,
    TransactionalProducer,
    TransactionStatus,
)
from cursus.client import sync


@pytest.fixture
def client(tmp_path: Path) -> Iterator[sync.Client]:
    with (
        RunningBroker(tmp_path / "logs") as broker,
        sync.Client(f"127.0.0.1:{broker.port}") as found,
    ):
        found.create_topic("in", 1)
        found.create_topic("out", 1)
        yield found


def address(client: sync.Client) -> str:
    return str(client.inner.address)


def read_visible_values(client: sync.Client) -> list[bytes]:
    with sync.Consumer(client, "out", until="end") as records:
        return [record.value for record in records]


def test_transactions_follow_each_other(client: sync.Client) -> None:
    producer = TransactionalProducer("t", [address(client)])
    with pytest.raises(BrokerError):
        producer.publish("out", "too early")
    assert producer.init_producer_id().epoch == 0
    producer.begin_transaction()
    producer.publish("out", "one", partition=0, key="k")
    with pytest.raises(BrokerError):
        producer.begin_transaction()
    producer.commit_transaction()
    assert producer.status() == TransactionStatus("t", "committed", 1, 0)
    with pytest.raises(BrokerError) as refusal, producer:
        producer.publish("out", "two")
        producer.publish("missing", "two")
    assert (refusal.value.code, producer.status().state) == ("topic_not_found", "aborted")
    with producer.transaction():
        producer.publish("out", "three")
    assert (producer.epoch, read_visible_values(client)) == (2, [b"one", b"three"])
    producer.close()


def test_a_fenced_producer_stays_fenced(client: sync.Client) -> None:
    producer = TransactionalProducer("t", [address(client)])
    with pytest.raises(ProducerFencedError), producer:
        producer.publish("out", "old")
        client.fence("t")
    with pytest.raises(ProducerFencedError):
        producer.begin_transaction()
    producer.init_producer_id()
    with producer:
        producer.publish("out", "new")
    assert read_visible_values(client) == [b"new"]
    producer.close()


def test_only_transactions_commit_the_offsets(client: sync.Client) -> None:
    producer = TransactionalProducer("t", [address(client)])
    with producer:
        for text in ("committed", "aborted", "last"):
            producer.publish("in", text)
    with Consumer(ConsumerConfig("in", [address(client)], "g", immediate_commit=True)) as consumer:
        for message in consumer:
            metadata = consumer.transactional_offset_metadata()
            if message.payload == "last":
                break
            with producer:
                producer.publish("out", message.payload)
                producer.send_offsets_to_transaction(*metadata, {0: message.offset + 1})
                if message.payload == "aborted":
                    producer.abort_transaction()
    assert (client.committed("g", "in", 0), read_visible_values(client)) == (1, [b"committed"])
    producer.close()


def test_a_forgotten_producer_leaves_no_thread(client: sync.Client) -> None:
    def threads() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "cursus-client"}

    before = threads()
    TransactionalProducer("t", [address(client)]).begin_transaction()
    gc.collect()
    wait_for(lambda: threads() <= before)
    assert client.transaction_status("t").state == "aborted"


def test_both_event_stores(client: sync.Client) -> None:
    with EventStore([address(client)], "accounts", "teller") as store:
        store.create_topic(1)
        assert store.read_snapshot("a") is None
        assert store.append("a", 1, Event("Opened", "{}", 2, "by me")) == AppendResult(1, 0, 0)
        opened = StreamEvent(1, 0, "{}", "Opened", 2, "by me")
        assert store.read_stream("a") == StreamData(None, [opened])
        store.save_snapshot("a", 1, "open")
        assert (store.read_snapshot("a"), store.stream_version("a")) == (Snapshot(1, "open"), 1)

    async def main() -> None:
        async with AsyncEventStore(address(client), "accounts", "teller") as store:
            await store.create_topic(1)
            with pytest.raises(ConnectionError, match="version_conflict"):
                await store.append("a", 1, Event("Opened", "{}"))
            await store.append("a", 2, Event("Paid", "5"))
            paid = StreamEvent(2, 1, "5", "Paid", 1)
            assert await store.read_stream("a") == StreamData(Snapshot(1, "open"), [paid])
            assert await store.read_stream("a", 2) == StreamData(None, [paid])
            await store.save_snapshot("a", 2, "paid")
            assert await store.read_snapshot("a") == Snapshot(2, "paid")
            assert await store.stream_version("a") == 2

    asyncio.run(main())


def test_an_enum_key_with_two_possible_texts_is_refused(client: sync.Client) -> None:
    mixed, plain = Enum("Kind", {"A": "a"}, type=str), StrEnum("Kind", {"B": "b"})
    with EventStore([address(client)], "accounts", "teller") as store:
        store.create_topic(1)
        store.append("a", 1, Event("Opened", "{}"))
        with pytest.raises(ValueError, match=r"'Kind\.A' or as 'a'"):
            store.append(mixed.A, 1, Event("Opened", "{}"))
        with pytest.raises(ValueError, match=r"'Kind\.A' or as 'a'"):
            store.read_stream(mixed.A)
        store.append(plain.B, 1, Event("Opened", "{}"))
        assert [store.stream_version(key) for key in ("a", "Kind.A", "b")] == [1, 0, 1]
