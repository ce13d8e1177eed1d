"""A repeated option adds a value or replaces it, and is refused where that would mislead."""

import shlex
import shutil

import pytest
from support import database_help

from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.formats.record import Record
from inspect_db.cli.program import run as inspect_db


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


def test_the_last_value_counts(broker, cursus):
    created = cursus(*shlex.split("topic create t --partitions 3 --partitions=2 --json --json"))
    assert (created.json["partitions"], created.err) == (2, "")


def test_the_storage_tool_uses_the_last_value_as_upstream_does(store, capfd):
    assert storage.main(["orphan", "inspect", "-log-dir", "none", "--log-dir=old"]) == 0
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize(
    ("words", "option"),
    [
        ("topic create t --read-acl alice --read-acl bob", "--read-acl"),
        ("topic alter t --write-acl alice --write-acl bob", "--write-acl"),
        ("offset reset g --to earliest --topic a --topic b", "--topic"),
        ("offset reset --from a.json --from b.json", "--from"),
        ("restore saved --expect a.json --expect b.json", "--expect"),
    ],
)
def test_values_that_seem_to_add_up_are_refused(words, option, broker, cursus):
    done = cursus(*words.split())
    assert done.status == 2
    assert f"'{option}': this option cannot be repeated" in done.err


def test_a_parameter_of_a_query_takes_one_value(capfd):
    database = str(database_help.database_of("small-healthy"))
    assert inspect_db(["query", database, "--sql", "select :a", "-p", "a=x", "-p", "a=y"]) == 2
    assert "'a' takes one value, but has several" in capfd.readouterr().err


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
