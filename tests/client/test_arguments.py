"""An argument of the client gets its one plain meaning, or raises an error that names it."""

import asyncio
import math
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count
from uuid import UUID

import numpy as np
import pytest

from cursus import client as aio
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.formats.arguments import ArgumentError
from cursus.testing import Broker

ALL = [0, 1, 2]
#: The call, its arguments, and its result.
MEANINGS = [
    ("commit", {"commit": False}, 0),
    ("commit", {"commit": "False"}, 0),
    ("commit", {"commit": "none"}, 0),
    ("commit", {"commit": "5", "heartbeat": "3"}, 3),
    ("commit", {"commit": 0, "handover_timeout": 0}, 3),
    ("commit", {"commit": True}, 3),
    ("commit", {"heartbeat": timedelta(seconds=3000), "commit": 3600}, 3),
    ("commit", {"commit": 999, "handover_timeout": math.inf}, 3),
    ("commit_offsets", {"offsets": {("three", 0): 2}}, 2),
    ("commit_offsets", {"offsets": {"0": np.int64(2)}}, 2),
    ("read", {"start": "EARLIEST", "reset": "none", "push": "false"}, ALL),
    ("read", {"start": None, "reset": None}, ALL),
    ("read", {"start": "2"}, [2]),
    ("read", {"start": np.int64(2)}, [2]),
    ("read", {"start": {"0": "2"}}, [2]),
    ("read", {"start": {("three", 0): 2.0}}, [2]),
    ("read", {"start": {0: 2}, "partitions": {0: 2}}, [2]),
    ("read", {"partitions": ["0"], "commit": None}, ALL),
    ("read", {"topic": ["three"]}, ALL),
    ("read", {"wait": "9", "max_records": "2"}, [0, 1]),
    ("read", {"wait": Decimal(9), "max_records": np.int64(2)}, [0, 1]),
    ("read_to_end", {"start": "LATEST", "until": "End"}, []),
    ("produce", {"acks": 0}, False),
    ("produce", {"acks": 1, "idempotent": "false"}, True),
    ("produce", {"acks": -1, "idempotent": np.True_}, True),
    ("produce", {"linger": "0.001", "timeout": timedelta(seconds=9)}, True),
    ("produce", {"timeout": math.inf}, True),
    ("produce", {"batch_records": "9", "batch_bytes": 1e6, "buffer_bytes": "999"}, True),
    ("produce", {"partitioner": None, "key": "k"}, True),
    ("produce", {"partition": "0"}, True),
    ("produce", {"topic": ["out"]}, True),
    ("produce_async", {"topic": ["out"], "key": "k"}, 0),
    ("produce_async", {"topic": ("out",)}, 0),
    ("connect", {"timeout": "9", "refresh": "9", "reconnect_timeout": "inf"}, 1),
    ("connect", {"timeout": math.inf, "refresh": 9999}, 1),
    ("connect", {"timeout": 86_400, "refresh": 7200}, 1),
    ("connect", {"compression": None, "tls": None, "principal": None, "token": None}, 1),
    ("connect", {"compression": "GZIP", "listed": 1}, 1),
    ("create", {"partitions": 2.0, "idempotent": 1, "retention_hours": "5"}, (2, True, 5)),
    ("restrict", {"read_acl": "alice"}, ("alice",)),
    ("restrict", {"read_acl": {"alice": 1}.keys()}, ("alice",)),
    ("restrict", {"read_acl": [b"alice", "bob"]}, ("alice", "bob")),
    ("transact", {"transactional_id": UUID(int=7), "key": None, "partition": -1}, b""),
    ("transact", {"key": "k", "partition": "0"}, b"k"),
    ("send_offsets", {"offsets": {("three", 0): "2"}}, 2),
    ("append", {"version": 1.0, "metadata": None, "event_type": None, "unique": "false"}, 1),
    ("read_events", {"snapshot": "false"}, [1, 2]),
    ("read_events", {"from_version": "1", "snapshot": None}, [2]),
]
#: The call, its arguments, and a part of the message of its ``ArgumentError``.
REFUSALS = [
    (
        "commit",
        {"heartbeat": 3000},
        "pass 3 for 3000 ms, or timedelta(seconds=3000) for 50 minutes",
    ),
    ("commit", {"heartbeat": 1200}, "pass 1.2 for 1200 ms"),
    ("commit", {"commit": 1200}, "pass 1.2 for 1200 ms"),
    ("produce", {"linger": 500}, "pass 0.5 for 500 ms"),
    ("produce", {"linger": 700}, "pass 0.7 for 700 ms"),
    ("commit", {"heartbeat": 0}, "heartbeat must be more than 0 seconds"),
    ("commit", {"heartbeat": True}, "heartbeat must be a number of seconds"),
    ("commit", {"commit": "5000"}, "commit is in seconds"),
    ("commit", {"commit": -1}, "commit must be False for no commits"),
    ("commit", {"commit": "0"}, "commit must be False for no commits"),
    ("commit", {"commit": math.nan}, "commit must be a number of seconds"),
    ("commit", {"handover_timeout": -1}, "for no limit, pass math.inf"),
    ("commit", {"on_rebalance": object()}, "on_rebalance must be a regular function"),
    ("commit", {"on_rebalance": asyncio.sleep}, "not async def"),
    ("commit", {"start": 2}, "with a group, start must be"),
    ("commit", {"start": {0: 2}}, "cursus offset reset"),
    ("commit", {"partitions": [0]}, "leave out partitions or group"),
    ("commit_offsets", {"offsets": {("out", 0): 2}}, "a partition of 'three'"),
    ("commit_offsets", {"offsets": {0: (2, "")}}, "offsets[0] must be a whole number"),
    ("commit_offsets", {"offsets": {0: True}}, "offsets[0] must be a whole number"),
    ("commit_offsets", {"offsets": {0: 1, "0": 2}}, "two entries for partition 0"),
    ("read", {"start": datetime(2030, 1, 1, tzinfo=UTC)}, "client.offsets_since(topic, time)"),
    ("read", {"start": "newest"}, "start must be"),
    ("read", {"start": -1}, "start must be"),
    ("read", {"start": True}, "start must be"),
    ("read", {"start": {0: 1.5}}, "start[0] must be"),
    ("read", {"start": {"three": 2}}, "each key of start must be"),
    ("read", {"reset": "newest"}, 'reset must be "earliest", "latest" or "error"'),
    ("read", {"until": True}, 'until must be "end" or None'),
    ("read", {"until": 0}, "until must be"),
    ("read", {"committed_only": "read_uncommitted"}, "committed_only must be True or False"),
    ("read", {"push": 2}, "push must be True or False"),
    ("read", {"partitions": 1}, "partitions must be a list"),
    ("read", {"partitions": []}, "partitions is empty"),
    ("read", {"partitions": [False]}, "each entry of partitions must be"),
    ("read", {"partitions": {0: 2}}, "pass the offsets of the partitions as start"),
    ("read", {"group": False}, "group must be one name"),
    ("read", {"heartbeat": "often"}, "heartbeat must be"),
    ("read", {"on_rebalance": print}, "on_rebalance needs a group"),
    ("read", {"topic": ["three", "out"]}, "one consumer and one group for each topic"),
    ("read", {"topic": None}, "topic must be one name"),
    ("read", {"wait": -1}, "for no limit, pass math.inf"),
    ("read", {"wait": 30_000}, "pass 30 for 30000 ms"),
    ("read", {"wait": math.nan}, "timeout must be"),
    ("produce", {"acks": "many"}, 'acks must be "0", "1" or "all"'),
    ("produce", {"acks": True}, "acks must be"),
    ("produce", {"timeout": 30_000.0}, "pass 30 for 30000 ms"),
    ("produce", {"linger": -1}, "linger must be 0 seconds or more"),
    ("produce", {"batch_bytes": "1MB"}, "batch_bytes must be"),
    ("produce", {"partitioner": "round_robin"}, "partitioner must be"),
    (
        "produce",
        {"partitioner": aio.cursus_client_partitioner},
        "write partitioner=cursus_client_partitioner(N)",
    ),
    ("produce", {"key": 7}, "key must be bytes or str, not int; pass str(key)"),
    ("produce", {"key": 0}, "key must be bytes or str"),
    ("produce", {"topic": ["out", "three"]}, "topic must be one name"),
    ("produce_async", {"key": 0, "topic": "out"}, "key must be bytes or str"),
    ("produce_async", {"topic": ["out", "three"]}, "topic must be one name"),
    ("connect", {"refresh": 300_000}, "pass 300 for 300000 ms"),
    ("connect", {"compression": "zstd"}, "compression must be"),
    ("connect", {"reconnect_timeout": "never"}, "reconnect_timeout must be"),
    ("connect", {"timeout": "9s"}, "timeout must be"),
    ("connect", {"timeout": 0}, "timeout must be more than 0 seconds"),
    ("connect", {"tls": "false"}, "tls must be"),
    ("connect", {"tls": {}}, "tls must be"),
    ("connect", {"tls": ("cert.pem", "key.pem")}, "tls must be"),
    ("connect", {"principal": "hr", "token": 7}, "token must be a str, not int"),
    ("connect", {"principal": "hr"}, "principal needs a token"),
    ("connect", {"principal": "", "token": "secret"}, "token needs a principal"),
    ("connect", {"listed": 2}, "address must be"),
    ("pass_address", {"kind": Producer}, "client must be"),
    ("pass_address", {"kind": aio.Producer}, "client must be"),
    ("create", {"partitions": True}, "partitions must be a whole number"),
    ("create", {"retention_hours": 1.5}, "retention_hours must be a whole number"),
    ("create", {"idempotent": "maybe"}, "idempotent must be True or False"),
    ("restrict", {"read_acl": [None]}, "each entry of read_acl must be one name"),
    ("restrict", {"read_acl": True}, "read_acl must be a list of names"),
    ("call", {"method": "delete_topic", "topic": "out", "missing_ok": "sure"}, "missing_ok must"),
    ("call", {"method": "register_group", "group": ["a", "b"], "topic": "out"}, "group must"),
    ("call", {"method": "committed", "group": "g", "topic": "out", "partition": -1}, "partition"),
    ("call", {"method": "fence", "transactional_id": None}, "transactional_id must be one name"),
    ("transact", {"key": 0}, "key must be bytes or str"),
    ("transact", {"partition": -2}, "partition must be a whole number from 0 upwards"),
    ("send_offsets", {"offsets": [2]}, "offsets must be a mapping"),
    ("append", {"version": True}, "version must be a whole number"),
    ("append", {"version": 1, "metadata": {}}, "metadata must be"),
    ("append", {"version": 1, "unique": "id"}, "unique must be True or False"),
    ("append", {"version": 1, "event_type": ["a", "b"]}, "event_type must be one name"),
    ("read_events", {"snapshot": "newest"}, "snapshot must be True or False"),
]
#: The call, its arguments, and the error of a request that the protocol or the broker refuses.
FAILED_REQUESTS = [
    ("read", {"topic": "out", "group": "default-group"}, aio.Conflict, "only one topic"),
    ("connect", {"tls": "true"}, aio.ConnectionFailed, "TLS"),
    ("create", {"partitions": 1, "read_acl": ["hr"]}, aio.InvalidRequest, "needs write_acl"),
    ("append", {"version": 2}, aio.VersionConflict, '": the next version is 1; read'),
    ("append", {"version": 1, "event_type": "a key=b"}, aio.InvalidRequest, "event_type cannot"),
]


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

    def read_to_end(self, **options):
        with Consumer(self.client, "three", **{"until": "end", **options}) as consumer:
            return [item.offset for item in consumer]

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

    def restrict(self, **options):
        return self.client.create_topic(next(self.names), 1, write_acl=[], **options).read_acl

    def call(self, method, **options):
        return getattr(self.client, method)(**options)

    def transact(self, transactional_id="t", **options):
        self.client.create_topic(topic := next(self.names), 1)
        with self.client.transaction(transactional_id) as transaction:
            transaction.send(**{"topic": topic, "value": "a", **options})
        with Consumer(self.client, topic) as consumer:
            return consumer.get(9).key

    def send_offsets(self, offsets):
        group = next(self.names)
        with Consumer(self.client, "three", group=group, commit=None) as consumer:
            member = consumer.inner.assignment
            with self.client.transaction(group) as transaction:
                transaction.send_offsets("three", group, member.member, member.generation, offsets)
        return self.client.committed(group, "three", 0)

    def read_events(self, **options):
        store, key = EventStore(self.client, "events"), next(self.names)
        for version in (1, 2):
            store.append(key, "a", version=version)
        store.save_snapshot(key, "state", version=1)
        return [event.aggregate_version for event in store.read(key, **options).events]

    def append(self, **options):
        return EventStore(self.client, "events").append(next(self.names), "a", **options).version


