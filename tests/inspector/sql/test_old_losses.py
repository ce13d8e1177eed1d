"""A loss of offsets gets its cause from what happened then, and not from today's log."""

import shutil
import sqlite3
from contextlib import closing

import pytest
from support.growing_stores import SHAPES, Store
from support.topic_epochs import World

import inspect_db
from cursus import layout
from inspect_db.db import digest
from inspect_db.db.database import read_connection
from inspect_db.pages.storage.topic_history import find_loss_causes
from inspect_db.schema import read_sql_script

AGAIN = "The group began again without its offsets, so it can get every record before offset 8"
UNLESS = "unless the topic was truncated or created again since that commit."
EARLIER = " It had committed that offset earlier."
RESENT = "whether producers sent the earlier records again."
SAME_LOG = (8, f"{AGAIN} again.")
ANY_LOG = (8, f"{AGAIN} again, {UNLESS}")
NEW_LOG = (None, f"The group began again, probably in a new log. The files do not show {RESENT}")
UNDATED = (
    None,
    "The group began again, possibly in a new log. The files do not show when the topic was "
    f"truncated, or {RESENT}",
)

#: Each topic begins with 8 records, and with the group ``a``, which has committed offset 8. The
#: steps follow: ``+b`` registers a group, ``-b`` deletes it, ``b=3`` commits, and a number sends
#: that many records. Then come the losses of ``a``, oldest first.
STORIES = {
    "deleted-then-truncated": (
        "-a +a a=8 truncate +a",
        [("group_deleted", *ANY_LOG), ("topic_truncated", *NEW_LOG)],
    ),
    "deleted-then-truncated-and-outgrown": (
        "-a +a a=8 truncate 9 +a",
        [("group_deleted", *ANY_LOG), ("group_deleted", *ANY_LOG)],
    ),
    "deleted-then-recreated": (
        "-a +a a=8 recreate +a",
        [("group_deleted", *ANY_LOG), ("topic_recreated", *NEW_LOG)],
    ),
    "deleted-beside-a-group-then-truncated": (
        "+b -a +a a=8 truncate 9 +a",
        [("group_deleted", *SAME_LOG), ("topic_truncated", *NEW_LOG)],
    ),
    "deleted-beside-a-group-that-ended-later": (
        "truncate 8 +b +a a=8 -a +a -b",
        [("topic_truncated", *UNDATED), ("group_deleted", *SAME_LOG)],
    ),
    "deleted-beside-a-relay-of-groups": (
        "+b -a +c -b +a truncate",
        [("group_deleted", *SAME_LOG)],
    ),
    "deleted-beside-a-pattern": ("+* *=1 -a +a truncate", [("group_deleted", *SAME_LOG)]),
    # A truncation does not end a group on a pattern that has not committed to the topic.
    "truncated-beside-an-idle-pattern": ("+* truncate +a *=0", [("topic_truncated", *NEW_LOG)]),
    "deleted-and-truncated-before-it-came-back": (
        "+b +c -a truncate 9 +a",
        [("group_deleted", *NEW_LOG)],
    ),
    "truncated-then-deleted": (
        "truncate 8 +a a=8 -a +a",
        [("group_deleted", *ANY_LOG), ("group_deleted", *ANY_LOG)],
    ),
    "truncated-with-a-group-then-deleted": (
        "+b truncate 8 +a a=8 -a +a",
        [("group_deleted", *NEW_LOG), ("group_deleted", *ANY_LOG)],
    ),
    "truncated-then-deleted-at-a-lower-offset": (
        "+b truncate 8 +b +a a=3 -a +a",
        [("topic_truncated", *NEW_LOG), ("group_deleted", 8, ANY_LOG[1] + EARLIER)],
    ),
    "truncated-twice": (
        "truncate 8 +a a=8 truncate 9 +a",
        [("topic_truncated", *UNDATED), ("topic_truncated", *UNDATED)],
    ),
    "recreated-and-outgrown": ("recreate 9 +a", [("group_deleted", *ANY_LOG)]),
    "recreated-with-a-group-and-outgrown": ("+b recreate 9 +a", [("topic_recreated", *NEW_LOG)]),
    "recreated-then-truncated": (
        "+b recreate 8 +a +b a=8 truncate 9 +a",
        [("topic_recreated", *NEW_LOG), ("topic_truncated", *NEW_LOG)],
    ),
    "truncated-then-recreated": (
        "+b truncate 8 +a +b a=8 recreate 9 +a",
        [("group_deleted", *NEW_LOG), ("topic_recreated", *NEW_LOG)],
    ),
    "truncated-then-gone": ("+b truncate +a drop", [("group_deleted", *NEW_LOG)]),
    "deleted-one-after-the-other": ("+b -a -b +a", [("group_deleted", *ANY_LOG)]),
}


