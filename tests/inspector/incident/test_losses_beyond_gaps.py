"""A gap is not the size of a loss if other files show more lost records than it can hold."""

import json
import os
from pathlib import Path

import pytest
from support.rides import ACTIVE, SECOND, bill, copy, figures, follow, verdict_document
from support.tellers import cut_unnoticed, list_frames, run_teller, zero_frames

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.salvage import salvage_with_report

UNKNOWN = ("unknown", None)


def pay(storage, number):
    bill(storage, 15 + number)


def add_event(storage, number):
    event = Record(key=b"c", payload=b"e", event_type=b"E", aggregate_version=number + 1)
    storage.append_event("carts", 0, event)
    storage.aggregates("carts", 0).save_snapshot(b"c", number + 1, b"state")


def publish_payment(storage, number):
    storage.publish("payments", 0, [Record(payload=b"plain-%d" % number)])


def run_broker(logs, write, numbers):
    with BlockingRuntime.start(str(logs)) as runtime:
        for number in numbers:
            write(runtime.storage, number)


def lose_end(logs, topic, write, *, above=3, later=()):
    """Lose two writes below the checkpoints and some ``above`` them. Then a start leaves a gap.

    The backup "checkpoint" has the first two, and the backup "end" has all.
    """
    log = logs / topic / layout.segment_log(0, 0)
    size = log.stat().st_size
    run_broker(logs, write, [0, 1])
    backup = copy(logs, Path("checkpoint"))
    run_broker(logs, write, range(2, 2 + above))
    copy(logs, Path("end"))
    for path in (backup / topic).rglob("*"):
        if path.suffix in {".hwm", ".producers", ".index", ".idx"}:
            copy(path, logs / path.relative_to(backup))
    os.truncate(log, size + 20)
    run_broker(logs, write, later)


def list_certainties(document):
    return [item["certainty"] for item in document["incomplete_transactions"]]


@pytest.mark.parametrize("later", [[], [5]])
def test_commits_that_overfill_a_gap_leave_no_upper_bound(logs, later):
    lose_end(logs, "payments", pay, later=later)
    document = verdict_document(logs)
    assert figures(document)["payments", "destroyed"] == UNKNOWN
    assert list_certainties(document) == ["certain"] * 5 + ["unknown"]


def test_a_salvage_admits_further_transactions_beside_an_overfilled_gap(logs):
    lose_end(logs, "payments", pay, later=[5])
    listed = salvage_with_report(str(logs), "saved").incomplete_transactions
    assert [item.certainty for item in listed] == ["certain"] * 5 + ["unknown"]


@pytest.mark.parametrize("backups", [[], ["checkpoint"]])
def test_commits_that_fit_a_gap_are_no_loss(logs, backups):
    lose_end(logs, "payments", pay, above=0, later=[2])
    assert figures(verdict_document(logs, *backups)) == {("payments", "recoverable"): ("exact", 2)}
    assert salvage_with_report(str(logs), "saved", fill_from=backups).complete


@pytest.mark.parametrize("later", [[], [5]])
def test_a_backup_that_fills_the_gap_does_not_hide_the_commits_above_it(logs, later):
    lose_end(logs, "payments", pay, later=later)
    document = verdict_document(logs, "checkpoint")
    assert figures(document)["payments", "possibly_missing"] == UNKNOWN
    assert list_certainties(document) == ["certain"] * 3 + ["unknown"]
    assert not salvage_with_report(str(logs), "saved", fill_from=["checkpoint"]).complete


def flip_length(logs):
    path, frames = list_frames(logs, "debits")
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"\x01", frames[2][0])


def zero_commit(logs):
    zero_frames(logs, "debits", [2, 3])


def lose_segment(logs):
    (logs / "debits" / layout.segment_log(0, 8)).unlink()


def rename_segment(logs):
    (logs / "debits" / layout.segment_log(0, 8)).rename(logs / "debits" / layout.segment_log(0, 9))


