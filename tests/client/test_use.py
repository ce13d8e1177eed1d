"""What an application does with the client, against a real broker."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from support.broker_process import BrokerProcess
from support.eager_tasks import also_with_eager_tasks

from client.help import run
from cursus.client import (
    Client,
    ClientClosed,
    Conflict,
    Consumer,
    Extras,
    InvalidRequest,
    NotFound,
    Producer,
    Record,
)


def test_topics_are_created_changed_and_deleted(served: BrokerProcess) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            made = await client.create_topic("bills", 3, retention_hours=24)
            assert (made.partitions, made.retention_hours) == (3, 24)
            changed = await client.alter_topic("bills", 5)
            assert (changed.partitions, changed.retention_hours) == (5, 24)
            assert await client.topic("bills") == changed
            assert "bills" in await client.topics()
            with pytest.raises(Conflict) as conflict:
                await client.truncate_topic("bills", 99)
            assert conflict.value.code == "topic_revision_conflict"
            truncated = await client.truncate_topic("bills", changed.revision)
            assert (changed.revision, truncated.revision) == (2, 3)
            assert (await client.delete_topic("bills")).deleted
            assert not (await client.delete_topic("bills", missing_ok=True)).deleted
            with pytest.raises(NotFound) as missing:
                await client.topic("bills")
            assert missing.value.code == "topic_not_found"

    run(main())


def test_group_name_with_a_space_is_rejected(served: BrokerProcess) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            with pytest.raises(InvalidRequest) as error:
                await client.register_group("my group", "bills")
            assert error.value.code == "invalid_field_value"

    run(main())


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4"])
def test_records_come_back_as_they_were_sent(served: BrokerProcess, compression: str) -> None:
    values = [bytes([n]) * (n % 7) for n in range(256)] + [b"", b"\0", "ü".encode(), b"\xff\r\n"]

    async def main() -> None:
        async with Client(served.address, tls=served.tls, compression=compression) as client:
            await client.create_topic("t", 2)
            async with Producer(client) as producer:
                sent = [await producer.put("t", v, key=v, partition=0) for v in values]
                extras = Extras("Opened", 3, 0, b'{"a":1}')
                receipt = await producer.send("t", "text", partition=1, extras=extras)
                receipts = [await delivery for delivery in sent]
            assert [r.offset for r in receipts] == list(range(len(values)))
            async with Consumer(client, "t", until="end") as consumer:
                by_partition: dict[int, list[Record]] = {0: [], 1: []}
                async for record in consumer:
                    by_partition[record.partition].append(record)
            assert [(r.offset, r.value, r.key) for r in by_partition[0]] == [
                (n, v, v) for n, v in enumerate(values)
            ]
            (text,) = by_partition[1]
            assert (text.value, text.offset) == (b"text", receipt.offset)
            assert (text.event_type, text.schema_version, text.metadata) == (
                "Opened",
                3,
                b'{"a":1}',
            )

    run(main())


@also_with_eager_tasks
def test_records_of_a_key_stay_in_order_in_one_partition(served: BrokerProcess) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 4)
            async with Producer(client, batch_records=7) as producer:
                for n in range(400):
                    await producer.put("t", str(n), key=f"k{n % 5}")
            async with Consumer(client, "t", until="end") as consumer:
                consumed = [record async for record in consumer]
            by_key: dict[bytes, list[int]] = {}
            for record in consumed:
                by_key.setdefault(record.key, []).append(int(record.value))
            assert by_key == {f"k{k}".encode(): list(range(k, 400, 5)) for k in range(5)}
            assert len({(r.key, r.partition) for r in consumed}) == 5

    run(main())


def test_a_group_resumes_at_its_committed_offset(served: BrokerProcess) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client) as producer:
                for n in range(10):
                    await producer.put("t", str(n))
            async with Consumer(client, "t", group="g") as consumer:
                async for record in consumer:  # pragma: no branch
                    if record.offset == 5:
                        break
            assert await client.committed("g", "t", 0) == 5

            async def fail_at_7() -> None:
                async with Consumer(client, "t", group="g") as consumer:
                    async for record in consumer:
                        if record.offset == 7:
                            raise RuntimeError("broken")

            with pytest.raises(RuntimeError, match="broken"):
                await fail_at_7()
            assert await client.committed("g", "t", 0) == 7, "the failed record is not committed"
            async with Consumer(client, "t", group="g", commit=None) as consumer:
                assert (await consumer.get(60)).offset == 7
                await consumer.commit()
                assert (await consumer.get(60)).offset == 8
            assert await client.committed("g", "t", 0) == 8

    run(main())


def test_members_share_the_partitions_and_take_over(served: BrokerProcess) -> None:
    changes: list[tuple[list[int], list[int]]] = []

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 4)
            one = Consumer(
                client,
                "t",
                group="g",
                heartbeat=0.05,
                on_rebalance=lambda lost, won: changes.append((list(lost), list(won))),
            )
            async with one:
                assert sorted(one.status()) == [0, 1, 2, 3]
                async with Consumer(client, "t", group="g", heartbeat=0.05) as two:
                    async with asyncio.timeout(60):
                        while len(changes) != 2:
                            await asyncio.sleep(0.01)
                    assert sorted([*one.status(), *two.status()]) == [0, 1, 2, 3]
                    assert (await client.group("g")).member_count == 2
                async with asyncio.timeout(60):
                    while len(changes) != 3:
                        await asyncio.sleep(0.01)
                with pytest.raises(TimeoutError):  # and no error
                    await one.get(0.05)
            assert (await client.group("g")).member_count == 0
            assert [(len(lost), len(won)) for lost, won in changes] == [(0, 4), (2, 0), (0, 2)]

    run(main())


def test_consumer_without_a_group_registers_no_group(served: BrokerProcess) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client) as producer:
                for n in range(5):
                    await producer.put("t", str(n))
            before = await client.groups()
            async with Consumer(client, "t", start=3, until="end") as consumer:
                assert [record.offset async for record in consumer] == [3, 4]
            async with Consumer(client, "t", start="latest") as consumer:
                with pytest.raises(TimeoutError):
                    await consumer.get(0.05)
            assert await client.groups() == before

    run(main())


def test_a_new_group_that_begins_at_the_end_skips_nothing_later(served: BrokerProcess) -> None:
    """Its first position is committed, so a restart without a record does not begin anew."""

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client) as producer:
                await producer.send("t", "old")
                async with Consumer(client, "t", group="g", start="latest"):
                    pass
                await producer.send("t", "new")
                async with Consumer(client, "t", group="g", start="latest") as consumer:
                    assert (await consumer.get(60)).value == b"new"

    run(main())


async def expect_end_of_iteration(consumer: Consumer) -> None:
    assert [record async for record in consumer] == []


async def expect_client_closed_from_get(consumer: Consumer) -> None:
    with pytest.raises(ClientClosed):
        await consumer.get()


@pytest.mark.parametrize("read", [expect_end_of_iteration, expect_client_closed_from_get])
def test_consumer_close_wakes_a_waiting_reader(
    served: BrokerProcess, read: Callable[[Consumer], Awaitable[None]]
) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            consumer = Consumer(client, "t")
            await consumer.start()
            reader = asyncio.ensure_future(read(consumer))
            await asyncio.sleep(0.05)
            async with asyncio.timeout(15):  # less than a long poll
                await consumer.close()
                await reader

    run(main())


def test_no_batch_exceeds_batch_records(served: BrokerProcess) -> None:
    """Also when records of all sizes come, with keys and without, and the buffer is small."""
    sizes: list[int] = []

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client, batch_records=7, buffer_bytes=5000) as producer:
                producer.on_answer = lambda _t, _p, count, _e: sizes.append(count)
                for n in range(500):
                    key = b"k" if n % 3 else b""
                    await producer.put("t", str(n).ljust(n * 37 % 300), key=key)
            async with Consumer(client, "t", until="end") as consumer:
                consumed = [(int(record.value), record.key) async for record in consumer]
        assert consumed == [(n, b"k" if n % 3 else b"") for n in range(500)]

    run(main())
    assert sum(sizes) == 500
    assert max(sizes) == 7


def test_keys_count_towards_batch_bytes(served: BrokerProcess) -> None:
    """Otherwise a batch of short values with long keys exceeds every limit."""
    sizes: list[int] = []

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client, batch_bytes=200_000) as producer:
                producer.on_answer = lambda _t, _p, count, _e: sizes.append(count)
                for _ in range(20):
                    await producer.put("t", "value", key="k" * 60_000)

    run(main())
    assert sum(sizes) == 20
    assert max(sizes) == 3


def test_a_record_has_its_receipt_although_the_callback_fails(served: BrokerProcess) -> None:
    async def main() -> None:
        def fails(*_answer: object) -> None:
            raise RuntimeError("a bug of the application")

        # The event loop reports the bug. This test is about the record.
        asyncio.get_running_loop().set_exception_handler(lambda _loop, _context: None)
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            producer = Producer(client)
            producer.on_answer = fails
            delivery = await producer.put("t", "value")
            with suppress(RuntimeError):
                await producer.flush()
            async with asyncio.timeout(10):
                assert (await delivery).offset == 0
            with suppress(RuntimeError):
                await producer.close()

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(2000, 100), (2, 8 << 20)])
def test_records_with_acks_0_arrive_although_the_client_leaves_at_once(
    served: BrokerProcess, count: int, size: int
) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client, acks="0", idempotent=False, batch_records=5) as producer:
                for _ in range(count):
                    await producer.put("t", bytes(size))
        async with (
            Client(served.address, tls=served.tls) as client,
            Consumer(client, "t") as consumer,
        ):
            for _ in range(count):
                assert len((await consumer.get(20)).value) == size

    run(main())
