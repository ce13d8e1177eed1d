"""An argument of the cursus-client classes means one thing, or raises before any effect."""

import math
import uuid
from collections import namedtuple

import pytest
from server.running import RunningBroker

import cursus
from cursus import AdminConfig, ConsumerConfig, ProducerConfig
from cursus.formats.arguments import ArgumentError


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with RunningBroker(tmp_path_factory.mktemp("logs")) as broker:
        with broker.client() as client:
            client.ask("CREATE", topic="t", partitions=2)
        yield f"127.0.0.1:{broker.port}"


@pytest.mark.parametrize(
    "options",
    [
        {"linger_ms": "1", "idempotent": "false", "partitions": 2.0},
        {"linger_ms": 1_000_000, "write_timeout_ms": 4_999_300},
        {"batch_size": None, "principal": "", "auth_token": None},
        {"compression_type": "GZIP", "acks": "ALL"},
        {"max_retries": math.inf, "buffer_size": math.inf, "batch_size": math.inf},
        {"max_retries": math.inf, "max_backoff_ms": 0},
        {"max_inflight_requests": 1, "command_timeout_ms": "unused"},
    ],
)
def test_a_producer_takes_clear_and_unused_settings_silently(address, caplog, options):
    with cursus.Producer(ProducerConfig("t", [address], **options)) as producer:
        producer.send("a")
    assert producer.unique_ack_count == 1
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"tls_key_path": "key.pem"}, "tls_key_path needs tls_cert_path"),
        ({"tls_cert_path": True}, "tls_cert_path must be the path of a file"),
        ({"principal": "", "auth_token": "secret"}, "given together"),
        ({"compression_type": "zstd"}, 'compression_type must be "none", "gzip"'),
        ({"idempotent": "never"}, "idempotent must be True or False"),
        ({"partitions": 2.5}, "partitions must be a whole number from 1"),
        ({"partitions": 0}, "partitions must be a whole number from 1"),
        ({"buffer_size": 0}, "buffer_size must be a whole number from 1"),
        ({"acks": "many"}, "acks must be"),
        ({"max_retries": -1}, "max_retries must be a whole number from 0"),
        ({"flush_timeout_ms": "30s"}, "flush_timeout_ms must be a number"),
        ({"write_timeout_ms": -1}, "write_timeout_ms must be 0 or more"),
    ],
)
def test_a_producer_with_an_unclear_setting_creates_no_topic(address, options, text):
    with pytest.raises(ArgumentError, match=text):
        cursus.Producer(ProducerConfig("new", [address], auto_create_topics=True, **options))
    with pytest.raises(cursus.BrokerError, match="topic_not_found"):
        cursus.OffsetClient([address]).list_offsets("new")


def test_a_field_that_is_assigned_later_is_read_too(address):
    config = ProducerConfig("new", [address])
    config.auto_create_topics = "false"
    with pytest.raises(cursus.BrokerError, match="topic_not_found"):
        cursus.Producer(config)


@pytest.mark.parametrize(
    ("create", "text"),
    [
        (cursus.Producer, "config must be a cursus.ProducerConfig"),
        (cursus.AdminClient, "config must be a cursus.AdminConfig"),
        (lambda it: cursus.Producer(ConsumerConfig("t", [it])), "config must"),
        (lambda it: ConsumerConfig("t", [it], heartbeat_interval_ms=0), "heartbeat_interval_ms"),
        (lambda it: ConsumerConfig("t", [it], auto_commit_interval_s=-1), "auto_commit_interval_s"),
        (lambda it: ConsumerConfig("t", [it], immediate_commit="later"), "immediate_commit must"),
        (lambda it: AdminConfig([it], retry_backoff_ms="1s"), "retry_backoff_ms must"),
        (lambda it: cursus.OffsetClient([it], max_retries="many"), "max_retries must"),
        (lambda it: cursus.OffsetClient([it], timeout_ms=0), "timeout_ms must be above 0"),
        (lambda it: cursus.EventStore(it, "t", "p", tls_key_path="key.pem"), "needs tls_cert_path"),
        (lambda it: cursus.EventStore(it, "t", "p").read_stream("a", -1), "from_version must"),
        (lambda it: cursus.OffsetClient([it]).list_offsets("t", "first"), "partition must"),
    ],
)
def test_the_other_classes_name_an_unclear_argument(address, create, text):
    with pytest.raises(ArgumentError, match=text):
        create(address)


