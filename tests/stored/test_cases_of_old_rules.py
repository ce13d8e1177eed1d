"""A stored case keeps the rows that earlier rules of SQL gave, and nothing new gets those rules.

The archive beside this file has the case ``old-rules``, which 0.33.0 has stored, and which never
changes. Its topic has three records, and the payload of the second has 70,004 bytes.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.archives import unpack_tar

from inspect_db.cli.program import run
from inspect_db.fixtures.runner import check
from inspect_db.fixtures.update import update_case

pytestmark = pytest.mark.slow

MISSPELT = """select count(*) from records where topic = 'orders' and "offset" >= 2"""


@pytest.fixture
def case(tmp_path):
    unpack_tar(Path(__file__).with_suffix(".tar.xz"), tmp_path)
    return tmp_path / "old-rules"


def read_members(case):
    return json.loads((case / "case.json").read_text())


def set_members(case, **members):
    (case / "case.json").write_text(json.dumps(read_members(case) | members))


def list_indexes(notes):
    return [int(re.match(r"queries\[(\d+)\]", note)[1]) for note in notes]


def test_the_case_passes_unchanged_with_a_note_on_each_such_query(case):
    outcome = check(case)
    assert outcome.differences == ()
    assert list_indexes(outcome.notes) == list(range(16))  # the other five mean the same today
    assert "did you mean record_offset?" in outcome.notes[1]


def test_the_command_and_pytest_show_the_notes(case, capsys):
    for options in ([], ["--json"]):
        assert run(["fixture", "check", str(case), *options]) == 0
        assert "did you mean record_offset?" in capsys.readouterr().out
    words = [sys.executable, "-m", "pytest", "--cursus-cases", ".", "-p", "no:cacheprovider"]
    done = subprocess.run(words, cwd=case.parent, capture_output=True, text=True, check=True)
    assert "did you mean record_offset?" in done.stdout


def test_an_update_keeps_the_old_rows_and_fills_in_new_ones_by_todays_rules(case):
    stored = read_members(case)["queries"]
    set_members(case, queries=[*stored, {"sql": stored[4]["sql"]}])
    assert update_case(case).is_updated
    *old, new = read_members(case)["queries"]
    assert [query["rows"] for query in old] == [query["rows"] for query in stored]
    assert new["rows"] == [[0, 4], [1, 70_004], [2, 4]]


@pytest.mark.parametrize(
    "members",
    [
        {"queries": [{"sql": MISSPELT}]},
        {"queries": [{"sql": MISSPELT, "rows": [[1]]}]},
        {"queries": [{"sql": MISSPELT, "rows": [[3]]}], "format": 2},
    ],
)
def test_a_misspelt_column_gets_no_new_rows_and_fails_in_a_new_case(members, case):
    set_members(case, **members)
    outcome = update_case(case)
    assert not outcome.passed
    assert "did you mean record_offset?" in outcome.differences[0]
    assert read_members(case)["queries"] == members["queries"]


def test_a_new_case_refuses_a_misspelt_column(case, tmp_path, capsys):
    words = ["fixture", "new", str(case), "new", "-o", str(tmp_path), "--keep-sql", MISSPELT]
    assert run(words) == 1
    assert "did you mean record_offset?" in " ".join(capsys.readouterr().err.split())


def test_the_old_rules_combine_with_an_upgrade(case):
    sql = 'select count(*) from segments where topic = "orders" and not deleted'
    set_members(case, queries=[{"sql": sql, "rows": [[1]]}])
    assert check(case).needs_upgrade
    assert update_case(case).is_updated
    assert read_members(case)["queries"][0]["rows"] == [[1]]
