"""Another program deletes, moves, replaces or resizes the files of a running engine."""

import io
import os
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from support.rides import verdict_document
from support.upkeep_help import (
    COMPACTS,
    DELETES,
    MINUTE,
    SETTINGS,
    SMALL,
    ManualMachine,
    assert_starts_clean,
    store,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import StoreError

LOG = "orders/partition_0_segment_00000000000000000000.log"
JOURNAL = "__transaction_state.journal"
SNAPSHOTS = "carts/partition_0/partition_0_snapshots.dat"


def publish(storage, number):
    storage.publish("orders", 0, [Record(payload=b"order-%d" % number)])


def commit(storage, number):
    storage.commit_offsets("billing", "orders", {0: number})


def begin(storage, number):
    now = storage.inner.machine.moment()
    state = {"id": f"tx-{number}", "producer": "p", "revision": 1, "state": "aborted"}
    storage.journal_append(state | {"created_at": now, "updated_at": now})


def snapshot(storage, number):
    storage.aggregates("carts", 0).save_snapshot(b"cart", 1, b"state-%d" % number)


def prepare(storage):
    storage.create_topic("orders", {"partitions": 1})
    storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
    storage.register_group("billing", "orders", 1)
    storage.append_event("carts", 0, Record(key=b"cart", payload=b"e", aggregate_version=1))
    for write in (publish, commit, begin, snapshot):
        write(storage, 1)


@pytest.fixture
def logs(tmp_path):
    return tmp_path / "logs"


@pytest.fixture
def engine(logs):
    with store(logs, ManualMachine()) as running:
        prepare(running.storage)
        yield running


def find_file(logs, write):
    if write is commit:
        offsets_logs = logs.glob("__consumer_offsets/*.log")
        return next(path for path in offsets_logs if b'"offsets":[{' in path.read_bytes())
    return logs / {publish: LOG, begin: JOURNAL, snapshot: SNAPSHOTS}[write]


def list_rescued(logs):
    return {str(path.relative_to(logs)): path.read_bytes() for path in logs.rglob("*.rescued*")}


def delete(path):
    path.unlink()


def delete_beside_hard_link(path):
    os.link(path, path.with_name("backup"))
    path.unlink()


def delete_like_nfs(path):
    path.rename(path.with_name(".nfs0001"))


def put_back_shorter(path):
    path.with_name("new").write_bytes(path.read_bytes()[:-1])
    path.with_name("new").rename(path)


@pytest.mark.parametrize(
    ("write", "accident"),
    [
        *((write, delete) for write in (publish, commit, begin, snapshot)),
        *((publish, how) for how in (delete_beside_hard_link, delete_like_nfs, put_back_shorter)),
    ],
)
def test_a_loss_during_the_fsync_is_refused_and_the_earlier_bytes_are_saved(
    logs, engine, caplog, write, accident
):
    path = find_file(logs, write)
    path.chmod(0o640)
    before = path.read_bytes()

    def strike(operation):
        if (operation.kind, operation.path) == ("fsync", str(path)):
            engine.world.before = lambda _: None
            accident(path)

    engine.world.before = strike
    with pytest.raises(StoreError, match="another program"):
        write(engine.storage, 2)
    with pytest.raises(StoreError):
        write(engine.storage, 3)
    (copy,) = logs.rglob("*.rescued*")
    assert (copy.read_bytes(), copy.stat().st_mode & 0o777) == (before, 0o640)
    assert [(it.kind, it.path) for it in engine.world.operations[-3:]] == [
        ("fsync", f"{copy}.tmp"),
        ("rename", f"{copy}.tmp"),
        ("sync_directory", str(path.parent)),
    ]
    engine.runtime.close()
    assert caplog.text.count(f"has saved it as {copy}.") == 1


RESIZES = {
    "emptied": lambda _: b"",
    "one_byte_less": lambda content: content[:-1],
    "one_byte_more": lambda content: content + b"x",
    "many_bytes_more": lambda content: content + b"x" * 5000,
}


@pytest.mark.parametrize(
    ("write", "resize"),
    [
        *((publish, how) for how in RESIZES),
        *((write, how) for write in (commit, begin) for how in ("emptied", "one_byte_more")),
        (snapshot, "one_byte_more"),
    ],
)
def test_no_write_is_acknowledged_after_a_change_of_size(logs, engine, caplog, write, resize):
    path = find_file(logs, write)
    path.write_bytes(left := RESIZES[resize](path.read_bytes()))
    with pytest.raises(StoreError, match="another program"):
        write(engine.storage, 2)
    with pytest.raises(StoreError):
        write(engine.storage, 3)
    engine.runtime.close()
    assert path.read_bytes() == left
    assert list_rescued(logs) == {}
    assert caplog.text.count(f"another program has changed the size of {path}.") == (
        0 if write is snapshot else 1  # a closed file may have been replaced as well
    )


@pytest.mark.parametrize("resize", ["emptied", "one_byte_more"])
def test_a_change_of_size_during_the_fsync_costs_no_further_bytes(logs, engine, resize):
    left = []

    def strike(operation):
        if (operation.kind, operation.path) == ("fsync", str(logs / LOG)) and not left:
            left.append(RESIZES[resize]((logs / LOG).read_bytes()))
            (logs / LOG).write_bytes(left[0])

    engine.world.before = strike
    with pytest.raises(StoreError, match="another program"):
        publish(engine.storage, 2)
    assert [(logs / LOG).read_bytes()] == left


def test_the_upkeep_notices_an_emptied_log_and_the_verdict_counts_its_records(logs, engine):
    os.truncate(logs / LOG, 0)
    engine.after(MINUTE)
    assert not engine.storage.partition("orders", 0).writable
    engine.runtime.close()
    assert verdict_document(logs)["data_may_be_missing"]


@pytest.mark.parametrize("accident", [delete, put_back_shorter])
@pytest.mark.parametrize(
    "use", [snapshot, lambda it, _: it.aggregates("carts", 0).snapshot(b"cart")]
)
def test_lost_snapshots_do_not_come_back_as_zeros(logs, engine, caplog, accident, use):
    accident(logs / SNAPSHOTS)
    with pytest.raises(StoreError):
        use(engine.storage, 2)
    assert "applications can save their snapshots again" in caplog.text
    assert not engine.storage.partition("carts", 0).writable


@pytest.mark.parametrize("accident", [delete, put_back_shorter])
@pytest.mark.parametrize("idle_minutes", [0, 3])
def test_the_upkeep_notices_idle_files(logs, engine, accident, idle_minutes):
    storage = engine.storage
    storage.compact_journal()
    engine.after(idle_minutes * MINUTE)
    expected = {f"{JOURNAL}.rescued": (logs / JOURNAL).read_bytes()}
    if not idle_minutes:  # otherwise the log is closed, and nothing is left of it
        expected[f"{LOG}.epoch-1.rescued"] = (logs / LOG).read_bytes()
    for name in (LOG, JOURNAL, SNAPSHOTS):
        accident(logs / name)
    engine.after(MINUTE)
    assert [storage.partition(name, 0).writable for name in ("orders", "carts")] == [False, False]
    assert "another program" in storage.inner.transactions.journal.problem
    assert list_rescued(logs) == expected


def test_the_upkeep_notices_a_partition_that_was_never_used(logs, engine):
    engine.storage.create_topic("unused", {"partitions": 1})
    next(logs.glob("unused/*.log")).unlink()
    engine.after(MINUTE)
    assert not engine.storage.partition("unused", 0).writable


def test_the_stop_saves_a_file_again_whose_copy_was_deleted_too(logs, engine):
    before = (logs / LOG).read_bytes()
    shutil.rmtree(logs / "orders")
    engine.after(MINUTE)
    engine.world.operations.clear()
    shutil.rmtree(logs / "orders")
    engine.runtime.close()
    assert list_rescued(logs) == {f"{LOG}.epoch-1.rescued": before}
    first, second = ((it.kind, it.path) for it in engine.world.operations[:2])
    assert (first, second) == (("mkdir", str(logs / "orders")), ("sync_directory", str(logs)))


def test_an_earlier_copy_is_never_replaced(logs, engine):
    before = (logs / JOURNAL).read_bytes()
    (logs / f"{JOURNAL}.rescued").write_bytes(b"old")
    (logs / JOURNAL).unlink()
    engine.runtime.close()
    assert list_rescued(logs) == {f"{JOURNAL}.rescued": b"old", f"{JOURNAL}.rescued-2": before}


def test_a_moved_directory_is_reported_and_can_be_moved_back(logs, engine, caplog):
    (logs / "orders").rename(logs / "old")
    with pytest.raises(StoreError):
        publish(engine.storage, 2)
    assert f"has moved {logs / LOG} to {logs}/old/" in caplog.text
    (logs / "old").rename(logs / "orders")
    engine.runtime.close()
    assert list_rescued(logs) == {}
    assert b"order-2" not in (logs / LOG).read_bytes()


@pytest.mark.parametrize("has_new_broker", [False, True])
def test_a_clean_bootstrap_stays_clean(logs, engine, has_new_broker):
    engine.storage.checkpoint()
    shutil.rmtree(logs)
    logs.mkdir()
    if has_new_broker:
        with store(logs, ManualMachine()) as other:
            prepare(other.storage)
    before = {path: path.stat().st_mtime_ns for path in logs.rglob("*")}
    engine.after(MINUTE)
    engine.runtime.close()
    assert {path: path.stat().st_mtime_ns for path in logs.rglob("*")} == before


def test_no_copy_stays_in_a_directory_that_is_emptied_meanwhile(logs, engine):
    def remove_manifest(operation):
        if operation.kind == "fsync" and operation.path.endswith(".rescued.tmp"):
            (logs / layout.MANIFEST).unlink(missing_ok=True)

    engine.world.before = remove_manifest
    (logs / LOG).unlink()
    with pytest.raises(StoreError):
        publish(engine.storage, 2)
    assert not (logs / layout.MANIFEST).exists()
    assert list_rescued(logs) == {}


@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize("truncates", [False, True])
def test_no_copy_outlives_its_topic(logs, engine, caplog, is_noticed, truncates):
    (logs / LOG).unlink()
    engine.after(MINUTE * is_noticed)
    caplog.clear()
    if truncates:
        engine.storage.truncate_topic("orders", 1)
    else:
        assert engine.storage.delete_topic("orders")
        engine.storage.create_topic("orders", {"partitions": 1})
    publish(engine.storage, 2)
    engine.runtime.close()
    assert list_rescued(logs) == {}
    assert "another program" not in caplog.text


def test_no_topic_ends_while_the_lost_journal_may_refer_to_it(logs, engine):
    (logs / JOURNAL).unlink()
    with pytest.raises(StoreError, match="another program"):
        engine.storage.delete_topic("orders")


def test_a_copy_respects_the_reserve(logs, tmp_path, caplog, monkeypatch):
    settings = replace(SETTINGS, log=replace(SMALL, min_free_bytes=1000, min_free_percent=0))
    with store(logs, ManualMachine(), settings) as engine:
        prepare(engine.storage)
        before = (logs / LOG).read_bytes()
        (logs / LOG).unlink()
        monkeypatch.setattr(Durable, "free_bytes", lambda *_: 999 + len(before))
        engine.after(3 * MINUTE)
        assert list_rescued(logs) == {f"{LOG}.epoch-1.rescued.tmp": b""}
        last = [it for it in engine.world.operations if "/orders" in it.path][-1]
        assert last.kind == "sync_directory"
        (command,) = re.findall("Do not stop the broker.*?`(.*?)`", caplog.text)
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        assert next(tmp_path.glob("orders-*")).read_bytes() == before
        monkeypatch.setattr(Durable, "free_bytes", lambda *_: 1000 + len(before))
    assert list_rescued(logs) == {f"{LOG}.epoch-1.rescued": before}


def test_closed_segments_that_go_with_the_active_one_are_logged(logs, engine, caplog):
    engine.fill("orders")
    shutil.rmtree(logs / "orders")
    with pytest.raises(StoreError):
        publish(engine.storage, 2)
    assert re.search(rf"has deleted {logs / LOG} and \d later segments", caplog.text)


@pytest.mark.parametrize("oddity", [{}, {3: 0}, {1: 7}], ids=["usual", "no_links", "other_inodes"])
def test_the_brokers_own_work_raises_nothing(logs, caplog, monkeypatch, oddity):
    real = os.fstat
    with store(logs, ManualMachine()) as engine, monkeypatch.context() as patch:
        patch.setattr(
            os, "fstat", lambda fd: os.stat_result(oddity.get(*it) for it in enumerate(real(fd)))
        )
        storage = engine.storage
        prepare(storage)
        storage.create_topic("expiring", DELETES)
        storage.create_topic("table", COMPACTS)
        for revision in (1, 2):
            engine.fill("expiring", 5)
            engine.fill("table", 5, b"key")
            for _ in range(3):
                storage.aggregates("carts", 0).save_snapshot(b"cart", 1, b"s" * 900)
            storage.compact_journal()
            storage.truncate_topic("orders", revision)
            engine.after(3 * MINUTE)
        assert engine.upkeep.counts["retention", "removed"]
        assert engine.upkeep.counts["compaction", "rewritten"]
    assert "another program" not in caplog.text
    assert_starts_clean(logs)


class FileOfProgram(io.RawIOBase):
    """It has only the methods of ``WritableFile``, and those of its base class."""

    def __init__(self, file):
        self.file, self.truncate, self.close = file, file.truncate, file.close

    def __getattr__(self, name):
        if name in {"path", "size", "durable", "append", "overwrite", "fsync"}:
            return getattr(self.file, name)
        raise AttributeError(name)


class UnfinishedFile(FileOfProgram):
    def fileno(self):
        raise NotImplementedError


@pytest.mark.parametrize("wrap", [FileOfProgram, UnfinishedFile])
def test_a_file_whose_fileno_raises_is_recognised_by_its_size(logs, wrap):
    class Files(Durable):
        def create(self, path):
            return wrap(super().create(path))

        def open(self, path):
            return wrap(super().open(path))

    with BlockingRuntime.start(str(logs), machine=this_machine(Files())) as runtime:
        assert runtime.diagnostics is None
        prepare(runtime.storage)
        (record,) = runtime.storage.partition("orders", 0).records()
        assert record.payload == b"order-1"
        (logs / LOG).unlink()
        with pytest.raises(StoreError, match="another program"):
            publish(runtime.storage, 2)


def rename_it(run):
    run.rename(run.with_name("renamed"))


def remove_it(run):
    run.rmdir()


def make_it_again(run):
    run.rmdir()
    run.mkdir()


def put_a_copy_in_its_place(run):
    rename_it(run)
    shutil.copytree(run.with_name("renamed"), run)


def enter_its_neighbour(run):
    run.with_name("next").mkdir()
    os.chdir(run.with_name("next"))


def leave_it(_run):
    os.chdir("/")


def move_it_down(run):
    run.with_name("old").mkdir()
    run.rename(run.with_name("old") / "run")


@pytest.fixture
def run(tmp_path, monkeypatch):
    """The working directory."""
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path / "run")
    return tmp_path / "run"


