"""The chart of a topic's groups shows who stopped, who is slow and who overtook whom."""

import html
import json
import re
import shutil
import sqlite3
from contextlib import closing
from itertools import pairwise
from xml.etree import ElementTree

import pytest
from support import commit_histories
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from cursus.console.terminal import format_duration
from cursus.formats.consumer_offsets.keys import group_key, offset_key, partition_of
from inspect_db.datasette.charts import topic_chart
from inspect_db.datasette.charts.axes import TOP
from inspect_db.pages.storage import topic_progress
from inspect_db.sql.last_event import read_last_event

HOSTILE = "</text></svg><script>\u202e"


def at(second):
    return f"2020-01-01T{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}.000000000Z"


def group(name, topic, commits):
    """A registration at second 0, and commits, each as revision, second and offsets."""
    head = {"version": 1, "group": name, "topic": topic, "epoch": 1}
    registration = {"type": "group_registration", "partition_count": 2, "timestamp": at(0)}
    yield group_key(name), head | registration
    for revision, second, offsets in commits:
        items = [{"partition": index, "offset": offset} for index, offset in enumerate(offsets)]
        commit = {"type": "offset_snapshot", "revision": revision, "offsets": items}
        yield offset_key(name, topic), head | commit | {"timestamp": at(second)}


#: The store's last event is at second 1,000. The log of `orders` ends at 50 and 50.
GROUPS = [
    ("fraud", "orders", [(1, 0, (10, 10)), (2, 500, (30, 15)), (3, 1000, (50, 50))]),
    ("shipping", "orders", [(1, 0, (5, 5)), (2, 500, (10, 20)), (3, 995, (20, 20))]),
    ("warehouse", "orders", [(1, 0, (10,)), (2, 914, (40, 40))]),
    ("done", "orders", [(1, 250, (50, 50))]),
    ("unused", "orders", []),
    ("compacted", "old", [(7, 0, (1000, 0)), (8, 100, (1010, 0)), (20, 500, (1050, 0))]),
    ("paused", "long", [(n, n if n <= 100 else n + 700, (n, 0)) for n in range(1, 201)]),
    # A burst of 500 at second 200. `late` stops from second 600 to 640, and falls 35 behind.
    *(
        (name, "week", [(n, s, (s + 500 * (s >= 200), 0)) for n, s in enumerate(seconds, 1)])
        for name, seconds in (
            ("steady", range(0, 1001, 5)),
            ("late", (*range(0, 601, 5), *range(640, 1001, 5))),
        )
    ),
    ("huge", "huge", [(1, 0, (2**64 - 1, 2**64 - 1))]),
    (HOSTILE, "hostile", [(3, 0, (1, 1))]),
    *((f"g{n:02}", "crowd", [(1, 1000, (n, 0))]) for n in range(55)),
]


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """Records of groups with exact times, beside the logs of a real engine without times."""
    logs = tmp_path_factory.mktemp("chart") / "logs"
    commit_histories.append(logs, [])
    ends, records = [0] * 4, []
    for key, document in (record for item in GROUPS for record in group(*item)):
        log = partition_of(key, 4)
        payload = json.dumps(document)
        records.append({"partition": log, "offset": ends[log], "key": key, "payload": payload})
        ends[log] += 1
    commit_histories.append(logs, records)
    world = World(logs.with_name("topics"))
    for topic in ("orders", "crowd"):
        world.create(topic, 2)
        for partition in (0, 1):
            world.send(topic, partition, 50 if topic == "orders" else 30)
    world.close()
    for path in world.directory.glob("*/*.crc"):
        path.unlink()
    for path in (*world.directory.glob("[oc]*"), *world.directory.glob("*.json")):
        shutil.move(path, logs / path.name)
    inspect_db.build(logs, logs.with_name("a.db"), jobs=1)
    return logs.with_name("a.db")


@pytest.fixture(scope="module")
def site(database):
    return Site({"a": database})


