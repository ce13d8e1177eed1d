"""Both producers have the same order, limit of memory, time-outs and counts of losses."""

import asyncio
import json
import pickle
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress

import pytest
from server.running import free_port
from support.broker_process import frozen
from support.client_programs import python, read_records
from support.eager_tasks import also_with_eager_tasks
from support.transports import TCP

import cursus
from client.help import run
from client.mixing import TOPICS
from cursus.client import (
    Client,
    ClientClosed,
    ConnectionFailed,
    Extras,
    InvalidRequest,
    NotAccepted,
    NotFound,
    Producer,
    RecordsLost,
    sync,
)

BOTH = pytest.mark.parametrize("kind", ["sync", "async"])


@pytest.fixture
def transport():
    return TCP


@pytest.fixture
def client(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        yield client


def numbers(client):
    return [int(record.value) for record in read_records(client)]


class BlockingAdapter:
    """The asyncio producer with the methods of the other one."""

    def __init__(self, client, **options):
        self.inner, self._call = Producer(client.inner, **options), client.portal.call

    def __getattr__(self, name):
        return lambda *args, **options: self._call(getattr(self.inner, name)(*args, **options))


def producer_of(kind, client, **options):
    classes = {"sync": sync.Producer, "async": BlockingAdapter}
    return classes[kind](client, **options)


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.full_size) for seed in range(1, 12))]
)
def test_a_mix_of_calls_signals_and_outages_agrees_with_the_log(served, client, kind, seed, size):
    for topic in TOPICS:
        client.create_topic(topic, 2)
    done = python("-m", "client.mixing", served.address, kind, str(seed), str(size(2, 8)))
    assert (done.returncode, done.stderr) == (0, "")
    ledger = json.loads(done.stdout)
    calls = {int(number): call for number, call in ledger["calls"].items()}
    by_key, places = defaultdict(list), {}
    for topic in TOPICS:
        for record in read_records(client, topic):
            by_key[topic, record.key].append(int(record.value))
            places[int(record.value)] = [topic, record.partition, record.offset]
    for numbers_of_key in by_key.values():
        assert numbers_of_key == sorted(set(numbers_of_key))
    for number, call in calls.items():
        if call["told"] == "receipt":
            assert places[number] == call["receipt"]
        elif call["told"] in {"refused", "cancelled"}:
            assert number not in places
    outcome_counts = Counter(call["told"] for call in calls.values())
    refused = sum(count for count, _, _ in ledger["reports"])
    unknown = sum(count for _, count, _ in ledger["reports"])
    repeated = sum(count for _, _, count in ledger["reports"])
    acknowledged = ledger["acknowledged"] - outcome_counts["receipt"]
    assert acknowledged + refused + unknown - repeated == outcome_counts["put"] > 0
    in_log = sum(calls[number]["told"] == "put" for number in places)
    assert acknowledged <= in_log <= acknowledged + unknown


@BOTH
def test_send_does_not_overtake_put(client, kind):
    producer = producer_of(kind, client)
    for number in range(600):
        call = producer.send if number in {199, 399, 599} else producer.put
        call("t", str(number).ljust(1000), key="k")
    producer.close()
    assert numbers(client) == list(range(600))


@pytest.mark.parametrize("buffer_bytes", [32 << 20, 50_000])
@also_with_eager_tasks
def test_gathered_calls_keep_their_order(served, client, buffer_bytes):
    async def main():
        async with Client(served.address) as own, Producer(own, buffer_bytes=buffer_bytes) as it:
            calls = [it.send("t", str(number).ljust(200), key="k") for number in range(1800)]
            assert [receipt.offset for receipt in await asyncio.gather(*calls)] == [*range(1800)]

    run(main())
    assert numbers(client) == list(range(1800))


