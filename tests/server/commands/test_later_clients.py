"""Clients of later releases: their records are stored, or an error or the log says what we lack."""

import pytest

from cursus.client.sync import Client, Consumer
from cursus.wire.batch import decode_head
from cursus.wire.columnar.records import read_records
from cursus.wire.columnar.uniform_batch import encode_uniform_frames
from cursus.wire.frame import Command
from cursus.wire.simple_records import decode_simple_records
from server.running import RefusedError, RunningBroker


def prefix_with_length(value):
    return len(value).to_bytes(4) + value


def record(value, version=3, bits=0, tail=b"", topic=b"rows"):
    return (
        version.to_bytes(2)
        + bits.to_bytes(8)
        + prefix_with_length(topic)
        + bytes(12)
        + prefix_with_length(value)
        + tail
    )


def batch(records, acks=b"1", topic=b"rows"):
    head = (
        b"CBV2\0\2\0\0"
        + prefix_with_length(topic)
        + bytes(4)
        + prefix_with_length(acks)
        + bytes(16)
    )
    return head + len(records).to_bytes(4) + b"".join(map(prefix_with_length, records))


@pytest.fixture
def broker(tmp_path):
    with RunningBroker(tmp_path / "logs") as running, running.client() as client:
        client.ask("CREATE", topic="rows", partitions=1)
        yield running


def test_records_of_version_3_are_stored(broker):
    same_length, mixed_length = [b"%03d" % n for n in range(300)], [b"%d" % n for n in range(300)]
    batches = [
        [record(b"one")],
        [record(b"typed", bits=8, tail=prefix_with_length(b"Opened"))],
        [record(value) for value in same_length],
        [record(value) for value in mixed_length],
        [record(value, 2 + int(value) % 2) for value in same_length],
    ]
    with broker.client() as client:
        for records in batches:
            client.send(Command.PUBLISH, batch(records))
            client.reply()
    with Client(f"127.0.0.1:{broker.port}") as c, Consumer(c, "rows", until="end") as rows:
        assert [row.value for row in rows] == [
            b"one",
            b"typed",
            *same_length,
            *mixed_length,
            *same_length,
        ]


@pytest.mark.parametrize(("version", "is_read"), [(3, True), (1, False), (4, False)])
def test_the_fast_decoders_read_version_3_themselves(version, is_read):
    data = batch([record(b"same", version)] * 40)
    head, count, at = decode_head(data)
    found = [
        decode(data, head, count, at) for decode in (decode_simple_records, encode_uniform_frames)
    ]
    found.append(read_records(data, at, count, head))
    assert [each is not None for each in found] == [is_read] * 3


@pytest.mark.parametrize("count", [1, 300])
@pytest.mark.parametrize("bit", [15, 16])
def test_the_added_fields_are_refused(broker, bit, count):
    with broker.client() as client:
        client.send(
            Command.PUBLISH, batch([record(b"v", 3, 1 << bit, prefix_with_length(b"id"))] * count)
        )
        with pytest.raises(RefusedError, match=r"batch_decode_failed.*record version 3"):
            client.reply()
        assert client.values("LIST_OFFSETS", topic="rows")["offsets"].count("leo=0") == 1


def test_dropped_records_are_logged_once_for_each_cause(broker, caplog):
    with broker.client() as client:
        for _ in range(3):
            client.begin("PUBLISH", topic="rows", acks=0, partition=7, producerId="p", message="m")
        client.send(Command.PUBLISH, batch([record(b"v", topic=b"a\nb")], b"0", b"a\nb"))
        client.refusal("PUBLISH", topic="rows", partition="x", producerId="p", message="m")
    with broker.client() as client:
        client.socket.sendall(
            b"".join(client.wire.request(Command.PUBLISH, batch([record(b"v", 4)], b"0"))[1])
        )
        client.socket.recv(1)
    expected = [
        ("topic rows", "partition_not_found"),
        ("topic a\\nb", "topic_not_found"),
        ("topic rows", "batch_decode_failed: record version 4"),
    ]
    for message, parts in zip(caplog.messages, expected, strict=True):
        assert all(part in message for part in ("dropped records", *parts)), message


