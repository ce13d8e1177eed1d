"""Producers of a partition: what is accepted, what is on the disk, and what it costs."""

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.partition.producer_state import Producers
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.storage.errors import WriteRefusedError


def sent(name: str, sequence: int, epoch: int = 0) -> Record:
    return Record(payload=b"x", producer_id=name.encode(), sequence=sequence, epoch=epoch)


def accept(producers: Producers, records: list[Record], first: int = 0) -> int:
    """Judge records and add what is due at ``first``; the offset behind them."""
    due = producers.filter_duplicates(records, topic_idempotent=True)
    producers.track_records(due, first, idempotent=True)
    return first + len(due)


class Looked(dict[str, ProducerEntry]):
    """A table that lets nobody go through all of it."""

    def __iter__(self) -> Iterator[str]:
        raise AssertionError("somebody went through all producers")

    keys = items = values = copy = __iter__  # type: ignore[assignment]


def no_time() -> int:
    return 0


def test_a_batch_looks_at_its_own_producers_only() -> None:
    known = {f"p{number}": ProducerEntry(0, 1) for number in range(100)}
    producers = Producers("orders", no_time, known)
    producers.state = Looked(known)
    producers.durable = Looked(known)
    records = [sent("p1", 2), sent("new", 1), sent("p1", 3), sent("p1", 2)]
    assert accept(producers, records) == 3
    assert producers.on_durable(3)
    assert (producers.state["p1"].sequence, producers.durable["p1"].sequence) == (3, 3)


def test_the_commit_of_a_transaction_looks_at_its_own_producers_only(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        message = tj.Message(producer_id="txn-pay", sequence=1, transactional_id="pay")
        values: dict[str, Any] = {
            "id": "pay",
            "producer": "txn-pay",
            "messages": [tj.StagedRecord("orders", 0, message)],
            "created_at": 1,
            "updated_at": 1,
        }
        storage.journal_append({**values, "state": "open", "revision": 1})
        storage.journal_append({**values, "state": "committing", "revision": 2})
        producers = storage.producers("orders", 0)
        producers.state = Looked(producers.state)
        storage.finish_transaction("pay")
        producers.state = dict(dict.items(producers.state))  # type: ignore[arg-type]
        assert storage.partition("orders", 0).leo == 2


def test_a_batch_that_breaks_a_rule_advances_nothing() -> None:
    producers = Producers("orders", no_time, {"p": ProducerEntry(0, 1)})
    with pytest.raises(WriteRefusedError) as refused:
        accept(producers, [sent("p", 2), sent("q", 7)])
    assert (refused.value.code, refused.value.path) == ("first_sequence_not_one", "orders")
    assert not producers.on_durable(100)
    assert producers.state == producers.durable == {"p": ProducerEntry(0, 1)}


def test_only_what_the_disk_holds_is_for_the_checkpoint() -> None:
    producers = Producers("orders", no_time)
    accept(producers, [sent("p", 1), sent("q", 1), sent("p", 2)])
    assert (producers.on_durable(0), producers.durable) == (False, {})
    assert producers.on_durable(2)
    assert {name: item.sequence for name, item in producers.durable.items()} == {"p": 1, "q": 1}
    assert producers.on_durable(3)
    assert producers.durable["p"].sequence == 2


def test_a_retry_waits_for_the_end_of_what_was_sent_first() -> None:
    producers = Producers("orders", no_time, {"old": ProducerEntry(0, 1)})
    accept(producers, [sent("p", 1), sent("q", 1)], first=7)
    assert producers.end_of([sent("p", 1)]) == 8
    assert producers.end_of([sent("q", 1), sent("p", 1)]) == 9
    assert producers.end_of([sent("old", 1)]) == 0, "that was there at the start"


def test_a_retry_that_arrives_in_between_is_answered_when_the_first_is_durable(
    tmp_path: Path,
) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1, "idempotent": True})

        async def twice() -> None:
            log = storage.inner.topics.partition("orders", 0).log
            first = storage.inner.publish("orders", 0, [sent("desk", 1)])
            again = storage.inner.publish("orders", 0, [sent("desk", 1)])
            assert (first.end, again.end, again.offsets) == (1, 1, range(1, 1))
            assert log.hwm == 0
            await again.durable()
            assert log.hwm == 1

        storage.run(twice())


def test_a_producer_whose_records_are_retained_at_once_is_remembered(tmp_path: Path) -> None:
    """Its retry after a crash would be appended twice."""
    record, killed = sent("desk", 1), tmp_path / "as killed"
    with BlockingRuntime.start(str(tmp_path / "log")) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1, "idempotent": True, "retention_bytes": 1})

        async def at_once() -> None:
            inner = storage.inner
            log = inner.topics.partition("orders", 0).log
            published = asyncio.ensure_future(inner.publish("orders", 0, [record]).durable())
            await log.roll()
            await inner.publish("orders", 0, [Record(payload=b"active")]).durable()
            assert (await inner.retain("orders", 0)).removed
            shutil.copytree(tmp_path / "log", killed)
            await published

        storage.run(at_once())
    with BlockingRuntime.start(str(killed)) as runtime:
        assert runtime.storage is not None, runtime.diagnostics
        assert not runtime.storage.publish("orders", 0, [record]), "it was there before"
