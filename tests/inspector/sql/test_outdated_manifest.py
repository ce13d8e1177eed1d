"""If the manifest is older than the logs, the answers agree with what happened to the topics."""

from contextlib import closing

import pytest
from support.browse_help import Site
from support.sent_evidence import write_reports
from support.topic_epochs import World

import inspect_db
from cursus import layout


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    folder = tmp_path_factory.mktemp("outdated")
    manifest = folder / "data" / layout.MANIFEST
    with closing(World(folder / "data")) as world:
        for topic in ("grown", "truncated", "deleted"):
            world.create(topic)
            world.send(topic, 0, 5)
            world.register(f"of-{topic}", topic)
            world.read(f"of-{topic}", 0, 5)
        older = manifest.read_bytes()
        world.create("grown", 3)
        world.register("wide", "grown")
        world.delete_group("wide")
        world.truncate("truncated")
        world.register("of-truncated", "truncated")
        world.delete("deleted")
        world.create("new")
        world.register("of-deleted", "new")
    manifest.write_bytes(older)
    inspect_db.build(folder / "data", folder / "a.db")
    return folder / "a.db"


@pytest.mark.parametrize("topic", ["grown", "truncated"])
def test_the_history_has_the_events_since_the_manifest(topic, path):
    with inspect_db.open(path) as database:
        events = [row["event"] for row in database.query("topic_history", topic=topic).dicts()]
    assert events == ["created", topic, "group_ended"]


def test_losses_of_a_truncated_topic_and_of_a_group_that_moved(path):
    with inspect_db.open(path) as database:
        answer = database.sql("select topic, cause, repeated_at_most from offset_losses order by 1")
    assert answer.rows == [("deleted", "group_deleted", 0), ("truncated", "topic_truncated", None)]


def test_reports_say_that_they_cannot_show_a_truncation(path, tmp_path):
    part, caveat = tmp_path / "a.db", "the evidence does not show whether"
    inspect_db.build(write_reports(path.with_name("data"), tmp_path / "reports"), part)
    for source, count in ((path, 0), (part, 1)):
        with inspect_db.open(source) as database:
            answers = database.query("offset_losses"), database.sql("select * from offset_losses")
        assert [" ".join(answer.notes).count(caveat) for answer in answers] == [count, count]
        assert Site({"a": source}).page("/-/cursus/a/group/of-truncated").count(caveat) == count


def test_answers_that_rely_on_the_manifest_have_a_note(path):
    with inspect_db.open(path) as database:
        answers = [database.sql("select * from topics")]
        answers += map(database.query, ("topics", "orphan_contents", "groups_of_missing_topics"))
    for answer in answers:
        assert 'older than the files of topics "grown", "new", "truncated"' in str(answer.notes)


@pytest.mark.slow
def test_pages_show_the_undeclared_partitions(path):
    site = Site({"a": path})
    assert site.json("/-/cursus/a/inventory/page.json")["outgrown"] == [
        {"topic": "grown", "declared_partitions": 1, "undeclared_partitions": 2}
    ]
    assert site.page("/-/cursus/a/topic/grown").count(">not declared<") == 2
