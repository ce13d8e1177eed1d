"""Answers about epochs, expiry, settings and copied folders are whole, or say what they lack."""

import json
import os
import shutil
import sqlite3
from contextlib import closing
from dataclasses import fields
from importlib.resources import files
from random import Random

import msgspec
import pytest
from support.browse_help import Site
from support.stored_databases import (
    OLDER,
    content,
    stored_database,
    unpack_release,
)
from support.topic_epochs import SECOND, World, run_random_actions

import inspect_db
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata import later_manifest, log_start, manifest
from cursus.formats.record import Record
from inspect_db import diff
from inspect_db.schema import expand


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path / "data")
    yield made
    made.runtime.close()


def build(log_dir, name="a.db"):
    inspect_db.build(log_dir, log_dir.with_name(name), payload_bytes=200)
    return inspect_db.open(log_dir.with_name(name))


def pick(answer, columns):
    return [tuple(row[column] for column in columns.split()) for row in answer.dicts()]


def read_seventy(world):
    world.create("orders", 2)
    world.send("orders", 0, 100)
    world.register("billing", "orders")
    world.read("billing", 0, 70)


# -- groups that began again -----------------------------------------------------------------------


@pytest.mark.parametrize("first", [None, 40, 70, 100])
@pytest.mark.parametrize("deleted_again", [False, True])
def test_a_group_that_began_again_has_a_loss(first, deleted_again, world):
    read_seventy(world)
    world.delete_group("billing")
    world.register("billing", "orders")
    world.read("billing", 0, first or 0)
    if deleted_again:
        world.delete_group("billing")
    with build(world.close()) as database:
        answer = database.query("offset_losses")
    columns = "partition offset_before offset_after epoch_after began_again repeated_at_most"
    assert pick(answer, columns) == [(0, 70, first, 3, 1, 70)]


def commit_in_three_epochs(world):
    world.create("orders")
    world.send("orders", 0, 50)
    for offset in (20, 5, 35):
        if offset != 20:
            world.delete_group("billing")
        world.register("billing", "orders")
        world.read("billing", 0, offset)
    return world.close()


def test_a_group_can_repeat_what_any_earlier_epoch_read(world):
    with build(commit_in_three_epochs(world)) as database:
        rows = pick(database.query("offset_losses"), "epoch_after offset_before repeated_at_most")
    assert sorted(rows) == [(3, 20, 20), (5, 5, 20)]


def test_repeats_are_unknown_if_an_earlier_epoch_is_gone(world):
    log_dir = commit_in_three_epochs(world)
    build(log_dir).close()
    totals = files("inspect_db.load").joinpath("totals.sql").read_text()
    with closing(sqlite3.connect(log_dir.with_name("a.db"))) as connection:
        connection.execute("delete from group_lives where epoch = 1")
        connection.execute("delete from offset_losses where epoch_before = 1")
        connection.executescript(expand(totals))
        rows = connection.execute("select epoch_after, repeated_at_most from offset_losses")
        assert rows.fetchall() == [(5, None)]


def test_a_first_commit_inside_the_log_may_be_a_skip(world):
    world.create("orders")
    world.send("orders", 0, 50)
    world.pause = 0.01
    world.register("billing", "orders")
    world.storage.commit_offsets("billing", "orders", {0: 40})
    with build(world.close()) as database:
        steps = database.query("forward_steps", group="billing")
    assert pick(steps, "last_offset at_start may_be_start") == [(39, 0, 1)]


def test_repeats_in_a_new_log_are_unknown(world):
    read_seventy(world)
    world.truncate("orders")
    world.send("orders", 0, 80)
    world.register("billing", "orders")
    world.read("billing", 0, 80)
    with build(world.close()) as database:
        (row,) = database.query("offset_losses").dicts()
    assert (row["cause"], row["began_again"], row["repeated_at_most"]) == (
        *("topic_truncated", 1, None),
    )
    assert "whether producers sent the earlier records again" in row["explanation"]


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("seed", range(12))
def test_the_losses_are_those_of_the_ledger(seed, world):
    run_random_actions(world, Random(seed), 160)
    last = {life.group: life.epoch for life in world.group_epochs}
    lives = {(life.group, life.epoch): life for life in world.group_epochs}
    with build(world.close()) as database:
        rows = list(database.query("offset_losses").dicts())
    names = ("group_name", "topic", "epoch_before", "partition", "offset_before")
    assert sorted(tuple(row[name] for name in names) for row in rows) == sorted(
        (life.group, life.topic, life.epoch, partition, offset)
        for life in world.group_epochs
        if life.epoch < last[life.group]
        for partition, offset in life.offsets.items()
    )
    for row in rows:
        got = lives[row["group_name"], row["epoch_before"]].got[row["partition"]]
        later_topics = {
            life.topic
            for life in world.group_epochs
            if life.group == row["group_name"]
            and row["epoch_before"] < life.first_epoch <= row["epoch_after"]
        }
        if row["topic"] in later_topics:
            assert row["repeated_at_most"] is None or row["repeated_at_most"] >= len(got)
        else:
            assert row["repeated_at_most"] == 0


