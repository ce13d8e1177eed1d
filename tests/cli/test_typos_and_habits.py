"""A mistyped name gets a suggestion, and a habit from Kafka gets a hint that works."""

import re
import shlex

import pytest
from server.running import RunningBroker

from cursus.client import Client, ConnectionFailed

CREATED = "Created group {}, which stays until its topic is deleted or truncated"


@pytest.fixture
def orders(broker, cursus):
    cursus("topic", "create", "orders", "--partitions", "1")
    cursus("produce", "orders", stdin=b"a\nb\nc\n")
    cursus("group", "register", "loyalty", "orders")


def test_every_command_suggests_a_name(orders, cursus):
    commands = {
        "orders": [
            *(f"topic {verb} order" for verb in ("describe", "alter", "delete", "truncate")),
            *(f"{verb} order" for verb in ("produce", "consume", "perf produce", "perf consume")),
            *(f"aggregate {verb} order k" for verb in ("read", "version", "snapshot")),
            "aggregate append order k v",
            "consume ORDERS",
            "consume order --group loyalty",
            "consume order --group new",
            "perf commit order --group new",
            "group register new order",
            "offset reset loyalty --to 1 --topic order",
        ],
        "loyalty": [
            "group describe loyality",
            "offset get loyality",
            "offset reset loyality --to 1",
            "offset reset loyality --from-group loyalty",
            "offset reset loyalty --from-group loyality",
        ],
    }
    for name, lines in commands.items():
        for command in lines:
            result = cursus(*command.split(), stdin=b"x\n")
            assert result.status == 1, command
            assert result.err.splitlines()[0].endswith(f"; did you mean '{name}'?"), command
            assert "Created" not in result.err, command


def test_no_suggestion_for_a_name_that_exists_or_is_unlike_all(orders, cursus):
    cursus("topic", "create", "orders-2")
    assert cursus("consume", "zebra").err.endswith('topic not found: "zebra"\n')
    assert cursus("consume", "orders-2", "--group", "loyalty").err.endswith('for "orders-2"\n')


def test_no_suggestion_reveals_a_name(cursus, tmp_path, monkeypatch):
    users = "root:t:*,ann:t:topic.read,bob:t:group"
    with RunningBroker(tmp_path / "logs", enable_sasl="true", sasl_users=users) as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        monkeypatch.setenv("CURSUS_TOKEN", "t")
        cursus(
            "topic", "create", "wages", "--auth-policy=acl", "--read-acl=root", "--principal=root"
        )
        assert "'wages'" in cursus("consume", "wage", "--principal=root").err
        for command in ("consume wage --principal=ann", "group register g wage --principal=bob"):
            result = cursus(*command.split())
            assert (result.status, result.err.endswith('not found: "wage"\n')) == (1, True)


def test_a_failed_list_leaves_the_error_as_it_is(orders, cursus, monkeypatch):
    async def fail(*_arguments, **_options):
        raise ConnectionFailed("the connection was lost")

    monkeypatch.setattr(Client, "topics", fail)
    result = cursus("consume", "order")
    assert (result.status, result.err.endswith('topic not found: "order"\n')) == (1, True)


def test_a_command_says_once_that_it_has_created_a_group(orders, cursus):
    for command, message in [
        (
            "consume orders --count 1 --group loyality",
            CREATED.format("loyality") + "; did you mean 'loyalty'?\n",
        ),
        ("perf commit orders --count 1 --group speed", CREATED.format("speed") + ".\n"),
        ("consume orders --count 1 --group x,y", CREATED.format("x,y") + ".\n"),
    ]:
        first, second = cursus(*command.split()), cursus(*command.split())
        assert (first.status, first.err, second.status, second.err) == (0, message, 0, "")


#: What the user types, the text that the hint has, and the command that follows the hint.
HABITS = [
    ("lag", "`cursus offset get`", None),
    ("consumer-groups --describe", "`cursus offset get`", None),
    ("group lag", "`cursus offset get`", None),
    ("group describe --all-groups", "`cursus offset get`", None),
    ("offset get --all-groups", "`cursus offset get`", None),
    ("console-producer", "`cursus produce TOPIC`", None),
    ("console-consumer", "`cursus consume TOPIC`", "consume orders --until end"),
    ("group create", "`cursus group register NEW TOPIC`", None),
    ("group delete loyalty", "--group NEW`", "consume orders --group again --until end"),
    ("group --delete", "--group NEW`", "consume orders --group again --until end"),
    ("group --list", "`cursus group list`", None),
    ("group --describe", "`cursus group describe GROUP`", None),
    ("offset reset loyalty --to-earliest", "`--to earliest`", "offset reset loyalty --to earliest"),
    ("offset reset loyalty --to-latest", "`--to latest`", "offset reset loyalty --to latest"),
    ("offset reset loyalty --to-offset 1", "`--to N`", "offset reset loyalty --to 1"),
    ("group reset-offsets", "`cursus offset reset GROUP --to latest`", None),
    ("group --reset-offsets", "`cursus offset reset GROUP --to latest`", None),
    (
        "consume orders --from-beginning",
        "`--from earliest`",
        "consume orders --from earliest --count 1",
    ),
    ("consume orders --max-messages=1", "`--count N`", "consume orders --count 1"),
    ("consume orders -n1", "`--count N`", "consume orders --count 1"),
    ("consume orders -n 1", "`--from -N`", "consume orders --from -1 --count 1"),
    ("consume orders --offset 1", "`--from N`", "consume orders --from 1 --count 1"),
    ("consume --topic orders", ": cursus consume TOPIC", "consume orders --count 1"),
    ("topic describe --topic orders", ": cursus topic describe NAME", "topic describe orders"),
    ("offset get --group loyalty", ": cursus offset get [GROUP]", "offset get loyalty"),
    ("ping --bootstrap-server x", "`--broker HOST:PORT`", "ping --broker HOST:PORT"),
    ("produce orders --broker-list x", "`--broker HOST:PORT`", "produce orders --broker HOST:PORT"),
    ("topic --bootstrap-server x --list", "`cursus topic list --broker HOST:PORT`", None),
    (
        "topic create e --event-sourcing",
        "`--event-sourcing true`",
        "topic create e --event-sourcing true",
    ),
    ("topic create --idempotent i", "`--idempotent true`", "topic create i --idempotent true"),
    (
        "topic create r --config retention.ms=86400000",
        "`--retention-hours 1d`",
        "topic create r --retention-hours 1d",
    ),
    (
        "topic alter orders --config x=1",
        "`--retention-hours 1d`",
        "topic alter r --retention-hours 1d",
    ),
    ("topic create n --replication-factor 3", "Leave it out", "topic create n"),
    ("topic create x --if-not-exists", "`cursus topic list`", None),
    ("topic --list", "`cursus topic list`", None),
    ("topic --create", "`cursus topic create NEW`", None),
    ("topic --describe", "`cursus topic describe TOPIC`", None),
    ("topic --alter", "`cursus topic alter TOPIC`", None),
    ("topic --delete", "`cursus topic delete TOPIC`", "topic delete orders --yes"),
]


