"""Notes and pages tell a past that compaction has removed from one in which nothing happened."""

import html
import re
from contextlib import closing

import pytest
from support.browse_help import Site
from support.growing_stores import Store
from support.sent_evidence import run_inspector, write_reports
from support.topic_epochs import SECOND, World

import inspect_db
from cursus.formats.consumer_offsets.keys import group_key, offset_key, partition_of
from cursus.layout import INTERNAL_TOPIC


def at(minute):
    """A time shortly after the action of this minute. The world begins at 12:26:40."""
    hour, minute = divmod(12 * 60 + 26 + minute, 60)
    return f"2020-09-13T{hour}:{minute:02}:50Z"


def compact(world):
    for topic, partition in world.storage.partitions:
        if topic == INTERNAL_TOPIC:
            world.storage.partition(topic, partition).roll()
    world.compact_offsets()


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Each action takes a minute. The comments give its number and the time at which it begins."""
    folder = tmp_path_factory.mktemp("compacted")
    with closing(World(folder / "data")) as world:
        for topic in ("orders", "labels", "offers"):  # 0 to 5
            world.create(topic)
            world.send(topic, 0, 12)
        world.register("billing", "orders")  # 6
        for _ in range(3):  # 7 to 9, at 12:35:40
            world.read("billing", 0, 1)
        world.register("printer", "labels")  # 10
        world.read("printer", 0, 7)
        world.delete_group("printer")
        world.register("printer", "labels")  # 13, at 12:39:40
        world.read("printer", 0, 1)
        world.register("promo", "offers")  # 15
        world.read("promo", 0, 2)
        world.read("promo", 0, 3)  # 17, at 12:43:40
        world.register("unused", "offers")
        world.delete_group("unused")
        world.delete_group("promo")  # 20, at 12:46:40
        compact(world)
        world.register("trial", "orders")  # 21
        world.read("trial", 0, 4)
        world.delete_group("trial")  # 23
        world.register("back", "orders")
        world.delete_group("back")  # 25
        world.register("back", "orders")
        world.read("billing", 0, 1)  # 27
    inspect_db.build(folder / "data", folder / "a.db", jobs=1)
    return folder / "a.db"


@pytest.fixture(scope="module")
def database(store):
    with inspect_db.open(store, attached={"old": store}) as opened:
        yield opened


@pytest.fixture(scope="module")
def site(store):
    return Site({"a": store})


def find_times(notes):
    return re.findall(r"from before 2020-09-13T(\S+)Z\.", " ".join(notes))


def names_in(notes, words):
    return re.findall(r'"([^"]+)"', " ".join(note for note in notes if words in note))


def text_of(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


def test_the_note_gives_the_time_the_consequence_and_the_advice(database):
    assert database.query("offset_history", group="billing").notes == (
        'earlier revisions of group "billing" are no longer on disk, usually because compaction '
        "has removed them. The missing revisions are from before 2020-09-13T12:35:41Z. The history "
        "does not include these commits. If you have older backups, build the database again with "
        "`--history BACKUPS` to add the history that they contain.",
    )


@pytest.mark.parametrize(
    ("sql", "time"),
    [
        ("snapshots where group_name = 'billing'", "12:35:41"),
        ("snapshots where topic = 'orders'", "12:35:41"),
        ("snapshots where topic = 'labels'", "12:39:41"),
        ("snapshots", "12:46:41"),
        ("offset_losses where group_name = 'printer'", "12:39:41"),
        ("lifecycle_records where group_name = 'printer'", "12:39:41"),
    ],
)
def test_the_time_is_that_of_the_scope(database, sql, time):
    assert find_times(database.sql(f"select 1 from {sql}").notes) == [time]


def test_the_time_covers_the_gaps_after_the_moment(database):
    notes = database.query("offsets_at", moment=at(7)).notes
    assert find_times(notes) == ["12:46:41"]
    assert database.query("offsets_at", group="billing", moment="2020-09-13T12:35:41Z").notes == ()


def test_the_time_covers_a_missing_epoch_between_two_others(tmp_path):
    """Old records can remain in a partition to which the group's key no longer maps."""
    store = Store()
    store.add_topic("orders", 1, 5)
    store.register("billing", "orders", 1)
    store.commit("billing", "orders", [3], step=3)
    store.epochs["billing"] += 3
    store.second += 3600
    store.register("billing", "orders", 1)
    store.commit("billing", "orders", [1])
    with inspect_db.open(store.build(tmp_path)) as database:
        (note,) = database.query("offset_history", group="billing").notes
    assert "from before 2026-09-08T09:00:05Z." in note


