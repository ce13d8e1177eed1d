"""SQL that SQLite reads in another way than its author: double quotes, CR and guessed tables."""

import re

import pytest
from click.testing import CliRunner
from support import database_help as help_
from support.browse_help import Site

import inspect_db
from inspect_db.cli.program import cli
from inspect_db.failure import Failure

WITH_CR = "-- it's a title\rselect hex('--\rb') as a -- one\r, 41 + 1 as b"


@pytest.fixture(scope="module")
def path():
    target = help_.temporary_folder("cursus-misread-") / "a.db"
    inspect_db.build(help_.log_dir("written-by-0.2.0"), target)
    return str(target)


@pytest.fixture(scope="module")
def database(path):
    with inspect_db.open(path) as opened:
        yield opened


@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ("""select 1 from findings where 'x' = "zzz" and "severity" = 'error'""", "zzz"),
        ('select 1 from committed_offsets where "group" = 1', "group"),
        ('select "topic" from records group by "ccc"', "ccc"),
        ('select "partition" from (select "topic" from partitions)', "partition"),
        ('with t as (select topic "x y" from topics) select "x y", "x z" from t', "x z"),
        ('select 1 from records where key like "a`%"', "a`%"),
        ('explain query plan select 1 from records where key = "a"', "a"),
        ('-- a title\nvalues ("hello")', "hello"),
    ],
)
def test_a_name_in_double_quotes_is_never_a_string(sql, name, database):
    with pytest.raises(Failure, match=f'^no such column: "{name}"'):
        database.sql(sql)


def test_columns_in_double_quotes_keep_their_names(database):
    answer = database.sql(
        """select '"a"' as "n", "rowid"+0 from "files" order by "n", 2 limit 1 -- "b" """
    )
    assert (answer.columns, answer.rows) == (("n", '"rowid"+0'), [('"a"', 1)])


@pytest.mark.slow
def test_a_bare_cr_ends_a_comment_and_stays_in_a_literal(path, database):
    assert database.sql(WITH_CR).rows == [("2D2D0D62", 42)]
    site = Site({"a": path})
    assert site.get("/a.json", params={"sql": WITH_CR}).json()["rows"] == [["2D2D0D62", 42]]
    assert site.get("/a/files.json", params={"_where": "1 -- a\rand 0"}).json()["rows"] == []
    done = CliRunner().invoke(cli, ["shell", path], input=f"-- a\r.wide\r{WITH_CR};\r.wide\r")
    assert (done.exit_code, done.stdout.split()[-2:]) == (0, ["2D2D0D62", "42"])


@pytest.mark.parametrize(
    ("sql", "hint"),
    [
        ("select * from orphans", "did you mean .*orphan_directories"),
        ("select * from recrods", "did you mean records"),
        (".tables", "inspect-db shell"),
        ("create table t (a)", "--attach"),
        ("create temp view v as select 1", "--attach"),
        ("attach ':memory:' as x", "--attach"),
    ],
)
def test_an_error_says_what_to_write(sql, hint, database):
    with pytest.raises(Failure, match=hint):
        database.sql(sql)


@pytest.mark.parametrize("parameter", ["group=biling", "group_name=biling", "topic=ordrs"])
def test_a_table_that_is_filtered_by_an_unknown_name_says_so(path, parameter):
    def ask(*more):
        return CliRunner().invoke(cli, ["query", str(path), "offset_revisions", "-p", *more])

    done = ask(parameter)
    assert done.exit_code == 0
    assert re.search("note: the database has no (group 'biling'|topic 'ordrs')", done.stderr)
    assert "has no" not in ask("topic=__consumer_offsets").stderr
