"""A group that commits its old offset in a new log is suspected of having skipped records."""

import os

from support.database_help import rows
from support.growing_stores import Store
from support.stored_databases import recorded_json, stored_database
from support.topic_epochs import World

import inspect_db

#: The groups and partitions of :func:`write_store`, with the expected ``possibly_skipped``.
CASES = [
    ("truncated", 0, 45),
    ("began-at-0", 0, None),
    ("read-less", 0, None),
    ("read-more", 0, None),
    ("no-commit", 0, None),
    ("recreated", 0, 45),
    ("recreated-and-short", 0, 45),
    ("restored-beside-another-group", 0, None),
    ("restored-alone", 0, None),
    ("restored-after-a-truncation", 0, None),
    ("restored-before-a-truncation", 0, None),
    ("small-offsets", 0, 2),
    ("small-offsets", 1, 3),
    ("small-coincidence", 0, None),
    ("small-coincidence", 1, None),
    ("one-partition", 0, 45),
    ("one-partition", 1, None),
    ("highest-offset", 0, "18446744073709551615"),
]


def write_store(folder):
    """Give each group a topic of the same name."""
    world = World(folder)

    def commit(name, offsets):
        world.register(name, name)
        for offset in offsets:
            world.storage.commit_offsets(name, name, offset)

    def recreate(name):
        world.delete(name)
        world.create(name)

    def restart(name, before, event, *after, records=0):
        world.create(name, len(before))
        commit(name, [before])
        event(name)
        world.send(name, 0, records)
        commit(name, after)

    restart("truncated", {0: 45}, world.truncate, {0: 45}, {0: 60})
    restart("began-at-0", {0: 45}, world.truncate, {0: 0}, {0: 45})
    restart("read-less", {0: 45}, world.truncate, {0: 5}, {0: 45})
    restart("read-more", {0: 45}, world.truncate, {0: 60})
    restart("no-commit", {0: 45}, world.truncate)
    restart("recreated", {0: 45}, recreate, {0: 45}, records=48)
    restart("recreated-and-short", {0: 45}, recreate, {0: 45})
    restart("small-offsets", {0: 2, 1: 3}, world.truncate, {0: 2, 1: 3})
    restart("small-coincidence", {0: 2, 1: 30}, world.truncate, {0: 2, 1: 3})
    restart("one-partition", {0: 45, 1: 30}, world.truncate, {0: 45, 1: 3})
    restart("highest-offset", {0: 2**64 - 1}, world.truncate, {0: 2**64 - 1})
    for name in (name for name, _, _ in CASES if name.startswith("restored")):
        world.create(name)
        if name == "restored-after-a-truncation":
            world.truncate(name)
        if name in {"restored-beside-another-group", "restored-before-a-truncation"}:
            world.register(f"witness-{name}", name)
        world.send(name, 0, 4)
        commit(name, [{0: 4}])
        world.delete_group(name)
        commit(name, [{0: 4}])
    world.truncate("restored-before-a-truncation")
    world.close()
    for path in (folder / "restored-beside-another-group").iterdir():
        os.utime(path)  # only the other group shows that this log is the old one
    return folder


def read_suspicions(path):
    with inspect_db.open(path) as database:
        answer = database.query("offset_losses")
        assert database.sql("select * from offset_losses").columns[-1] == "possibly_skipped"
    assert answer.columns[-1] == "possibly_skipped"
    return sorted((row[0], row[2], row[-1]) for row in answer.rows)


def test_only_an_old_offset_in_a_new_log_is_suspected(tmp_path):
    inspect_db.build(write_store(tmp_path / "data"), tmp_path / "a.db", jobs=1)
    assert read_suspicions(tmp_path / "a.db") == sorted(CASES)


def test_a_database_of_schema_10_gets_the_column_and_keeps_its_values():
    path, recorded = stored_database(10, "old-offsets"), recorded_json(10, "old-offsets")
    assert read_suspicions(path) == sorted(CASES)
    with inspect_db.open(path) as database:
        rows = [list(row[:-1]) for row in database.query("offset_losses").rows]
    assert rows == recorded["queries"]["offset_losses"]["rows"]


def test_a_group_can_move_back_twice_from_the_same_offset(tmp_path):
    store = Store()
    store.add_topic("orders", 1, 10)
    store.register("billing", "orders", 1)
    for offset in (10, 5, 10, 3, 10, 7):
        store.commit("billing", "orders", [offset])
    sql = "select offset_before, offset_after, cause from offset_losses"
    assert rows(store.build(tmp_path), sql) == [(10, 3, "moved_back")]
