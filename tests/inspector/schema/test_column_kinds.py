"""One table says what each column holds."""

import re

from inspect_db.schema import empty_database, schema_objects
from inspect_db.schema.columns import NUMBERS, column_kind

ADVICE = (
    "Add each name to one of the lists in _LISTED in inspect_db/schema/columns.py. A name has the "
    "same kind in all tables, so rename a column that holds something else than its namesakes."
)


def test_every_documented_column_has_a_kind():
    missing = [
        f"{item.name}.{column}"
        for item in schema_objects().values()
        for column in item.columns
        if column_kind(column) is None
    ]
    assert not missing, f"no kind for {', '.join(missing)}. {ADVICE}"


def test_a_column_that_is_described_as_a_time_is_a_time():
    wrong = [
        f"{item.name}.{column}"
        for item in schema_objects().values()
        for column, meaning in item.columns.items()
        if (column.endswith("_at") or re.search(r"\bin UTC\b", meaning))
        and column_kind(column) != "time"
    ]
    assert not wrong, f'not listed under "time": {", ".join(wrong)}. {ADVICE}'


def test_no_kind_contradicts_a_declared_type():
    sql = "select name, type from pragma_table_info(?) where type in ('INTEGER', 'TEXT')"
    with empty_database() as connection:
        wrong = {
            f"{item.name}.{column}"
            for item in schema_objects().values()
            if item.type == "table"
            for column, declared in connection.execute(sql, (item.name,))
            if (declared == "INTEGER") != (column_kind(column) in NUMBERS)
        }
    released = {"build.records", "lifecycle_records.content"}
    assert wrong == released, ADVICE


def test_columns_that_are_joined_have_the_same_type():
    """SQLite cannot look up an ``integer`` in the index of an ``any`` column."""
    sql = """
        select t.name, c.name, c.type from sqlite_schema as t, pragma_table_xinfo(t.name) as c
        where t.type = 'table' and c.name glob ?
    """
    with empty_database() as connection:

        def list_columns(declared, *patterns):
            rows = (row for pattern in patterns for row in connection.execute(sql, (pattern,)))
            return {f"{table}.{column}" for table, column, type_ in rows if type_ == declared}

        signed = ("*partition", "producer_epoch", "*coordinator_epoch", "*position", "file_id")
        assert list_columns("ANY", *signed) == {"files.partition"}
        assert not list_columns("INTEGER", "*_offset", "*revision", "*sequence", "epoch_*")
