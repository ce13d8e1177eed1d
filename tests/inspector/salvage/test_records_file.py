"""The file of incomplete transactions has all that an application needs to repair its ledger."""

import json

from support.rides import copy
from support.tellers import cut_unnoticed, run_teller, zero_frames

from cursus import layout
from inspect_db.salvage import salvage_with_report

FILE_NAME = "incomplete-transactions.ndjson"


def salvage(logs, *backups, topic=None):
    saved = logs.with_name("saved")
    salvage_with_report(str(logs), str(saved), topic, fill_from=list(map(str, backups)))
    return list(map(json.loads, (saved / FILE_NAME).read_text().splitlines()))


def make_record(topic, value):
    return {"topic": topic, "partition": 0, "key": "key", "value": value}


def test_a_line_has_the_records_of_all_topics_and_the_copies(tmp_path):
    with run_teller(tmp_path / "logs") as teller:
        teller.transfer(range(2), "käthe")
    cut_unnoticed(tmp_path / "logs", "debits", 2)
    line, last = salvage(tmp_path / "logs", topic="debits")
    assert line == {
        "transactional_id": "käthe",
        "epoch": 1,
        "certainty": "certain",
        "damaged_partitions": [{"topic": "debits", "partition": 0}],
        "surviving_records": [make_record("credits", "1=11")],
        "lost_records": [make_record("debits", "1=-11")],
        "doubtful_records": [],
        "undecided_records": [],
        "consumer_offsets": [],
    }
    assert (last["transactional_id"], last["certainty"]) == (None, "unknown")
    assert sorted(it.name for it in (tmp_path / "saved").rglob("*.jsonl")) == ["debits-0.jsonl"] * 2


def test_records_that_consumers_do_not_get_are_listed_apart(tmp_path):
    with run_teller(tmp_path / "logs") as teller:
        teller.transfer(range(3))
        teller.storage.compact_journal()
    for topic in ("debits", "credits"):
        zero_frames(tmp_path / "logs", topic, [3], spared=4)
    (line,) = salvage(tmp_path / "logs")
    assert (line["certainty"], line["surviving_records"]) == ("possible", [])
    assert [it["value"] for it in line["undecided_records"]] == ["1=11", "1=-11"]
    assert len(line["damaged_partitions"]) == 2


def test_the_rest_of_an_unfinished_commit_counts_as_surviving(tmp_path):
    logs = tmp_path / "logs"
    with run_teller(logs) as teller:
        teller.commit("teller", debits="a b c", credits="d")
        teller.publish("debits", ["plain"])
    journal = (logs / layout.JOURNAL).read_bytes()
    (logs / layout.JOURNAL).write_bytes(journal[:-1])  # the state `committed` is torn
    cut_unnoticed(logs, "credits", 0)
    zero_frames(logs, "debits", [0], spared=4)
    path = logs / "debits" / layout.segment_log(0, 0)
    path.write_bytes(bytes(8) + path.read_bytes())  # so that the copy does not fit the hole
    line = salvage(logs)[0]
    assert sorted(it["value"] for it in line["surviving_records"]) == ["b", "c", "d"]
    assert [it["value"] for it in line["lost_records"]] == ["a"]


def test_a_transaction_that_a_backup_makes_whole_is_omitted(tmp_path):
    logs = tmp_path / "logs"
    with run_teller(logs) as teller:
        teller.transfer(range(3))
    backup = copy(logs, tmp_path / "backup")
    with run_teller(logs) as teller:
        teller.transfer(range(3, 6))
        teller.storage.compact_journal()
    zero_frames(logs, "debits", [8], spared=4)
    path = logs / "debits" / layout.segment_log(0, 0)
    size = path.stat().st_size // 6
    with path.open("r+b") as file:  # the record of the second transfer
        file.seek(size + 4)
        file.write(bytes(60))
    assert [it["epoch"] for it in salvage(logs, backup)] == [4]
