"""Aggregates over a real socket: versions, snapshots, large reads, and damaged or grown topics."""

import json
import os
import struct
from collections.abc import Iterator

import pytest
from support.unchecked_events import append_unchecked

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.server.commands import events as commands
from cursus.wire.batch import Batch, BatchHead, decode_batch, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord
from server.running import Client, Controls, RefusedError, RunningBroker, wait_for

CART = {"topic": "carts", "key": "c"}


@pytest.fixture
def client(tmp_path) -> Iterator[Client]:
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as found:
        found.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        yield found


def append(client, *versions, key="c", message="event"):
    for version in versions:
        client.begin("APPEND_STREAM", topic="carts", key=key, version=version, message=message)
    return [client.reply() for _ in versions]


def read(client, key="c", **fields):
    head = json.loads(client.ask("READ_STREAM", topic="carts", key=key, **fields))
    records = list(decode_batch(client.reply()).records)
    assert head["count"] == len(records)
    assert {record.key for record in records} <= {key.encode()}
    return head, [record.aggregate_version for record in records]


def publish(client, events):
    records = [WireRecord(payload=b"x", key=key, aggregate_version=n) for key, n in events]
    client.send(Command.PUBLISH, encode_batch(Batch(BatchHead(b"carts", 0, "1"), records)))
    return client.reply()


def test_a_read_begins_after_the_snapshot_if_the_snapshot_is_new_enough(client):
    append(client, 1, 2, 3, 4, 5)
    client.ask("SAVE_SNAPSHOT", **CART, version=3, message="three <é>")
    for first in (1, 3):
        head, versions = read(client, from_version=first)
        assert (head["snapshot"], versions) == ({"version": 3, "payload": "three <é>"}, [4, 5])
    for fields, wanted in (
        ({"from_version": 4}, [4, 5]),
        ({"from_version": 2**64 - 1}, []),
        ({"snapshot": "false"}, [1, 2, 3, 4, 5]),
    ):
        head, versions = read(client, **fields)
        assert ("snapshot" in head, versions) == (False, wanted)


def test_events_are_found_among_those_of_other_aggregates(client):
    others, events = 0, []
    for version, between in enumerate([0, 1, 300, 0, 0, 2000, 255, 256, 3], 1):
        events += [(b"other", others + n + 1) for n in range(between)] + [(b"c", version)]
        others += between
    publish(client, events)
    assert read(client)[1] == list(range(1, 10))
    assert read(client, "other", from_version=7)[1] == list(range(7, others + 1))


def test_an_answer_is_complete_or_refused_unless_the_client_reads_in_parts(client, monkeypatch):
    append(client, *range(1, 8), message="x" * 400_000)
    assert read(client)[1] == list(range(1, 8))
    head, versions = read(client, from_version=2, max_events=3)
    assert (head["version"], versions) == (7, [2, 3, 4])
    monkeypatch.setattr(commands, "MAX_FETCH_BYTES", 2_000_000)
    assert "max_events" in client.refusal("READ_STREAM", **CART).fields["reason"]
    assert read(client, max_events=100)[1] == [1, 2, 3, 4]
    assert client.refusal("READ_STREAM", **CART, max_events=0).code == "invalid_batch"


def read_like_the_go_client(client, between_pages=lambda: None, **fields):
    """Yield the header and the versions of each page, and repeat what pins the history."""
    fields = {"max_events": 256, "max_bytes": 8 << 20} | fields
    while True:
        head, versions = read(client, **fields)
        yield head, versions
        if not head["has_more"]:
            return
        between_pages()
        fields["from_version"] = head["next_version"]
        fields.setdefault("through_version", head["stream_version"])
        fields.setdefault("replay_identity", head["replay_identity"])