@pytest.fixture(scope="module")
def calls(tmp_path_factory):
    with Broker(tmp_path_factory.mktemp("broker")) as broker, Client(broker.address) as client:
        for topic in ("three", "out", "events"):
            client.create_topic(topic, 1, event_sourcing=topic == "events")
        with Producer(client) as producer:
            for value in "abc":
                producer.put("three", value)
        yield Calls(broker.address, client)


def for_rows(table, *names):
    ids = ["-".join([call, *options]) for call, options, *_ in table]
    return pytest.mark.parametrize(("call", "options", *names), table, ids=ids)


@for_rows(MEANINGS, "result")
def test_a_plain_value_gets_its_meaning_without_a_warning(calls, caplog, call, options, result):
    assert getattr(calls, call)(**options) == result
    assert caplog.messages == []


@for_rows(REFUSALS, "text")
def test_any_other_value_is_refused_by_name(calls, call, options, text):
    with pytest.raises(ArgumentError) as error:
        getattr(calls, call)(**options)
    assert text in str(error.value)


@for_rows(FAILED_REQUESTS, "kind", "text")
def test_a_failed_request_names_its_cause(calls, call, options, kind, text):
    with pytest.raises(kind) as error:
        getattr(calls, call)(**options)
    assert text in str(error.value)


