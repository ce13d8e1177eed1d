"""A start makes its repairs durable in order, and trusts nothing that a killed broker has left."""

import os
import shutil

import pytest
from support.replaced_directories import SETTINGS
from support.store_help import Topics
from support.sync_watch import SyncWatch
from support.tellers import list_frames, run_teller

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.broker.machine import this_machine
from cursus.broker.startup_repairs import StartupRepairer
from cursus.formats.metadata.journal_compaction import JournalCopy
from cursus.formats.record import Record
from cursus.replay.openings import Remove, ReplaceJournal, Stamp, Sync, Write, make_opening
from cursus.storage.disk.durable import Durable


@pytest.fixture
def watch(tmp_path, monkeypatch):
    (tmp_path / "t").mkdir()
    return SyncWatch(tmp_path, monkeypatch)


def leave_unsynced(path):
    """Write a file as a killed broker does, and return what the startup check sees of it."""
    path.write_bytes(b"old")
    status = path.stat()
    return Stamp(status.st_size, status.st_dev, status.st_ino)


def repair(log_dir, *changes):
    opening = make_opening(2, "repair", "", None, "", changes)
    StartupRepairer(Durable(), str(log_dir)).apply_changes([opening])


def test_the_renames_of_a_killed_broker_are_durable_before_the_first_repair(tmp_path, watch):
    leave_unsynced(tmp_path / "manifest")
    repair(tmp_path, Write.create("t/index", size=8))
    assert watch.unsynced_before("create", "t/index", ".") == set()


def test_the_name_of_an_inherited_segment_is_durable_before_a_write_to_it(tmp_path, watch):
    stamp = leave_unsynced(tmp_path / "t/log")
    repair(tmp_path, Write("t/log", stamp, keeps=3, data=b"new", size=6))
    assert watch.unsynced_before("write", "t/log", "t") == set()


def test_a_log_is_durable_before_the_checkpoint_that_describes_it(tmp_path, watch):
    stamp = leave_unsynced(tmp_path / "t/log")
    repair(tmp_path, Sync("t/log", stamp), Write.create("t/hwm", size=1, data=b"1"))
    assert watch.unsynced_before("create", "t/hwm", "t/log") == set()


def test_a_removal_is_durable_before_a_write_and_the_write_before_the_end(tmp_path, watch):
    stamp = leave_unsynced(tmp_path / "t/marker")
    Durable().sync_directory(str(tmp_path / "t"))
    repair(tmp_path, Remove("t/marker", stamp), Write.create("t/index", size=8))
    assert watch.unsynced_before("create", "t/index") == set()
    assert watch.unsynced() == set()


def test_a_new_journal_is_durable_before_it_replaces_the_old_one(tmp_path, watch):
    stamp = leave_unsynced(tmp_path / "journal")
    repair(tmp_path, ReplaceJournal("journal", stamp, JournalCopy({}, {}, {}), "new", 0, ""))
    assert watch.unsynced_before("rename", "journal", "new") == set()
    assert watch.unsynced() == set()


def test_a_start_syncs_a_truncated_topic_and_a_checkpoint_syncs_its_log(tmp_path, monkeypatch):
    with BlockingRuntime.start(str(tmp_path / "first"), SETTINGS) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1})
        runtime.storage.truncate_topic("t", 1)
        runtime.storage.publish("t", 0, [Record(payload=b"x")])
    (root := tmp_path / "disk").mkdir()
    watch = SyncWatch(root, monkeypatch)
    shutil.copytree(tmp_path / "first", root / "logs")  # nothing of it is synced
    log = f"logs/t/{layout.segment_log(0, 0)}"
    with BlockingRuntime.start(str(root / "logs"), SETTINGS) as runtime:
        assert watch.unsynced() & {"logs/t", log} == {log}
        partition = runtime.storage.inner.topics.partition("t", 0)
        partition.mark_producers_dirty()
        assert runtime.storage.run(partition.checkpoint())
        assert watch.unsynced_before("rename", "logs/t/*", log) == set()


def test_a_repair_replaces_the_bytes_after_those_that_it_keeps_with_zeros(tmp_path):
    stamp = leave_unsynced(tmp_path / "index")
    repair(tmp_path, Write("index", stamp, keeps=1, data=b"", size=4))
    assert (tmp_path / "index").read_bytes() == b"o\0\0\0"


