"""A topic folder that somebody has copied inside the log directory."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.rides import (
    ACTIVE,
    FIRST,
    SECOND,
    copy,
    figures,
    files,
    follow,
    kinds,
    verdict_document,
    zero,
)
from support.unchecked_stores import remove_checksums

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.salvage import salvage_with_report

RIDES = [f"ride-{number}" for number in range(30)]


def follow_without_broker(document):
    follow({"way_out": [step for step in document["way_out"] if not step["owner"]]})


def list_topics(logs):
    return {it["name"] for it in json.loads((logs / layout.MANIFEST).read_text())["topics"]}


def read_saved(folder):
    lines = [line for it in folder.rglob("*.jsonl") for line in it.read_text().splitlines()]
    return [json.loads(line)["value"] for line in lines]


def get_texts(document):
    return " ".join(item["text"] for item in (*document["incidents"], *document["way_out"]))


def assert_only_orphan_is_recorded(logs, before):
    name, after = Path(layout.RESTORE_HISTORY), files(logs)
    assert json.loads(after[name].removeprefix(before[name]))["kind"] == "orphan_archived"
    assert after | {name: before[name]} == before


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["rides", "payments", "carts", layout.INTERNAL_TOPIC])
@pytest.mark.parametrize("age", ["old", "new"])
def test_a_copy_is_one_left_over_folder(logs, history, topic, age):
    copy(history / age / topic, logs / "spare.bak")
    document = verdict_document(logs)
    assert (kinds(document), document["impact"]) == (["orphan"], [])
    assert f'spare.bak is only a copy of "{topic}"' in get_texts(document)
    assert (document["verdict"], document["data_may_be_missing"]) == ("refuses", False)
    assert "record_identity_mismatch" in {item["code"] for item in document["findings"]}
    if (topic, age) == ("rides", "old"):
        follow_without_broker(document)
        assert_only_orphan_is_recorded(logs, files(history / "new"))


def test_a_copy_hides_no_damage_of_another_topic(logs):
    copy(logs / "carts", logs / "carts.bak")
    zero(logs / FIRST, 2, 3)
    document = verdict_document(logs)
    assert kinds(document) == ["damaged_bytes", "orphan"]
    assert FIRST in document["incidents"][0]["text"]
    assert "more finding" not in get_texts(document)
    assert figures(document)["rides", "destroyed"] == ("exact", 2)
    assert "unknown" not in get_texts(document)


@pytest.mark.slow
def test_the_way_out_takes_lost_records_from_the_copy_and_opens_no_topic(logs, history):
    copy(history / "old" / "rides", logs / "rides.bak")
    zero(logs / FIRST, 2, 3)
    (logs / SECOND).unlink()
    document = verdict_document(logs)
    assert figures(document) == {("rides", "recoverable"): ("exact", 12)}
    assert "12 of its 20 records exist only here" in get_texts(document)
    follow_without_broker(document)
    assert verdict_document(logs)["verdict"] == "starts_clean"
    assert list_topics(logs) == list_topics(history / "new")
    salvage_with_report(str(logs), "served", "rides")
    assert read_saved(logs.parent / "served") == RIDES


def test_a_copy_of_the_consumer_metadata_restores_lost_offsets(logs):
    copy(logs / layout.INTERNAL_TOPIC, logs / "offsets.bak")
    for log in (logs / layout.INTERNAL_TOPIC).glob("*.log"):
        if b"notify" in log.read_bytes():
            zero(log, 1, 1)
    document = verdict_document(logs)
    assert document["impact"] == []
    assert "Repair the directory" in get_texts(document)
    assert "settings of" not in get_texts(document)
    groups = salvage_with_report(str(logs), "saved").groups
    assert {it.group: it.offsets for it in groups if it.offsets} == {
        "billing": {"rides": {0: 15}},
        "notify": {"rides": {0: 13}},
    }


def test_a_diverged_copy_fills_nothing_after_the_parting(logs, tmp_path):
    remove_checksums(logs)
    other = copy(logs / "rides", logs / "rides.bak") / ACTIVE.partition("/")[2]
    other.write_bytes(other.read_bytes().replace(b"ride-2", b"RIDE-2"))
    zero(logs / ACTIVE, 4, 5)
    document = verdict_document(logs)
    assert figures(document)["rides", "destroyed"] == ("exact", 2)
    assert figures(document)["rides.bak", "possibly_missing"] == ("at_most", 10)
    assert "only a copy" not in get_texts(document)
    report = salvage_with_report(str(logs), "saved")
    assert not report.complete
    assert not any(item.filled for item in report.partitions)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["truncated", "deleted", "created again"])
def test_records_that_were_removed_on_purpose_are_saved_and_stay_out(logs, tmp_path, change):
    aside = copy(logs / "rides", tmp_path / "aside")
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        if change == "truncated":
            storage.truncate_topic("rides", 1)
        else:
            storage.delete_topic("rides")
        if change == "created again":
            storage.create_topic("rides", {"partitions": 1})
        if change != "deleted":
            storage.publish("rides", 0, [Record(payload=b"new")])
    before = files(logs)
    aside.rename(logs / "rides.bak")
    document = verdict_document(logs)
    assert kinds(document) == ["orphan"]
    assert figures(document) == {("rides.bak", "possibly_missing"): ("at_most", 30)}
    assert "Do not delete it" in get_texts(document)
    follow_without_broker(document)
    assert_only_orphan_is_recorded(logs, before)
    assert read_saved(next(tmp_path.glob("*-saved"))) == RIDES


def test_damage_in_the_copy_is_no_damage_of_the_broker_and_no_proof(logs):
    copy(logs / "rides", logs / "rides.bak")
    zero(logs / FIRST.replace("rides", "rides.bak"), 2, 3)
    document = verdict_document(logs)
    assert kinds(document) == ["orphan"]
    assert figures(document) == {("rides.bak", "possibly_missing"): ("unknown", None)}
    assert "cannot be read" in get_texts(document)
    assert "only a copy" not in get_texts(document)


def test_an_orphan_with_one_damaged_name_is_no_copy(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("ridez", {"partitions": 1})
        runtime.storage.publish("ridez", 0, [Record(payload=b"1"), Record(payload=b"2")])
        aside = copy(logs / "ridez", logs.parent / "aside")
        runtime.storage.delete_topic("ridez")
    log = aside.rename(logs / "ridez") / layout.segment_log(0, 0)
    log.write_bytes(log.read_bytes().replace(b"ridez", b"rides", 1))
    assert 'of "rides"' not in get_texts(verdict_document(logs))


def test_without_a_manifest_a_copy_does_not_become_a_topic(logs):
    shutil.copytree(logs / "payments", logs / "payments.bak")
    (logs / layout.MANIFEST).unlink()
    assert kinds(verdict_document(logs)) == ["missing", "orphan"]
    report = salvage_with_report(str(logs), "saved")
    assert [item.topic for item in report.topics] == ["carts", "payments", "rides"]


@pytest.mark.slow
def test_the_step_that_moves_a_folder_prints_no_line_for_each_record(logs, history):
    copy(history / "new" / "rides", logs / "spare.bak")
    commands = (step["command"] or "" for step in verdict_document(logs)["way_out"])
    (move,) = (command for command in commands if "orphan archive" in command)
    shell = ["sh", "-c", f"{Path(sys.executable).parent}/{move}"]
    done = subprocess.run(shell, capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr, (logs / "spare.bak").exists()) == ("", "", False)
    again = subprocess.run(shell, capture_output=True, text=True, check=False)
    assert (again.returncode, again.stderr[:7]) == (1, "error: ")
