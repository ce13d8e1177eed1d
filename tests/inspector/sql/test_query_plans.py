"""No named query reads records unless it says so, and none about one partition reads the others."""

from __future__ import annotations

from contextlib import closing

import pytest
from support import database_help

from inspect_db.db.database import open_database
from inspect_db.sql import catalogue, session

QUERIES = catalogue.named_queries()


class _Nulls(dict[str, None]):
    def __missing__(self, _: str) -> None:
        return None


def plan(sql: str) -> list[str]:
    """What SQLite says that it does. Parameters without a value are null."""
    with closing(open_database(str(database_help.database_of("shop-healthy")))) as connection:
        return [str(row[3]) for row in connection.execute(f"explain query plan {sql}", _Nulls())]


def list_opened_tables(sql: str) -> set[str]:
    """Tables of the database that the program of a statement opens."""
    with closing(open_database(str(database_help.database_of("shop-healthy")))) as connection:
        if "backup." in sql:
            session.attach(connection, "backup", str(database_help.database_of("shop-healthy")))
        roots = {
            int(str(root)): str(table)
            for root, table in connection.execute("select rootpage, tbl_name from sqlite_schema")
        }
        program = connection.execute(f"explain {sql}", _Nulls()).fetchall()
        return {roots[int(row[3])] for row in program if row[1] == "OpenRead" and row[3] in roots}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(QUERIES))
def test_only_queries_that_need_records_read_them(name: str) -> None:
    query = QUERIES[name]
    assert bool(
        {"_record_rows", "_record_runs", "staged_records"} & {*list_opened_tables(query.sql)}
    ) == bool(query.needs)


@pytest.mark.parametrize(
    "condition", ["topic = 'orders' and partition = 3", "topic = 'orders'", "file_id = 7"]
)
def test_a_question_about_one_partition_reads_no_other(condition: str) -> None:
    steps = plan(f"select count(*) from records where {condition}")
    assert any(step.startswith("SEARCH s ") for step in steps), steps
    assert "SEARCH r USING PRIMARY KEY (file_id=?)" in steps
