"""All commands give the same answer to the question whether anything is lost."""

import json
import shutil
import sqlite3
import warnings
from contextlib import closing

import pytest
from support.browse_help import Site
from support.rides import (
    FIRST,
    SECOND,
    bill,
    copy,
    expire,
    figures,
    kinds,
    swap,
    verdict_document,
    zero,
)

import inspect_db
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.evidence.backup_validation import validate_backup
from cursus.evidence.directory import LogDirectory
from inspect_db.cli.program import run
from inspect_db.fleet.board import Task, examine
from inspect_db.load.options import BuildOptions
from inspect_db.salvage import salvage_with_report

DOUBT = "STARTS, BUT DATA MAY BE MISSING"


def begin(storage, *states):
    """The next transaction of the billing, which has no offsets."""
    epoch, now = storage.next_transaction_epoch("bill"), this_machine().moment()
    state = {"id": "bill", "producer": "txn-bill", "epoch": epoch}
    state |= {"created_at": now, "updated_at": now}
    for number, name in enumerate(states, 1):
        storage.journal_append(state | {"state": name, "revision": 3 * epoch + number})


AFTERWARDS = {
    "begins another transaction": lambda storage: begin(storage, "open"),
    "commits without offsets": lambda storage: begin(storage, "open", "committed"),
    "aborts 50 times": lambda storage: [begin(storage, "open", "aborted") for _ in range(50)],
}


@pytest.fixture(params=AFTERWARDS)
def older_offsets(request, logs, history):
    """The journal shows that billing has committed 15, and the offsets say 10."""
    with BlockingRuntime.start(str(logs)) as runtime:
        AFTERWARDS[request.param](runtime.storage)
    assert kinds(verdict_document(logs)) == []
    swap(logs, history, layout.INTERNAL_TOPIC)
    return logs


def is_ready(logs):
    with LogDirectory.at(str(logs)) as evidence:
        return validate_backup(evidence).ready


def status(path):
    return examine(Task(str(path), BuildOptions(as_of=0))).status


@pytest.mark.slow
def test_the_verdict_sees_older_offsets_and_fails(older_offsets, capsys):
    document = verdict_document(older_offsets)
    assert (document["verdict"], document["data_may_be_missing"]) == ("starts_with_damage", True)
    assert figures(document)["billing", "read_again"] == ("at_most", 30 - 15)
    assert run(["verdict", str(older_offsets)]) == 4
    assert capsys.readouterr().out.startswith(DOUBT)
    assert run(["verdict", "--no-strict", str(older_offsets)]) == 0


def test_a_healthy_directory_passes_every_command(logs):
    assert not verdict_document(logs)["data_may_be_missing"]
    assert run(["verdict", "--strict", str(logs)]) == 0
    assert (is_ready(logs), status(logs)) == (True, "starts_clean")


@pytest.mark.slow
def test_older_offsets_are_neither_ready_nor_clean(older_offsets):
    assert (is_ready(older_offsets), status(older_offsets)) == (False, "starts_with_damage")


@pytest.mark.slow
def test_older_offsets_are_no_exact_positions(older_offsets):
    report = salvage_with_report(str(older_offsets), "saved")
    assert (list(report.groups_with_exact_offsets), report.has_all_positions) == ([], False)


@pytest.mark.slow
def test_the_database_doubts_older_offsets(older_offsets, tmp_path):
    inspect_db.build(older_offsets, "a.db")
    with closing(sqlite3.connect("a.db")) as rows, rows:
        doubted = rows.execute("select group_name from consumer_groups where doubt is not null")
        assert sorted(doubted) == [("billing",), ("notify",)]
        # Release 0.3.0 stored the impact without the finding.
        behind = "delete from findings where code = 'committed_offset_behind_journal'"
        assert rows.execute(behind).rowcount == 1
    site = Site({"a": tmp_path / "a.db", "b": tmp_path / "a.db"})
    assert DOUBT in site.page("/-/cursus/a")
    assert "STARTS CLEAN" not in site.page("/-/cursus")
    assert status(tmp_path / "a.db") == "starts_with_damage"


