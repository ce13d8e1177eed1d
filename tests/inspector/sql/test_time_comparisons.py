"""A time in SQL compares rightly in every form and place, or the statement is refused."""

import operator
import random
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone

import apsw
import pytest
from support import database_help

from inspect_db.db.database import read_connection
from inspect_db.schema import schema_objects
from inspect_db.schema.columns import column_kind
from inspect_db.sql.catalogue import QueryError, named_queries
from inspect_db.sql.parameters import resolve_and_adapt
from inspect_db.sql.session import execute
from inspect_db.sql.times.comparisons import convert_times

SECOND, MINUTE, DAY = timedelta(seconds=1), timedelta(minutes=1), timedelta(days=1)
MICROSECOND, MILLISECOND = timedelta(microseconds=1), timedelta(milliseconds=1)
EAST, WEST = timezone(timedelta(hours=2)), timezone(-timedelta(hours=9, minutes=30))
TIMES = {
    "a": "2027-01-04T23:59:59.999999999Z",
    "b": "2027-01-05T16:39:52.500000000Z",
    "c": "2027-01-05T16:39:53.000000000Z",
    "d": "2027-01-05T16:39:53.250000000Z",
    "e": "2027-01-05T16:39:54.000000000Z",
    "f": "2027-01-06T00:00:00.000000000Z",
    "n": None,
}
T = "'2027-01-05T16:39:53Z'"


def connect(rows):
    connection = apsw.Connection(":memory:")
    connection.execute(
        f"""
        create table events (type text, at text);
        create index by_time on events (at);
        create view mine (id, t) as select type, e.at from events e;
        create view days as select type, date(at) as day, datetime(at) sqlite_time from events;
        create view late as select type from events where at > '2027-01-05';
        attach ':memory:' as d;
        create table d.deploys (at text, seconds integer, zoned text, exact text);
        insert into d.deploys values
            ('2027-01-05 16:39:53', 1799167193, '2027-01-05 18:39+02:00', '{TIMES["c"]}');
        """
    )
    connection.executemany("insert into events values (?, ?)", rows)
    return connection


@pytest.fixture(scope="module")
def events():
    connection = connect(TIMES.items())
    yield connection
    connection.close()


def run(connection, sql, **values):
    statement, values = resolve_and_adapt(connection, sql, values, entered_as_text=True)
    columns, rows = execute(connection, statement.sql, values)
    return statement.restore_column_names(columns), list(rows), statement.notes


def find(connection, sql, **values):
    if not sql.startswith(("select", "with")):
        sql = f"select type from events as e where {sql}"
    _, rows, notes = run(connection, sql, **values)
    assert notes == ()
    return "".join(sorted(row[0] for row in rows))


#: How to write a time, and the length of the period that the text names.
FORMS = [
    (lambda t: f"{t:%Y-%m-%dT%H:%M:%S.%f}000Z", MICROSECOND),
    (lambda t: t.isoformat(timespec="microseconds"), MICROSECOND),
    (lambda t: t.isoformat(timespec="milliseconds"), MILLISECOND),
    (lambda t: f"{t:%Y-%m-%d %H:%M:%S.%f}000Z", MICROSECOND),
    (lambda t: f"{t:%Y-%m-%dT%H:%M:%SZ}", SECOND),
    (lambda t: f"{t:%Y-%m-%dt%H:%M:%Sz}", SECOND),
    (lambda t: f"{t:%Y-%m-%dT%H:%M:%S}", SECOND),
    (lambda t: f"{t:%Y-%m-%d %H:%M:%S}", SECOND),
    (lambda t: f"{t:%Y/%m/%d %H:%M:%SZ}", SECOND),
    (lambda t: f"{t:%Y-%m-%dT%H%M%SZ}", SECOND),
    (lambda t: f"{t.day} {t:%b %Y, %H:%M:%S}", SECOND),
    (lambda t: t.astimezone(EAST).isoformat(timespec="seconds"), SECOND),
    (lambda t: f"{t.astimezone(WEST):%Y-%m-%d %H:%M:%S%z}", SECOND),
    (lambda t: f"{t:%Y-%m-%d %H:%M} UTC", MINUTE),
    (lambda t: f"{t.day} {t:%b %Y, %H:%M}", MINUTE),
    (lambda t: f"{t:%Y-%m-%d}", DAY),
]
OPERATORS = {
    ">=": (operator.ge, "<="),
    "<": (operator.lt, ">"),
    ">": (operator.gt, "<"),
    "<=": (operator.le, ">="),
    "=": (operator.eq, "="),
    "<>": (operator.ne, "<>"),
}
PLACES = [
    ("select type from events where {}", "at"),
    ("select type from events e where {}", 'e."AT"'),
    ("select type from (select type, at t from events) where {}", "t"),
    ("with w (id, t) as (select * from mine) select id from w where {}", "w.t"),
    ("select type from events group by 1 having {}", "max(at)"),
    ("select id from mine where case when {} then 1 end", "coalesce(t, null)"),
]


