"""Producers and consumers whose topic grows, is truncated or is created again."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from unittest.mock import AsyncMock

import pytest
from server.running import Controls, RunningBroker, wait_for

from client.help import Proxy, run
from cursus import AsyncProducer, ProducerConfig
from cursus import Producer as OfficialProducer
from cursus.client import Client, Consumer, InvalidRequest, NotFound, Producer, RecordsLost, sync
from cursus.errors import BrokerError


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)


async def fill(client, count, value="new", partition=0):
    async with Producer(client) as producer:
        for _ in range(count):
            await producer.put("t", value, partition=partition)


async def replace(client, how):
    if how == "truncate":
        await client.truncate_topic("t", (await client.topic("t")).revision)
    else:
        await client.delete_topic("t")
        await client.create_topic("t", 1)


async def pause_between_polls(client, consumer):
    """A consumer sends no further request while it has two unread pages."""
    for fetched in (1, 2):
        await fill(client, 1, "old")
        await until(lambda: consumer._core.partitions.states[0].fetch_offset == fetched)  # noqa: B023


async def values_before_error(consumer):
    values = []
    with pytest.raises(NotFound, match="deleted or truncated") as error:  # noqa: PT012
        while True:
            values.append((await consumer.get(30)).value)
    assert error.value.code == "removed"
    return values


@pytest.fixture
def broker(tmp_path):
    with RunningBroker(tmp_path / "logs") as found:
        yield found


@asynccontextmanager
async def connected(broker, partitions=1, **options):
    async with Client(f"127.0.0.1:{broker.port}", **options) as client:
        await client.create_topic("t", partitions)
        yield client


@asynccontextmanager
async def behind_proxy(broker):
    """A client behind a proxy, this proxy, and a client that connects directly."""
    async with (
        connected(broker) as other,
        Proxy(broker.port) as proxy,
        Client(proxy.address) as client,
    ):
        yield client, proxy, other


@pytest.mark.slow
@pytest.mark.parametrize("how", ["truncate", "create again"])
@pytest.mark.parametrize("refill", [1, 2, 40])
def test_a_new_log_between_two_polls_is_an_error(served, how, refill):
    async def main():
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Consumer(client, "t") as consumer:
                await pause_between_polls(client, consumer)
                await replace(client, how)
                await fill(client, refill)
                assert b"new" not in await values_before_error(consumer)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["truncate", "create again"])
@pytest.mark.parametrize(("refill", "push"), [(0, False), (40, False), (5, True), (40, True)])
def test_a_new_log_during_an_outage_is_an_error(broker, how, refill, push):
    async def main():
        async with behind_proxy(broker) as (client, proxy, other):
            await fill(other, 20, "old")
            async with Consumer(client, "t", push=push) as consumer:
                assert len(await consumer.get_many(30)) == 20
                proxy.stalled = True
                proxy.cut_all()
                await replace(other, how)
                await fill(other, refill)
                proxy.stalled = False
                assert await values_before_error(consumer) == []

    run(main())


def test_a_consumer_that_has_read_nothing_notices_a_new_log_too(broker):
    async def main():
        async with behind_proxy(broker) as (client, proxy, other):
            await fill(other, 3, "old")
            async with Consumer(client, "t", start="latest") as consumer:
                await until(lambda: consumer._core.partitions.states[0].identity.last_fingerprint)
                proxy.stalled = True
                proxy.cut_all()
                await replace(other, "create again")
                await fill(other, 5)
                proxy.stalled = False
                assert await values_before_error(consumer) == []

    run(main())


@pytest.mark.parametrize("count", [3, 40])
def test_the_same_log_after_an_outage_is_no_error(broker, count):
    async def main():
        async with behind_proxy(broker) as (client, proxy, other):
            await fill(other, count, "old")
            async with Consumer(client, "t") as consumer:
                assert len(await consumer.get_many(30)) == count
                await other.alter_topic("t", retention_hours=5)
                proxy.cut_all()
                await fill(other, 1)
                record = await consumer.get(30)
                assert (record.offset, record.value) == (count, b"new")

    run(main())


def test_reading_until_the_end_does_not_end_quietly_in_an_empty_new_log(broker):
    async def main():
        async with connected(broker) as client:
            await fill(client, 4, "x" * 700_000)  # one record in each page
            async with Consumer(client, "t", until="end") as consumer:
                await until(lambda: consumer._core.partitions.states[0].fetch_offset == 2)
                await replace(client, "truncate")
                assert len(await values_before_error(consumer)) <= 2

    run(main())


def test_offsets_of_the_old_log_are_not_committed_for_the_new_one(tmp_path):
    controls = Controls()

    async def main():
        async with connected(broker) as client:
            consumer = Consumer(client, "t", group="g", heartbeat=600, commit=600)
            await consumer.start()
            await fill(client, 3, "old")
            assert len(await consumer.get_many(30)) == 3
            controls.seconds += 3600
            group = broker.client()
            with group:
                await asyncio.to_thread(
                    wait_for, lambda: b'"member_count":0' in group.ask("GROUP_STATUS", group="g")
                )
            await replace(client, "truncate")
            await fill(client, 5)
            assert await consumer.close() == {0: 3}
            async with Consumer(client, "t", group="g", until="end") as second:
                assert [record.offset async for record in second] == [0, 1, 2, 3, 4]

    with RunningBroker(
        tmp_path / "logs", controls.machine, consumer_heartbeat_check_ms=10
    ) as broker:
        run(main())


def test_a_waiting_consumer_gets_an_error(broker):
    async def main():
        async with connected(broker) as client, Consumer(client, "t") as consumer:
            await fill(client, 1, "old")
            await consumer.get(30)
            await replace(client, "truncate")
            await fill(client, 5)
            assert await values_before_error(consumer) == []

    run(main())


def test_an_old_producer_routes_keys_like_a_new_one(broker):
    async def main():
        async with connected(broker, refresh=0.02) as client, Producer(client) as old:
            assert (await old.send("t", "x", key="customer-7")).partition == 0
            await client.alter_topic("t", partitions=2)
            async with asyncio.timeout(30):
                while (await old.send("t", "x", key="customer-7")).partition != 1:
                    await asyncio.sleep(0.01)

    assert Client().refresh < 30
    run(main())


def test_a_producer_finds_a_named_new_partition_at_once(broker):
    async def main():
        async with connected(broker) as client, Producer(client) as producer:
            await producer.send("t", "x")
            await client.alter_topic("t", partitions=2)
            assert await producer.send("t", "x", partition=1) == ("t", 1, 0)

    run(main())


def test_a_consumer_without_a_group_reads_new_partitions_from_their_beginning(broker):
    async def main():
        async with (
            connected(broker, refresh=0.05) as client,
            Consumer(client, "t", start="latest") as consumer,
        ):
            await client.alter_topic("t", partitions=2)
            await fill(client, 1, partition=1)
            record = await consumer.get(30)
            assert (record.partition, record.offset) == (1, 0)

    run(main())


def test_a_member_warns_once_if_the_broker_does_not_grow_its_group(broker, caplog, monkeypatch):
    async def main():
        async with connected(broker, refresh=0.01) as client, Consumer(client, "t", group="g"):
            assert not caplog.messages
            await client.alter_topic("t", partitions=3)
            await until(ours)
            await asyncio.sleep(0.05)

    def ours():
        return [record.getMessage() for record in caplog.records if record.name == "cursus.client"]

    monkeypatch.setattr("cursus.broker.group_steps.GroupSteps.grow", AsyncMock())
    run(main())
    (warning,) = ours()
    assert "group g does not read partitions 1 to 2 of t" in warning
    assert "--from-group g" in warning


@pytest.mark.slow
@pytest.mark.parametrize("how", ["truncate", "delete"])
@pytest.mark.parametrize("count", [0, 1])
def test_a_poll_that_waits_during_the_removal_raises_the_same_error(served, how, count):
    async def main():
        async with connected(served, tls=served.tls) as client:
            await fill(client, count, "old")
            async with Consumer(client, "t") as consumer:
                await until(lambda: consumer._core.partitions.states[0].fetch_offset == count)
                await asyncio.sleep(0.1)  # usually, the next poll has now reached the broker
                async with Client(served.address, tls=served.tls) as other:
                    await (replace(other, how) if how == "truncate" else other.delete_topic("t"))
                assert await values_before_error(consumer) in ([], [b"old"] * count)

    run(main())


# Of 8 partitions, the keys a, b, c and d select 4, 5, 2 and 3. Of 2, they select 0, 1, 0 and 1.


async def create_again(client, partitions):
    await client.delete_topic("t")
    await client.create_topic("t", partitions)


async def read_partitions(client):
    found = {}
    async with Consumer(client, "t", until="end") as records:
        async for record in records:
            found.setdefault(record.partition, []).append(record.value.decode())
    return found


@pytest.mark.parametrize("idempotent", [True, False])
def test_a_producer_notices_fewer_partitions_at_the_first_refusal(broker, idempotent):
    async def main():
        async with connected(broker, 8) as client, Producer(client, idempotent=idempotent) as old:
            await old.send("t", "old", key="a")
            await create_again(client, 2)
            with pytest.raises(NotFound, match="no partition 4"):
                await old.send("t", "refused", key="a")
            for value in ("a1", "b1", "c1", "d1", "a2", "b2"):
                await old.put("t", value, key=value[0])
            with pytest.raises(InvalidRequest, match="t has no partition 4; it has 2"):
                await old.send("t", "named", partition=4)
            await old.flush()
            assert await read_partitions(client) == {0: ["a1", "c1", "a2"], 1: ["b1", "d1", "b2"]}

    run(main())


@pytest.mark.parametrize("sends_while_deleted", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_producer_notices_more_partitions_at_its_first_record(broker, sends_while_deleted):
    async def main():
        async with connected(broker, 2) as client, Producer(client) as old:
            await old.send("t", "old", key="a")
            await client.delete_topic("t")
            if (
                sends_while_deleted
            ):  # a failure restarts the sequence numbers, so they prove nothing
                delivery = await old.put("t", "refused", key="a")
                with pytest.raises(NotFound, match="topic not found"):
                    await delivery
            await client.create_topic("t", 8)
            for value in ("a0", "a1", "b1", "c1"):
                await old.send("t", value, key=value[0])
            assert await read_partitions(client) == {0: ["a0"], 4: ["a1"], 5: ["b1"], 2: ["c1"]}

    run(main())


def test_refusals_in_several_partitions_wait_for_one_look_up(broker, monkeypatch):
    asked, may_answer = [], asyncio.Event()

    async def held_look_up(client, topic, look_up=Client.topic, **options):
        asked.append(topic)
        await may_answer.wait()
        return await look_up(client, topic, **options)

    async def main():
        async with connected(broker, 8) as client, Producer(client) as old:
            await old.send("t", "old", key="a")
            await create_again(client, 2)
            monkeypatch.setattr(Client, "topic", held_look_up)
            deliveries = [await old.put("t", "refused", key=key) for key in "abcd"]
            await until(lambda: asked)
            results = asyncio.gather(*deliveries, return_exceptions=True)
            await asyncio.sleep(0.05)
            may_answer.set()
            assert [error.code for error in await results] == ["partition_not_found"] * 4
            assert asked == ["t"]

    run(main())


def test_a_blocking_producer_and_a_transaction_follow_a_new_topic(broker):
    with sync.Client(f"127.0.0.1:{broker.port}") as client, sync.Producer(client) as old:
        client.create_topic("t", 8)
        old.send("t", "old", key="b")
        with client.transaction("x") as transaction:
            transaction.put("t", "old", key="b")
        client.delete_topic("t")
        client.create_topic("t", 2)
        with client.transaction("x") as transaction:
            transaction.put("t", "b1", key="b")
        old.put("t", "refused", key="b")
        with pytest.raises(RecordsLost, match="no partition 5"):
            old.flush()
        assert old.send("t", "b2", key="b") == ("t", 1, 2)  # after b1 and its marker


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 4)])
def test_the_official_producers_follow_a_new_topic(broker, blocking, before, after):
    config = ProducerConfig(
        brokers=[f"127.0.0.1:{broker.port}"],
        topic="t",
        partitions=4,
        auto_create_topics=False,
        acks="-1",
        idempotent=True,
    )

    async def send_four(producer, value):
        for _ in range(4):
            producer.send(value) if blocking else await producer.send(value)
        producer.flush() if blocking else await producer.flush()

    async def main():
        async with connected(broker, before) as client, AsyncExitStack() as stack:
            if blocking:
                old = stack.enter_context(OfficialProducer(config))
            else:
                old = await stack.enter_async_context(AsyncProducer(config))
            await send_four(old, "old")
            await create_again(client, after)
            with pytest.raises(BrokerError) if after < before else nullcontext():
                await send_four(old, "first")
            await send_four(old, "new")
            found = await read_partitions(client)
            counts = [found.get(partition, []).count("new") for partition in range(4)]
            assert counts == ([2, 2, 0, 0] if after == 2 else [1, 1, 1, 1])

    run(main())