def test_the_time_covers_a_topic_in_which_a_pattern_has_lost_all_commits(tmp_path):
    """The registrations are in another partition than the commits, and remain."""
    with closing(World(tmp_path / "data")) as world:
        storage = world.storage
        for topic in ("orders", "offers"):
            world.create(topic)
            world.send(topic, 0, 4)
        storage.register_group("billing", "o*", 1)
        for topic in ("orders", "offers"):
            storage.commit_offsets("billing", topic, {0: 3})
        world.now += 60 * SECOND
        storage.delete_group("billing")  # at 12:31:40
        storage.register_group("billing", "o*", 1)
        storage.commit_offsets("billing", "orders", {0: 1})
        partition = partition_of(offset_key("billing", "orders"), 4)
        assert partition != partition_of(group_key("billing"), 4)
        storage.partition(INTERNAL_TOPIC, partition).roll()
        storage.compact(INTERNAL_TOPIC, partition)
    inspect_db.build(tmp_path / "data", tmp_path / "a.db", jobs=1)
    with inspect_db.open(tmp_path / "a.db") as database:
        orders, offers = (
            database.query("offset_history", group="billing", topic=topic).notes
            for topic in ("orders", "offers")
        )
    assert (find_times(orders), offers) == (["12:31:41"], ())


def test_a_result_names_the_option_once(database, site):
    sql = "select 1 from snapshots, lifecycle_records, old.snapshots limit 1"
    notes = database.sql(sql).notes
    assert (len(find_times(notes)), " ".join(notes).count("--history")) == (3, 1)
    notes = site.json("/a.json?sql=select+1+from+snapshots,lifecycle_records")["notes"]
    assert (len(find_times(notes)), " ".join(notes).count("--history")) == (2, 1)


@pytest.mark.parametrize(
    ("path", "time"),
    [
        ("group/billing", "12:35:41"),
        ("group/printer", "12:39:41"),
        ("topic/orders", "12:35:41"),
        ("topic/labels", "12:39:41"),
        ("timeline", "12:46:41"),
    ],
)
def test_a_page_gives_the_time_and_names_the_option_once(site, path, time):
    text = text_of(site.page(f"/-/cursus/a/{path}"))
    assert (set(find_times([text])), text.count("--history")) == ({time}, 1)