@pytest.mark.parametrize(
    ("log_dir", "change"),
    [
        ("logs", rename_it),
        ("logs", put_a_copy_in_its_place),
        ("../logs", rename_it),
        ("../logs", remove_it),
        ("./../logs/", make_it_again),
        ("../logs", enter_its_neighbour),
        ("{top}/logs", remove_it),
    ],
)
def test_only_a_real_loss_stops_the_writes_after_a_change_of_the_working_directory(
    run, caplog, log_dir, change
):
    logs = Path(log_dir := log_dir.format(top=run.parent))
    with store(log_dir, ManualMachine()) as engine:
        storage = engine.storage
        prepare(storage)
        change(run)
        for number in (2, 3):  # the second round opens the files again
            engine.after(3 * MINUTE * (number - 2))
            for write in (publish, commit, begin, snapshot):
                write(storage, number)
        assert "another program" not in caplog.text

        expected = {
            f"{LOG}.epoch-1.rescued": (logs / LOG).read_bytes(),
            f"{JOURNAL}.rescued": (logs / JOURNAL).read_bytes(),
        }
        for name in (LOG, JOURNAL, SNAPSHOTS):
            (logs / name).unlink()
        with pytest.raises(StoreError, match="another program"):
            publish(storage, 4)
        engine.after(MINUTE)
        assert not storage.partition("carts", 0).writable  # its file of snapshots was closed
        assert list_rescued(logs) == expected


