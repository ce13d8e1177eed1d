"""What `cursus repair` tells the operator about a rebuild, or about its refusal."""

import json
from pathlib import Path

from support.repairs import (
    FIRST,
    SECOND,
    assert_refused,
    change,
    here,
    made,
    open_storage,
    overwrite,
    repair,
    zero_block,
)

from cursus import layout
from cursus.formats.record import Record
from inspect_db.cli.program import run as inspect_db
from inspect_db.incident import output_folder

__all__ = ["here", "made"]  # fixtures

ACCEPT = "--log-dir log --archive archive --execute --accept-loss"


def test_the_output_and_the_report_say_what_came_back_and_who_misses_the_rest(tmp_path):
    change(FIRST, 3)
    zero_block(SECOND)
    said = repair(f"{ACCEPT} --from old")[1]
    report = " ".join(Path("archive/rebuild-1/new-report.txt").read_text().split())
    assert report.startswith(f"REBUILT: {tmp_path}/log.")
    for text in (said, report.replace(f"{tmp_path}/", "")):
        assert "orders partition 0, offsets 13 to 14, from old" in text
        assert '"billing" may never have got orders partition 0, offsets 15 to 17' in text
    assert said.endswith("Start the broker.")


def test_after_a_lost_event_the_last_line_stops_the_applications():
    with open_storage() as storage:
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for version in (1, 2, 3):
            event = Record(key=b"x", payload=b"event-%d" % version, aggregate_version=version)
            storage.append_event("carts", 0, event)
    path = Path("log/carts", layout.segment_log(0, 0))
    overwrite(path, path.read_bytes().index(b"event-2"), b"!")
    said = repair(ACCEPT)[1]
    assert "Stop the applications that this concerns before you start the broker" in said
    assert not said.endswith("Start the broker.")


def test_without_a_place_for_new_files_the_refusal_still_names_the_recovery(monkeypatch):
    Path("log", layout.MANIFEST).unlink()
    monkeypatch.setattr(output_folder, "why_unsuitable", lambda *_: "is not writable")
    assert_refused("Use `inspect-db recover`", "--log-dir log --execute")


def test_a_closed_topic_gets_its_idempotence_back_as_the_output_says():
    with open_storage() as storage:
        storage.create_topic("pay", {"partitions": 1, "idempotent": True})
        storage.publish("pay", 0, [Record(payload=b"1", producer_id=b"p", sequence=1)])
    Path("log", layout.MANIFEST).unlink()
    said = repair(f"{ACCEPT} --from fresh")[1]
    assert 'CLOSED: the settings of "pay"' in said
    assert "`idempotent`, which needs `inspect-db recover --expect`" in said
    topic = {"topic": "pay", "partitions": 1, "idempotent": True}
    Path("expected.json").write_text(json.dumps({"topics": [topic]}))
    assert inspect_db(["recover", "log", "-o", "new", "--expect", "expected.json"]) == 0
    topics = json.loads(Path("new", layout.MANIFEST).read_text())["topics"]
    assert [it["name"] for it in topics if it["idempotent"]] == ["pay"]
