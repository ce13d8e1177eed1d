"""A repeated option adds a value, or must have the same value each time."""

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


def test_an_option_can_be_repeated_with_its_value(broker, cursus):
    created = cursus(*shlex.split("topic create t --partitions 2 --partitions=2 --json --json"))
    assert (created.json["partitions"], created.err) == (2, "")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--archive-dir new --topic b", "--topic is given more than once"),
        ("--archive-dir new --dry-run -dry-run=false", "--dry-run is given more than once"),
        ("--archive-dir --dry-run", "--archive-dir needs a value, but --dry-run is a flag"),
        ("--archive-dir --help", "but --help is a flag"),
        ("--archive-dir --dry-run=true", "but --dry-run=true is a flag"),
    ],
)
def test_the_storage_tool_refuses_what_it_would_misread(words, message, tmp_path, capfd):
    command = ["orphan", "archive", "--log-dir", str(tmp_path), "--topic", "a", *words.split()]
    assert storage.main(command) == 2
    assert message in capfd.readouterr().err


@pytest.mark.parametrize(
    ("words", "option"),
    [
        ("topic create t --partitions 3 --partitions=2", "--partitions"),
        ("topic create t --read-acl alice --read-acl bob", "--read-acl"),
        ("offset reset g --to earliest --topic a --topic b", "--topic"),
        ("backup --log-dir logs -o a --output b", "--output"),
        ("ping --token s3cret --token other", "--token"),
        ("serve --enable-sasl --enable-sasl=false --config absent", "--enable-sasl"),
    ],
)
def test_two_values_are_refused(words, option, broker, cursus):
    done = cursus(*words.split())
    assert (done.status, done.err.splitlines()[0]) == (
        2,
        f"error: {option} is given more than once, with different values; leave out one of them",
    )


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
        words = ("--execute", "--no-commit-offsets", "--broker", f"127.0.0.1:{broker.port}")
        said = cursus("restore", "saved", *words).err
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
