"""A page that shows only the beginning of a list says so."""

import shutil
import sqlite3
from contextlib import closing

import pytest
from support.browse_help import Site
from support.database_help import database_of

from inspect_db.pages.storage import topics

LONG_LISTS = """
create temp table numbers as
with recursive n (n) as (select 1 union all select n + 1 from n where n < 120) select n from n;
insert into historical_offsets (group_name, topic, partition, committed_offset)
select 'old-' || n, 'orders', 0, 1 from numbers
union all select 'mailer', 'orders', n, 1 from numbers;
update aggregates set key = 'cart' where key = (select min(key) from aggregates);
insert into aggregate_gaps (topic, partition, key, expected, found)
select 'quotes', 0, 'cart', 2 * n, 2 * n + 1 from numbers;
insert into damage select 'orders', 0, 'missing', 1000 + n, 1000 + n, 1 from numbers;
insert into consumer_groups (group_name, state, topic, partition_count, epoch, next_epoch, disputed)
select 'new-' || n, 'live', 'visits', 1, 1, 2, 0 from numbers;
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    path = shutil.copyfile(database_of("small-healthy"), tmp_path_factory.mktemp("lists") / "b.db")
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(LONG_LISTS)
    return Site({"b": path})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "note"),
    [
        ("groups", "25 of 120 groups"),
        ("group/mailer", "25 of 120 offsets"),
        ("directory/visits", "25 of 121 groups"),
        ("topic/quotes/0/aggregate/cart", "25 of 120 gaps"),
        ("topic/orders/0", "50 of 120 damaged ranges"),
        ("topic/orders/0/records?offset=620", "Only 100 ranges of lost offsets"),
    ],
)
def test_a_page_counts_what_it_leaves_out(site, monkeypatch, page, note):
    monkeypatch.setattr(topics, "MAX_DRAWN", 50)
    assert note in site.page(f"/-/cursus/b/{page}")


@pytest.mark.slow
def test_the_headers_count_the_notes_that_they_leave_out(site):
    response = site.get("/b/query-unread.csv", params={f"x{number}": "1" for number in range(10)})
    assert "the headers have only 8 of " in response.headers["cursus-note"]
