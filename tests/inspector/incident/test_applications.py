"""What the steps say about aggregates, tables, projections, settings and backups is true."""

import json
import re
import shlex
from pathlib import Path

import pytest
from support.rides import CARTS, SECOND, copy, follow, swap, translating, verdict_document, zero

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.client.sync import Client, Consumer, EventStore
from cursus.formats.record import Record
from cursus.formats.recovery.incomplete_transactions import NOT_EXAMINED
from cursus.testing import Broker
from inspect_db.check.steps import split_sentences
from inspect_db.cli.program import run
from inspect_db.incident.applications import REBUILD_PROJECTIONS
from inspect_db.incident.step_order import OUTDATED_MANIFEST
from inspect_db.recovery import result

DOCS = Path(__file__).resolve().parents[3] / "docs"
ACCOUNTS = f"accounts/{layout.segment_log(0, 0)}"
REUSED = "New events reuse those versions, so rebuild projections that store versions."


def list_notes(steps):
    action = re.compile("(start|prepare) the applications", re.IGNORECASE)
    texts = (it["text"] for it in steps if action.search(it["text"]))
    return [note for text in texts for note in split_sentences(text) if not action.search(note)]


def join_texts(steps):
    return " ".join(step["text"] for step in steps)


def recover(logs):
    assert run(["recover", str(logs), "-o", "new", "--allow-missing"]) == 0
    return json.loads(Path("new-report.json").read_text())


def run_command(command):
    follow({"way_out": [{"command": command}]})


def remove_segment(path):
    path.unlink()
    path.with_suffix(".index").unlink()


def write_accounts(logs, events):
    """Append an event of 10 cents for each key and version."""
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("accounts", {"partitions": 1, "event_sourcing": True})
        for key, version in events:
            event = Record(key=key, payload=b'{"cents": 10}', aggregate_version=version)
            runtime.storage.append_event("accounts", 0, event)


@pytest.mark.slow
def test_both_lists_of_steps_give_the_versions_that_the_new_broker_has(logs):
    zero(logs / CARTS, 4, 5)
    expected = [
        'The aggregate "a" of "carts" goes back from version 5 to 2.',
        'The aggregate "b" of "carts" goes back from version 5 to 2.',
        REUSED,
    ]
    assert list_notes(verdict_document(logs)["way_out"]) == expected
    report = recover(logs)
    assert report["advice"][:3] == expected
    with Broker("new") as broker, Client(broker.address) as client:
        assert [EventStore(client, "carts").read(key).version for key in "ab"] == [2, 2]
    assert [it["topic"] for it in report.pop("incomplete_transactions")] == ["carts"]
    assert result.decode(json.dumps(report).encode()).incomplete_transactions == NOT_EXAMINED


def test_a_lost_last_event_is_named_from_the_index(logs):
    zero(logs / CARTS, 8, 8)
    assert list_notes(verdict_document(logs)["way_out"]) == [
        'The aggregate "a" of "carts" goes back from version 5 to 4.',
        REUSED,
    ]


def test_a_lost_last_event_without_an_index_is_still_mentioned(logs):
    zero(logs / CARTS, 8, 8)
    (logs / layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_INDEX)).unlink()
    assert list_notes(verdict_document(logs)["way_out"]) == [
        'Aggregates of "carts" may go back to an earlier version.',
        REUSED,
    ]


def test_only_the_aggregates_that_go_back_furthest_are_named(logs):
    write_accounts(logs, [*((b"k%d" % n, 1) for n in range(20)), (b"k9", 2)])
    zero(logs / ACCOUNTS, 1, 18)
    text = join_texts(verdict_document(logs)["way_out"])
    assert re.findall(r'aggregate "(\w+)"', text) == ["k9", "k1", "k10"]
    assert "15 more aggregates" in text


