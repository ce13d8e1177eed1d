"""An argument of the embedded engine means one thing, or raises before any effect."""

import asyncio
from datetime import timedelta

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator import Owner, StageRequest
from cursus.broker.runtime import Runtime
from cursus.broker.settings import Settings, UpkeepSettings
from cursus.formats.arguments import ArgumentError
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings


@pytest.fixture
def storage(tmp_path):
    """An engine whose topic ``t`` has three records and the group ``g``."""
    with BlockingRuntime.start(tmp_path) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1})
        runtime.storage.publish("t", 0, [Record(payload=b"a")] * 3)
        runtime.storage.register_group("g", "t", "1")
        yield runtime.storage


@pytest.mark.parametrize(
    ("given", "part", "name", "expected"),
    [
        ({}, "log", "min_free_bytes", 64 << 20),
        ({"storage_min_free_bytes": "9"}, "log", "min_free_bytes", 9),
        ({"min_free_percent": 2}, "log", "min_free_percent", 2),
        ({"log_retention_hours": 0.5}, "log", "log_retention_hours", 0.5),
        ({"log_retention_hours": "-1"}, "log", "log_retention_hours", -1),
        ({"log_retention_hours": None}, "log", "log_retention_hours", -1),
        ({"log_record_checksums": "false"}, "log", "log_record_checksums", False),
        ({"log_record_checksums": ""}, "log", "log_record_checksums", True),
        ({"log_cleanup_policy": "Compact, delete"}, "log", "log_cleanup_policy", "delete,compact"),
        ({"max.topics": "5"}, "startup", "max_topics", 5),
        ({"log_index_size_bytes": 2e6}, "startup", "index_bytes", 2_000_000),
        ({"transaction_timeout_ms": "900"}, "upkeep", "transaction_timeout_ms", 900),
        ({"transaction_timeout_ms": 0}, "upkeep", "transaction_timeout_ms", 60_000),
    ],
)
def test_a_clear_setting_applies(caplog, given, part, name, expected):
    assert getattr(getattr(Settings.from_settings(given), part), name) == expected
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"log_retention_days": 365}, "'log_retention_days' is not .* log_retention_hours\\?"),
        ({"retention_hours": -1}, "did you mean log_retention_hours"),
        ({"colour": None}, "'colour' is not a setting of the engine; use channel_buffer_size, "),
        ({"event_sourcing": True}, "'event_sourcing' is not a setting"),
        ({"log_dir": "logs"}, "log_dir has no effect in the embedded engine; remove it"),
        ({"log_retention_hours": "24"}, "log_retention_hours must be an int"),
        ({"log_retention_hours": 0}, "log_retention_hours: 0 is not allowed; .* -1 for no"),
        ({"log_retention_hours": True}, "log_retention_hours must be a number"),
        ({"log_retention_hours": timedelta(days=1)}, "log_retention_hours must be a number"),
        ({"transactional_id_expiration_ms": "5"}, "transactional_id_expiration_ms must be an int"),
        ({"log_segment_bytes": "1GB"}, "log_segment_bytes must be a number"),
        ({"log_segment_bytes": 100}, "log_segment_bytes: 100 is not allowed; write at least 1024"),
        ({"log_index_size_bytes": 512}, "write at least 1048576"),
        ({"log_retention_check_interval_ms": -1}, "set log_retention_hours to -1"),
        ({"log_cleanup_policy": "compacted"}, "log_cleanup_policy: 'compacted' is not"),
        ({"log_record_checksums": "never"}, "log_record_checksums must be True or False"),
        ({"max_topics": -1}, "max_topics: -1 is not allowed"),
        ({"channel_buffer_size": 0}, "channel_buffer_size must be a whole number from 1"),
        ({"storage_min_free_bytes": "1GB"}, "storage_min_free_bytes must be a number"),
        ({"min_free_bytes": 5, "storage_min_free_bytes": 9}, "given under two names"),
        ("broker.yaml", "settings must be a mapping"),
    ],
)
def test_an_unclear_setting_raises(given, text):
    with pytest.raises(ArgumentError, match=text):
        Settings.from_settings(given)


