"""Parameters, SQL files and case.json mean what the person who typed them meant."""

import json

import apsw
import pytest
from click.testing import CliRunner
from support import database_help

from inspect_db import fixtures
from inspect_db.cli.program import cli
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.parameters import adapt_statement
from inspect_db.sql.session import execute

SMALL = "small-healthy"
SAVED = [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-8", "\r")]


def inspect(command, *words, stdin=None):
    words = [command, str(database_help.database_of(SMALL)), *words]
    return CliRunner().invoke(cli, words, input=stdin, standalone_mode=False)


def execute_typed(connection, sql, given):
    statement = adapt_statement(sql, given)
    columns, rows = execute(connection, statement.sql, given)
    return statement.restore_column_names(columns), rows


@pytest.fixture
def table():
    connection = apsw.Connection(":memory:")
    connection.execute(
        "create table t (id text, key any, alias any, n any) strict; insert into t values "
        "('a', '007', '007', 7), ('b', '7', '7', 10), ('c', '1.10', '1.10', 2048), "
        "('d', 'x:p', 'x', '09223372036854775809')"
    )
    yield connection
    connection.close()


@pytest.mark.parametrize(
    ("condition", "value", "ids"),
    [
        ("n / 1024 > :p", "1", "cd"),
        ("n / 1024 > :p", "1.50", "cd"),
        (":p < n", "1e3", "cd"),
        ("n > @p", "-1", "abcd"),
        ("n=:p", "7", "a"),
        ("n = :p", "007", "a"),
        (":p = n", "10", "b"),
        ("n != :p", "7", "bcd"),
        ("n = :p + 3", "7", "b"),
        ("n in (10, :p)", "7", "ab"),
        ("n between 1 and :p", "10.0", "ab"),
        ("n > coalesce(:p, 0)", "7", "bcd"),
        ("n = :p", "9223372036854775809", "d"),
        ("n < :p", "9223372036854775809", "abc"),
        ("key = :p", "007", "a"),
        ("key = :p", "7", "b"),
        (':p = t."key"', "7", "b"),
        ("key is not :p", "7", "acd"),
        ("key >= :p", "7", "bd"),
        ("key not between :p and :p", "7", "acd"),
        ("key in (:p, 'x')", "7", "b"),
        ("alias = :p", "7", "b"),
        ("lower(key) = :p", "1.10", "c"),
        ("key like :p || '%'", "00", "a"),
        ("instr(key, :p)", "07", "a"),
        ("key = :p or n = :p", "7", "ab"),
        ("key = 'x:p' /* :q */ or n = :p -- it's :r", "7", "ad"),
        ("key = :p", "7' or '1", ""),
    ],
)
def test_a_parameter_is_a_number_among_numbers_and_text_among_names(table, condition, value, ids):
    _, rows = execute_typed(table, f"select id from t where {condition}", {"p": value})
    assert "".join(row[0] for row in rows) == ids


@pytest.mark.parametrize("sql", ["select :p as", "select coalesce(:p,", "then :p end", ":p)"])
def test_an_unfinished_statement_is_left_to_sqlite(table, sql):
    with pytest.raises(QueryError):
        execute_typed(table, sql, {"p": "1"})


def test_columns_keep_the_names_that_were_typed(table):
    columns, rows = execute_typed(table, "select n=:p, :p, n > :p from t limit :p", {"p": "1"})
    assert (columns, list(rows)) == (("n=:p", ":p", "n > :p"), [(0, 1, 1)])


def test_the_command_compares_numbers_and_names_a_missing_parameter():
    sql = "select count(*) as n from files where type = 'file' and size/1024 > :n"
    files = [path for path in database_help.log_dir(SMALL).rglob("*") if path.is_file()]
    large = sum(path.stat().st_size >= 2048 for path in files)
    assert large
    assert json.loads(inspect("query", "--sql", sql, "-p", "n=1", "--json").stdout) == [
        {"n": large}
    ]
    assert "needs -p n=" in str(inspect("query", "--sql", sql, "-p", "m=1").exception)


@pytest.mark.parametrize(("encoding", "line_end"), SAVED)
def test_a_file_of_sql_gives_the_same_answers_however_it_was_saved(encoding, line_end):
    text = (
        ".wide\n\n-- it's a report;\n  .wide\nselect 'é;' as a; select 2 as b; -- two;\n"
        "/* one;\n more */\nselect 3\n as c;\n\nexit\nselect 4;"
    )
    done = inspect("shell", stdin=text.replace("\n", line_end).encode(encoding))
    assert done.return_value == 0, done.stderr
    assert [word for word in done.stdout.split() if word.strip("-")] == [
        "a",
        "é;",
        "b",
        "2",
        "c",
        "3",
    ]


def test_sql_that_cannot_be_read_names_the_cause():
    done = inspect("shell", stdin="select 1;\nselect 'é';".encode("cp1252"))
    assert "line 2: the text is not UTF-8" in str(done.exception)
    for encoding in ("utf-16", "utf-16-le", "utf-16-be"):
        done = inspect("shell", stdin="select 1;\n".encode(encoding))
        assert (done.stdout, "save it as UTF-8" in str(done.exception)) == ("", True)
    assert "no-break space" in inspect("shell", stdin="select\u00a01;").stderr
    assert "quotation mark" in inspect("shell", stdin="select \u2018a\u2019;").stderr


@pytest.mark.parametrize(("encoding", "line_end"), [*SAVED, ("utf-16", "\r\n")])
def test_a_case_is_the_same_however_it_was_saved(encoding, line_end, tmp_path):
    text = '{\n"as_of": "0001-01-02",\n"title": "é"\n}\n'
    (tmp_path / "case.json").write_text(text, encoding, newline=line_end)
    fixture = fixtures.load(tmp_path)
    assert (fixture.as_of, fixture.case["title"]) == (86_400 * 10**9, "é")


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "the file is empty"),
        (b"[]", "one JSON object"),
        (b"{}", '"as_of" must be a time'),
        (b'{"as_of": "1/2/2026"}', "'1/2/2026' is not a time like"),
        (b'{"a": 1,}', "trailing comma"),
        (b"{\n// why\n}", "line 2, column 1"),
        (b"{'a': 1}", "double quotes"),
        (b'{"a": "\xe9"}', "UTF-8"),
        (b'{"as_of": "2026-01-01", "material": {"prepare": [{"op": "mkdir"}]}}', "'path' is miss"),
    ],
)
def test_a_mistake_in_a_case_is_named(data, cause, tmp_path):
    (tmp_path / "case.json").write_bytes(data)
    with pytest.raises(fixtures.FixtureError, match=cause):
        fixtures.materialise(fixtures.load(tmp_path), tmp_path / "copy")
