"""Transactions: results, fencing, lost answers, and consume-process-produce."""

# A transaction raises its error in any of its calls, or at the end of its block.
# ruff: noqa: PT012

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from server.running import Controls, RunningBroker
from support.eager_tasks import also_with_eager_tasks

from client.help import BrokerProcess, Faults, run
from cursus.client import (
    Client,
    ClientClosed,
    Consumer,
    Fenced,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Producer,
    TransactionAborted,
    sync,
)
from cursus.storage.errors import StoreError
from cursus.wire.frame import Command


@asynccontextmanager
async def clients(broker: BrokerProcess) -> AsyncIterator[tuple[Client, Faults, Client]]:
    """A client with faults, these faults, and a client without. `in` has the records 0 to 5."""
    faults = Faults()
    async with (
        Client(broker.address, tls=broker.tls, dial=faults.dial) as client,
        Client(broker.address, tls=broker.tls) as other,
    ):
        for topic in ("in", "out"):
            await other.create_topic(topic, 1)
        async with Producer(other) as producer:
            for number in range(6):
                await producer.put("in", str(number))
        yield client, faults, other
    assert not faults.planned


async def read_visible_values(client: Client, committed_only: bool = True) -> list[bytes]:
    async with Consumer(client, "out", until="end", committed_only=committed_only) as records:
        return [record.value async for record in records]


def test_commit_and_abort(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, _, other):
            async with client.transaction("t") as transaction:
                await transaction.put("out", "a", key="k")
                await transaction.send("out", bytearray(b"a"), key="k")
                status = await other.transaction_status("t")
                assert (status.state, status.messages) == ("open", 2)
                assert await read_visible_values(other) == []
            with pytest.raises(ClientClosed):
                await transaction.put("out", "late")
            with pytest.raises(ZeroDivisionError):
                async with client.transaction("t") as transaction:
                    await transaction.put("out", "b")
                    raise ZeroDivisionError
            assert (await other.transaction_status("t")).state == "aborted"
            async with client.transaction("t") as transaction:
                await transaction.put("out", "c")
                await transaction.abort()
            assert (
                await read_visible_values(other)
                == await read_visible_values(other, False)
                == [b"a", b"a"]
            )

    run(main())


@pytest.mark.parametrize("waits", [False, True])
def test_a_refused_record_prevents_the_commit(served: BrokerProcess, waits: bool) -> None:
    async def main() -> None:
        async with clients(served) as (client, _, other):
            with pytest.raises(NotFound):
                async with client.transaction("t") as transaction:
                    await transaction.put("out", "half")
                    with suppress(NotFound):
                        await (transaction.send if waits else transaction.put)("missing", "x")
            assert (await other.transaction_status("t")).state == "aborted"

    run(main())


@also_with_eager_tasks
def test_a_cancelled_call_prevents_the_commit(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, _, other):
            with pytest.raises(TransactionAborted):
                async with client.transaction("t") as transaction:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(0):
                            await transaction.send("out", "maybe")
            assert await read_visible_values(other) == []

    run(main())


def test_a_new_transaction_fences_the_old_one(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, _, other):
            with pytest.raises(Fenced):
                async with client.transaction("t") as old:
                    await old.send("out", "old")
                    async with other.transaction("t") as new:
                        await new.put("out", "new")
            assert await read_visible_values(other) == [b"new"]

    run(main())


@pytest.mark.slow
def test_every_lost_request_and_answer_is_made_up_for(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, faults, other):
            wanted = []
            for command in (
                Command.INIT_PRODUCER_ID,
                Command.BEGIN_TXN,
                Command.TXN_PUBLISH,
                Command.END_TXN,
            ):
                for lose in (faults.lose_request, faults.lose_response):
                    lose(command)
                    async with client.transaction("t") as transaction:
                        for _ in range(3):
                            wanted.append(b"%d" % len(wanted))
                            await transaction.put("out", wanted[-1])
            assert await read_visible_values(other) == wanted

    run(main())


def test_a_fenced_transaction_is_not_sent_again(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, faults, other):
            faults.lose_response(Command.TXN_PUBLISH, lambda: other.fence("t"))
            with pytest.raises(Fenced):
                async with client.transaction("t") as transaction:
                    await transaction.put("out", "fenced before the abort")
            with pytest.raises(TransactionAborted):
                async with client.transaction("t") as transaction:
                    faults.lose_response(Command.TXN_PUBLISH)
                    faults.lose_request(Command.INIT_PRODUCER_ID, lambda: other.fence("t"))
                    await transaction.put("out", "fenced after the abort")
            assert await read_visible_values(other) == []

    run(main())


def test_a_commit_whose_result_is_gone_is_unknown(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, faults, other):
            faults.lose_response(Command.END_TXN, lambda: other.fence("t"))
            with pytest.raises(OutcomeUnknown):
                async with client.transaction("t") as transaction:
                    await transaction.put("out", "there")
            assert await read_visible_values(other) == [b"there"]

    run(main())


async def copy(client: Client, source: Consumer, count: int) -> None:
    async with client.transaction("copy", consumer=source) as transaction:
        for _ in range(count):
            await transaction.put("out", (await source.get(30)).value)


