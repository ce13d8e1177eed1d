"""A repeated option drops nothing in silence, in any of the three programs."""

import json
import shlex
import shutil

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.formats.record import Record
from inspect_db.cli.program import run as inspect_db

LAST = "warning: {} takes one value, so only the last one is used"


@pytest.fixture
def store(tmp_path, monkeypatch):
    """The directory ``old``, with three topics that each have a group."""
    monkeypatch.chdir(tmp_path)
    with BlockingRuntime.start("old") as runtime:
        for topic in "abc":
            runtime.storage.create_topic(topic, {"partitions": 1})
            runtime.storage.publish(
                topic, 0, [Record(payload=b"read"), Record(payload=topic.encode())]
            )
            runtime.storage.register_group(f"of-{topic}", topic, 1)
            runtime.storage.commit_offsets(f"of-{topic}", topic, {0: 1})


def test_cursus_names_the_value_that_it_uses(broker, cursus):
    created = cursus(*shlex.split("topic create t --partitions 3 --partitions=2 --json --json"))
    assert (created.json["partitions"], created.err) == (2, LAST.format("--partitions") + ": 2\n")
    assert cursus("topic", "list", "--tls", "--no-tls").err == LAST.format("--tls") + ": --no-tls\n"
    assert not cursus(
        *shlex.split("consume t --until end --until end --partition 0 --partition 1")
    ).err
    assert not cursus("produce", "t", "--key", "--key", "--acks", "1").err
    assert not cursus("serve", "--tls", "--tls", "true", "--help").err
    said = cursus("topic", "list", "--token", "s3cret1", "--token", "s3cret2").err
    assert LAST.format("--token") in said
    assert "s3cret" not in said


@pytest.mark.slow
def test_the_other_programs_name_it_too(store, capfd):
    assert storage.main(["orphan", "inspect", "-log-dir", "none", "--log-dir=old"]) == 0
    assert capfd.readouterr().err == LAST.format("--log-dir") + ": old\n"
    assert inspect_db(["build", "old", "-o", "a.db", "--output", "b.db"]) == 0
    assert LAST.format("--output") + ": b.db\n" in capfd.readouterr().err
    inspect_db(shlex.split("query b.db --sql 'select :a as a' -p a=x -p a=y --json"))
    out, err = capfd.readouterr()
    assert json.loads(out) == [{"a": "y"}]
    assert LAST.format("a") + ": y\n" in err


@pytest.mark.slow
def test_two_topics_are_saved_and_restored_by_the_printed_command(
    store, broker, cursus, monkeypatch
):
    shutil.copytree("old", "backup")
    with BlockingRuntime.start("backup") as runtime:  # a loss of another topic does not count
        runtime.storage.create_topic("lost", {"partitions": 1})
        runtime.storage.publish("lost", 0, [Record(payload=b"x")])
    assert (
        inspect_db(shlex.split("salvage old --topic a --topic b -o saved --fill-from backup")) == 0
    )
    with monkeypatch.context() as patch:
        patch.setenv("CURSUS_BROKER", "127.0.0.1:not-a-port")
        said = cursus("restore", "saved", "--execute", "--broker", f"127.0.0.1:{broker.port}").err
        assert "holds only the topics a, b\n" in said
        assert "lost" not in said
        assert cursus(*shlex.split(said.splitlines()[-1])[1:]).status == 0
    for topic in "ab":
        unread = cursus("consume", topic, "--group", f"of-{topic}", "--until", "end").out
        assert unread.decode() == f"{topic}\n"
    assert cursus("topic", "describe", "c").status == 1


def test_a_salvage_that_lacks_a_chosen_topic_is_incomplete(store, capfd):
    assert inspect_db(shlex.split("salvage old --topic typo --topic b -o saved")) == 3
    assert capfd.readouterr().err.endswith(
        "2 application records of 1 partition. It has nothing of typo.\n"
    )
