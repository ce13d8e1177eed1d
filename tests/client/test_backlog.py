"""A program that only computes and calls the client lets its loop run, in virtual time."""

import asyncio
import time

import pytest
import uvloop

from client import runners
from cursus.client import Consumer, Producer
from cursus.client.consumer import fetcher, shared_fetch
from cursus.client.loop_pauses import LoopPauses

COUNT = 300


@pytest.fixture
def runner():
    found = runners.Simulated()
    yield found
    assert not found.end()


def compute(runner, seconds=0.001):
    runner.host.time += seconds


async def fill(client, counts):
    await client.create_topic("t", len(counts))
    async with Producer(client) as producer:
        for partition, count in enumerate(counts):
            for _ in range(count):
                await producer.put("t", "x", partition=partition)


async def take_batch(consumer):
    return (await consumer.get_many(max_records=1))[0]


READS = [anext, Consumer.get, take_batch]


async def count_blocked_calls(runner, call):
    """Return the most calls in a row, of 1 ms each, during which the loop has not run."""
    waiting, longest = [], 0
    for _ in range(COUNT - 1):
        await call()
        compute(runner)
        waiting.append(None)
        runner.loop.call_soon(waiting.clear)
        longest = max(longest, len(waiting))
    return longest


@pytest.mark.parametrize("read", READS)
def test_a_read_lets_the_loop_run(runner, read):
    async def main():
        async with runner.client() as client:
            await fill(client, [COUNT])
            async with Consumer(client, "t") as consumer:
                assert await count_blocked_calls(runner, lambda: read(consumer)) <= 25

    runner.run(main())


@pytest.mark.parametrize("key", ["", "k"])
def test_a_put_lets_the_loop_run_and_send(runner, key):
    async def main():
        async with runner.client() as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            assert await count_blocked_calls(runner, lambda: producer.put("t", "x", key=key)) <= 25
            assert producer.acknowledged > 0

    runner.run(main())


def test_a_put_of_a_transaction_lets_the_loop_run(runner):
    async def main():
        async with runner.client() as client:
            await client.create_topic("t", 1)
            async with client.transaction("pay") as transaction:
                assert await count_blocked_calls(runner, lambda: transaction.put("t", "x")) <= 25

    runner.run(main())


def test_a_pause_keeps_the_order_of_concurrent_puts(runner):
    async def main():
        async with runner.client() as client:
            await client.create_topic("t", 1)
            async with Producer(client) as producer:

                async def put(number):
                    compute(runner)
                    await producer.put("t", str(number), key="k")

                await put(0)
                await asyncio.gather(*map(put, range(1, 100)))
            async with Consumer(client, "t", until="end") as consumer:
                assert [int(record.value) async for record in consumer] == list(range(100))

    runner.run(main())


def test_a_pause_is_due_under_uvloop_whose_clock_stands_still():
    async def main():
        pauses = LoopPauses()
        assert not pauses.is_due()
        time.sleep(0.02)
        return pauses.is_due()

    assert uvloop.run(main())


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("ending", ["cancel", "close"])
def test_an_end_at_a_pause_commits_exactly_the_processed_records(runner, read, ending):
    handled = []

    async def work(consumer):
        async with consumer:
            while True:
                handled.append((await read(consumer)).offset)
                compute(runner)
                if len(handled) == 5 and ending == "cancel":
                    runner.loop.call_soon(asyncio.current_task().cancel)
                elif len(handled) == 5:
                    closes.append(asyncio.ensure_future(consumer.close()))

    async def main():
        async with runner.client() as client:
            await fill(client, [COUNT])
            await asyncio.gather(work(Consumer(client, "t", group="g")), return_exceptions=True)
            await asyncio.gather(*closes)
            assert 5 <= len(handled) < 30
            assert handled == list(range(await client.committed("g", "t", 0)))

    closes = []
    runner.run(main())


@pytest.mark.parametrize("connections", [16, 0])
def test_a_quiet_partition_gets_its_turn_behind_a_backlog(runner, monkeypatch, connections):
    monkeypatch.setattr(fetcher, "_MAX_CONNECTIONS", connections)
    monkeypatch.setattr(shared_fetch, "_MAX_PAGES", 2)

    async def main():
        async with runner.client() as client, Producer(client) as producer:
            await fill(client, [COUNT, COUNT, COUNT, 0])
            places = []
            async with Consumer(client, "t") as consumer:
                async for record in consumer:
                    places.append((record.partition, record.offset))
                    compute(runner, 0.02)
                    if len(places) == 10:
                        await producer.send("t", "urgent", partition=3)
                    if len(places) == 3 * COUNT + 1:
                        break
            assert places.index((3, 0)) < 100
            for partition in range(3):
                assert [n for it, n in places if it == partition] == list(range(COUNT))

    runner.run(main())


def test_turns_open_no_more_shared_pages_than_there_are_slots(runner, monkeypatch):
    monkeypatch.setattr(fetcher, "_MAX_CONNECTIONS", 0)
    monkeypatch.setattr(shared_fetch, "_MAX_PAGES", 2)

    async def main():
        async with runner.client() as client:
            await fill(client, [150] * 5)
            async with Consumer(client, "t", until="end") as consumer:
                begun = []
                async for _ in consumer:
                    compute(runner, 0.005)
                    begun.append(sum(0 < it.position < 150 for it in consumer.status().values()))
            assert (len(begun), max(begun)) == (750, 2)

    runner.run(main())


def test_a_batch_without_a_bound_is_a_whole_fetch(runner):
    async def main():
        async with runner.client() as client:
            await fill(client, [1000, 1000])
            async with Consumer(client, "t") as consumer:
                assert len(await consumer.get_many()) == 1000
                assert len(await consumer.get_many()) == 1000

    runner.run(main())


def test_the_loop_runs_after_every_other_slow_record(runner):
    async def main():
        async with runner.client() as client:
            await fill(client, [10])
            async with Consumer(client, "t", until="end") as consumer:
                waiting = []
                async for _ in consumer:
                    assert len(waiting) < 2
                    compute(runner, 0.03)
                    waiting.append(None)
                    runner.loop.call_soon(waiting.clear)

    runner.run(main())


def test_a_page_that_is_finished_after_its_turn_frees_its_slot(runner, monkeypatch):
    """Partition 0 has a connection of its own, and the other two share one slot."""
    monkeypatch.setattr(fetcher, "_MAX_CONNECTIONS", 1)
    monkeypatch.setattr(shared_fetch, "_MAX_PAGES", 1)
    monkeypatch.setattr(shared_fetch, "_SMALL_BACKLOG", 0)

    async def main():
        async with runner.client() as client, Producer(client) as producer:
            await fill(client, [0, 2, 2])
            async with Consumer(client, "t") as consumer:
                assert (await consumer.get()).partition == 1
                await producer.send("t", "x", partition=0)
                await asyncio.sleep(5)
                assert (await consumer.get()).partition == 0
                next(
                    consumer._core.partitions.states[1].undelivered
                )  # as a thread that was held up
                assert (await consumer.get(timeout=30)).partition == 2

    runner.run(main())