@pytest.mark.parametrize("brokers", [[], "", [""]])
def test_empty_brokers_do_not_mean_the_default(address, monkeypatch, brokers):
    monkeypatch.setattr("cursus.official.connecting.LOCAL", [address])
    monkeypatch.setenv("CURSUS_BROKER", address)
    with pytest.raises(ArgumentError, match="brokers must be a list of addresses"):
        cursus.OffsetClient(brokers).list_offsets("t")


def test_an_empty_entry_among_the_brokers_is_skipped(address):
    client = cursus.OffsetClient(f",{address}, ".split(","), max_retries=math.inf)
    assert len(client.list_offsets("t")) == 2


def test_any_object_with_all_fields_is_a_configuration(address):
    def imitate(config, **changes):
        return namedtuple("Settings", vars(config))(**vars(config) | changes)

    admin = cursus.AdminClient(imitate(AdminConfig([address])))
    admin.create_topic("ducks", cursus.TopicDefinitionPatch(partitions=1))
    with cursus.Producer(imitate(ProducerConfig("ducks", [address]), linger_ms="1")) as producer:
        producer.send("a")
    with cursus.Consumer(imitate(ConsumerConfig("ducks", [address], "ducks"))) as consumer:
        assert next(iter(consumer)).payload == "a"


def test_the_words_of_a_consumer_take_any_case(address):
    with cursus.Producer(ProducerConfig("t", [address])) as producer:
        producer.send("a")
    words = {"auto_offset_reset": "EARLIEST", "isolation_level": "READ_COMMITTED"}
    with cursus.Consumer(ConsumerConfig("t", [address], "loud", **words)) as consumer:
        assert next(iter(consumer)).payload == "a"


def test_a_missing_partition_is_not_an_empty_list(address):
    client = cursus.OffsetClient([address])
    assert [item.partition for item in client.list_offsets("t", "1")] == [1]
    with pytest.raises(cursus.BrokerError, match="partition_not_found"):
        client.list_offsets("t", 2)


@pytest.mark.parametrize("kind", [cursus.Consumer, cursus.AsyncConsumer])
@pytest.mark.parametrize("group_id", [None, "", 0])
def test_a_consumer_needs_a_group_id(address, kind, group_id):
    with pytest.raises(ArgumentError, match='pass group_id="default-group" to keep the offsets'):
        kind(ConsumerConfig("t", [address], group_id))


def test_a_long_commit_interval_is_in_seconds(address):
    with cursus.Producer(ProducerConfig("t", [address])) as producer:
        producer.send("a")
    config = ConsumerConfig("t", [address], "slow", auto_commit_interval_s=5000)
    with cursus.Consumer(config) as consumer:
        assert next(iter(consumer)).payload == "a"


def test_a_refused_payload_takes_no_place_in_the_queue(address):
    config = ProducerConfig("t", [address], partitions=1, buffer_size=1)
    with cursus.Producer(config) as producer:
        with pytest.raises(ArgumentError, match="not dict"):
            producer.send({"cents": 5})
        producer.send("a")
    assert producer.unique_ack_count == 1


def test_a_transaction_converts_its_id_and_partition(address):
    producer = cursus.TransactionalProducer(uuid.UUID(int=1), [address])
    with producer:
        producer.publish("t", "a", partition="1")
    assert producer.status().state == "committed"
    producer.close()
