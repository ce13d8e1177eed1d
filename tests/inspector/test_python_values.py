"""What the values of a Python program mean, in ``Database`` and in the SQLAlchemy tables."""

import operator
import warnings
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import numpy as np
import pandas as pd
import pytest
import sqlalchemy as sa
from support import database_help

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db import models
from inspect_db.failure import Failure

ID = UUID(int=7)
KEYS = ["c7", "1.50", "2.0", "3", "3.0", "4.5", str(ID), "(1, 2)", "a\nb", "<b>$x$</b>"]
RECORDS, EVENTS = models.tables["records"], models.tables["events"]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Record n has the key ``KEYS[n]``, and the last one a binary key."""
    folder = tmp_path_factory.mktemp("values")
    with BlockingRuntime.start(str(folder / "logs")) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        keys = [*(key.encode() for key in KEYS), b"\xff"]
        runtime.storage.publish("orders", 0, [Record(key=it, payload=b"x\n1.5") for it in keys])
    inspect_db.build(folder / "logs", folder / "shop.db", payload_bytes=100)
    return str(folder / "shop.db")


def by_models(path, question):
    engine = models.engine(path)
    with engine.connect() as connection, warnings.catch_warnings(record=True) as notes:
        warnings.simplefilter("always")
        rows = [tuple(row) for row in connection.execute(question)]
    engine.dispose()
    return rows, tuple(str(note.message) for note in notes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "offset", "noted"),
    [
        ("c7", 0, False),
        (b"c7", 0, False),
        (np.str_("c7"), 0, False),
        ("b'c7'", 0, True),
        (Decimal("1.50"), 1, False),
        (2.0, 2, False),
        (3, 3, False),
        (np.int64(3), 3, False),
        (3.0, 3, True),
        (4.5, 5, False),
        (Decimal("4.500"), 5, True),
        (ID, 6, False),
        ("a\\nb", 8, True),
        (b"\xff", 10, False),
        ("\udcff", 10, False),
        ({"hex": "ff"}, 10, True),
    ],
)
def test_a_key_is_found_alike_in_all_three_ways(shop, value, offset, noted):
    with inspect_db.open(shop) as database:
        free = database.sql("select record_offset, payload from records where key = :k", k=value)
        named = database.query("records_of_key", key=value)
    assert ([row[0] for row in free.rows], bool(free.notes)) == ([offset], noted)
    assert ([row["record_offset"] for row in named.dicts()], bool(named.notes)) == ([offset], noted)
    for condition in (RECORDS.c.key == value, RECORDS.c.key.in_([value])):
        rows, notes = by_models(shop, sa.select(RECORDS.c.record_offset).where(condition))
        assert (rows, bool(notes)) == ([(offset,)], noted)


NOON = datetime(2026, 9, 7, 10, 30, tzinfo=UTC)


@pytest.mark.slow
@pytest.mark.parametrize("compare", [operator.lt, operator.ge])
@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (NOON, "2026-09-07T10:30"),
        (NOON.astimezone(timezone(timedelta(hours=2))), "2026-09-07T10:30"),
        (pd.Timestamp(NOON), "2026-09-07T10:30"),
        (np.datetime64("2026-09-07T10:30"), "2026-09-07T10:30"),
        ("2026-09-07 12:30 +0200", "2026-09-07T10:30"),
        (date(2026, 9, 8), "2026-09-08"),
    ],
)
def test_the_models_compare_times_as_times(value, stored, compare):
    path = database_help.database_of("small-healthy")
    times = [at for (at,) in database_help.rows(path, "select at from events where at is not null")]
    expected = sum(compare(at, stored) for at in times)
    assert 0 < expected < len(times)
    count = sa.select(sa.func.count()).select_from(EVENTS)
    sign = "<" if compare is operator.lt else ">="
    for condition in (
        compare(EVENTS.c.at, value),
        compare(sa.func.coalesce(EVENTS.c.at, None), value),
        sa.text(f"at {sign} :end").bindparams(end=value),
    ):
        rows, notes = by_models(str(path), count.where(condition))
        assert rows == [(expected,)]
        assert all("no longer on disk" in note for note in notes)


def test_a_datetime_is_one_instant_and_needs_a_zone_in_queries_and_tables():
    with inspect_db.open(database_help.database_of("small-healthy")) as database:
        ((first,),) = database.sql("select min(at) from events").rows
        second = datetime.fromisoformat(f"{first[:19]}Z")
        for name, key in (("timeline", "until"), ("events", "at")):
            assert database.query(name, **{key: f"{first[:19]}Z"}).rows
            assert database.query(name, **{key: second}).rows == []
            with pytest.raises(Failure, match="with its zone"):
                database.query(name, **{key: second.replace(tzinfo=None)})


def test_pandas_gets_the_names_of_the_columns_as_they_were_written(shop):
    names = ["sum(appended_at >= '2026-09-15T23:59:00Z')", "(select count(payload) from records)"]
    engine = models.engine(shop)
    with warnings.catch_warnings(action="ignore"):
        frame = pd.read_sql(f"select {', '.join(names)} from records", engine)
    engine.dispose()
    assert list(frame.columns) == names


def test_a_time_without_a_zone_is_refused_by_the_models_too(shop):
    with pytest.raises((Failure, sa.exc.StatementError), match="needs a time like"):
        by_models(shop, sa.select(EVENTS).where(EVENTS.c.at < datetime(2026, 9, 7)))


@pytest.mark.parametrize(
    ("expression", "result", "noted"),
    [
        ("replace(payload, char(10), :x)", "x\\n1.5", False),
        (":x", "\\n", False),
        ("payload || :x", "x\n1.5\\n", False),
        ("instr(payload, :x)", 2, True),
        ("instr(cast(payload as blob), cast(:x as blob))", 2, True),
        ("payload like '%' || :x || '%'", 1, True),
        ("lower(payload) not like lower('%' || :x || '%')", 0, True),
        ("replace(payload, :x, ' ')", "x 1.5", True),
    ],
)
def test_only_a_sought_text_is_decoded_and_a_note_says_so(shop, expression, result, noted):
    with inspect_db.open(shop) as database:
        answer = database.sql(f"select {expression}, payload from records limit 1", x="\\n")
    assert answer.rows[0][0] == result
    assert any("decoded" in note for note in answer.notes) == noted


@pytest.mark.parametrize("value", [["c7"], {"c7"}, ("c7",), {"a": 1}, pd.Series(["c7"]), iter("c")])
@pytest.mark.parametrize("name", ["records_of_key", "records"])
def test_a_collection_is_refused(shop, name, value):
    with inspect_db.open(shop) as database, pytest.raises(Failure, match="needs one value"):
        database.query(name, key=value)


def test_a_key_that_is_the_printed_form_of_a_collection_is_still_found(shop):
    with inspect_db.open(shop) as database:
        assert database.query("records_of_key", key=(1, 2)).dicts()[0]["record_offset"] == 7


def test_an_answer_is_short_and_keeps_text_as_text(shop):
    with inspect_db.open(shop) as database:
        answer = database.sql(
            'select a.key as "<i>", zeroblob(9000) from records a, records b, records c '
            "where a.key = :k",
            k="b'<b>$x$</b>'",
        )
    assert "121 rows" in repr(answer)
    assert len(repr(answer)) < 600
    page = answer._repr_html_()
    assert "The first 20 of 121 rows" in page
    assert "parameter k was decoded" in page
    assert "<th>&lt;i&gt;</th>" in page
    assert "<td>&lt;b&gt;<span>$</span>x<span>$</span>&lt;/b&gt;</td>" in page
    assert len(page) < 10_000


@pytest.mark.parametrize(
    ("sql", "hint"),
    [
        ("select offset from records", "did you mean record_offset"),
        ("select r.paylod from records r", "did you mean payload"),
        ("select value from records", r"did you mean payload\?"),
        ("select zzz from topics", "topics has topic, "),
    ],
)
def test_a_missing_column_gets_the_nearest_ones(shop, sql, hint):
    with inspect_db.open(shop) as database, pytest.raises(Failure, match=hint):
        database.sql(sql)


@pytest.mark.parametrize(
    ("sql", "hint"),
    [
        ("select ?", "write a named parameter such as :topic instead"),
        ("select :topic", "no value for the parameter 'topic'"),
    ],
)
def test_a_parameter_without_a_value_is_explained(shop, sql, hint):
    with inspect_db.open(shop) as database, pytest.raises(Failure, match=hint):
        database.sql(sql)


def test_the_timeline_refuses_a_name_that_does_not_exist():
    with inspect_db.open(str(database_help.database_of("small-healthy"))) as database:
        assert {row["who"] for row in database.query("timeline", who="batch-1").dicts()} == {
            "batch-1"
        }
        with pytest.raises(Failure, match="no group or transactional id 'mailr'; did you mean"):
            database.query("timeline", who="mailr")
