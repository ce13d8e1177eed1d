"""A request that expires on a shared connection fails alone."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from client.help import Proxy, run
from cursus.client import Client, ConnectionFailed, EventStore, OutcomeUnknown, Producer
from cursus.client.network.requests import encode_command
from cursus.wire.frame import Command

SHORT = 0.02


@asynccontextmanager
async def open_stalled_store(served):
    """Yield a store whose connection carries nothing until ``proxy.stalled`` is cleared."""
    async with (
        Proxy(served.port) as proxy,
        Client(proxy.address, tls=served.tls) as client,
    ):
        await client.create_topic("accounts", 1, event_sourcing=True)
        store = EventStore(client, "accounts")
        await store.append("old", "opened", version=1)
        proxy.stalled = True
        yield proxy, store


async def start_task(work):
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0)
    return task


async def connection_of(client):
    return await client.shared.get_connection(asyncio.get_running_loop().time() + 60)


def test_only_the_expired_calls_fail_and_appends_keep_their_order(served):
    async def main():
        async with open_stalled_store(served) as (proxy, store):
            appends = []
            for version, call in enumerate((store.read, store.version, store.client.topic), 1):
                appends.append(await start_task(store.append("a", str(version), version=version)))
                with pytest.raises(ConnectionFailed) as caught:
                    await call("old", timeout=SHORT)
                assert caught.value.code == "no_answer"
            with pytest.raises(OutcomeUnknown):
                await store.append("b", "late", version=1, timeout=SHORT)
            read = await start_task(store.read("a"))
            proxy.stalled = False
            assert [done.offset for done in await asyncio.gather(*appends)] == [1, 2, 3]
            assert [event.value for event in (await read).events] == [b"1", b"2", b"3"]
            assert proxy.connections == 1

    run(main())


@pytest.mark.parametrize("others_wait", [False, True])
def test_short_calls_leave_a_dead_connection(served, others_wait):
    async def main():
        async with open_stalled_store(served) as (proxy, store):
            proxy.stalled = False
            dead = await connection_of(store.client)
            dead._transport.pause_reading()
            other = await start_task(store.version("old")) if others_wait else None
            with pytest.raises(ConnectionFailed):
                await store.read("old", timeout=SHORT)
            assert await store.version("old") == 1
            if other is not None:
                dead._transport.resume_reading()
                assert await other == 1
            await dead.closed
            assert proxy.connections == 2

    run(main())


def test_an_expired_request_that_is_unsent_is_never_sent(served):
    async def main():
        async with open_stalled_store(served) as (proxy, store):
            link = await connection_of(store.client)
            first = await start_task(store.append("a", "1", version=1))
            link.pause_writing()
            with pytest.raises(ConnectionFailed):
                await store.append("b", "never", version=1, timeout=SHORT)
            link.resume_writing()
            proxy.stalled = False
            assert (await first).offset == 1
            assert await store.version("b") == 0

    run(main())


def test_an_expired_request_that_is_partly_sent_has_an_unknown_outcome(served):
    async def main():
        async with open_stalled_store(served) as (proxy, store):
            link = await connection_of(store.client)
            first = await start_task(store.append("a", "1", version=1))
            write = link._wire.request
            link._wire.request = lambda *request: (link.pause_writing(), write(*request))[1]
            with pytest.raises(OutcomeUnknown):
                await store.append("b", "begun", version=1, timeout=SHORT)
            link._wire.request = write
            link.resume_writing()
            proxy.stalled = False
            await first
            assert await store.version("b") == 1

    run(main())


@pytest.mark.parametrize(
    ("command", "fields"),
    [
        (Command.CONSUME, {"topic": "accounts", "partition": 0, "offset": 0, "member": "m"}),
        (Command.INIT_PRODUCER_ID, {"transactional_id": "x"}),
    ],
)
def test_an_expired_fetch_or_step_of_a_transaction_closes_its_connection(served, command, fields):
    async def main():
        async with open_stalled_store(served) as (_, store):
            link = await connection_of(store.client)
            other = link.send(Command.HELP, encode_command(Command.HELP, {}))
            deadline = asyncio.get_running_loop().time() + SHORT
            with pytest.raises((ConnectionFailed, OutcomeUnknown)):
                await link.ask(command, encode_command(command, fields), deadline)
            assert not link.is_usable
            assert isinstance(other.exception(), ConnectionFailed)

    run(main())


@pytest.mark.slow
def test_an_expired_batch_does_not_fail_the_batch_of_another_partition(served):
    async def main():
        async with Proxy(served.port) as proxy, Client(proxy.address, tls=served.tls) as client:
            await client.create_topic("t", 2)
            async with Producer(client, idempotent=False, timeout=1) as producer:
                await producer.send("t", "first", partition=0)
                proxy.stalled = True
                early = await start_task(producer.send("t", "early", partition=0))
                await asyncio.sleep(0.8)
                late = await start_task(producer.send("t", "late", partition=1))
                with pytest.raises(OutcomeUnknown):
                    await early
                proxy.stalled = False
                assert (await late).offset == 0

    run(main())
