"""The pages say who did what and when, and never take a missing history for an empty one."""

import html
import re

import pytest
from support import browse_help
from support.browse_help import Site
from support.operated_stores import OLD_RESTORE, RESTORE, line, write_operated_store
from support.restored_stores import HOUR, HourlyStore
from support.timed_stores import TimedStore

import inspect_db
from cursus import layout
from cursus.backup.keep_records import keep_records
from cursus.formats.history import Actor
from cursus.storage.disk.durable import Durable

pytestmark = pytest.mark.slow
HOME = "/-/cursus/a"
RESTORE_PAGE = "/restore/2026-09-08T14~3A00~3A00~2E000000000Z"
CHANGE = "8 Sep 2026, 10:00:00 Topic changed 10.0.0.9 (not logged in)"
DELETION = "8 Sep 2026, 11:00:00 Topic deleted ada (from 10.0.0.7)"
BOB = "bob as root (Unix account)"
UNDONE = "the records and commits after 8 Sep 2026, 12:00:00 , and the operations after the backup"


def build(folder, more_lines=b""):
    inspect_db.build(write_operated_store(folder / "log", more_lines), folder / "a.db", jobs=1)
    return folder / "a.db"


def read_text(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    return build(tmp_path_factory.mktemp("operated"))


@pytest.fixture(scope="module")
def site(database):
    return Site({"a": database})


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("", f"{CHANGE} orders retention_hours: 168 → 1"),
        ("/topic/orders", f"{CHANGE} retention_hours: 168 → 1"),
        ("/topic/carts", DELETION),
        ("/topics?q=CAR", f"{DELETION} carts"),
        ("/group/mail", f"{DELETION} carts"),
        ("/group/billing", "ada (from 10.0.0.7) orders partition 1: no commit → 6"),
        ("/group/billing", f"Group moved {BOB} orders partition 0: 1,006 → 4 (-1,002)"),
        ("/timeline", "Topic changed orders retention_hours: 168 → 1 by 10.0.0.9 (not logged in)"),
        (RESTORE_PAGE, f"Who {BOB} Source /backups/<b> Archive /archive Undone {UNDONE}"),
        ("", f"Undid {UNDONE}."),
        ("", "Repaired root (Unix account) orders"),
        (RESTORE_PAGE, "orders billing partition 0: 1,006 → 4 (-1,002)"),
        (RESTORE_PAGE.replace("14~3A00", "08~3A30"), "moved Unknown: this was not recorded."),
    ],
)
def test_a_page_shows_its_operations(site, path, text):
    assert text in read_text(site.page(HOME + path))


@pytest.mark.parametrize(
    ("path", "kinds"),
    [
        ("topic/quiet", "restore recovery"),
        ("topic/orders", "offsets_reset repair restore topic_changed topic_created recovery"),
        ("group/billing", "offsets_reset group_moved restore recovery"),
        ("group/mail", "restore topic_deleted recovery"),
    ],
)
def test_a_list_has_only_its_subject_and_the_restores(site, path, kinds):
    assert [it["kind"] for it in site.json(f"{HOME}/{path}.json")["operations"]] == kinds.split()


@pytest.mark.parametrize("path", ["topic/nothing", "group/nobody", "restore/2026"])
def test_a_restore_gives_no_page_to_an_unknown_name(site, path):
    assert site.get(f"{HOME}/{path}").status_code == 404


@pytest.mark.parametrize(
    ("query", "events"),
    [
        ({"kind": "restore"}, "restore recovery"),
        ({"kind": "operation", "who": "billing"}, "offsets_reset"),
        ({"topic": "carts"}, "topic_deleted"),
    ],
)
def test_the_timeline_filters_operations_like_its_query(site, database, query, events):
    items = site.get(f"{HOME}/timeline.json", params=query).json()["items"]
    with inspect_db.open(database) as opened:
        rows = opened.query("timeline", **query).dicts()
        assert [it["event"] for it in items] == [it["event"] for it in rows] == events.split()


@pytest.mark.parametrize("path", ["", "/timeline", "/topic/orders", "/group/billing"])
def test_a_restore_links_to_its_page(site, path):
    page = site.page(HOME + path)
    assert f'href="{HOME}{RESTORE_PAGE}">Show the restore' in page
    assert (f'{RESTORE_PAGE}"><rect class="restore"' in page) == (path.count("/") == 2)


