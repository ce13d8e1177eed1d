"""A recovery that root, or an earlier release, has made."""

import json
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.replace import replace
from cursus.formats.record import Record
from inspect_db.cli.program import run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def logs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with BlockingRuntime.start("logs") as runtime:
        runtime.storage.create_topic("pay", {"partitions": 1})
        runtime.storage.publish("pay", 0, [Record(payload=b"secret")])
        runtime.storage.register_group("mail", "pay", 1)
        runtime.storage.commit_offsets("mail", "pay", {0: 1})


@pytest.mark.skipif(os.geteuid() != 0, reason="needs other accounts")
def test_root_gives_the_positions_and_the_report_to_the_brokers_account():
    for path in (Path("logs"), *Path("logs").rglob("*")):
        os.chown(path, 54321, 54321)
    assert run(["recover", "logs", "-o", "new"]) == 0
    made = {*Path().glob("new*"), *Path().glob("new*/**/*")}
    assert {Path("new-salvage/positions.json"), Path("new-report.json")} <= made
    assert {(path.stat().st_uid, path.stat().st_mode & 0o400) for path in made} == {(54321, 0o400)}


def test_replace_warns_although_an_earlier_report_has_no_member_access():
    Path("logs", layout.MANIFEST).unlink()
    run(["recover", "logs", "-o", "new"])
    report = json.loads(Path("new-report.json").read_bytes())
    del report["access"]
    report["open_topics"] = ["pay"]
    Path("new-report.json").write_text(json.dumps(report))
    said = CliRunner().invoke(replace, ["--log-dir=logs", "--with=new", "--archive=old"]).output
    assert said.startswith('OPEN TO EVERYONE: "pay", whose settings are unknown.\n')
    assert said.count("OPEN TO EVERYONE") == 1
