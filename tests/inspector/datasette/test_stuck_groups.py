"""The pages show the groups that are stuck, and say nothing about those that only pause."""

import re
import shutil
import sqlite3
from contextlib import closing

import pytest
from support.browse_help import Site, site
from support.topic_epochs import SECOND, World

import inspect_db
from inspect_db.pages.consumers.stalls import list_stalls
from inspect_db.sql import stuck_groups

HOME = "/-/cursus/a"
HOUR = 3600
HOSTILE = "<b>worker"


class Store(World):
    """Time passes only in ``wait``."""

    def __init__(self, folder, **topics):
        super().__init__(folder / "data", pause=0)
        for topic, (partitions, *groups) in topics.items():
            self.create(topic, partitions)
            for group in groups:
                self.register(group, topic)

    def wait(self, seconds):
        self.now += seconds * SECOND

    def commit(self, group, *partitions):
        """Commit the end of these partitions, or of all."""
        topic = self.live[group].topic
        ends = {number: end for number, (_, end) in enumerate(self.logs[topic]) if end}
        self.storage.commit_offsets(group, topic, {it: ends[it] for it in partitions or ends})

    def run(self, turns, *groups, seconds=5, topic="orders"):
        """In each turn, two records arrive in each partition, and these groups read them."""
        for _ in range(turns):
            self.wait(seconds)
            for partition in range(len(self.logs[topic])):
                self.send(topic, partition, 2)
            for group in groups:
                self.commit(group)

    def build(self):
        path = self.directory.with_name("a.db")
        inspect_db.build(self.close(), path, jobs=1)
        return path


def list_stuck(path, *keys):
    with closing(sqlite3.connect(path)) as connection:
        stuck = list_stalls(connection)["stuck"]
    return [tuple(item[key] for key in ("group_name", *keys)) for item in stuck]


def read_text(page):
    return " ".join(re.sub("<[^>]*>", "", page).split())


def write_incident(folder):
    """After 30 seconds, two groups stop, and a third one stops in one partition, for a minute."""
    store = Store(folder, orders=(2, "audit", "warehouse", "billing"), jobs=(1, HOSTILE))
    store.register("default-group", "orders")
    for turn in range(18):
        store.run(1, "audit", *(["warehouse", "billing"] if turn < 6 else []))
        store.run(1, *([HOSTILE] if turn < 6 else []), seconds=0, topic="jobs")
        if turn >= 6:
            store.commit("billing", 0)
    return store


@pytest.fixture(scope="module")
def incident(tmp_path_factory):
    return write_incident(tmp_path_factory.mktemp("incident")).build()


@pytest.fixture(scope="module")
def pages(incident):
    return Site({"a": incident})


def test_stuck_groups_are_ranked_by_their_evidence(incident):
    keys = ("kind", "evidence", "unread", "duration", "usual_duration", "witness", "stands_out")
    assert list_stuck(incident, *keys) == [
        ("warehouse", "silent", "proven", 48, "60 seconds", "5 seconds", "audit", True),
        ("billing", "stalled", "proven", 24, "60 seconds", "5 seconds", "audit", True),
        (HOSTILE, "silent", "backlog", 24, "60 seconds", "5 seconds", None, True),
    ]


@pytest.mark.slow
def test_compaction_weakens_the_evidence_but_hides_nobody(tmp_path):
    store = write_incident(tmp_path)
    store.compact_offsets()
    assert list_stuck(store.build(), "kind", "evidence", "stands_out") == [
        ("warehouse", "silent", "backlog", True),
        (HOSTILE, "silent", "backlog", True),
        ("billing", "stalled", "uneven", False),
    ]


def test_the_overview_begins_with_the_stuck_groups(pages):
    page = pages.page(HOME)
    assert re.findall("<h2[^>]*>([^<]*)", page)[0] == "Groups that look stuck"
    assert (
        "warehouse has not committed for 60 seconds, and has 48 unread records. Next record "
        "A commit of audit proves that the next record in orders / 0 was there on "
        "13 Sep 2020, 12:27:15. The offset usually pauses for 5 seconds."
    ) in read_text(page)
    assert re.findall(r"/topic/(\w+/\d)/offset/(\d+)", page) == [
        ("orders/0", "12"),
        ("orders/1", "12"),
        ("jobs/0", "12"),
    ]
    assert HOSTILE not in page


def test_the_page_of_a_silent_group_says_so(pages):
    assert "The group has not committed for 60 seconds" in read_text(
        pages.page(f"{HOME}/group/warehouse")
    )
    assert 'id="stuck"' not in pages.page(f"{HOME}/group/audit")


