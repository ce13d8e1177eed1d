"""Closing, wide topics and markers, where ``judge.py`` does not reach."""

import asyncio
import signal
import subprocess
import sys
import threading
from itertools import groupby, islice

import pytest
from server.running import RunningBroker
from support.eager_tasks import also_with_eager_tasks

import cursus
from client.help import Proxy, run, run_unawaited
from cursus.client import Client, Consumer, NotFound, Producer, sync
from cursus.client.consumer.truncation_check import TruncationCheck


@pytest.fixture
def broker(tmp_path):
    with RunningBroker(tmp_path / "logs") as found:
        found.address_text = f"127.0.0.1:{found.port}"
        yield found


@pytest.fixture
def ten(broker):
    """A client of a broker whose topic ``t`` has ten records."""
    with sync.Client(broker.address_text) as client:
        client.create_topic("t", 1)
        with sync.Producer(client) as producer:
            for number in range(10):
                producer.put("t", str(number))
        yield client


def read_offset_and_member_count(client):
    return client.committed("g", "t", 0), client.group("g").member_count


def config(broker):
    return cursus.ConsumerConfig(topic="t", brokers=[broker.address_text], group_id="g")


def in_a_handler(close):
    before = signal.signal(signal.SIGUSR1, lambda _number, _frame: close())
    signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)


def in_a_thread(close):
    thread = threading.Thread(target=close)
    thread.start()
    thread.join()


@pytest.mark.parametrize("elsewhere", [in_a_handler, in_a_thread])
@pytest.mark.parametrize(("fails", "committed"), [(True, 4), (False, 5)])
def test_the_official_consumer_is_closed_during_a_record(broker, ten, elsewhere, fails, committed):
    def work(message):
        if message.offset == 4:
            elsewhere(consumer.close)
            assert read_offset_and_member_count(ten) == (4, 0)
            if fails:
                raise KeyError

    consumer = cursus.Consumer(config(broker))
    assert [message.offset for _ in range(2) for message in islice(consumer, 2)] == [0, 1, 2, 3]
    try:
        consumer.start(work)
    except KeyError:
        assert fails
    consumer.close()
    assert read_offset_and_member_count(ten) == (committed, 0)
    assert sum(thread.name == "cursus-client" for thread in threading.enumerate()) == 1


@pytest.mark.parametrize(("fails", "committed"), [(True, 4), (False, 5)])
def test_the_official_asyncio_consumer_is_closed_during_a_record(broker, ten, fails, committed):
    async def main():
        consumer = cursus.AsyncConsumer(config(broker))
        await consumer.start()
        try:
            async for message in consumer:
                if message.offset == 4:
                    await run_unawaited(consumer.close())
                    if fails:
                        raise KeyError
        except KeyError:
            await consumer.close()

    run(main())
    assert read_offset_and_member_count(ten) == (committed, 0)


@also_with_eager_tasks
def test_a_loop_that_another_task_continues_has_a_new_reader(broker, ten):
    async def fail(records):
        raise KeyError((await anext(records)).offset)

    async def main():
        async with Client(broker.address_text) as client, Consumer(client, "t", group="g") as c:
            records = aiter(c)
            assert [(await anext(records)).offset for _ in range(2)] == [0, 1]
            with pytest.raises(KeyError, match="2"):
                await asyncio.create_task(fail(records))

    run(main())
    assert read_offset_and_member_count(ten) == (2, 0)


def test_the_records_of_a_page_keep_their_own_producers(ten):
    for count in (20, 1):
        with sync.Producer(ten) as producer:
            for _ in range(count):
                producer.put("t", "x", key="k" * (count == 1))
    with sync.Consumer(ten, "t") as consumer:
        records = consumer.get_many(30)
    assert [len(list(run)) for _, run in groupby(r.producer_id for r in records)] == [10, 20, 1]
    assert [record.key for record in records] == [b""] * 30 + [b"k"]