def test_logs_that_are_moved_to_the_old_name_of_the_working_directory_are_lost(run, caplog):
    with store("logs", ManualMachine()) as engine:
        prepare(engine.storage)
        rename_it(run)
        run.mkdir()
        os.rename("logs", run / "logs")
        with pytest.raises(StoreError, match="another program"):
            publish(engine.storage, 2)
        assert f"has moved logs/{LOG} to {run}/logs/{LOG}. Move it back" in caplog.text
        os.rename(run / "logs", "logs")


@pytest.mark.parametrize(("log_dir", "change"), [("logs", leave_it), ("../logs", move_it_down)])
def test_an_open_log_is_still_watched_while_its_path_leads_elsewhere(run, caplog, log_dir, change):
    logs = Path(log_dir).resolve()
    with store(log_dir, ManualMachine()) as engine:
        prepare(engine.storage)
        change(run)
        engine.after(MINUTE)  # so the next write reads the free space again
        publish(engine.storage, 2)
        assert "another program" not in caplog.text
        (logs / LOG).unlink()
        with pytest.raises(StoreError, match="another program"):
            publish(engine.storage, 3)
        run.mkdir(exist_ok=True)
        os.chdir(run)
    assert list(list_rescued(logs)) == [f"{LOG}.epoch-1.rescued"]
