"""Without ``--all``, a verdict prints what applies to its incident, in the order of the work."""

import json
import shutil
from pathlib import Path

import pytest
from support.ride_accidents import (
    assert_in_order,
    compact_journal,
    cut_payments,
    cut_rides,
    lose_marker,
    lose_segment,
    read_frames,
    restore_journal,
    restore_payments,
    zero_journal,
    zero_offsets,
    zero_payments,
)
from support.rides import (
    CARTS,
    copy,
    follow,
    verdict_document,
    zero,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.client.sync import Client
from cursus.testing import Broker
from inspect_db.cli.program import run

FILE = "incomplete-transactions.ndjson"


@pytest.fixture
def show(logs, capsys):
    """Return a function that runs a command on ``logs``, and returns its unwrapped output."""
    Path("broker.yaml").write_text("broker_port: 9400\n")

    def run_command(*options, command="verdict"):
        run([command, str(logs), "--config", "broker.yaml", *map(str, options)])
        return capsys.readouterr().out

    return run_command


@pytest.mark.parametrize(
    "damage",
    [
        *(zero_payments, lose_segment, cut_payments, cut_rides, zero_journal),
        *(restore_journal, restore_payments, zero_offsets, lose_marker),
    ],
)
def test_an_ordinary_verdict_has_at_most_30_lines_of_text(logs, history, show, damage):
    damage(logs, history)
    # The backup has the lost marker, and a conflict with a backup is no ordinary case.
    for options in [[]] if damage is lose_marker else [[], ["--fill-from", history / "old"]]:
        text = show(*options)
        assert "Recovery steps" in text
        assert len(list(filter(None, text.splitlines()))) <= 30, text


@pytest.mark.parametrize(
    ("damage", "needless"),
    [
        (zero_payments, ["txn_record_unresolved", "These figures count"]),
        (restore_journal, ["any group", "any aggregate"]),
        (zero_offsets, ["other groups, if any"]),
        (lose_marker, ["Startup steps"]),
    ],
)
def test_only_all_prints_what_does_not_apply(logs, history, show, damage, needless):
    damage(logs, history)
    brief, whole = show(), show("--all")
    assert [text for text in needless if text in brief or text not in whole] == []


@pytest.mark.parametrize(
    ("damage", "needless"),
    [(zero_payments, "Check with the team"), (restore_journal, "first rebuild its state")],
)
def test_no_step_has_advice_that_does_not_apply(logs, history, show, damage, needless):
    damage(logs, history)
    assert needless not in show("--json")


def test_the_first_lines_say_where_consumers_are_blocked(logs, history, show):
    lose_marker(logs, history)
    text = show()
    assert text.startswith("STARTS, BUT DATA MAY BE MISSING: ")
    assert text.splitlines()[1].startswith("CONSUMERS ARE BLOCKED in payments/0 at offset 2: ")
    assert "A transaction marker is lost. payments/" in text


@pytest.mark.slow
def test_a_recovery_prints_each_preparation_before_its_action(logs, history, show):
    zero_payments(logs, history)
    zero_offsets(logs, history)
    zero(logs / CARTS, 4, 4)
    verdict = show()
    assert_in_order(verdict, "systemctl stop", "Look for a backup", "inspect-db recover")
    report = show("-o", "it_s_here-recovered", command="recover")
    for text in (verdict, report):
        assert_in_order(
            text,
            '"Keep the events after a lost one"',
            "cursus replace",
            "Check with the team",
            "restore the consumer offsets",
            "first rebuild its state",
            f"{logs.parent}/it_s_here-recovered-salvage/{FILE}",
            "start the applications",
        )


def test_steps_that_keep_a_gap_stop_first_and_name_the_file(logs, history, show):
    cut_payments(logs, history)
    assert_in_order(
        show(),
        "systemctl stop",
        "Look for a backup",
        f"{logs.parent}/it_s_here-saved/{FILE}",
        "inspect-db salvage",
        "inspect-db recover",
        "systemctl start",
        "start the applications.",
    )
    backup = copy(history / "old", logs.parent / "backup")
    steps = json.loads(show("--json", "--fill-from", backup))["way_out"]
    (command,) = (it["command"] for it in steps if "salvage" in (it["command"] or ""))
    assert f" --config {logs.parent}/broker.yaml --fill-from {backup} " in command


@pytest.mark.slow
def test_a_kept_directory_is_salvaged_for_the_file_even_if_the_journal_has_no_copies(logs):
    with Broker(logs) as broker, Client(broker.address) as client:
        client.create_topic("tips", 1)
        for topics in (["payments", "tips"], ["payments", "tips"], ["payments"]):
            with client.transaction("tip") as transaction:
                for topic in topics:
                    transaction.put(topic, "5")
    with BlockingRuntime.start(str(logs)):
        pass  # writes the checkpoint that shows the loss
    compact_journal(logs)
    tips = logs / "tips" / layout.segment_log(0, 0)
    tips.write_bytes(b"".join(read_frames(tips)[:2]))
    document = verdict_document(logs)
    (step,) = (it for it in document["way_out"] if "--topic tips" in (it["command"] or ""))
    assert step["text"] == (
        "Save the records of the incomplete transactions. "
        f"The command writes {logs.parent}/it_s_here-saved/{FILE} for the application's team."
    )
    follow(document)
    report = json.loads(Path("it_s_here-saved/salvage.json").read_text())
    assert ("tip", 1) in {
        (it["transactional_id"], it["epoch"]) for it in report["incomplete_transactions"]
    }


@pytest.mark.slow
def test_a_running_broker_is_stopped_before_the_search_for_a_backup(logs, history):
    lose_segment(logs, history)
    assert verdict_document(logs)["way_out"][-1]["text"] == "Start the applications."
    with BlockingRuntime.start(str(logs)):
        texts = [step["text"] for step in verdict_document(logs)["way_out"]]
    assert [text.split()[0] for text in texts] == [
        "Stop",
        "First",
        "Look",
        "Decide",
        "Start",
        "Start",
    ]


def test_similar_optional_steps_are_folded(logs, history, show):
    with BlockingRuntime.start(str(logs)) as runtime:
        for topic in ("carts", "payments"):
            runtime.storage.delete_topic(topic)
    options = ("--fill-from", history / "new")
    brief = show(*options)
    assert brief.count("inspect-db salvage") == 1
    assert 'There is a similar step for "payments", which --all prints.' in brief
    assert show("--all", *options).count("inspect-db salvage") == 2


def test_the_doubt_about_the_journal_is_announced_beside_redeliveries(logs, history, show):
    zero_journal(logs, history)
    zero_offsets(logs, history)
    assert_in_order(show(), "records redelivered", "`recover` will warn that records may be")


def test_a_journal_that_was_only_renamed_is_not_in_doubt(logs, history, show):
    (logs / layout.JOURNAL).rename(logs / f"{layout.JOURNAL}.bak")
    zero_offsets(logs, history)
    assert "`recover` will warn" not in show()


def test_a_journal_that_only_shows_the_loss_of_the_offsets_topic_is_not_in_doubt(logs, show):
    backup = copy(logs, Path("backup"))
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    manifest = logs / layout.MANIFEST
    manifest.write_text(manifest.read_text().replace("cleanup_policy", "aleanup_policy", 1))
    output = show("--fill-from", backup)
    assert_in_order(output, f"is missing. {layout.JOURNAL}", "inspect-db recover")
    assert "`recover` will warn" not in output


def test_the_doubt_about_the_journal_is_announced_beside_an_unknown_cause(logs, history, show):
    backup = copy(logs, Path("backup"))
    zero_journal(logs, history)
    manifest = logs / layout.MANIFEST
    manifest.write_text(manifest.read_text().replace("cleanup_policy", "aleanup_policy", 1))
    output = show("--fill-from", backup)
    assert_in_order(output, "The cause is unknown", "Expected result", "`recover` will warn")
    assert output.count("`recover` will warn") == 1
