"""Queries use the history of operations before any inference, and say what it lacks."""

import json
import tarfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from support.topic_epochs import SECOND, World, run_random_actions

import inspect_db
from cursus.formats import history
from cursus.formats.history import Actor
from inspect_db.db.database import read_connection
from inspect_db.db.digest import digest
from inspect_db.failure import Failure

AT = '{"at":"2027-01-05T09:30:00Z",'
SAME_LOG = (
    "The group began again without its offsets, so it can get every record before offset 12 again."
)
NEW_LOG = (
    "The group began again in a new log, as the table operations shows. The files do not show "
    "whether producers sent the earlier records again."
)


@pytest.fixture
def world(tmp_path):
    with closing(World(tmp_path / "data", recorded=True)) as made:
        yield made


def build(world, source=None):
    world.close()
    inspect_db.build(source or world.directory, world.directory.with_name("a.db"), jobs=1)
    return inspect_db.open(world.directory.with_name("a.db"))


def list_events(database, *columns):
    rows = database.query("topic_history", topic="t").dicts()
    return [tuple(row[it] for it in ("event", "certainty", *columns)) for row in rows]


def read_twelve(world):
    world.send("t", 0, 12)
    world.register("g", "t")
    world.read("g", 0, 12)


def drop_lines(world, kind):
    lines = world.operations_file.read_text().splitlines(keepends=True)
    world.operations_file.write_text("".join(it for it in lines if json.loads(it)["kind"] != kind))


def test_a_deleted_topic_has_its_whole_history(world):
    world.create("t")
    read_twelve(world)
    change = world.storage.inner.lifecycle.alter_topic
    world.storage._loop.run(change("t", {"retention_bytes": 1}, by=Actor(principal="ada")))
    world.create("t", 2)
    world.truncate("t")
    world.delete("t")
    with build(world) as database:
        assert list_events(database, "why") == [
            (
                "created",
                "certain",
                "Created the topic with partitions = 1 and retention_bytes = 2500.",
            ),
            ("changed", "certain", "Changed retention_bytes from 2500 to 1."),
            (
                "grown",
                "certain",
                "Changed partitions from 1 to 2 and retention_bytes from 1 to 2500.",
            ),
            (
                "truncated",
                "certain",
                "Truncated the topic, which removed offsets 0 to 11 of partition 0. "
                "This ended the group g.",
            ),
            ("group_ended", "certain", "The truncation or deletion of the topic ended it."),
            ("deleted", "certain", "Deleted the topic."),
        ]
        assert list_events(database, "actor", "old_values", "new_values")[1][2:] == (
            *("ada", '{"retention_bytes":2500}', '{"retention_bytes":1}'),
        )
        assert not database.sql("select * from operations").notes


def test_only_the_history_names_a_deleted_topic_without_groups(world):
    world.create("t")
    world.delete("t")
    with build(world) as database:
        assert list_events(database) == [("created", "certain"), ("deleted", "certain")]
        events = database.query("timeline", topic="t", kind="operation").dicts()
        assert [it["event"] for it in events] == ["topic_deleted", "topic_created"]


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        ("leave", ("group_deleted", 12, None, SAME_LOG)),
        ("truncate", ("topic_truncated", None, 12, NEW_LOG)),
        ("delete create", ("topic_recreated", None, 12, NEW_LOG)),
        ("leave truncate", ("group_deleted", None, 12, NEW_LOG)),
    ],
)
def test_a_loss_has_its_recorded_cause(world, actions, expected):
    world.create("t")
    world.truncate("t")  # inference would take this for the end of the group
    read_twelve(world)
    for action in actions.split():
        world.delete_group("g") if action == "leave" else getattr(world, action)("t")
    read_twelve(world)
    sql = "select cause, repeated_at_most, possibly_skipped, explanation from offset_losses"
    with build(world) as database:
        assert database.sql(sql).rows == [expected]


