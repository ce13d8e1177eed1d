"""Values from aiokafka, JSON and the environment, for the clients, the engine and the inspector."""

import asyncio
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

import cursus
import inspect_db
from cursus import client as aio
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings
from cursus.testing import Broker
from inspect_db.failure import Failure

ALL = [0, 1, 2]
#: The call, its arguments, its result or exception, and the text of its one warning or its error.
TABLE = [
    ("commit", {"commit": False}, 0, ""),
    ("commit", {"commit": "False"}, 0, ""),
    ("commit", {"commit": "5", "heartbeat": "3"}, 3, ""),
    ("commit", {"commit": 0}, 3, ""),
    ("commit", {"commit": True}, 3, ""),
    ("commit", {"heartbeat": 3000}, 3, "it means 50 minutes; for 3000 ms, pass 3"),
    ("commit", {"heartbeat": timedelta(seconds=3000), "commit": 3600}, 3, ""),
    ("commit", {"commit": "5000"}, 3, "commit='5000' is not in milliseconds"),
    ("commit", {"commit": -1}, 3, "commit=-1"),
    ("commit", {"commit": "0"}, TypeError, "commit must"),
    ("commit", {"on_rebalance": object()}, TypeError, "on_rebalance must"),
    ("commit", {"start": 2}, 3, "start=2"),
    ("commit_offsets", {"offsets": {("three", 0): 2}}, 2, ""),
    ("commit_offsets", {"offsets": {("out", 0): 2}}, aio.InvalidRequest, "partitions of 'three'"),
    ("commit_offsets", {"offsets": {0: (2, "")}}, aio.InvalidRequest, "offsets must"),
    ("read", {"start": "EARLIEST", "reset": "none", "push": "false"}, ALL, ""),
    ("read", {"start": "LATEST"}, ALL, "start="),
    ("read", {"start": "2"}, ALL, "start="),
    ("read", {"start": {"0": 2}}, ALL, "start="),
    ("read", {"start": {0: 2}}, [2], ""),
    ("read", {"reset": "newest"}, ALL, "reset="),
    ("read", {"until": True}, ALL, "until="),
    ("read", {"committed_only": "false"}, ALL, "it counts as True"),
    ("read", {"partitions": ["0"]}, ALL, ""),
    ("read", {"partitions": 1}, TypeError, "partitions must"),
    ("read", {"commit": "unused", "heartbeat": "unused"}, ALL, ""),
    ("read", {"on_rebalance": print}, ALL, "on_rebalance"),
    ("read", {"topic": ["three"]}, ALL, ""),
    ("read", {"topic": ["three", "out"]}, aio.NotFound, "topic must be one name"),
    ("read", {"topic": "out", "group": "default-group"}, aio.Conflict, "only one topic"),
    ("read", {"wait": "9", "max_records": "2"}, [0, 1], ""),
    ("produce", {"acks": 0}, False, ""),
    ("produce", {"acks": 1, "idempotent": "false"}, True, ""),
    ("produce", {"acks": -1, "idempotent": True}, True, ""),
    ("produce", {"acks": "many"}, aio.InvalidRequest, "acks"),
    ("produce", {"linger": "0.001", "timeout": timedelta(seconds=9)}, True, ""),
    ("produce", {"timeout": 30_000}, True, "for 30000 ms, pass 30"),
    ("produce", {"batch_records": "9", "batch_bytes": 1e6, "buffer_bytes": "999"}, True, ""),
    ("produce", {"batch_bytes": "1MB"}, TypeError, "batch_bytes must"),
    ("produce", {"partitioner": None, "key": "k"}, True, ""),
    ("produce", {"partitioner": "round_robin"}, True, "partitioner="),
    ("produce", {"partition": "0"}, True, ""),
    ("produce", {"key": 7}, TypeError, "key must"),
    ("produce", {"topic": ["out"]}, True, ""),
    ("produce", {"topic": ["out", "three"]}, TypeError, "topic must be one name"),
    ("produce_async", {"topic": ["out"], "key": "k"}, 0, ""),
    ("produce_async", {"topic": ("out",)}, 0, ""),
    ("produce_async", {"topic": ["out", "three"]}, TypeError, "topic must be one name"),
    ("connect", {"timeout": "9", "refresh": "9", "reconnect_timeout": "inf"}, 1, ""),
    ("connect", {"compression": None, "tls": None, "principal": None, "token": None}, 1, ""),
    ("connect", {"refresh": 300_000, "timeout": 9999}, 1, "refresh=300000"),
    ("connect", {"compression": "zstd"}, KeyError, "compression must"),
    ("connect", {"reconnect_timeout": "never"}, 1, "reconnect_timeout="),
    ("connect", {"timeout": "9s"}, TypeError, "timeout must"),
    ("connect", {"tls": "false"}, TypeError, "tls must"),
    ("connect", {"tls": "true"}, aio.ConnectionFailed, "TLS"),
    ("connect", {"principal": "hr", "token": 7}, TypeError, "token must"),
    ("connect", {"listed": 1}, 1, ""),
    ("connect", {"listed": 2}, TypeError, "address must"),
    ("pass_address", {"kind": Producer}, TypeError, "client must"),
    ("pass_address", {"kind": aio.Producer}, TypeError, "client must"),
    ("pass_address", {"kind": cursus.Producer}, TypeError, "config must"),
    ("create", {"partitions": 2.0, "idempotent": 1, "retention_hours": "5"}, (2, True, 5), ""),
    ("create", {"partitions": 1, "read_acl": ["hr"]}, aio.InvalidRequest, "needs write_acl"),
    ("append", {"version": 1.0, "metadata": None, "unique": "false"}, 1, ""),
    ("append", {"version": 1, "metadata": {}}, TypeError, "metadata must"),
    ("append", {"version": 2}, aio.VersionConflict, '": the next version is 1; read'),
    ("append", {"version": 1, "event_type": "a key=b"}, aio.InvalidRequest, "event_type cannot"),
    ("official", {"linger_ms": "1", "idempotent": "false"}, 1, ""),
    ("official", {"linger_ms": 1_000_000}, 1, ""),
    ("official", {"max_inflight_requests": 1}, 1, "max_inflight_requests"),
    ("official", {"tls_key_path": "key.pem"}, 1, "not encrypted"),
    ("settings", {}, (-1, 64 << 20, 1), ""),
    ("settings", {"storage_min_free_bytes": "9", "storage_min_free_percent": 2}, (-1, 9, 2), ""),
    ("settings", {"storage_min_free_bytes": "1GB"}, (-1, 64 << 20, 1), "storage_min_free_bytes="),
    ("settings", {"min_free_bytes": 5, "storage_min_free_bytes": 9}, (-1, 5, 1), ""),
    ("settings", {"retention_hours": -1}, (-1, 64 << 20, 1), "did you mean log_retention_hours"),
    ("settings", {"log_retention_hours": "-1"}, (-1, 64 << 20, 1), ""),
    ("settings", {"log_retention_hours": "24"}, (-1, 64 << 20, 1), "deletes nothing"),
    ("settings", {"log_retention_hours": None}, (-1, 64 << 20, 1), "-1 is used"),
    ("settings", {"max_topics": "5"}, (-1, 64 << 20, 1), "max_topics="),
    ("settings", {"enable_sasl": True}, (-1, 64 << 20, 1), "enable_sasl"),
    ("settings", {"log_segment_bytes": "1GB"}, TypeError, "log_segment_bytes must"),
    ("log_settings", {"log_segment_bytes": "1", "log_index_size_bytes": 1e3}, (0, 1, 2), ""),
    ("log_settings", {"min_free_bytes": None, "min_free_percent": "0"}, (0,), ""),
    ("log_settings", {"channel_buffer_size": "1k"}, (0,), "channel_buffer_size="),
    ("log_settings", {"log_retention_bytes": "1"}, (0,), "log_retention_bytes="),
    ("log_settings", {"log_cleanup_policy": "compact"}, (0,), "pass cleanup_policy"),
    ("store_offsets", {"offsets": {"0": "2"}, "partition_count": "1"}, {0: 2}, ""),
    ("store_offsets", {"offsets": {0.0: 2.0}, "partition_count": 1.0}, {0: 2}, ""),
    ("store_offsets", {"offsets": {0: 1.5}}, {0: 1}, "offset=1.5"),
    ("store_offsets", {"offsets": {0: None}}, TypeError, "offset must"),
    ("store_offsets", {"offsets": {("t", 0): 2}}, TypeError, "partition must"),
    ("store_offsets", {"offsets": 2}, TypeError, "offsets must"),
    ("read_log", {"partition": "0", "offset": "1", "end": "2", "max_records": None}, [1], ""),
    ("read_log", {"method": "records", "offset": "1", "end": "inf"}, [1, 2], ""),
    ("read_log", {"offset": 1.5}, [2], "offset=1.5"),
    ("read_log", {"offset": "latest"}, TypeError, "offset must"),
    ("truncate_log", {"offset": 1.0}, range(1, 2), ""),
    ("truncate_log", {"offset": "1"}, TypeError, "offset must"),
    ("embed", {"partitions": "2", "idempotent": 1, "event_sourcing": "false"}, (2, True, 0), ""),
    ("embed", {"partitions": 1, "retention_hours": 1.5}, (1, False, 2), "retention_hours="),
    ("embed", {"partitions": None}, TypeError, "partitions must"),
    ("build", {"config": "broker.yaml", "jobs": "1", "payload_bytes": "9"}, "refuses", ""),
    ("build", {"as_of": datetime(2030, 1, 1, tzinfo=UTC), "hashes": "false"}, "starts_clean", ""),
    ("build", {"as_of": 1_800_000_000}, "starts_clean", "as_of="),
    ("build", {"config": "missing.yaml"}, TypeError, "config cannot"),
    ("build", {"query": "select 1"}, Failure, "sql()"),
]


