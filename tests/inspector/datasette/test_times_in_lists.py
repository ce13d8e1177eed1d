"""The times of records on pages, and the filters `since` and `until`, against a ledger."""

import html
import re
from urllib.parse import urlencode

import pytest
from datasette import hookimpl
from datasette.plugins import pm
from support.browse_help import Site
from support.stored_databases import DAMAGED, stored_database
from support.timed_stores import TimedStore, stored_time

import inspect_db
from cursus.formats.record import Record

HOME = "/-/cursus/a"
SECOND_MINUTE = "since=2026-09-08+08:01&until=2026-09-08+08:01"
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    store = TimedStore(tmp_path_factory.mktemp("times-in-lists") / "data")
    with store.running():
        for second in (59, 60, 119, 120, 70):  # the clock goes back
            store.write(second, 12, key=b"k")
            store.write(second, 2, partition=1)
        store.write(5, topic="stale")
        store.write(6, topic="stale", partition=1)
    with store.running(times=False):
        store.write(71, 3, key=b"k")
        store.write(71, topic="stale")
        store.write(71, topic="untimed", key=b"old")
    with store.running():
        for second in (72, 500, 30):
            store.write(second, 12)
        store.storage.create_topic("timed", {"partitions": 2})  # only its record has second 61
        store.write(61, topic="timed")
        store.storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for version in (1, 2):
            store.second = 60 * version
            event = Record(key=b"c", payload=b"{}", event_type=b"added", aggregate_version=version)
            store.storage.append_event("carts", 0, event)
    store.database = store.log_dir.with_name("a.db")
    inspect_db.build(store.log_dir, store.database, payload_bytes=100, jobs=1)
    return store


@pytest.fixture(scope="module")
def site(store):
    return Site({"a": store.database})


def find_link(page, text):
    found = re.search(rf'href="([^"]+)">{text}</a>', page)
    return found and html.unescape(found[1])


def read_all_pages(site, url):
    while url:
        page = site.page(url)
        for item in site.json(url.replace("?", ".json?"))["items"]:
            assert f'<time title="{item["appended_at"]}">' in page
            yield item.get("partition", 0), item["record_offset"], item["appended_at"]
        url = find_link(page, r"\w+ records →")


@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.parametrize(
    ("span", "first", "last"),
    [
        (SECOND_MINUTE, 60, 119),
        ("since=2026-09-08T10:01:59.5%2B02:00&text=-", 119, 999),
        ("until=2026-09-08T08:01:00Z", 0, 60),
        ("since=2026-09-09", 999, 999),
    ],
)
def test_lists_and_their_sql_have_the_records_of_a_span(site, store, span, first, last, order):
    expected = [
        (partition, offset, time)
        for (topic, partition, offset), time in store.ledger.items()
        if topic == "orders" and time and stored_time(first) <= time <= stored_time(last)
    ]
    expected.sort(key=lambda it: (it[0], -it[1] if order == "newest" else it[1]))
    query = f"?{span}&order={order}"
    listed = read_all_pages(site, f"{HOME}/topic/orders/records{query}")
    assert sorted(listed, key=lambda it: it[0]) == expected
    listed = read_all_pages(site, f"{HOME}/topic/orders/0/records{query}")
    assert list(listed) == [it for it in expected if it[0] == 0]
    sql = site.json(f"{HOME}/topic/orders/records.json{query}")["sql"]
    assert [(row[0], row[1], row[-1]) for row in site.rows("a", sql)] == expected


@pytest.mark.parametrize("path", ["records", "0/records"])
def test_a_link_to_a_key_keeps_the_span(site, path):
    page = site.page(f"{HOME}/topic/orders/{path}?{SECOND_MINUTE}")
    assert 'name="until" value="2026-09-08 08:01"' in page
    assert len(list(read_all_pages(site, find_link(page, "k")))) == 36
    refused = site.get(f"{HOME}/topic/orders/{path}?since=noon")
    assert refused.status_code == 400
    assert "since needs a time" in refused.text


@pytest.mark.parametrize(
    ("path", "note"),
    [
        (f"orders/records.json?{SECOND_MINUTE}", "leaves out 3 records"),
        (f"orders/0/records.json?{SECOND_MINUTE}", "leaves out 3 records"),
        (f"untimed/records.json?{SECOND_MINUTE}", "offsets_at"),
        (f"orders/1/records.json?{SECOND_MINUTE}", None),
        (f"timed/records.json?{SECOND_MINUTE}", None),
        ("orders/records.json", None),
    ],
)
def test_only_a_filter_that_drops_records_has_a_note(site, path, note):
    document = site.json(f"{HOME}/topic/{path}")
    assert [note in it for it in document["notes"]] == [True] * bool(note)
    if sql := document.get("sql"):
        assert site.json(f"/a.json?{urlencode({'sql': sql})}").get("notes", []) == document["notes"]


def test_the_search_and_a_record_show_the_time(site):
    (hit,) = site.json(f"{HOME}/search.json?q=500-11")["logs"]
    assert hit["appended_at"] == stored_time(500)
    csv = site.page("/a/query-payload_search.csv?text=500-11")
    assert csv.endswith(f",{stored_time(500)}\r\n")
    for path in ("search?q=500-11", f"record/{hit['file_id']}/{hit['position']}"):
        assert "8 Sep 2026, 08:08:20" in site.page(f"{HOME}/{path}")


def test_an_aggregate_lists_the_events_of_a_span(site):
    page = site.page(f"{HOME}/topic/carts/0/aggregate/c?{SECOND_MINUTE}")
    assert re.findall('<time title="(.+?)"', page) == [stored_time(60)]


def test_a_topic_is_last_written_when_its_last_record_says_so(site):
    for topic, time in {"orders": stored_time(70), "timed": stored_time(61), "stale": None}.items():
        assert site.json(f"{HOME}/topic/{topic}.json")["last_appended_at"] == time
    assert "Last written (UTC)</dt><dd>unknown" in site.page(f"{HOME}/topic/stale")


def test_without_times_there_is_no_column_and_no_control(site):
    older = Site({"a": stored_database(11, DAMAGED)})
    for own, topic in ((site, "topic/untimed"), (older, "topic/orders")):
        assert "Last written" not in own.page(f"{HOME}/{topic}")
        for path in (f"{topic}/records", f"{topic}/0/records", "search?q=old"):
            assert not re.search(r"\(UTC\)|appended_at", own.page(f"{HOME}/{path}"))
        assert "query-offsets_at" in own.page(f"{HOME}/{topic}/0/records?{SECOND_MINUTE}")


def test_times_need_the_permission_for_records_and_no_new_one(store):
    class Rules:
        __name__ = "rules"

        @hookimpl
        def permission_allowed(self, action, resource):
            return False if action == "view-table" and resource[1] in denied else None

    denied = {"appends", "_record_runs"}  # as in a list of the allowed tables of schema 11
    own = Site({"a": store.database}, {"a": store.log_dir})
    lists = [f"{HOME}/topic/timed/{it}?{SECOND_MINUTE}" for it in ("records", "0/records")]
    pm.register(Rules(), "rules")
    try:
        for path in (*lists, f"{HOME}/topic/timed"):
            assert stored_time(61) in own.page(path)
        denied = {"records"}
        for path in (*lists, "/a/appends", "/a/_record_runs", "/a/query-written_between"):
            assert own.get(path).status_code == 403, path
        assert stored_time(61) not in own.page(f"{HOME}/topic/timed.json")
    finally:
        pm.unregister(name="rules")
