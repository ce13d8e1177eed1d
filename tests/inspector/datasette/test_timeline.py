"""The timeline shows the events of the view `events`, however they are filtered and folded."""

import csv
import html
import re
from urllib.parse import urlencode

import pytest
from support import database_help as help_
from support.browse_help import Site, site
from support.stored_databases import OLDER, SCHEMAS, stored_database

import inspect_db
from inspect_db.pages.timeline import event_scan

SHOP = "shop-killed"
HOME = f"/-/cursus/{SHOP}/timeline"


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch):
    monkeypatch.setattr(event_scan, "_CHUNK_BYTES", 20_000)
    monkeypatch.setattr(event_scan, "_FEW_COMMITS", 15)


def pages(**query):
    documents = [site(SHOP).json(f"{HOME}.json?{urlencode(query)}")]
    while following := documents[-1]["next"]:
        following = {key: following[key] for key in ("start", "skip")}
        documents.append(site(SHOP).json(f"{HOME}.json?{urlencode(query | following)}"))
    return documents


def places(items):
    return [(it["at"], it["file_id"], it["position"]) for it in items]


def stored_events(where="true"):
    sql = f"select at, file_id, position from events where {where} order by 1, 2, 3"
    return [tuple(row) for row in help_.rows(help_.database_of(SHOP), sql)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "where"),
    [
        ({"kind": "commit", "who": "billing"}, "who = 'billing' and event = 'offset_snapshot'"),
        ({"who": "archiver"}, "who = 'archiver'"),
        ({"kind": "registration"}, "event = 'group_registration'"),
        ({"kind": "deletion"}, "event = 'group_tombstone'"),
        ({"kind": "transaction"}, "part like '%journal'"),
        ({"kind": "abort"}, "outcome = 'aborted'"),
        ({"topic": "payments", "since": "2026-09-15"}, None),
    ],
)
def test_the_page_the_query_and_the_csv_file_have_the_same_events(query, where):
    with inspect_db.open(help_.database_of(SHOP)) as opened:
        expected = sorted(places(opened.query("timeline", limit=999, **query).dicts()))
    assert expected
    assert where is None or expected == stored_events(where)
    for order, step in (("oldest", 1), ("newest", -1)):
        documents = pages(order=order, **query)
        assert [it for page in documents for it in places(page["items"])] == expected[::step]
        assert {page["items_total"] for page in documents} == {len(expected)}
    page = site(SHOP).page(f"{HOME}?{urlencode(query)}&order=oldest")
    link = html.unescape(re.search(r'href="([^"]+)">CSV', page)[1])
    rows = csv.DictReader(site(SHOP).page(link).splitlines())
    assert [row["at"] for row in rows] == [at for at, _, _ in expected]


@pytest.mark.slow
@pytest.mark.parametrize(("order", "step"), [("newest", -1), ("oldest", 1)])
def test_folding_loses_no_event_and_hides_no_deletion(order, step, monkeypatch):
    monkeypatch.setattr("inspect_db.pages.timeline.events.PAGE_SIZE", 7)
    waiting = stored_events()[::step]
    special = set(stored_events("event like 'group%' or outcome = 'aborted'"))
    items = [it for page in pages(fold="on", order=order) for it in page["items"]]
    assert len(items) < len(waiting) / 5
    for item in items:
        count = item["run"]["events"] if item["run"] else 1
        events, waiting = waiting[:count], waiting[count:]
        if item["run"]:
            assert special.isdisjoint(events)
            assert (item["run"]["since"], item["run"]["until"]) == (min(events)[0], max(events)[0])
        else:
            assert places([item]) == events
    assert waiting == []


def test_a_bar_narrows_the_span_to_its_events():
    query, total = {}, 738
    for _ in range(3):
        document = site(SHOP).json(f"{HOME}.json?fold=on&{urlencode(query)}")
        bars = document["histogram"]["bars"]
        assert sum(it["events"] for it in bars) == document["items_total"] == total
        bar = max(bars, key=lambda it: it["events"])
        page = html.unescape(site(SHOP).page(f"{HOME}?{urlencode(query)}"))
        query = {"since": bar["since"], "until": bar["until"]}
        assert urlencode(query) in page
        assert not re.search(r"<script|\\x20", page)
        total = bar["events"]


@pytest.mark.parametrize(("length", "zone"), [(10, ""), (16, ""), (19, ""), (16, "Z"), (30, "")])
def test_until_includes_all_of_what_was_typed(length, zone):
    times = [at for at, _, _ in stored_events()]
    typed = times[400][:length]
    document = site(SHOP).json(
        f"{HOME}.json?{urlencode({'until': typed.replace('T', ' ') + zone})}"
    )
    assert document["items_total"] == sum(at[:length] <= typed for at in times) > 400


@pytest.mark.parametrize("query", ["kind=comit", "order=up", "fold=1", "start=soon", "until=0"])
def test_a_wrong_choice_is_refused(query):
    assert site(SHOP).get(f"{HOME}?{query}").status_code == 400


def test_a_rejected_commit_is_never_folded():
    case = "offset-goes-backwards"
    assert "Commit rejected" in site(case).page(f"/-/cursus/{case}/timeline")


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("schema", SCHEMAS)
def test_a_database_of_any_release_has_the_timeline_and_its_damaged_logs(schema):
    path = stored_database(schema, OLDER)
    with inspect_db.open(path) as opened:
        ((count,),) = opened.sql("select count(at) from events").rows
    old = Site({"a": path, "b": stored_database(schema, "damaged-zero-sector")})
    assert f"<strong>{count} event" in old.page("/-/cursus/a/timeline")
    assert ", partition " in old.page("/-/cursus/b")


@pytest.mark.slow
def test_the_overview_has_a_line_for_each_damaged_log(tmp_path):
    log_dir = inspect_db.fixtures.materialise(help_.FIXTURES["small-healthy"], tmp_path)
    harmed = [("__consumer_offsets", 1), ("orders", 0), ("orders", 1)]
    for topic, partition in harmed:
        path = min(log_dir.glob(f"{topic}/partition_{partition}_*.log"))
        data = path.read_bytes()
        path.write_bytes(bytes(40) + data[40:])
    inspect_db.build(log_dir, tmp_path / "a.db")
    page = Site({"a": tmp_path / "a.db"}).page("/-/cursus/a")
    lines = re.findall(
        r"<li>.+?<strong>(\w+), partition (\d+)</strong>.+?Show the bytes", page, re.S
    )
    assert [(topic, int(number)) for topic, number in lines] == harmed
    assert not re.search(r"<strong>[^<]*\.log", page)
    assert "Damaged log" not in site(SHOP).page(f"/-/cursus/{SHOP}")