def test_many_topics_that_come_and_go_hide_no_other_kind(tmp_path):
    kinds = ("topic_created", "topic_deleted")
    lines = b"".join(line(9, kind, f"test-{n}") for n in range(100) for kind in kinds)
    text = read_text(Site({"a": build(tmp_path, lines)}).page(HOME))
    assert all(it in text for it in ("Backup restored", "Repaired", CHANGE, "test-99"))
    assert "12 of 207 operations are shown" in text


@pytest.mark.parametrize(
    ("count", "text"),
    [(b"0", "It moved no group."), (b"3", "only 0 of 3 moves. The others are unknown.")],
)
def test_a_restore_without_moves_says_why(tmp_path, count, text):
    later = RESTORE.replace(b"T14", b"T20").replace(b'groups":1', b'groups":' + count)
    site = Site({"a": build(tmp_path, later)})
    assert text in read_text(site.page(HOME + RESTORE_PAGE.replace("T14", "T20")))


@pytest.mark.parametrize(
    "path", ["", "/topic/orders", "/group/billing", "/timeline?kind=operation"]
)
def test_without_a_history_the_operations_are_unknown(path):
    page = browse_help.site("small-healthy").page(f"/-/cursus/small-healthy{path}")
    assert "Unknown: this database has no history of operations." in page


def test_the_directory_of_one_topic_has_no_history(database, tmp_path):
    inspect_db.build(database.with_name("log") / "orders", tmp_path / "a.db", jobs=1)
    site = Site({"a": tmp_path / "a.db"})
    assert "this topic Unknown: this needs the whole" in read_text(
        site.page(f"{HOME}/topic/orders")
    )


def test_a_topic_shows_a_recorded_change_once_and_says_what_is_not_recorded(tmp_path):
    store = TimedStore(tmp_path / "log")
    with store.running() as storage:
        for name in ("whole", "gap"):
            storage.create_topic(name, {"partitions": 1})
            storage.alter_topic(name, {"partitions": 2})
    history = store.log_dir / layout.RESTORE_HISTORY
    history.write_bytes(b"".join(history.read_bytes().splitlines(keepends=True)[:-1]))
    inspect_db.build(store.log_dir, tmp_path / "a.db", jobs=1)
    site = Site({"a": tmp_path / "a.db"})
    whole, gap = (read_text(site.page(f"{HOME}/topic/{it}")) for it in ("whole", "gap"))
    assert ("partitions: 1 → 2" in whole, "Definition changed" in whole) == (True, False)
    assert re.search("no operation records them.* Definition changed", gap)


def test_a_group_names_a_recorded_truncation_and_reset_without_doubt(tmp_path):
    store = HourlyStore(tmp_path / "log")
    with store.running() as storage:
        store.work([1, 2], "billing", partitions=1)
        storage.truncate_topic("orders", 1)
        store.work([3, 4, 5], "billing", partitions=1)
        store.write(6 * HOUR, count=50)
        storage.reset_offsets("billing", "orders", {0: 53})
    inspect_db.build(store.log_dir, tmp_path / "a.db", jobs=1)
    text = read_text(Site({"a": tmp_path / "a.db"}).page(f"{HOME}/group/billing"))
    assert "group deleted by a truncation of the topic" in text
    assert re.search("3 to 52 50 .* a recorded reset", text)


@pytest.mark.parametrize("resets", [[{0: 1}, {0: 2}], [{0: 1, 1: 1}, {0: 2}]])
def test_a_reset_is_no_work_on_a_backlog(tmp_path, resets):
    store = HourlyStore(tmp_path / "log")
    with store.running() as storage:
        store.work(range(1, 4), "billing")
        storage.register_group("replay", "orders", 2)
        for hours, offsets in zip((range(4, 10), range(10, 30)), resets, strict=True):
            store.work(hours, "billing")
            storage.reset_offsets("replay", "orders", offsets)
    inspect_db.build(store.log_dir, tmp_path / "a.db", jobs=1)
    site = Site({"a": tmp_path / "a.db"})
    assert "look stuck stalled partition replay has not moved" in read_text(
        site.page(f"{HOME}/groups")
    )
    text = read_text(site.page(f"{HOME}/group/replay"))
    assert "working through a backlog" not in text
    assert "9 Sep 2026, 13:00:00 reset current" in text
    assert "reset current" not in read_text(site.page(f"{HOME}/group/billing"))