@pytest.mark.slow
def test_a_close_at_exit_does_not_commit_the_record_that_ended_the_program(broker, ten):
    script = f"""
import atexit
from cursus.client.sync import Client, Consumer
client = Client({broker.address_text!r})
atexit.register(client.close)
consumer = Consumer(client, "t", group="g")
consumer.start()
for record in consumer:
    assert record.offset != 4
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert b"AssertionError" in ended.stderr
    assert read_offset_and_member_count(ten) == (4, 0)


@pytest.mark.slow
def test_threads_that_share_a_consumer_get_each_record_once(ten):
    with sync.Producer(ten) as producer:
        for number in range(10, 20_000):
            producer.put("t", str(number))
    found = []
    with sync.Consumer(ten, "t", group="g", until="end") as consumer:
        threads = [threading.Thread(target=found.extend, args=[consumer]) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert sorted(int(record.value) for record in found) == list(range(20_000))
    assert read_offset_and_member_count(ten) == (20_000, 0)


@pytest.mark.parametrize("most", [0, -1, 1.5, "three"])
def test_a_wrong_limit_takes_no_record(ten, most):
    with sync.Consumer(ten, "t") as consumer:
        with pytest.raises(ValueError, match="max_records must be"):
            consumer.get_many(max_records=most)
        assert len(consumer.get_many(max_records=10**30)) == 10


def test_a_buffer_is_stored_as_it_was_at_the_call(broker, ten):
    async def main():
        async with Client(broker.address_text) as client:
            buffer = bytearray(b"old")
            await Producer(client).put("t", buffer)  # the client closes it
            buffer[:] = b"new"

    run(main())
    with sync.Consumer(ten, "t", start=10) as consumer:
        assert consumer.get(30).value == b"old"


@pytest.mark.parametrize("committed_only", [True, False])
def test_a_commit_passes_the_marker_but_no_later_record(ten, committed_only):
    with ten.transaction("x") as transaction:
        transaction.put("t", "10")
    with sync.Consumer(ten, "t", group="g", until="end", committed_only=committed_only) as consumer:
        with sync.Producer(ten) as producer:
            assert producer.send("t", "later").offset == 12
        assert len(list(consumer)) == 11
    assert read_offset_and_member_count(ten) == (12, 0)


def test_a_group_that_stopped_at_a_marker_passes_it(ten):
    with ten.transaction("x") as transaction:
        transaction.put("t", "10")
    with sync.Consumer(ten, "t", group="g", commit=None) as consumer:
        consumer.commit({0: 11})
    with sync.Consumer(ten, "t", group="g", until="end") as consumer:
        assert not list(consumer)
    assert read_offset_and_member_count(ten) == (12, 0)


@also_with_eager_tasks
def test_a_member_names_the_partitions_of_the_others(broker):
    async def main():
        async with Client(broker.address_text) as client:
            await client.create_topic("t", 4)
            async with Consumer(client, "t", group="g") as first:
                assert first.held_by_others == ()
                async with Consumer(client, "t", group="g") as second:
                    assert len(second.held_by_others) == 2
                    assert {*second.held_by_others, *second.assignment.partitions} == {0, 1, 2, 3}

    run(main())


def test_a_spare_member_starts_although_the_connection_breaks_during_its_join(broker, monkeypatch):
    peek, cuts = TruncationCheck.peek, []

    async def main():
        async with Client(broker.address_text) as direct, Proxy(broker.port) as proxy:

            def cut():
                proxy.cut_all()
                proxy.stalled = False

            async def peek_while_cutting(check, *arguments, **options):
                if check._client is not direct and not cuts:
                    proxy.stalled = True
                    cuts.append(asyncio.get_running_loop().call_later(0.02, cut))
                return await peek(check, *arguments, **options)

            await direct.create_topic("t", 1)
            async with Producer(direct) as producer:
                await producer.send("t", "x")
            async with Consumer(direct, "t", group="g"), Client(proxy.address) as client:
                monkeypatch.setattr(TruncationCheck, "peek", peek_while_cutting)
                async with Consumer(client, "t", group="g"):
                    assert cuts
                    assert len((await direct.group("g")).members) == 2

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"until": "end"}, {"group": "g"}, {"push": True}], ids=str)
def test_a_wide_topic_needs_few_connections(broker, size, options):
    count = size(48, 1024)

    async def main():
        async with Client(broker.address_text) as direct, Proxy(broker.port) as proxy:
            await direct.create_topic("t", count)

            async def fill():
                async with Producer(direct) as producer:
                    for partition in range(count):
                        await producer.put("t", "x", partition=partition)

            await fill()
            async with Client(proxy.address) as client, Consumer(client, "t", **options) as reader:
                for offset in range(1 if "until" in options else 3):
                    found = [await reader.get(60) for _ in range(count)]
                    places = sorted((record.partition, record.offset) for record in found)
                    assert places == [(partition, offset) for partition in range(count)]
                    assert offset == 2 or proxy.connections <= 19
                    if offset == 1:
                        proxy.cut_all()
                    await fill()

    run(main())


@pytest.mark.parametrize("refill", [0, 5])
def test_a_partition_without_its_own_connection_notices_a_new_log(broker, monkeypatch, refill):
    monkeypatch.setattr("cursus.client.consumer.fetcher._MAX_CONNECTIONS", 0)

    async def main():
        async with Client(broker.address_text) as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            await producer.send("t", "old")
            async with Consumer(client, "t") as consumer:
                await consumer.get(30)
                await client.truncate_topic("t", (await client.topic("t")).revision)
                async with Producer(client) as again:
                    for _ in range(refill):
                        await again.put("t", "new")
                with pytest.raises(NotFound, match="deleted or truncated"):
                    await consumer.get(10)

    run(main())
