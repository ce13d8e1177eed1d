"""The members of a group read the partitions that are added to their topic, each record once."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
from server.running import RunningBroker

from client.help import run
from cursus.client import Client, Consumer, Producer, TransactionAborted
from cursus.client.consumer.membership import Membership
from cursus.server.commands import groups as group_commands


@pytest.fixture
def address(tmp_path):
    with RunningBroker(tmp_path / "logs") as broker:
        yield f"127.0.0.1:{broker.port}"


@pytest.fixture(params=["stores the start", "ignores the start"])
def any_broker(request, monkeypatch):
    """Upstream Cursus does not know the field ``start`` of a join."""
    if request.param == "ignores the start":
        monkeypatch.setattr(group_commands, "START_FIELD", "never sent")


async def read_all(client, topic, **options):
    async with Consumer(client, topic, until="end", **options) as records:
        return [record.value async for record in records]


async def work_automatically(client, received):
    async with Consumer(client, "in", group="automatic", commit=0.01) as records:
        async for record in records:
            received[record.value] += 1


async def work_exactly_once(client, name):
    async with Consumer(client, "in", group="once", commit=None) as records:
        while batch := await records.get_many(max_records=7):
            with suppress(TransactionAborted):
                async with client.transaction(name, consumer=records) as transaction:
                    for record in batch:
                        await transaction.put("out", record.value)


async def wait_until_committed(client, group, workers):
    ends = [log.latest for log in await client.offsets("in")]
    while [await client.committed(group, "in", n) for n in range(len(ends))] != ends:
        for worker in workers:
            assert not worker.done(), worker.exception()
        await asyncio.sleep(0.01)


@pytest.mark.slow
def test_a_topic_grows_five_times_under_workers_and_each_record_arrives_once(address):
    sent, received = Counter(), Counter()

    async def main():
        async with asyncio.timeout(120), Client(address) as client, Producer(client) as producer:
            await client.create_topic("in", 2)
            await client.create_topic("out", 1)
            works = [work_automatically(client, received) for _ in range(2)]
            works += [work_exactly_once(client, f"worker-{n}") for n in range(2)]
            workers = [asyncio.ensure_future(work) for work in works]
            for partitions in range(2, 8):
                if partitions > 2:
                    await client.alter_topic("in", partitions=partitions)
                for _ in range(40):
                    value = b"%d" % len(sent)
                    await producer.send("in", value, partition=len(sent) % partitions)
                    sent[value] += 1
            for group in ("automatic", "once"):
                await wait_until_committed(client, group, workers)
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)
            assert Counter(await read_all(client, "out")) == sent

    run(main())
    assert (received, len(sent)) == (sent, 240)


@pytest.mark.usefixtures("any_broker")
def test_a_group_that_began_at_latest_reads_added_partitions_from_their_beginning(address):
    async def main():
        async with Client(address) as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            await producer.send("t", "old")
            assert await read_all(client, "t", group="g", start="latest") == []
            await client.alter_topic("t", partitions=2)
            await producer.send("t", "new", partition=1)
            assert await read_all(client, "t", group="g", start="latest") == [b"new"]

    run(main())


def test_the_start_is_kept_if_the_creator_ends_right_after_its_join(address, monkeypatch):
    register = Membership._register

    async def register_and_fail(*arguments, **options):
        monkeypatch.undo()
        await register(*arguments, **options)
        raise InterruptedError

    async def main():
        async with Client(address) as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            await producer.send("t", "old")
            monkeypatch.setattr(Membership, "_register", register_and_fail)
            with pytest.raises(InterruptedError):
                await read_all(client, "t", group="g", start="latest")
            await producer.send("t", "new")
            assert await read_all(client, "t", group="g", start="latest") == [b"new"]

    run(main())


def test_the_creator_skips_no_record_that_arrives_right_after_its_join(address, monkeypatch):
    register = Membership._register

    async def main():
        async with Client(address) as client, Producer(client) as producer:

            async def register_and_send(*arguments, **options):
                monkeypatch.undo()
                joined = await register(*arguments, **options)
                await producer.send("t", "new")
                return joined

            await client.create_topic("t", 1)
            monkeypatch.setattr(Membership, "_register", register_and_send)
            assert await read_all(client, "t", group="g", start="latest") == [b"new"]

    run(main())