@pytest.mark.parametrize(
    ("later", "is_kept"),
    [
        (b"", True),
        (line(9, "repair", "orders", partition=0, details={"offsets": [[2, 3], "odd"]}), True),
        (line(9, "repair", "orders", partition=0, details={"offsets": [[0, 1]]}), False),
        (line(9, "topic_truncated", "orders"), False),
        (OLD_RESTORE, False),
    ],
    ids=["kept", "other repair", "put back", "truncated", "recovery"],
)
def test_a_kept_record_says_that_it_has_changed(tmp_path, later, is_kept):
    store = HourlyStore(tmp_path / "log")
    with store.running():
        for hour in (1, 2, 3, 7, 8):
            store.write(hour * HOUR)
    store.record_restores((4, 6))
    (log,) = store.log_dir.glob("orders/partition_0_*.log")
    log.write_bytes(log.read_bytes().replace(b"7200-0", b"7200-!").replace(b"25200-0", b"25200-!"))
    assert keep_records(Durable(), str(store.log_dir), "orders", 0, [range(5)]) == 2
    with (store.log_dir / layout.RESTORE_HISTORY).open("ab") as history:
        history.write(later)
    inspect_db.build(store.log_dir, tmp_path / "a.db", jobs=1)
    site = Site({"a": tmp_path / "a.db"})
    before, intact, after = (
        read_text(site.page(site.get(f"{HOME}/topic/orders/0/offset/{it}").headers["location"]))
        for it in (1, 2, 3)
    )
    kept = r"The record has changed since it was written.* kept on .* by .* \(Unix account\)"
    assert (bool(re.search(kept, before)), "None was compared" in before) == (is_kept, not is_kept)
    assert "The record is as it was written" in intact
    assert ["may have belonged" in it for it in (before, after)] == [False, True]


def test_a_reset_from_before_a_recovery_says_nothing_about_later_commits(tmp_path):
    store = HourlyStore(tmp_path / "log")
    with store.running():
        store.work([1, 2], "billing", partitions=1)
    commit = {"group": "billing", "epoch": 1, "revision": 2, "old": {"0": 1}, "new": {"0": 2}}
    lines = line(0, "offsets_reset", "orders", **commit) + OLD_RESTORE
    (store.log_dir / layout.RESTORE_HISTORY).write_bytes(lines)
    inspect_db.build(store.log_dir, tmp_path / "a.db", jobs=1)
    assert "reset current" not in read_text(
        Site({"a": tmp_path / "a.db"}).page(f"{HOME}/group/billing")
    )
    with inspect_db.open(tmp_path / "a.db") as database:
        passed = database.sql("select kind from passed_records").dicts()
        assert [it["kind"] for it in passed] == ["commit", "commit"]


def test_odd_names_and_values_stay_text(tmp_path):
    odd, url = "<i>\x1b\0\udcff", "~3Ci~3E~1B~00~FF"
    values = {odd: [odd], "nested": {odd: odd}}
    lines = line(9, "topic_changed", odd, Actor(principal=odd, address=odd), new=values)
    lines += line(9, "topic_deleted", odd, details={"groups": {odd: 1}})
    lines += line(9, "offsets_reset", "orders", group=odd, old={"0": odd}, new={"0": 1, odd: []})
    site = Site({"a": build(tmp_path, lines)})
    for path in ("", "/timeline", "/topics", f"/topic/{url}", f"/group/{url}"):
        page = site.page(HOME + path)
        assert "Topic deleted" in page
        assert r"&lt;i&gt;\x1b\x00\xff" in page
        assert not re.search("<i>|[\x1b\0]", page)
    assert site.json(f"{HOME}/topic/{url}.json")["operations"][1]["principal"] == odd


@pytest.mark.parametrize("table", ["operations", "topics", "consumer_groups", "files"])
def test_operations_need_permission_for_all_that_they_name(database, table):
    rules = {"databases": {"a": {"allow_sql": False, "tables": {table: {"allow": False}}}}}
    site = Site({"a": database}, metadata=rules)
    pages = ("overview", "topics", "topic/orders", "topic/carts", "group/billing", "timeline")
    paths = [f"{HOME}/{it}" for it in (*pages, RESTORE_PAGE[1:])]
    paths += ["/a/operations", "/a/events", "/a/restores", "/a/query-timeline"]
    for path in [*(f"{it}.json" for it in paths), "/a/query-topic_history.json?topic=orders"]:
        assert not re.search(r"10\.0\.0\.[79]|bob as root", site.get(path).text), path
    if table == "operations":
        assert len(site.json(f"{HOME}/overview.json")["restores"]) == 2
        for path in ("", "/topics", "/topic/orders", "/group/billing"):
            assert 'id="operations"' not in site.page(HOME + path)
