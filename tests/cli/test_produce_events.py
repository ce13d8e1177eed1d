"""``cursus produce --jsonl`` with events whose versions are taken."""

import json

import pytest
from server.running import RunningBroker

from cursus.cli import input as cli_input
from cursus.cli.produce_events import EventChecker
from cursus.client import EventStore, sync


def lines(*events, offsets=True):
    """Each event is a text such as ``ann 1 value``. With ``offsets``, the lines are a copy."""
    result = b""
    for offset, event in enumerate(events):
        key, version, value = event.split(" ", 2)
        line = {"key": key, "aggregate_version": int(version), "value": value}
        result += json.dumps(line | {"offset": offset if offsets else None}).encode() + b"\n"
    return result


@pytest.fixture
def produce(broker, cursus):
    cursus("topic", "create", "t", "--event-sourcing=true", "--partitions=1")
    return lambda *events, **how: cursus("produce", "t", "--jsonl", stdin=lines(*events, **how))


def consumed(cursus, *options):
    return cursus("consume", "t", "--until=end", *options).out.decode().split()


@pytest.mark.parametrize("chunk_bytes", [50, 1 << 16])
def test_a_different_event_ends_the_input(produce, cursus, monkeypatch, chunk_bytes):
    monkeypatch.setattr(cli_input, "_CHUNK_BYTES", chunk_bytes)
    assert produce("ann 1 a", "ann 2 b") == (0, b"", "")
    result = produce("bob 1 c", "ann 2 other", "bob 2 d")
    assert (result.status, consumed(cursus)) == (1, ["a", "b", "c"])
    assert result.err.startswith("error: line 2: aggregate ann of topic t has a different")
    assert result.err.endswith("has not confirmed is line 2\n")


def test_refused_events_are_not_called_lost(produce):
    result = produce("ann 3 c", "ann 4 d")
    assert (result.status, "lost" in result.err) == (1, False), result.err
    assert "the next version is 1" in result.err


@pytest.mark.parametrize(
    "before", [["ann 3 c"], ["ann 1 a", "ann 3 c"], ["ann 3 c", "ann 3 lost", "ann 4 d"]]
)
def test_other_versions_in_the_input_do_not_excuse_a_conflict(produce, cursus, before):
    produce("ann 1 a", "ann 2 b")
    result = produce(*before, "ann 2 other")
    assert result.status == 1
    assert f"error: line {len(before) + 1}: aggregate ann of topic t has a different" in result.err
    assert "other" not in consumed(cursus)


@pytest.mark.slow
@pytest.mark.parametrize("chunk_bytes", [50, 130, 1 << 16])
def test_a_log_with_lost_races_can_be_copied_repeatedly(
    broker, produce, cursus, monkeypatch, chunk_bytes
):
    monkeypatch.setattr(cli_input, "_CHUNK_BYTES", chunk_bytes)
    log = ["ann 1 a", "ann 2 b", "ann 2 X", "bob 1 c", "ann 3 d", "ann 1 Y", "bob 1 Z"]
    grown = [*log, "ann 4 e", "bob 2 f"]
    for events in (log, log, grown):
        result = produce(*events)
        assert result.status == 0, result.err
        assert "sent 3 lines with the version of an earlier line" in result.err
    assert "".join(consumed(cursus)) == "abXcdYZ" * 3 + "ef"
    with sync.Client(f"127.0.0.1:{broker.port}") as client:
        store = sync.EventStore(client, "t")
        values = [b"".join(it.value for it in store.read(key).events) for key in ("ann", "bob")]
    assert values == [b"abde", b"cf"]


def test_only_a_copy_of_a_log_can_have_a_lost_race(produce, cursus):
    result = produce("ann 1 a", "ann 1 other", "ann 2 b", offsets=False)
    assert (result.status, consumed(cursus)) == (1, ["a"])
    assert result.err.startswith("error: line 2: aggregate ann of topic t has a different")


def copied(topic, partition, offset, version, value):
    line = {"topic": topic, "partition": partition, "offset": offset, "value": value}
    return json.dumps(line | {"key": "cart", "aggregate_version": version}).encode() + b"\n"