def test_what_an_earlier_release_did_is_inferred(world):
    world.recorded = False
    world.create("t")
    read_twelve(world)
    world.register("h", "t")
    world.delete("t")
    world.create("t")
    world.recorded = True
    world.truncate("t")
    world.truncate("t")
    read_twelve(world)
    with build(world) as database:
        assert list_events(database) == [
            ("recreated", "probably"),
            *[("group_ended", "certain")] * 2,
            *[("truncated", "certain")] * 2,
        ]
        assert database.sql("select cause from offset_losses").rows == [("topic_recreated",)]
        (note,) = database.sql("select * from operations").notes
        assert note.startswith('the history lacks operations on topic "t".')


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("topic_changed", ("changed", "certain", "12:26", "12:28")),
        ("topic_truncated", ("truncated", "certain", "12:27", "12:29")),
        ("topic_deleted", ("deleted", "certain", "12:28", "12:30")),
    ],
)
def test_a_step_in_the_revision_shows_a_missing_line(world, kind, expected):
    world.create("t")
    world.create("t", 2)
    world.truncate("t")
    world.delete("t")
    world.create("t")
    drop_lines(world, kind)
    with build(world) as database:
        rows = list_events(database, "not_before", "not_after", "position")
    assert [(*it[:2], it[2][11:16], it[3][11:16]) for it in rows if it[4] is None] == [expected]


def test_a_forward_step_is_a_reset_if_one_is_recorded(world):
    world.create("t")
    world.send("t", 0, 12)
    world.register("g", "t")
    world.read("g", 0, 2)
    world.storage.reset_offsets("g", "t", {0: 12})
    with build(world) as database:
        steps = database.query("forward_steps", group="g").dicts()
        assert [(it["offsets"], it["reset"]) for it in steps] == [(10, 1), (2, 0)]
        sql = "select description from events where event = 'offsets_reset'"
        assert database.sql(sql).rows == [("Moved partition 0 from 2 to 12.",)]


def test_a_reset_counts_only_in_the_partitions_that_it_moved(world):
    world.create("t", 2)
    world.register("g", "t")
    for partition in (0, 1):
        world.send("t", partition, 12)
        world.read("g", partition, 2)
    world.storage.reset_offsets("g", "t", {0: 12})
    for (topic, _), log in world.storage.partitions.items():
        if topic != "t":
            log.roll()
    world.compact_offsets()
    with build(world) as database:
        steps = database.query("forward_steps", group="g").dicts()
        assert [(it["partition"], it["reset"]) for it in steps] == [(0, 1), (1, 0)]
        missed = database.query("never_received", group="g").rows
        assert [it[2:9] for it in missed] == [(0, 2, 11, 10, None, "reset", "certain")]


@pytest.mark.parametrize(
    ("end", "why"),
    [
        (lambda it: it.delete_group("g"), "Only the group was deleted."),
        (lambda it: it.truncate("t"), "The topic was truncated or deleted then, so the records"),
    ],
)
def test_an_ended_epoch_has_its_recorded_cause(world, end, why):
    world.create("t")
    read_twelve(world)
    end(world)
    world.register("g", "t")
    with build(world) as database:
        (row,) = database.query("never_received", group="g").dicts()
    assert why in row["why"]


@pytest.mark.parametrize(("recorded", "remark"), [(True, ""), (False, " (probably)")])
def test_the_note_on_a_recreated_topic_doubts_only_an_inference(world, recorded, remark):
    world.recorded = recorded
    world.create("t")
    if not recorded:
        read_twelve(world)
        world.register("h", "t")
    world.delete("t")
    world.create("t")
    read_twelve(world)
    with build(world) as database:
        (note,) = database.sql("select count(*) from records where topic = 't'").notes
    assert note.startswith(f'somebody has deleted and recreated topic "t"{remark}, which')


@pytest.mark.parametrize("step", range(1, 6))
@pytest.mark.parametrize(
    ("end", "cause", "repeated"),
    [("leave", "group_deleted", 12), ("delete", "topic_recreated", None)],
)
def test_a_clock_that_steps_back_changes_no_recorded_cause(world, step, end, cause, repeated):
    world.create("t")
    actions = (
        lambda: world.truncate("t"),
        lambda: read_twelve(world),
        lambda: world.delete_group("g") if end == "leave" else world.delete("t"),
        lambda: end == "leave" or world.create("t"),
        lambda: read_twelve(world),
    )
    for number, action in enumerate(actions, 1):
        world.now -= 330 * SECOND * (number == step)
        action()
    with build(world) as database:
        assert database.sql("select cause, repeated_at_most from offset_losses").rows == [
            (cause, repeated)
        ]
        assert sorted(list_events(database)) == [
            (it, "certain")
            for it in (
                "created",
                *["created", "deleted"] * (end == "delete"),
                "group_ended",
                "truncated",
            )
        ]


