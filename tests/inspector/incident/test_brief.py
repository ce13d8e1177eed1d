"""Without ``--all``, a verdict prints what applies to its incident, in the order of the work."""

import shutil
from pathlib import Path

import pytest
from support.ride_accidents import (
    assert_in_order,
    cut_payments,
    cut_rides,
    lose_marker,
    lose_segment,
    restore_journal,
    restore_payments,
    zero_journal,
    zero_offsets,
    zero_payments,
)
from support.rides import (
    CARTS,
    copy,
    verdict_document,
    zero,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from inspect_db.cli.program import run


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


def test_each_preparation_is_printed_before_its_action(logs, history, show):
    zero_payments(logs, history)
    zero(logs / CARTS, 4, 4)
    assert_in_order(
        show(),
        '"Keep the events after a lost one"',
        "Stop the applications and the broker",
        "Look for a backup",
        "cursus repair",
        "systemctl start",
        "Complete or reverse",
        "start the applications",
    )


def test_a_running_broker_is_stopped_before_the_search_for_a_backup(logs, history):
    lose_segment(logs, history)
    with BlockingRuntime.start(str(logs)):
        words = [step["text"].split()[0] for step in verdict_document(logs)["way_out"]]
    assert words == ["Stop", "First", "Look", "Repair", "Start", "Restart"]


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
    assert_in_order(show(), "records redelivered", "`cursus repair` will warn that records may be")


def test_a_journal_that_was_only_renamed_is_not_in_doubt(logs, history, show):
    (logs / layout.JOURNAL).rename(logs / f"{layout.JOURNAL}.bak")
    zero_offsets(logs, history)
    assert "`cursus repair` will warn" not in show()


def test_a_journal_that_only_shows_the_loss_of_the_offsets_topic_is_not_in_doubt(logs, show):
    backup = copy(logs, Path("backup"))
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    manifest = logs / layout.MANIFEST
    manifest.write_text(manifest.read_text().replace("cleanup_policy", "aleanup_policy", 1))
    output = show("--fill-from", backup)
    assert_in_order(output, f"is missing. {layout.JOURNAL}", "cursus repair")
    assert "`cursus repair` will warn" not in output


def test_the_doubt_about_the_journal_is_announced_beside_an_unknown_cause(logs, history, show):
    backup = copy(logs, Path("backup"))
    zero_journal(logs, history)
    manifest = logs / layout.MANIFEST
    manifest.write_text(manifest.read_text().replace("cleanup_policy", "aleanup_policy", 1))
    output = show("--fill-from", backup)
    assert_in_order(output, "The cause is unknown", "Expected result", "`cursus repair` will warn")
    assert output.count("`cursus repair` will warn") == 1
