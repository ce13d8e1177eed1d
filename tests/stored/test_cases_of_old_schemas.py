"""A case that reads what has been deleted fails, and an update mends it with its rows kept.

The archive beside this file has three cases, which never change. 0.33.0 has stored ``names`` (the
deleted queries, views and columns) and ``statements`` (SQL that is hard to upgrade). 0.9.0 has
stored ``fewer-columns``.
"""

import json
import shutil
from pathlib import Path

import apsw
import pytest
from support.archives import unpack_tar

import inspect_db
from inspect_db import fixtures
from inspect_db.cli.program import run
from inspect_db.failure import Failure
from inspect_db.fixtures.old_queries.old_schema import (
    list_old_columns,
    read_deleted,
    restore_names,
    restore_schema,
)
from inspect_db.fixtures.old_queries.upgrade import upgrade_entry
from inspect_db.fixtures.queries import run_entry
from inspect_db.fixtures.runner import build_case_database, check
from inspect_db.fixtures.update import update_case
from inspect_db.schema import schema_objects
from inspect_db.sql.catalogue import named_queries

pytestmark = pytest.mark.slow

#: ``consumer_groups`` in 0.33.0. Its columns 7 to 9 are deleted.
MAIL = ["mail", "live", 0, "letters", 1, 1, 2, 2, 1, 1, None]
ONE_GROUP = "select * from consumer_groups where group_name = 'mail'"