def test_every_form_of_a_time_selects_what_datetime_selects():
    rng, midnight = random.Random(174), datetime(2027, 1, 1, tzinfo=UTC)
    units = (DAY, MINUTE, SECOND, MILLISECOND, MICROSECOND)
    times = [
        midnight + sum((rng.randint(-1, 1) * it for it in units), timedelta()) for _ in range(80)
    ]
    connection = connect((str(n), FORMS[0][0](time)) for n, time in enumerate(times))
    for _ in range(600):
        (write, unit), (place, column) = rng.choice(FORMS), rng.choice(PLACES)
        sign, (judge, mirrored) = rng.choice([*OPERATORS.items()])
        time = rng.choice(times)
        value = rng.choice((":t", f"'{write(time)}'"))
        sql = place.format(rng.choice((f"{column} {sign} {value}", f"{value} {mirrored} {column}")))
        if unit > SECOND and sign in {">", "<="}:
            with pytest.raises(QueryError, match="the beginning or the end"):
                run(connection, sql, t=write(time))
            continue
        expected = {
            str(n)
            for n, it in enumerate(times)
            if judge((it - midnight) // unit, (time - midnight) // unit)
        }
        assert {row[0] for row in run(connection, sql, t=write(time))[1]} == expected, (sql, time)
    connection.close()


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        (f"at between {T} and {T}", "cd"),
        (f"at not between '2027-01-05' and {T}", "aef"),
        (f"{T} between at and '2028-01-01T00:00:00Z'", "abcd"),
        (f"at in ({T}, '2027-01-04', '{TIMES['f']}')", "acdf"),
        (f"at not in ({T}) and type < 'f'", "abe"),
        (f"at is {T}", "cd"),
        (f"at is not {T}", "abefn"),
        (f"at is distinct from {T}", "abefn"),
        (f"not at = {T}", "abef"),
        ("at = '2027-01' and at >= 2027 and at < '2027-01-05 17'", "abcde"),
        (f"case at when '2027-01-05 18:39:53.000000000+02:00' then 1 else at < {T} end", "abc"),
        (f"coalesce(at, '2027-01-05 17:00') > {T}", "efn"),
        (f"at >= coalesce(null, {T})", "cdef"),
        (f"max(at, {T}) <= at", "cdef"),
        (f"iif(type = 'f', null, at) >= {T}", "cde"),
        ("(at, type) >= ('2027-01-05 16:39:53.000000000', 'd')", "def"),
        (f"(1, at) >= (1, {T})", "cdef"),
        (f"at = (select max(at) from events where at = {T})", "d"),
        (f"(select max(at) from events where at = {T} and type = e.type) = '2027-01-05'", "cd"),
        ("at >= '2027-01-05' || ' 16:39:53'", "cdef"),
        (f"with p as (select {T} as since) select type from events, p where at >= since", "cdef"),
        (f"with p (t) as (values ({T})) select type from events join p on at >= p.t", "cdef"),
        (f"with p (t) as (select {T}) select type from events, p where t between at and at", "cd"),
        (f"select type from events, (select {T} t) where at > t and t = {T}", "ef"),
        (
            f"with p (t) as (values ({T}), ('2027-01-04 23:59:59')) "
            "select type from events, p where at >= t and at <= t",
            "acd",
        ),
        (f"select type, at as t from events where t >= {T}", "cdef"),
        (f"select type, date(at) as at from events where at >= {T}", "cdef"),
        ("select type from (select type, date(at) as at from events) where at > '2027-01-05'", "f"),
        (f"select * from (select 'x', null t union select * from mine) where t > {T}", "ef"),
        (
            f"select * from (select type, lag(at) over (order by at) p from events) where p = {T}",
            "de",
        ),
        (f"{T} between at and coalesce(at, '9999')", "cd"),
        (f"{T} not between at and at", "abef"),
        ("type = 'a' and '2027-01-04 23:59:59' between at and at or 0", "a"),
        # These were right without a conversion.
        ("date(at) = '2027-01-05'", "bcde"),
        ("strftime('%d.%m.%Y', at) = '05.01.2027' and time(at) >= '16:39'", "bcde"),
        ("date(at) between '2027-01-05' and '2027-01-06'", "bcdef"),
        ("at like '2027-01-05%'", "bcde"),
        ("at glob '2027-01-05T16:39:5[34]*'", "cde"),
        ("substr(at, 1, 13) = '2027-01-05T16' and substr(at, 18, 2) > '52'", "cde"),
        (f"julianday(at) >= julianday({T}) and unixepoch(at) < 1799167194", "cd"),
        ("datetime(at) > '2027-01-05 16:39:53'", "ef"),
        ("datetime(at) > datetime('2027-01-05 16:39:53')", "ef"),
        ("at >= date('2027-01-05 12:00')", "bcdef"),
        (f"at >= strftime('%Y-%m-%dT%H:%M:%f000000Z', {T})", "cdef"),
        ("at >= date('2027-01-06') || 'T00:00:00.000000000Z'", "f"),
        ("at > '' and at > 0 and at <= '9999-12-31' and at < coalesce(null, 'z')", "abcdef"),
        ("coalesce(at, 'never') = 'never'", "n"),
        ("type = '2027-01-05 16:39' or type || 'x' > '2027-01-05 16:39' and type < 'b'", "a"),
        ("substr(at, 0, 17) = '2027-01-05T16:39' and substr(at, 21) >= '25'", "bd"),
        ("cast(substr(at, 1, 4) as integer) + 1 = 2028 and substr(at, -4, 3) = '999'", "a"),
        ("at like '%T16:39:53%' and at not like '%error%'", "cd"),
        # Other shapes than the stored one.
        ("date(at) >= '2027-01-06T00:00:00Z'", "f"),
        (f"at > datetime({T})", "ef"),
        ("at >= datetime('5 Jan 2027, 16:39:54', '-1 second')", "cdef"),
        (f"at <= strftime('%Y-%m-%dT%H:%M:%SZ', {T})", "abcd"),
        (f"datetime({T}) between at and at", "cd"),
        (f"coalesce(at, datetime({T})) > (select min(at) from events)", "bcdefn"),
        ("at > (select datetime(max(at), '-1 hour') from events)", "f"),
        (f"at > strftime('%Y-%m-%dT%H:%M:%f', {T})", "def"),
        (f"datetime(at) = {T}", "cd"),
        ("datetime(at) >= '2027-01-05T16:39:53.1Z'", "ef"),
        ("unixepoch(at) = unixepoch('5 Jan 2027, 16:39:53')", "cd"),
        (f"select type from days where sqlite_time >= {T} and day = '5 Jan 2027'", "cde"),
        (f"select 'x' from d.deploys where at = {T} and exact = {T}", "x"),
        ("select 'x' from deploys where zoned = '2027-01-05 18:39+02:00'", "x"),
        ("select type from events e, deploys x where e.at > x.exact", "def"),
    ],
)
def test_a_time_is_right_in_every_place(events, sql, expected):
    assert find(events, sql) == expected


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        ("at > '2027-01-05'", "for its beginning, or write '2027-01-05T23:59:59Z' for its end"),
        ("at between '2027-01-05 16:00' and '2027-01-05 17:00'", "'2027-01-05T17:00:59Z'"),
        ("at = datetime('now')", "another form"),
        ("select datetime(at) as t from events where at > t", "another form"),
        ("max(at, datetime('now')) = at", "another form"),
        ("at = date('now')", "a shorter one"),
        ("at between date('now') and date('now')", "a shorter one"),
        ("at > strftime('%s', 'now') - 60", "a number"),
        ("at < unixepoch()", "a number"),
        ("at > 1799167193", "is a number"),
        ("at - at > 5", "only its year"),
        ("cast(at as date) = '2027-01-05'", "only its year"),
        ("select max(at) - min(at) from events", "only its year"),
        ("select at - lag(at) over (order by at) from events", "only its year"),
        ("select avg(at) from events", "only its year"),
        ("select date(at) - 7 from events", "only its year"),
        ("select count(*) from events group by cast(at as date)", "only its year"),
        (f"at >= cast({T} as datetime)", "compare it without cast()"),
        ("strftime('%H', at) < '9'", "write '09'"),
        ("time(at) between '16:00' and '16:39'", "a time of day like"),
        ("datetime(at) = type ->> 'sent'", "form is unknown"),
        ("at like '%16:39:53Z'", "no time can match"),
        ("at like '%2027-01-05 16:39%'", "no time can match"),
        ("strftime('%H', at) = 16", "cast(PART as integer)"),
        ("unixepoch(at) > strftime('%s', 'now')", "cast(PART as integer)"),
        (f"unixepoch(at) > {T}", "the other side is not"),
        (f"date(at) >= {T}", "more exact"),
        ("time(at) >= '16:39:53Z'", "a time of day like"),
        (f"at = (select {T} where type = 'c')", "only one exact time"),
        ("at > 'yesterday'", "is not a time like"),
        ("at > '05.01.2027'", "is not a time like"),
        ("at < '2027-02-30'", "is not a time like"),
        ("at like '2027-01-05 16:%'", "no time can match"),
        (f"(type, at) = ('c', {T})", f"such as '{TIMES['c']}'"),
        (f"case at when {T} then 1 end", f"such as '{TIMES['c']}'"),
        (f"printf('%s', at) >= {T}", "unknown in which form"),
        ("at > type ->> '$.created'", "form is unknown"),
        (f"coalesce(null, {T}) between at and at", "two ways"),
        ("select 1 from events e, d.deploys x where e.at < x.at", "another form"),
        ("select 1 from events e where at < (select max(seconds) from deploys)", "a number"),
        (f"select 1 from deploys where zoned > {T}", "does not sort"),
        ("select 1 from mine, days where t > sqlite_time", "another form"),
    ],
)
def test_a_comparison_that_would_be_wrong_is_refused(events, sql, cause):
    with pytest.raises(QueryError) as refusal:
        find(events, sql)
    assert cause in str(refusal.value)