@pytest.mark.parametrize("max_bytes", [1024, 8 << 20])
def test_pages_give_one_history_whatever_is_written_between_them(client, max_bytes):
    publish(client, [(b"c", version) for version in range(1, 601)])
    client.ask("SAVE_SNAPSHOT", **CART, version=7, message="seven")
    new_versions = iter(range(601, 2000))

    def write():
        append(client, version := next(new_versions))
        client.ask("SAVE_SNAPSHOT", **CART, version=version, message="newer")

    heads, pages = zip(*read_like_the_go_client(client, write, max_bytes=max_bytes), strict=True)
    assert [version for page in pages for version in page] == list(range(8, 601))
    assert len(pages) == 3 if max_bytes > 1024 else len(pages) > 20
    assert [head["snapshot"]["version"] for head in heads if "snapshot" in head] == [7]
    assert {(head["stream_version"], head["replay_identity"]) for head in heads} == {(600, ":1:0")}


def test_the_last_page_says_that_it_is_the_last(client):
    def list_pages(**fields):
        return [versions for _, versions in read_like_the_go_client(client, **fields)]

    assert list_pages() == [[]]
    append(client, 1, 2, 3, 4, message="x" * 2000)
    assert list_pages(max_events=2) == [[1, 2], [3, 4]]
    assert list_pages(max_events=2, page_events=3) == [[1, 2, 3], [4]]
    assert list_pages(max_bytes=1024) == [[1], [2], [3], [4]]
    assert list_pages(from_version=9) == list_pages(from_version=4, through_version=2) == [[]]
    client.ask("SAVE_SNAPSHOT", **CART, version=4, message="four")
    assert list_pages() == [[]]
    assert list_pages(through_version=3) == [[1, 2, 3]]
    plain, _ = read(client, through_version=3, max_bytes=1024)
    assert list(plain) == ["status", "topic", "key", "partition", "count", "snapshot"]


def test_pages_repeat_no_event_if_the_first_events_are_lost(tmp_path):
    logs = tmp_path / "logs"
    with RunningBroker(logs, log_segment_bytes=1024) as broker, broker.client() as client:
        client.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        for version in range(1, 5):
            append(client, version, message="x" * 700)
    for file in logs.glob(f"carts/partition_0_segment_{0:020}.*"):
        file.unlink()
    with RunningBroker(logs) as broker, broker.client() as client:
        pages = read_like_the_go_client(client, max_events=2)
        assert [versions for _, versions in pages] == [[2, 3], [4]]


def test_a_page_of_another_history_is_refused(client):
    append(client, 1, 2, 3)
    beyond = client.refusal("READ_STREAM", **CART, max_events=1, through_version=4)
    assert beyond.code == "stream_replay_boundary_unavailable"

    def begin_again():
        client.ask("TRUNCATE", topic="carts", expected_revision=1)
        append(client, 1, 2, 3)

    with pytest.raises(RefusedError, match="stream_replay_identity_changed"):
        list(read_like_the_go_client(client, begin_again, max_events=2))


def test_adjacent_events_are_read_once_and_in_large_pieces(client, monkeypatch, tmp_path):
    publish(client, [(b"c", version) for version in range(1, 15_001)])
    client.ask("SAVE_SNAPSHOT", **CART, version=1, message="x" * 200_000)
    stored = sum(path.stat().st_size for path in tmp_path.glob("logs/carts/*.log"))
    assert stored > 1 << 20, "more than the first attempt reserves"
    sizes, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda *call: sizes.append(call[1]) or pread(*call))
    head, versions = read(client)
    assert (len(head["snapshot"]["payload"]), versions) == (200_000, list(range(2, 15_001)))
    assert stored < sum(sizes) < stored + 200_000 + 300_000
    assert len(sizes) < 50


