"""A broker that writes during every listing is not blamed for a loss, and hides no real one."""

import hashlib
import json
import os
import threading
from contextlib import contextmanager
from itertools import chain, count, repeat

import pytest
from support.browse_help import Site
from support.rides import verdict_document

import inspect_db
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.evidence import confirm, directory
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs import listing
from cursus.evidence.fs.hashing import hash_files
from cursus.formats.metadata.journal import Message, StagedRecord
from cursus.formats.record import Record
from inspect_db import bootstrap
from inspect_db.cli.program import run

LOG, INDEX = f"bills/{layout.segment_log(0, 0)}", f"bills/{layout.segment_index(0, 0)}"
CONFLICT = "txn_marker_decision_conflict"


class Worker:
    """It always has an open transaction."""

    def __init__(self, storage, name="till"):
        self.storage, self.name, self.revisions = storage, name, count(1)
        self.begin()

    def append(self, state):
        self.storage.journal_append(self.state | {"state": state, "revision": next(self.revisions)})

    def begin(self):
        epoch, now = self.storage.next_transaction_epoch(self.name), this_machine().moment()
        message = Message(producer_id=f"txn-{self.name}", epoch=epoch, sequence=1, payload="paid")
        self.state = {"id": self.name, "producer": message.producer_id, "epoch": epoch}
        self.state |= {"created_at": now, "updated_at": now}
        self.state["messages"] = [StagedRecord("bills", 0, message)]
        self.append("open")

    def commit(self):
        self.append("committing")
        self.storage.finish_transaction(self.name)

    def work(self):
        self.commit()
        self.begin()


@pytest.fixture
def logs(tmp_path):
    return tmp_path / "logs"


@pytest.fixture
def storage(logs, monkeypatch):
    monkeypatch.setattr(confirm, "RETRY_SECONDS", 0.001)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("bills", {"partitions": 1})
        yield runtime.storage


@contextmanager
def during_each_listing(folder, action):
    """Call ``action`` whenever a reader has read the names in ``folder``."""
    reader, list_names, status = threading.get_ident(), listing.names_at, folder.stat()

    def list_and_act(fd):
        names = list_names(fd)
        if threading.get_ident() == reader and os.path.samestat(os.fstat(fd), status):
            action()
        return names

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listing, "names_at", list_and_act)
        yield


def after_each_listing(monkeypatch, action):
    take_listing = directory.take_listing

    def list_and_act(*arguments, hold, **options):
        result = take_listing(*arguments, hold=hold, **options)
        if hold:
            action()
        return result

    monkeypatch.setattr(directory, "take_listing", list_and_act)


def summarize(document):
    codes = {it["code"] for it in document["findings"] if it["severity"] != "info"}
    return document["verdict"], document["data_may_be_missing"], codes - {"storage_in_use"}


def publish(storage):
    storage.publish("bills", 0, [Record(payload=bytes(5000))] * 3)


def capture_case(logs):
    assert run(["fixture", "new", str(logs), "case", "--into", str(logs.parent)]) == 0
    (material,) = logs.parent.glob("case/log_dir*")
    return material


def test_commits_during_every_listing_are_no_conflict(logs, storage):
    with during_each_listing(logs / layout.INTERNAL_TOPIC, Worker(storage).work):
        assert summarize(verdict_document(logs)) == ("starts_clean", False, set())


@pytest.mark.parametrize("change", ["roll", "recreate", "compact the journal"])
def test_the_listing_catches_up_with_a_change_after_a_topic_was_read(change, logs, storage):
    worker, listings = Worker(storage), count()

    def change_once():
        if next(listings) == 1:  # the walk has read all topics
            worker.commit()
            if change == "roll":
                storage.partition("bills", 0).roll()
            elif change == "recreate":
                storage.delete_topic("bills")
                storage.create_topic("bills", {"partitions": 1})
            else:
                storage.compact_journal()
            worker.begin()
            worker.work()

    with during_each_listing(logs, change_once), LogDirectory.at(str(logs)) as evidence:
        listed = {it.path: (it.ino, it.size) for it in evidence.entries if it.size}
    appended = [logs / layout.JOURNAL, *logs.glob("bills/*.log")]
    present = {str(it.relative_to(logs)): (it.stat().st_ino, it.stat().st_size) for it in appended}
    assert present.items() <= listed.items()


def test_checksum_files_are_measured_before_their_logs(logs, storage, monkeypatch):
    """A checksum without its record would be a sign of loss."""
    publish(storage)
    measure, checksums = os.lseek, logs / layout.checksums_of_log(LOG)

    def append_and_measure(fd, *arguments):
        if os.path.samestat(os.fstat(fd), checksums.stat()):
            publish(storage)
        return measure(fd, *arguments)

    def catch_up_once():
        if next(listings) == 0:
            Worker(storage).commit()
            monkeypatch.setattr(os, "lseek", append_and_measure)

    listings = count()
    with (
        during_each_listing(logs / layout.INTERNAL_TOPIC, catch_up_once),
        LogDirectory.at(str(logs)) as evidence,
    ):
        listed = [evidence.get(it).size for it in (LOG, layout.checksums_of_log(LOG))]
    assert listed == [(logs / LOG).stat().st_size, checksums.stat().st_size]
    assert listed[0] > 6 * 5000