def test_log_settings_are_converted_and_can_be_small():
    given = LogSettings(log_segment_bytes="1", log_index_size_bytes=1e3, min_free_bytes=None)
    assert Settings(given).log == LogSettings(log_segment_bytes=1, log_index_size_bytes=1000)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"log": {"log_segment_bytes": 1024}}, "log must be LogSettings"),
        ({"log": LogSettings(channel_buffer_size="1k")}, "channel_buffer_size must"),
        ({"log": LogSettings(log_retention_bytes="1")}, "log_retention_bytes must be an int"),
        ({"log": LogSettings(log_min_cleanable_dirty_ratio=0)}, "above 0 and below 1"),
        ({"log": LogSettings(log_cleanup_policy="compact")}, "pass cleanup_policy to create_topic"),
        ({"log": LogSettings(event_sourcing=True)}, "pass event_sourcing to create_topic"),
        ({"topic_defaults": {"cleanup.policy": "compact"}}, "did you mean 'cleanup_policy'"),
        ({"topic_defaults": {"read_acl": "alice"}}, "read_acl must be a list"),
        ({"upkeep": False}, "upkeep must be UpkeepSettings"),
        ({"open_logs": 0}, "open_logs must"),
        ({"transaction_max_open_bytes": -1}, "transaction_max_open_bytes: -1 is not allowed"),
    ],
)
def test_an_unclear_field_of_settings_raises(given, text):
    with pytest.raises(ArgumentError, match=text):
        Settings(**given)


def test_a_negative_interval_raises():
    with pytest.raises(ArgumentError, match="producer_state_ttl_ms: -1 is not allowed"):
        UpkeepSettings(producer_state_ttl_ms=-1)


@pytest.mark.parametrize(
    ("log_dir", "options", "text"),
    [
        ("", {}, "log_dir must"),
        ("logs", {"upkeep": "never"}, "upkeep must"),
        ("logs", {"settings": {"log_retention_hours": 24}}, "settings must"),
    ],
)
def test_a_refused_start_creates_nothing(tmp_path, monkeypatch, log_dir, options, text):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ArgumentError, match=text):
        BlockingRuntime.start(log_dir, **options)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("unset", [None, ""])
def test_an_unset_switch_is_its_default(tmp_path, unset):
    async def has_upkeep():
        async with await Runtime.start(tmp_path, upkeep=unset) as runtime:
            return runtime.upkeep is not None

    assert asyncio.run(has_upkeep())
    settings = Settings(topic_defaults={"idempotent": True})
    with BlockingRuntime.start(tmp_path, settings, upkeep=unset) as runtime:
        assert runtime.upkeep is None
        runtime.storage.create_topic("t", {"partitions": 1, "idempotent": unset})
        assert runtime.storage.topics["t"].idempotent


def test_converted_values_are_stored_so_that_the_engine_starts_again(tmp_path):
    with BlockingRuntime.start(tmp_path) as runtime:
        given = {"partitions": "2", "idempotent": 1, "event_sourcing": "false"}
        runtime.storage.create_topic("t", given | {"retention_hours": 5.0})
        runtime.storage.register_group("g", "t", 2.0)
        runtime.storage.commit_offsets("g", "t", {"0": "2", 1.0: 3.0})
    with BlockingRuntime.start(tmp_path) as runtime:
        topic = runtime.storage.topics["t"]
        assert (topic.partitions, topic.idempotent, topic.event_sourcing) == (2, True, False)
        assert topic.policy.retention_hours == 5
        assert runtime.storage.groups["g"].offsets["t"] == {0: 2, 1: 3}


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"cleanup.policy": "compact"}, "did you mean 'cleanup_policy'"),
        ({"auth_policy": "acl", "read_acl": "alice"}, "read_acl must be a list of principals"),
        ({"auth_policy": "acl", "read_acl": {"alice": False}}, "read_acl must be a list"),
        ({"auth_policy": "acl", "write_acl": [7]}, "a principal in write_acl must be a string"),
        ({"auth_policy": None}, "auth_policy must be a string"),
        ({"retention_hours": 1.5}, "retention_hours must be a whole number"),
        ({"partitions": None}, "partitions must be a whole number"),
        ({"event_sourcing": "never"}, "event_sourcing must be True or False"),
    ],
)
def test_an_unclear_topic_is_not_created(storage, tmp_path, given, text):
    with pytest.raises(ArgumentError, match=text):
        storage.create_topic("new", given)
    assert "new" not in storage.topics
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("offsets", "text"),
    [
        ({0: 1.5}, "offset must"),
        ({0: None}, "offset must"),
        ({("t", 0): 2}, "partition must"),
        (2, "offsets must"),
    ],
)
def test_unclear_offsets_are_not_committed(storage, offsets, text):
    with pytest.raises(ArgumentError, match=text):
        storage.commit_offsets("g", "t", offsets)
    assert not storage.groups["g"].offsets.get("t")