def test_the_list_of_groups_marks_the_stuck_ones(pages):
    text = read_text(pages.page(f"{HOME}/groups"))
    assert "warehouse silent for 60 seconds" in text
    assert "billing stalled partition" in text
    troubled = pages.json(f"{HOME}/groups.json?only=troubled&q=i")["items"]
    assert "billing" in {item["group_name"] for item in troubled}
    assert "billing stalled partition" in read_text(pages.page(f"{HOME}/topic/orders"))


@pytest.mark.parametrize("table", ["committed_offsets", "build"])
def test_the_list_of_groups_needs_no_table_of_the_search_for_stuck_groups(table, incident):
    rules = {"databases": {"a": {"tables": {table: {"allow": False}}}}}
    assert "warehouse" in Site({"a": incident}, metadata=rules).page(f"{HOME}/groups")


def test_an_unused_default_group_is_last_by_lag(pages):
    names = [item["group_name"] for item in pages.json(f"{HOME}/groups.json")["items"]]
    assert names == ["warehouse", HOSTILE, "billing", "audit", "default-group"]


def test_the_search_does_not_name_an_unused_default_group():
    pages, path = site("small-healthy"), "/-/cursus/small-healthy/search"
    hits = pages.json(f"{path}.json?q=e")["logs"]
    waiting = {group["group_name"] for hit in hits for group in hit["groups"]["not_passed"]}
    assert "default-group" in waiting
    assert ">default-group</a>" not in pages.page(f"{path}?q=e")


@pytest.mark.parametrize(
    ("parameters", "named"),
    [
        ({}, ["warehouse", HOSTILE]),
        ({"group": "warehouse"}, ["warehouse"]),
        ({"group": "audit"}, []),
    ],
)
def test_the_note_names_the_silent_groups(parameters, named, incident):
    with inspect_db.open(incident) as database:
        notes = database.query("stalled_partitions", **parameters).notes
    assert re.findall(r'"([^"]*)" \(for 60 seconds', " ".join(notes)) == named


@pytest.mark.parametrize("table", ["snapshot_offsets", "group_lives", "transactions"])
def test_a_denied_table_hides_who_is_stuck_even_if_it_is_cached(table, incident, pages):
    note = "/a/query-stalled_partitions"
    assert "(for 60 seconds" in pages.page(note)
    assert 'id="stuck"' in pages.page(HOME)
    denied = {"databases": {"a": {"tables": {table: {"allow": False}}}}}
    restricted = Site({"a": incident}, metadata=denied)
    assert "silent" not in restricted.page(HOME) + restricted.page(f"{HOME}/groups")
    assert "(for 60 seconds" not in restricted.get(note).text


def test_a_bounded_search_says_so(incident, tmp_path, monkeypatch):
    monkeypatch.setattr(stuck_groups, "MAX_EXAMINED", 1)
    pages = Site({"a": shutil.copyfile(incident, tmp_path / "a.db")})
    assert "covered only the candidates" in pages.page(HOME)
    assert "covered only the 1 candidates" in pages.page("/a/query-stalled_partitions")


def a_few_records_have_just_arrived(store):
    store.run(6, "audit", "billing")
    store.send("orders", 1, 2)
    store.commit("billing", 0)
    store.commit("audit")


def a_quiet_topic_gets_a_record(store):
    store.run(4, "billing")
    store.run(4, "clock", seconds=HOUR, topic="ticks")
    store.send("orders", 0, 1)


def everything_was_read(store):
    store.run(4, "audit", "billing")
    store.run(4, "clock", seconds=HOUR, topic="ticks")


def the_broker_was_stopped_with_a_backlog(store):
    store.run(4, "audit", "billing")
    store.send("orders", 0, 40)
    store.commit("audit")


def the_broker_is_back_and_one_group_was_faster(store):
    the_broker_was_stopped_with_a_backlog(store)
    store.wait(48 * HOUR)
    store.run(1, "audit")


def a_batch_runs_every_night(store):
    for _ in range(2):
        store.run(20, "billing")  # more commits than the recent ones that are read one by one
        store.run(7, "audit", seconds=3 * HOUR)


