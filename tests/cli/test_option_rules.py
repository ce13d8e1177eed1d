"""A command whose options would be ignored or misread has no effect, and exits with 2."""

import os
import shlex

import click
import pytest

from cursus.cli.help_layout import Command
from cursus.cli.main import main
from cursus.console.shell import quote_option
from inspect_db.cli import program


@pytest.fixture(autouse=True)
def workplace(tmp_path, monkeypatch):
    """An empty working directory, and an address with which no command can connect."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("CURSUS_BROKER", "127.0.0.1:not-a-port")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("ping --token t --token-file f", "--token and --token-file cannot"),
        ("ping --no-tls --ca ca", "--no-tls and --ca cannot"),
        ("ping --tls --no-tls", "--tls and --no-tls cannot"),
        ("consume t --group g --from 5", "--from 5 and --group cannot"),
        ("consume t --group g --from -5", "--from -5 and --group cannot"),
        ("consume t --group g --from 2026-09-15", "--from 2026-09-15 and --group cannot"),
        ("consume t --group g --partition 0", "--group and --partition cannot"),
        ("consume t --jsonl --format x", "--jsonl and --format cannot"),
        ("consume t --commit", "--commit needs --group"),
        ("produce t --jsonl --whole", "--whole and --jsonl cannot"),
        ("produce t --whole --key-separator :", "--whole and --key-separator cannot"),
        ("produce t --jsonl --key-separator :", "--jsonl and --key-separator cannot"),
        ("produce t --jsonl --by-key --partition 0", "--partition and --by-key cannot"),
        ("produce --jsonl --renumber-after s --partition 0", "--partition and --renumber-after"),
        ("produce t --by-key", "--by-key needs --jsonl"),
        ("produce t --renumber-after s", "--renumber-after needs --jsonl"),
        ("produce --jsonl --skip-saved", "--skip-saved needs --renumber-after"),
        ("topic create t --from f", "NAME and --from cannot"),
        ("topic create --from f --retention-hours 2", "--from and --retention-hours cannot"),
        ("group register g --from f", "NAME and --from cannot"),
        ("group register --from f --partitions 2", "--partitions and --from cannot"),
        ("offset reset g --to 1 --from f", "--to and --from cannot"),
        ("aggregate snapshot t k v", "VALUE needs --version"),
        ("aggregate snapshot t k --version 1", "--version needs VALUE"),
        ("aggregate snapshot t k v --version 1 --json", "VALUE and --json cannot"),
        ("replace --log-dir d --archive a --archive-only --with b", "--archive-only and --with"),
        # A shell variable is not set.
        ("ping --broker ''", "the value of --broker is empty"),
        ("ping --ca ' '", "the value of --ca is empty"),
        ("produce t --key ''", "the value of --key is empty"),
        ("produce t --key-separator ''", "the value of --key-separator is empty"),
        ("produce '' --jsonl", "the value of TOPIC is empty"),
        ("replace --log-dir d --archive a --with ''", "the value of --with is empty"),
        ("consume t --group --commit", "--group needs a value, but --commit is an option"),
        ("consume t --group --help", "--group needs a value, but --help is an option"),
        ("consume t --group --until=end", "--group needs a value, but --until=end is an option"),
    ],
)
def test_cursus_refuses(cursus, line, message):
    result = cursus(*shlex.split(line))
    assert (result.status, result.out, os.listdir()) == (2, b"", [])
    assert result.err.startswith(f"error: {message}")
    assert result.err.endswith(" --help\n")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("findings d --csv --json", "--json and --csv cannot"),
        ("build d -o a -o b", "--output is given more than once"),
        ("build d -o --update", "--output needs a value, but --update is an option"),
        ("build d -o a --records none --payload-bytes 9", "--records none and --payload-bytes"),
        ("export d -o a --records none --payload-bytes 9", "--records none and --payload-bytes"),
        ("fleet export d -o a --records=none --payload-bytes 9", "--records none and"),
        ("fleet verdict d --scheduler not-an-address --jobs 2", "--scheduler and --jobs cannot"),
        ("fixture new d n --time-limit 5", "--time-limit needs --reduce"),
        ("verdict d --same-topic t", "--same-topic needs --fill-from"),
        ("salvage d -o a --same-topic t", "--same-topic needs --fill-from"),
        ("recover d -o a --same-topic t", "--same-topic needs --fill-from"),
        ("recover d -o ''", "the value of --output is empty"),
    ],
)
def test_the_inspector_refuses(capfd, line, message):
    assert (program.run(shlex.split(line)), os.listdir()) == (2, [])
    assert capfd.readouterr().err.startswith(f"error: {message}")


def test_an_option_at_its_default_contradicts_nothing():
    words = shlex.split("d -o a --records none --payload-bytes 0")
    context = program.cli.commands["build"].make_context("build", words)
    assert (context.params["records"], context.params["payload_bytes"]) == ("none", 0)


def test_a_printed_option_can_have_the_name_of_an_option_as_its_value():
    words = shlex.split(f"d -o a {quote_option('--topic', '--json')}")
    context = program.cli.commands["salvage"].make_context("salvage", words)
    assert (context.params["topics"], context.params["as_json"]) == (("--json",), False)


def test_an_empty_access_list_is_a_value(broker, cursus):
    cursus("topic", "create", "t", "--read-acl", "alice", "--write-acl", "bob")
    assert cursus("topic", "alter", "t", "--read-acl", "", "--json").json["read_acl"] == []


def test_help_is_printed_despite_a_contradiction(cursus):
    result = cursus("consume", "t", "--commit", "--help")
    assert (result.status, result.out[:6]) == (0, b"Usage:")


def list_commands(command):
    if isinstance(command, click.Group):
        return [leaf for item in command.commands.values() for leaf in list_commands(item)]
    return [command]


@pytest.mark.parametrize("group", [main, program.cli])
def test_every_command_checks_its_options(group):
    assert [item.name for item in list_commands(group) if not isinstance(item, Command)] == []


def test_a_space_is_a_key(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    assert cursus("produce", "t", "--key", " ", stdin=b"a\n").status == 0
    assert cursus("consume", "t", "--until", "end", "--format", "{key}={value}").out == b" =a"
