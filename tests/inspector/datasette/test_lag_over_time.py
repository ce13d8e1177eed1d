"""The log end and the lag on the page of a topic agree with a ledger, or are absent."""

import html
import re
from dataclasses import replace
from datetime import datetime

import pytest
from support import timed_stores
from support.browse_help import Site
from support.timed_stores import START, TimedStore, stored_time

import inspect_db

pytestmark = pytest.mark.slow
PAGE = "/-/cursus/a/topic/orders"


class Shop(TimedStore):
    """``commits`` has the second and the offsets of each commit of each group."""

    def __init__(self, log_dir):
        super().__init__(log_dir)
        self.writes, self.commits, self.ends = [], {}, {0: 0, 1: 0}

    def work(self, seconds, *groups, key=None):
        for second in seconds:
            for partition in (0, 1):
                self.write(second, partition=partition, key=key or b"%d" % second)
                self.ends[partition] += 1
            self.writes.append(second)
            self.second += 2
            for group in groups:
                self.storage.register_group(group, "orders", 2)
                self.storage.commit_offsets(group, "orders", self.ends)
                self.commits.setdefault(group, []).append((self.second, self.ends[0]))

    def serve(self):
        self.database = self.log_dir.with_name("a.db")
        inspect_db.build(self.log_dir, self.database, jobs=1)
        return Site({"a": self.database})

    def check(self, site, query=""):
        """Compare all points. Return the unknown seconds, the silences and the peaks."""
        progress = site.json(f"{PAGE}.json{query}")["progress"]
        width = 1 if "partition" in query else 2
        ends = {to_second(it["at"]): it["offset"] for it in progress["appends"]["points"]}
        for second, end in ends.items():
            assert end in (None, width * sum(it <= second for it in self.writes)), second
        peaks = {}
        for group in progress["groups"]:
            name = group["group_name"]
            for point in (point for line in group["lines"] for point in line["lag"]):
                second = to_second(point["at"])
                read = max(offset for at, offset in self.commits[name] if at <= second)
                assert point["offsets"] == width * (sum(it <= second for it in self.writes) - read)
                peaks[name] = max(peaks.get(name, 0), point["offsets"])
        silences = [tuple(map(to_second, it.values())) for it in progress["appends"]["silences"]]
        return [second for second, end in ends.items() if end is None], silences, peaks


def to_second(time):
    return datetime.fromisoformat(time).timestamp() - START


@pytest.fixture
def shop(tmp_path, monkeypatch):
    settings = timed_stores.SETTINGS
    log = replace(settings.log, log_segment_bytes=1024, log_min_cleanable_dirty_ratio=0.01)
    monkeypatch.setattr(timed_stores, "SETTINGS", replace(settings, log=log))
    return Shop(tmp_path / "logs")


def test_an_outage_and_a_silence(shop):
    with shop.running():
        shop.work(range(0, 100, 10), "billing", "steady")
        shop.work(range(100, 200, 10), "steady")
        shop.work(range(200, 300, 10), "billing", "steady", "retired")
        shop.work(range(900, 1100, 10), "billing", "steady")
    site = shop.serve()
    assert shop.check(site) == ([], [(290, 900)], {"billing": 22, "steady": 2, "retired": 40})
    query = f"?partition=1&since={stored_time(50)}&until={stored_time(150)}"
    assert shop.check(site, query) == ([], [], {"billing": 6, "steady": 1})
    whole, zoomed = site.page(PAGE), site.page(PAGE + query)
    assert ">no records for 10 min<" in whole
    assert "leading group" not in whole
    for page in (whole, zoomed):
        assert 'class="group s1"><title>2 billing<' in page
    link = html.unescape(re.search('href="([^"]*)">Records of this span', zoomed)[1])
    listed = re.findall(r'"appended_at": ?"([^"]*)', site.get(link.replace("?", ".json?")).text)
    assert sorted(map(to_second, listed)) == [*range(50, 151, 10)]

    rules = {"databases": {"a": {"tables": {"records": {"allow": False}}}}}
    page = Site({"a": shop.database}, metadata=rules).page(PAGE)
    assert "Behind the leading group" in page
    assert not re.search("no records for|Records of this span", page)


def test_records_without_a_time_are_no_silence(shop):
    for start, groups in ((0, "ab"), (100, "a"), (200, "ab")):
        with shop.running(times=start != 100):
            shop.work(range(start, start + 100, 10), *groups)
    site = shop.serve()
    assert shop.check(site)[:2] == ([*range(90, 200)], [])
    page = site.page(PAGE)
    assert re.search('<path class="series log" d="([^"]*)', page)[1].count("M") == 2
    assert 'class="series behind"' in page
    assert page.count('<span class="peak">') == 2  # only the higher measure of each group
    assert ">20</a>" in site.page(f"{PAGE}?until={stored_time(199)}")


@pytest.mark.parametrize("policy", ["compact", "delete"])
def test_removed_records_are_no_silence_in_a_topic_without_groups(shop, policy):
    with shop.running() as storage:
        settings = {"partitions": 2, "cleanup_policy": policy, "retention_bytes": 2048}
        storage.create_topic("orders", settings)
        shop.work(range(0, 50, 5))
        shop.work(range(50, 150, 5), key=b"same")
        shop.work(range(150, 300, 5))
        storage.checkpoint()
        (storage.compact if policy == "compact" else storage.retain)("orders", 0)
    site = shop.serve()
    unknown, silences, _ = shop.check(site)
    assert {*range(50, 140)} < {*unknown} < {*range(280)}
    assert silences == shop.check(site, "?partition=1")[0] == []
    assert '<path class="series log"' in site.page(PAGE)


def test_compacted_commits_leave_the_log_end(shop):
    with shop.running() as storage:
        shop.work(range(0, 200, 10), "a")
        storage.checkpoint()
        for partition in range(4):
            storage.compact("__consumer_offsets", partition)
    site = shop.serve()
    assert shop.check(site)[:2] == ([], [])
    progress = site.json(f"{PAGE}.json")["progress"]
    assert progress["appends"]["points"][0]["at"] == stored_time(0)
    assert progress["first_commit"] > stored_time(100)


@pytest.mark.parametrize(("before", "after"), [(10, 10), (5, 50), (50, 5)])
def test_a_time_that_came_twice_has_no_log_end(tmp_path, before, after):
    shop = Shop(tmp_path / "logs")  # the ends of small segments would give the jump away
    with shop.running():
        shop.work(range(0, 201, before), "a")
        shop.work(range(101, 300, after), "a")
    site = shop.serve()
    unknown, silences, _ = shop.check(site)
    assert {*range(101, 200)} <= {*unknown} < {*range(95, 210)}
    assert not silences
    assert "clock went back, or where records" in site.page(PAGE)
    shop.check(site, f"?since={stored_time(160)}&until={stored_time(180)}")