@pytest.mark.parametrize("chunk_bytes", [50, 1 << 16])
@pytest.mark.parametrize(
    ("source", "is_same_log"),
    [
        (("eu", 0, 6), True),
        (("eu", 1, 0), True),
        (("eu", 0, 5), False),
        (("eu", 0, 4), False),
        (("us", 0, 6), False),
        (("us", 1, 6), False),
    ],
)
def test_only_one_log_can_have_had_both_events(
    produce, cursus, monkeypatch, chunk_bytes, source, is_same_log
):
    monkeypatch.setattr(cli_input, "_CHUNK_BYTES", chunk_bytes)
    both = copied("eu", 0, 5, 1, "a") + copied(*source, 1, "b")
    result = cursus("produce", "t", "--jsonl", "--partition=0", stdin=both)
    assert (result.status, consumed(cursus)) == ((0, ["a", "b"]) if is_same_log else (1, ["a"]))


def test_two_logs_cannot_split_an_aggregate(broker, cursus):
    cursus("topic", "create", "t", "--event-sourcing=true", "--partitions=2")
    both = copied("eu", 0, 0, 1, "a") + copied("us", 1, 0, 1, "a")
    assert (cursus("produce", "t", "--jsonl", stdin=both).status, consumed(cursus)) == (1, ["a"])


def test_an_identical_line_is_no_lost_race(produce):
    result = produce("ann 1 a", "ann 1 a", "ann 2 b")
    assert result.status == 0
    assert "earlier line" not in result.err


def test_an_interrupted_send_can_be_repeated(produce, cursus):
    produce("ann 1 a", "ann 2 b")
    result = produce("ann 1 a", "ann 2 b", "ann 3 c")
    assert (result.status, consumed(cursus)) == (0, ["a", "b", "a", "b", "c"])
    assert "already had 2 events" in result.err


@pytest.mark.parametrize("rest", [[], ["ann 1 lost", "ann 2 next"]])
def test_a_writer_that_wins_a_race_is_noticed(produce, cursus, monkeypatch, rest):
    prepare = EventChecker.prepare

    async def prepare_and_lose(checker, *arguments):
        result = await prepare(checker, *arguments)
        await EventStore(checker._client, "t").append("ann", "theirs", version=1)
        return result

    monkeypatch.setattr(EventChecker, "prepare", prepare_and_lose)
    result = produce("bob 1 a", "ann 1 ours", *rest)
    assert (result.status, consumed(cursus)) == (1, ["theirs"])
    assert 'cannot append version 1 to "ann"' in result.err


def test_versions_mean_nothing_in_an_ordinary_topic(broker, cursus):
    cursus("topic", "create", "t", "--partitions=1")
    assert cursus("produce", "t", "--jsonl", stdin=lines("k 1 a", "k 1 b")) == (0, b"", "")


def test_the_broker_checks_a_key_that_no_read_can_name(produce, cursus):
    produce("ann 1 a")
    line = b'{"key": "a b", "aggregate_version": 1, "value": "%b"}'
    assert cursus("produce", "t", "--jsonl", stdin=line % b"b") == (0, b"", "")
    result = cursus("produce", "t", "--jsonl", stdin=line % b"other")
    assert (result.status, consumed(cursus)) == (1, ["a", "b"])


def test_the_broker_checks_for_a_principal_who_cannot_read(cursus, tmp_path, monkeypatch):
    users = "root:t:*,ann:t:topic.write|topic.read"
    with RunningBroker(tmp_path / "logs", enable_sasl="true", sasl_users=users) as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        monkeypatch.setenv("CURSUS_TOKEN", "t")
        acl = ["--auth-policy=acl", "--read-acl=root", "--write-acl=ann", "--principal=root"]
        cursus("topic", "create", "t", "--event-sourcing=true", "--partitions=1", *acl)
        words = ["produce", "t", "--jsonl", "--partition=0", "--principal=ann"]
        assert cursus(*words, stdin=lines("k 1 a", "k 1 lost", "k 2 b")).status == 0
        assert cursus(*words, stdin=lines("k 2 other")).status == 1
        assert consumed(cursus, "--principal=root") == ["a", "lost", "b"]


def test_renumbering_leaves_out_what_the_aggregate_had_ignored(produce, cursus, tmp_path):
    produce("ann 1 a")
    saved = tmp_path / "saved"
    saved.mkdir()
    (saved / "t-0.jsonl").write_bytes(cursus("consume", "t", "--until=end", "--jsonl").out)
    words = ["produce", "t", "--jsonl", f"--renumber-after={saved}"]
    result = cursus(*words, stdin=lines("ann 1 b", "ann 1 ignored", "ann 2 c"))
    assert (result.status, consumed(cursus)) == (0, ["a", "b", "c"])
    assert "left out 1 line" in result.err
    assert cursus("aggregate", "version", "t", "ann").out == b"3\n"