def play(world, topic, steps):
    world.create(topic)
    for step in f"8 +a a=8 {steps}".split():
        name, _, offset = step.lstrip("+-").partition("=")
        group = f"{topic}.{name}"
        if step == "+*":
            world.storage.register_group(group, f"{topic}*", 1)
        elif step.startswith("+"):
            world.register(group, topic)
        elif step.startswith("-"):
            world.delete_group(group)
        elif offset:
            world.storage.commit_offsets(group, topic, {0: int(offset)})
        elif step == "truncate":
            world.truncate(topic)
        elif step in {"drop", "recreate"}:
            world.delete(topic)
            if step == "recreate":
                world.create(topic)
        else:
            world.send(topic, 0, int(step))


def build(log_dir):
    inspect_db.build(log_dir, log_dir.with_suffix(".db"), jobs=1)
    return log_dir.with_suffix(".db")


def read_losses(path, group):
    sql = """select cause, repeated_at_most, explanation from offset_losses
        where group_name = :name order by epoch_before, partition"""
    with inspect_db.open(path) as database:
        return database.sql(sql, name=group).rows


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    with closing(World(tmp_path_factory.mktemp("losses") / "data")) as world:
        for topic, (steps, _) in STORIES.items():
            play(world, topic, steps)
    return build(world.directory)


@pytest.mark.parametrize("topic", STORIES)
def test_a_loss_claims_no_more_than_the_files_show(topic, path):
    assert read_losses(path, f"{topic}.a") == STORIES[topic][1]


@pytest.mark.parametrize(
    ("topic", "causes"),
    [
        ("deleted-then-truncated", ["last_group_ended", "topic_truncated"]),
        ("deleted-then-recreated", ["last_group_ended", "topic_recreated"]),
        ("deleted-beside-a-group-then-truncated", ["group_deleted", "topic_truncated"]),
        ("deleted-beside-a-group-that-ended-later", ["topic_truncated", "group_deleted"]),
        ("deleted-beside-a-pattern", ["group_deleted"]),
        ("truncated-beside-an-idle-pattern", ["topic_truncated"]),
        ("deleted-and-truncated-before-it-came-back", ["group_deleted"]),
        ("truncated-twice", ["topic_truncated", "topic_truncated"]),
        ("recreated-and-outgrown", ["last_group_ended"]),
        ("recreated-with-a-group-and-outgrown", ["topic_recreated"]),
        ("recreated-then-truncated", ["topic_recreated", "topic_truncated"]),
        ("truncated-then-recreated", ["topic_truncated_or_recreated", "topic_recreated"]),
        # The page also uses the time of the marker file, so it can say more than the table.
        ("truncated-then-deleted", ["topic_truncated", "group_deleted"]),
        ("deleted-then-truncated-and-outgrown", ["last_group_ended", "topic_truncated"]),
    ],
)
def test_the_page_of_the_group_tells_the_same_story(topic, causes, path):
    with inspect_db.open(path) as database:
        losses = database.query("offset_losses", group=f"{topic}.a").dicts()
    losses = sorted(losses, key=lambda loss: loss["epoch_before"])
    with closing(sqlite3.connect(path)) as connection:
        assert find_loss_causes(connection, f"{topic}.a", losses) == causes


@pytest.mark.slow
def test_neither_times_of_files_nor_checksum_files_change_a_cause(path, tmp_path):
    copy = shutil.copytree(
        path.with_suffix(""),
        tmp_path / "copy",
        copy_function=shutil.copy,
        ignore=shutil.ignore_patterns(layout.segment_checksums(0, 0)),
    )
    with read_connection(str(path)) as original, read_connection(str(build(copy))) as copied:
        assert digest.digest(copied) == digest.digest(original)


