"""Both producers have the same order, limit of memory, time-outs and counts of losses."""

import asyncio
import json
import pickle
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from server.running import free_port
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


def read_records(client, topic="t"):
    with sync.Consumer(client, topic, until="end") as records:
        return list(records)


def numbers(client):
    return [int(record.value) for record in read_records(client)]


class Awaiting:
    """The asyncio producer with the methods of the other one."""

    def __init__(self, client, **options):
        self.inner, self._call = Producer(client.inner, **options), client.portal.call

    def __getattr__(self, name):
        return lambda *words, **options: self._call(getattr(self.inner, name)(*words, **options))


def producer_of(kind, client, **options):
    return (sync.Producer if kind == "sync" else Awaiting)(client, **options)


@contextmanager
def frozen(broker):
    broker.freeze()
    try:
        yield
    finally:
        broker.process.send_signal(signal.SIGCONT)


def python(*words):
    return subprocess.run(
        [sys.executable, *words],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
        cwd=Path(__file__).parents[2],
    )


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
    book = json.loads(done.stdout)
    calls = {int(number): call for number, call in book["calls"].items()}
    by_key, places = defaultdict(list), {}
    for topic in TOPICS:
        for record in read_records(client, topic):
            by_key[topic, record.key].append(int(record.value))
            places[int(record.value)] = [topic, record.partition, record.offset]
    for found in by_key.values():
        assert found == sorted(set(found))
    for number, call in calls.items():
        if call["told"] == "receipt":
            assert places[number] == call["receipt"]
        elif call["told"] in {"refused", "cancelled"}:
            assert number not in places
    told = Counter(call["told"] for call in calls.values())
    refused, unknown, repeated = map(sum, zip((0, 0, 0), *book["reports"], strict=True))
    acknowledged = book["acknowledged"] - told["receipt"]
    assert acknowledged + refused + unknown - repeated == told["put"] > 0
    in_log = sum(calls[number]["told"] == "put" for number in places)
    assert acknowledged <= in_log <= acknowledged + unknown


@BOTH
def test_send_does_not_overtake_put(client, kind):
    producer = producer_of(kind, client)
    for number in range(600):
        call = producer.send if number % 200 == 199 else producer.put
        call("t", str(number).ljust(1000), key="k")
    producer.close()
    assert numbers(client) == list(range(600))


@pytest.mark.parametrize("buffer_bytes", [32 << 20, 50_000])
def test_gathered_calls_keep_their_order(served, client, buffer_bytes):
    async def main():
        async with Client(served.address) as own, Producer(own, buffer_bytes=buffer_bytes) as it:
            calls = [it.send("t", str(number).ljust(200), key="k") for number in range(1800)]
            assert [receipt.offset for receipt in await asyncio.gather(*calls)] == [*range(1800)]

    run(main())
    assert numbers(client) == list(range(1800))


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
    found = [(record.value, record.key, record.metadata) for record in read_records(client)]
    assert found == [(b"0", b"k0", b"0"), (b"2", b"k2", b"2")]


@pytest.mark.slow
@BOTH
def test_a_full_buffer_makes_put_wait_until_the_time_out(client, kind):
    producer = producer_of(kind, client, buffer_bytes=3000, linger=600, timeout=1)
    for number in range(3):
        producer.put("t", str(number).ljust(1000))
    began = time.monotonic()
    with pytest.raises(NotAccepted) as error:  # noqa: PT012
        producer.put("t", "3".ljust(1000))
        assert (kind, time.monotonic() - began >= 0.9) == ("sync", True)
        producer.flush()
    assert error.value.code == "buffer_full"
    with suppress(RecordsLost):  # the batch has lingered beyond its own time-out
        producer.close()
    assert 3 not in numbers(client)


