"""`fixture check` and the pytest plugin."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tomllib

import pytest
from support.fixture_cases import ROOT

from inspect_db.cli.program import run
from inspect_db.fixtures.checking import check

NAME = "manifest-cut-off"


@pytest.fixture
def case(tmp_path):
    return shutil.copytree(ROOT / NAME, tmp_path / "cases" / NAME)


def change(folder, path, value):
    whole = place = json.loads((folder / "case.json").read_text())
    for key in path[:-1]:
        place = place[key]
    place[path[-1]] = value
    (folder / "case.json").write_text(json.dumps(whole))


@pytest.mark.parametrize(
    ("path", "value", "told"),
    [
        (["broker", "effect"], "starts", "verdict: expected starts_clean, found refuses"),
        (["broker", "code"], "duplicate_key", "found manifest_json_invalid in __topic_metadata"),
        (["inspector", "findings"], [], "unexpected finding manifest_json_invalid"),
        (["inspector", "facts", "journal_frames"], 3, "journal_frames: expected 3, found 0"),
        (["inspector", "facts", "journal_frame"], 0, 'the fact "journal_frame" is not known'),
        (["inspector", "fact"], {}, 'unknown member "fact"; did you mean "facts"?'),
        (["querys"], [], 'did you mean "queries"?'),
        (["queries", 0, "rows", 1, 2], "live", '- expected ["orders", null, "live"]'),
        (["queries", 0, "sql"], "select nothing_ from topics", "nothing_"),
        (["queries", 0], {"query": "unread"}, "'rows' is missing"),
        (["queries"], 7, '"queries" in case.json cannot be compared'),
        (["broker"], None, '"broker" in case.json cannot be compared'),
        (["broker"], None, "broker must be an object, not null"),
        (["broker", "postion"], 77, 'unknown member "postion"; did you mean "position"?'),
        (["broker", "step"], None, "expected a refusal at step null"),
        (["broker", "step"], 9, "expected a refusal at step 9"),
        (["broker", "repairs"], [3], "broker.repairs[0] must be an object, not 3"),
        (["queries", 0, "rows"], 5, "queries[0].rows must be a list, not 5"),
        (["queries", 0, "query"], "unread", 'either "sql" or "query"'),
        (["files", "lsit"], [], 'unknown member "lsit"'),
        (["files", "list", 0, "sha265"], "0", 'did you mean "sha256"?'),
        (["config"], {"max_topic": 1}, 'did you mean "max_topics"?'),
        (["material", "prepair"], [], 'did you mean "prepare"?'),
        (["inspector", "must_not"], [[]], "must be a list of sentences"),
        (["inspector", "findings"], None, "findings must be a list, not null"),
        (["inspector"], [], 'needs the object "inspector"'),
        (["format"], 2, "only 1 is known"),
        (["config"], {"max_topics": "many"}, "max_topics"),
        (["material", "modes"], 7, '"material" must be like'),
        (["material", "prepare"], 7, '"material" must be like'),
        (["title"], "DRAFT: say", "this case is a draft"),
    ],
)
def test_a_difference_or_a_mistake_is_named(path, value, told, case):
    change(case, path, value)
    assert told in "\n".join(check(case).lines())


def test_a_lost_or_changed_file_is_named(case):
    (case / "log_dir" / "__topic_metadata.json").write_text("{")
    assert "is not the one that was captured" in check(case).differences[0]
    (case / "log_dir" / "__topic_metadata.json").unlink()
    assert "__topic_metadata.json is missing" in check(case).differences[0]


def test_a_prepare_step_cannot_reach_through_a_link(case, tmp_path):
    (outside := tmp_path / "outside").write_text("mine")
    link = {"op": "symlink", "path": "door", "target": str(tmp_path)}
    change(case, ["material", "prepare"], [link, {"op": "remove", "path": "door/outside"}])
    assert "leads out of the fixture" in check(case).differences[0]
    assert outside.exists()


def test_the_command_goes_on_after_a_broken_case(case, capsys):
    (case.parent / "broken" / "log_dir").mkdir(parents=True)
    assert run(["fixture", "check", str(case.parent), "--json"]) == 1
    result = json.loads(capsys.readouterr().out)
    assert (result["passed"], result["failed"]) == (1, 1)
    assert [(item["name"], item["passed"]) for item in result["cases"]] == [
        ("broken", False),
        (NAME, True),
    ]
    assert run(["fixture", "check", str(case)]) == 0
    assert (
        capsys.readouterr().out
        == f"passed  {NAME}\n  not checked: fault\n1 case: 1 passed, 0 failed\n"
    )


def test_cases_are_found_at_any_depth_but_not_in_a_log_directory(case, tmp_path, capsys):
    change(shutil.copytree(case, case.parent / "team" / "b"), ["broker", "effect"], "starts")
    (case.parent / "team" / "loop").symlink_to(case.parent)
    (case.parent / "team" / "b" / "log_dir" / "topic" / "log_dir").mkdir(parents=True)
    assert run(["fixture", "check", str(case.parent), "--json"]) == 1
    found = json.loads(capsys.readouterr().out)["cases"]
    assert [(item["name"], item["passed"]) for item in found] == [(NAME, True), ("team/b", False)]
    done = pytest_in(tmp_path, "--cursus-cases", "cases", plugin="inspect_db.pytest_plugin")
    assert "1 failed, 1 passed" in done.stdout
    assert "FAILED cases/team::b" in done.stdout


def test_a_directory_without_cases_does_not_pass(tmp_path, capsys):
    assert run(["fixture", "check", str(tmp_path)]) == 1
    assert "has no case.json" in capsys.readouterr().err


def pytest_in(project, *words, plugin="pytest_cursus"):
    environment = os.environ | {
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTHONPATH": str(ROOT.parent),
    }
    command = [sys.executable, "-m", "pytest", "-p", plugin, *words]
    return subprocess.run(
        command, cwd=project, env=environment, capture_output=True, text=True, check=False
    )


OWN_TEST = f"""
def test_copies_are_fresh(cursus_case):
    first, second = cursus_case("{NAME}"), cursus_case("cases/{NAME}")
    (first.log_dir / "__topic_metadata.json").write_text("[]")
    assert (second.log_dir / "__topic_metadata.json").read_text() != "[]"
    assert second.database.judgement.verdict == "refuses"