@also_with_eager_tasks
def test_a_put_that_is_cancelled_after_it_got_its_place_sends_nothing(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own) as producer:

            async def put(number):
                extras = Extras(metadata=b"%d" % number)
                delivery = await producer.put("t", str(number), key=f"k{number}", extras=extras)
                tasks[1].cancel()  # all three get their places when the topic is known
                return (await delivery).offset

            tasks = [asyncio.ensure_future(put(number)) for number in range(3)]
            await asyncio.wait(tasks)
            assert (tasks[0].result(), tasks[1].cancelled(), tasks[2].result()) == (0, True, 1)

    run(main())
    stored = [(record.value, record.key, record.metadata) for record in read_records(client)]
    assert stored == [(b"0", b"k0", b"0"), (b"2", b"k2", b"2")]


@contextmanager
def producer_with_full_buffer(kind, client):
    producer = producer_of(kind, client, buffer_bytes=3000, linger=400, timeout=1)
    for number in range(3):
        producer.put("t", str(number).ljust(1000))
    yield producer
    with suppress(RecordsLost):  # the batch has lingered beyond its own time-out
        producer.close()


@pytest.mark.slow
def test_sync_put_waits_for_a_full_buffer_and_flush_raises_buffer_full(client):
    with producer_with_full_buffer("sync", client) as producer:
        began = time.monotonic()
        producer.put("t", "3".ljust(1000))
        assert time.monotonic() - began >= 0.9
        with pytest.raises(RecordsLost) as caught:
            producer.flush()
    assert caught.value.code == "buffer_full"
    assert 3 not in numbers(client)


@pytest.mark.slow
def test_asyncio_put_raises_buffer_full(client):
    with (
        producer_with_full_buffer("async", client) as producer,
        pytest.raises(NotAccepted) as caught,
    ):
        producer.put("t", "3".ljust(1000))
    assert caught.value.code == "buffer_full"
    assert 3 not in numbers(client)


def test_flush_without_a_broker_times_out_once_and_counts_the_lost_records():
    client = sync.Client(f"127.0.0.1:{free_port()}", timeout=0.3)
    producer = sync.Producer(client)
    for number in range(1000):
        producer.put("t", str(number))
    with pytest.raises(RecordsLost) as caught:
        producer.flush(60)
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert type(error) is RecordsLost
        assert (error.refused, error.unknown) == (1000, 0)
        assert type(error.__cause__) is ConnectionFailed
    client.close()


REFUSED_RECORDS = [
    ({"topic": "missing", "value": "x"}, NotFound),
    ({"topic": "t", "value": "x", "partition": 1}, InvalidRequest),
    ({"topic": "t", "value": "x", "partition": -1}, InvalidRequest),
    ({"topic": "t", "value": "x", "key": bytes(70_000)}, InvalidRequest),
]
MISTYPED_RECORDS = [
    ({"topic": "t", "value": None}, TypeError),
    ({"topic": "t", "value": "x", "partition": "first"}, TypeError),
    ({"topic": "t", "value": "x", "partition": False}, TypeError),
    ({"topic": "t", "value": "x", "key": 0}, TypeError),
    ({"topic": ["t", "u"], "value": "x"}, TypeError),
]


@contextmanager
def producer_between_good_records(kind, client):
    """Check that an error in the block loses no other record, and is not raised again."""
    producer = producer_of(kind, client)
    producer.put("t", "0")
    yield producer
    producer.put("t", "1")
    producer.close()
    assert numbers(client) == [0, 1]
    with pytest.raises(ClientClosed):
        producer.send("t", "2")


def assert_send_raises(producer, record, error):
    with pytest.raises(error) as caught:
        producer.send(**record)
    assert not isinstance(caught.value, RecordsLost)


@pytest.mark.parametrize(("record", "error"), REFUSED_RECORDS + MISTYPED_RECORDS)
def test_asyncio_send_and_put_raise_for_a_bad_record(client, record, error):
    with producer_between_good_records("async", client) as producer:
        assert_send_raises(producer, record, error)
        with pytest.raises(error):
            producer.put(**record)