@pytest.fixture(scope="module")
def cases(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cases")
    unpack_tar(Path(__file__).with_suffix(".tar.xz"), folder)
    return folder


@pytest.fixture(scope="module")
def log_dir(cases):
    (cases / ".copy").mkdir()
    return fixtures.materialise(fixtures.load(cases / "statements"), cases / ".copy")


@pytest.fixture(scope="module")
def database(cases, log_dir):
    with build_case_database(fixtures.load(cases / "statements"), log_dir) as opened:
        yield opened


def read_queries(folder):
    return json.loads((folder / "case.json").read_text())["queries"]


def copy_with_queries(cases, tmp_path, *queries):
    folder = shutil.copytree(cases / "statements", tmp_path / "case")
    case = json.loads((folder / "case.json").read_text()) | {"queries": queries}
    (folder / "case.json").write_text(json.dumps(case, indent=1))
    return folder


def holds(database, entry):
    return run_entry(database, entry).has_rows(entry["rows"])


@pytest.mark.parametrize("name", ["names", "statements", "fewer-columns"])
def test_an_update_keeps_every_value_that_it_does_not_list(name, cases, tmp_path):
    folder = shutil.copytree(cases / name, tmp_path / name)
    before = read_queries(folder)
    outcome = update_case(folder)
    assert (outcome.is_updated, outcome.not_checked) == (True, ())
    assert [it for it in outcome.differences if not it.endswith("; --update upgrades it")] == []
    for index, (old, new) in enumerate(zip(before, read_queries(folder), strict=True)):
        dropped = sum(f" from queries[{index}], which had" in it for it in outcome.changes)
        for old_row, new_row in zip(old["rows"], new["rows"], strict=True):
            assert len(new_row) == len(new["columns"]) == len(old_row) - dropped
            old_values = iter(old_row)
            assert all(value in old_values for value in new_row), (old_row, new_row)


def test_a_failure_names_the_cause_and_the_command_that_mends_it(cases, tmp_path, capsys):
    lag = {"query": "lag", "parameters": {"group": "mail"}, "columns": ["lag"], "rows": [[1]]}
    floor = {"sql": "select max(floor) from consumer_groups", "rows": [[2]]}
    folder = copy_with_queries(cases, tmp_path, {"sql": ONE_GROUP, "rows": [MAIL]}, lag, floor)
    assert run(["fixture", "check", str(folder)]) == 1
    said = capsys.readouterr().out
    assert "has values of deleted columns: floor, committed_partitions, recovered;" in said
    assert 'query "lag" is a deleted query;' in said
    assert "reads what has been deleted: consumer_groups.floor;" in said
    assert run(said.partition("run: inspect-db ")[2].splitlines()[0].split()) == 0
    said = capsys.readouterr().out
    assert "dropped the deleted column floor from queries[0], which had 2\n" in said
    assert "wrote queries[1] out as SQL" in said
    group, lag, floor = read_queries(folder)
    assert list(lag) == ["sql", "parameters", "columns", "rows"]
    assert (group["sql"], group["rows"]) == (ONE_GROUP, [MAIL[:7] + MAIL[10:]])
    assert (lag["rows"], floor["rows"]) == ([[1]], [[2]])
    assert run(["fixture", "check", str(folder)]) == 0


def test_an_upgrade_replaces_no_value_that_differs(cases, tmp_path):
    wrong = ["mail", "deleted", *MAIL[2:]]
    other = {"sql": "select 1", "rows": [[2]]}
    folder = copy_with_queries(cases, tmp_path, {"sql": ONE_GROUP, "rows": [wrong]}, other)
    assert '- expected ["mail", "deleted"' in "\n".join(check(folder).differences)
    outcome = update_case(folder)
    assert (outcome.passed, len(outcome.differences)) == (False, 2)
    assert "update the case again" in outcome.refusal
    assert [it["rows"] for it in read_queries(folder)] == [[wrong[:7] + wrong[10:]], [[2]]]
    assert 'changed queries[0].rows[0][1] from "deleted" to "live"' in update_case(folder).changes


def test_a_false_value_survives_an_upgrade_unless_its_column_is_deleted(cases, database):
    """Two columns of a join can have one name and the same values, and only one is deleted."""
    sql = "select * from segments join partitions using (topic, partition)"
    (entry,) = (
        it for it in read_queries(cases / "statements") if it.get("sql", "").startswith(sql)
    )
    names = list_old_columns("table", "segments") + list_old_columns("table", "partitions")[2:]
    hidden = []
    for index, name in enumerate(names):
        if name in {"missing_offsets", "first_offset", "log_end", "damaged"}:
            rows = [[*row[:index], "false", *row[index + 1 :]] for row in entry["rows"]]
            if holds(database, upgrade_entry(database, entry | {"rows": rows}).entry):
                hidden.append(name)
    assert hidden == ["damaged"]


@pytest.mark.parametrize(
    ("entry", "rows", "passes"),
    [
        ({"sql": ONE_GROUP}, [MAIL[:7] + MAIL[10:]], True),  # written by hand today
        ({"sql": ONE_GROUP}, [MAIL[:2]], True),
        ({"sql": ONE_GROUP}, [["mail", "deleted"]], False),
        ({"sql": ONE_GROUP}, [[*MAIL, 7]], False),
        ({"sql": ONE_GROUP}, [[]], False),
        ({"sql": ONE_GROUP}, [], False),
        ({"sql": f"select group_name, state from ({ONE_GROUP})"}, [["mail"]], False),
        ({"sql": ONE_GROUP, "columns": ["state", "group_name"]}, [["live", "mail"]], True),
        ({"sql": ONE_GROUP, "columns": ["state", "group_name"]}, [["live"]], False),
        ({"sql": "select 1 as a, 2 as a", "columns": ["a", "a"]}, [[1, 2]], True),
        ({"sql": "select 1 as a, 2 as a", "columns": ["a", "a"]}, [[1, 1]], False),
        ({"query": "consumer_groups", "parameters": {"group": "mail"}}, [MAIL[:2]], True),
    ],
)
def test_rows_without_deleted_values_need_no_upgrade(entry, rows, passes, database):
    upgrade = upgrade_entry(database, entry | {"rows": rows})
    assert (upgrade.is_required, upgrade.entry["rows"]) == (False, rows)
    assert holds(database, upgrade.entry) is passes


@pytest.mark.parametrize("source", [{"sql": ONE_GROUP}, {"query": "consumer_groups"}])
def test_a_misspelt_column_is_not_taken_for_a_deleted_one(source, database):
    with pytest.raises(Failure, match='no column "stat"'):
        upgrade_entry(database, source | {"columns": ["topic", "stat"], "rows": [["a", "b"]]})


def test_columns_that_are_not_compared_are_named(cases, tmp_path):
    folder = copy_with_queries(
        cases,
        tmp_path,
        {"sql": "select * from (select 1 as a, 2 as b)", "rows": [[1]]},
        {"sql": "select 1 as a, 2 as c", "columns": ["a"], "rows": [[1]]},
        {"sql": "select * from (select 1 as a, 2 as d)", "columns": ["a"], "rows": [[1]]},
    )
    outcome = check(folder)
    assert outcome.passed
    assert outcome.not_checked == (
        "further columns of queries[0] (b)",
        "further columns of queries[1] (c)",
    )


def test_whatever_a_case_may_read_exists_or_has_a_definition(database):
    """If this fails, add what you have deleted or renamed to ``deleted.sql``."""
    listed = (Path(fixtures.__file__).parent / "old_queries/column_order.txt").read_text()
    subjects = [
        line.partition(":")[0].split() for line in listed.splitlines() if line[:1].isalpha()
    ]
    deleted = read_deleted()
    tables = [name for kind, name in subjects if kind == "table"] + list(deleted.views)
    assert len(tables) >= 82
    for sql in [*(f"select * from {name}" for name in tables), *deleted.queries.values()]:
        for restored in (restore_schema(sql, 14), restore_names(sql)):
            database.sql(restored, group=None, topic=None, partition=None)
    known = {*named_queries(), *schema_objects(), *deleted.queries}
    assert [name for kind, name in subjects if kind == "query" and name not in known] == []


def test_an_upgraded_entry_survives_later_changes(database, log_dir, tmp_path, monkeypatch):
    sql = (
        "select cut_position, live_records from partitions where topic = 'payroll' and not damaged"
    )
    written_out = upgrade_entry(database, {"sql": sql, "rows": [[None, 1]]}).entry
    positional = {"sql": "select g.*, 7 from consumer_groups as g where group_name = 'mail'"}
    path = shutil.copy(log_dir.with_name("case.db"), tmp_path)
    Path(path).chmod(0o600)
    later = apsw.Connection(path)
    later.execute("alter table partitions rename column cut_position to cut_at")
    later.execute("alter table consumer_groups add column added integer default 5")
    later.close()
    monkeypatch.setitem(read_deleted().columns["partitions"], "cut_position", "cut_at")
    with inspect_db.open(path) as changed:
        again = upgrade_entry(changed, written_out)
        assert (again.is_required, again.entry["rows"]) == (True, [[None, 1]])
        assert holds(changed, again.entry)
        named = upgrade_entry(changed, positional | {"rows": [[*MAIL, 7]]}).entry
        assert (named["columns"][-2:], holds(changed, named)) == (["doubt", "7"], True)
