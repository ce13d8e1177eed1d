"""The client works in a loop that begins a task inside ``create_task()``."""

import asyncio

import pytest
from support.transports import TCP

from client.help import run
from cursus.client import Client, Consumer, Producer, RecordsLost, sync


@pytest.fixture
def transport():
    return TCP


@pytest.fixture
def client(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        yield client


async def count_lost(flush):
    try:
        await flush
    except RecordsLost as lost:
        return lost.refused + lost.unknown
    return 0


def test_the_first_record_is_sent_and_read(served, client, eager_tasks):
    async def main():
        async with Client(served.address) as own, Producer(own) as producer:
            assert (await producer.send("t", "first")).offset == 0
            async with Consumer(own, "t", group="g", until="end") as records:
                assert [record.value async for record in records] == [b"first"]

    run(main())
    assert client.committed("g", "t", 0) == 1


@pytest.mark.parametrize("is_blocking", [False, True])
def test_an_eager_child_hears_of_its_own_loss(served, client, is_blocking):
    async def main():
        async def put():
            await producer.put("t", "x")

        async def put_blocking():
            blocking_producer.put("missing", "x")

        async def flush_blocking():
            blocking_producer.flush()

        async def child():
            await put()
            await was_reported.wait()
            return await count_lost(flush())

        was_reported = asyncio.Event()
        async with Client(served.address) as own, Producer(own) as producer:
            await producer.send("t", "x")
            await own.delete_topic("t")
            put, flush = (put_blocking, flush_blocking) if is_blocking else (put, producer.flush)
            await put()
            task = asyncio.create_task(child(), eager_start=True)
            assert await count_lost(flush()) == 2
            was_reported.set()
            assert await task == 1

    with sync.Producer(client) as blocking_producer:
        run(main())


def test_a_task_hears_of_the_losses_of_the_threads_that_it_gathers(client, eager_tasks):
    async def main():
        async def flush():
            producer.flush()

        async def request():
            await asyncio.gather(*(asyncio.to_thread(producer.put, "missing", "x") for _ in "abc"))
            was_put.set()
            await was_reported.wait()
            return await count_lost(flush())

        was_put, was_reported = asyncio.Event(), asyncio.Event()
        task = asyncio.create_task(request())
        await was_put.wait()
        assert await count_lost(flush()) == 3
        was_reported.set()
        assert await task == 3

    with sync.Producer(client) as producer:
        asyncio.run(main())


def test_the_record_of_an_eager_child_is_not_committed_by_its_creator(served, client):
    async def main():
        async def fail_on_next_record():
            await anext(records)
            await asyncio.sleep(0)
            raise KeyError

        async with Client(served.address) as own, Consumer(own, "t", group="g") as records:
            await anext(records)
            child = asyncio.create_task(fail_on_next_record(), eager_start=True)
            await asyncio.wait([child])
            assert isinstance(child.exception(), KeyError)

    with sync.Producer(client) as producer:
        for value in "abc":
            producer.put("t", value)
    run(main())
    assert client.committed("g", "t", 0) == 1