def test_a_group_that_only_the_journal_knows_makes_all_positions_doubtful(logs):
    with BlockingRuntime.start("early") as runtime:
        runtime.storage.create_topic("rides", {"partitions": 1})
        runtime.storage.register_group("notify", "rides", 1)
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    copy(f"early/{layout.INTERNAL_TOPIC}", logs / layout.INTERNAL_TOPIC)
    assert verdict_document(logs)["data_may_be_missing"]
    assert not salvage_with_report(str(logs), "saved").groups_with_exact_offsets


def test_what_retention_removed_before_a_change_to_compaction_is_no_loss(logs):
    for path in (FIRST, SECOND):
        expire(logs, path)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("rides", {"cleanup_policy": "compact"})
    assert kinds(verdict_document(logs)) == []
    assert salvage_with_report(str(logs), "saved").complete
    zero(logs / f"rides/{layout.segment_log(0, 20)}", 3, 3)
    assert figures(verdict_document(logs))["rides", "destroyed"][1] == 1


def test_a_decided_commit_does_not_move_a_group_that_was_created_again(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        finish, storage.finish_transaction = storage.finish_transaction, str
        bill(storage, 25)
        journal = (logs / layout.JOURNAL).read_bytes()
        finish("bill")
        storage.delete_group("billing")
        storage.register_group("billing", "rides", 1)
        storage.commit_offsets("billing", "rides", {0: 3})
    (logs / layout.JOURNAL).write_bytes(journal)
    report = salvage_with_report(str(logs), "saved")
    assert [it.offset for it in report.last_commits if it.group == "billing"] == [3]


def test_a_nested_log_directory_makes_the_salvage_incomplete(logs, history):
    copy(history / "old", logs / "logs")
    assert verdict_document(logs)["data_may_be_missing"]
    assert not salvage_with_report(str(logs), "saved").complete


def test_a_log_that_is_shorter_than_its_checkpoint_is_not_ready(logs):
    (logs / "rides" / layout.hwm_file_name(0)).write_text("35")
    assert verdict_document(logs)["startup_verdict"] == "starts_with_repairs"
    assert (is_ready(logs), run(["verdict", str(logs)])) == (False, 4)


def test_a_bug_in_the_explanation_leaves_the_verdict_and_the_database(logs, monkeypatch, capsys):
    monkeypatch.setattr("inspect_db.incident.damage.count_loss", lambda *_, **__: 1 // 0)
    zero(logs / SECOND, 2, 6)
    with pytest.raises(RuntimeWarning):  # as in every other test
        verdict_document(logs)
    with warnings.catch_warnings(action="ignore"):
        assert run(["verdict", "--json", str(logs)]) == 5
        assert json.loads(capsys.readouterr().out)["verdict"] == "refuses"
        inspect_db.build(logs, "a.db")
    assert run(["verdict", "a.db"]) == 5
    said = " ".join(capsys.readouterr().out.split())
    assert "the causes, the impact and the recovery steps are missing: ZeroDivision" in said
    assert "First blocking problem" in said


@pytest.mark.slow
def test_recover_counts_the_records_whose_marker_is_destroyed(logs, tmp_path, capsys):
    zero(logs / "payments" / layout.segment_log(0, 0), 1, 1)
    (logs / layout.JOURNAL).unlink()  # it would prove the commit
    assert figures(verdict_document(logs))["payments", "left_out"] == ("at_most", 1)
    capsys.readouterr()
    run(["recover", str(logs), "-o", str(tmp_path / "new")])
    assert "such as 1 whose transaction is undecided" in capsys.readouterr().out
    assert b'"pay-0"' in (tmp_path / "new-salvage/undecided/payments-0.jsonl").read_bytes()


@pytest.mark.slow
def test_the_verdict_announces_the_doubt_of_a_recovery_with_a_damaged_journal(logs, capsys):
    with BlockingRuntime.start(str(logs)) as runtime:
        start = (logs / layout.JOURNAL).stat().st_size
        for _ in range(3):
            begin(runtime.storage, "open", "aborted")
    with (logs / layout.JOURNAL).open("r+b") as journal:
        journal.seek(start + 20)
        journal.write(bytes(8))
    run(["verdict", str(logs)])
    verdict = " ".join(capsys.readouterr().out.split())
    assert "No lost or redelivered records detected." in verdict
    assert "`cursus repair` will warn that records may be missing" in verdict
    assert run(["recover", str(logs), "-o", str(logs.with_name("new"))]) == 3
    assert "Records may be missing." in capsys.readouterr().out
