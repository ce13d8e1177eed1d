"""The verdict on a log that has lost its end, and on a journal that has lost everything else."""

import os
import shutil
from pathlib import Path

import pytest
from support.rides import ACTIVE, PAYMENTS, bill, copy, figures, follow, verdict_document

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata import manifest
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report


def commit_and_cut(logs, offset):
    """The group notify commits ``offset``. Then rides loses its records from 20 to 29."""
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.commit_offsets("notify", "rides", {0: offset})
    os.truncate(logs / ACTIVE, 10)


def test_a_gap_that_a_start_would_leave_is_rebuilt(logs):
    commit_and_cut(logs, 30)
    document = verdict_document(logs)
    assert (document["remedy"], document["offers"]) == ("rebuild", [])
    assert [it["kind"] for it in document["actions"]] == [
        *("create_index", "cut_log", "skip_lost_offsets")
    ]
    advice = {item["code"]: item["action"] for item in document["findings"]}
    assert all("at offset 30, after a gap" in text for text in advice.values())
    assert "skips no new record" in advice["committed_offset_out_of_range"]


def test_a_group_beyond_the_gap_needs_a_rebuild(logs):
    commit_and_cut(logs, 2**40)
    assert verdict_document(logs)["remedy"] == "rebuild"


@pytest.mark.parametrize(
    ("has_checkpoint", "status", "sentence"),
    [(True, 4, "follow a gap"), (False, 3, "unfinished record")],
)
def test_the_first_line_announces_the_gap(logs, capsys, has_checkpoint, status, sentence):
    commit_and_cut(logs, 13)
    if not has_checkpoint:
        (logs / "rides/partition_0.hwm").unlink()
    assert run(["verdict", str(logs)]) == status
    assert sentence in capsys.readouterr().out.partition("\n")[0]


def test_the_verdict_counts_the_loss_after_the_start(logs):
    commit_and_cut(logs, 30)
    BlockingRuntime.start(str(logs)).close()
    document = verdict_document(logs)
    assert document["verdict"] == "starts_with_damage"
    assert figures(document)["rides", "destroyed"] == ("exact", 10)


@pytest.mark.parametrize(("read_before", "missed"), [(13, 10), (26, 4), (30, None)])
def test_a_group_that_has_passed_the_gap_may_miss_what_a_backup_restores(logs, read_before, missed):
    def commit(offset):
        with BlockingRuntime.start(str(logs)) as runtime:
            runtime.storage.commit_offsets("notify", "rides", {0: offset})

    commit(read_before)
    backup = copy(logs, Path("backup").resolve())
    os.truncate(logs / ACTIVE, 10)
    commit(30)
    rows = figures(verdict_document(logs, backup))
    assert rows["rides", "recoverable"] == ("exact", 10)
    assert rows.get(("notify", "never_read")) == (missed and ("at_most", missed))
    assert ("billing", "never_read") not in rows


def test_no_transaction_that_a_backup_restores_at_the_log_start_is_incomplete(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("payments", {"partitions": 2})
        runtime.storage.publish("payments", 1, [Record(payload=b"shows the common history")])
    backup = copy(logs, Path("backup").resolve())
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.publish("payments", 0, [Record(payload=b"only in the lost segment")])
        runtime.storage.partition("payments", 0).roll()
        bill(runtime.storage, 15)
    for path in (logs / PAYMENTS, (logs / PAYMENTS).with_suffix(".index")):
        path.unlink()
    report = salvage_with_report(
        str(logs), "saved", fill_from=[str(backup)], settings={"log_retention_hours": 168}
    )
    assert [it.records for it in report.partitions if it.topic == "payments"] == [16, 1]
    assert [it for it in report.incomplete_transactions if it.certainty == "certain"] == []


def keep_only_journal(logs):
    for path in logs.iterdir():
        if path.name != layout.JOURNAL:
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def start(logs):
    """Return the code with which a broker refuses the directory, or ``None``."""
    with BlockingRuntime.start(str(logs)) as runtime:
        return runtime.diagnostics and runtime.diagnostics.code


def test_no_broker_starts_on_a_journal_alone(logs):
    keep_only_journal(logs)
    assert start(logs) == "journal_without_manifest"
    assert not (logs / layout.MANIFEST).exists()


def test_a_damaged_journal_keeps_its_blocking_problem(logs):
    keep_only_journal(logs)
    data = (logs / layout.JOURNAL).read_bytes()
    (logs / layout.JOURNAL).write_bytes(data.replace(b"pay-7", b"pay-8"))
    findings = verdict_document(logs)["findings"]
    assert {it["code"] for it in findings if it["effect"] == "refuses"} == {
        "journal_frame_checksum_mismatch"
    }


@pytest.mark.parametrize(
    ("name", "content"), [(layout.MANIFEST, manifest.encode([])), (layout.JOURNAL, b"")]
)
def test_a_manifest_without_topics_or_an_empty_journal_still_starts(logs, name, content):
    keep_only_journal(logs)
    (logs / name).write_bytes(content)
    assert start(logs) is None


@pytest.mark.slow
def test_the_steps_install_the_backup_beside_a_journal_alone(logs, history):
    backup = copy(history / "old", Path("backup").resolve())
    keep_only_journal(logs)
    follow(verdict_document(logs, backup))
    with BlockingRuntime.start(str(logs)) as runtime:
        assert runtime.storage.partition("rides", 0).hwm == 20
    # As the step says, the archive has the payments that are newer than the backup.
    [archive] = Path().glob("*-archive")
    salvage_with_report(str(archive), "saved")
    assert "pay-14" in Path("saved/doubtful/payments-0.jsonl").read_text()