"""


def test_pytest_runs_each_case_and_lends_copies(case, tmp_path):
    change(shutil.copytree(case, case.parent / "wrong"), ["queries", 0, "rows", 1, 2], "live")
    (tmp_path / "test_own.py").write_text(OWN_TEST)
    done = pytest_in(tmp_path, "--cursus-cases", "cases")
    assert "collected 3 items" in done.stdout
    assert "1 failed, 2 passed" in done.stdout
    assert "FAILED cases::wrong" in done.stdout
    assert '+ found    ["orders", null, "unknown"]' in done.stdout


def test_the_unused_plugin_imports_nothing_heavy(tmp_path):
    (tmp_path / "test_own.py").write_text(
        "import sys\ndef test_light():\n"
        "    assert 'pytest_cursus' in sys.modules\n"
        "    assert not {'cursus', 'inspect_db', 'numpy', 'apsw', 'click'} & {*sys.modules}\n"
    )
    assert pytest_in(tmp_path).returncode == 0


def test_a_project_keeps_its_own_module_of_our_name(case, tmp_path):
    points = tomllib.loads((ROOT.parent / "pyproject.toml").read_text())["project"]["entry-points"]
    (plugin,) = points["pytest11"].values()
    (tmp_path / "inspect_db.py").write_text("TABLES = 7\n")
    (tmp_path / "test_own.py").write_text(
        "import inspect_db\ndef test_own():\n    assert inspect_db.TABLES == 7\n"
    )
    assert "1 passed" in pytest_in(tmp_path, plugin=plugin).stdout
    done = pytest_in(tmp_path, "--cursus-cases", "cases", plugin=plugin)
    assert "inspect_db.py hides it; rename this file" in done.stderr
