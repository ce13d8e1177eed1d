"""SQL and named queries of earlier releases give the answers that these releases gave."""

import itertools
import json
import re
from collections import Counter

import pytest
from click.testing import CliRunner
from support import database_help
from support.stored_databases import (
    DAMAGED,
    FIXTURES,
    OLDER,
    SCHEMAS,
    recorded_json,
    stored_database,
)

from inspect_db.cli.program import cli
from inspect_db.db.database import read_connection
from inspect_db.schema import empty_database, expand, schema_scripts
from inspect_db.sql import catalogue, session
from inspect_db.values import to_sql_difference, to_sql_number

#: docs/upgrading.md gives the reasons for these differences.
OTHER_ROWS = {"group_lives", "space", "producer_gaps"}
OTHER_VALUES = {
    "build": {"built_at", "as_of"},
    "journal_frames": {"updated_at"},
    "transaction_history": {"updated_at"},
    "partitions": {"log_start", "missing_offsets"},
}
OPAQUE = {"canonical", "shape_id", "detail"}


def answer(connection, query, expected):
    """The rows of a query, with the columns and in the form of a recorded answer."""
    found = catalogue.get(query, deprecated_columns=True)
    columns, rows = session.run(connection, found, expected["parameters"])
    assert len(set(columns)) == len(columns)
    places = [columns.index(column) for column in expected["columns"]]
    return json.loads(json.dumps([[row[at] for at in places] for row in rows], default=bytes.hex))


@pytest.mark.parametrize("name", FIXTURES)
def test_the_queries_of_schema_2_give_the_recorded_answers(name):
    queries = recorded_json(2, name)["queries"]
    assert len(queries) == 44
    with read_connection(str(stored_database(2, name))) as connection:
        for query, expected in queries.items():
            found = answer(connection, query, expected)
            if query == "offset_history":
                assert sorted(found, key=repr) == sorted(expected["rows"], key=repr)
            elif query not in {*OTHER_ROWS, "transaction_history"}:
                assert found == expected["rows"], query


@pytest.mark.parametrize(
    "schema",
    [
        pytest.param(it, marks=pytest.mark.slow if 7 < it < SCHEMAS[-1] else ())
        for it in SCHEMAS[1:]
    ],
)
@pytest.mark.parametrize("name", [OLDER, DAMAGED])
def test_the_queries_of_later_schemas_give_the_recorded_answers(schema, name):
    assert len(recorded_json(schema, name)["queries"]) > 30
    with read_connection(str(stored_database(schema, name))) as connection:
        for query, expected in recorded_json(schema, name)["queries"].items():
            found = answer(connection, query, expected)
            if (schema, query) == (4, "unread"):  # it wrongly left out partitions without a commit
                at = expected["columns"].index("committed_offset")
                found = [row for row in found if row[at] is not None]
            assert found == expected["rows"], query


@pytest.mark.parametrize("form", ["--json", "--jsonl", "--csv"])
def test_the_command_prints_the_columns_of_schema_2_for_programs(form):
    done = CliRunner().invoke(cli, ["query", str(stored_database(4, OLDER)), "space", form])
    assert done.exit_code == 0, done.output
    assert {"class", "kind", "files", "bytes"} <= set(re.findall(r"\w+", done.stdout))


@pytest.mark.slow
@pytest.mark.parametrize("name", FIXTURES)
def test_the_tables_and_views_of_schema_2_have_the_stored_rows(name):
    path = stored_database(2, name)
    with read_connection(str(path)) as connection:
        for (table,) in database_help.rows(path, "select distinct tbl_name from sqlite_schema"):
            if re.match("check_q|cm_|kept_|sqlite_", table):
                continue
            names = database_help.rows(path, "select name from pragma_table_info(?)", table)
            differing = OPAQUE | OTHER_VALUES.get(table, set())
            columns = (f"{it} is null" if it in differing else it for (it,) in names)
            sql = f"select {', '.join(columns)} from {table}"
            if table == "consumer_lag":
                sql += " where committed_offset is not null"
            assert Counter(connection.execute(sql)) == Counter(database_help.rows(path, sql)), table


@pytest.mark.parametrize("table", ["producer_runs", "unreachable_runs", "replayed_offsets"])
def test_later_schemas_have_what_only_schema_2_stored(table):
    sql = f"select * from {table}"
    expected = Counter(database_help.rows(stored_database(2, DAMAGED), sql))
    assert expected
    for path in (stored_database(4, DAMAGED), database_help.database_of(DAMAGED)):
        with read_connection(str(path)) as connection:
            assert Counter(connection.execute(sql)) == expected


def test_the_first_tutorial_runs_on_a_new_build():
    path = database_help.database_of(OLDER)
    assert database_help.rows(
        path,
        "select group_name, l.epoch, type, topic, t.lifecycle_epoch as topic_epoch "
        "from lifecycle_epochs as l left join topics as t using (topic) "
        "where topic in ('drafts', 'visits') order by topic",
    ) == [
        ("draft-bot", 1, "group_registration", "drafts", None),
        ("counter", 1, "group_registration", "visits", 2),
    ]
    last = database_help.rows(path, "select max(timestamp) from offset_revisions")
    assert last == [("2026-09-07T10:55:13.243942Z",)]
    with read_connection(str(path)) as connection:
        for query in ("lag", "commits_beyond_log_end", "committed_offsets", "persistence_unit"):
            expected = recorded_json(2, OLDER)["queries"][query]
            assert answer(connection, query, expected) == expected["rows"]


@pytest.mark.parametrize(
    ("query", "given", "parameter", "column"),
    [
        ("offset_history", {"group": "mailer"}, "partition", "partition"),
        ("transaction_history", {}, "id", "transactional_id"),
    ],
)
def test_a_parameter_of_schema_2_selects_rows(query, given, parameter, column):
    def values(given):
        columns, rows = session.run(connection, catalogue.get(query), given)
        return Counter(row[columns.index(column)] for row in rows)

    with read_connection(str(database_help.database_of(DAMAGED))) as connection:
        every = values(given)
        for value, count in every.items():
            assert values(given | {parameter: str(value)}) == {value: count}
    assert len(every) > 1


def test_macros_are_exact_for_all_unsigned_numbers():
    edges = (0, 1, 10**10 - 1, 10**10, 2**63 - 1, 2**63, 2**63 + 1, 10**19 - 1, 10**19, 2**64 - 1)
    with empty_database() as connection:
        for a, b in itertools.product(edges, (-1, *edges)):
            found = connection.execute(
                expand("select @minus(?1, ?2)"), (to_sql_number(a), to_sql_number(b))
            )
            assert found.get == to_sql_difference(a, b), (a, b)
        for a in edges:
            found = connection.execute(expand("select @json_number(?1, n)"), (f'{{"n": {a}}}',))
            assert found.get == to_sql_number(a)


def test_no_sql_uses_what_sqlite_added_after_3_37():
    later = r"->|\b(right|full)( outer)? join|distinct from|\b(unixepoch|format|concat|unhex)\("
    queries = (
        *catalogue.named_queries().values(),
        *catalogue.deprecated_queries().values(),
    )
    for name, sql in (*schema_scripts(), *((query.name, query.sql) for query in queries)):
        assert not re.search(later, re.sub("--.*", "", sql)), name
