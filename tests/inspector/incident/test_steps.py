"""The recovery steps say the same in every output, and ask for nothing that does harm."""

import html
import json
import re
import shutil
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
from support.browse_help import Site
from support.ride_accidents import (
    assert_in_order,
    cut_payments,
    cut_rides,
    lose_segment,
    restore_payments,
    zero_payments,
)
from support.rides import ACTIVE, CARTS, SECOND, copy, verdict_document

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.console.shell import quote
from cursus.formats.record import Record
from inspect_db.check.assessment import Step
from inspect_db.check.steps import PlannedStep, lay_out, to_rows
from inspect_db.cli.program import run

ROOT = Path(__file__).resolve().parents[3]
SKIP_REPAIRED = "Skip those that you have already repaired, because no file shows a repair."
LOST_AND_FOUND = '"Look in lost+found" in docs/runbook.md'


def join_steps(logs, *backups):
    return " ".join(step["text"] for step in verdict_document(logs, *backups)["way_out"])


def normalize(text):
    return " ".join(text.replace("`", "").split())


def read_terminal(capsys, source, *options):
    run(["verdict", str(source), *options])
    section = capsys.readouterr().out.partition("\nRecovery steps")[2].partition("\n\n")[0]
    return list(map(normalize, re.split(r"\n  \d+\. ", section)[1:]))


def read_browser(database):
    section = Site({"it": database}).page("/-/cursus/it").partition('<ol class="way-out')[2]
    items = re.findall("<li>(.*?)</li>", section.partition("</ol>")[0], re.DOTALL)
    return [normalize(html.unescape(re.sub("<[^>]*>", "", item))) for item in items]


def test_notes_are_ordered_by_their_roles():
    step = PlannedStep("offsets", "Do it.", "true", if_skipped="Or else.")
    step = step.with_notes("connection", "Log in.").with_notes("after", "", "It is slow.")
    assert to_rows([step.with_notes("before", "Ask.")]) == (
        Step(
            "Ask. Then do it. It is slow. Log in.",
            "true",
            restores_offsets=True,
            if_skipped="Or else.",
        ),
    )


@pytest.mark.parametrize("path", ["/logs", "a. b: `c`", "it's\nhere"])
def test_an_example_is_shown_as_a_command_but_no_script_runs_it(path):
    command = f"ls {quote(path)}"
    (row,) = to_rows([PlannedStep("repair", 'List "x: `y`".', command).as_example()])
    assert row.command is None
    assert lay_out(row) == (['List "x: `y`".', "For example:"], command)


def add_conflict_copy(logs, history):
    zero_payments(logs, history)
    shutil.copy(logs / ACTIVE, logs / f"{ACTIVE[:-4]}.sync-conflict-20261201-101010-ABCDEFG.log")


@pytest.mark.slow
@pytest.mark.parametrize("damage", [cut_payments, add_conflict_copy])
def test_the_terminal_and_the_browser_show_the_same_steps(logs, history, capsys, damage):
    damage(logs, history)
    steps = read_terminal(capsys, logs)
    assert_in_order(" ".join(steps), "systemctl stop", "Look for a backup", "cursus repair")
    assert run(["build", str(logs), "-o", "it.db"]) == 0
    assert read_browser(Path("it.db")) == steps
    assert read_terminal(capsys, "it.db") == read_terminal(capsys, logs, "--all") == steps


@pytest.mark.slow
def test_the_rows_of_an_older_database_are_shown_as_they_are(tmp_path, capsys):
    with tarfile.open(ROOT / "tests/stored/0.14.0/databases.tar.xz") as archive:
        (database := tmp_path / "old.db").write_bytes(
            archive.extractfile("./older-release.db").read()
        )
    with closing(sqlite3.connect(database)) as connection:
        rows = connection.execute("select text, without_it, command from way_out order by step")
        stored = [normalize(" ".join(filter(None, row))) for row in rows]
    assert stored[-2].startswith("Start the applications. First rebuild")
    assert read_terminal(capsys, database) == read_browser(database) == stored


@pytest.mark.parametrize("damage", [cut_payments, zero_payments])
def test_transactions_are_repaired_once_and_on_a_running_broker(logs, history, damage):
    damage(logs, history)
    assert_in_order(
        join_steps(logs),
        *("Start the broker", "Complete or reverse", SKIP_REPAIRED, "start the applications"),
    )


@pytest.mark.slow
def test_a_recovery_warns_of_a_second_repair(logs, history):
    zero_payments(logs, history)
    assert run(["recover", str(logs), "-o", "new", "--allow-missing"]) == 0
    assert SKIP_REPAIRED in " ".join(json.loads(Path("new-report.json").read_text())["advice"])


def test_the_short_verdict_doubts_transactions_even_if_no_file_shows_one(logs, history, capsys):
    """An earlier recovery may have turned their records into ordinary ones."""
    lose_segment(logs, history)
    run(["verdict", str(logs)])
    assert "If transactions wrote any lost records" in capsys.readouterr().out


@pytest.mark.parametrize(
    "patterns",
    [
        [SECOND],
        [f"{ACTIVE[:-4]}.*"],
        ["rides/*"],
        ["rides"],
        ["rides", layout.MANIFEST],
        [f"{CARTS[:-4]}.*"],
    ],
)
@pytest.mark.parametrize("place", ["lost+found", "../lost+found"])
def test_missing_segments_are_first_looked_for_in_lost_and_found(logs, patterns, place):
    (logs / place).mkdir()
    for path in [path for pattern in patterns for path in logs.glob(pattern)]:
        path.rename(logs / place / f"#{path.stat().st_ino}")
    before, found, _ = join_steps(logs).partition(LOST_AND_FOUND)
    assert found
    assert not re.search("Look for a backup|[Bb]uild|[Ss]tart|log_dir", before)


@pytest.mark.parametrize("damage", [zero_payments, cut_rides, restore_payments])
def test_lost_and_found_is_not_mentioned_if_every_segment_is_there(logs, history, damage):
    damage(logs, history)
    assert "lost+found" not in join_steps(logs)


def test_lost_and_found_is_mentioned_unless_a_backup_has_everything(logs, history):
    lose_segment(logs, history)
    assert "lost+found" not in join_steps(logs, history / "old")
    (logs / ACTIVE).unlink()
    assert LOST_AND_FOUND in join_steps(logs, history / "old")
    shutil.rmtree(logs)
    logs.mkdir()
    assert LOST_AND_FOUND in join_steps(logs, history / "old")


def test_only_a_name_like_an_option_gets_two_hyphens(logs, history):
    backup = copy(logs, logs.parent / "backup")
    with BlockingRuntime.start(str(backup)) as runtime:
        for group in ("-x", "y"):
            runtime.storage.register_group(group, "rides", 1)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.publish("rides", 0, [Record(payload=b"new")])
    assert [offer["command"] for offer in verdict_document(logs, backup)["offers"]] == [
        "cursus group register -- -x rides",
        "cursus group register y rides",
    ]
