"""Queries and tables gain columns only at their end, because stored cases compare by position."""

import json
from pathlib import Path

import pytest
from record_interface import read
from support.fixture_cases import ROOT

from inspect_db import fixtures
from inspect_db.fixtures.runner import build_case_database, check_fixture
from inspect_db.sql import catalogue

HERE = Path(__file__).parent
#: The two releases before these did not compare queries.
RECORDS = {path.parent.name: read(path) for path in sorted(HERE.glob("*.*/interface.txt"))}
CASE = fixtures.load(ROOT / "written-by-0.4.0")
VALUES = {"group": "readers", "topic": "parcels"}


def test_released_columns_come_first_and_in_their_order(tmp_path):
    with build_case_database(CASE, fixtures.materialise(CASE, tmp_path)) as database:
        kinds = {"database": str(tmp_path / "case.db"), "time": "2026-01-01T00:00:00Z"}
        now = {}
        for subject in {it for record in RECORDS.values() for it in record}:
            kind, name = subject.split(" ", 1)
            if kind == "relation":
                now[subject] = database.sql(f'select * from "{name}" limit 0').columns
            elif kind == "query":
                needed = [it for it in catalogue.get(name).parameters if it.required]
                given = {it.name: kinds.get(it.kind) or VALUES.get(it.name, "1") for it in needed}
                now[subject] = database.query(name, **given).columns
    assert len(now) > 90
    moved = []
    for release, record in RECORDS.items():
        for subject in now.keys() & record.keys():
            # A record also has parameters, and the deprecated columns that follow in JSON.
            old = tuple(word for word in record[subject] if word in now[subject])
            if now[subject][: len(old)] != old:
                moved.append((release, subject))
    assert moved == []


#: What 0.4.1 gives for this case.
#: ``committed_records`` had 14 columns in schema 11.
JOIN = "select r.*, n.* from (select 7, 8) as n left join committed_records as r on false"
#: ``lifecycle_epochs`` had 14 columns in schema 12, and ``snapshot_runs`` had 6.
NO_ROW = "from (select 7) as n left join lifecycle_epochs as e on false"
EPOCHS = f"select e.*, n.* {NO_ROW}"
BOTH = f"select e.*, r.*, n.* {NO_ROW} left join committed_records as r on false"
NESTED = f"select * from (select e.*, s.*, n.* {NO_ROW} left join snapshot_runs as s on false)"
HISTORY = ["pay", 0, 1, "aborted", "2026-12-26T12:50:08.110113608Z", 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "rows", "holds"),
    [
        ({"query": "transaction_history"}, [HISTORY], True),
        ({"query": "transaction_history"}, [[*HISTORY[:6], 9]], False),
        ({"query": "transaction_history"}, [[*HISTORY, 7]], False),
        ({"query": "transaction_history"}, [HISTORY, HISTORY], False),
        ({"query": "transaction_history"}, [[]], False),
        ({"query": "transaction_history"}, [], False),
        (
            {"query": "transaction_history", "columns": ["transactional_id", "state"]},
            [["pay"]],
            False,
        ),
        ({"sql": JOIN}, [[*[None] * 14, 7, 8]], True),
        ({"sql": JOIN}, [[*[None] * 14, 7, 9]], False),
        ({"sql": EPOCHS}, [[*[None] * 14, 7]], True),
        ({"sql": EPOCHS}, [[*[None] * 14, 8]], False),
        ({"sql": EPOCHS}, [[*[None] * 16, 7]], True),
        ({"sql": EPOCHS}, [[*[None] * 15, 1, 7]], False),
        *(({"sql": BOTH}, [[*[None] * width, 7]], True) for width in (28, 30, 32)),
        ({"sql": NESTED}, [[*[None] * 20, 7]], True),
        ({"sql": f"select e.backup, n.* {NO_ROW}"}, [[7]], False),
        ({"sql": "select *\nFROM (select 'pay', 'new')"}, [["pay"]], True),
        (
            {"sql": "select transactional_id, state from (select * from transactions)"},
            [["pay"]],
            False,
        ),
    ],
)
def test_a_case_is_compared_in_the_columns_that_it_was_written_for(query, rows, holds):
    case = json.loads(json.dumps(CASE.case)) | {"queries": [query | {"rows": rows}]}
    outcome = check_fixture(fixtures.Fixture(CASE.name, CASE.folder, case, CASE.as_of))
    assert outcome.passed is holds
    if holds and "query" in query:
        assert "further columns of queries[0] (initialisation, outcome" in outcome.not_checked[0]
