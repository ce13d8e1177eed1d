"""Every form in which we print a time names one period, in all pages, queries and commands."""

import pytest
from support import browse_help, database_help

import inspect_db
from inspect_db.sql.catalogue import QueryError, parse_time_parameter

DAY = ("00:00:00.000000000", "23:59:59.999999999")
MINUTE = ("08:10:00.000000000", "08:10:59.999999999")
SECOND = ("08:10:05.000000000", "08:10:05.999999999")


@pytest.mark.parametrize(
    ("text", "period"),
    [
        ("2026-09-08", DAY),
        ("8 Sep 2026", DAY),
        ("2026-09-08 08:10", MINUTE),
        ("2026-09-08T10:10+02:00", MINUTE),
        (" 8\xa0Sep\xa02026, 08:10 ", MINUTE),
        ("8 Sep 2026, 08:10:05 UTC", SECOND),
        ("2026-09-08 08:10:05", SECOND),
        ("2026-09-08T08:10:05Z", SECOND),
        ("2026/09/08 08:10:05Z", SECOND),
        ("2026-09-08T081005Z.suspect/", SECOND),
        ("2026-09-08T08:10:05.123456Z", ("08:10:05.123456000", "08:10:05.123456999")),
        ("2026-09-08 08:10:05.123456789Z", ("08:10:05.123456789", "08:10:05.123456789")),
    ],
)
def test_a_time_names_all_of_its_last_unit(text, period):
    ends = [parse_time_parameter("until", text, end=end) for end in (False, True)]
    assert ends == [f"2026-09-08T{clock}Z" for clock in period]


@pytest.mark.parametrize(
    "text", ["", "yesterday", "08:10", "08/09/2026", "2026-02-30", "9999-12-31T23:00-05:00"]
)
def test_anything_else_is_refused(text):
    with pytest.raises(QueryError, match="until needs a time like 2026-09-15"):
        parse_time_parameter("until", text)


@pytest.mark.parametrize("text", ["2026-09-08", "8 Sep 2026"])
def test_since_and_until_on_one_day_give_that_day(text):
    span = {"since": text, "until": text}
    with inspect_db.open(database_help.database_of("small-healthy")) as database:
        sql = "select count(*) from events where at glob '2026-09-08T*'"
        ((expected,),) = database.sql(sql).rows
        assert len(database.query("timeline", limit=10_000, **span).rows) == expected > 0
    site = browse_help.site("small-healthy")
    for page in ("timeline", "topic/orders/records"):
        document = site.get(f"/-/cursus/small-healthy/{page}.json", params=span)
        assert "2026-09-08T23:59:59.999999999Z" in document.text