def test_a_topic_that_is_created_during_the_catch_up_is_listed(logs, storage, monkeypatch):
    update_sizes, worker, listings = listing._update_sizes, Worker(storage), count()

    def create_and_update(*arguments):
        if not (logs / "news").exists():
            storage.create_topic("news", {"partitions": 1})
        return update_sizes(*arguments)

    monkeypatch.setattr(listing, "_update_sizes", create_and_update)
    with (
        during_each_listing(logs / layout.INTERNAL_TOPIC, lambda: next(listings) or worker.work()),
        LogDirectory.at(str(logs)) as evidence,
    ):
        assert evidence.get(f"news/{layout.segment_log(0, 0)}")
        assert b'"news"' in evidence.read(layout.MANIFEST, 1 << 20)


@pytest.fixture(params=["held", "not held"])
def descriptors(request, monkeypatch):
    if request.param == "not held":
        monkeypatch.setattr(listing, "_count_free_slots", lambda: 0)


@pytest.mark.parametrize("older_records", [0, 3])
def test_an_active_segment_that_has_lost_its_end_is_reported(
    older_records, logs, storage, descriptors
):
    publish(storage)
    older = (logs / LOG).read_bytes() if older_records else b""
    publish(storage)
    storage.checkpoint()
    (logs / LOG).write_bytes(older)
    document = verdict_document(logs)
    (ahead,) = [it for it in document["findings"] if it["code"] == "hwm_checkpoint_ahead_of_log"]
    assert (ahead["lost"] or {}).get("records") == 6 - older_records
    assert document["data_may_be_missing"]
    assert document["way_out"][0]["command"] == "systemctl stop cursus"


@pytest.mark.parametrize("moment", ["before the checkpoint is opened", "after the listing"])
def test_a_newer_checkpoint_is_no_loss(moment, logs, storage, descriptors, monkeypatch):
    open_file = listing.open_preserving_atime

    def append():
        publish(storage)
        storage.checkpoint()

    def append_and_open(name, flags, directory):
        if name.endswith(".hwm") and os.path.samestat(os.fstat(directory), (logs / "bills").stat()):
            append()
        return open_file(name, flags, directory)

    append()
    if moment == "after the listing":
        after_each_listing(monkeypatch, append)
    else:
        monkeypatch.setattr(listing, "open_preserving_atime", append_and_open)
    with confirm.open_and_check(str(logs)) as (_, plan):
        assert (plan.verdict, plan.partitions["bills", 0].hwm.findings) == ("starts_clean", ())


@pytest.mark.slow
def test_a_conflict_that_is_another_at_each_look_is_no_loss(logs, storage, monkeypatch):
    monkeypatch.setattr(listing, "RETRY_SECONDS", -1)  # the listing never catches up
    with during_each_listing(logs / layout.INTERNAL_TOPIC, Worker(storage).work):
        verdict, _, codes = summarize(verdict_document(logs))
    assert (verdict, codes) == ("undetermined", {"file_changed_while_reading"})


def test_a_real_conflict_is_reported_beside_other_commits(logs, storage):
    retired = Worker(storage, "retired")
    retired.commit()
    retired.append("aborted")
    with during_each_listing(logs / layout.INTERNAL_TOPIC, Worker(storage).work):
        assert summarize(verdict_document(logs)) == ("starts_with_damage", True, {CONFLICT})


def test_short_lived_topics_hide_no_sign_of_loss(logs, storage, monkeypatch):
    storage.register_group("billing", "bills", 1)
    storage.commit_offsets("billing", "bills", {0: 7})
    numbers = count()
    after_each_listing(monkeypatch, lambda: storage.create_topic(f"job-{next(numbers)}", {}))
    with confirm.open_and_check(str(logs)) as (_, plan):
        assert plan.verdict == "starts_clean"
        assert "committed_offset_out_of_range" in {it.code for it in plan.findings}


def test_a_sign_of_loss_gets_a_second_look(logs, storage):
    storage.register_group("billing", "bills", 1)
    publish(storage)
    storage.commit_offsets("billing", "bills", {0: 3})
    listings = count()

    def recreate_once():
        if next(listings) == 1:  # the groups are read, and the log is not
            storage.delete_topic("bills")
            storage.create_topic("bills", {"partitions": 1})

    with (
        pytest.MonkeyPatch.context() as patch,
        during_each_listing(logs / layout.INTERNAL_TOPIC, recreate_once),
    ):
        patch.setattr(listing._Walk, "catch_up", lambda _, __, it: it.outdated.clear())
        assert summarize(verdict_document(logs)) == ("starts_clean", False, set())


