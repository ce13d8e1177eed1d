"""Rows that a case expects from its database, and how a case begins as a draft.

``queries`` in case.json:

Each entry has ``sql``, or ``query`` (the name of a named query) with its
``parameters`` and the ``columns`` that count, and ``rows``, compared as a set.
"""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support import database_help, fixture_cases, question_help

from inspect_db import fixtures, judging, queries_catalogue
from inspect_db.database import open_database

ASKED = [name for name, fixture in database_help.FIXTURES.items() if "queries" in fixture.case]


def answer(connection: Any, item: dict[str, Any]) -> list[list[Any]]:
    """The rows that the database gives. Fails for a member that nobody knows."""
    assert item.keys() <= {"sql", "query", "parameters", "columns", "rows"}
    if "sql" in item:
        return [list(row) for row in connection.execute(item["sql"])]
    query = queries_catalogue.get(item["query"])
    names, rows = queries_catalogue.run(connection, query, item.get("parameters", {}))
    places = [names.index(column) for column in item["columns"]]
    return [[row[place] for place in places] for row in rows]


@pytest.mark.parametrize("name", ASKED)
def test_the_database_gives_the_rows_that_the_case_expects(name: str) -> None:
    with closing(open_database(str(question_help.database(name)))) as connection:
        for item in database_help.FIXTURES[name].case["queries"]:
            found = question_help.unordered(answer(connection, item))
            assert found == question_help.unordered(item["rows"]), item


@pytest.mark.parametrize("name", list(database_help.FIXTURES))
def test_no_case_is_a_draft(name: str) -> None:
    assert "DRAFT" not in json.dumps(database_help.FIXTURES[name].case)


def test_a_draft_has_one_entry_for_many_findings_of_a_file(tmp_path: Path) -> None:
    """Four records name another topic. The draft holds on the directory that it was made of."""
    name = "case-colliding-topics"
    log_dir, as_of = str(database_help.log_dir(name)), database_help.FIXTURES[name].as_of
    with judging.examined(log_dir, as_of=as_of) as (evidence, plan):
        drafted = fixtures.load(fixtures.draft("drafted", tmp_path, plan, evidence))
    entries = drafted.case["inspector"]["findings"]
    (entry,) = [item for item in entries if item["code"] == "record_identity_mismatch"]
    assert entry["count"] == 4
    result = fixture_cases.judge(drafted, fixtures.materialise(drafted, tmp_path / "copy"))
    assert fixture_cases.compare_findings(result) == []
    entry["count"] = 3
    assert len(fixture_cases.compare_findings(result)) == 1