def test_each_record_is_processed_once(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, faults, other):
            async with Consumer(client, "in", group="g", commit=None) as source:
                await copy(client, source, 1)
                with pytest.raises(ZeroDivisionError):
                    async with client.transaction("copy", consumer=source):
                        await source.get(30)
                        raise ZeroDivisionError
                faults.lose_response(Command.SEND_OFFSETS_TO_TXN)
                await copy(client, source, 1)
                faults.lose_response(Command.END_TXN, lambda: other.fence("copy"))
                with pytest.raises(OutcomeUnknown):
                    await copy(client, source, 2)
                with pytest.raises(TransactionAborted):
                    await copy(client, source, 2)  # the same two records again
                await copy(client, source, 2)
            assert await read_visible_values(other) == [b"%d" % number for number in range(6)]
            assert await other.committed("g", "in", 0) == 6

    run(main())


def test_records_of_a_revoked_partition_are_not_committed(served: BrokerProcess) -> None:
    async def main() -> None:
        async with clients(served) as (client, _, other):
            await client.alter_topic("in", 2)
            async with Producer(client) as producer:
                await producer.send("in", "6", partition=1)
            changed = asyncio.Event()
            options = {"group": "g", "commit": None, "heartbeat": 0.02}
            source = Consumer(client, "in", on_rebalance=lambda *_: changed.set(), **options)
            async with source:
                with pytest.raises(TransactionAborted):
                    async with client.transaction("copy", consumer=source) as transaction:
                        for _ in range(7):
                            await transaction.put("out", (await source.get(30)).value)
                        changed.clear()
                        second = Consumer(other, "in", **options)
                        await second.start()
                        await changed.wait()
                assert await read_visible_values(other) == []

    run(main())


def test_a_consumer_that_commits_by_itself_is_refused() -> None:
    client = Client("127.0.0.1:1")
    for consumer in (Consumer(client, "in", group="g"), Consumer(client, "in", commit=None)):
        with pytest.raises(ValueError, match="commit=None"):
            client.transaction("t", consumer=consumer)


def test_without_asyncio(served: BrokerProcess) -> None:
    with sync.Client(served.address, tls=served.tls) as client:
        client.create_topic("in", 2)
        client.create_topic("out", 1)
        with client.transaction("fill") as transaction:
            for number in range(6):
                transaction.put("in", str(number), partition=number % 2)
        failures = {b"2", b"5"}
        with sync.Consumer(client, "in", group="g", commit=None, until="end") as source:
            for record in source:
                with suppress(KeyError), client.transaction("copy", consumer=source) as transaction:
                    transaction.put("out", record.value)
                    if record.value in failures:
                        failures.remove(record.value)
                        raise KeyError
        with sync.Consumer(client, "out", until="end") as out:
            assert sorted(int(record.value) for record in out) == list(range(6))


def test_only_read_uncommitted_sees_a_commit_in_progress(tmp_path: Path) -> None:
    """Records reach the log after the decision, and are committed when the journal says so."""

    async def main(port: int) -> None:
        async with Client(f"127.0.0.1:{port}") as client:
            await client.create_topic("out", 2)
            transaction = client.transaction("t")
            await transaction.begin()
            await transaction.send("out", "written", partition=0)
            await transaction.send("out", "stuck", partition=1)
            controls.broken = "out/partition_1_segment"
            with pytest.raises(OutcomeUnknown):
                await transaction.commit(timeout=0.3)
            async with Consumer(client, "out", partitions=[0], committed_only=False) as records:
                assert (await records.get(30)).value == b"written"
            async with Consumer(client, "out", partitions=[0], until="end") as records:
                assert [record async for record in records] == []

    controls = Controls()
    with suppress(StoreError), RunningBroker(tmp_path / "logs", controls.machine) as broker:
        run(main(broker.port))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda transaction: transaction.put("out", 5), TypeError),
        (lambda transaction: transaction.put("out", "+5\n"), InvalidRequest),
        (lambda transaction: transaction.send("out", ""), InvalidRequest),
        (lambda transaction: transaction.send("out", "+5", key="bob smith"), InvalidRequest),
        (lambda transaction: transaction.send("out", b"\xff"), InvalidRequest),
        (lambda transaction: transaction.send_offsets("in", "a b", "m", 1, {0: 1}), InvalidRequest),
    ],
)
def test_a_caught_error_prevents_the_commit(served, call, error):
    async def main():
        async with clients(served) as (client, _, other):
            transaction = client.transaction("t")
            await transaction.begin()
            await transaction.send("out", "-5")
            with pytest.raises(error):
                await call(transaction)
            with pytest.raises(InvalidRequest):
                await transaction.commit()
            assert (await other.transaction_status("t")).state == "aborted"
            assert await read_visible_values(other) == []

    run(main())


@pytest.mark.slow
def test_the_limits_of_a_transaction_are_invalid_requests(served):
    async def main():
        async with clients(served) as (client, _, _):
            with pytest.raises(InvalidRequest, match="more than 1024 bytes"):
                await client.transaction("x" * 1025).begin()
            with pytest.raises(InvalidRequest, match="can have at most"):
                async with client.transaction("t") as transaction:
                    await transaction.put("out", "x" * (33 << 20))

    run(main())
