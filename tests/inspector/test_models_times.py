"""In the SQLAlchemy tables, a time works with SQLite's functions as well as with a column."""

import warnings
from datetime import UTC, datetime, timedelta, timezone

import pytest
import sqlalchemy as sa
from sqlalchemy import func
from support import database_help

from inspect_db import models
from inspect_db.sql.catalogue import QueryError

AT = models.tables["events"].c.at
MOMENT = datetime(2026, 9, 7, 10, 30, tzinfo=UTC)
LABELLED = sa.select(func.datetime(AT).label("moment")).subquery()
CONDITIONS = {
    "datetime": lambda it: func.datetime(AT) >= it,
    "reversed": lambda it: sa.literal(it) <= func.datetime(AT),
    "between": lambda it: func.datetime(AT).between(it, it + timedelta(days=999)),
    "modifier": lambda it: func.datetime(AT, "+1 hour") >= it + timedelta(hours=1),
    "coalesce": lambda it: func.coalesce(func.datetime(AT), "") >= it,
    "label": lambda it: LABELLED.c.moment >= it,
    "format": lambda it: func.strftime("%Y-%m-%d %H:%M:%S", AT) >= it,
    "format with T": lambda it: func.strftime("%Y-%m-%dT%H:%M:%SZ", AT, "+0 hours") >= it,
    "replace": lambda it: func.replace(AT, "T", " ") >= it,
    "julianday": lambda it: func.julianday(AT) >= func.julianday(it),
    "difference": lambda it: func.julianday(AT) - func.julianday(it) >= 0,
    "both sides": lambda it: func.datetime(AT) >= func.datetime(it),
    "seconds": lambda it: func.strftime("%s", AT) >= func.strftime("%s", it),
    "text": lambda it: sa.text("(select datetime(at) >= :t)").bindparams(t=it),
}


@pytest.fixture(scope="module")
def connection():
    engine = models.engine(str(database_help.database_of("small-healthy")))
    with engine.connect() as found:
        yield found
    engine.dispose()


@pytest.mark.parametrize("name", CONDITIONS)
def test_a_time_selects_the_same_events_in_every_form(connection, name):
    times = [datetime.fromisoformat(it) for it in connection.scalars(sa.select(AT)) if it]
    exact = min(it for it in times if it >= MOMENT).replace(microsecond=0)
    expected = sum(it >= exact for it in times)
    assert 0 < expected < len(times)
    count = sa.select(func.count()).select_from(LABELLED if name == "label" else AT.table)
    for value in (
        exact,
        exact.replace(tzinfo=None),
        exact.astimezone(timezone(timedelta(hours=2))),
    ):
        with warnings.catch_warnings(action="error"):
            warnings.filterwarnings("ignore", ".*no longer on disk")
            assert connection.scalar(count.where(CONDITIONS[name](value))) == expected, value


def test_a_time_without_a_zone_comes_back_and_can_be_printed(connection):
    naive = MOMENT.replace(tzinfo=None)
    assert connection.scalar(sa.select(sa.literal(naive))) == naive
    printed = func.julianday(naive).compile(connection, compile_kwargs={"literal_binds": True})
    assert str(printed) == "julianday('2026-09-07 10:30:00.000000')"


def test_a_time_without_a_zone_beside_an_unknown_form_is_refused(connection):
    with pytest.raises(QueryError, match=r"without a zone.*give it a zone"):
        connection.scalar(sa.select(func.printf("%s", AT) > MOMENT.replace(tzinfo=None)))


def test_a_literal_is_converted_or_refused_in_a_statement_without_parameters(connection):
    sql = "select count(*) from (select min(at) as t from events) where t >= {}"
    second = connection.scalar(sa.select(func.min(AT)))[:19]
    assert connection.scalar(sa.text(sql.format(f"'{second}Z'"))) == 1
    with pytest.raises(QueryError, match="another form"):
        connection.scalar(sa.text(sql.format("datetime('now', 'start of day') || '+02:00'")))
