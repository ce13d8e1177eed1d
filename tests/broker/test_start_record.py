"""The broker records what retention deletes, and what was lost before retention reached it."""

import errno
import json
import os
import shutil
from contextlib import contextmanager

import pytest
from support.four_segments import COMPACT, fill, locate, start
from support.store_help import plan_of

from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs import listing
from cursus.formats.metadata import log_start
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.disk.durable import Durable
from cursus.storage.log_settings import LogSettings

RECORD = "t/partition_0.start"


@pytest.fixture(autouse=True)
def _skip_syncs(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


@contextmanager
def run(path, observer=lambda _: None):
    with start(path, disk=Durable(observer), log_retention_hours=1) as runtime:
        yield runtime.storage


def expire(storage, path, *bases):
    for base in bases:
        os.utime(locate(path, base), (1, 1))
    return storage.retain("t", 0)


def read_stored(path):
    line = (path / RECORD).read_bytes().splitlines()[0]
    return [(it["first"], it["end"], it["cause"]) for it in json.loads(line).get("removals", [])]


def list_causes(plan):
    return [(it.first, it.end, it.cause) for it in plan.partitions["t", 0].log.removals]


def remove(path, base, pattern="*"):
    for file in path.glob(f"t/partition_0_segment_{base:020}.{pattern}"):
        file.unlink()


def cut(path, base, kept):
    log = locate(path, base)
    os.truncate(log, kept * (4 + int.from_bytes(log.read_bytes()[:4])))


def repeat_keys(offset):
    """Compaction keeps five records of segment 0, none of segment 10, and some of segment 20."""
    return b"%02d" % offset if offset < 5 or offset > 24 else b"xx"


def test_the_record_begins_with_the_first_roll_and_merges_passes_with_one_limit(tmp_path):
    with run(tmp_path) as storage:
        storage.create_topic("unrolled", {"partitions": 1})
        storage.publish("unrolled", 0, [Record()])
        fill(storage)
        assert read_stored(tmp_path) == []
        expire(storage, tmp_path, 0)
        expire(storage, tmp_path, 10)
        storage.alter_topic("t", {"retention_bytes": 1})
        storage.retain("t", 0)
    assert list(tmp_path.rglob("*.start*")) == [tmp_path / RECORD]
    assert [(it.end, it.limit) for it in plan_of(tmp_path).partitions["t", 0].log.removals] == [
        (20, "retention_hours=1"),
        (30, "retention_bytes=1"),
    ]


def test_the_oldest_removals_by_retention_are_merged_but_no_loss():
    record = StartRecord(lifecycle_epoch=1)
    for first in range(100):
        cause = {3: "lost", 5: "accepted_loss"}.get(first, "retention")
        record = record.extend([Removal(first, first + 1, cause, limit=str(first % 2))])
    assert [(it.end, it.cause, it.limit) for it in record.removals[:6]] == [
        (3, "retention", None),
        (4, "lost", "1"),
        (5, "retention", "0"),
        (6, "accepted_loss", "1"),
        (73, "retention", None),
        (74, "retention", "1"),
    ]
    assert (len(record.removals), record.start) == (32, 100)


GARBAGE = {
    "none": lambda file: None,
    "text": lambda file: file.write_text("20\n"),
    "link": lambda file: file.symlink_to("/nowhere"),
    "pipe": os.mkfifo,
    "other epoch": lambda file: file.write_bytes(log_start.encode(StartRecord(lifecycle_epoch=2))),
}


@pytest.mark.parametrize("garbage", GARBAGE)
def test_without_a_record_the_cause_is_unknown_and_later_losses_show(tmp_path, garbage):
    with run(tmp_path) as storage:
        fill(storage)
        expire(storage, tmp_path, 0)
    (tmp_path / RECORD).unlink()
    GARBAGE[garbage](tmp_path / RECORD)
    with run(tmp_path):
        assert read_stored(tmp_path) == [(0, 10, "unknown")]
    remove(tmp_path, 10)
    assert list_causes(plan_of(tmp_path)) == [(0, 10, "unknown"), (10, 20, "lost")]


def test_a_directory_in_its_place_stops_only_retention(tmp_path, caplog):
    with run(tmp_path) as storage:
        fill(storage)
    (tmp_path / RECORD).unlink()
    (tmp_path / RECORD).mkdir()
    with run(tmp_path) as storage:
        storage.publish("t", 0, [Record()])
        assert storage.partition("t", 0).roll()
        result = expire(storage, tmp_path, 0)
        assert result.removed == ()
        assert "no segment was deleted, because the start record" in str(result.failure)
        (tmp_path / RECORD).rmdir()
        assert storage.retain("t", 0).removed == (0,)
    assert "partition_0.start cannot be written: " in caplog.text


@pytest.mark.parametrize("has_loss", [False, True])
def test_retention_frees_a_full_disk_unless_that_would_hide_a_loss(tmp_path, has_loss):
    is_full = False

    def observe(operation):
        nonlocal is_full
        if operation.kind == "unlink" and operation.path.endswith(".log.deleted"):
            assert list_causes(plan_of(tmp_path)) == [(0, 10, "unknown")]
            is_full = False
        elif is_full and operation.kind == "write":
            raise OSError(errno.ENOSPC, "No space left on device")

    with run(tmp_path, observe) as storage:
        fill(storage)
        if has_loss:
            remove(tmp_path, 0)
        is_full = True
        result = expire(storage, tmp_path, 10 if has_loss else 0)
        assert result.removed == (() if has_loss else (0,))
        assert read_stored(tmp_path) == ([] if has_loss else [(0, 10, "retention")])
        is_full = False


LOSSES = {
    "first": (lambda it: remove(it, 0), [(0, 10, "lost"), (10, 30, "retention")]),
    "middle": (
        lambda it: remove(it, 10),
        [(0, 10, "retention"), (10, 20, "lost"), (20, 30, "retention")],
    ),
    "cut": (
        lambda it: cut(it, 10, 7),
        [(0, 17, "retention"), (17, 20, "lost"), (20, 30, "retention")],
    ),
}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_loss_outlives_retention_and_restarts(tmp_path, loss, restarts):
    damage, expected = LOSSES[loss]
    with run(tmp_path) as storage:
        fill(storage, retention_bytes=1)
        damage(tmp_path)
        if not restarts:
            storage.retain("t", 0)
    with run(tmp_path) as storage:
        storage.retain("t", 0)
    assert read_stored(tmp_path) == list_causes(plan_of(tmp_path)) == expected


def test_an_embedded_log_records_a_gap_too(tmp_path):
    with run(tmp_path) as storage:
        fill(storage)
    damage, expected = LOSSES["middle"]
    damage(tmp_path)
    state, settings = plan_of(tmp_path).after.logs["t", 0], LogSettings(log_retention_bytes=1)
    with BlockingLog.open(Durable(), tmp_path, "t", 0, state, settings=settings) as log:
        log.apply_retention()
    assert read_stored(tmp_path) == expected


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("lost", [None, "log", "[il]*[xg]"], ids=["no loss", "log", "index too"])
def test_compaction_neither_looks_like_a_loss_nor_hides_one(tmp_path, lost, restarts):
    def purge(storage):
        storage.alter_topic("t", {"retention_bytes": 1})
        storage.retain("t", 0)

    with run(tmp_path) as storage:
        fill(storage, repeat_keys, **COMPACT | {"cleanup_policy": "compact,delete"})
        storage.compact("t", 0)
        storage.run(storage.partition("t", 0).inner.remove_empty_segments())
        assert (storage.partition("t", 0).segments, read_stored(tmp_path)) == ((0, 20, 30), [])
        if lost:
            remove(tmp_path, 20, lost)
        if not restarts:
            purge(storage)
    with run(tmp_path) as storage:
        purge(storage)
    expected = [(0, 20, "retention"), (20, 30, "lost")] if lost else [(0, 30, "retention")]
    assert read_stored(tmp_path) == expected


def test_an_accepted_loss_stays(tmp_path):
    with run(tmp_path) as storage:
        fill(storage)
    remove(tmp_path, 0)
    record = StartRecord(lifecycle_epoch=1, removals=(Removal(0, 10, "accepted_loss"),))
    (tmp_path / RECORD).write_bytes(log_start.encode(record))
    with run(tmp_path) as storage:
        expire(storage, tmp_path, 10)
    assert read_stored(tmp_path) == [(0, 10, "accepted_loss"), (10, 20, "retention")]


def test_segments_that_were_put_back_can_be_lost_again(tmp_path):
    logs, copy = tmp_path / "logs", tmp_path / "copy"
    with run(logs) as storage:
        fill(storage)
        shutil.copytree(logs, copy, copy_function=os.link)
        expire(storage, logs, 0, 10)
    assert read_stored(copy) == []
    shutil.copy(locate(copy, 10), locate(logs, 10))
    with run(logs):
        remove(logs, 10)
    assert list_causes(plan_of(logs)) == [(0, 10, "retention"), (10, 20, "lost")]


def test_the_record_of_an_emptied_log_stays_until_the_log_has_passed_it(tmp_path):
    with run(tmp_path) as storage:
        fill(storage)
        expire(storage, tmp_path, 0)
    for file in {*tmp_path.glob("t/*")} - {tmp_path / RECORD}:
        file.unlink()
    locate(tmp_path, 0).touch()
    with run(tmp_path) as storage:
        for expected in ([(0, 10, "retention")], []):
            storage.publish("t", 0, [Record()] * 6)
            storage.partition("t", 0).roll()
            assert read_stored(tmp_path) == expected


@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize("damage", [os.unlink, lambda file: os.truncate(file, 9)])
def test_a_running_broker_writes_a_damaged_record_again(tmp_path, damage, is_used):
    with run(tmp_path) as storage:
        fill(storage, retention_bytes=1)
        storage.retain("t", 0)
    before = (tmp_path / RECORD).read_bytes()
    with run(tmp_path) as storage:
        if is_used:
            storage.publish("t", 0, [Record()])
        damage(tmp_path / RECORD)
    assert (tmp_path / RECORD).read_bytes() == before


@pytest.mark.parametrize("renewal", ["truncation", "deletion", "leftovers"])
def test_a_new_life_of_a_topic_has_its_own_record(tmp_path, renewal):
    with run(tmp_path) as storage:
        fill(storage)
        expire(storage, tmp_path, 0, 10)
        old = (tmp_path / RECORD).read_bytes()
        if renewal == "truncation":
            storage.truncate_topic("t", 1)
        else:
            storage.delete_topic("t")
            if renewal == "leftovers":
                (tmp_path / "t").mkdir()
                for name in (RECORD, f"{RECORD}.tmp"):
                    (tmp_path / name).write_bytes(old)
            storage.create_topic("t", {"partitions": 1})
        assert list(tmp_path.rglob("*.start*")) == []
        storage.publish("t", 0, [Record()] * 3)
        storage.partition("t", 0).roll()
    remove(tmp_path, 0)
    assert list_causes(plan_of(tmp_path)) == [(0, 3, "lost")]


def test_a_reader_opens_the_record_after_the_logs(tmp_path, monkeypatch):
    """Here it has no second try, as when a busy broker has outrun all of them."""
    real_open = listing.open_preserving_atime
    with run(tmp_path) as storage:
        fill(storage)

        def open_beside_retention(name, *arguments):
            if name == locate(tmp_path, 0).name and locate(tmp_path, 0).exists():
                expire(storage, tmp_path, 0)
            return real_open(name, *arguments)

        monkeypatch.setattr(listing, "open_preserving_atime", open_beside_retention)
        monkeypatch.setattr(listing, "_MAX_RELISTINGS", 0)
        monkeypatch.setattr(listing._Walk, "catch_up", lambda _, __, it: it.outdated.clear())
        with LogDirectory.at(str(tmp_path)) as directory:
            assert list_causes(plan(directory)) == [(0, 10, "retention")]