def test_an_ignored_event_id_is_logged_once(broker, caplog):
    with broker.client() as client:
        client.ask("CREATE", topic="events", event_sourcing="true")
        for version in (1, 2):
            client.ask(
                "APPEND_STREAM", topic="events", key="k", version=version, event_id="e", message="m"
            )
    assert [message.split(" from ")[0] for message in caplog.messages] == [
        "ignored event_id in APPEND_STREAM for topic events",
    ]


def test_a_later_command_is_refused_by_name_and_the_connection_stays_open(broker):
    names = {
        52: "AGGREGATE_REPLAY_PROOF",
        53: "AGGREGATE_EVENT_RANGE_READ",
        54: "TXN_APPEND_STREAM",
        55: "BROWSE_MESSAGES",
        56: "READ_STREAM_HISTORY",
        57: "REASSIGN_PARTITION",
        58: "BOOTSTRAP_BEGIN",
        59: "BOOTSTRAP_CHUNK",
        60: "BOOTSTRAP_RELEASE",
        61: "TRUNCATE_INSTANCE",
        62: "REPLICATE_COMMIT_EVIDENCE",
        63: "PARTITION_LOCAL_READMIT",
    }
    with broker.client() as client:
        for number, name in names.items():
            for fields in ({}, {"topic": "rows"}):
                refused = client.refusal(Command(number).name, **fields)
                assert (refused.code, refused.fields["command"]) == ("UNSUPPORTED_FEATURE", name)
                assert not refused.reply.retryable
        assert b"rows" in client.ask("LIST")


def test_a_later_topic_setting_is_refused_by_name_and_changes_nothing(broker):
    later = {
        "snapshot_retention": "state",
        "aggregate_replay": "true",
        "partitioner": "fixed_hash_key",
    }
    defaults = {"snapshot_retention": "off", "aggregate_replay": "false"}
    with broker.client() as client:
        for harmless in (defaults, dict.fromkeys(defaults, "")):
            client.ask("CREATE", topic="old", event_sourcing="true", **harmless)
            client.ask("ALTER_TOPIC_CONFIG", topic="old", min_in_sync_replicas=1, **harmless)
        before = client.ask("LIST"), client.ask("METADATA", topic="old")
        for name, value in [*later.items(), ("retention_hours", 1), ("retention_bytes", 1)]:
            requests = [
                ("CREATE", {"topic": "new", "event_sourcing": "true"}),
                ("CREATE", {"topic": "old", "partitions": 9}),
                ("CREATE", {"existing_topic": "old"}),
            ]
            if name in later:
                requests.append(("ALTER_TOPIC_CONFIG", {"topic": "old"}))
            for command, fields in requests:
                refused = client.refusal(command, **fields, **{name: value})
                assert refused.code == "invalid_topic_policy"
                assert (f"{name}={value}" if name in later else name) in refused.fields["reason"]
        assert (client.ask("LIST"), client.ask("METADATA", topic="old")) == before


def test_a_later_field_in_place_of_a_required_one_is_named(broker):
    with broker.client() as client:
        for command, name, fields, code in [
            ("REGISTER_GROUP", "topics", {}, "missing_topic"),
            ("REGISTER_GROUP", "pattern", {}, "missing_topic"),
            ("BATCH_COMMIT", "topic_offsets", {"member": "m", "generation": 1}, "missing_topic"),
            ("FETCH_OFFSET", "partitions", {"topic": "rows"}, "missing_partition"),
        ]:
            refused = client.refusal(command, group="g", **fields, **{name: "0,1"})
            assert refused.code == code
            assert f"does not support the field {name};" in refused.fields["reason"]