def test_a_group_that_is_back_at_once_was_deleted_alone(tmp_path):
    with closing(World(tmp_path / "data", pause=0.4)) as world:
        play(world, "orders", "-a +a")
    assert read_losses(build(world.directory), "orders.a") == [("group_deleted", *SAME_LOG)]


def test_a_pattern_shows_that_an_old_offset_was_only_restored(tmp_path):
    with closing(World(tmp_path / "data")) as world:
        play(world, "orders", "+* *=1 -a +a a=8 truncate")
    with inspect_db.open(build(world.directory)) as database:
        assert database.sql("select possibly_skipped from offset_losses").rows == [(None,)]


def test_a_topic_without_the_partition_was_created_again(tmp_path):
    with closing(World(tmp_path / "data")) as world:
        world.create("orders", 2)
        world.register("billing", "orders")
        world.storage.commit_offsets("billing", "orders", {1: 8})
        world.delete("orders")
        world.create("orders", 1)
        world.register("billing", "orders")
    assert read_losses(build(world.directory), "billing") == [("topic_recreated", *NEW_LOG)]


def read_both_stories(path):
    """Return the causes in ``offset_losses``, and whether ``topic_history`` has a new topic."""
    with inspect_db.open(path) as database:
        events = [row["event"] for row in database.query("topic_history", topic="orders").dicts()]
        return database.sql("select cause from offset_losses").rows, "recreated" in events


def test_a_partition_that_has_lost_its_segments_is_no_sign_of_a_new_topic(tmp_path):
    with closing(World(tmp_path / "data")) as world:
        play(world, "orders", "-a +a")
    for _, segment in world.segments("orders", 0):
        segment.unlink()
    assert read_both_stories(build(world.directory)) == ([("group_deleted",)], False)


@pytest.mark.parametrize(
    ("partition", "lost_epoch", "cause"),
    [
        (1, 1, "topic_recreated"),
        # Only topic_history, which says "probably", concludes something from a registration.
        (0, 0, "group_deleted"),
    ],
)
def test_a_missing_partition_is_a_sign_of_a_new_topic(partition, lost_epoch, cause, tmp_path):
    with closing(World(tmp_path / "data")) as world:
        world.create("orders", 2)
        world.register("billing", "orders")
        world.storage.commit_offsets("billing", "orders", {partition: 8})
        world.delete("orders")
        world.create("orders", 1)
        world.send("orders", 0, 9)
        world.register("billing", "orders")
    with closing(sqlite3.connect(path := build(world.directory))) as connection:
        connection.executescript(f"""
            delete from lifecycle_records where epoch = {lost_epoch};
            update group_lives set topic = null, began = null where epoch = {lost_epoch};
            {read_sql_script("load", "totals.sql")}
        """)
    assert read_both_stories(path) == ([(cause,)], True)


@pytest.mark.parametrize(
    ("steps", "lost_epoch", "expected"),
    [
        ("+b b=8 truncate +a +b", 1, [("topic_truncated", *NEW_LOG)]),
        ("+b b=8 recreate +a +b", 1, [("topic_recreated", *NEW_LOG)]),
        (
            "-a +a a=8 truncate +a",
            3,
            [("group_deleted", *ANY_LOG), ("topic_truncated", *NEW_LOG)],
        ),
    ],
)
def test_commits_date_the_epochs_whose_other_records_are_gone(
    steps, lost_epoch, expected, tmp_path
):
    with closing(World(tmp_path / "data")) as world:
        play(world, "orders", steps)
    path = build(world.directory)
    # Which records a compaction removes depends on where the segments end.
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(f"""
            delete from lifecycle_records where epoch <= {lost_epoch} + 1;
            update group_lives set topic = null, began = null, ended = null
            where epoch <= {lost_epoch};
            {read_sql_script("load", "totals.sql")}
        """)
    assert read_losses(path, "orders.a") == expected


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["epochs", "recreations"])
def test_four_times_the_losses_take_at_most_six_times_the_steps(shape, tmp_path):
    def count_steps(size):
        SHAPES[shape](store := Store(), size)
        (folder := tmp_path / str(size)).mkdir()
        steps = []
        with closing(sqlite3.connect(store.build(folder))) as connection:
            connection.set_progress_handler(lambda: steps.append(100), 100)
            connection.executescript(read_sql_script("load", "totals.sql"))
        return sum(steps)

    assert count_steps(240) <= 6 * count_steps(60)
