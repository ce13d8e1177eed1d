"""An aggregate has one partition, whichever one a writer of the engine names."""

import pytest
from support.unchecked_events import append_unchecked, events

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata.journal import Message, StagedRecord
from cursus.storage.errors import StoreError

#: Of three partitions, the hash of the key "a" selects 1.
CARTS = {"partitions": 3, "event_sourcing": True}


def refusal(write, *arguments):
    with pytest.raises(StoreError) as caught:
        write(*arguments)
    return caught.value


def list_writers(storage):
    return (
        lambda partition, text: storage.publish("carts", partition, events(text)),
        lambda partition, text: storage.enqueue("carts", partition, events(text)),
        lambda partition, text: storage.append_event("carts", partition, *events(text)),
    )


def store(log_dir, *logs):
    with BlockingRuntime.start(str(log_dir)) as runtime:
        runtime.storage.create_topic("carts", CARTS)
        for partition, text in enumerate(logs):
            append_unchecked(runtime.storage, "carts", partition, events(text))


@pytest.mark.parametrize("home", range(3))
def test_no_other_partition_takes_events_of_an_aggregate(tmp_path, home):
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        storage.create_topic("carts", CARTS)
        storage.enqueue("carts", home, events("a1x a2x"))
        for write in list_writers(storage):
            for other in {0, 1, 2} - {home}:
                taken = refusal(write, other, "a1y")
                assert (taken.code, taken.detail["current"]) == ("version_conflict", 2)
                assert f'"a" is in partition {home}' in refusal(write, other, "a3x").message
        assert storage.append_event("carts", home, *events("a3x")) == 2
        assert storage.publish("carts", (home + 1) % 3, events("b1x")) == range(1)


@pytest.mark.parametrize(
    ("logs", "home", "hidden"),
    [(["a1x", "a1y"], 1, 0), (["b1x", "a1y", "a1x"], 1, 2), (["a1y", "b1x", "a1x"], 0, 2)],
)
def test_a_split_aggregate_goes_on_only_where_readers_look(tmp_path, logs, home, hidden):
    store(tmp_path, *logs)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        for write in list_writers(runtime.storage):
            assert refusal(write, hidden, "a2x").detail == {"partition": home}
        assert runtime.storage.publish("carts", home, events("a2y")) == range(1, 2)


@pytest.mark.parametrize("writer", range(3))
def test_a_partition_with_a_gap_takes_no_events_and_keeps_its_aggregates(tmp_path, writer):
    store(tmp_path, "b1x b3x a1x")
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        write = list_writers(runtime.storage)[writer]
        for partition, text in ((0, "b1y"), (0, "c1x"), (1, "a1y")):
            assert refusal(write, partition, text).code == "stream_index_gap"
        assert runtime.storage.publish("carts", 1, events("c1x")) == range(1)


def test_neither_a_log_nor_a_transaction_takes_an_event(tmp_path):
    staged = StagedRecord("carts", 0, Message(key="a", aggregate_version=1, payload="x"))
    transaction = {"id": "t", "state": "committing", "messages": [staged]}
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        storage.create_topic("carts", CARTS)
        log = storage.partition("carts", 0)
        for write, argument in (
            (log.append, *events("a1x")),
            (log.append_batch, events("a1x")),
            (log.enqueue, events("a1x")),
            (storage.require_possible_commit, transaction),
            (storage.journal_append, transaction),
        ):
            assert refusal(write, argument).code == "event_not_checked"
        assert log.append(*events("a0x")) == 0
