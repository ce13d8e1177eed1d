"""Every public name of the official client, with its fields, defaults and results."""

import asyncio
import dataclasses
import inspect
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from server.running import RunningBroker, free_port
from support.broker_process import BrokerProcess

import cursus
from cursus import (
    Acks,
    AdminClient,
    AdminConfig,
    BrokerError,
    ClientMetrics,
    Consumer,
    ConsumerConfig,
    DeleteTopicOptions,
    Producer,
    ProducerConfig,
    TopicDefinitionPatch,
    TruncateTopicOptions,
    ValidationError,
)

CONNECTION = (
    "compression_type='none', tls_cert_path=None, tls_key_path=None, principal=None, "
    "auth_token=None"
)
RETRY = "timeout_ms=5000, max_retries=3, backoff_ms=100"
#: Names of the interface and their parameters, with the defaults that the official client has.
PARAMETERS = {
    "AdminClient": "config=None",
    "AdminConfig": "brokers, max_retries=3, retry_backoff_ms=100, request_timeout_ms=5000, "
    + CONNECTION,
    "AppendResult": "version, offset, partition",
    "AsyncConsumer": "config",
    "AsyncEventStore": f"addr, topic, producer_id, {CONNECTION}",
    "AsyncProducer": "config",
    "Consumer": "config, metrics=None",
    "DeleteTopicOptions": "if_exists=False",
    "DeleteTopicResult": "topic, deleted, cleanup_pending",
    "Event": "type, payload, schema_version=1, metadata=''",
    "EventStore": f"addr, topic, producer_id, {CONNECTION}",
    "OffsetClient": f"brokers=None, {CONNECTION}, {RETRY}",
    "PartitionOffsetRange": "partition, earliest, latest, leo, hwm",
    "Producer": "config, metrics=None",
    "ProducerSession": "transactional_id, producer_id, epoch",
    "Snapshot": "version, payload",
    "StreamData": "snapshot, events=<factory>",
    "StreamEvent": "version, offset, payload, type='', schema_version=0, metadata=''",
    "TransactionStatus": "transactional_id, state, messages, offsets",
    "TransactionalProducer": f"transactional_id, brokers=None, {CONNECTION}, {RETRY}",
    "TruncateTopicOptions": "expected_revision",
    "TruncateTopicResult": "topic, truncated, revision, lifecycle_epoch, leo, hwm, cleanup_pending",
}
PATCH = (
    "partitions replication_factor idempotent event_sourcing cleanup_policy retention_hours "
    "retention_bytes partitioner auth_policy read_acl write_acl"
)
FIELDS = {
    "TopicDefinitionPatch": PATCH,
    "TopicDefinition": f"topic revision lifecycle_epoch {PATCH}",
    "MetricsSnapshot": "counters latency_count latency_total_s latency_max_s",
    "Message": "offset seq_num payload key producer_id epoch event_type schema_version "
    "aggregate_version metadata partition timestamp transactional_id transaction_state "
    "transaction_marker control_batch_type control_batch_version "
    "control_batch_coordinator_epoch control_batch_key control_batch_value",
}
MEMBERS = {
    "Acks": {"NONE": "0", "ONE": "1", "ALL": "-1"},
    "ConsumerMode": {"POLLING": "polling", "STREAMING": "streaming"},
    "AutoOffsetReset": {"EARLIEST": "earliest", "LATEST": "latest", "ERROR": "error"},
    "IsolationLevel": {
        "READ_UNCOMMITTED": "read_uncommitted",
        "READ_COMMITTED": "read_committed",
    },
    "TopicCleanupPolicy": {"DELETE": "delete", "COMPACT": "compact"},
}
DEFAULTS = {
    ProducerConfig: {
        "compression_type": "none",
        "max_retries": 3,
        "max_backoff_ms": 10000,
        "auto_create_topics": False,
        "partitions": 4,
        "acks": "1",
        "idempotent": False,
        "batch_size": 500,
        "buffer_size": 10000,
        "linger_ms": 100,
        "write_timeout_ms": 5000,
        "flush_timeout_ms": 30000,
        "command_timeout_ms": 5000,
        "max_inflight_requests": 5,
        "leader_staleness_ms": 30000,
    },
    ConsumerConfig: {
        "group_id": None,
        "mode": "streaming",
        "auto_offset_reset": "earliest",
        "isolation_level": "read_uncommitted",
        "immediate_commit": False,
        "commit_batch_size": 100,
        "auto_commit_interval_s": 5.0,
        "heartbeat_interval_ms": 3000,
        "metadata_refresh_interval_ms": 30000,
        "session_timeout_ms": 30000,
        "max_poll_records": 100,
        "batch_size": 100,
    },
}
EXCEPTIONS = [
    "ConnectionError",
    "ProtocolError",
    "BrokerError",
    "AuthenticationRequiredError",
    "AuthorizationDeniedError",
    "ValidationError",
    "ProducerFencedError",
    "ProducerClosedError",
    "ConsumerClosedError",
    "TopicNotFoundError",
    "NotLeaderError",
]


