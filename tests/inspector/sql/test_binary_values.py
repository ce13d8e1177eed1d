"""A search for text also finds the keys and payloads that are stored as BLOBs."""

import sqlite3
from contextlib import closing
from functools import cache

import pytest
import sqlalchemy as sa
from support import database_help as help_
from support.browse_help import Site
from support.timed_stores import TimedStore

import inspect_db
from cursus.formats.record import Record
from inspect_db import models

#: The keys and payloads of the offsets 0 to 4.
RECORDS = [
    (b"user-1", b'{"name": "Anna"}'),
    (b"\x00\x00user-2", b"\x00\x00\x00\x00\x07\x08Anna\x00end"),  # like Avro
    (b"user-\xff", b"\xe9Anna"),  # Latin-1
    (b"other", b'\x00Bob \\u0000 "0\n'),
    (b"empty", b""),
]
OFFSETS = "select group_concat(record_offset, '' order by record_offset) from records where {}"


@cache
def stored():
    """The log directory, and a database with all its payloads."""
    store = TimedStore(help_.temporary_folder("cursus-binary-") / "logs")
    with store.running() as storage:
        storage.create_topic("users", {"partitions": 1})
        storage.publish("users", 0, [Record(key=key, payload=body) for key, body in RECORDS])
    inspect_db.build(store.log_dir, path := store.log_dir.with_name("a.db"), payload_bytes=100)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("create view letters as select payload as body from records")
    return store.log_dir, path


@pytest.fixture(scope="module")
def database():
    log_dir, path = stored()
    with inspect_db.open(path, evidence=log_dir) as opened:
        yield opened


@pytest.mark.parametrize(
    ("condition", "offsets"),
    [
        ("payload like '%anna%'", "012"),
        ("payload not like :pattern", "34"),
        ("records.\"payload\" glob '*Anna?end'", "1"),
        ("payload like '%Annaend'", None),
        ("payload like '%Bob \\u0000 \"0' || char(10)", "3"),
        ("like('%Anna%', payload)", "012"),
        ("key like '%user-%'", "012"),
        ("key like 'user-_' and payload like '%Anna'", "2"),
        ("lower(cast(payload as text)) glob '*anna*'", "012"),
        ("substr(payload, 2) || key like '%Anna%user%'", "012"),
        ("hex(payload) like '00%'", "13"),
        ("key = 'user-1' and payload ->> 'name' like 'Anna'", "0"),
        ("key in (select k from (select key k, payload p from records) where p like '%b%')", "3"),
        ("payload(file_id, position) like '%Anna%'", "012"),
        ("cast(payload(file_id, position) as text) like '%Anna%'", "012"),
        ("""payload(file_id, position) = '{"name": "Anna"}'""", "0"),
        ("payload(file_id, position) in ('', x'e9416e6e61')", "24"),
        ("payload(file_id, position) not in (select '')", "0123"),
        ("payload = payload(file_id, position)", "01234"),
    ],
)
def test_a_comparison_with_text_sees_all_bytes(database, condition, offsets):
    answer = database.sql(OFFSETS.format(condition), pattern="%Anna%")
    assert (answer.rows, answer.notes) == ([(offsets,)], ())


def test_a_view_can_rename_the_column(database):
    assert database.sql("select count(*) from letters where body like '%Anna%'").rows == [(3,)]


def test_a_column_keeps_its_name(database):
    answer = database.sql("select sum(payload like '%Anna%') from records")
    assert answer.dicts() == [{"sum(payload like '%Anna%')": 3}]


def test_sqlalchemy_and_the_filter_of_a_table_find_them_too():
    records, engine = models.tables["records"], models.engine(stored()[1])
    query = sa.select(records.c.record_offset).where(records.c.payload.like("%Anna%"))
    with engine.connect() as connection:
        assert connection.scalars(query).all() == [0, 1, 2]
    engine.dispose()
    page = Site({"a": stored()[1]}).get("/a/records.json", params={"payload__contains": "Anna"})
    assert len(page.json()["rows"]) == 3
