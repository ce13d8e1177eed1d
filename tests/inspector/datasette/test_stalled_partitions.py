"""The query ``stalled_partitions`` and its sections agree with the commits that a group made."""

import re
import shutil
import sqlite3
from contextlib import closing
from random import Random

import pytest
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from inspect_db.schema import read_sql_script

COLUMNS = ("partition", "committed_offset", "unread", "since", "moved_revision", "commits_since")


def list_stalls(path):
    with inspect_db.open(path) as database:
        rows = database.query("stalled_partitions").dicts()
    return [tuple(row[name] for name in COLUMNS) for row in rows]


def write_commits(folder, partitions):
    """Each commit advances one of ``partitions`` by a record. Partition 3 has only one record."""
    world = World(folder / "data")
    world.create("orders", 4)
    for partition, count in enumerate((40, 40, 40, 1)):
        world.send("orders", partition, count)
    world.register("billing", "orders")
    for partition in partitions:
        world.read("billing", partition, 1)
    return world


def build(world):
    path = world.directory.with_name("a.db")
    inspect_db.build(world.close(), path, jobs=1)
    return path


@pytest.fixture(scope="module")
def stalled(tmp_path_factory):
    return build(write_commits(tmp_path_factory.mktemp("stalled"), [3, 1, 1, *[0] * 11]))


def test_only_unmoved_partitions_with_unread_records_are_listed(stalled):
    assert list_stalls(stalled) == [
        (2, None, 40, "never committed", None, 14),
        (1, 2, 38, "exactly", 3, 11),
    ]


@pytest.mark.parametrize("path", ["/-/cursus/a/group/billing", "/a/query-stalled_partitions"])
def test_a_stall_links_to_the_next_record(path, stalled):
    section = Site({"a": stalled}).page(path).rpartition('id="stalled"')[2]
    assert re.findall(r"/topic/orders/(\d)/offset/(\d+)", section)[:2] == [("2", "0"), ("1", "2")]


def test_a_user_who_may_not_view_the_history_keeps_the_overview(stalled):
    denied = {"databases": {"a": {"tables": {"snapshot_offsets": {"allow": False}}}}}
    assert "stalled" not in Site({"a": stalled}, metadata=denied).json("/-/cursus/a/overview.json")


def test_an_offset_that_went_back_has_stood_since_its_return(stalled, tmp_path):
    path = shutil.copyfile(stalled, tmp_path / "a.db")
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            "insert into snapshots (group_name, topic, epoch, revision, code, disputed, file_id, "
            "position) values ('billing', 'orders', 1, 12, 'offset_regression', 0, 1, 1); "
            "insert into snapshot_offsets values (1, 1, 1, 9);"
            + read_sql_script("load", "stalls.sql")
        )
    assert list_stalls(path)[1] == (1, 2, 38, "exactly", 13, 1)


@pytest.mark.slow
def test_compaction_leaves_a_lower_bound(tmp_path):
    world = write_commits(tmp_path, [1, *[0] * 14])
    world.compact_offsets()
    path = build(world)
    with closing(sqlite3.connect(path)) as connection:
        assert sorted(connection.execute("select revision from snapshots")) == [(14,), (15,)]
    assert list_stalls(path)[2] == (1, 1, 39, "at least since", 14, 1)
    page = Site({"a": path}).page("/-/cursus/a/group/billing?axis=commits")
    assert "at least since revision 14" in page
    assert re.findall(r'<text class="first"[^>]*>([^<]*)', page) == ["revision 14"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_last_move_is_that_of_the_ledger(seed, tmp_path):
    commits = [3, 2, 1, *Random(seed).choices(range(3), (20, 3, 1), k=35), 0]
    last_moves = {partition: revision for revision, partition in enumerate(commits, 1)}
    rows = list_stalls(build(write_commits(tmp_path, commits)))
    assert {row[0]: row[4] for row in rows} == {1: last_moves[1], 2: last_moves[2]}