def format_parameter(parameter: inspect.Parameter) -> str:
    if parameter.default is parameter.empty:
        return parameter.name
    return f"{parameter.name}={parameter.default!r}"


@pytest.mark.parametrize("name", PARAMETERS)
def test_parameters(name: str) -> None:
    parameters = inspect.signature(getattr(cursus, name)).parameters.values()
    found = ", ".join(map(format_parameter, parameters)).replace("brokers=<factory>", "brokers")
    assert found == PARAMETERS[name]


def test_fields_members_defaults_and_exceptions() -> None:
    for name, fields in FIELDS.items():
        found = [field.name for field in dataclasses.fields(getattr(cursus, name))]
        assert found == fields.split()
    for name, members in MEMBERS.items():
        assert {item.name: str(item) for item in getattr(cursus, name)} == members
    for kind, defaults in DEFAULTS.items():
        config = kind("topic", ["a:1"])
        assert {name: getattr(config, name) for name in defaults} == defaults
    for name in EXCEPTIONS:
        assert issubclass(getattr(cursus, name), cursus.CursusError)
    assert cursus.ConnectionError is not ConnectionError
    with pytest.raises(AttributeError):
        cursus.nothing  # noqa: B018


def test_importing_the_package_loads_nothing_else() -> None:
    code = (
        "import sys, cursus; "
        "print(*(n for n in sys.modules if n.startswith(('cursus.', 'numpy', 'asyncio'))))"
    )
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert sorted(found.stdout.split()) == ["cursus.official", "cursus.official.module_paths"]


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("admin", "AdminClient"),
        ("async_consumer", "AsyncConsumer"),
        ("async_eventstore", "AsyncEventStore"),
        ("async_producer", "AsyncProducer"),
        ("config", "ProducerConfig"),
        ("consumer", "Consumer"),
        ("errors", "BrokerError"),
        ("eventstore", "EventStore"),
        ("metrics", "ClientMetrics"),
        ("offsets", "OffsetClient"),
        ("producer", "Producer"),
        ("transaction", "TransactionalProducer"),
        ("types", "Message"),
    ],
)
def test_the_module_paths_of_the_official_client_have_its_classes(module, name):
    assert getattr(import_module(f"cursus.{module}"), name) is getattr(cursus, name)


def test_a_broker_error_says_when_a_request_may_be_repeated() -> None:
    error = BrokerError("request_timeout", "availability", True, fields={"outcome": "unknown"})
    assert error.can_retry(idempotent=True)
    assert not error.can_retry(idempotent=False)
    error = pickle.loads(pickle.dumps(error))
    assert (error.code, error.retryable, error.fields) == (
        "request_timeout",
        True,
        {"outcome": "unknown"},
    )


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    with RunningBroker(tmp_path / "logs") as broker:
        yield f"127.0.0.1:{broker.port}"


def test_topics(address: str) -> None:
    admin = AdminClient(AdminConfig([address]))
    made = admin.create_topic("t", TopicDefinitionPatch(partitions=2, cleanup_policy="compact"))
    assert (made.topic, made.partitions, made.cleanup_policy) == ("t", 2, "compact")
    assert admin.update_topic("t", TopicDefinitionPatch(partitions=3)).partitions == 3
    emptied = admin.truncate_topic("t", TruncateTopicOptions(made.revision + 1))
    assert (emptied.truncated, emptied.leo) == (True, 0)
    assert admin.delete_topic("t").deleted
    assert not admin.delete_topic("t", DeleteTopicOptions(if_exists=True)).deleted
    with pytest.raises(BrokerError) as error:
        admin.update_topic("t", TopicDefinitionPatch(partitions=3))
    assert error.value.code == "topic_not_found"
    with pytest.raises(ValidationError):
        admin.create_topic("t", TopicDefinitionPatch(partitions=0))