# -- expiry ----------------------------------------------------------------------------------------


def expire(world):
    """Remove all 100 records, as retention does in a quiet topic."""
    world.storage.partition("orders", 0).roll()
    *closed, (base, _) = world.segments("orders", 0)
    assert base == 100
    return lambda: [os.unlink(it) for _, log in closed for it in (log, log.with_suffix(".index"))]


@pytest.mark.parametrize(
    ("commits", "pause", "certainty", "start"),
    [
        pytest.param((50, 100), 60, "unknown", (0, 0), id="read everything"),
        pytest.param((50, 100, 103), 60, "unknown", (0, 0), id="read everything and went on"),
        pytest.param((100, 103), 0.01, "unknown", (1, 0), id="began at the start"),
        pytest.param((103,), 0.01, "unknown", (0, 1), id="began at the end"),
        pytest.param((103,), 60, "probably", (0, 0), id="waited at 0"),
        pytest.param((5, 103), 0.01, "probably", (0, 0), id="fell behind"),
    ],
)
def test_only_a_group_that_leapt_has_probably_missed_records(
    commits, pause, certainty, start, world
):
    world.create("orders")
    world.send("orders", 0, 100)
    remove = expire(world)
    world.send("orders", 0, commits[-1] - 100)
    world.pause = pause
    world.register("billing", "orders")
    for offset in commits:
        world.storage.commit_offsets("billing", "orders", {0: offset})
    log_dir = world.close()
    remove()
    with build(log_dir) as database:
        never = pick(database.query("never_received"), "last_offset certainty")
        steps = pick(database.query("forward_steps", group="billing"), "at_start may_be_start")
    assert max(never) == (99, certainty)
    assert steps[0] == start


def test_only_the_start_record_says_why_first_segments_are_gone(world):
    """Retention deletes 0 to 9, then 10 to 19 are lost, and then retention deletes 20 to 29."""
    log_dir, path = world.directory, world.directory.with_name("a.db")
    record, backup = log_dir / "orders/partition_0.start", log_dir.with_name("backup")
    world.create("orders")
    world.register("billing", "orders")
    world.close()
    with BlockingRuntime.start(str(log_dir)) as runtime:
        for _ in range(4):
            runtime.storage.publish("orders", 0, [Record(payload=b"x" * 2000)] * 10)
            runtime.storage.partition("orders", 0).roll()

    def retain(limit):
        with BlockingRuntime.start(str(log_dir)) as runtime:
            runtime.storage.alter_topic("orders", {"retention_bytes": limit})
            runtime.storage.retain("orders", 0)

    def check(missed, damage):
        inspect_db.build(log_dir, path, update=True)
        with inspect_db.open(path) as updated, build(log_dir, "new.db") as new:
            for database in (updated, new):
                rows = database.query("never_received")
                assert pick(rows, "first_offset last_offset reason") == missed
                assert pick(database.query("damage"), "first_offset last_offset kind") == damage
        changes = diff.compare(str(backup), str(path), 0).changes
        (line,) = [it.message for it in changes if it.subject == "records"]
        assert ("retention" in line) == all(it[2] == "retention" for it in missed)

    shutil.copytree(log_dir, backup)
    retain(70_000)
    check([(0, 9, "retention")], [])
    for file in log_dir.glob("orders/partition_0_segment_*010.*"):
        file.unlink()
    lost = [(10, 19, "missing")]
    check([(0, 9, "retention"), *lost], lost)
    retain(30_000)
    check([(0, 9, "retention"), *lost, (20, 29, "retention")], lost)
    line = record.read_bytes().splitlines()[0].replace(b'"lost"', b'"accepted_loss"')
    record.write_bytes(log_start.encode(msgspec.json.decode(line, type=log_start.StartRecord)))
    check([(0, 9, "retention"), (10, 19, "lost"), (20, 29, "retention")], [])
    with inspect_db.open(path) as database:
        sql = "select cause, exceeded_limit, removed_at < '2999-01-01' from removals"
        assert database.sql(sql).rows == [
            ("retention", "retention_bytes=70000", 1),
            ("accepted_loss", None, 1),
            ("retention", "retention_bytes=30000", 1),
        ]
        assert "(retention, accepted loss," in database.sql("select * from records").notes[0]
    assert "accepted loss" in Site({"a": path}).page("/-/cursus/a/topic/orders/0")
    assert "badge bad" not in Site({"a": path}).page("/-/cursus/a")
    record.unlink()
    check([(0, 29, "removed")], [])
    assert "etention" not in Site({"a": path}).page("/-/cursus/a/group/billing")


