"""Restores and copies of events that a broker refuses from other writers."""

import pytest
from server.running import RunningBroker
from support.unchecked_events import append_unchecked, events

from cursus.broker.blocking import BlockingRuntime
from cursus.client import sync
from inspect_db.salvage import salvage

#: Lost races, and the aggregate "a" in two partitions. Its readers get those of partition 1.
LOGS = ["a1p a2q a3r b1s", "a1t c1u a2v a2w a3x a1y", "a1z"]


def read_all(port):
    with (
        sync.Client(f"127.0.0.1:{port}") as client,
        sync.Consumer(client, "carts", until="end") as consumer,
    ):
        records = sorted((it.partition, it.offset, it.value) for it in consumer)
        history = sync.EventStore(client, "carts").read("a").events
    return b"".join(value for _, _, value in records), b"".join(it.value for it in history)


@pytest.fixture
def old(tmp_path):
    with BlockingRuntime.start(str(tmp_path / "old")) as runtime:
        runtime.storage.create_topic("carts", {"partitions": 3, "event_sourcing": True})
        for partition, text in enumerate(LOGS):
            append_unchecked(runtime.storage, "carts", partition, events(text))
    return tmp_path / "old"


def test_a_restore_keeps_the_events_that_an_aggregate_ignores(old, tmp_path, cursus, broker):
    salvage(str(old), str(tmp_path / "saved"))
    found = cursus("restore", str(tmp_path / "saved"), "--execute")
    assert found.status == 0, found.err
    assert read_all(broker.port) == (b"pqrstuvwxyz", b"tvx")


@pytest.mark.parametrize("acks", ["1", "all"])
def test_a_copy_keeps_them_too(old, cursus, broker, acks):
    with RunningBroker(old) as source:
        address = f"127.0.0.1:{source.port}"
        lines = cursus("consume", "carts", "--jsonl", "--until=end", "--broker", address).out
    cursus("topic", "create", "carts", "--event-sourcing=true", "--partitions=3")
    found = cursus("produce", "--jsonl", "--acks", acks, stdin=lines)
    assert found.status == 0, found.err
    assert read_all(broker.port) == (b"pqrstuvwxyz", b"tvx")
