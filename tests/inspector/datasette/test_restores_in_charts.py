"""The charts show restores as restores, for any span, and say what their numbers count."""

import html
import re
import shutil
from urllib.parse import urlencode

import pytest
from support.browse_help import Site
from support.restored_stores import HOUR, HourlyStore
from support.timed_stores import stored_time

import inspect_db

pytestmark = pytest.mark.slow
HOME = "/-/cursus/a"
PAGES = ("topic/orders", "group/billing", "group/billing?axis=commits")


def serve(store, *spans, history=(), **options):
    if spans:
        store.record_restores(*spans)
    inspect_db.build(store.log_dir, store.log_dir.with_name("a.db"), jobs=1, history=history)
    return Site({"a": store.log_dir.with_name("a.db")}, **options)


def read_labels(page):
    return sorted(re.findall(r'<svg class="label [^>]*><text[^>]*>([^<]*)', page))


def read_text(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


def span(since, until):
    return urlencode({"since": stored_time(since * HOUR), "until": stored_time(until * HOUR)})


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """Hours 21 to 49 are missing. `shipping` comes back only in hour 60, and `mail` never."""
    store = HourlyStore(tmp_path_factory.mktemp("restored") / "log")
    with store.running():
        store.work(range(1, 21), "billing", "shipping", "mail")
        store.work(range(50, 60), "billing")
        store.work(range(60, 98), "billing", "shipping")
    return store.log_dir


@pytest.fixture
def store(written, tmp_path):
    return HourlyStore(shutil.copytree(written, tmp_path / "log"))


@pytest.fixture(scope="module")
def site(written):
    store = HourlyStore(shutil.copytree(written, written.parent / "copy" / "log"))
    return serve(store, (20, 50))


def test_an_undone_span_is_no_outage_but_the_time_after_it_can_be(site):
    page = site.page(f"{HOME}/topic/orders")
    assert read_labels(page) == ["shipping: no commit for 10 h", "undone by a restore"]
    assert re.findall("no (?:commit|records) for [^<]* after ([^<]*)", page) == [
        "2026-09-10 10:00:00"
    ]
    assert site.json(f"{HOME}/topic/orders.json")["progress"]["appends"]["silences"] == []


@pytest.mark.parametrize(
    ("path", "band"),
    list(zip(PAGES, [("21.00", "30.00"), ("21.00", "30.00"), ("28.82", "1.41")], strict=True)),
)
def test_each_chart_has_a_band_and_its_page_one_note(site, path, band):
    page = site.page(f"{HOME}/{path}")
    assert re.findall(r'<rect class="restore" x="([\d.]+)%" width="([\d.]+)%', page) == [band]
    assert "undone by a restore" in read_labels(page)
    assert page.count("inspect-db build /archive-50") == 1


@pytest.mark.parametrize("path", ["topic/orders", "group/billing"])
def test_the_note_of_a_chart_is_about_its_span(store, path):
    site = serve(store, (20, 50), (70.25, 70.5))
    page = site.page(f"{HOME}/{path}?{span(25, 30)}")
    assert re.findall("inspect-db build ([^ ]*)", page) == ["/archive-50"]
    assert read_labels(page) == ["undone by a restore"]
    assert "undone" not in site.page(f"{HOME}/{path}?{span(80, 90)}").partition("</figure>")[0]


@pytest.mark.parametrize(
    ("restore", "label"),
    [
        ((70.25, 70.2501), "undone by a restore"),
        ((70.5, 70.25), "undone by a restore"),  # the clock went back
        ((97.5, 120), "undone by a restore on 13 Sep →"),
        ((None, 0.5), "← recovery installed on 8 Sep"),
        ((None, 30), "recovery installed"),
    ],
)
def test_a_short_restore_and_one_beyond_the_commits_are_visible(store, restore, label):
    site = serve(store, restore)
    for page in (site.page(f"{HOME}/{path}") for path in PAGES):
        assert label in read_labels(page)
        (width,) = re.findall(r'class="(?:recovery" x1|restore" x="[^"]*" width="([\d.]+))', page)
        assert float(width or 1) >= 0.6


def test_a_group_is_not_silent_for_the_undone_time(tmp_path):
    store = HourlyStore(tmp_path / "log")
    with store.running():
        store.work(range(1, 21), "billing", "mail")
        store.work([50], "mail")
    site = serve(store, (20, 50))
    assert read_labels(site.page(f"{HOME}/group/billing")) == ["undone by a restore"]
    assert not re.search("no commit for", site.page(f"{HOME}/topic/orders"))


def test_the_wait_of_a_stuck_group_leaves_out_the_undone_time(site):
    # `mail` made its last commit in hour 20 of 97.
    assert "has not committed for 47 hours" in read_text(site.page(f"{HOME}/group/mail"))


def test_a_rollback_is_no_outage_and_hides_none(tmp_path):
    lost = HourlyStore(tmp_path / "lost")
    with lost.running():
        lost.work(range(1, 11), "billing", "mail")
        lost.work(range(11, 18), "mail")
        lost.work(range(18, 21), "billing", "mail")
    store = HourlyStore(shutil.copytree(lost.log_dir, tmp_path / "log"))
    with lost.running():
        lost.work(range(21, 40), "billing", "mail")
    with store.running():
        store.work(range(50, 70), "billing", "mail")
    site = serve(store, history=[lost.log_dir])
    topic, *others = (site.page(f"{HOME}/{path}") for path in PAGES)
    assert read_labels(topic) == ["billing: no commit for 8 h", "probably rolled back"]
    assert [read_labels(page) for page in others] == [["probably rolled back"]] * 2
    assert [page.count("that this directory lacks") for page in (topic, *others)] == [1, 1, 1]


def test_a_user_without_the_files_sees_no_restore(store):
    rules = {"databases": {"a": {"tables": {"files": {"allow": False}}}}}
    site = serve(store, (20, 50), metadata=rules)
    topic, group = (site.get(f"{HOME}/{path}") for path in PAGES[:2])
    assert (topic.status_code, 'class="chart"' in group.text) == (403, True)
    assert not re.search("archive-50|undone", topic.text + group.text)


@pytest.mark.parametrize(
    ("group", "hours", "revisions", "path_end"),
    [
        ("billing", (4.5, 8.5), [4, 5, 6, 7, 8], "H98.00"),
        ("shipping", (52, 58), [20], "H98.00"),
        ("mail", (52, 58), [20], "M2.00"),  # dots continue its last commit
    ],
)
def test_a_span_limits_the_chart_of_a_group(site, group, hours, revisions, path_end):
    timeline = site.json(f"{HOME}/group/{group}.json?{span(*hours)}")["timeline"]
    assert [it["revision"] for it in timeline["points"]] == revisions
    page = site.page(f"{HOME}/group/{group}?{span(*hours)}")
    path = re.search(r'class="series s0[^"]*" d="([^"]*)', page)[1]
    assert re.findall(r"[MH][\d.]+", path)[-1] == path_end
    assert ('class="silence' in page, read_labels(page)) == (group == "mail", [])
    assert '?since=2026-09-12+08%3A00%3A00">Last hour' in page


def test_half_a_span_is_drawn_by_time_although_a_pause_fills_most_of_it(site):
    path = f"{HOME}/group/billing?{urlencode({'until': stored_time(52 * HOUR)})}"
    default, by_time, by_commits = (
        re.search(r'class="series s0[^"]*" d="([^"]*)', site.page(path + axis))[1]
        for axis in ("", "&axis=time", "&axis=commits")
    )
    assert default == by_time != by_commits


@pytest.mark.parametrize(
    ("query", "status", "text"),
    [
        ("until=0001-01-01", 200, "no commit in this span"),
        ("since=9999-01-01", 200, "Committed offsets over time"),
        ("since=0001-01-01&until=9999-12-31&axis=commits", 200, 'name="axis" value="commits"'),
        ("until=<b>", 400, "&lt;b&gt;"),
    ],
)
def test_an_odd_span_of_a_group(site, query, status, text):
    response = site.get(f"{HOME}/group/billing?{query}")
    assert (response.status_code, text in response.text) == (status, True)


def test_twelve_days_have_a_date_for_each(tmp_path):
    store = HourlyStore(tmp_path / "log")
    with store.running():
        store.work(range(1, 300, 10), "billing")
    page = serve(store).page(f"{HOME}/group/billing")
    assert re.findall(r">(\d+) Sep<", page) == [str(day) for day in range(9, 21)]


@pytest.mark.parametrize(("deletes_topic", "measure"), [(True, "leader"), (False, "log end")])
def test_a_group_falls_behind_until_it_is_deleted(tmp_path, deletes_topic, measure):
    store = HourlyStore(tmp_path / "log")
    with store.running() as storage:
        store.work(range(1, 11), "billing", "mail")
        store.work(range(11, 17), "billing")
        store.second += 60
        for group in ("billing", "mail"):
            storage.delete_group(group)
        if deletes_topic:
            storage.delete_topic("orders")
    site = serve(store)
    page = site.page(f"{HOME}/topic/orders")
    assert f"12 offsets behind the {measure}" in read_text(page)
    zoom = html.unescape(re.search(r'href="([^"#]*)#groups"[^>]*>12<', page)[1])
    assert f"12 offsets behind the {measure}" in read_text(site.page(zoom))


def test_a_successor_does_not_prolong_the_line_of_a_deleted_group(tmp_path):
    store = HourlyStore(tmp_path / "log")
    with store.running() as storage:
        store.work([1, 2], "billing", "mail")
        store.work([3], "billing")
        store.second = 4 * HOUR
        storage.delete_group("mail")
        store.work([4, 5], "successor")
    groups = serve(store).json(f"{HOME}/topic/orders.json")["progress"]["groups"]
    ((line,),) = (it["lines"] for it in groups if it["group_name"] == "mail")
    assert line["behind"][-1]["at"] == stored_time(3 * HOUR)


def test_a_group_is_not_behind_in_partitions_that_it_does_not_read(tmp_path):
    store = HourlyStore(tmp_path / "log")
    with store.running() as storage:
        store.work(range(1, 11), "billing")
        storage.register_group("half", "orders", 1)
        storage.commit_offsets("half", "orders", {0: 7})
    site = serve(store)
    assert "7 3 Choose a partition." in read_text(site.page(f"{HOME}/topic/orders"))
    assert "7 3 3 offsets behind" in read_text(site.page(f"{HOME}/topic/orders?partition=0"))
