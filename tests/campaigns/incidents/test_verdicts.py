"""Single incidents after which the verdict must not say that the directory is clean."""

import shutil
import tempfile
from pathlib import Path

import pytest
from support.database_help import log_dir
from support.rides import figures, kinds, verdict_document, zero

from campaigns.incidents.campaign import deny_reading
from campaigns.incidents.history import copy_of, put
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.metadata.journal import Message, StagedRecord
from cursus.formats.record import Record
from inspect_db.check.judgement import judge
from inspect_db.cli.program import run

LOG = f"t/{layout.segment_log(0, 0)}"
FRAME = 5085
DOUBT = "STARTS, BUT DATA MAY BE MISSING"


@pytest.fixture(scope="module")
def copies(tmp_path_factory):
    """The directory before and after the creation of the topic t."""
    root = tmp_path_factory.mktemp("healthy")
    with BlockingRuntime.start(str(root)) as runtime:
        runtime.storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        runtime.storage.append_event("carts", 0, Record(key=b"k", aggregate_version=1))
        older = copy_of(root)
        runtime.storage.create_topic("t", {"partitions": 1})
        for _ in range(5):
            runtime.storage.publish("t", 0, [Record(payload=b"v" * 5000)])
    return older, copy_of(root)


@pytest.fixture
def logs(copies):
    # Another user cannot reach tmp_path.
    with tempfile.TemporaryDirectory() as work:
        put(copies[1], Path(work, "logs"))
        yield Path(work, "logs")


@pytest.fixture
def verdict(capsys):
    def run_verdict(path):
        status = run(["verdict", "--all", str(path)])
        text = " ".join(capsys.readouterr().out.split())
        return status, text.partition(":")[0], text

    return run_verdict


def remove(root, *patterns):
    for pattern in patterns:
        for path in root.rglob(pattern):
            path.unlink()


@pytest.mark.parametrize("also", [(), ("*.hwm",), ("*.index",)])
def test_logs_and_manifest_are_gone(logs, verdict, also):
    remove(logs, "*.log", layout.MANIFEST, *also)
    status, word, text = verdict(logs)
    assert (status, word) == (4, "STARTS WITH DAMAGE")
    assert 'partition 0 of topic "t" has no log' in text.lower()


def test_a_topic_without_log_and_definition_may_have_been_deleted(logs, copies, verdict):
    (logs / layout.MANIFEST).write_bytes(copies[0][layout.MANIFEST][0])
    (logs / LOG).unlink()
    status, word, text = verdict(logs)
    assert (status, word) == (4, DOUBT)
    assert "shows that it had reached offset 5" in text


def test_a_crash_during_the_first_start_loses_nothing(tmp_path, verdict):
    BlockingRuntime.start(str(tmp_path)).close()
    remove(tmp_path, "*.log", layout.MANIFEST)
    assert verdict(tmp_path)[:2] == (0, "STARTS CLEAN")


def test_a_crash_during_retention_loses_nothing(logs, verdict):
    (logs / LOG).rename(logs / f"{LOG}.deleted")
    (logs / "t" / layout.segment_log(0, 5)).touch()
    assert verdict(logs)[:2] == (0, "STARTS CLEAN")
    (logs / f"{LOG}.deleted").unlink()
    assert verdict(logs)[:2] == (4, DOUBT)


def test_only_the_index_shows_that_a_log_was_longer(logs, verdict):
    assert verdict(logs)[:2] == (0, "STARTS CLEAN")
    (logs / LOG).write_bytes((logs / LOG).read_bytes()[: 2 * FRAME])
    remove(logs / "t", "*.hwm", "*.producers")
    status, word, text = verdict(logs)
    assert (status, word) == (4, DOUBT)
    assert "index_entry_beyond_log" in text


def test_damage_in_one_log_of_a_commit_does_not_explain_why_another_is_too_short(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        storage, now = runtime.storage, this_machine().moment()
        storage.create_topic("u", {"partitions": 1})
        older = {name: file for name, file in copy_of(logs).items() if name.startswith("u/")}
        message = Message(producer_id="txn-pay", epoch=0, sequence=1, payload="paid")
        state = {"id": "pay", "producer": "txn-pay", "created_at": now, "updated_at": now}
        state["messages"] = [StagedRecord(topic, 0, message) for topic in ("t", "u")]
        for revision, name in enumerate(("open", "committing"), 1):
            storage.journal_append(state | {"epoch": 0, "state": name, "revision": revision})
        storage.finish_transaction("pay")
    shutil.rmtree(logs / "u")
    put(older, logs)
    zero(logs / LOG, 5, 5)
    document = verdict_document(logs)
    assert kinds(document) == ["damaged_bytes", "different_times"]
    assert ("u", "possibly_missing") in figures(document)


def test_an_emptied_journal_is_like_a_missing_one(tmp_path, verdict):
    logs = shutil.copytree(log_dir("shop-healthy"), tmp_path / "logs")
    (logs / layout.JOURNAL).write_bytes(b"")
    status, _, text = verdict(logs)
    assert status == 4
    assert "journal_missing_with_markers" in text


@pytest.mark.parametrize("mode", [0, 0o444])
@pytest.mark.parametrize("name", ["t", layout.INTERNAL_TOPIC, "carts/partition_0"])
def test_a_folder_that_cannot_be_entered_proves_nothing(logs, name, mode):
    with deny_reading(logs.parent, [logs / name], mode):
        judged = judge(str(logs))
    assert judged.verdict == "undetermined"
    assert {item.effect for item in judged.findings if item.severity != "info"} == {"unknown"}
