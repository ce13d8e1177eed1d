"""``until="end"`` gives every key of a compacted topic, and ends beside a busy writer."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from server.running import RunningBroker

from client.help import run
from cursus.broker.machine import this_machine
from cursus.client import Client, Conflict, Consumer, Producer
from cursus.client.consumer import fetcher, read_end
from cursus.storage.log.compaction import compact_copies

KEYS = [b"key-%02d" % number for number in range(12)]


class Prices:
    """A compacted topic whose every write is followed by a roll and by compaction."""

    def __init__(self, broker, client, producer):
        self.broker, self.client, self.producer = broker, client, producer
        self.log = broker.partition("prices", 0).log

    async def in_broker(self, work):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(), self.broker.loop))

    async def update(self, keys, value="new"):
        for key in keys:
            await self.producer.put("prices", value, key=key)
        await self.producer.flush()
        await self.in_broker(self.log.roll)
        await self.in_broker(lambda: self.broker.storage.compact("prices", 0))

    async def commit(self, keys):
        async with self.client.transaction("writer") as transaction:
            for key in keys:
                await transaction.put("prices", "committed", key=key)

    def read(self, **options):
        return Consumer(self.client, "prices", until="end", **options)


@pytest.fixture
def open_prices(tmp_path, monkeypatch):
    @asynccontextmanager
    async def open_prices(policy="compact"):
        async with Client(f"127.0.0.1:{broker.port}") as client, Producer(client) as producer:
            await client.create_topic("prices", 1, cleanup_policy=policy)
            yield Prices(broker, client, producer)

    # With such small pages, the consumer cannot fetch all keys ahead of the application.
    monkeypatch.setattr("cursus.server.commands.consume.DEFAULT_FETCH_BYTES", 250)
    machine = replace(this_machine(), compact=compact_copies)  # a child process starts slowly
    with RunningBroker(tmp_path, machine, log_min_cleanable_dirty_ratio=0.01) as broker:
        yield open_prices


@pytest.fixture(params=["own connection", "shared connection"])
def connection(request, monkeypatch):
    if request.param == "shared connection":
        monkeypatch.setattr(fetcher, "_MAX_CONNECTIONS", 0)


@pytest.mark.usefixtures("connection")
@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("updated", [KEYS, KEYS[8:9], KEYS[-1:]], ids=["all", "middle", "last"])
def test_a_key_that_is_written_again_during_the_read_is_not_lost(open_prices, group, updated):
    async def main():
        async with open_prices() as prices:
            await prices.update(KEYS, "old")
            async with prices.read(group=group) as consumer:
                await prices.update(updated)
                values = {record.key: record.value async for record in consumer}
            assert values == dict.fromkeys(KEYS, b"old") | dict.fromkeys(updated, b"new")
            if group:
                assert await prices.client.committed(group, "prices", 0) == 12 + len(updated)

    run(main())


def test_a_gap_between_a_marker_and_the_end_is_noticed(open_prices):
    async def main():
        async with open_prices() as prices:
            await prices.commit(KEYS[:-1])
            await prices.update(KEYS[-1:], "old")
            async with prices.read() as consumer:
                await prices.update(KEYS[-1:])
                assert [record.key async for record in consumer] == KEYS

    run(main())


def test_a_key_that_retention_removes_after_its_update_is_not_lost(open_prices):
    async def main():
        async with open_prices("delete,compact") as prices:
            await prices.update(KEYS, "old")
            async with prices.read() as consumer:
                for key in KEYS:
                    await prices.producer.send("prices", "new", key=key)
                await prices.client.alter_topic("prices", retention_bytes=1)
                await prices.in_broker(lambda: prices.broker.storage.retain("prices", 0))
                assert (await prices.client.offsets("prices"))[0].earliest == 12
                values = {record.key: record.value async for record in consumer}
            assert values == dict.fromkeys(KEYS, b"new")

    run(main())


def test_a_read_without_a_gap_stops_at_its_first_end(open_prices):
    async def main():
        async with open_prices() as prices:
            await prices.update(KEYS, "old")
            async with prices.read() as consumer:
                await prices.update([b"later"])
                assert [record.key async for record in consumer] == KEYS

    run(main())


async def read_slowly(consumer, write):
    """Return the keys, while ``write`` adds more records than the application takes."""
    keys = set()
    for _ in range(200):
        if not (records := await consumer.get_many()):
            return keys
        keys.update(record.key for record in records)
        await write()
    pytest.fail("the read does not end")


@pytest.mark.slow
@pytest.mark.usefixtures("connection")
def test_a_slow_read_ends_although_every_update_is_compacted(open_prices):
    async def main():
        async with open_prices() as prices:
            await prices.update(KEYS)
            async with prices.read() as consumer:
                assert await read_slowly(consumer, lambda: prices.update(KEYS)) == set(KEYS)

    run(main())


def test_a_later_pass_is_fetched_before_the_application_can_delay_it(open_prices):
    async def main():
        async with open_prices() as prices:
            await prices.update(KEYS, "old")
            async with prices.read() as consumer:
                await prices.update(KEYS)
                while (await consumer.get()).value == b"old":
                    pass
                assert consumer._core.partitions.states[0].at_end

    run(main())


@pytest.mark.slow
def test_a_read_that_cannot_catch_up_fails(open_prices, monkeypatch):
    monkeypatch.setattr(read_end, "_READ_AHEAD_BYTES", 0)

    async def main():
        async with open_prices() as prices:
            await prices.update(KEYS)
            async with prices.read() as consumer:
                with pytest.raises(Conflict, match="cannot read every key of prices partition 0"):
                    await read_slowly(consumer, lambda: prices.update(KEYS))

    run(main())


@pytest.mark.slow
def test_markers_do_not_keep_a_slow_read_going(open_prices, monkeypatch):
    monkeypatch.setattr(read_end, "_READ_AHEAD_BYTES", 0)

    async def main():
        async with open_prices() as prices:
            await prices.commit(KEYS)
            async with prices.read() as consumer:
                assert await read_slowly(consumer, lambda: prices.commit(KEYS[:5])) == set(KEYS)

    run(main())
