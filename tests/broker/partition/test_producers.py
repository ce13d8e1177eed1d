"""Producers that fall silent in a running store."""

import asyncio
import shutil
from pathlib import Path

import pytest
from support.upkeep_help import (
    CHECKPOINT,
    HOUR,
    SETTINGS,
    SWEEP,
    ManualMachine,
    producer_record,
    producers_of,
    store,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata import journal as tj
from cursus.storage.errors import StoreError

# -- producers ---------------------------------------------------------------------------------


def test_a_producer_that_is_silent_for_long_is_forgotten_in_memory_and_file(tmp_path: Path) -> None:
    world, log_dir = ManualMachine(), tmp_path / "log"
    with store(log_dir, world) as running:
        storage = running.storage
        storage.create_topic("orders", {"partitions": 1, "idempotent": True})
        storage.publish(
            "orders",
            0,
            [producer_record("desk", 1), producer_record("desk", 2), producer_record("shop", 1)],
        )
        running.after(HOUR - SWEEP)
        storage.publish("orders", 0, [producer_record("shop", 2)])
        running.after(SWEEP)
        assert {*storage.producers("orders", 0).state} == {"desk", "shop"}, "not yet longer than it"
        running.after(SWEEP)
        assert {*storage.producers("orders", 0).state} == {"shop"}
        assert producers_of(log_dir, "orders") == {"shop": 2}
        assert storage.publish("orders", 0, [producer_record("shop", 2)]) == range(0), "a duplicate"
        assert storage.publish("orders", 0, [producer_record("desk", 1)]) == range(4, 5), (
            "it begins anew"
        )
        shutil.copytree(log_dir, tmp_path / "as killed")
    with store(tmp_path / "as killed", ManualMachine()) as running:
        again = running.storage
        assert again.publish("orders", 0, [producer_record("desk", 2)]) == range(5, 6), (
            "not a duplicate"
        )


def test_a_producer_that_is_heard_of_while_it_is_forgotten_stays(tmp_path: Path) -> None:
    """By a record, or by a retry, which writes nothing."""
    world = ManualMachine()
    with BlockingRuntime.start(str(tmp_path), SETTINGS, world.machine) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1, "idempotent": True})
        for name in ("new", "again", "gone"):
            storage.publish("orders", 0, [producer_record(name, 1)])
        storage.checkpoint()

        world.now += 2 * HOUR

        async def meanwhile() -> None:
            forgotten = asyncio.ensure_future(storage.inner.forget_producers("orders", 0, HOUR))
            await asyncio.sleep(0)
            assert storage.inner.publish("orders", 0, [producer_record("new", 2)]).offsets
            assert not storage.inner.publish("orders", 0, [producer_record("again", 1)]).offsets
            assert await forgotten == 1

        storage.run(meanwhile())
        assert {*storage.producers("orders", 0).state} == {"new", "again"}
        storage.checkpoint()
        assert producers_of(tmp_path, "orders") == {"new": 2, "again": 1}


@pytest.mark.slow
def test_nobody_is_forgotten_whose_file_cannot_be_written(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        storage = running.storage
        storage.create_topic("orders", {"partitions": 1, "idempotent": True})
        storage.publish("orders", 0, [producer_record("desk", 1)])
        running.after(CHECKPOINT)
        world.fails = lambda item: ".producers" in item.path
        running.after(2 * HOUR)
        assert ("producers", "orders", 0) in running.upkeep.failures
        assert not storage.publish("orders", 0, [producer_record("desk", 1)]), "it is known"
        world.fails = lambda _: False
        running.after(CHECKPOINT)
        assert producers_of(tmp_path, "orders") == {"desk": 1}
        running.after(2 * HOUR)
        assert running.upkeep.failures == {}
        assert producers_of(tmp_path, "orders") == {}


def test_a_producer_that_any_error_kept_from_being_forgotten_stays_in_the_file(
    tmp_path: Path,
) -> None:
    """The file was replaced without it already when the error came."""
    world = ManualMachine()
    world.kind = MemoryError
    with BlockingRuntime.start(str(tmp_path), SETTINGS, world.machine) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1, "idempotent": True})
        storage.publish("orders", 0, [producer_record("desk", 1)])
        storage.checkpoint()
        world.now += 2 * HOUR
        topic = str(tmp_path / "orders")
        world.fails = lambda item: item.kind == "sync_directory" and item.path == topic
        assert storage.forget_producers("orders", 0, HOUR) is None
        world.fails = lambda _: False
        assert producers_of(tmp_path, "orders") == {}
        assert not storage.publish("orders", 0, [producer_record("desk", 1)]), "it is known"
        storage.checkpoint()
        assert producers_of(tmp_path, "orders") == {"desk": 1}


@pytest.mark.slow
def test_a_commit_that_is_carried_out_late_finds_what_it_wrote_already(tmp_path: Path) -> None:
    """The disk of the journal failed behind the records; hours later it is asked again."""
    world = ManualMachine()
    with store(tmp_path, world) as running:
        storage = running.storage
        storage.create_topic("orders", {"partitions": 1})
        message = tj.Message(producer_id="txn-pay", sequence=1, transactional_id="pay")
        values = {
            "id": "pay",
            "producer": "txn-pay",
            "messages": [tj.StagedRecord("orders", 0, message)],
            "created_at": storage.inner.machine.moment(),
            "updated_at": storage.inner.machine.moment(),
        }
        storage.journal_append({**values, "state": "open", "revision": 1})
        storage.journal_append({**values, "state": "committing", "revision": 2})
        world.fails = lambda item: item.path.endswith(layout.JOURNAL)
        with pytest.raises(StoreError):
            storage.finish_transaction("pay")
        log = storage.partition("orders", 0)
        assert log.leo == 2, "record and marker"
        running.after(3 * HOUR)
        world.fails = lambda _: False
        assert storage.finish_transaction("pay").state == "committed"
        assert log.leo == 2
        running.after(3 * HOUR)
        assert {*storage.producers("orders", 0).state} == set()
