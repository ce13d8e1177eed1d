"""A database of schema 10 to 12 opens without a copy, and an older one says why it gets none."""

import sqlite3
import tempfile
from contextlib import closing
from urllib.parse import quote

import pytest
from support.browse_help import Site
from support.stored_databases import content, stored_database, unpack_release

import inspect_db
from inspect_db import models
from inspect_db.db.database import read_connection
from inspect_db.failure import Failure

SKIPPED = "select possibly_skipped from offset_losses where group_name = 'truncated'"


@pytest.fixture
def old(tmp_path):
    (tmp_path / "old.db").write_bytes(content(10, "old-offsets"))
    return tmp_path / "old.db"


@pytest.fixture
def no_room(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "absent"))


def test_python_and_the_pages_get_the_new_column_without_a_copy(old, no_room):
    with inspect_db.open(old) as database:
        answer = database.sql(SKIPPED)
    assert answer.rows == [(45,)]
    assert "may have skipped records" in answer.notes[0]
    engine = models.engine(old)
    with engine.connect() as connection:
        for sql in (SKIPPED, SKIPPED.replace("from ", "from main.")):
            assert connection.exec_driver_sql(sql).all() == [(45,)]
    engine.dispose()
    site = Site({"a": old})
    assert "may have skipped records" in site.page("/-/cursus/a/groups")
    first = site.json("/a/offset_losses.json?_size=2")
    assert first["columns"][-1] == "possibly_skipped"
    assert first["primary_keys"][:2] == ["group_name", "topic"]
    assert old.read_bytes() == content(10, "old-offsets")


def test_a_statement_can_name_the_main_schema(old, no_room):
    sql = SKIPPED.replace("offset_losses", 'MAIN."offset_losses"')
    with inspect_db.open(old) as database:
        assert database.sql(sql).rows == [(45,)]
        alias = "select main.offset_losses from (select 7 as offset_losses) as main"
        assert database.sql(alias).rows == [(7,)]
    assert Site({"a": old}).json(f"/a.json?_shape=arrayfirst&sql={quote(sql)}") == [45]


def test_the_views_have_the_rows_of_a_converted_copy():
    path = str(stored_database(10, "old-offsets"))
    with read_connection(path) as in_place, read_connection(path, in_place=False) as copy:
        for sql in ("select * from offset_losses", "select * from _group_totals"):
            assert list(in_place.execute(sql)) == list(copy.execute(sql))


def test_the_new_columns_need_no_further_permission(old):
    denied = {table: {"allow": False} for table in ("offset_losses", "committed_offsets")}
    site = Site({"a": old}, metadata={"databases": {"a": {"allow_sql": False, "tables": denied}}})
    paths = ("-/cursus/a/groups", "a/offset_losses", "a/query-offset_losses", "a/_skipping_losses")
    assert [site.get(f"/{path}").status_code for path in paths] == [200, 403, 403, 404]


@pytest.mark.parametrize("schema", [9, 10])
def test_added_columns_stay(schema, old):
    old.write_bytes(content(schema, "offset-goes-backwards"))
    with closing(sqlite3.connect(old)) as connection:
        for table in ("topics", "offset_losses"):
            connection.execute(f"alter table {table} add column [my \"team] text default '007'")
    with inspect_db.open(old) as database:
        for table in ("topics", "offset_losses"):
            assert database.sql(f"select * from {table}").dicts()[0]['my "team'] == "007"


def test_two_databases_can_be_compared(old):
    with inspect_db.open(old, attached={"b": old}) as database:
        sql = "select * from main.offset_losses except select * from b.offset_losses"
        assert database.sql(sql).rows == []


def test_a_missing_copy_is_named_as_the_cause(old, no_room):
    with pytest.raises(Failure, match=r"temporary copy.*TMPDIR"):
        inspect_db.open(old, attached={"b": old})
    old.write_bytes(content(9, "offset-goes-backwards"))
    site = Site({"a": old})
    for path in ("/-/cursus/a", "/-/cursus/a/groups.json", "/a/query-offset_losses"):
        assert "TMPDIR" in site.get(path).text


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["topic", "consumer-report", "orphan-report"])
def test_partial_evidence_still_refuses_the_new_column(kind):
    path = unpack_release("0.9.0") / f"{kind}.db"
    with inspect_db.open(path) as database, pytest.raises(Failure, match="does not include"):
        database.sql(SKIPPED)


@pytest.mark.parametrize(
    "select",
    [
        "select * from b.records",
        'select records.* from "B".[records] where records.position >= 0',
        "select r.* from b.records r join main.records using (file_id, position)",
        "select * from b.records where b.records.appended_at is null",
        "select * from (select all * from b.records)",
    ],
)
def test_schema_11_has_all_columns_when_it_is_attached(select, old, no_room):
    old.write_bytes(content(11, "offset-goes-backwards"))
    with closing(sqlite3.connect(old)) as connection:
        stored = connection.execute("select *, null, 'unchecked' from records").fetchall()
    with inspect_db.open(old, attached={"b": old}) as database:
        rows = database.sql(f"select * from main.records intersect {select}").rows
    assert stored
    assert {*rows} == {*stored}
    assert old.read_bytes() == content(11, "offset-goes-backwards")


def test_schema_12_needs_no_copy_when_it_is_attached(old, no_room):
    old.write_bytes(content(12, "damaged-older-offsets"))
    with closing(sqlite3.connect(old)) as connection:
        stored = connection.execute("select * from records").fetchall()
    with inspect_db.open(old, attached={"b": old}) as database:
        for schema in ("main", "b"):
            assert {*database.sql(f"select * from {schema}.records").rows} == {*stored}
    assert old.read_bytes() == content(12, "damaged-older-offsets")


def test_schema_11_says_why_it_has_no_times(old, no_room):
    old.write_bytes(content(11, "offset-goes-backwards"))
    with inspect_db.open(old, attached={"backup": old}) as database:
        database.query("backup_offsets", backup=old)  # attaches it again
        for answer in (
            database.query("written_between"),
            database.sql("select * from backup.appends"),
            database.sql("select 1 from committed_records where checksum_state = 'changed'"),
        ):
            assert answer.rows == []
            assert "has no times and no checksum states" in " ".join(answer.notes)
        count = "(select count(*) from backup.records)"
        assert list(database.sql(f"select {count}").columns) == [count]
        for sql in (
            "select main.records.topic from records",
            "select backup.records.topic, records.* from backup.records",
        ):
            assert database.sql(sql).columns[0] == "topic"
        with pytest.raises(Failure, match="readonly"):
            database.sql("create temp table t (a)")
    assert Site({"a": old}).json("/a/records.json")["columns"][-1] == "checksum_state"


def test_a_users_table_with_the_new_name_stays(old):
    old.write_bytes(content(11, "offset-goes-backwards"))
    with closing(sqlite3.connect(old)) as connection:
        connection.execute("create table Appends as select 7 as mine")
    with inspect_db.open(old) as database:
        assert database.sql("select * from appends").rows == [(7,)]