@pytest.mark.slow
def test_each_hint_leads_to_a_command_that_works(orders, broker, cursus):
    values = {"TOPIC": "orders", "GROUP": "loyalty", "HOST:PORT": f"127.0.0.1:{broker.port}"}
    for typed, hint, followed in HABITS:
        result = cursus(*typed.split())
        assert (result.status, result.out, hint in result.err) == (2, b"", True), result.err
        words = (followed or hint.strip("`").removeprefix("cursus ")).split()
        assert cursus(*(values.get(word, word) for word in words)).status == 0, typed


@pytest.mark.parametrize(
    "typed", ["backup --bootstrap-server x", "topic list --topic t", "produce t --from-beginning"]
)
def test_no_hint_names_what_the_command_lacks(cursus, typed):
    assert not re.search("Use|Pass|Put", cursus(*typed.split()).err)


@pytest.mark.parametrize("setting", ["retention_hours", "retention_bytes"])
def test_a_retention_of_minus_one_gets_a_value_that_works(orders, cursus, setting):
    words = "topic", "create", "kept", f"--{setting.replace('_', '-')}"
    result = cursus(*words, "-1")
    assert result.status == 1
    assert f"pass 0, and leave the broker's log_{setting} unset" in result.err
    assert cursus(*words, "0", "--json").json[setting] == 0


def test_the_hint_for_keys_splits_lines_as_kafka_does(orders, cursus):
    hint = cursus("produce", "orders", "--property", "parse.key=true").err
    option = shlex.split(re.search("`(--key-separator.*?)`", hint)[1])
    cursus("produce", "orders", *option, stdin=b'ann\t{"total":1}\n')
    last = cursus("consume", "orders", "--from=3", "--until=end", "--format={key}|{value}")
    assert last.out == b'ann|{"total":1}'


@pytest.mark.parametrize("group", ["watch", "-w"])
def test_the_advice_for_a_group_on_a_pattern_keeps_the_offsets_of_each_topic(orders, cursus, group):
    cursus("topic", "create", "ordeals", "--partitions=1")
    cursus("produce", "ordeals", stdin=b"a\nb\nc\n")
    cursus("group", "register", "--", group, "ord*")
    for topic in ("orders", "ordeals"):
        reset = cursus("offset", "reset", f"--topic={topic}", "--to=1", "--execute", "--", group)
        first = cursus("consume", topic, f"--group={group}", "--commit", "--count=1")
        for command in first.err.rpartition(": ")[2].split("&&"):
            assert cursus(*shlex.split(command)[1:]).status == 0
        rest = cursus("consume", topic, f"--group={group}.{topic}", "--until=end")
        assert (reset.err, first.status, first.out) == ("", 1, b"")
        assert (rest.out, rest.err) == (b"b\nc\n", "")


def test_a_pattern_is_not_taken_for_a_typo(orders, cursus):
    said = cursus("consume", "order*").err
    assert ("one group for each topic" in said, "did you mean" in said) == (True, False)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_in_a_key_gets_a_warning(orders, cursus, encoding):
    words, text = ("produce", "orders", r"--key-separator=\t"), "ann\t1\n\ufeffbob\t2\n"
    assert cursus(*words, stdin=text.encode(encoding)).err.count("byte order mark") == 1
    assert "byte order mark" not in cursus(*words, stdin=text.encode()).err


def test_another_policy_for_the_offsets_topic_is_refused(orders, cursus):
    words = "topic", "alter", "__consumer_offsets", "--cleanup-policy"
    other, same = cursus(*words, "delete"), cursus(*words, "compact")
    assert (other.status, "fixed policy" in other.err, same.err) == (1, True, "")


def test_words_in_the_wrong_place_get_a_hint(cursus):
    for line, hint in {
        "create topic t": "run `cursus topic create`",
        "create group g": "run `cursus group register NEW TOPIC`",
        "--broker x topic list": "Put `--broker HOST:PORT` last",
        "serve data --config none.yaml": "Pass a log directory with --log-dir",
    }.items():
        result = cursus(*line.split())
        assert (result.status, hint in result.err) == (2, True), line
