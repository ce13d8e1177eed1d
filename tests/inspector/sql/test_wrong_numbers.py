"""A statement that could give a wrong number gives the right one, or fails, in every front end."""

import re
import shutil
import sqlite3
import warnings
from contextlib import closing
from functools import cache
from typing import NamedTuple

import pandas as pd
import pytest
import sqlalchemy as sa
from click.testing import CliRunner
from support import database_help as help_
from support.browse_help import Site
from support.timed_stores import TimedStore

import inspect_db
from cursus.formats.record import Record
from inspect_db import models
from inspect_db.cli.program import cli
from inspect_db.db.database import read_connection
from inspect_db.failure import Failure
from inspect_db.sql.statement import prepare_statement

ADDITIONS = """
create table deploys (topic, payload);
insert into deploys values ('pay', 'v1');
create view everything as select * from committed_records;
create view amounts (topic, cents) as select topic, payload ->> 'cents' from everything -- why
;
create view paid as select key from records where topic = "pay";
create view late as
    select key like 'p' from records where appended_at >= '2026-09-08T08:00:01Z';
create view later as select * from late;
create index own on deploys (topic) where payload <> "v0";
"""


@cache
def log_dir():
    """``pay`` has payloads of 15 bytes. ``docs`` has one of 9, of 70,006 and of 1,100,006."""
    store = TimedStore(help_.temporary_folder("cursus-numbers-") / "logs")
    with store.running() as storage:
        for topic in ("pay", "docs", "edited"):
            storage.create_topic(topic, {"partitions": 1})
        for store.second, cents in enumerate((4200, 4201, 4202)):
            storage.publish("pay", 0, [Record(key=b"p", payload=b'{"cents": %d}' % cents)])
        texts = (b"x" * size + b"needle" for size in (3, 70_000, 1_100_000))
        storage.publish("docs", 0, [Record(key=b"%d" % len(it), payload=it) for it in texts])
        storage.publish("edited", 0, [Record(payload=b'{"cents": 1}')])
    (log,) = store.log_dir.glob("edited/*.log")
    log.write_bytes(log.read_bytes().replace(b'"cents": 1', b'"cents": 9'))
    return store.log_dir


@cache
def database(payload_bytes):
    path = log_dir().with_name(f"{payload_bytes}.db")
    inspect_db.build(log_dir(), path, payload_bytes=payload_bytes)
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(ADDITIONS)
    return path


@cache
def site(payload_bytes, *, with_files=False):
    return Site({"a": database(payload_bytes)}, {"a": log_dir()} if with_files else None)


class Outcome(NamedTuple):
    """The first value of the result as text, or else the error."""

    text: str
    notes: tuple = ()


def run_cli(*words, stdin=None):
    done = CliRunner().invoke(cli, list(map(str, words)), input=stdin, standalone_mode=False)
    if done.exception:
        return Outcome(str(done.exception))
    if error := re.search("(?m)^error: (.*)", done.stderr):
        return Outcome(error[1])
    notes = tuple(re.findall("(?m)^note: (.*)", done.stderr))
    return Outcome(done.stdout.splitlines()[2].split()[0], notes)


def command(size, sql, with_files=False):
    return run_cli("query", database(size), "--sql", sql, *["--evidence", log_dir()] * with_files)


def shell(size, sql, with_files=False):
    return run_cli("shell", database(size), *["--evidence", log_dir()] * with_files, stdin=sql)


def python(size, sql, with_files=False):
    with inspect_db.open(database(size), evidence=log_dir() if with_files else None) as opened:
        try:
            answer = opened.sql(sql)
        except Failure as error:
            return Outcome(str(error))
    return Outcome(str(answer.rows[0][0]), answer.notes)


def browser(size, sql, with_files=False):
    document = site(size, with_files=with_files).get("/a.json", params={"sql": sql}).json()
    if not document["ok"]:
        return Outcome(document["error"])
    return Outcome(str(document["rows"][0][0]), tuple(document["notes"]))


def pandas(size, sql, read=pd.read_sql):
    engine = models.engine(database(size))
    try:
        with warnings.catch_warnings(record=True, action="always") as warned:
            frame = read(sql, engine)
    except Failure as error:
        return Outcome(str(error))
    finally:
        engine.dispose()
    warned = [it for it in warned if it.category is models.NoteWarning]
    assert {it.filename for it in warned} <= {__file__}
    return Outcome(str(frame.iloc[0, 0]), tuple(str(it.message) for it in warned))