def test_a_large_read_is_complete_after_it_has_waited_for_memory(tmp_path):
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        client.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        append(client, 1, 2, 3, 4, 5, message="x" * 400_000)
        client.ask("SAVE_SNAPSHOT", **CART, version=1, message="one")
        budget = broker.serving.services.response_budget
        taken = budget.max_bytes // 2 - (2 << 20)  # leaves enough for the first attempt only
        broker.loop.call_soon_threadsafe(budget.force_reserve, taken)
        client.begin("READ_STREAM", **CART)
        wait_for(lambda: budget.waiting)
        broker.loop.call_soon_threadsafe(budget.release, taken)
        assert json.loads(client.reply())["snapshot"] == {"version": 1, "payload": "one"}
        records = decode_batch(client.reply()).records
        assert [record.aggregate_version for record in records] == [2, 3, 4, 5]
        wait_for(lambda: not budget.bytes)


@pytest.mark.slow
@pytest.mark.parametrize("partitioner", ["hash_key", "round_robin"])
def test_an_aggregate_continues_after_its_topic_has_grown(partitioner, tmp_path):
    keys = [f"k{n}" for n in range(12)]
    for version, partitions in enumerate((2, 5, 7), 1):
        with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
            topic = {"partitions": partitions, "partitioner": partitioner}
            client.ask("CREATE", topic="carts", event_sourcing="true", **topic)
            for key in keys:
                append(client, version, key=key)
                assert read(client, key)[1] == list(range(1, version + 1))


def test_nobody_learns_of_an_event_before_it_is_on_disk(tmp_path):
    disk = Controls()
    with (
        RunningBroker(tmp_path / "logs", disk.machine) as broker,
        broker.client() as winner,
        broker.client() as loser,
        broker.client() as reader,
    ):
        winner.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        append(winner, 1)
        log = broker.partition("carts", 0).log
        with disk.paused():
            winner.begin("APPEND_STREAM", **CART, version=2, message="first")
            wait_for(lambda: log.next == 2)
            loser.begin("APPEND_STREAM", **CART, version=2, message="second")
            assert reader.values("STREAM_VERSION", **CART)["version"] == "1"
            assert read(reader)[1] == [1]
            assert broker.serving.services.counters.commands[Command.APPEND_STREAM, ""] == 1
        assert winner.reply() == b"OK version=2 offset=1 partition=0"
        with pytest.raises(RefusedError) as refused:
            loser.reply()
        assert refused.value.fields == {"current": "2", "expected": "2"}


def test_an_event_that_was_not_written_causes_no_version_conflict(tmp_path):
    disk = Controls()
    with RunningBroker(tmp_path / "logs", disk.machine) as broker, broker.client() as client:
        client.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        append(client, 1)
        disk.broken = "carts/partition_0_segment"
        for _ in range(2):
            refused = client.refusal("APPEND_STREAM", **CART, version=2, message="x")
            assert refused.code == "append_stream_failed"
        assert read(client)[1] == [1]


@pytest.mark.parametrize("way", ["append", "publish"])
def test_a_snapshot_above_the_log_is_not_used_when_the_log_catches_up(way, tmp_path):
    logs = tmp_path / "logs"
    with RunningBroker(logs) as broker, broker.client() as client:
        client.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        append(client, 1)
    file = logs / "carts/partition_0/partition_0_snapshots.dat"
    stale = struct.pack(">H1sQI4s", 1, b"c", 3, 4, b"lost")
    file.write_bytes(stale)
    with RunningBroker(logs) as broker, broker.client() as client:
        assert client.ask("READ_SNAPSHOT", **CART) == b"OK snapshot=null"
        assert file.read_bytes() == stale
        if way == "append":
            append(client, 2, 3, 4)
        else:
            publish(client, [(b"c", 2), (b"c", 3), (b"c", 4)])
        assert read(client)[1] == [1, 2, 3, 4]
    with RunningBroker(logs) as broker, broker.client() as client:
        assert read(client)[1] == [1, 2, 3, 4]
        assert client.ask("READ_SNAPSHOT", **CART) == b"OK snapshot=null"


