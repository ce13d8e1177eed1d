"""The step for the offsets: its figure, its place in time, and commands that can be pasted."""

import re
import shutil
import subprocess

import pytest
from support.ride_accidents import zero_offsets
from support.rides import (
    SECOND,
    copy,
    follow,
    translating,
    verdict_document,
    zero,
)

from cursus.broker.blocking import BlockingRuntime
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.steps import Target, list_manual_steps
from inspect_db.check.steps import to_rows
from inspect_db.cli.program import run


def test_the_verdict_says_once_what_depends_on_the_step_for_the_offsets(logs, history, capsys):
    zero_offsets(logs, history)  # billing now has only an earlier offset, and notify an exact one
    with translating():
        assert run(["verdict", str(logs)]) == 5
    out = capsys.readouterr().out
    assert out.count("more records") == out.count("up to 15 more records") == 1
    assert "restore offsets (step 5)" in out.splitlines()[-1]


def test_a_repair_that_loses_nothing_changes_no_offsets(logs, capsys):
    data = bytearray((logs / SECOND).read_bytes())
    data[1] ^= 1  # a length field, so no record is lost
    (logs / SECOND).write_bytes(data)
    assert run(["verdict", str(logs)]) == 5
    out = capsys.readouterr().out
    assert "No lost or redelivered records detected." in out
    assert not re.search("reprocess|renumber|new offsets|rebuild its state", out)


@pytest.mark.parametrize("accident", ["rename", "conflict copy"])
def test_a_route_that_keeps_the_directory_starts_the_applications_last(logs, accident):
    if accident == "rename":
        (logs / SECOND).rename(logs / f"{SECOND}.bak")
    else:
        shutil.copy(logs / SECOND, logs / SECOND.replace(".log", " (1).log"))
    *earlier, last = verdict_document(logs)["way_out"]
    assert (last["text"], last["command"]) == ("Start the applications.", None)
    assert [step["command"] for step in earlier].count("systemctl start cursus") == 1


@pytest.mark.parametrize(
    ("settings", "ending"),
    [
        ({}, "Add --broker HOST:PORT, or this goes to your default broker, often localhost:9000."),
        ({"log_retention_hours": 1}, "Check the port in --broker: --config has no broker_port."),
        ({"broker_port": 9400}, "before you start any consumer."),
    ],
)
def test_the_step_says_if_the_address_is_a_guess(settings, ending):
    steps = cutover.list_steps(
        "/logs",
        cutover.RecoveryPaths("/new"),
        settings,
        cutover.RestorableOffsets(spared_by_exact=1),
    )
    (step,) = (step for step in to_rows(steps) if step.restores_offsets)
    assert step.text.endswith(ending)


@pytest.mark.slow
def test_the_printed_commands_can_be_pasted_and_pass_the_configuration_on(
    history, tmp_path, monkeypatch, capsys
):
    (folder := tmp_path / "a\\b\u200b $c'").mkdir()
    monkeypatch.chdir(folder)
    logs = copy(history / "new", folder / "logs")
    (folder / "broker.yaml").write_text("broker_port: 9400\n")
    zero(logs / SECOND, 2, 6)
    assert run(["verdict", str(logs), "--config", "broker.yaml"]) == 5
    lines = capsys.readouterr().out.splitlines()
    assert not [line for line in lines if "printf" in line and not line.startswith(" " * 9)]
    _, repair, _ = (line.strip() for line in lines if line.startswith(" " * 9))
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {repair}"], text=True)
    options = ["--config", str(folder / "broker.yaml"), "--log-dir", str(logs), "--execute"]
    assert words.splitlines()[2:] == options
    follow({"way_out": [{"command": repair}]})
    assert verdict_document(logs)["verdict"] == "starts_clean"


def test_the_markers_of_an_orphan_are_not_counted_as_its_records(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.delete_topic("payments")
    copy(history / "new" / "payments", logs / "payments")
    texts = [step["text"] for step in verdict_document(logs)["way_out"]]
    assert any(text.startswith('Save the 15 records of "payments"') for text in texts), texts


@pytest.mark.parametrize(
    ("settings", "hints"),
    [
        ({}, ["--broker", "--health", "--metrics"]),
        ({"broker_port": 1, "exporter_port": 3}, ["--health"]),
        ({"broker_port": 1, "health_check_port": 2, "exporter_port": 3}, []),
    ],
)
def test_the_bootstrap_check_asks_for_each_address_that_is_unknown(tmp_path, settings, hints):
    target = Target("logs", str(tmp_path), None, settings, has_records=True, later_release=False)
    text, _ = list_manual_steps(target, safe=True)[6]
    assert [word for word in text.split() if word.startswith("--")] == hints
