"""Forgotten producers cost nothing, and those that may still retry are never lost."""

import os
import random
from dataclasses import replace
from unittest.mock import Mock

import pytest
from campaigns.crash import recording
from campaigns.crash.memory import ROOT, MemoryFileSystem
from campaigns.crash.model import Disk
from support.upkeep_help import (
    MINUTE,
    SETTINGS,
    ManualMachine,
    assert_starts_clean,
    producers_of,
    store,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.broker.startup_report import count_losses
from cursus.formats.record import Record
from cursus.storage.compaction_child import compact_in_a_child
from cursus.storage.log.compaction import compact_copies


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


def send(storage, producer, key=b"k", sequence=1):
    record = Record(key=key, payload=b"x" * 20, producer_id=producer.encode(), sequence=sequence)
    return list(storage.publish("prices", 0, [record]))


def create(storage, **settings):
    storage.create_topic("prices", {"partitions": 1, "idempotent": True, **settings})


def crash(runtime):
    runtime.storage.run(runtime.storage.inner.abandon())


def test_a_restart_keeps_forgotten_producers_out_of_the_checkpoint(tmp_path):
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        create(runtime.storage)
        for name in ("a", "b", "c"):
            send(runtime.storage, name)
        assert runtime.storage.forget_producers("prices", 0, ttl_ns=-1) == 3
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert send(runtime.storage, "b", sequence=2) == [3]
        send(runtime.storage, "d")
        runtime.storage.partition("prices", 0).roll()
        assert runtime.storage.retain("prices", 0).removed == ()
    assert producers_of(tmp_path, "prices") == {"b": 2, "d": 1}


RETENTION = {"retention_bytes": 1}
COMPACTION = {"cleanup_policy": "compact"}


@pytest.mark.parametrize(
    ("policy", "clean_up", "disk_fails", "skipped_reason", "offsets_left"),
    [
        (RETENTION, BlockingStorage.retain, False, "", []),
        (RETENTION, BlockingStorage.retain, True, "checkpoint_not_written", [0, 1, 2, 3, 4]),
        (COMPACTION, BlockingStorage.compact, False, "", [3, 4]),
        (COMPACTION, BlockingStorage.compact, True, "checkpoint_not_written", [0, 1, 2, 3, 4]),
    ],
)
def test_a_retry_is_recognised_after_two_crashes_and_a_removal(
    tmp_path, policy, clean_up, disk_fails, skipped_reason, offsets_left
):
    manual = ManualMachine()
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        create(runtime.storage, **policy)
        for sequence in (1, 2, 3, 4):
            send(runtime.storage, "early", sequence=sequence)
        runtime.storage.checkpoint()
        send(runtime.storage, "late")
        crash(runtime)
    assert producers_of(tmp_path, "prices") == {"early": 4}
    # The crash came between the two checkpoints, so "late" looks like a forgotten producer.
    (tmp_path / "prices" / layout.hwm_file_name(0)).write_text("5\n")
    with BlockingRuntime.start(str(tmp_path), None, manual.machine) as runtime:
        storage, log = runtime.storage, runtime.storage.partition("prices", 0)
        log.roll()
        if disk_fails:
            manual.fails = lambda write: b"late" in write.data and "producers" in write.path
        assert clean_up(storage, "prices", 0).skipped_reason == skipped_reason
        assert [record.offset for record in log.records()] == offsets_left
        assert not list(tmp_path.glob("prices/*.compacting"))
        crash(runtime)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert send(runtime.storage, "late") == []


@pytest.mark.slow
@pytest.mark.parametrize("compact", [compact_copies, compact_in_a_child])
def test_compaction_reads_again_only_if_forgetting_gives_it_work(tmp_path, compact):
    manual, counted_compact = ManualMachine(), Mock(wraps=compact)
    machine = replace(manual.machine, compact=counted_compact)
    with BlockingRuntime.start(str(tmp_path), None, machine) as runtime:
        storage = runtime.storage
        create(storage, cleanup_policy="compact")
        for name in "abcde":
            send(storage, name)
            manual.now += MINUTE
        storage.partition("prices", 0).roll()
        results = []
        for minutes in (9, 4.5, 3.5, 2.5):
            send(storage, f"job-{minutes}")
            storage.producers("prices", 0).forget({f"job-{minutes}"})
            storage.forget_producers("prices", 0, int(minutes * MINUTE))
            result = storage.compact("prices", 0)
            results.append(
                (result.skipped_reason, result.records_removed, counted_compact.call_count)
            )
    # Half of the bytes must be removable, and each forgotten producer releases a fifth.
    assert results == [
        ("no_superseded_records", 0, 1),
        ("dirty_ratio", 0, 1),
        ("dirty_ratio", 0, 1),
        ("", 3, 2),
    ]


def fill_with_superseded_segments(storage):
    """The record at offset 2 has the only value of its key, so its segment is never compacted."""
    create(storage, cleanup_policy="compact")
    for key in (b"k", b"k", b"once", b"k", b"k", b"k", b"k"):
        send(storage, "", key, 0)
        storage.partition("prices", 0).roll()


def test_empty_compacted_segments_are_removed_unless_they_explain_a_gap(tmp_path):
    with store(tmp_path, ManualMachine()) as broker:
        fill_with_superseded_segments(broker.storage)
        broker.after(3 * MINUTE)
        log = broker.storage.partition("prices", 0)
        assert log.segments == (0, 2, 3, 6, 7)
        assert [it.offset for it in log.records(1)] == [2, 6]
    names = [it.name for it in tmp_path.glob("prices/*segment*")]
    bases = [layout.classify(("prices", name), directory=False).base for name in names]
    assert sorted(bases) == [0, 0, 0, 0, 2, 2, 2, 3, 3, 3, 3, 6, 6, 6, 7, 7]
    assert_starts_clean(tmp_path)


@pytest.mark.slow
def test_power_loss_while_empty_segments_are_removed_loses_no_record():
    def started(system):
        return BlockingRuntime.start(ROOT, SETTINGS, recording.machine(system))

    system = MemoryFileSystem(clock=recording.NOON)
    with started(system) as runtime:
        fill_with_superseded_segments(runtime.storage)
        runtime.storage.compact("prices", 0)
    tree = system.tree()
    system, disk = MemoryFileSystem(tree, clock=recording.NOON), Disk(MemoryFileSystem(tree).root)
    with started(system) as runtime:
        runtime.storage.run(runtime.storage.partition("prices", 0).inner.remove_empty_segments())
    assert sum(event.kind == "unlink" for event in system.trace) == 12
    for event in system.trace:
        disk.take(event)
        if event.kind != "unlink":
            continue
        for crashed_tree in disk.states(random.Random(0)):
            with started(MemoryFileSystem(crashed_tree, clock=recording.NOON)) as runtime:
                assert runtime.plan.verdict == "starts_clean", runtime.plan.first_cause
                assert not count_losses(runtime.plan)
                log = runtime.storage.partition("prices", 0)
                assert [it.offset for it in log.records()] == [2, 6]


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_retention_after_a_kill_first_saves_what_only_the_log_has(tmp_path, has_checkpoint):
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        create(runtime.storage, **RETENTION)
        send(runtime.storage, "a")
        if has_checkpoint:
            runtime.storage.checkpoint()
        send(runtime.storage, "a", sequence=2)
        runtime.storage.partition("prices", 0).roll()
        crash(runtime)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage.retain("prices", 0).removed == (0,)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert send(runtime.storage, "a", sequence=2) == []