def words(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


def progress(site, topic, query=""):
    return site.json(f"/-/cursus/a/topic/{topic}.json{query}")["progress"]


def paths(page, name):
    """The paths of a group by class, with each height converted to an offset by the axis labels."""
    chart = ElementTree.fromstring(re.search('<div class="progress">.*</div>', page)[0])
    labels = [text for text in chart.iter("text") if text.get("x") == "100%"]
    (y0, low), (y1, high) = (
        (float(text.get("y")), int(text.text.replace(",", ""))) for text in labels[:2]
    )

    def convert(match):
        return f"{match[1]}{round(low + (high - low) * (float(match[2]) - y0) / (y1 - y0))}"

    (own,) = (item for item in chart.iter("g") if item.findtext("title").endswith(f" {name}"))
    return {
        path.get("class").strip(): re.sub(r"([ V])([\d.]+)", convert, path.get("d"))
        for path in own.iter("path")
    }


def test_the_silent_group_is_first_and_the_slow_one_next(site):
    keys = ("group_name", "offset", "lag", "seconds_since_commit", "silent")
    assert [tuple(map(item.get, keys)) for item in progress(site, "orders")["groups"]] == [
        ("warehouse", 80, 20, 86, True),
        ("shipping", 40, 60, 5, False),
        ("fraud", 100, 0, 0, False),
        ("done", 100, 0, 750, False),  # it has nothing to read
        ("unused", None, 100, None, False),
    ]


def test_a_silent_line_goes_on_flat_to_the_last_event(site):
    page = site.page("/-/cursus/a/topic/orders")
    assert paths(page, "warehouse") == {
        "series": "M2.00 10h0H89.74V80",
        "silence": "M89.74 80H98",
        "final": "M89.74 80h0",
    }
    assert re.findall(">(no commit for [^<]*)", page) == ["no commit for 86 s"]
    assert "1 warehouse 86 s earlier 80 20" in words(page)
    assert "unused silent none on disk – 100" in words(page)
    assert "no longer on disk" not in page.partition("<h2>Partitions")[0]


def test_one_partition_shows_who_overtook_whom(site):
    page = site.page("/-/cursus/a/topic/orders?partition=1")
    assert paths(page, "fraud")["series"] == "M2.00 10h0H50.00V15H98.00V50"
    assert paths(page, "shipping")["series"] == "M2.00 5h0H50.00V20H97.52V20"
    assert paths(page, "warehouse")["series"] == "M89.74 40h0"
    assert "log end now: 50" in page
    assert "Sum Partition 0 1" in words(page)


@pytest.mark.parametrize(
    ("partition", "status", "text"),
    [
        ("2", 200, "The chart has no commit for partition 2."),
        (str(2**64 - 1), 200, "The chart has no commit for partition"),
        ("x", 400, "must be a number"),
    ],
)
def test_a_partition_that_does_not_exist(site, partition, status, text):
    response = site.get(f"/-/cursus/a/topic/orders?partition={partition}")
    assert (response.status_code, text in response.text) == (status, True)


def test_removed_commits_are_not_drawn_as_a_pause(site):
    page = site.page("/-/cursus/a/topic/old")
    drawn = paths(page, "compacted")
    assert drawn["series"] == "M2.00 1000h0H11.60V1010M50.00 1050h0"
    assert drawn["series gap"] == "M11.60 1010L50.00 1050"
    assert "compacted: earlier commits are no longer on disk" in page
    assert "cannot show which group was ahead" in page
    assert f'y1="{topic_chart.BOTTOM}.0"' in page
    assert f'y="{TOP}.0" dx="-5" dy="4">1,050<' in page


def test_a_sample_keeps_both_ends_of_a_pause(site, monkeypatch):
    monkeypatch.setattr(topic_progress, "MAX_LINE_POINTS", 16)
    ((line,),) = (item["lines"] for item in progress(site, "long")["groups"])
    points = {point["revision"]: point for point in line["points"]}
    assert (len(points), min(points), max(points)) == (16, 1, 200)
    assert (points[100]["at"], points[101]["at"]) == (at(100), at(801))
    assert (points[101]["between"], points[200]["between"]) == ("nothing", "omitted")
    assert "a sample of the commits" in site.page("/-/cursus/a/topic/long")


@pytest.mark.parametrize(("compared", "lowest"), [(1000, 35), (100, 15)])
def test_an_outage_is_a_spike_and_a_burst_is_none(
    database, tmp_path, monkeypatch, compared, lowest
):
    monkeypatch.setattr(topic_progress, "MAX_LINE_POINTS", 6)
    monkeypatch.setattr(topic_progress, "MAX_COMPARED", compared)
    site = Site({"a": shutil.copyfile(database, tmp_path / "a.db")})
    peaks = {
        item["group_name"]: max((it["offsets"], it["at"]) for it in item["lines"][0]["behind"])
        for item in progress(site, "week")["groups"]
    }
    assert (peaks["steady"][0], peaks["late"][1][:19]) == (0, at(639)[:19])
    assert lowest <= peaks["late"][0] <= 35
    page = words(site.page("/-/cursus/a/topic/week"))
    assert f"{peaks['late'][0]} offsets behind the leader 1 Jan 2020, 00:10" in page
    assert "Behind the leading group" in page
    assert not re.search("Lag over time|Records of this span|log end", page)


def test_a_span_limits_the_lines_but_not_the_table(site):
    query = "?since=2020-01-01+00:10:10&until=2020-01-01+00:10:30"
    late, steady = progress(site, "week", query)["groups"]
    assert [it["offset"] for it in steady["lines"][0]["points"]] == [*range(1105, 1131, 5)]
    assert (late["offset"], late["lines"][0]["behind"][-1]["offsets"]) == (1500, 30)
    page = site.page(f"/-/cursus/a/topic/week{query}")
    assert paths(page, "late") == {"series": "M2.00 1100h0H98"}
    assert re.findall(r">00:10:(\d+)<", page) == ["10", "15", "20", "25", "30"]
    assert '?since=2019-12-31+23%3A16%3A40">Last hour' in page


@pytest.mark.parametrize(
    ("query", "status", "text"),
    [
        ("since=2021-01-01", 200, "no commit in this span"),
        ("until=0001-01-01", 200, "no commit in this span"),
        ("since=0001-01-01&until=9999-12-31", 200, ">35</a>"),
        ("since=2020-01-02&until=2020-01-01", 400, "must not be later"),
        ("until=<b>", 400, "&lt;b&gt;"),
    ],
)
def test_an_odd_span(site, query, status, text):
    response = site.get(f"/-/cursus/a/topic/week?{query}")
    assert (response.status_code, text in response.text) == (status, True)


def test_a_sum_can_exceed_64_bits(site):
    assert progress(site, "huge")["groups"][0]["offset"] == 36_893_488_147_419_103_230
    assert "36,893,488,147,419,103,230" in site.page("/-/cursus/a/topic/huge")


def test_of_many_groups_those_with_problems_and_the_highest_lag_are_drawn(site):
    page = site.page("/-/cursus/a/topic/crowd")
    drawn = [*range(26), *range(31, 55)]  # from g31 on, the offsets are beyond the log end
    assert sorted(re.findall(r"<title>\d+ (g\d+)<", page)) == [f"g{n:02}" for n in drawn]
    assert "50 of 55 groups are shown" in page
    labels = re.findall(r'<text class="name" x="32" y="([\d.]+)"[^>]*>(\w+)', page)
    assert [name for _, name in labels] == ["g06", "g05", "g04", "g03", "g02", "g01", "g00"]
    heights = [float(y) for y, _ in labels]
    assert all(below - above >= 15 for above, below in pairwise(heights))
    assert heights[-1] < topic_chart.BOTTOM + 20


def test_a_hostile_name_stays_text(site):
    page = site.page("/-/cursus/a/topic/hostile")
    assert "<script" not in page
    assert "\u202e" not in page
    assert paths(page, "</text></svg><script>\\u202e")["final"] == "M2.00 2h0"


def test_the_chart_of_a_group_ends_at_the_last_event(site):
    page = site.page("/-/cursus/a/group/warehouse")
    assert re.findall(r'class="silence s\d" d="M([\d.]+) [\d.]+H98"', page) == ["89.74", "89.74"]
    assert "no commit for 86 s" in page
    assert "no commit for" not in site.page("/-/cursus/a/group/fraud")
    # The long silence of this group is no reason to draw the commits without times.
    assert re.search('x="88.40%"[^>]*>00:15<', site.page("/-/cursus/a/group/done"))


@pytest.mark.parametrize("table", ["snapshots", "snapshot_offsets", "transactions"])
def test_a_user_without_a_table_gets_the_page_without_the_chart(database, table):
    rules = {"databases": {"a": {"tables": {table: {"allow": False}}}}}
    own = Site({"a": database}, metadata=rules)
    page = own.page("/-/cursus/a/topic/orders")
    assert 'class="chart"' not in page
    assert "warehouse 20" in words(page)
    assert "progress" not in own.json("/-/cursus/a/topic/orders.json")


def test_a_user_without_the_transactions_still_gets_the_chart_of_a_group(database):
    rules = {"databases": {"a": {"tables": {"transactions": {"allow": False}}}}}
    page = Site({"a": database}, metadata=rules).page("/-/cursus/a/group/warehouse")
    assert 'class="chart"' in page
    assert "no commit for" not in page


def test_truncations_and_the_epochs_of_groups_are_marked(tmp_path):
    world = World(tmp_path / "logs")
    world.create("carts")
    for names in (("sync", "gone"), ("sync",)):
        world.send("carts", 0, 4)
        for name in names:
            world.register(name, "carts")
            world.read(name, 0, 3)
        if "gone" in names:
            world.truncate("carts")
    inspect_db.build(world.close(), tmp_path / "a.db", jobs=1)
    page = Site({"a": tmp_path / "a.db"}).page("/-/cursus/a/topic/carts")
    # Each action takes a minute: commits at 3, 5 and 9, and the truncation at 6.
    assert re.findall(r'class="restart" x1="([\d.]+)%', page) == ["50.00"]
    assert re.findall(r">(topic epoch \d)<", page) == ["topic epoch 2", "topic epoch 1"]
    assert re.findall(r'x="([\d.]+)%"[^/]*sync: first commit of its epoch 3', page) == ["98.00"]
    assert paths(page, "gone") == {"series": "M34.00 3h0H50.00"}
    assert "2 gone deleted 2 13 Sep 2020, 12:31:40 in epoch 1" in words(page)
    assert "It is not the epoch of the topic" in page


@pytest.mark.parametrize(
    ("time", "last_event"),
    [
        (at(2000), at(2000)),
        ("0001-01-01T00:00:00.000000000Z", at(1000)),
        ("9000-01-01T00:00:00.000000000Z", at(1000)),
    ],
)
def test_the_last_event_ignores_impossible_times(database, tmp_path, time, last_event):
    with closing(sqlite3.connect(shutil.copyfile(database, tmp_path / "b.db"))) as connection:
        connection.execute("update group_lives set ended = ? where group_name = 'done'", (time,))
        assert read_last_event(connection) == last_event


@pytest.mark.parametrize(
    ("seconds", "text"), [(119.9, "119 s"), (120, "2 min"), (7200, "2 h"), (200_000, "2 days")]
)
def test_a_silence_is_rounded_down(seconds, text):
    assert format_duration(seconds, short=True) == text
