"""A group that grows with its topic has lost nothing, in SQL and on the pages."""

import re
import shutil

import pytest
from support.browse_help import Site
from support.database_help import rows
from support.growing_stores import Store
from support.topic_epochs import World

import inspect_db
from inspect_db.cli.program import run


def text_of(page):
    return " ".join(re.sub("<[^>]*>", " ", page).split())


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """``orders`` grows twice. ``idle`` stops before that, and ``late`` starts at the end."""
    folder = tmp_path_factory.mktemp("grown")
    world = World(folder / "data")
    world.create("orders")
    for group in ("billing", "idle", "again"):
        world.register(group, "orders")
    world.send("orders", 0, 12)
    lifecycle = world.storage.inner.lifecycle
    world.storage.run(lifecycle.register_group("late", "orders", at_latest=True))
    for group in ("billing", "idle", "again"):
        world.read(group, 0, 3)
    shutil.copytree(world.directory, folder / "before")
    world.create("orders", 2)
    world.send("orders", 1, 4)
    world.read("billing", 1, 2)
    world.delete_group("again")
    grown = world.create("orders", 3)
    world.register("again", "orders")
    world.read("billing", 1, 1)
    world.send("orders", 0, 2)
    world.storage.commit_offsets("late", "orders", {0: 14})
    inspect_db.build(world.close(), folder / "a.db", jobs=1)
    return folder, grown.end


def query(shop, name, columns, **values):
    with inspect_db.open(shop[0] / "a.db") as database:
        answer = database.query(name, **values)
        return [tuple(row[it] for it in columns.split()) for row in answer.dicts()]


def test_the_epochs_show_each_growth(shop):
    sql = "select group_name, epoch, state, grown_from from group_lives where group_name < 'c'"
    assert rows(shop[0] / "a.db", sql) == [
        *[("again", 1, "grown", None), ("again", 2, "over", 1), ("again", 4, "current", None)],
        *[("billing", 1, "grown", None), ("billing", 2, "grown", 1), ("billing", 3, "current", 1)],
    ]


def test_only_a_deletion_is_a_loss(shop):
    columns = "group_name epoch_before offset_before epoch_after cause repeated_at_most"
    assert query(shop, "offset_losses", columns) == [("again", 2, 3, 4, "group_deleted", 3)]
    assert query(shop, "never_received", "group_name reason") == [("again", "ended_epoch")]
    assert query(shop, "ignored_commits", "group_name") == [("again",)]
    assert query(shop, "topic_history", "event group_name stood_at", topic="orders") == [
        *[("created", None, None), ("grown", None, None), ("group_ended", "again", "0:3")],
        *[("grown", None, None), ("changed", None, None)],
    ]


def test_the_commits_of_a_life_are_one_sequence(shop):
    columns = "partition first_offset last_offset kind epoch"
    assert query(shop, "forward_steps", columns, group="billing") == [
        (0, 0, 2, "first_commit", 1),
        (1, 0, 1, "first_commit", 2),
        (1, 2, 2, "commit", 3),
    ]
    columns = "partition since moved_revision commits_since"
    assert query(shop, "stalled_partitions", columns, group="billing") == [(0, "exactly", 1, 2)]
    columns = "group_name partition committed_offset"
    assert query(shop, "offsets_at", columns, moment=shop[1]) == [
        ("billing", 0, 3),
        ("billing", 1, 2),
        ("idle", 0, 3),
    ]


def test_a_growth_is_no_activity_of_the_group(shop):
    ((committed_at,),) = query(shop, "offset_history", "committed_at", group="idle")
    assert query(shop, "unread", "partition committed_at", group="idle")[0] == (0, committed_at)
    sql = "select last_activity from _group_totals where group_name = 'idle'"
    assert rows(shop[0] / "a.db", sql) == [(committed_at,)]
    assert query(shop, "stalled_partitions", "partition", group="idle") == []


def test_a_start_at_the_end_is_neither_read_nor_missed(shop):
    columns = "first_offset last_offset kind may_be_start"
    assert query(shop, "forward_steps", columns, group="late") == [(12, 13, "first_commit", 0)]
    assert query(shop, "never_received", "reason", group="late") == []


def test_the_pages_call_it_a_growth(shop):
    site = Site({"a": shop[0] / "a.db"})
    billing = text_of(site.page("/-/cursus/a/group/billing"))
    assert "Epoch 3 (grown twice)" in billing
    assert "Grown with orders to 3 partitions" in billing
    assert "It kept its offsets: partition 0 at 3 ; 1 at 2" in billing
    assert not re.search("created again|began again|deleted|earlier epoch", billing)
    assert "(created again once, grown once)" in text_of(site.page("/-/cursus/a/group/again"))
    assert "It starts at these offsets" in site.page("/-/cursus/a/group/late")
    timeline = text_of(site.page("/-/cursus/a/timeline?who=idle&kind=registration"))
    assert "Group grown idle orders to 3 partitions, with its offsets" in timeline
    groups = site.json("/-/cursus/a/topic/orders.json")["progress"]["groups"]
    (line,) = next(group["lines"] for group in groups if group["group_name"] == "billing")
    assert [(it["offset"], it["between"]) for it in line["points"]] == [
        (3, "nothing"),
        (5, "nothing"),
        (6, "nothing"),
    ]


def test_a_diff_tells_a_growth_from_a_new_life(shop, capsys):
    run(["diff", str(shop[0] / "before"), str(shop[0] / "data")])
    output = " ".join(capsys.readouterr().out.split())
    assert "group billing grows from 1 to 3 partitions (epoch 1 becomes 3)" in output
    assert "group again: epoch changes from 1 to 4" in output


def grow_store():
    store = Store()
    store.add_topic("orders", 2, 30)
    store.register("billing", "orders", 1)
    store.commit("billing", "orders", [5])
    store.register("other", "orders", 2)  # by this record, a backup is known to be related
    return store


def test_a_growth_that_lost_a_commit_is_a_loss(tmp_path):
    store = grow_store()
    store.commit("billing", "orders", [9])
    store.register("billing", "orders", 2, [5], revision=1)
    sql = "select offset_before, epoch_after, cause, repeated_at_most from offset_losses"
    assert rows(store.build(tmp_path), sql) == [(9, 2, "unexplained", 9)]


@pytest.mark.parametrize("has_backup", [False, True])
def test_compaction_turns_no_growth_into_a_loss(has_backup, tmp_path):
    store = grow_store()
    if has_backup:
        store.back_up()
    store.register("billing", "orders", 2, [5], revision=1)
    store.commit("billing", "orders", [7, 2])
    store.compact_commits()
    with inspect_db.open(store.build(tmp_path)) as database:
        for name in ("offset_losses", "never_received"):
            assert database.query(name).rows == []
        notes = database.query("offset_history", group="billing").notes
    assert any("no longer on disk" in note for note in notes) != has_backup, notes