def test_snapshots_share_an_fsync_and_are_answered_after_it(tmp_path):
    disk, keys = Controls(), [f"k{number}" for number in range(9)]
    with RunningBroker(tmp_path / "logs", disk.machine) as broker, broker.client() as client:
        client.ask("CREATE", topic="carts", partitions=1, event_sourcing="true")
        for key in keys:  # a snapshot waits for the event before it
            client.begin("APPEND_STREAM", topic="carts", key=key, version=1, message="event")
            client.begin("SAVE_SNAPSHOT", topic="carts", key=key, version=1, message="old")
        assert [client.reply() for _ in keys * 2][1::2] == [b"OK version=1 partition=0"] * 9
        events = broker.partition("carts", 0).events
        with disk.paused():
            for key in keys:
                client.begin("SAVE_SNAPSHOT", topic="carts", key=key, version=1, message=key)
                assert disk.fsync_waits.wait(30)
            wait_for(lambda: len(events._queued_snapshots) == 8)
            with broker.client() as other:
                assert events.usable_snapshot(b"k0").length == len("old")
                assert other.ask("STREAM_VERSION", topic="carts", key="k0") == b"OK version=1"
        assert [client.reply() for _ in keys] == [b"OK version=1 partition=0"] * 9
        disk.broken = "snapshots.dat"  # the directory has the name of this test
        for key in keys:
            client.begin("SAVE_SNAPSHOT", topic="carts", key=key, version=1, message="lost")
        for _ in keys:
            with pytest.raises(RefusedError, match="snapshot_save_failed"):
                client.reply()
        for key in keys:
            assert read(client, key)[0]["snapshot"] == {"version": 1, "payload": key}


@pytest.mark.slow
def test_a_snapshot_that_could_not_be_read_back_is_refused(client):
    append(client, 1)
    for message in ("\udcff", "<" * (11 << 20)):
        refused = client.refusal("SAVE_SNAPSHOT", **CART, version=1, message=message)
        assert refused.code == "snapshot_save_failed"


def test_a_batch_cannot_skip_a_version(client):
    publish(client, [(b"c", 1), (b"c", 2)])
    with pytest.raises(RefusedError) as refused:
        publish(client, [(b"c", 3), (b"c", 5)])
    assert refused.value.fields == {"current": "3", "expected": "5", "key": "c"}
    assert append(client, 3) == [b"OK version=3 offset=2 partition=0"]


def test_a_gap_stops_only_the_aggregates_of_its_partition(tmp_path):
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        runtime.storage.create_topic("carts", {"partitions": 2, "event_sourcing": True})
        # The hash of "acct-2" selects the other partition, as if the topic had grown.
        stored = [(b"acct-1", 2), (b"acct-2", 1)]
        records = [Record(key=key, aggregate_version=version) for key, version in stored]
        append_unchecked(runtime.storage, "carts", 0, records)
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        assert append(client, 1, key="zz") == [b"OK version=1 offset=0 partition=1"]
        for key in ("acct-1", "acct-2"):
            refused = client.refusal(
                "APPEND_STREAM", topic="carts", key=key, version=1, message="x"
            )
            assert refused.code == "stream_index_failed"
        with pytest.raises(RefusedError, match="stream_index_failed"):
            publish(client, [(b"new", 1)])


def test_refused_events_change_nothing(client):
    for fields, code in (
        ({"topic": "__consumer_offsets"}, "internal_topic_write_forbidden"),
        ({"key": "k" * 65_536}, "append_stream_failed"),
        ({"event_type": "t" * 65_536}, "append_stream_failed"),
        ({"schema_version": 2**32}, "invalid_schema_version"),
        ({"version": 0}, "version_conflict"),
    ):
        request = {**CART, "version": 1, **fields, "message": "x"}
        assert client.refusal("APPEND_STREAM", **request).code == code
    assert append(client, 1) == [b"OK version=1 offset=0 partition=0"]
    client.ask("CREATE", topic="carts", auth_policy="deny_write")
    for command in ("APPEND_STREAM", "SAVE_SNAPSHOT"):
        refused = client.refusal(command, **CART, version=1, message="x")
        assert refused.code == "NOT_AUTHORIZED_FOR_TOPIC"
