"""Producers and consumers whose topic grows, is truncated or is created again."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from server.running import Controls, RunningBroker, wait_for

from client.help import Proxy, run
from cursus.client import Client, Consumer, NotFound, Producer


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
        await until(lambda: consumer._partition_states[0].fetch_offset == fetched)  # noqa: B023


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
                await until(lambda: consumer._partition_states[0].last_fingerprint)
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
                await other.create_topic("t", retention_hours=5)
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
                await until(lambda: consumer._partition_states[0].fetch_offset == 2)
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
            await client.create_topic("t", 2)
            async with asyncio.timeout(30):
                while (await old.send("t", "x", key="customer-7")).partition != 1:
                    await asyncio.sleep(0.01)

    assert Client().refresh < 30
    run(main())


def test_a_producer_finds_a_named_new_partition_at_once(broker):
    async def main():
        async with connected(broker) as client, Producer(client) as producer:
            await producer.send("t", "x")
            await client.create_topic("t", 2)
            assert await producer.send("t", "x", partition=1) == ("t", 1, 0)

    run(main())


def test_a_consumer_without_a_group_reads_new_partitions_from_their_beginning(broker):
    async def main():
        async with (
            connected(broker, refresh=0.05) as client,
            Consumer(client, "t", start="latest") as consumer,
        ):
            await client.create_topic("t", 2)
            await fill(client, 1, partition=1)
            record = await consumer.get(30)
            assert (record.partition, record.offset) == (1, 0)

    run(main())


def test_a_member_warns_once_of_partitions_that_its_group_does_not_read(broker, caplog):
    async def main():
        async with connected(broker, refresh=0.01) as client, Consumer(client, "t", group="g"):
            assert not caplog.messages
            await client.create_topic("t", 3)
            await until(lambda: any("does not read" in text for text in ours()))
            await asyncio.sleep(0.05)

    def ours():
        return [record.getMessage() for record in caplog.records if record.name == "cursus.client"]

    run(main())
    (warning,) = (text for text in ours() if "changed the existing topic" not in text)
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
                await until(lambda: consumer._partition_states[0].fetch_offset == count)
                await asyncio.sleep(0.1)  # usually, the next poll has now reached the broker
                async with Client(served.address, tls=served.tls) as other:
                    await (replace(other, how) if how == "truncate" else other.delete_topic("t"))
                assert await values_before_error(consumer) in ([], [b"old"] * count)

    run(main())