def test_a_directory_is_not_older_than_its_files(logs, storage):
    """In the archive of a case, that would prove that the files come from different moments."""
    os.utime(logs / "bills", (0, 0))
    with (
        during_each_listing(
            logs / layout.INTERNAL_TOPIC, lambda: (publish(storage), storage.checkpoint())
        ),
        LogDirectory.at(str(logs)) as evidence,
    ):
        assert evidence.get("bills").mtime_ns >= evidence.get("bills/partition_0.hwm").mtime_ns


def test_a_checkpoint_that_is_renamed_before_it_is_opened_is_not_listed(logs, storage, monkeypatch):
    (temporary := logs / "bills/partition_0.hwm.tmp").touch()
    open_file = listing.open_preserving_atime

    def open_too_late(name, *arguments):
        if name == temporary.name:
            temporary.unlink()
        return open_file(name, *arguments)

    monkeypatch.setattr(listing, "open_preserving_atime", open_too_late)
    with LogDirectory.at(str(logs)) as evidence:
        assert evidence.get("bills/partition_0.hwm.tmp") is None


def test_descriptors_of_a_repeated_listing_return_to_the_budget(logs, storage, monkeypatch):
    files = [it for it in logs.rglob("*") if it.is_file()]
    monkeypatch.setattr(listing, "_count_free_slots", lambda: len(files) + 5)
    new_files = (logs / "bills" / name for name in chain("abcde", repeat("a")))

    def add_file():
        next(new_files).touch()

    with during_each_listing(logs / "bills", add_file), LogDirectory.at(str(logs)) as evidence:
        assert [it for it in files if not evidence.is_held(str(it.relative_to(logs)))] == []


def test_every_way_of_reading_shows_a_file_as_it_was_listed(logs, storage):
    publish(storage)
    listed = {path: (logs / path).read_bytes() for path in (LOG, INDEX)}
    with LogDirectory.at(str(logs)) as evidence:
        publish(storage)
        for path, data in listed.items():
            assert (logs / path).read_bytes() != data
            assert evidence.read(path, 1 << 30) == data
            assert dict(hash_files(evidence, [path])) == {path: hashlib.sha256(data).digest()}
            with evidence.open(path) as file:
                assert file.pread(1 << 30, 21) == data[21:]
                size = file.pread_into(memoryview(buffer := bytearray(1 << 16)), 0)
                assert buffer[:size] == data[: 1 << 16]


@pytest.mark.slow
def test_a_case_has_no_loss_that_the_broker_never_had(logs, storage, monkeypatch, capsys):
    after_each_listing(monkeypatch, lambda: publish(storage))
    with during_each_listing(logs / layout.INTERNAL_TOPIC, Worker(storage).work):
        material = capture_case(logs)
    assert summarize(verdict_document(material)) == ("starts_clean", False, set())
    assert "warning" not in capsys.readouterr().err


@pytest.mark.slow
def test_a_case_warns_of_a_loss_that_only_its_copy_shows(logs, storage, capsys):
    publish(storage)
    os.truncate(logs / LOG, 0)
    capture_case(logs)
    assert "warning: only the copy shows a loss (" in capsys.readouterr().err


@pytest.mark.slow
def test_a_salvage_cites_no_loss_because_of_newer_writes(logs, storage, monkeypatch, capsys):
    Worker(storage).commit()
    publish(storage)
    after_each_listing(monkeypatch, lambda: publish(storage))
    run(["salvage", str(logs), "-o", str(logs.parent / "saved")])
    (saved,) = json.loads((logs.parent / "saved/salvage.json").read_text())["partitions"]
    assert saved["problems"] == ["a broker is using the directory and can add records at any time"]
    messages = " ".join(capsys.readouterr().err.split())
    assert "No loss was detected, but the running broker" in messages
    assert "lost records" not in messages


def test_a_bootstrap_plan_does_not_call_a_deleted_topic_read_only(logs, storage, monkeypatch):
    after_each_listing(monkeypatch, lambda: storage.delete_topic("bills"))
    dangers = bootstrap.plan(str(logs), backup_dir=str(logs.parent)).dangers
    assert dangers == ("a broker is using the directory; stop it first",)


def test_a_compaction_was_interrupted_if_no_broker_runs(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("bills", {"partitions": 1})
    (logs / layout.compacting_file_name(LOG)).touch()
    messages = [it["message"] for it in verdict_document(logs)["findings"]]
    assert "An interrupted compaction left a temporary file." in messages


@pytest.mark.slow
def test_the_overview_calls_no_running_work_interrupted(logs, storage):
    Worker(storage).commit()
    os.truncate(logs / layout.JOURNAL, (logs / layout.JOURNAL).read_bytes().rindex(b"committed"))
    (logs / layout.compacting_file_name(LOG)).touch()
    (logs / "bills/partition_0.hwm.tmp").touch()
    inspect_db.build(logs, database := logs.parent / "a.db")
    page = Site({"a": database}).page("/-/cursus/a")
    assert "A compaction has not finished" in page
    assert "interrupted" not in page
    assert "it may have finished these a moment later" in page
