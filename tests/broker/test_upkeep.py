"""What a running store does by itself, and how that ends."""

import errno
from dataclasses import replace
from pathlib import Path

import pytest
from support.eager_tasks import also_with_eager_tasks
from support.upkeep_help import (
    CHECKPOINT,
    COMPACTS,
    DELETES,
    MINUTE,
    SETTINGS,
    SMALL,
    ManualMachine,
    hwm_of,
    producer_record,
    producers_of,
    store,
)

from cursus import layout
from cursus.formats.record import Record
from cursus.storage.errors import StoreError

# -- checkpoints -------------------------------------------------------------------------------


@also_with_eager_tasks
def test_a_checkpoint_is_written_when_its_time_has_come(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        running.storage.create_topic("orders", {"partitions": 1})
        running.storage.publish(
            "orders", 0, [producer_record("desk", 1), producer_record("desk", 2)]
        )
        running.after(CHECKPOINT // 2)
        assert hwm_of(tmp_path, "orders") is None, "not before its time"
        running.after(CHECKPOINT)
        assert (hwm_of(tmp_path, "orders"), producers_of(tmp_path, "orders")) == (2, {"desk": 2})


def test_a_store_that_stands_still_writes_nothing(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        running.storage.create_topic("orders", {"partitions": 3})
        running.storage.publish("orders", 1, [producer_record("desk", 1)])
        running.after(CHECKPOINT)
        seen = len(world.operations)
        for _ in range(5):
            running.after(CHECKPOINT)
        assert len(world.operations) == seen
        running.storage.publish("orders", 2, [producer_record("desk", 1)])
        seen = len(world.operations)
        running.after(CHECKPOINT)
        touched = {Path(item.path).name.split(".")[0] for item in world.operations[seen:]}
        assert touched == {"partition_2", "orders"}


@also_with_eager_tasks
def test_a_checkpoint_that_cannot_be_written_is_known_and_comes_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    world = ManualMachine()
    world.code = errno.ENOSPC
    with store(tmp_path, world) as running:
        for name in ("orders", "other"):
            running.storage.create_topic(name, {"partitions": 1})
            running.storage.publish(name, 0, [producer_record("desk", 1)])
        world.fails = lambda item: "orders" in item.path and ".hwm" in item.path
        running.after(CHECKPOINT)
        (failure,) = running.upkeep.failures.values()
        assert (failure.work, failure.topic, failure.partition) == ("checkpoint", "orders", 0)
        assert "injected" in failure.message
        assert (hwm_of(tmp_path, "orders"), hwm_of(tmp_path, "other")) == (None, 1)
        assert running.storage.partition("orders", 0).writable, "only derived state is missing"
        running.after(CHECKPOINT)
        (failure,) = running.upkeep.failures.values()
        assert failure.count == 2
        (line,) = caplog.messages  # once, and not at each attempt
        assert line.startswith("checkpoint of topic orders, partition 0, failed: ")
        world.fails = lambda _: False
        running.after(CHECKPOINT)
        assert running.upkeep.failures == {}
        assert hwm_of(tmp_path, "orders") == 1
        assert running.upkeep.counts["checkpoint", "failed"] == 2


@pytest.mark.parametrize("file", [".hwm", ".producers"])
def test_a_checkpoint_that_any_error_ended_comes_again(tmp_path: Path, file: str) -> None:
    """Not only an error of the disk: nothing else would remind the store of it."""
    world = ManualMachine()
    world.kind = MemoryError
    with store(tmp_path, world) as running:
        for name in ("orders", "other"):
            running.storage.create_topic(name, {"partitions": 1})
            running.storage.publish(name, 0, [producer_record("desk", 1)])
        world.fails = lambda item: "orders" in item.path and file in item.path
        running.after(CHECKPOINT)
        assert [item.work for item in running.upkeep.failures.values()] == ["checkpoint"]
        world.fails = lambda _: False
        for _ in range(2):  # the others may have been left to the next pass
            running.after(CHECKPOINT)
        assert running.upkeep.failures == {}
        for name in ("orders", "other"):
            assert (hwm_of(tmp_path, name), producers_of(tmp_path, name)) == (1, {"desk": 1})


# -- retention, compaction, rolling ------------------------------------------------------------


def test_retention_and_compaction_come_at_their_intervals(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        storage = running.storage
        storage.create_topic("orders", DELETES)
        storage.create_topic("prices", COMPACTS)
        running.fill("orders")
        running.fill("prices", key=b"k")
        orders, prices = storage.partition("orders", 0), storage.partition("prices", 0)
        before = len(list(prices.records()))
        running.after(MINUTE - 1)
        assert orders.log_start == 0, "the first run is one interval after the opening"
        running.after(1)
        assert orders.log_start == orders.segments[0] > 0
        assert len(orders.segments) == 1
        assert len(list(prices.records())) == before
        running.after(MINUTE)
        assert len(list(prices.records())) < before
        counts = running.upkeep.counts
        assert counts["retention", "removed"] == 1
        assert counts["compaction", "rewritten"] == 1
        assert running.upkeep.failures == {}


def test_retention_writes_the_producers_down_first(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        running.storage.create_topic("orders", DELETES)
        running.storage.publish("orders", 0, [producer_record("desk", 1)])
        running.fill("orders")
        seen = len(world.operations)
        running.after(MINUTE)
        renames = [
            Path(item.target or "").name
            for item in world.operations[seen:]
            if item.kind == "rename"
        ]
        saved = renames.index(layout.producers_file_name(0))
        first_gone = next(at for at, name in enumerate(renames) if name.endswith(".deleted"))
        assert saved < first_gone


def test_retention_waits_for_a_checkpoint_and_says_so(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        running.storage.create_topic("orders", DELETES)
        running.storage.publish("orders", 0, [producer_record("desk", 1)])
        running.fill("orders")
        log = running.storage.partition("orders", 0)
        world.fails = lambda item: ".producers" in item.path
        running.after(MINUTE)
        assert log.log_start == 0
        assert ("retention", "orders", 0) in running.upkeep.failures
        world.fails = lambda _: False
        running.after(MINUTE)
        assert log.log_start > 0
        assert running.upkeep.failures == {}


@pytest.mark.parametrize("kind", ["rename", "unlink", "sync_directory"])
def test_a_retention_that_fails_leaves_a_log_that_is_whole_and_comes_again(
    tmp_path: Path, kind: str
) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        running.storage.create_topic("orders", DELETES)
        running.fill("orders")
        running.after(CHECKPOINT)
        log = running.storage.partition("orders", 0)
        world.fails = lambda item: (
            item.kind == kind and item.path.startswith(str(tmp_path / "orders"))
        )
        running.after(MINUTE)
        failure = running.upkeep.failures["retention", "orders", 0]
        assert failure.count == 1
        assert running.upkeep.counts["retention", "failed"] == 1
        assert log.writable
        offsets = [record.offset for record in log.records()]
        assert offsets == list(range(log.log_start, 12))
        world.fails = lambda _: False
        running.after(MINUTE)
        assert running.upkeep.failures == {}
        assert len(log.segments) == 1
    with store(tmp_path, ManualMachine()) as running:
        assert running.storage.partition("orders", 0).leo == 12


def test_a_compaction_that_fails_leaves_data_as_they_are_and_others_go_on(tmp_path: Path) -> None:
    world = ManualMachine()
    with store(tmp_path, world) as running:
        for name in ("prices", "rates"):
            running.storage.create_topic(name, COMPACTS)
            running.fill(name, key=b"k")
        logs = {name: running.storage.partition(name, 0) for name in ("prices", "rates")}
        world.fails = lambda item: "prices" in item.path and item.path.endswith(".compacting")
        running.after(2 * MINUTE)
        assert len(list(logs["prices"].records())) == 12
        assert len(list(logs["rates"].records())) < 12
        assert set(running.upkeep.failures) == {("compaction", "prices", 0)}
        world.fails = lambda _: False
        running.after(2 * MINUTE)
        assert len(list(logs["prices"].records())) < 12
        assert running.upkeep.failures == {}


@also_with_eager_tasks
def test_a_segment_that_is_old_is_rolled_and_an_empty_one_is_not(tmp_path: Path) -> None:
    world = ManualMachine()
    settings = replace(SETTINGS, log=replace(SMALL, log_segment_roll_ms=90_000))
    with store(tmp_path, world, settings) as running:
        running.storage.create_topic("orders", {"partitions": 1})
        running.storage.publish("orders", 0, [Record(payload=b"x")])
        log = running.storage.partition("orders", 0)
        running.after(MINUTE)
        assert log.segments == (0,), "it is not old enough"
        running.after(MINUTE)
        assert log.segments == (0, 1)
        running.after(10 * MINUTE)
        assert log.segments == (0, 1), "nothing stands in it"


def test_a_roll_whose_disk_fails_ends_the_writing_of_one_partition(tmp_path: Path) -> None:
    world = ManualMachine()
    world.code = errno.ENOSPC
    settings = replace(SETTINGS, log=replace(SMALL, log_segment_roll_ms=1000))
    with store(tmp_path, world, settings) as running:
        for name in ("orders", "other"):
            running.storage.create_topic(name, {"partitions": 1})
            running.storage.publish(name, 0, [Record(payload=b"x")])
        world.fails = lambda item: item.kind == "create" and "orders" in item.path
        running.after(2000 * 10**6)
        world.fails = lambda _: False
        running.after(5000 * 10**6)
        (failure,) = running.upkeep.failures.values()
        assert (failure.work, failure.topic) == ("roll", "orders")
        assert failure.code == "partition_write_unavailable"
        orders, other = (running.storage.partition(name, 0) for name in ("orders", "other"))
        assert (orders.writable, other.writable, len(other.segments)) == (False, True, 2)
        with pytest.raises(StoreError) as refused:
            running.storage.publish("orders", 0, [Record(payload=b"y")])
        assert refused.value.code == "partition_write_unavailable"
        assert [record.payload for record in orders.records()] == [b"x"], "reads go on"
        running.storage.delete_topic("orders")
        assert running.upkeep.failures == {}, "a partition that is gone is no failure"
