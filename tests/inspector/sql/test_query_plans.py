"""No named query reads records unless it says so, and SQLite lists records in their order."""

from contextlib import closing

import pytest
from support import database_help
from support.growing_stores import Store

from cursus.formats.record import Record
from inspect_db.db.database import open_database
from inspect_db.sql import catalogue, session

QUERIES = catalogue.named_queries()


class _Nulls(dict[str, None]):
    def __missing__(self, _: str) -> None:
        return None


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


@pytest.mark.parametrize("view", ["records", "committed_records"])
def test_records_with_different_headers_come_in_the_order_of_their_log(view, tmp_path):
    """The statement behind "Open in SQL" has no `order by`, which would read all payloads."""
    store = Store()
    store.add_topic("orders", 1)
    for number in range(300):
        store.append("orders", 0, Record(event_type=b"type-%d" % (number % 2)))
    sql = f"select record_offset, event_type from {view} where topic = 'orders'"
    with closing(open_database(store.build(tmp_path))) as connection:
        rows = connection.execute(sql).fetchall()
    assert [offset for offset, _ in rows] == [*range(300)]