def test_a_missing_broker_and_wrong_settings_are_reported_at_once() -> None:
    with pytest.raises(cursus.ConnectionError, match="connection refused"):
        Producer(ProducerConfig("t", [f"127.0.0.1:{free_port()}"]))
    wrong: list[dict[str, Any]] = [{"acks": "2"}, {"idempotent": True}, {"principal": "a"}]
    for settings in wrong:
        with pytest.raises(ValueError):
            Producer(ProducerConfig("t", **settings))


def test_a_producer_counts_and_limits_its_records(address: str) -> None:
    metrics = ClientMetrics()
    config = ProducerConfig(
        "t", [address], 2, True, Acks.ALL, idempotent=True, buffer_size=3, linger_ms=10_000
    )
    with Producer(config, metrics) as producer:
        assert [producer.send("x") for _ in range(6)] == [1, 1, 2, 2, 3, 3]
        with pytest.raises(BufferError):
            producer.send("x")
        assert producer.unique_ack_count == 0
        producer.flush()
        assert producer.unique_ack_count == 6
        producer.send("left to close")
    assert producer.unique_ack_count == 7
    counters = metrics.snapshot().counters
    assert counters["cursus.producer.messages.acked"] == 7
    with pytest.raises(cursus.ProducerClosedError):
        producer.send("late")


def test_a_failed_record_is_not_committed(address: str) -> None:
    with Producer(ProducerConfig("t", [address], 1, True)) as producer:
        for n in range(3):
            producer.send(str(n))
    consumer = Consumer(ConsumerConfig("t", [address], "g"))
    try:
        for message in consumer:
            if message.payload == "1":
                raise RuntimeError("the handler fails")
    except RuntimeError:
        consumer.close()
    found = []
    second = Consumer(ConsumerConfig("t", [address], "g"))

    def handle(message: cursus.Message) -> None:
        found.append(message.payload)
        if len(found) == 2:
            second.close()

    second.start(handle)
    assert found == ["1", "2"]
    counters = second.metrics.snapshot().counters
    assert counters["cursus.consumer.messages.received"] == 2
    assert counters["cursus.consumer.commit.count"] >= 1
    assert "cursus.consumer.commit.failed" not in +Counter(counters)


def test_a_record_that_is_not_text_is_an_error(address: str) -> None:
    from cursus.client import sync

    with sync.Client(address) as client, sync.Producer(client) as producer:
        client.create_topic("t", 1)
        producer.send("t", b"\xff")
    with (
        Consumer(ConsumerConfig("t", [address], "g")) as consumer,
        pytest.raises(cursus.ProtocolError, match="offset 0 of partition 0"),
    ):
        next(iter(consumer))


def test_a_star_import_gives_the_public_names() -> None:
    names: dict[str, Any] = {}
    exec("from cursus import *", names)
    assert {"Producer", "AsyncConsumer", "ProducerConfig", "Acks", *EXCEPTIONS} <= set(names)


def test_the_types_module_has_every_type_with_its_defaults() -> None:
    from cursus import types

    for name in ("PartitionOffsetRange", "ProducerSession", "TransactionStatus"):
        assert getattr(types, name) is getattr(cursus, name)
    assert vars(types.OffsetRange(1, 5, 9)) == {"requested": 1, "earliest": 5, "latest": 9}
    assert dataclasses.astuple(types.StreamControl("CLOSE")) == ("CLOSE", "", *[None] * 4)
    assert dataclasses.astuple(types.StreamEvent(1, 0, "x")) == (1, 0, "x", "", 0, "")
    assert types.StreamData(None).events == []


@pytest.mark.slow
def test_a_missing_topic_names_the_setting_that_creates_it(served: BrokerProcess) -> None:
    connection = {"brokers": [served.address], "tls_cert_path": served.transport.certificate}
    config = ProducerConfig("t", **connection)
    advice = "topic not found.*auto_create_topics=True"
    with pytest.raises(BrokerError, match=advice):
        Producer(config)
    with pytest.raises(BrokerError, match=advice):
        asyncio.run(cursus.AsyncProducer(config).start())
    config.auto_create_topics = True
    with Producer(config) as producer:
        producer.send("first")
    with Consumer(ConsumerConfig("t", group_id="g", **connection)) as consumer:
        assert next(iter(consumer)).payload == "first"


def test_a_denied_request_names_its_topic(address: str) -> None:
    patch = TopicDefinitionPatch(partitions=1, auth_policy="deny_write")
    AdminClient(AdminConfig([address])).create_topic("t", patch)
    with (
        pytest.raises(cursus.AuthorizationDeniedError) as raised,
        Producer(ProducerConfig("t", [address])) as producer,
    ):
        producer.send("x")
    assert (raised.value.topic, raised.value.operation) == ("t", "write")