def test_a_log_converts_clear_offsets(storage):
    log = storage.partition("t", "0")
    assert [record.offset for record in log.read("1", end="2", max_records=None)] == [1]
    assert [record.offset for record in log.records("1", end="inf")] == [1, 2]
    log.truncate(1.0)
    assert storage.publish("t", 0, [Record(payload=b"b")]) == range(1, 2)


@pytest.mark.parametrize(
    ("method", "name", "value"),
    [
        ("read", "offset", 1.5),
        ("read", "offset", "latest"),
        ("truncate", "offset", "1"),
        ("truncate", "offset", 1.5),
        ("truncate", "offset", False),
        ("apply_retention", "below", "2"),
    ],
)
def test_a_log_refuses_an_unclear_offset(storage, method, name, value):
    log = storage.partition("t", 0)
    with pytest.raises(ArgumentError, match=f"{name} must"):
        getattr(log, method)(**{name: value})
    assert (log.log_start, log.leo) == (0, 3)


@pytest.mark.parametrize("name", ["max_records", "max_bytes", "end"])
def test_a_negative_limit_does_not_read_nothing(storage, name):
    with pytest.raises(ArgumentError, match=f"{name} must be 0 or more"):
        storage.partition("t", 0).read(0, **{name: -1})


@pytest.mark.parametrize(
    ("method", "arguments", "name"),
    [
        ("create_topic", (b"new", {}), "name"),
        ("register_group", ("new", ["t"], 1), "topic"),
        ("delete_group", (b"g",), "group"),
        ("group_epoch", (b"g",), "group"),
    ],
)
def test_a_name_is_a_string(storage, method, arguments, name):
    with pytest.raises(ArgumentError, match=f"{name} must be a string"):
        getattr(storage, method)(*arguments)


def test_an_aggregate_does_not_seem_empty_under_a_text_key(storage):
    storage.create_topic("accounts", {"partitions": 1, "event_sourcing": True})
    opened = Record(key=b"alice", event_type=b"Opened", aggregate_version=1, payload=b"500")
    storage.append_event("accounts", 0, opened)
    accounts = storage.aggregates("accounts", 0)
    with pytest.raises(ArgumentError, match="key must be bytes, not str"):
        accounts.version("alice")
    with pytest.raises(ArgumentError, match="key must be bytes, not str"):
        accounts.offsets("alice", 1)
    with pytest.raises(ArgumentError, match="key must be bytes, not str"):
        accounts.snapshot("alice")
    with pytest.raises(ArgumentError, match="payload must be bytes, not str"):
        accounts.save_snapshot(b"alice", 1, "500")
    accounts.save_snapshot(b"alice", "1", b"500")
    assert accounts.snapshot(b"alice") == (1, b"500")


def test_the_asyncio_engine_reads_switches_and_the_numbers_of_a_transaction(tmp_path):
    async def work():
        runtime = await Runtime.start(tmp_path)
        storage = runtime.storage
        try:
            await storage.lifecycle.create_topic("t", {"partitions": 1})
            records = [Record(payload=b"a", producer_id=b"p", sequence=1)]
            await storage.publish("t", 0, records, idempotent="false").durable()
            await storage.publish("t", 0, records, idempotent="false").durable()
            await storage.lifecycle.register_group("early", "t", at_latest="false")
            await storage.lifecycle.register_group("g", "t")
            state = storage.coordinator.initialise("id")
            owner = Owner("id", state.producer, state.epoch)
            storage.coordinator.begin(owner)
            storage.coordinator.stage_record(owner, StageRequest(1, "t", 0, "", "b"), partition=0.0)
            storage.coordinator.stage_offsets(owner, "t", ("g", "m", 1.0), {0.0: 2.0})
            storage.coordinator.decide(owner)
            await storage.transactions.finish("id")
        finally:
            await runtime.close()

    asyncio.run(work())
    with BlockingRuntime.start(tmp_path) as runtime:
        storage = runtime.storage
        assert [item.payload for item in storage.partition("t", 0).read(0, end=3)] == [
            b"a",
            b"a",
            b"b",
        ]
        assert not storage.groups["early"].offsets.get("t")
        assert storage.groups["g"].offsets["t"] == {0: 2}