def test_lines_from_before_a_translation_explain_nothing_after_it(world):
    world.recorded = False
    world.create("t")
    world.storage.alter_topic("t", {"retention_bytes": 1})  # as the private broker does
    read_twelve(world)
    world.delete_group("g")
    read_twelve(world)
    world.operations_file.write_text(  # by a clock that was ahead
        f'{AT}"kind":"topic_created","topic":"t","epoch":1,"revision":1}}\n'
        f'{AT}"kind":"topic_deleted","topic":"t","epoch":1,"revision":1,'
        '"details":{"groups":{"g":1}}}\n'
        f'{AT}"kind":"topic_created","topic":"t","epoch":1,"revision":1}}\n'
        '{"restored_at":"2020-01-01T00:00:00Z","went_back_to":null,"source":"/a","archive":null}\n'
    )
    with build(world) as database:
        assert database.sql("select count(ended_by) from group_lives").rows == [(0,)]
        assert database.sql("select cause from offset_losses").rows == [("group_deleted",)]
        assert ("changed", "certain") not in list_events(database)


def test_a_line_without_its_values_still_ends_the_groups(world, monkeypatch):
    world.create("t")
    read_twelve(world)
    monkeypatch.setattr(history, "_MAX_LINE_BYTES", 100)
    world.truncate("t")
    with build(world) as database:
        assert list_events(database, "why")[1:] == [
            ("truncated", "certain", "Truncated the topic. Its values were too long to record."),
            ("group_ended", "certain", "The truncation or deletion of the topic ended it."),
        ]


def test_a_corrupt_record_causes_no_note_on_operations(world):
    world.create("t")
    read_twelve(world)
    _, path = world.segments("t", 0)[0]
    path.write_bytes(path.read_bytes().replace(b"xx", b"xy", 1))
    with build(world) as database:
        assert database.sql("select * from records").notes
        assert not database.sql("select * from operations, restores").notes


def test_retention_is_not_blamed_for_what_a_reset_has_skipped(world):
    world.create("t")
    read_twelve(world)
    world.send("t", 0, 88)
    world.storage.reset_offsets("g", "t", {0: 100})
    world.retain("t", 0)
    with build(world) as database:
        rows = database.query("never_received", group="g").rows
    assert [(*it[3:5], *it[7:9]) for it in rows] == [
        (12, 99, "reset", "certain"),
        (0, 11, "retention", "unknown"),
    ]


def test_an_archived_orphan_was_not_deleted(world):
    world.operations_file.write_text(f'{AT}"kind":"orphan_archived","topic":"t"}}\n')
    with build(world) as database:
        assert list_events(database) == [("archived", "certain")]


def test_edited_lines_give_valid_rows(world):
    deep = "[" * 1500 + "]" * 1500
    lines = (
        '"kind":"topic_changed","topic":"t","old":{"a":NaN},"new":{"a":"\\ud800","b":1e999}}',
        f'"kind":"topic_changed","topic":"t","new":{{"a":{deep}}},"epoch":{10**30}}}',
        '"kind":"topic_deleted","topic":"t","details":{"offsets":7,"groups":[[1]]}}',
        f'"kind":"repair","partition":{10**30},"details":{{"records":"x","source":3}}}}',
        f'"kind":"offsets_reset","new":{json.dumps(dict.fromkeys(range(1000), 1))}}}',
    )
    world.operations_file.write_text("".join(f"{AT}{it}\n" for it in lines))
    sql = """select description from operations
        where json_valid(coalesce(old_values, 0)) and json_valid(coalesce(new_values, 0))"""
    moved = ", ".join(f"partition {it} from none to 1" for it in range(5))
    with build(world) as database:
        assert [it for (it,) in database.sql(sql).rows] == [
            "Changed a from none to \\ud800 and b from none to none.",
            "Changed a from none to [[[[[[[null]]]]]]].",
            "Deleted the topic.",
            "Repaired a file.",
            f"Moved {moved} and 995 more.",
        ]
        assert ("deleted", "certain") in list_events(database)


