"""The pages of a database that ``--history`` has added commits to."""

import html
import re
import shutil
import sqlite3
from contextlib import closing
from urllib.parse import quote, urlencode

import pytest
from support.browse_help import Site
from support.growing_stores import Store
from support.served import links_in
from support.timed_stores import TimedStore, stored_time

import inspect_db
from inspect_db.pages.timeline import events
from inspect_db.pages.timeline.event_scan import Scan
from inspect_db.sql.commit_history import History

HOUR = 3600
OFFSETS = "__consumer_offsets"
HOME = "/-/cursus/all"
OLD = "/-/cursus/old"


class Shop(TimedStore):
    """Writes ten records in each hour, which its groups then commit."""

    hour = 0

    def work(self, until, groups=("billing", "shipping")):
        for self.hour in range(self.hour + 1, until + 1):  # noqa: B020
            self.write(self.hour * HOUR, 10)
            for group in groups:
                self.storage.commit_offsets(group, "orders", {0: 10 * self.hour})

    def compact(self):
        for partition in range(self.storage.topics[OFFSETS].partitions):
            self.storage.partition(OFFSETS, partition).roll()
            self.storage.compact(OFFSETS, partition)

    def back_up(self, name):
        return shutil.copytree(self.log_dir, self.log_dir.parent / name)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A store with these hours, in which `shipping` makes no commit from 9 to 14:

    1 to 20    in the backup `first`, with the first epoch of the group `trial`
    21 to 29   only in the backup `<second>`; in `old.db`, as migrated unconfirmed records
    30 to 32   in no backup
    33 to 36   in the log directory
    """
    folder = tmp_path_factory.mktemp("history")
    shop = Shop(folder / "log")
    with shop.running() as storage:
        storage.create_topic("orders", {"partitions": 1})
        for group in ("billing", "shipping", "trial"):
            storage.register_group(group, "orders", 1)
        shop.work(2, ("billing", "shipping", "trial"))
        storage.delete_group("trial")
        storage.register_group("trial", "orders", 1)
        shop.work(8)
        shop.work(14, ["billing"])
        shop.work(20)
        # Compaction keeps these records, which so confirm the earlier ones in each partition.
        storage.create_topic("mail", {"partitions": 1})
        for number in range(12):
            storage.register_group(f"mailer-{number}", "mail", 1)
    shop.back_up("first")
    with shop.running():
        shop.compact()
        shop.work(29)
    shop.back_up("<second>")
    with shop.running():
        shop.work(33)
        shop.compact()
        shop.work(36)
    other = Shop(folder / "other")
    with other.running() as storage:
        other.write(5)
        storage.register_group("stranger", "orders", 2)
    backups = [folder / name for name in ("first", "<second>", "other")]
    inspect_db.build(shop.log_dir, folder / "all.db", history=backups, jobs=1)
    inspect_db.build(shop.log_dir, folder / "alone.db", jobs=1)
    with closing(sqlite3.connect(shutil.copyfile(folder / "all.db", folder / "old.db"))) as old:
        old.executescript(
            "update _consumer_records set state = 'deleted' "
            f"where file_id < 0 and committed_at >= '{stored_time(21 * HOUR)}'"
        )
    return folder


@pytest.fixture(scope="module")
def site(folder):
    return Site({name: folder / f"{name}.db" for name in ("all", "alone", "old")})


def read_text(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


def test_the_timeline_has_every_commit_with_its_backup(site, folder):
    document = site.json(f"{HOME}/timeline.json?kind=commit&order=oldest")
    first, second = str(folder / "first"), str(folder / "<second>")
    billing = [it for it in document["items"] if it["who"] == "billing"]
    by_revision = {it["revision"]: it["backup"] for it in billing}
    assert document["items_total"] == 33 + 27 + 2
    assert [by_revision[it] for it in (1, 19, 21)] == [first, first, second]
    assert site.json(f"{OLD}/timeline.json?kind=commit")["items_total"] == 33 + 27 + 2 - 18


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("who=billing", " from backups"),
        ("who=billing&fold=off", "partition 0 at 290 from the backup <second>"),
        ("who=trial", "Group deleted trial orders epoch 2 from the backup first"),
    ],
)
def test_the_timeline_marks_what_backups_have_added(site, query, expected):
    assert expected in read_text(site.page(f"{HOME}/timeline?{query}"))


def test_a_chunk_of_the_timeline_reads_only_its_own_commits(tmp_path, monkeypatch):
    store = Store()
    store.add_topic("orders", 1)
    store.register("billing", "orders", 1)
    for _ in range(3000):
        store.commit("billing", "orders", [0])
    monkeypatch.setattr("inspect_db.pages.timeline.event_scan._CHUNK_BYTES", 10_000)
    path = shutil.copyfile(store.build(tmp_path), tmp_path / "writable.db")
    with closing(sqlite3.connect(path)) as connection:
        # A large store gets such statistics, because a build examines only a sample.
        connection.executescript(
            "update sqlite_stat1 set stat = '580008 501 1' "
            "where idx in ('_consumer_records', '_consumer_records_by_history');"
            "analyze sqlite_master"
        )
        scan = Scan(connection, dict.fromkeys(events.FIELDS), files=False)
        thousands = []
        connection.set_progress_handler(lambda: thousands.append(1), 1000)
        assert sum(len(scan.read(it)[1]) for it in scan.chunks if it.routine) == 3000
    assert len(scan.chunks) > 50
    assert len(thousands) < 200  # of SQLite's instructions


def test_the_page_of_a_group_names_the_backup_of_each_record(site, folder):
    (epoch,) = site.json(f"{OLD}/group/billing.json")["epochs"]
    revisions = {it["revision"]: it for it in epoch["revisions"]}
    assert [(revisions[it]["mark"], revisions[it]["backup"]) for it in (1, 29, 36)] == [
        ("backup", str(folder / "first")),
        ("not read", str(folder / "<second>")),
        ("counts", None),
    ]
    assert [revisions[it]["items"][0]["change"] for it in (29, 33)] == [10, 40]
    assert "from the backup <second>" in read_text(site.page(f"{OLD}/group/billing"))
    assert ">not read<" not in site.page(f"{HOME}/group/trial")


@pytest.mark.parametrize(
    ("samples", "revisions"), [(160, [*range(1, 21), *range(33, 37)]), (3, [1, 12, 33, 36])]
)
def test_the_chart_of_a_group_leaves_out_deleted_commits(site, monkeypatch, samples, revisions):
    monkeypatch.setattr("inspect_db.pages.consumers.offset_history.SAMPLES", samples)
    points = site.json(f"{OLD}/group/billing.json")["timeline"]["points"]
    assert [it["revision"] for it in points] == revisions
    assert [it["revision"] for it in points if it["follows_gap"]] == [33]


def read_lines(site, group, query="", home=HOME):
    groups = site.json(f"{home}/topic/orders.json?{query}")["progress"]["groups"]
    return next(it["lines"] for it in groups if it["group_name"] == group)


def test_the_chart_of_a_topic_takes_nothing_from_deleted_commits(site):
    (line,) = read_lines(site, "billing", home=OLD)
    assert [it["revision"] for it in line["points"]] == [*range(1, 21), *range(33, 37)]
    assert line["outages"] == []
    measured = [it["at"] for it in line["lag"] + line["behind"]]
    assert min(measured) == stored_time(HOUR)
    assert [at for at in measured if stored_time(20 * HOUR) < at < stored_time(33 * HOUR)] == []
    query = urlencode({"since": stored_time(22 * HOUR), "until": stored_time(26 * HOUR)})
    assert read_lines(site, "billing", query, OLD) == []
    assert "no commit in this span" in site.page(f"{OLD}/group/billing?{query}")


def test_the_chart_of_a_topic_labels_an_outage_that_only_a_backup_has(site):
    outage = {"since": stored_time(8 * HOUR), "until": stored_time(15 * HOUR)}
    assert [it["outages"] for it in read_lines(site, "shipping")] == [[outage]]
    assert [it["outages"] for it in read_lines(site, "billing")] == [[]]
    assert "shipping: no commit for 7 h" in read_text(site.page(f"{HOME}/topic/orders"))
    assert "no commit for" not in site.page("/-/cursus/alone/topic/orders")


@pytest.mark.parametrize("times", [True, False])
@pytest.mark.parametrize(("is_idle", "outages"), [(True, 0), (False, 1)])
def test_a_pause_is_an_outage_only_if_records_waited(tmp_path, times, is_idle, outages):
    shop = Shop(tmp_path / "log")
    with shop.running(times=times) as storage:
        storage.create_topic("orders", {"partitions": 1})
        for group in ("billing", "shipping"):
            storage.register_group(group, "orders", 1)
        shop.work(8)
        shop.hour = 20 if is_idle else 8
        shop.work(20, ["billing"])
        shop.work(26)
    inspect_db.build(shop.log_dir, tmp_path / "all.db", jobs=1)
    (line,) = read_lines(Site({"all": tmp_path / "all.db"}), "shipping")
    assert len(line["outages"]) == outages


def test_deleted_commits_are_no_witness_and_give_no_pace(folder):
    with closing(sqlite3.connect(folder / "old.db")) as connection:
        history = History(connection, "billing", "orders", 1, 0)
        assert history.find_first_beyond(200).revision == 33
        assert [it.revision for it in history.read(0, 34, "desc", 4)] == [34, 33, 20, 19]


def test_the_overview_says_what_the_history_lacks(site, folder):
    history = site.json(f"{HOME}/overview.json")["backup_history"]
    assert history["complete_since"] == stored_time(33 * HOUR + 1)  # rounded up
    span = {"not_before": stored_time(29 * HOUR), "not_after": stored_time(33 * HOUR)}
    assert history["latest_gaps"][0] == span | {"records": 6}
    text = read_text(site.page(HOME))
    assert "The history of groups is complete since 9 Sep 2026, 17:00:01" in text
    assert text.count("A missed backup causes") == 1
    assert f"{folder / 'other'} was left out, because no record of a group is the same" in text


def test_backups_that_are_left_out_for_one_reason_share_a_line(folder, tmp_path):
    copies = [shutil.copytree(folder / "other", tmp_path / name) for name in "abc"]
    inspect_db.build(folder / "log", tmp_path / "a.db", history=copies, jobs=1)
    text = read_text(Site({"all": tmp_path / "a.db"}).page(HOME))
    assert f"{copies[2]} , {copies[1]} and 1 other backup were left out, because" in text
    assert "missed backup" not in text


def test_a_gap_before_the_oldest_backup_is_not_blamed_on_a_missed_one(folder, tmp_path):
    shop = Shop(shutil.copytree(folder / "log", tmp_path / "log"))
    inspect_db.build(shop.log_dir, tmp_path / "a.db", history=shop.back_up("late"), jobs=1)
    text = read_text(Site({"all": tmp_path / "a.db"}).page(HOME))
    assert "complete since" in text
    assert "missed backup" not in text


def test_the_overview_calls_no_damaged_history_complete(folder, tmp_path):
    log_dir = shutil.copytree(folder / "log", tmp_path / "log")
    segment = max(it for it in log_dir.glob(f"{OFFSETS}/*.log") if it.stat().st_size)
    segment.write_bytes(segment.read_bytes()[:-5])
    inspect_db.build(log_dir, tmp_path / "a.db", history=folder / "first", jobs=1)
    page = Site({"all": tmp_path / "a.db"}).page(HOME)
    (section,) = re.findall(r'<section aria-labelledby="history">.*?</section>', page, re.DOTALL)
    assert "complete" not in section


def test_the_verdict_is_the_same_without_the_backups(site):
    def read_verdict(name):
        page = site.page(f"/-/cursus/{name}")
        document = site.json(f"/-/cursus/{name}/verdict.json")
        text = re.search(r'<section class="verdict.*?</section>', page, re.DOTALL)[0]
        return re.sub(r"<time.*?</time>", "", text), document | {"as_of": None}

    assert read_verdict("all") == read_verdict("alone")
    assert site.json("/-/cursus/alone/overview.json")["backup_history"] is None
    assert "History from backups" not in site.page("/-/cursus/alone")


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        *(f"{HOME}/{it}" for it in ("", "group/trial", "timeline?who=trial&fold=off")),
        *("/all/history_backups", "/all/history_gaps", "/all/_backup_files"),
        *(
            f"/all/{table}?group_name=trial"
            for table in ("lifecycle_records", "lifecycle_epochs", "offset_history", "snapshots")
        ),
        "/all/query-offset_history?group=trial",
        "/all?sql=" + quote("select path, position from offset_history where group_name = 'trial'"),
    ],
)
def test_no_link_leads_to_an_error(site, path):
    links = {it for it in links_in(site.page(path)) if re.match(r"/all/\w+/|/-/cursus/all/.+/", it)}
    failed = [it for it in links if site.get(it, follow_redirects=True).status_code != 200]
    assert failed == []


@pytest.mark.parametrize(("table", "page"), [("files", "group/billing"), ("lifecycle_records", "")])
def test_a_denied_table_only_hides_the_backups(folder, table, page):
    rules = {"all": {"tables": {table: {"allow": False}}}}
    site = Site({"all": folder / "old.db"}, metadata={"databases": rules})
    text = read_text(site.page(f"{HOME}/{page}"))
    assert "second" not in text
    assert "History from backups" not in text
    assert ("from a backup" in text) == (table == "files")