@pytest.mark.parametrize(("unread", "lag"), [(0, None), (3, 3)])
def test_a_group_with_a_lost_partition_has_no_lag_of_zero(unread, lag, world):
    read_seventy(world)
    world.send("orders", 1, unread)
    world.create("other")
    world.storage.register_group("wide", "other", 3)
    log_dir = world.close()
    for path in log_dir.glob("orders/partition_0*"):
        path.unlink()
    with build(log_dir) as database:
        totals = database.sql("select group_name, lag, lost from _group_totals").rows
        assert totals == [("billing", lag, 1), ("wide", 0, 0)]
        assert database.sql("select lag from _topic_totals where topic = 'orders'").rows == [(lag,)]
        warning = 'the lag of group "billing" is unknown'
        assert any(warning in note for note in database.query("unread").notes)
        assert any(warning in note for note in database.sql("select * from consumer_lag").notes)
        assert not any(warning in note for note in database.query("unread", group="wide").notes)


@pytest.mark.parametrize(
    ("committed", "skipped", "outside"), [(3, [], 0), (4, [], 0), (7, [(4, 6)], 1)]
)
def test_a_group_after_damage_is_not_beyond_the_end(committed, skipped, outside, world):
    """The second of four records is zeroed."""
    world.create("orders")
    world.send("orders", 0, 4)
    world.register("billing", "orders")
    world.storage.commit_offsets("billing", "orders", {0: committed})
    ((_, path),) = world.segments("orders", 0)
    log_dir, data = world.close(), path.read_bytes()
    size = len(data) // 4
    path.write_bytes(data[:size] + bytes(size) + data[2 * size :])
    with build(log_dir) as database:
        never = pick(database.query("never_received"), "reason first_offset last_offset")
        assert [row[1:] for row in never if row[0] == "beyond_end"] == skipped
        assert database.sql("select outside from _group_totals").rows == [(outside,)]
    site = Site({"a": log_dir.with_name("a.db")})
    for path in ("group/billing", "topic/orders/0"):
        assert ("beyond the log end" in site.page(f"/-/cursus/a/{path}")) == bool(outside)


# -- offsets at a time -----------------------------------------------------------------------------


def test_offsets_at_names_what_had_no_commit(world):
    read_seventy(world)
    world.send("orders", 1, 5)
    world.register("idle", "orders")
    world.storage.register_group("pattern", "ord*", 2)
    world.register("gone", "orders")
    world.read("gone", 0, 1)
    moment = world.delete_group("gone").end
    world.now += SECOND
    world.read("billing", 1, 5)
    later = world.register("late", "orders").end
    with build(world.close()) as database:
        answer = database.query("offsets_at", moment=moment)
        assert pick(answer, "group_name partition") == [("billing", 0)]
        partial, absent = answer.notes
        assert '"billing" (orders/1), "idle" (all of orders), "pattern" (all of orders).' in partial
        assert 'groups "gone", "late", which' in absent
        assert not database.query("offsets_at", moment=later, group="billing").notes


# -- folders that a broker ignores -----------------------------------------------------------------


