"""The pages lead with what is unusual, and leave out what is routine."""

import re
import shutil
from datetime import datetime

import apsw
import pytest
from support import browse_help, database_help
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from inspect_db.datasette.charts.axes import TimeAxis
from inspect_db.datasette.permissions import _required_tables
from inspect_db.pages.consumers import missed_marks, missed_records

HOME = "/-/cursus/a"
MISSED = {"late": "missed records", "leapt": "probably missed records"}


def read_text(page):
    return " ".join(re.sub("<[^>]*>", " ", page[page.index("<main") :]).split())


def list_marks(page):
    return dict(re.findall(r'group/([\w-]+)#never"><span class="badge warn">([^<]+)', page))


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Retention has overtaken ``late`` and ``leapt``. Only the latter has read on since."""
    world = World(tmp_path_factory.mktemp("short") / "data")
    world.create("orders")
    world.send("orders", 0, 120)
    for group in ("default-group", "healthy", "late", "leapt"):
        world.register(group, "orders")
    for group in ("late", "leapt", *["healthy"] * 30):
        world.read(group, 0, 4)
    world.retain("orders", 0)
    world.read("leapt", 0, 4)
    inspect_db.build(world.close(), path := world.directory.with_name("a.db"), jobs=1)
    return path


@pytest.fixture(scope="module")
def site(store):
    return Site({"a": store})


@pytest.mark.parametrize("path", ["", "/groups", "/groups?only=troubled"])
def test_lists_mark_the_groups_that_missed_records(site, path):
    assert list_marks(site.page(HOME + path)) == MISSED
    for group in MISSED:
        assert 'id="never"' in site.page(f"{HOME}/group/{group}")


def test_a_limited_search_says_so_and_covers_the_rows_shown(store, tmp_path, monkeypatch):
    monkeypatch.setattr(missed_marks, "MAX_POSITIONS", 1)
    site = Site({"a": shutil.copy(store, tmp_path)})
    assert "too many groups and partitions" in site.page(HOME)
    assert list_marks(site.page(f"{HOME}/groups?q=late")) == {"late": MISSED["late"]}


@pytest.mark.slow
def test_the_marks_need_permission_but_the_list_does_not(store, site):
    assert list_marks(site.page(f"{HOME}/groups"))  # the result is cached now
    for table in ("damage", "group_lives", "segments"):
        rules = {"databases": {"a": {"tables": {table: {"allow": False}}}}}
        assert not list_marks(Site({"a": store}, metadata=rules).page(f"{HOME}/groups"))


def test_the_cached_marks_depend_only_on_tables_that_the_view_checks(store):
    required, read = _required_tables(), set()

    def note_read(operation, table, *_):
        if operation == apsw.SQLITE_READ:
            read.update(required.get(table, ()))
        return apsw.SQLITE_OK

    connection = apsw.Connection(str(store), flags=apsw.SQLITE_OPEN_READONLY)
    connection.authorizer = note_read
    assert missed_marks.survey_groups(connection).missed
    assert read <= {table for name in missed_records.TABLES for table in required[name]}


def test_a_topic_shows_only_what_differs_from_the_defaults(site):
    shown, folded = read_text(site.page(f"{HOME}/topic/orders")).split("Other settings")
    assert "Partition Log start Log end Records Segments Size Partition 0" in shown
    assert "Group Last commit" in shown
    assert "Files of the directory History" in shown
    assert "Settings Retention" in shown
    assert "Partitioner hash_key" in folded
    assert not re.search(r"default-group|What happened|Largest records| 0 s earlier", shown)


def test_a_group_shows_ten_routine_revisions(site):
    page = site.page(f"{HOME}/group/healthy")
    assert "10 of 30 revisions are shown. All 30 revisions" in read_text(page)
    assert "superseded" not in page
    assert len(site.json(f"{HOME}/group/healthy.json")["epochs"][0]["revisions"]) == 30


@pytest.mark.parametrize("path", ["", "/topic/orders", "/group/leapt", "/timeline"])
def test_no_caveat_about_a_compaction_that_never_ran(site, path):
    assert "compaction" not in site.page(HOME + path).lower()


def test_a_week_has_a_tick_for_each_day():
    ticks = TimeAxis(datetime(2026, 9, 8, 8), datetime(2026, 9, 15, 8)).list_ticks()
    assert [label for _, label in ticks] == [f"{day} Sep" for day in range(9, 16)]


def test_the_headline_says_all_about_one_orphan():
    site = browse_help.site(name := "orphan-with-a-checkpoint")
    headline, rest = site.page(f"/-/cursus/{name}").split("</section>", 1)
    assert "Do not delete it." in headline
    assert not re.search('bad">orphan<|class="steps"', rest)
    steps = read_text(site.page(f"/-/cursus/{name}/findings"))
    assert "2. topic storage refuses" in steps
    assert "not reached nothing found" not in steps


def show_part(name, part, tmp_path):
    """The text of the overview of one report or topic directory of a fixture."""
    (source := tmp_path / "input" / part).parent.mkdir()
    if part.endswith(".json"):
        source.write_text(browse_help.site(name).page(f"/-/cursus/{name}/{part}"))
    else:
        shutil.copytree(database_help.log_dir(name) / part, source)
    inspect_db.build(source, tmp_path / "a.db", jobs=1)
    partial = Site({"a": tmp_path / "a.db"})
    assert partial.json(f"{HOME}/overview.json")["word"] == "UNDETERMINED"
    assert "verdict clean" not in partial.page(HOME)
    return read_text(partial.page(HOME))


@pytest.mark.parametrize(
    ("part", "headline"),
    [
        ("inventory.json", "6 topics and 9 groups"),
        ("consumer-records.json", "9 groups"),
        ("orphans.json", "0 orphans"),
        ("visits", "72 records"),
    ],
)
def test_a_healthy_part_begins_with_its_contents(tmp_path, part, headline):
    text = show_part("small-healthy", part, tmp_path)
    assert text.startswith(f"{headline} in ")
    assert text.lower().count("whether a broker starts") == 1
    assert not re.search("UNDETERMINED|not reached|problem|no topics|not declare|clean|safe", text)


@pytest.mark.parametrize("part", ["inventory.json", "orders"])
def test_a_damaged_part_begins_with_its_problems(tmp_path, part):
    text = show_part("damaged-zero-sector", part, tmp_path)
    assert re.match(r"\d (error|warning)", text)
    assert re.search("(First problem|Damaged log) .*orders.* a broker starts", text)