@pytest.mark.parametrize(
    "act",
    [
        a_few_records_have_just_arrived,
        a_quiet_topic_gets_a_record,
        everything_was_read,
        the_broker_was_stopped_with_a_backlog,
        the_broker_is_back_and_one_group_was_faster,
        a_batch_runs_every_night,
    ],
)
def test_a_healthy_group_is_not_stuck(act, tmp_path):
    store = Store(tmp_path, orders=(2, "audit", "billing"), ticks=(1, "clock"))
    act(store)
    assert [name for (name,) in list_stuck(store.build()) if name == "billing"] == []


@pytest.mark.slow
def test_the_registration_gives_the_pace_if_few_commits_are_left(tmp_path):
    store = Store(tmp_path, orders=(1, "audit", "billing"))
    store.run(9, "audit", "billing", seconds=24 * HOUR)
    store.run(20, "audit", seconds=HOUR)
    store.compact_offsets()
    path = store.build()
    with closing(sqlite3.connect(path)) as connection:
        sql = "select revision from snapshots where group_name = 'billing'"
        assert connection.execute(sql).fetchall() == [(8,), (9,)]
    assert list_stuck(path) == []


def test_an_outage_does_not_become_the_usual_pause(tmp_path):
    store = Store(tmp_path, orders=(1, "audit", "billing"))
    store.run(3, "audit", "billing")
    store.wait(48 * HOUR)
    store.run(2, "audit", "billing")
    store.run(6, "audit")
    assert list_stuck(store.build(), "duration", "stands_out") == [("billing", "30 seconds", True)]


@pytest.mark.slow
def test_a_group_that_is_only_late_stays_off_the_overview(tmp_path):
    store = Store(tmp_path, orders=(1, "audit", "billing"))
    store.run(4, "audit", "billing", seconds=60)
    store.run(12, "audit", seconds=10)
    pages = Site({"a": store.build()})
    assert 'id="stuck"' not in pages.page(HOME)
    assert "Silent for longer than usual" in pages.page(f"{HOME}/group/billing")


@pytest.mark.slow
@pytest.mark.parametrize(("commits", "witnesses"), [(6, ["audit"]), (8, ["audit"]), (7, [])])
def test_a_group_that_catches_up_is_marked_only_on_its_own_page(commits, witnesses, tmp_path):
    """It reads one partition after the other. The eighth commit ends the first."""
    store = Store(tmp_path, orders=(2, "search", *witnesses))
    for partition in (0, 1):
        store.send("orders", partition, 80)
    for group in witnesses:
        store.commit(group)
    for number in range(1, commits + 1):
        store.wait(5)
        store.storage.commit_offsets("search", "orders", {0: 10 * number})
    pages = Site({"a": store.build()})
    assert 'id="stuck"' not in pages.page(HOME) + pages.page(f"{HOME}/groups")
    assert "may only be waiting for its turn" in pages.page(f"{HOME}/group/search")


@pytest.mark.slow
def test_a_busy_partition_does_not_hide_a_frozen_one(tmp_path):
    store = Store(tmp_path, orders=(2, "audit", "billing"))
    store.run(3, "audit", "billing")
    for _ in range(6):
        store.send("orders", 0, 20)
        store.run(1, "audit")
        store.commit("billing", 0)
    store.send("orders", 0, 15)
    assert list_stuck(store.build(), "partition", "stands_out") == [("billing", 1, True)]


def test_the_list_of_topics_leaves_out_the_lag_of_an_unused_default_group(pages):
    text = read_text(pages.page(f"{HOME}/topics").replace("<", " <"))
    assert re.search(r"orders \w* ?2 72 \S+ 4 (\d+)", text)[1] == "48"
    assert pages.json(f"{HOME}/topics.json?q=orders")["items"][0]["lag"] == 72


def test_one_record_is_enough_if_another_group_proves_its_wait(tmp_path):
    store = Store(tmp_path, orders=(1, "audit", "billing"), ticks=(1, "clock"))
    store.send("orders", 0, 1)
    store.commit("audit")
    store.run(6, "clock", topic="ticks")
    assert list_stuck(store.build(), "committed_offset", "unread", "witness") == [
        ("billing", None, 1, "audit")
    ]


@pytest.mark.parametrize(
    ("name", "shown"),
    [("small-healthy", False), ("shop-healthy", False), ("damaged-cut-at-4096", True)],
)
def test_only_a_store_that_needs_a_recovery_shows_its_steps(name, shown):
    page = site(name).page(f"/-/cursus/{name}")
    sections = ("Data loss after recovery", "Recovery steps")
    assert [section in page for section in sections] == [shown] * 2
    assert 'class="steps"' not in page
    assert len(site(name).json(f"/-/cursus/{name}/overview.json")["steps"]) == 5
