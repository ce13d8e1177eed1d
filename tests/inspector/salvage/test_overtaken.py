"""A backup fills a gap on which a broker has run, without hiding or repeating a newer record."""

import json
import os
from pathlib import Path

import pytest
from support.rides import copy, verdict_document

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.salvage import salvage_with_report

LOG = f"t/{layout.segment_log(0, 0)}"


def append_events(storage, text):
    """``a2=x`` is version 2 of the aggregate a, with the payload x."""
    for it in text.encode().split():
        event = Record(key=it[:1], aggregate_version=int(it[1:2]), payload=it[3:])
        storage.append_event("t", 0, event)


def publish(storage, text):
    """``p2=x`` is sequence 2 of the producer p, with the payload x."""
    records = [
        Record(producer_id=it[:1], sequence=int(it[1:].partition(b"=")[0]), payload=it)
        for it in text.encode().split()
    ]
    storage.publish("t", 0, records)


@pytest.fixture
def restart(tmp_path, monkeypatch):
    """Write ``kept`` and ``lost``, make a backup, lose the latter, and write ``new``."""
    monkeypatch.chdir(tmp_path)

    def run(write, kept, lost, new):
        with BlockingRuntime.start("logs") as runtime:
            settings = {"partitions": 1, "event_sourcing": write is append_events}
            runtime.storage.create_topic("t", settings)
            write(runtime.storage, kept)
            size = os.path.getsize(f"logs/{LOG}")
            write(runtime.storage, lost)
        copy("logs", "backup")
        os.truncate(f"logs/{LOG}", size + 1)
        with BlockingRuntime.start("logs") as runtime:
            write(runtime.storage, new)
        report = salvage_with_report("logs", "saved", fill_from=["backup"])
        return report, list(map(json.loads, Path("saved/t-0.jsonl").read_text().splitlines()))

    return run


@pytest.mark.parametrize(
    ("new", "saved", "complete"),
    [
        ("c1=new", "a1=old b1=old a2=old b2=old a3=old c1=new", True),
        ("a2=new", "a1=old b1=old b2=old a2=new", False),
        ("a2=new b2=new a3=new", "a1=old b1=old a2=new b2=new a3=new", False),
        ("b2=old b3=new", "a1=old b1=old a2=old a3=old b2=old b3=new", True),
    ],
    ids=["other aggregate", "one reused", "all reused", "same event again"],
)
def test_no_copy_hides_a_newer_event(restart, new, saved, complete):
    report, lines = restart(append_events, "a1=old b1=old", "a2=old b2=old a3=old", new)
    events = [f"{it['key']}{it['aggregate_version']}={it['value']}" for it in lines]
    assert (" ".join(events), report.complete) == (saved, complete)


def test_the_report_names_the_events_that_stay_lost_and_asks_for_no_other_backup(restart):
    report, _ = restart(append_events, "a1=old b1=old", "a2=old b2=old a3=old", "a2=new")
    [partition] = report.partitions
    assert [(it.first, it.last) for it in partition.lost] == [(2, 2), (4, 4)]
    assert [(it.first, it.last, it.records) for it in partition.filled] == [(3, 3, 1)]
    assert partition.fill_refusals == (
        'no backup fills 2 events of "a", because newer events have taken the same versions',
    )
    document = verdict_document("logs", "backup")
    steps = " ".join(step["text"] for step in document["way_out"])
    assert "another backup" not in steps
    assert 'New events of "a" in "t" have taken the versions of lost events' in steps
    [offer] = (it for it in document["offers"] if it["kind"] == "more_records")
    assert offer["records"] == 2
    assert "append it as a new event" in offer["text"]


@pytest.mark.parametrize(
    ("new", "saved"),
    [
        ("p2=b p3=c p4=d", "p1=a q1=z p2=b p3=c p4=d"),
        ("p2=other", "p1=a p2=b q1=z p3=c p2=other"),
        ("p4=d r2=b", "p1=a p2=b q1=z p3=c p4=d r2=b"),
    ],
    ids=["sent again", "sequence used for another record", "continued"],
)
def test_no_copy_repeats_a_record_that_was_sent_again(restart, new, saved):
    report, lines = restart(publish, "p1=a", "p2=b q1=z p3=c", new)
    assert (" ".join(it["value"] for it in lines), report.complete) == (saved, True)


def test_long_runs_are_compared_too(restart):
    def make(start, stop):
        return " ".join(f"p{number}=x" for number in range(start, stop))

    report, lines = restart(publish, make(1, 100), make(100, 200), make(100, 300))
    assert (" ".join(it["value"] for it in lines), report.complete) == (make(1, 300), True)


def test_a_backup_fills_a_log_that_had_lost_all_its_records(restart):
    report, lines = restart(publish, "", "p1=a p2=b", "q1=c")
    assert (" ".join(it["value"] for it in lines), report.complete) == ("p1=a p2=b q1=c", True)


def test_a_backup_of_a_deleted_topic_does_not_fill_its_successor(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for life in ("old", "new"):
        with BlockingRuntime.start("logs") as runtime:
            if life == "new":
                runtime.storage.delete_topic("t")
            runtime.storage.create_topic("t", {"partitions": 1})
            runtime.storage.register_group("g", "t", 1)
            publish(runtime.storage, f"p1={life} p2={life}")
            runtime.storage.commit_offsets("g", "t", {0: 2})
        if life == "old":
            copy("logs", "backup")
    os.truncate(f"logs/{LOG}", 0)
    with BlockingRuntime.start("logs") as runtime:
        publish(runtime.storage, "q1=c")
    report = salvage_with_report("logs", "saved", fill_from=["backup"])
    assert (report.partitions[0].records, report.complete) == (1, False)