DEBITS, INTERNAL_LOGS = f"debits/{layout.segment_log(0, 0)}", "__consumer_offsets/*.log"


@pytest.fixture
def logs(tmp_path):
    """A worker has committed a debit with the offset of its group."""

    async def commit(engine):
        state = engine.coordinator.initialise("pay")
        owner = Owner("pay", state.producer, state.epoch)
        engine.coordinator.begin(owner)
        engine.coordinator.stage_record(owner, StageRequest(1, "debits", 0, "", "7"), 0)
        engine.coordinator.stage_offsets(owner, "audit", ("worker", "m", 1), {0: 1})
        engine.coordinator.decide(owner)
        await engine.transactions.finish("pay")

    with run_teller(tmp_path / "first") as teller:
        teller.publish("audit", ["order"])
        teller.storage.register_group("worker", "audit", 1)
        teller.storage.run(commit(teller.storage.inner))
    return tmp_path / "first"


def start_on_unsynced_copy(logs, monkeypatch):
    (root := logs.with_name("disk")).mkdir()
    watch = SyncWatch(root, monkeypatch)
    shutil.copytree(logs, root, dirs_exist_ok=True)
    with BlockingRuntime.start(str(root)) as runtime:
        assert runtime.ready
    return watch


def interrupt_commit(logs):
    journal = (logs / layout.JOURNAL).read_bytes()
    end = 0
    while b'"committing"' not in journal[:end]:
        end += 8 + int.from_bytes(journal[end : end + 4])  # a length, the JSON and a checksum
    os.truncate(logs / layout.JOURNAL, end)


class OwnFile:
    """A program's own file, with only the methods that Cursus 0.14.0 needed."""

    def __init__(self, file):
        self._file = file

    def __getattr__(self, name):
        if name in {"path", "size", "durable", "append", "overwrite", "truncate", "fsync", "close"}:
            return getattr(self._file, name)
        raise AttributeError(name)

    def __enter__(self):
        return self

    def __exit__(self, *_exception):
        self.close()


class OwnFileSystem(Durable):
    def open(self, path):
        return OwnFile(super().open(path))


def test_a_start_finishes_a_commit_on_the_file_system_of_a_program(logs):
    interrupt_commit(logs)
    with BlockingRuntime.start(logs, machine=this_machine(OwnFileSystem())) as runtime:
        assert runtime.ready
    assert b'"committed"' in (logs / layout.JOURNAL).read_bytes()


def test_the_parts_of_a_commit_are_durable_before_the_journal_ends_it(logs, monkeypatch):
    interrupt_commit(logs)
    watch = start_on_unsynced_copy(logs, monkeypatch)
    for part in (layout.JOURNAL, DEBITS, INTERNAL_LOGS):
        assert watch.unsynced_before("write", layout.JOURNAL, part) == set()


def test_deleted_groups_are_durable_before_a_truncation_is_finished(logs, monkeypatch):
    Topics.opened(logs).decide_truncation("credits", 1)
    watch = start_on_unsynced_copy(logs, monkeypatch)
    marker = layout.topic_file("credits", layout.LIFECYCLE_EPOCH)
    assert watch.unsynced_before("rename", marker, INTERNAL_LOGS) == set()


@pytest.mark.parametrize("name", [layout.hwm_file_name(0), layout.producers_file_name(0)])
def test_a_start_syncs_a_log_before_it_replaces_a_checkpoint(name, logs, monkeypatch):
    (logs / "debits" / name).write_text("damaged")
    watch = start_on_unsynced_copy(logs, monkeypatch)
    assert watch.unsynced_before("rename", f"debits/{name}", DEBITS) == set()


def test_a_log_that_has_lost_its_end_is_durable_before_the_next_segment_begins(logs, monkeypatch):
    with run_teller(logs) as teller:
        teller.transfer([1])
    path, frames = list_frames(logs, "debits")
    os.truncate(path, frames[2][0])
    watch = start_on_unsynced_copy(logs, monkeypatch)
    assert watch.unsynced_before("create", f"debits/{layout.segment_log(0, 4)}", DEBITS) == set()