@pytest.mark.parametrize("folder", ["orders copy", "old/orders", "orders/old", "commandes é"])
def test_answers_name_a_folder_that_was_not_read(folder, world, tmp_path):
    world.create("orders")
    world.send("orders", 0, 3)
    shutil.copytree(world.directory / "orders", tmp_path / "saved")
    world.truncate("orders")
    log_dir = world.close()
    (log_dir / "my notes").mkdir()
    (log_dir / "my notes" / "partition_plan.txt").write_text("no segment")
    shutil.copytree(tmp_path / "saved", log_dir / folder)
    with build(log_dir) as database:
        for answer in (
            database.query("payload_search", text="xxx"),
            database.query("records_of_key", key="a", topic="orders"),
            database.query("orphan_contents"),
            database.query("orphan_directories"),
            database.sql("select * from orphan_contents"),
        ):
            (note,) = (note for note in answer.notes if "leaves out" in note)
            assert f'the directory "{folder}", which' in note
    assert "give the copy the name of its topic, and run `inspect-db build` on the copy" in note
    with build(shutil.copytree(log_dir / folder, tmp_path / "orders"), "copy.db") as database:
        assert pick(database.query("payload_search", text="xxx"), "record_offset") == [
            *((0,), (1,), (2,))
        ]


# -- settings --------------------------------------------------------------------------------------

POLICY = {
    "retention_hours": 5,
    "retention_bytes": 6,
    "cleanup_policy": "delete",
    "partitioner": "round_robin",
    "auth_policy": "acl",
    "read_acl": ['a "b"', "é"],
    "write_acl": ["shop"],
    "min_in_sync_replicas": 2,
}
TOPIC = {
    "name": "orders",
    "revision": 9,
    "lifecycle_epoch": 4,
    "partitions": 7,
    "replication_factor": 3,
    "idempotent": True,
    "instance_id": "i" * 16,
    "truncate_revision": 8,
    "truncate_epoch": 4,
}


@pytest.mark.parametrize("reclaims", [False, True])
def test_the_table_topics_has_every_setting_of_the_manifest(reclaims, tmp_path):
    # The replay of aggregates needs all events, so it excludes their removal.
    policy = POLICY | {"aggregate_replay": not reclaims, "partitioner": "fixed_hash_key"}
    policy["snapshot_retention"] = "state" if reclaims else None
    topic = TOPIC | {"event_sourcing": True}
    settings = topic | policy | {"retention_time": True}
    decoded = (
        *(manifest.Policy, manifest.TopicDefinition),
        *(later_manifest.LaterTopic, later_manifest.LaterManifest),
    )
    members = {field.name for kind in decoded for field in fields(kind)}
    no_settings = {"version", "topics", "definition", "policy", "unknown_members"}
    assert members - no_settings == settings.keys()
    document = {"version": 4, "retention_time": True, "topics": [topic | {"policy": policy}]}
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / layout.MANIFEST).write_text(json.dumps(document))
    with build(tmp_path / "data") as database:
        (row,) = database.sql("select * from topics").dicts()
    row |= {name: json.loads(row[name]) for name in ("read_acl", "write_acl")}
    row |= {"name": row["topic"], "partitions": row["declared_partitions"]}
    row["aggregate_replay"] = bool(row["aggregate_replay"])
    assert {name: row[name] for name in settings} == settings


# -- databases of earlier releases -----------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schema", "loss_count", "write_acl", "has_notes"),
    [*((schema, 0, None, True) for schema in (2, 4, 5, 6, 7, 8)), (9, 1, "[]", False)],
)
def test_an_older_database_says_what_it_lacks(schema, loss_count, write_acl, has_notes):
    with inspect_db.open(str(stored_database(schema, OLDER))) as database:
        losses = database.query("offset_losses")
        assert len(losses.rows) == loss_count
        for answer in (losses, database.sql("select * from offset_losses")):
            warns = any('left out offsets that group "billing" lost' in it for it in answer.notes)
            assert warns == has_notes
        notes = database.query("offset_losses", group="counter").notes
        assert not any("earlier inspect-db release" in it for it in notes)
        lists = database.sql("select distinct write_acl from topics")
        assert lists.rows == [(write_acl,)]
        assert any("not include the access lists" in it for it in lists.notes) == has_notes
        assert not database.sql("select auth_policy from topics").notes


@pytest.mark.slow
def test_an_update_replaces_a_database_of_schema_8(tmp_path):
    path = tmp_path / "old.db"
    path.write_bytes(content(8, OLDER))
    log_dir = unpack_release("0.7.0") / "logs"
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("update build set log_dir = ?", (str(log_dir),))
    inspect_db.build(log_dir, path, update=True)
    with inspect_db.open(path) as database:
        assert database.sql("select distinct read_acl from topics").rows == [("[]",)]