@pytest.mark.parametrize("value", ["x.at", "x.seconds", f"unixepoch({T})"])
def test_the_advice_for_another_form_works(events, value):
    sql = "select type from events e, deploys x where e.at > {}"
    with pytest.raises(QueryError) as refusal:
        find(events, sql.format(value))
    advice = str(refusal.value).partition("; write ")[2].partition(" for each")[0]
    assert find(events, sql.format(advice.replace("VALUE", value))) == "def"


def test_a_parameter_may_be_a_word_that_the_statement_tests_for(events):
    assert find(events, ":t = 'all' or at > :t", t="all") == "abcdefn"
    with pytest.raises(QueryError, match="'today' is not a time"):
        find(events, ":t = 'all' or at > :t", t="today")


def test_columns_keep_their_names_and_indexes_are_used(events):
    names = (f"at>={T}", f"{T} = at", "at in (:t, '2027-01-04') or 1 > :n", T)
    sql = f"select {', '.join(names)} from events where type = 'd'"
    assert run(events, sql, t=T[1:-1], n="2")[:2] == (names, [(1, 1, 1, T[1:-1])])
    for condition in (f"at > {T}", f"at = {T}", f"at is {T}", f"at in ({T}, '2027-01-04')"):
        plan = run(events, f"explain query plan select type from events where {condition}")[1]
        assert "SEARCH events USING INDEX by_time (at>?" in str(plan), condition


