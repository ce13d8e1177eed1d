"""SQL that SQLite reads in another way than its author: double quotes, CR and guessed tables."""

import html
import re

import pytest
from click.testing import CliRunner
from support import database_help as help_
from support.browse_help import Site

import inspect_db
from inspect_db import models
from inspect_db.cli.program import cli
from inspect_db.failure import Failure

#: A star marks each word that is meant as a column, but is none.
STATEMENTS = """
select count(*) from records where *"offset" >= 8 and *"zzz" is not null and "key" = "key1"
select 1 from findings where *"severty" = 'error' or 'x' = *"zzz" or 8 < *"yyy"
select 1 from committed_offsets where *"group" = "billing"
select 1 from committed_offsets where "billing" = *"group"
select *"aaa", "topic", sum(*"bbb"), *"offset" as o from records group by *"ccc" order by 1, *"ddd"
select ifnull(key, *"paylod"), cast(*"x" as text), 1 + *"y", *"z" ->> "a" from records limit 0
select 1 from topics t join consumer_groups g on g.group_name = *"group" and t.topic = "orders"
select 1 from topics where topic in (select *"aaa" from partitions where log_end > *"bbb")
select *"partition" from (select "topic" from partitions)
with t as (select topic "x y" from topics) select "x y", *"x z" from t where *"aaa" in ("a")
select 1 from records where *"aaa" not like "x" and *"bbb" between :n and 9 or not *"ccc"
select case *"aaa" when "x" then "committed" else "none" end from committed_offsets
select 1 from records where topic = "orders" or topic = "topics" or "orders" = records.topic
select 1 from records where topic in ("a", "offset") or topic like "x%" or key is not "k"
select json_extract('{}', "$.a"), instr(payload, "offset"), topic || "x", "all" as a from records
select strftime("%Y", "now"), date(built_at, "start of day"), ifnull(log_dir, "none") from build
select 1 from records where (topic, key) in (("a", "b")) or topic between "a" and "b"
select 1 from records where topic = lower("Orders") or lower(topic) = "orders" or :n = "all"
select count(*) as "n", '"a"', "rowid" from "files" order by "n" -- "b"
select printf("id %d", 1), iif(1, "yes", "no"), topic = "a""b" from topics
select "hello"
select 1 from records where payload->>'status' = "paid" or payload->>0 = "a" or key || '-' = "b"
"""
WRONG = 'select count(*) from records where "offset" >= 8'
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


@pytest.mark.parametrize("marked", STATEMENTS.strip().splitlines())
def test_only_what_was_meant_as_a_column_gets_a_note(marked, database):
    notes = " ".join(database.sql(marked.replace('*"', '"'), n=1).notes)
    assert re.findall('no column "(.+?)"', notes) == re.findall(r'\*"(.+?)"', marked)


@pytest.mark.slow
def test_every_front_end_names_the_column(path, caplog):
    site, engine = Site({"a": path}), models.engine(path)
    with engine.connect() as connection:
        connection.exec_driver_sql(WRONG)
    engine.dispose()
    for text in (
        caplog.text,
        CliRunner().invoke(cli, ["query", path, "--sql", WRONG]).stderr,
        CliRunner().invoke(cli, ["shell", path], input=WRONG).stderr,
        html.unescape(site.get("/a", params={"sql": WRONG}, follow_redirects=True).text),
        site.get("/a/records.json", params={"_where": '"offset" >= 8'}).json()["notes"][0],
        site.get("/a/records.csv?record_ofset__gte=8").headers["cursus-note"],
    ):
        assert "can be wrong; did you mean record_offset" in text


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


def test_a_table_by_name_says_why_its_payloads_are_empty(database):
    assert "payloads are null" in " ".join(database.query("records").notes)
    assert not database.query("topics").notes


@pytest.mark.parametrize("parameter", ["group=biling", "group_name=biling", "topic=ordrs"])
def test_a_table_that_is_filtered_by_an_unknown_name_says_so(path, parameter):
    def ask(*more):
        return CliRunner().invoke(cli, ["query", str(path), "offset_revisions", "-p", *more])

    done = ask(parameter)
    assert done.exit_code == 0
    assert re.search("note: the database has no (group 'biling'|topic 'ordrs')", done.stderr)
    assert "has no" not in ask("topic=__consumer_offsets").stderr