def test_reports_give_neither_a_time_nor_the_advice(store, tmp_path):
    write_reports(store.with_name("data"), tmp_path / "reports")
    inspect_db.build(tmp_path / "reports", tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as database:
        notes = database.query("offset_history", group="billing").notes
    assert notes[-1] == (
        'earlier revisions of group "billing" are no longer on disk, usually because compaction '
        "has removed them. The history does not include these commits."
    )


@pytest.mark.parametrize(
    ("topic", "since", "until", "groups"),
    [
        ("orders", 7, 8, ["billing"]),
        ("labels", 10, 11, ["printer"]),
        ("offers", 15, 16, ["promo"]),
        ("orders", 2, 5, []),  # before the registration
        ("orders", 10, 20, []),  # between two consecutive revisions
        ("offers", 18, 19, []),  # after the last commit of a group that has only its tombstone
    ],
)
def test_a_chart_says_where_commits_are_gone(site, topic, since, until, groups):
    page = site.page(f"/-/cursus/a/topic/{topic}?since={at(since)}&until={at(until)}")
    text = text_of(page.partition("<h2>Partitions")[0])
    assert re.findall(r'revisions of group "(\w+)" are no longer on disk', text) == groups
    assert ("does not mean that a group had stopped" in text) == bool(groups)
    assert not (groups and "no commit" in text)


@pytest.fixture(scope="module")
def gap_and_outage(tmp_path_factory):
    """Revisions 3 to 9 are missing after 08:00. The group made no commit from 09:00 to 10:00."""
    store = Store()
    store.register("billing", "orders", 1)
    for offset, step, pause in ((1, 1, 0), (2, 1, 0), (10, 8, 3600), (11, 1, 3600)):
        store.second += pause
        store.commit("billing", "orders", [offset], step=step)
    store.add_topic("orders", 1)
    return Site({"a": store.build(tmp_path_factory.mktemp("gap"))})


@pytest.mark.parametrize(
    ("hour", "has_gap", "is_empty"),
    [("07", False, True), ("08", True, False), ("09", False, False)],
)
def test_a_span_without_a_line(gap_and_outage, hour, has_gap, is_empty):
    span = f"since=2026-09-08T{hour}:10:00Z&until=2026-09-08T{hour}:50:00Z"
    text = text_of(gap_and_outage.page(f"/-/cursus/a/topic/orders?{span}"))
    assert ("no longer on disk" in text, "no commit in this span" in text) == (has_gap, is_empty)


def test_the_chart_of_a_group_dashes_a_gap_but_not_an_outage(gap_and_outage):
    page = gap_and_outage.page("/-/cursus/a/group/billing?axis=time")
    paths = dict(re.findall(r'<path class="series s0( gap|)" d="([^"]*)"', page))
    across = {kind: re.findall(r"([MHL])(\d+)\.", path) for kind, path in paths.items()}
    assert across == {
        "": [("M", "2"), ("H", "2"), ("M", "50"), ("H", "98")],
        " gap": [("M", "2"), ("L", "50")],
    }
    assert "commits no longer on disk" in page


@pytest.mark.parametrize(
    ("group", "minute", "is_proven"),
    [
        ("printer", 11, False),  # it stood at 7
        ("printer", 12, False),  # its tombstone is gone
        ("promo", 16, False),
        ("promo", 21, True),
        ("billing", 5, True),
        ("back", 25, True),
    ],
)
def test_offsets_at_denies_a_registration_only_on_proof(database, group, minute, is_proven):
    notes = database.query("offsets_at", group=group, moment=at(minute)).notes
    denied = names_in(notes, "had no current registration")
    unknown = names_in(notes, "may have had offsets at that time")
    assert (denied, unknown) == (([group], []) if is_proven else ([], [group]))


@pytest.mark.parametrize(
    ("condition", "groups"),
    [
        ("true", ["promo", "trial"]),
        ("topic = 'offers'", ["promo"]),
        ("group_name = 'trial'", ["trial"]),
        ("group_name = 'printer'", []),  # it came back
        ("group_name = 'unused'", []),  # it had no offsets
    ],
)
def test_offset_losses_names_the_deleted_groups_of_its_scope(database, condition, groups):
    notes = database.sql(f"select * from offset_losses where {condition}").notes
    assert names_in(notes, "the deletion of") == groups


@pytest.mark.parametrize(("group", "offset"), [("trial", 4), ("promo", 5)])
def test_the_note_leads_to_the_last_offsets(store, database, capsys, group, offset):
    """Compaction has removed the registration of promo, and left its tombstone."""
    (note,) = (it for it in database.query("offset_losses", group=group).notes if "deletion" in it)
    query, parameter = re.search(r"query (\w+) with .* the parameter (\w+)", note).groups()
    code, out, _ = run_inspector(
        capsys, "query", store, query, "-p", f"{parameter}={group}", "--csv"
    )
    header, *_, last = (line.split(",") for line in out.splitlines())
    assert (code, last[header.index("committed_offset")]) == (0, str(offset))
