"""The engine records each operation on a topic or group once, and no record fails an operation."""

import json
import os
from dataclasses import replace

import pytest
from support.failing_syncs import FailingSyncs
from support.sync_watch import SyncWatch

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.catalogue.findings import FormatError
from cursus.formats.history import Actor
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import StoreError

NAME = "restores+history.jsonl"


@pytest.fixture
def disk():
    return FailingSyncs()


@pytest.fixture
def runtime(tmp_path, disk, monkeypatch):
    monkeypatch.setattr("cursus.broker.recorder.find_actor", lambda: Actor(account="ada"))
    machine = replace(this_machine(Durable(disk)), now_ns=lambda: 1_799_141_400_123_456_789)
    with BlockingRuntime.start(tmp_path, machine=machine) as runtime:
        runtime.storage.create_topic("t", {"partitions": 2, "retention_hours": 24})
        runtime.storage.publish("t", 1, [Record(payload=b"x")] * 3)
        runtime.storage.register_group("g", "t", 2)
        yield runtime


@pytest.fixture
def storage(runtime):
    return runtime.storage


def read_lines(log_dir):
    return [json.loads(line) for line in (log_dir / NAME).read_bytes().splitlines()]


def read_kinds(log_dir):
    return [line["kind"] for line in read_lines(log_dir)]


def test_each_operation_has_its_time_its_account_and_its_values(tmp_path, storage):
    storage.alter_topic("t", {"retention_hours": 1, "partitions": 2, "min_in_sync_replicas": 1})
    storage.commit_offsets("g", "t", {1: 1})
    storage.reset_offsets("g", "t", {0: 0, 1: 2})
    storage.reset_offsets("g", "t", {0: 0, 1: 3})
    storage.delete_group("g")
    storage.register_group("h", "t", 2)
    storage.truncate_topic("t", 2)
    storage.delete_topic("t")
    lines = read_lines(tmp_path)
    for line in lines:
        common = line.pop("at"), line.pop("by"), line.pop("topic")
        assert common == ("2027-01-05T09:30:00.123456Z", {"account": "ada"}, "t")
    assert [" ".join(f"{key}={value}" for key, value in it.items()) for it in lines] == [
        "kind=topic_created epoch=1 revision=1 new={'partitions': 2, 'retention_hours': 24}",
        "kind=topic_changed epoch=1 revision=2 "
        "old={'retention_hours': 24, 'min_in_sync_replicas': None} "
        "new={'retention_hours': 1, 'min_in_sync_replicas': 1}",
        "kind=offsets_reset group=g epoch=1 revision=2 old={'0': None, '1': 1} "
        "new={'0': 0, '1': 2}",
        "kind=offsets_reset group=g epoch=1 revision=3 old={'1': 2} new={'1': 3}",
        "kind=group_deleted group=g epoch=1 old={'0': 0, '1': 3}",
        "kind=topic_truncated epoch=2 revision=3 "
        "details={'offsets': {'1': [0, 3]}, 'groups': {'h': 1}}",
        "kind=topic_deleted epoch=2 revision=3 "
        "old={'partitions': 2, 'retention_hours': 1, 'min_in_sync_replicas': 1} "
        "details={'offsets': {}, 'groups': {}}",
    ]


def test_what_changes_nothing_for_users_gets_no_line(tmp_path, storage, disk):
    storage.create_topic("t", {"partitions": 2})
    storage.alter_topic("t", {"retention_hours": 24})
    storage.alter_topic("__consumer_offsets", {"partitions": 5})
    storage.commit_offsets("g", "t", {1: 2})
    assert not storage.reset_offsets("g", "t", {1: 2})
    assert not storage.delete_group("unknown")
    disk.fail("__topic_metadata", "rename", "rename")
    for refused in (
        lambda: storage.alter_topic("t", {"partitions": 1}),
        lambda: storage.reset_offsets("g", "t", {1: 1}),
        lambda: storage.truncate_topic("t", 7),
        lambda: storage.create_topic("u", {}),
        lambda: storage.delete_topic("t"),
    ):
        with pytest.raises((StoreError, FormatError)):
            refused()
    assert read_kinds(tmp_path) == ["topic_created"]


@pytest.mark.parametrize("finisher", ["request", "startup"])
def test_an_interrupted_truncation_has_one_line(tmp_path, runtime, disk, finisher):
    disk.fail(r"\.log$", "unlink")
    with pytest.raises(StoreError, match="unfinished"):
        runtime.storage.truncate_topic("t", 1)
    if finisher == "request":
        runtime.storage.truncate_topic("t", 1)
    runtime.close()
    with BlockingRuntime.start(tmp_path) as again:
        assert again.storage.topics["t"].lifecycle_epoch == 2
    assert read_kinds(tmp_path) == ["topic_created", "topic_truncated"]
    assert read_lines(tmp_path)[1]["details"]["offsets"] == {"1": [0, 3]}


def test_a_repeated_deletion_has_one_line(tmp_path, storage, disk):
    disk.fail(r"\.log$", "unlink")
    assert (storage.delete_topic("t"), storage.delete_topic("t")) == (False, True)
    assert read_kinds(tmp_path) == ["topic_created", "topic_deleted"]


def test_a_group_that_has_outlived_its_topic_gets_its_own_line(tmp_path, storage):
    storage.register_group("stray", "lost", 1)
    storage.delete_topic("lost")
    assert [(it["kind"], it.get("group")) for it in read_lines(tmp_path)[1:]] == [
        ("group_deleted", "stray")
    ]


@pytest.mark.parametrize("kind", ["write", "fsync"])
def test_a_history_that_cannot_be_written_fails_nothing(storage, disk, caplog, kind):
    disk.fail(r"\.jsonl$", *[kind] * 9)
    storage.create_topic("u", {})
    storage.alter_topic("t", {"retention_hours": 1})
    assert storage.reset_offsets("g", "t", {1: 3})
    storage.truncate_topic("t", 2)
    assert storage.publish("t", 0, [Record(payload=b"x")]) == range(1)
    assert storage.delete_topic("t")
    assert [it.levelname for it in caplog.records if it.levelname != "INFO"] == ["WARNING"]


@pytest.mark.parametrize(
    "operation",
    [
        lambda it: it.storage.alter_topic("t", {"retention_hours": 1}),
        lambda it: it.storage.truncate_topic("t", 1),
        lambda it: it.storage.delete_topic("t"),
        lambda it: it.storage.delete_group("g"),
        lambda it: it.storage.reset_offsets("g", "t", {1: 3}),
        lambda it: it.close(),
    ],
    ids=["alter", "truncate", "delete", "delete group", "reset", "close"],
)
def test_only_a_creation_leaves_its_line_unsynced(tmp_path, runtime, monkeypatch, operation):
    watch = SyncWatch(tmp_path, monkeypatch)
    runtime.storage.create_topic("u", {"partitions": 1})
    assert NAME in watch.unsynced()
    operation(runtime)
    assert NAME not in watch.unsynced()


def test_a_startup_silently_removes_an_unfinished_copy(tmp_path, runtime):
    runtime.close()
    (tmp_path / f"{NAME}.compacting").write_bytes(b"half")
    with BlockingRuntime.start(tmp_path) as again:
        assert [it.code for it in again.plan.findings if NAME in it.path] == []
    assert [it for it in os.listdir(tmp_path) if NAME in it] == [NAME]