@pytest.mark.parametrize(
    ("line", "note"),
    [
        (
            AT + '"kind":"forgotten"}',
            "the history was full, and has dropped operations up to 2027-01-05T09:30:00Z.",
        ),
        (
            '{"restored_at":"2027-01-05T09:30:00Z","went_back_to":"2027-01-04T00:00:00Z",'
            '"source":"/backup","archive":null}',
            "operations can be missing, because a restore has undone all records and commits from "
            "2027-01-04T00:00:00Z to 2027-01-05T09:30:00Z. No archive has them, because the "
            "directory was empty.",
        ),
        (
            "{",
            "operations can be missing, because a part of restores+history.jsonl cannot be read.",
        ),
    ],
)
def test_a_note_says_why_operations_are_missing(world, line, note):
    world.create("t")
    world.operations_file.write_text(f"{line}\n{world.operations_file.read_text()}")
    with build(world) as database:
        assert list(database.sql("select * from operations").notes) == [note]
        later = database.sql("select * from operations where at >= '2027-02-01'")
        assert list(later.notes) == [note] * (line == "{")


def test_a_database_of_one_topic_has_no_operations(world):
    world.create("t")
    with build(world, world.directory / "t") as database, pytest.raises(Failure, match="one topic"):
        database.sql("select * from operations")


@pytest.mark.slow
def test_an_older_database_has_only_its_restores_and_says_so(tmp_path):
    with tarfile.open(Path(__file__).parents[2] / "stored/0.33.0/restore.tar.xz") as archive:
        archive.extractall(tmp_path)
    with inspect_db.open(tmp_path / "restore/restored.db") as database:
        result = database.sql("select kind, description from operations")
    assert result.rows == [("restore", "Installed a backup.")]
    assert result.notes[-1] == (
        "an earlier inspect-db release built this database, so it does not include the operations "
        "other than restores. Build it again from the log directory."
    )


@pytest.mark.slow
def test_an_update_has_the_digest_of_a_build(world, tmp_path):
    world.create("t")
    read_twelve(world)
    world.truncate("t")
    read_twelve(world)
    build(world).close()
    drop_lines(world, "topic_truncated")
    digests = []
    for name, update in (("a.db", None), ("a.db", True), ("b.db", False)):
        if update is not None:
            inspect_db.build(world.directory, tmp_path / name, update=update, jobs=1)
        with read_connection(str(tmp_path / name)) as connection:
            digests.append(digest(connection))
    assert digests[0] != digests[1] == digests[2]


@pytest.mark.slow
@pytest.mark.sample(every=10)
@pytest.mark.parametrize("seed", range(40))
def test_the_recorded_part_of_a_history_equals_the_ledger(world, seed):
    random, world.recorded = Random(seed), False
    run_random_actions(world, random, 80 * (seed % 2))
    world.recorded, first = True, len(world.events)
    run_random_actions(world, random, 120)
    if seed % 4 > 1:
        world.compact_offsets()
    since = world.events[first].begin
    with build(world) as database:
        for topic in "ab":
            done = [it for it in world.events[first:] if it.topic == topic]
            rows = database.query("topic_history", topic=topic).dicts()
            rows = [
                it for it in rows if not seed % 2 or (it["at"] or it["not_before"] or "") > since
            ]
            assert [(it["event"], it["certainty"]) for it in rows if not it["group_name"]] == [
                (it.kind, "certain")
                for it in done
                if it.kind in {"created", "grown", "truncated", "deleted"}
            ]
            assert sorted(
                (it["group_name"], it["epoch"])
                for it in rows
                if it["position"] is not None and it["group_name"]
            ) == sorted((life.group, life.epoch) for it in done for life in it.ended)