@pytest.mark.parametrize(
    ("damage", "backups"),
    [
        (zero_commit, []),
        pytest.param(zero_commit, ["backup"], marks=pytest.mark.full_size),
        (flip_length, []),
        (lose_segment, ["backup"]),
        pytest.param(rename_segment, [], marks=pytest.mark.full_size),
    ],
)
@pytest.mark.parametrize("lost", [[], ["3=-13", "4=-14"]])
def test_repaired_damage_does_not_hide_commits_that_vanished_earlier(
    tmp_path, monkeypatch, damage, backups, lost
):
    monkeypatch.chdir(tmp_path)
    bank = tmp_path / "bank"
    with run_teller(bank) as teller:
        teller.transfer(range(3 + len(lost)))
    if lost:
        cut_unnoticed(bank, "debits", 6)
    with run_teller(bank) as teller:
        for number in (5, 6, 7):
            teller.transfer([number])
            teller.storage.partition("debits", 0).roll()
    copy(bank, Path("backup"))
    damage(bank)
    assert list_certainties(verdict_document(bank, *backups)).count("certain") == len(lost)
    assert salvage_with_report(str(bank), "saved", fill_from=backups).complete == (not lost)
    lines = [it for path in Path("saved").glob("doubtful/*") for it in path.read_text().split("\n")]
    assert [json.loads(line)["value"] for line in lines if line] == lost


def test_no_group_is_said_to_skip_the_records_after_a_gap(logs):
    lose_end(logs, "payments", pay, later=[5])
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group("audit", "payments", 1)
        runtime.storage.commit_offsets("audit", "payments", {0: 36})
    steps = verdict_document(logs, "checkpoint")["way_out"]
    assert "it has skipped" not in " ".join(step["text"] for step in steps)


@pytest.mark.full_size
def test_the_recovery_saves_the_commits_above_a_filled_gap(logs):
    lose_end(logs, "payments", pay, later=[5])
    steps = verdict_document(logs, "checkpoint")["way_out"]
    follow({"way_out": [step for step in steps if not step["owner"]]})
    [report], [copies] = Path().glob("*-report.json"), Path().glob("*/doubtful/payments-0.jsonl")
    assert json.loads(report.read_text())["complete"] is False
    values = [json.loads(line)["value"] for line in copies.read_text().splitlines()]
    assert values == ["pay-17", "pay-18", "pay-19"]


@pytest.mark.parametrize(
    ("above", "backups", "measure", "figure"),
    [
        (0, [], "destroyed", ("exact", 2)),
        (1, [], "destroyed", ("at_least", 2)),
        (0, ["checkpoint"], "possibly_missing", None),
        (1, ["checkpoint"], "possibly_missing", UNKNOWN),
    ],
)
def test_a_snapshot_shows_the_events_above_a_gap(logs, above, backups, measure, figure):
    lose_end(logs, "carts", add_event, above=above)
    assert figures(verdict_document(logs, *backups)).get(("carts", measure)) == figure


def test_a_longer_backup_shows_a_loss_in_a_log_with_markers(logs):
    lose_end(logs, "payments", publish_payment)
    assert figures(verdict_document(logs, "end"))["payments", "possibly_missing"] == UNKNOWN


@pytest.mark.parametrize(("lost", "figure"), [([], ("exact", 10)), ([2], ("at_least", 10))])
def test_an_earlier_gap_does_not_explain_the_last_records_of_a_producer(logs, lost, figure):
    def send(storage, number):
        record = Record(payload=b"ride", producer_id=b"p", epoch=1, sequence=number)
        storage.publish("rides", 0, [record])

    run_broker(logs, send, [1])
    older = copy(logs, Path("older"))
    run_broker(logs, send, lost)
    for name in (ACTIVE, "rides/partition_0.hwm"):
        copy(older / name, logs / name)
    (logs / SECOND).unlink()
    assert figures(verdict_document(logs))["rides", "destroyed"] == figure