PAY = "from committed_records where topic = 'pay'"
DOCS = "from records where topic = 'docs'"
ABSENT = (
    "the statement reads the column payload, but the database lacks the content of a payload of 15 "
    "bytes in the topic pay. Build it again with --payload-bytes 1048576, or add --evidence *"
)
CUT = "*lacks the end of a payload of 70,006 bytes in the topic docs. Build it again *"
TOO_LONG = "* of 1,100,006 bytes in the topic docs. A build stores at most *--evidence LOG_DIR*"
#: The ``--payload-bytes`` of the database, a statement, and its result. A star is any text.
EXAMPLES = [
    (0, f"select count(*) {PAY} and payload like '%4201%'", ABSENT),
    (0, f"select count(*) from (select * {PAY}) where PAYLOAD like '%4201%'", ABSENT),
    (0, f'with t as (select * {PAY}) select count(t."payload") from t', ABSENT),
    (0, "select count(main.records.payload) from main.records where topic = 'pay'", ABSENT),
    (0, "select sum(cents) from amounts where topic = 'pay'", ABSENT),
    (0, "select count(payload) from everything e where e.topic = 'pay'", ABSENT),
    (0, f"select * {PAY}", "pay"),
    (0, "select * from everything where topic = 'pay'", "pay"),
    (0, "select count(*) from amounts where topic = 'pay'", "3"),
    (0, f"select key as payload {PAY} order by payload", "p"),
    (0, "select d.payload from deploys d join records using (topic)", "v1"),
    (0, "select d.payload, r.* from deploys d join records r using (topic)", "v1"),
    (0, "with records as (select 7 as payload) select payload from records", "7"),
    (
        0,
        "select count(*) from (with records as (select 1) select * from records), records "
        "not indexed where topic = 'pay' and payload like '%4201%'",
        ABSENT,
    ),
    (100, f"select sum(payload ->> 'cents') {PAY}", "12603"),
    (100, "select sum(cents) from amounts where topic like 'p%'", "12603"),
    (100, f"with t as (select * {PAY} or 0) select count(*) from t where payload > ''", "3"),
    (100, f"select count(*) {DOCS} and payload like '%needle' and key = '9'", "1"),
    (100, f"select count(*) {DOCS} and payload like '%needle'", CUT),
    (100, "select count(payload) from committed_records where topic = 'docs'", "*content of*"),
    (1 << 20, f"select count(*) {DOCS} and payload like '%needle'", TOO_LONG),
    (
        0,
        'select count(*) from records where "offset" >= 8',
        'no such column: "offset"; did you mean record_offset? '
        "A string needs single quotes: 'offset'",
    ),
    (0, 'select count(*) from records where topic = "pay"', "*single quotes: 'pay'"),
    (0, 'select count("key") from paid', "3"),
    (0, 'select count("keys") from paid', 'no such column: "keys"; did you mean key? *'),
    (0, f"select count(*) {PAY} and appended_at >= '2026-09-08T08:00:01Z'", "2"),
    (0, f"select count(*) {PAY} and appended_at = '2026-09-08T08:00:01Z'", "1"),
    (0, """select sum("key like 'p'") from later""", "2"),
    (0, "select hex(sha256) from files", "sha256 is text of hexadecimal digits*"),
    (100, "select payload ->> 'cents' from records where topic = 'edited'", "9"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "sql", "expected"), EXAMPLES)
def test_every_front_end_gives_the_right_number_or_the_cause(size, sql, expected):
    outcome = command(size, sql)
    assert re.fullmatch(".*".join(map(re.escape, expected.split("*"))), outcome.text)
    if "'edited'" in sql:
        assert ["records are corrupt" in note for note in outcome.notes] == [True]
    for front_end in (shell, python, pandas, browser):
        assert front_end(size, sql) == outcome, front_end.__name__


@pytest.mark.slow
@pytest.mark.parametrize("front_end", [command, shell, python, browser])
def test_the_log_directory_supplies_what_the_database_lacks(front_end):
    for size, sql, expected in [
        (0, "select sum(cents) from amounts where topic = 'pay'", "12603"),
        (100, f"select count(*) {DOCS} and payload like '%needle'", "3"),
        (0, f"select max(length(payload(file_id, position))) {DOCS}", "1100006"),
        (0, f"select max(length(payload(file_id, position, 5))) {DOCS}", "5"),
        (0, f"select max(length(record_json(file_id, position) ->> 'payload')) {DOCS}", "1100006"),
        (0, f"select min(length(record_hex(file_id, position)) = 2 * length - 8) {DOCS}", "1"),
    ]:
        assert front_end(size, sql, with_files=True).text == expected


@pytest.mark.slow
def test_a_query_on_a_log_directory_has_payloads_of_any_size():
    sql = f"select count(*) {DOCS} and payload like '%needle'"
    assert run_cli("query", log_dir(), "--sql", sql) == Outcome("3")


def test_pandas_gets_the_note_on_an_unknown_name_only_without_rows():
    note = "the database has no topic 'pai'; did you mean 'pay'?"
    assert pandas(0, "select count(*) from topics where topic = 'pai'") == Outcome("0", (note,))
    assert pandas(0, "select count(*) from topics where topic in ('pai', 'pay')") == Outcome("1")