def test_a_recovery_that_keeps_every_offset_has_no_notes(tmp_path):
    write_accounts(logs := tmp_path / "logs", [(b"alice", n) for n in range(1, 6)])
    backup = copy(logs, tmp_path / "backup")
    zero(logs / ACCOUNTS, 2, 2)
    assert list_notes(verdict_document(logs, backup)["way_out"]) == []


def test_a_gap_in_a_compacted_topic_warns_of_older_values(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("rides", {"cleanup_policy": "compact"})
    remove_segment(logs / SECOND)
    assert list_notes(verdict_document(logs)["way_out"]) == [
        'Keys of the compacted topic "rides" may have an older value again, or none.',
        "Send their current values again.",
    ]


def test_only_new_offsets_make_applications_rebuild_their_state(logs, history):
    swap(logs, history, "payments")
    assert REBUILD_PROJECTIONS not in join_texts(verdict_document(logs)["way_out"])
    (logs / layout.MANIFEST).unlink()
    assert REBUILD_PROJECTIONS in list_notes(verdict_document(logs)["way_out"])


@pytest.mark.slow
def test_after_the_repair_of_a_gap_groups_go_on_and_a_backup_matches(logs):
    remove_segment(logs / SECOND)
    document = verdict_document(logs)
    assert (list_notes(document["way_out"]), document["offers"]) == ([], [])
    follow(document)
    with (
        Broker(logs) as broker,
        Client(broker.address) as client,
        Consumer(client, "rides", group="notify", until="end") as records,
    ):
        read = [(it.offset, it.value) for it in records]
    assert read == [(n, b"ride-%d" % n) for n in range(20, 30)]
    back_up(str(logs), "tuesday")
    assert run(["verdict", str(logs), "--strict", "--fill-from", "tuesday"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 2], ids=["kept", "rebuilt"])
def test_an_older_manifest_warns_until_the_settings_are_corrected(logs, partitions, capsys):
    manifest = (logs / layout.MANIFEST).read_bytes()
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.truncate_topic("carts", 1)
        runtime.storage.alter_topic("payments", {"partitions": partitions})
    (logs / layout.MANIFEST).write_bytes(manifest)
    assert OUTDATED_MANIFEST in join_texts(verdict_document(logs)["way_out"])
    report = recover(logs)
    assert report["outdated_settings"] == ["carts", "payments", "rides"]
    assert capsys.readouterr().out.startswith("WARNING: The manifest is older")
    draft = json.loads(Path(report["expected"]).read_text())
    draft["topics"][2]["retention_hours"] = 8760
    Path(report["expected"]).write_text(json.dumps(draft))
    assert run(shlex.split(report["repeat"])[1:]) == 0
    assert "WARNING" not in capsys.readouterr().out
    with Broker("new-again") as broker, Client(broker.address) as client:
        assert client.topic("rides").retention_hours == 8760


def run_projection(logs):
    example = re.findall(r"```python\n(.*?)```", (DOCS / "events.md").read_text(), re.DOTALL)[-1]
    with Broker(logs) as broker:
        exec(example.replace("localhost:9000", broker.address), {})


@pytest.mark.slow
def test_the_projection_of_the_manual_stops_after_a_recovery(logs, capsys):
    write_accounts(logs, [(b"alice", n) for n in range(1, 7)])
    run_projection(logs)
    zero(logs / ACCOUNTS, 2, 2)
    with translating():
        recover(logs)
    for new_events in (0, 5):  # the stored offset is beyond the end, and then has another event
        write_accounts("new", [(b"bob", n + 1) for n in range(new_events)])
        with pytest.raises(SystemExit, match="The log has changed"):
            run_projection("new")
    Path("balances.db").unlink()
    run_projection("new")
    assert capsys.readouterr().out.endswith("[('alice', 20, 2), ('bob', 50, 5)]\n")


@pytest.mark.slow
def test_the_placeholder_of_the_manual_keeps_later_events_snapshots_and_offsets(logs):
    write_accounts(logs, [(b"alice", n) for n in range(1, 7)])
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group("view", "accounts", 1)
        runtime.storage.commit_offsets("view", "accounts", {0: 5})
    with Broker(logs) as broker, Client(broker.address) as client:
        EventStore(client, "accounts").save_snapshot("alice", "50", version=5)
    zero(logs / ACCOUNTS, 2, 2)
    with translating():
        recover(logs)
    page, file = (DOCS / "salvage.md").read_text(), Path("new-salvage/accounts-0.jsonl")
    lines = file.read_text().splitlines(keepends=True)
    lines.insert(2, re.search(r'\{"topic": "accounts".*\n', page)[0])
    file.write_text("".join(lines))
    with Broker("edited") as broker:
        restore = re.search("cursus restore .*--edited.*", page)[0]
        run_command(f"{restore.replace('HOST:PORT', broker.address)} > said 2>&1 || [ $? = 3 ]")
    run_command(
        f"cursus replace --log-dir {shlex.quote(str(logs))} --with edited --archive old --execute"
    )
    with Broker(logs) as broker, Client(broker.address) as client:
        store = EventStore(client, "accounts")
        events = store.read("alice", snapshot=False).events
        assert [json.loads(it.value)["cents"] for it in events] == [10, 10, 0, 10, 10, 10]
        assert store.snapshot("alice").value == b"50"
        with Consumer(client, "accounts", group="view", until="end") as records:
            assert [it.aggregate_version for it in records] == [6]


@pytest.mark.slow
def test_the_placeholder_of_the_manual_brings_back_the_events_that_a_repair_holds_back(logs):
    write_accounts(logs, [*((b"alice", n) for n in range(1, 9)), (b"bob", 1)])
    data = (logs / ACCOUNTS).read_bytes().split(b'"cents"')
    for version in (3, 4, 7):
        data[version] = data[version].replace(b"10}", b"99}", 1)
    (logs / ACCOUNTS).write_bytes(b'"cents"'.join(data))
    run_command(f"cursus repair --log-dir {shlex.quote(str(logs))} --execute --accept-loss > said")
    said, heading = " ".join(Path("said").read_text().split()), "Keep the events after a lost one"
    assert '3 events of "alice", because versions 3 to 4 and version 7 are missing' in said
    assert heading in said
    salvage = Path(re.search(r"left out are in (.*?/new-salvage)", said)[1])
    section = (DOCS / "salvage.md").read_text().partition(f"# {heading}\n")[2]
    placeholder = re.search(r'\{"topic".*', section)[0]
    file = salvage / "held-back/accounts-0.jsonl"
    lines = file.read_text().splitlines()
    for version in (3, 4, 7):
        lines.insert(version - 3, placeholder.replace('version": 3', f'version": {version}'))
    file.write_text("\n".join([*lines, ""]))
    with Broker(logs) as broker, Client(broker.address) as client:
        send = re.search("cursus produce .*", section)[0]
        run_command(f"salvage={shlex.quote(str(salvage))}; {send} --broker {broker.address}")
        store = EventStore(client, "accounts")
        events = store.read("alice").events
        assert [json.loads(it.value)["cents"] for it in events] == [10, 10, 0, 0, 10, 10, 0, 10]
        assert store.read("bob").version == 1


def test_one_note_says_that_a_start_would_serve_the_events_that_are_held_back(tmp_path):
    write_accounts(logs := tmp_path / "logs", [(b"alice", 1), (b"alice", 2)])
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.partition("accounts", 0).roll()
    write_accounts(logs, [(b"alice", 3), (b"bob", 1)])
    remove_segment(logs / ACCOUNTS)
    steps = verdict_document(logs)["way_out"]
    assert join_texts(steps).count("It holds back 1 intact event after the lost ones") == 1
    assert 'The aggregate "alice" of "accounts" goes back from version 3 to 0.' in list_notes(steps)
