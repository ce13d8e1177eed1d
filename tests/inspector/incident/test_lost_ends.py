"""The verdict and the salvage agree on whether a log may have lost more than its files show."""

import os
import shlex
from pathlib import Path

import pytest
from support.repairs import repair
from support.ride_accidents import read_frames, restore_payments
from support.rides import (
    ACTIVE,
    FIRST,
    PAYMENTS,
    SECOND,
    copy,
    figures,
    swap,
    verdict_document,
    zero,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.salvage.run import salvage_with_report

NOTHING, UNKNOWN = None, ("unknown", None)


def publish(logs, count, *, roll=False):
    with BlockingRuntime.start(str(logs)) as runtime:
        if roll:
            runtime.storage.partition("rides", 0).roll()
        for _ in range(count):
            runtime.storage.publish("rides", 0, [Record(payload=b"later")])


def predict_and_salvage(logs, topic, *backups):
    """Return the verdict's figure for records that may be lost, and whether a salvage is whole."""
    rows = figures(verdict_document(logs, *backups))
    report = salvage_with_report(str(logs), "saved", fill_from=list(map(str, backups)))
    return rows.get((topic, "possibly_missing")), report.complete


def cut(path):
    os.truncate(path, 10)


@pytest.fixture
def backup(logs):
    return copy(logs, Path("backup").resolve())


@pytest.mark.parametrize("lose", [cut, Path.unlink])
@pytest.mark.parametrize(
    ("checkpoint_of_carts", "expected"), [("10\n", (NOTHING, True)), ("9\n", (UNKNOWN, False))]
)
def test_a_backup_that_reaches_the_checkpoint_is_enough_only_after_a_clean_stop(
    logs, backup, lose, checkpoint_of_carts, expected
):
    (logs / "carts/partition_0.hwm").write_text(checkpoint_of_carts)
    lose(logs / ACTIVE)
    assert predict_and_salvage(logs, "rides", backup) == expected


def test_the_journal_alone_can_fill_a_lost_end(logs):
    os.truncate(logs / PAYMENTS, (logs / PAYMENTS).stat().st_size - 600)
    assert predict_and_salvage(logs, "payments") == (NOTHING, True)


def test_both_lists_doubt_a_filled_end_beside_a_damaged_journal(logs, backup):
    os.truncate(logs / PAYMENTS, (logs / PAYMENTS).stat().st_size - 600)
    journal = logs / layout.JOURNAL
    journal.write_bytes(journal.read_bytes().replace(b"pay-7", b"pay-8", 1))
    predicted = verdict_document(logs, backup)["incomplete_transactions"]
    report = salvage_with_report(str(logs), "saved", fill_from=[str(backup)])
    assert [it["topic"] for it in predicted] == ["payments", None]
    assert [it.topic for it in report.incomplete_transactions] == ["payments", None]


def test_the_offset_of_a_group_does_not_prove_where_a_log_ended(logs, backup):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.commit_offsets("notify", "rides", {0: 30})
    (logs / "rides/partition_0.hwm").write_text("25\n")
    cut(logs / ACTIVE)
    assert predict_and_salvage(logs, "rides", backup) == (UNKNOWN, False)


def test_a_backup_with_half_of_a_damaged_end_does_not_fill_it(logs):
    publish(logs, 3, roll=True)
    for name in (FIRST, SECOND, ACTIVE):  # as retention does
        (logs / name).unlink()
        (logs / name).with_suffix(".index").unlink()
    backup = copy(logs, Path("backup").resolve())
    publish(logs, 3)
    [active] = logs.glob("rides/*.log")
    active.write_bytes(bytes(active.stat().st_size))
    (logs / "rides/partition_0.hwm").write_text("30\n")
    figure, is_complete = predict_and_salvage(logs, "rides", backup)
    assert (figure is NOTHING, is_complete) == (False, False)


def test_an_unfinished_record_is_no_loss_to_the_verdict_or_the_repair(logs, backup):
    zero(logs / FIRST, 3, 4)
    (logs / FIRST).with_suffix(".crc").unlink()  # or else a repair would do
    with (logs / ACTIVE).open("ab") as file:
        file.write((logs / SECOND).read_bytes()[:10])
    document = verdict_document(logs, backup)
    assert figures(document) == {("rides", "recoverable"): ("exact", 2)}
    assert document["offers"] == []
    status, said = repair(shlex.join(map(str, ["--log-dir", logs, "--from", backup, "--execute"])))
    assert status == 0, said


def test_a_salvage_doubts_all_logs_if_the_files_were_copied_from_a_running_broker(logs, history):
    swap(logs, history, layout.INTERNAL_TOPIC)
    (logs / "carts/partition_0.hwm").write_text("9\n")
    assert figures(verdict_document(logs))[None, "possibly_missing"] == UNKNOWN
    report = salvage_with_report(str(logs), "saved", "rides")
    assert not report.complete
    assert [item.certainty for item in report.incomplete_transactions] == ["unknown"]


@pytest.mark.parametrize(("topics", "code"), [(["rides"], 0), (["rides", "carts"], 3)])
def test_a_topic_without_signs_is_doubted_if_several_others_are_older_copies(logs, topics, code):
    backup = copy(logs, Path("monday"))
    publish(logs, 3)
    with BlockingRuntime.start(str(logs)) as runtime:
        event = Record(key=b"c", payload=b"e", event_type=b"E", aggregate_version=1)
        runtime.storage.append_event("carts", 0, event)
        runtime.storage.register_group("view", "carts", 1)
        runtime.storage.commit_offsets("view", "carts", {0: 11})
        runtime.storage.commit_offsets("notify", "rides", {0: 33})
    for topic in topics:
        copy(backup / topic, logs / topic)
    assert ((None, "possibly_missing") in figures(verdict_document(logs))) == bool(code)
    assert run(["salvage", str(logs), "--topic", "payments", "-o", "saved"]) == code


@pytest.mark.slow
def test_recover_exits_with_3_if_the_files_were_copied_from_a_running_broker(logs, history, capsys):
    swap(logs, history, layout.INTERNAL_TOPIC)
    (logs / "carts/partition_0.hwm").write_text("9\n")
    assert run(["recover", str(logs), "-o", "new", "--json"]) == 3
    assert '"possibly_lost"' in capsys.readouterr().out


CAVEAT = "If the broker was killed before that loss"


@pytest.mark.parametrize(("later_records", "has_caveat"), [(0, True), (2, False)])
def test_a_backup_that_ends_with_a_gap_does_not_show_what_followed(logs, later_records, has_caveat):
    """If it also has the next segment, it shows where the lost one ended."""
    publish(logs, later_records, roll=bool(later_records))
    backup = copy(logs, Path("backup").resolve())
    (Path.unlink if later_records else cut)(logs / ACTIVE)
    publish(logs, 3)
    report = salvage_with_report(str(logs), "saved", fill_from=[str(backup)])
    assert (report.complete, CAVEAT in " ".join(report.notes)) == (True, has_caveat)


@pytest.mark.slow
def test_a_complete_recovery_names_what_a_kill_can_have_hidden(logs, backup, capsys):
    cut(logs / ACTIVE)
    publish(logs, 3)
    assert run(["recover", str(logs), "-o", "new", "--fill-from", str(backup)]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert text.startswith("RECOVERED COMPLETELY")
    assert text.count(CAVEAT) == 1


@pytest.mark.parametrize("command", ["salvage", pytest.param("recover", marks=pytest.mark.slow)])
@pytest.mark.parametrize(("lost", "verb"), [("rides", "IS"), (layout.JOURNAL, "MAY BE")])
def test_the_headline_follows_the_evidence(logs, capsys, command, lost, verb):
    """Groups have committed offsets in the rides. Without the journal, every record is there."""
    (logs / lost).rename("elsewhere")
    assert run([command, str(logs), "-o", "new"]) == 3
    assert f"BUT SOMETHING {verb} MISSING" in "".join(capsys.readouterr())


def test_an_older_topic_is_doubted_although_its_journal_and_the_offsets_are_unusable(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group("audit", "payments", 1)
        for offset in (2, 4, 30):
            runtime.storage.commit_offsets("audit", "payments", {0: offset})
    restore_payments(logs, history)
    offsets = max(
        logs.glob("__consumer_offsets/*.log"), key=lambda it: it.read_bytes().count(b"audit")
    )
    last_but_one = len(read_frames(offsets)) - 2
    zero(offsets, last_but_one, last_but_one)
    assert predict_and_salvage(logs, "payments") == (UNKNOWN, False)
