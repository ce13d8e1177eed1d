"""No salvage or repair brings back a withdrawn snapshot, and a backup reveals damaged ones."""

import json
import os
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.repairs import without_child
from support.rides import copy, kinds, verdict_document
from support.unchecked_stores import remove_checksums

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.formats.metadata.aggregate_files import encode_snapshot
from cursus.formats.record import Record
from inspect_db.salvage import salvage_with_report

FILE = layout.aggregate_path("accounts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
LOG = f"accounts/{layout.segment_log(0, 0)}"


def encode(text):
    """``a2=20`` is a snapshot of the key a at version 2, and ``a0=`` is a withdrawal."""
    return b"".join(encode_snapshot(it[:1], int(it[1:2]), it[3:]) for it in text.encode().split())


def append_events(storage, key, versions, amount):
    for version in versions:
        event = Record(key=key, payload=amount, event_type=b"E", aggregate_version=version)
        storage.append_event("accounts", 0, event)


@pytest.fixture(scope="module")
def bank(tmp_path_factory):
    path = tmp_path_factory.mktemp("bank") / "logs"
    with BlockingRuntime.start(str(path)) as runtime:
        runtime.storage.create_topic("accounts", {"partitions": 1, "event_sourcing": True})
        for key in (b"a", b"b", b"c"):
            append_events(runtime.storage, key, (1, 2, 3), b"10")
    return path


@pytest.fixture
def logs(bank, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return copy(bank, tmp_path / "it's here")


def follow(document):
    """Run the printed repair. It gives up the snapshots that it cannot trust."""
    for command in (step["command"] for step in document["way_out"]):
        if command and not command.startswith("systemctl"):
            with without_child():
                result = CliRunner().invoke(main, [*shlex.split(command)[1:], "--accept-loss"])
            assert result.exit_code == 0, result.output


def make_backup(logs):
    back_up(str(logs), "monday", lambda *_: None)
    return Path("monday").resolve()


def salvage_snapshots(logs, *backups):
    """Return the snapshots that a restore would send, and whether the salvage is complete."""
    report = salvage_with_report(str(logs), "saved", fill_from=list(map(str, backups)))
    text = "".join(path.read_text() for path in Path("saved").glob("snapshots/*"))
    lines = map(json.loads, text.splitlines())
    return " ".join(f"{it['key']}{it['aggregate_version']}" for it in lines), report.complete


@pytest.mark.parametrize(
    ("snapshots", "saved"),
    [
        ("a3=99 b1=10 a0=", "b1"),
        ("a3=99 a0= a3=30", "a3"),
        ("a9=99 a0= b1=10", "b1"),
        ("a0= b1=10", "b1"),
        ("a1=10 a3=99 a2=20", "a1 a2"),
    ],
)
def test_a_withdrawal_is_healthy_and_a_salvage_respects_it(logs, snapshots, saved):
    (logs / FILE).write_bytes(encode(snapshots))
    assert kinds(verdict_document(logs)) == []
    assert salvage_snapshots(logs) == (saved, True)


@pytest.mark.parametrize(
    "rest",
    [bytes(15), bytes(28) + encode("c1=10"), b"\x40" + encode("c1=10 a0=")[1:]],
    ids=["zeros at the end", "zeros in the middle", "length field"],
)
def test_damage_that_hides_a_withdrawal_revives_nothing(logs, rest):
    damaged = encode("a3=99 b1=10") + rest
    (logs / FILE).write_bytes(damaged)
    assert salvage_snapshots(logs) == ("", False)
    follow(verdict_document(logs))
    assert [it.read_bytes() for it in logs.parent.glob(f"**/damaged/{FILE}")] == [damaged]
    assert kinds(verdict_document(logs)) == []
    with BlockingRuntime.start(str(logs)) as runtime:
        assert runtime.storage.aggregates("accounts", 0).snapshot(b"a") is None


def test_the_steps_keep_the_snapshots_before_a_torn_write(logs):
    (logs / FILE).write_bytes(encode("a3=30 b1=10")[:-1])
    follow(verdict_document(logs))
    assert (logs / FILE).read_bytes().startswith(encode("a3=30"))


def test_no_snapshot_of_version_0_is_given_up_unasked(logs):
    (logs / FILE).write_bytes(encode("b0=5 a1=10") + bytes(4200))
    with without_child():
        result = CliRunner().invoke(main, ["repair", "--log-dir", str(logs), "--execute"])
    assert (result.exit_code, "snapshots" in result.output) == (3, True)


def test_events_from_a_backup_do_not_revive_a_stale_snapshot(logs):
    remove_checksums(logs)  # which would reject the backup's event
    (logs / FILE).write_bytes(encode("a3=30 c3=30"))
    os.truncate(logs / LOG, (logs / LOG).stat().st_size // 9 * 8)
    continued = copy(logs, logs.with_name("continued"))
    (continued / "accounts/partition_0.hwm").unlink()  # so the broker reuses the lost offset
    with BlockingRuntime.start(str(continued)) as runtime:
        append_events(runtime.storage, b"c", [3], b"-5")
    assert salvage_snapshots(logs, make_backup(continued)) == ("a3", True)


THREE = "a1=10 b1=10 c1=10"
#: The backup's file, the directory's, the reported keys, compared and unchecked, and the salvage.
COMPARISONS = {
    "appended": (THREE, f"{THREE} b1=11", [], (3, 1), "a1 b1 c1 b1"),
    "rewritten": (THREE, "a1=10 c1=10 b1=11", [], (2, 1), "a1 c1 b1"),
    "all saved again": (THREE, "a1=10 b2=20 c1=10", [], (2, 1), "a1 b2 c1"),
    "last saved again": (THREE, "a1=10 b1=10 c1=90", [], (2, 1), "a1 b1 c1"),
    "value": (THREE, "a1=10 b1=90 c1=10", ["b"], (3, 0), "a1 c1"),
    "version": (THREE, "a1=10 b3=10 c1=10", ["b"], (3, 0), "a1 c1"),
    "key": (THREE, "a1=10 c1=10 c1=10", ["b"], (3, 0), "a1 c1"),
    "last and never rewritten": ("a1=10 a2=20", "a1=10 a2=90", ["a"], (2, 0), ""),
    "damaged withdrawal": ("a3=99 a0= b1=10", "a3=99 c0= b1=10", ["a"], (2, 0), "b1"),
    "lost withdrawal": ("a3=99 b1=10 a0=", "a3=99 b1=10", ["a"], (2, 0), "b1"),
}


@pytest.mark.parametrize("case", COMPARISONS)
def test_snapshots_are_compared_with_a_backup(logs, case):
    before, after, reported, counts, saved = COMPARISONS[case]
    (logs / FILE).write_bytes(encode(before))
    monday = make_backup(logs)
    (logs / FILE).write_bytes(encode(after))
    found = verdict_document(logs, monday)
    assert [it["aggregate"] for it in found["snapshot_differences"]] == reported
    assert [(it["compared"], it["unchecked"]) for it in found["snapshot_comparisons"]] == [counts]
    assert found["data_may_be_missing"] == bool(reported)
    assert salvage_snapshots(logs, monday) == (saved, not reported)
    follow(found)
    assert not verdict_document(logs, monday)["data_may_be_missing"]


def test_a_damaged_backup_leaves_snapshots_unchecked(logs):
    (logs / FILE).write_bytes(encode(THREE))
    monday = make_backup(logs)
    (monday / FILE).write_bytes(encode("a1=10 b1=90 c1=10"))
    found = verdict_document(logs, monday)
    assert (found["snapshot_differences"], found["snapshot_comparisons"][0]["unchecked"]) == ([], 3)


def test_a_backup_reveals_a_damaged_first_length_and_accepts_a_missing_file(logs):
    (logs / FILE).write_bytes(encode(THREE))
    monday = make_backup(logs)
    (logs / FILE).write_bytes(b"\x40" + encode(THREE)[1:])
    assert [it["position"] for it in verdict_document(logs, monday)["snapshot_differences"]] == [0]
    (logs / FILE).unlink()
    assert kinds(verdict_document(logs, monday)) == []