@contextmanager
def store_three_records(settings=None):
    with BlockingRuntime.start("logs", settings) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1})
        for _ in ALL:
            runtime.storage.publish("t", 0, [Record(payload=b"a")])
        yield runtime.storage


class Calls:
    """Small programs that return the effect of their arguments."""

    def __init__(self, address, client):
        self.address, self.client = address, client
        self.names = (f"name{number}" for number in count())

    def commit(self, **options):
        group = next(self.names)
        self.read(group=group, **options)
        return self.client.committed(group, "three", 0)

    def commit_offsets(self, offsets):
        with Consumer(self.client, "three", group=(group := next(self.names))) as consumer:
            consumer.commit(offsets)
        return self.client.committed(group, "three", 0)

    def read(self, topic="three", wait=9, max_records=None, **options):
        with Consumer(self.client, topic, **options) as consumer:
            return [item.offset for item in consumer.get_many(wait, max_records=max_records)]

    def produce(self, topic="out", key=None, partition=None, **options):
        with Producer(self.client, **options) as producer:
            return producer.send(topic, "a", key=key, partition=partition).offset is not None

    def produce_async(self, **options):
        async def send():
            async with aio.Client(self.address) as client, aio.Producer(client) as producer:
                return await producer.send(value="a", **options)

        return asyncio.run(send()).partition

    def connect(self, listed=0, **options):
        with Client([self.address] * listed or self.address, **options) as client:
            return client.topic("three").partitions

    def pass_address(self, kind):
        kind(self.address)

    def create(self, **options):
        topic = self.client.create_topic(next(self.names), **options)
        return topic.partitions, topic.idempotent, topic.retention_hours

    def append(self, **options):
        return EventStore(self.client, "events").append(next(self.names), "a", **options).version

    def official(self, **options):
        with cursus.Producer(cursus.ProducerConfig("out", [self.address], **options)) as producer:
            producer.send("a")
        return producer.unique_ack_count

    def settings(self, **options):
        log = Settings.from_settings(options).log
        return log.log_retention_hours, log.min_free_bytes, log.min_free_percent

    def log_settings(self, **options):
        with store_three_records(Settings(LogSettings(**options))) as storage:
            return storage.partition("t", 0).segments

    def store_offsets(self, offsets, partition_count=1):
        with store_three_records() as storage:
            storage.register_group("g", "t", partition_count)
            storage.commit_offsets("g", "t", offsets)
        with BlockingRuntime.start("logs") as runtime:
            return runtime.storage.groups["g"].offsets["t"]

    def read_log(self, partition=0, method="read", **options):
        with store_three_records() as storage:
            read = getattr(storage.partition("t", partition), method)
            return [record.offset for record in read(**options)]

    def truncate_log(self, offset):
        with store_three_records() as storage:
            storage.partition("t", 0).truncate(offset)
            return storage.publish("t", 0, [Record(payload=b"b")])

    def embed(self, **options):
        with BlockingRuntime.start("logs") as runtime:
            runtime.storage.create_topic("t", options)
        with BlockingRuntime.start("logs") as runtime:
            topic = runtime.storage.topics["t"]
        return topic.partitions, topic.idempotent, topic.policy.retention_hours

    def build(self, query="topics", **options):
        self.embed()
        with open("broker.yaml", "w") as file:
            file.write("max_topics: 1")
        verdict = inspect_db.build("logs", "logs.db", **options).verdict
        with inspect_db.open("logs.db") as database:
            database.query(query)
        return verdict


@pytest.fixture(scope="module")
def calls(tmp_path_factory):
    with Broker(tmp_path_factory.mktemp("broker")) as broker, Client(broker.address) as client:
        for topic in ("three", "out", "events"):
            client.create_topic(topic, 1, event_sourcing=topic == "events")
        with Producer(client) as producer:
            for value in "abc":
                producer.put("three", value)
        yield Calls(broker.address, client)


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rows(*, failing):
    chosen = [row for row in TABLE if isinstance(row[2], type) == failing]
    ids = ["-".join([call, *options]) for call, options, *_ in chosen]
    return pytest.mark.parametrize(("call", "options", "result", "text"), chosen, ids=ids)


@rows(failing=False)
def test_a_value_gets_its_meaning_or_one_warning(calls, caplog, call, options, result, text):
    assert getattr(calls, call)(**options) == result
    assert [text in message for message in caplog.messages] == [True] * bool(text)


@rows(failing=True)
def test_an_unusable_value_keeps_its_exception_and_is_named(calls, call, options, result, text):
    with pytest.raises(result) as error:
        getattr(calls, call)(**options)
    assert text in str(error.value)
