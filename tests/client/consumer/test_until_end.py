"""``until="end"``: the log as it was at the start, also where its last entries are not shown."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import asdict
from server.running import RunningBroker

from client.help import run
from cursus.client import Client, Consumer, Producer
from cursus.formats.metadata import journal as tj
from cursus.wire.frame import Command

NOW = 1_790_000_000 * 10**9


def commit_one_record(broker: RunningBroker, topic: str) -> None:
    """A transaction with one record: its marker is the last entry of the log."""
    staged = tj.Message(
        transactional_id="tx",
        transaction_state="open",
        producer_id="txn-tx",
        sequence=1,
        payload="3",
    )
    state = tj.Transaction(
        id="tx",
        producer="txn-tx",
        revision=3,
        state="committing",
        created_at=NOW,
        updated_at=NOW,
        messages=[tj.StagedRecord(topic, 0, staged)],
    )
    transactions = broker.storage.transactions

    async def commit() -> None:
        await transactions.journal.until_durable(transactions.add(asdict(state)))
        await transactions.finish("tx")

    asyncio.run_coroutine_threadsafe(commit(), broker.loop).result(60)


@pytest.mark.parametrize("committed_only", [True, False])
@pytest.mark.parametrize("group", [None, "g"])
def test_reading_ends_behind_a_marker_beside_a_producer(
    tmp_path: Path, committed_only: bool, group: str | None
) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            for n in range(3):
                await producer.send("t", str(n))
            await asyncio.to_thread(commit_one_record, broker, "t")
            assert (await client.offsets("t"))[0].latest == 5
            consumer = Consumer(
                client, "t", group=group, until="end", committed_only=committed_only
            )
            async with consumer:
                for n in range(50):
                    await producer.send("t", f"later {n}")
                assert [int(record.value) async for record in consumer] == [0, 1, 2, 3]
            last = (await client.offsets("t"))[0].latest
            async with Consumer(client, "t", start=3, committed_only=committed_only) as consumer:
                found = [await consumer.get(60) for _ in range(last - 4)]
                assert [record.offset for record in found] == [3, *range(5, last)]

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


def test_an_open_transaction_is_no_error(tmp_path: Path) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            async with client.transaction("pay") as transaction:
                await transaction.send("t", "open")
                await producer.send("t", "plain")
                async with Consumer(client, "t", until="end") as consumer:
                    assert [record.value async for record in consumer] == [b"plain"]

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


def test_a_member_without_a_partition_warns_once(tmp_path: Path, caplog) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client:
            await client.create_topic("t", 1)
            # The broker gives the partition to the member with the first name.
            await client.ask(Command.JOIN_GROUP, {"topic": "t", "group": "g", "member": "!"})
            async with Consumer(client, "t", group="g", until="end") as consumer:
                for _ in range(2):
                    with pytest.raises(TimeoutError):
                        await consumer.get(0.01)

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())
    assert [it.getMessage() for it in caplog.records if it.name == "cursus.client"] == [
        "other members of group g hold partition 0 of t; waiting until one becomes free"
    ]