def test_a_join_on_payloads_can_get_an_index_although_another_topic_has_cut_ones():
    sql = "select 1 from records a join records b using (payload, topic) where topic = :t"
    with read_connection(str(database(1 << 20))) as connection:
        for topic, is_unchanged in (("pay", True), ("docs", False)):
            prepared = prepare_statement(connection, sql, {"t": topic}, entered_as_text=True)
            assert (prepared.adapted.sql == sql) == is_unchanged


def test_a_repeated_statement_warns_each_time():
    engine = models.engine(database(0))
    with engine.connect() as connection:
        for _ in range(2):
            with pytest.warns(models.NoteWarning, match="records are corrupt"):
                connection.exec_driver_sql("select count(*) from records").all()
    engine.dispose()


def test_a_list_of_all_columns_is_like_a_star():
    records = models.tables["records"]
    whole = sa.select(records).where(records.c.topic == "pay")
    assert pandas(0, whole) == Outcome("pay")
    assert pandas(0, sa.select(whole.subquery())).text == "pay"
    for table in ("records", "committed_records", "everything"):
        assert pandas(0, table, pd.read_sql_table).text in {"docs", "edited", "pay"}
    assert "lacks the content" in pandas(0, whole.where(records.c.payload.like("%1%"))).text


@pytest.mark.slow
def test_the_page_of_a_table_fails_only_if_it_selects_by_missing_payloads():
    for page in ("records", "committed_records?_nocol=key", "everything", "records?_facet=topic"):
        assert "pay" in site(0).page(f"/a/{page}")
    for asked in ("payload__contains=4201", "_where=payload+like+'{%25'", "_facet=payload"):
        path = f"/a/committed_records.json?topic=pay&{asked}"
        assert "lacks the content of a payload" in site(0).get(path).json()["error"]
        for able in (site(100), site(0, with_files=True)):
            assert len(able.json(path)["rows"]) == (1 if "contains" in asked else 3)
    error = site(0).get("/a/records.json?record_ofset__gte=8").json()["error"]
    assert "did you mean record_offset" in error


@pytest.mark.slow
def test_a_user_who_may_not_read_the_files_gets_the_stored_payloads():
    rules = {"evidence": str(log_dir())}
    entry = {"plugins": {"cursus-storage": rules}, "tables": {"topics": {"allow": False}}}
    closed = Site({"a": database(100)}, metadata={"databases": {"a": entry}})
    assert len(closed.json("/a/records.json?topic=pay&payload__contains=42")["rows"]) == 3
    assert closed.get("/a/records.json?topic=docs&payload__contains=needle").status_code == 400


@pytest.mark.slow
def test_a_query_in_the_metadata_of_datasette_is_no_table_page():
    entry = {"queries": {"mine": f"select count(payload) {PAY}"}}
    own = Site({"a": database(0)}, metadata={"databases": {"a": entry}})
    assert "lacks the content of a payload" in own.get("/a/mine.json").json()["error"]


def test_attached_files_follow_the_same_rules(tmp_path):
    with closing(sqlite3.connect(tmp_path / "own.db")) as own:
        own.executescript(
            "create table records (payload); insert into records values ('a'), ('b');"
            'create view v as select payload from records where payload = "a"'
        )
    attached = {"Old": shutil.copy(database(0), tmp_path), "own": tmp_path / "own.db"}
    with inspect_db.open(database(100), evidence=log_dir(), attached=attached) as opened:
        assert opened.sql("select payload from v").rows == [("a",)]
        assert opened.sql("select count(payload) from own.records").rows == [(2,)]
        assert opened.sql("select count(*) from old.paid").rows == [(3,)]
        for sql in ("select sum(cents) from old.amounts", "select max(payload) from old.records"):
            with pytest.raises(Failure, match=r"(?i)the database old lacks .* 1048576\.$"):
                opened.sql(f"{sql} where topic = 'pay'")


def test_the_journal_and_the_records_of_groups_follow_the_same_rules(tmp_path):
    logs, sql = help_.log_dir("small-healthy"), "select payload from staged_records"
    inspect_db.build(logs, tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as opened:
        with pytest.raises(Failure, match="lacks the content of a payload"):
            opened.sql(sql)
        with pytest.raises(Failure, match="Use the view records, with the topic __consumer_off"):
            opened.sql("select count(*) from consumer_records where payload like '%mailer%'")
        with pytest.raises(Failure, match="cannot read the transaction journal"):
            opened.sql("select payload(file_id, position) from staged_records")
    with inspect_db.open(tmp_path / "a.db", evidence=logs) as opened:
        assert opened.sql(sql).rows[0] == ("green red oak slate",)