@pytest.mark.parametrize(("record", "error"), REFUSED_RECORDS)
def test_sync_send_raises_for_a_refused_record_and_flush_counts_the_puts(client, record, error):
    with producer_between_good_records("sync", client) as producer:
        assert_send_raises(producer, record, error)
        producer.put(**record)
        producer.put(**record)
        with pytest.raises(RecordsLost) as caught:
            producer.flush()
        assert (caught.value.refused, caught.value.unknown) == (2, 0)
        assert type(caught.value.__cause__) is error


@pytest.mark.parametrize(("record", "error"), MISTYPED_RECORDS)
def test_sync_send_and_put_raise_type_error_at_once(client, record, error):
    with producer_between_good_records("sync", client) as producer:
        assert_send_raises(producer, record, error)
        with pytest.raises(error):
            producer.put(**record)


@BOTH
def test_a_partitioner_must_name_a_partition(client, kind):
    producer = producer_of(kind, client, partitioner=lambda _key, _count: None)
    with pytest.raises(TypeError):
        producer.send("t", "x", key="k")
    producer.close()


def test_type_error_of_one_record_does_not_hide_records_lost(client):
    producer = sync.Producer(client, partitioner=lambda _key, _count: None)
    producer.send("t", "the topic is known")
    producer.put("t", "x", key="k")
    producer.put("missing", "x")
    with pytest.raises(RecordsLost) as caught:
        producer.close()
    assert caught.value.refused == 1


def test_the_official_producer_raises_buffer_error_instead_of_waiting(served, client):
    config = cursus.ProducerConfig("t", [served.address], partitions=1, buffer_size=40)
    with cursus.Producer(config) as producer, frozen(served.process.pid):
        for _ in range(40):
            producer.send("x" * (1 << 20))
        with pytest.raises(BufferError):
            producer.send("x")
    assert client.offsets("t")[0].latest == 40


#: Runs the handler before each line of the library that a call executes, as a signal could.
INTERRUPTING = """
import faulthandler, itertools, sys, cursus
from cursus.client import ClientClosed, sync
from cursus.errors import ProducerClosedError

address, official, closing = sys.argv[1], sys.argv[2] == "official", sys.argv[3] == "closing"
numbers, accepted = itertools.count(), []

def opened():
    if official:
        producer = cursus.Producer(cursus.ProducerConfig("t", [address], partitions=1, linger_ms=0))
        return [producer.send], producer.flush, producer.close, producer.flush
    client = sync.Client(address)
    producer = sync.Producer(client)
    ways = [lambda value: producer.put("t", value), lambda value: producer.send("t", value)]
    return ways, producer.flush, client.close, client.topics

def attempt(call, *args):
    try:
        call(*args)
        accepted.extend(args)
    except (ClientClosed, ProducerClosedError, cursus.errors.BrokerError) as error:
        assert "closed" in str(error), error

def handler():
    for way in ways:
        attempt(way, str(next(numbers)))
    attempt(close if closing else flush)

def trace(frame, event, _):
    global left
    if event == "line":
        left -= 1
        if left == 0:
            handler()
    return trace

ways, flush, close, other = opened()
for which in range(len(ways) + 3):
    for line in itertools.count(1, int(sys.argv[4])):
        args = [str(next(numbers))] if which < len(ways) else []
        call, left = [*ways, flush, other, close][which], line
        faulthandler.dump_traceback_later(30, exit=True)
        sys.settrace(trace)
        attempt(call, *args)
        sys.settrace(None)
        if closing or call is close:
            close()
            ways, flush, close, other = opened()
        if left > 0:
            break
close()
print(*accepted)
"""


@pytest.mark.slow
@pytest.mark.parametrize("api", ["own", pytest.param("official", marks=pytest.mark.full_size)])
@pytest.mark.parametrize("handler", ["flushing", "closing"])
def test_a_signal_handler_may_interrupt_any_call_anywhere(served, client, api, handler, size):
    done = python("-c", INTERRUPTING, served.address, api, handler, str(size(17, 1)))
    assert (done.returncode, done.stderr) == (0, "")
    accepted = sorted(map(int, done.stdout.split()))
    assert accepted
    assert sorted(numbers(client)) == accepted