def test_a_view_with_an_ambiguous_time_stays_readable_and_says_so(events):
    _, rows, notes = run(events, "select * from late")
    assert sorted(rows) == [(type_,) for type_ in "bcdef"]
    assert ["your view late" in note and "for its end" in note for note in notes] == [True]


def test_a_broken_statement_is_left_to_sqlite(events):
    sql = (
        "with w ( t ) as ( select max ( at ) t from events e ) select case t when - 1 then "
        f"cast ( at as text ) end , * from w , mine where e . at between {T} and :t in ( )"
    )
    rng = random.Random(1)
    for _ in range(400):
        words = [word for word in sql.split() if rng.random() > 0.15]
        with suppress(QueryError):
            convert_times(events, " ".join(words[: rng.randrange(60)]), {"t": "2027-01-05"})


def test_named_queries_pass_unchanged_and_every_column_of_times_is_known():
    with read_connection(str(database_help.database_of("small-healthy"))) as connection:
        for table, described in schema_objects().items():
            assert execute(connection, f"select * from {table}")[0] == tuple(described.columns)
            for column in described.columns:
                sql = f"select 1 from {table} where \"{column}\" glob '????-??-??T*Z' limit 1"
                if column != "payload" and column_kind(column) != "time":
                    assert not connection.execute(sql).fetchall(), (table, column)
        for query in named_queries().values():
            values = {it.name: TIMES["c"] for it in query.parameters if it.kind == "time"}
            assert convert_times(connection, query.sql, values).sql == query.sql, query.name