def test_an_outage_at_the_first_use_of_a_topic_has_one_time_out_and_counts():
    client = sync.Client(f"127.0.0.1:{free_port()}", timeout=0.3)
    producer = sync.Producer(client)
    for number in range(1000):
        producer.put("t", str(number))
    with pytest.raises(RecordsLost) as caught:
        producer.flush(60)
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert isinstance(error, ConnectionFailed)
        assert isinstance(error, RecordsLost)
        assert (error.refused, error.unknown) == (1000, 0)
        assert type(error.__cause__) is ConnectionFailed
    client.close()


@BOTH
@pytest.mark.parametrize(
    ("record", "error"),
    [
        ({"topic": "missing", "value": "x"}, NotFound),
        ({"topic": "t", "value": "x", "partition": 1}, InvalidRequest),
        ({"topic": "t", "value": "x", "partition": -1}, InvalidRequest),
        ({"topic": "t", "value": "x", "key": bytes(70_000)}, InvalidRequest),
        ({"topic": "t", "value": None}, TypeError),
        ({"topic": "t", "value": "x", "partition": "0"}, TypeError),
        ({"topic": ["t"], "value": "x"}, TypeError),
    ],
)
def test_each_refusal_is_raised_once_by_the_same_call_as_ever(client, kind, record, error):
    producer = producer_of(kind, client)
    producer.put("t", "0")
    with pytest.raises(error) as caught:
        producer.send(**record)
    assert not isinstance(caught.value, RecordsLost)
    if kind == "sync":
        producer.put(**record)
        producer.put(**record)
    with pytest.raises(error) as caught:
        producer.flush() if kind == "sync" else producer.put(**record)
    if kind == "sync" and error is not TypeError:
        assert (caught.value.refused, caught.value.unknown) == (2, 0)
    producer.put("t", "1")
    producer.close()
    assert numbers(client) == [0, 1]
    with pytest.raises(ClientClosed):
        producer.send("t", "2")


@BOTH
def test_a_partitioner_must_name_a_partition(client, kind):
    producer = producer_of(kind, client, partitioner=lambda _key, _count: None)
    with pytest.raises(TypeError):
        producer.send("t", "x", key="k")
    producer.close()


def test_a_mistake_of_the_program_hides_no_other_loss(client):
    producer = sync.Producer(client)
    producer.put("t", None)
    producer.put("missing", "x")
    with pytest.raises(RecordsLost) as caught:
        producer.close()
    assert caught.value.refused == 1


def test_the_official_producer_raises_instead_of_waiting(served, client):
    config = cursus.ProducerConfig("t", [served.address], partitions=1, buffer_size=40)
    with cursus.Producer(config) as producer, frozen(served):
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

def attempt(call, *words):
    try:
        call(*words)
        accepted.extend(words)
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
        words = [str(next(numbers))] if which < len(ways) else []
        call, left = [*ways, flush, other, close][which], line
        faulthandler.dump_traceback_later(30, exit=True)
        sys.settrace(trace)
        attempt(call, *words)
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
    assert sorted(numbers(client)) == sorted(map(int, done.stdout.split())) != []


ENDING = {
    "sync": """
import atexit, sys
from cursus.client.sync import Client, Producer
producer = Producer(Client(sys.argv[1]), linger=20)
if sys.argv[2] == "flush":
    atexit.register(producer.flush)
for _ in range(7):
    producer.put("t", "x")
""",
    "async": """
import asyncio, sys
from cursus.client import Client, Producer
async def main():
    producer = Producer(Client(sys.argv[1]), linger=20)
    for _ in range(7):
        await producer.put("t", "x")
    if sys.argv[2] == "flush":
        await producer.flush()
asyncio.run(main())
""",
}


@pytest.mark.slow
@BOTH
def test_a_program_that_ends_with_unsent_records_logs_how_many(served, client, kind):
    done = python("-c", ENDING[kind], served.address, "forget")
    assert done.stderr.count("ends with 7 records") == 1, done.stderr
    assert python("-c", ENDING[kind], served.address, "flush").stderr == ""
    assert len(read_records(client)) == 7