@pytest.mark.parametrize(("value", "expected"), [("false", False), (None, True), ("", True)])
def test_only_a_plain_no_turns_committed_only_off(value, expected):
    consumer = aio.Consumer(aio.Client("127.0.0.1:1"), "three", committed_only=value)
    assert consumer._core._options.committed_only is expected


@pytest.mark.parametrize("unset", [None, ""])
def test_an_unset_switch_of_a_producer_is_its_default(unset):
    producer = aio.Producer(aio.Client("127.0.0.1:1"), idempotent=unset)
    assert producer._sender_context.idempotent


@pytest.mark.parametrize("unset", [None, ""])
def test_an_unset_switch_leaves_a_topic_as_it_is(calls, unset):
    calls.client.create_topic(topic := next(calls.names), 1, idempotent=True)
    assert calls.client.create_topic(topic, idempotent=unset).idempotent


@pytest.mark.parametrize("kind", [Client, aio.Client])
@pytest.mark.parametrize(
    "address",
    ["tcp://127.0.0.1:1", "ann:secret@127.0.0.1:1", "127.0.0.1:1,127.0.0.1:2", "127.0.0.1:1/t"],
)
def test_a_url_or_a_list_is_no_address(kind, address):
    with pytest.raises(ArgumentError, match="address must be one host and port") as error:
        kind(address)
    assert "secret" not in str(error.value)


def test_a_deadline_that_has_passed_is_a_timeout(calls):
    with pytest.raises(TimeoutError):
        calls.read(start="latest", wait=-0.25)


def test_an_abort_with_a_refused_timeout_leaves_the_transaction_open(calls):
    with calls.client.transaction("open") as transaction:
        transaction.send("out", "a")
        with pytest.raises(ArgumentError, match="timeout must be"):
            transaction.abort(timeout="5s")
    assert calls.client.transaction_status("open").state == "committed"
