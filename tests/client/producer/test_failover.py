"""A producer replaces a silent connection, but does not give up a slow one."""

import asyncio
from contextlib import asynccontextmanager, nullcontext, suppress

import pytest

from client.help import Proxy, run
from cursus.client import Client, Consumer, OutcomeUnknown, Producer, VersionConflict
from cursus.client.batches import Extras
from cursus.client.producer import failover


class Link(Proxy):
    """A proxy that buffers without limit, and whose connections share ``bytes_per_second``."""

    def __init__(self, port):
        super().__init__(port)
        #: One for each direction of each connection. Bytes wait while it is cleared.
        self.gates = []
        self.bytes_per_second = None
        self.opens_new = True
        self.carried = 0
        self._wire = asyncio.Lock()

    def silence(self):
        for gate in self.gates:
            gate.clear()

    async def _pass(self, reader, writer, rule):
        self.gates.append(gate := asyncio.Event())
        if self.opens_new:
            gate.set()
        reader._limit = 1 << 30
        with suppress(OSError):
            while data := await reader.read(4096):
                await gate.wait()
                if self.bytes_per_second:
                    async with self._wire:
                        await asyncio.sleep(len(data) / self.bytes_per_second)
                self.carried += len(data)
                writer.write(data)


@pytest.fixture(autouse=True)
def _little_patience(monkeypatch):
    monkeypatch.setattr(failover, "_MAX_SILENCE_SECONDS", 0.1)


@asynccontextmanager
async def connect(served, event_sourcing=False, **options):
    """Yield a link, a producer that has sent one record through it, and a direct client."""
    async with (
        Client(served.address, tls=served.tls) as direct,
        Link(served.port) as link,
        Client(link.address, tls=served.tls) as client,
        Producer(client, **options) as producer,
    ):
        await direct.create_topic("bills", 3, event_sourcing=event_sourcing)
        await producer.send("bills", "first", partition=2)
        yield link, producer, direct


async def read(client, partition=0, topic="bills"):
    async with Consumer(client, topic, partitions=[partition], until="end") as records:
        return [record.value async for record in records]


async def wait_until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


def hold_copies(link, producer, patience=60):
    """Let the first replacement go silent too, just before it carries the copies."""
    lazy = producer._lazy_connection

    def replace(connection):
        link.silence()
        producer._sender_context.failover._patience = patience
        del lazy.replace
        lazy.replace(connection)
        done.set()

    done, lazy.replace = asyncio.Event(), replace
    return done


@pytest.mark.parametrize("lost", ["requests", "responses", "two connections"])
def test_records_are_stored_once_and_in_order_even_if_the_first_attempt_arrives_late(served, lost):
    async def main():
        values = [b"%d" % number for number in range(12)]
        async with connect(served, batch_records=2) as (link, producer, direct):
            for gate in link.gates[1::2] if lost == "responses" else link.gates:
                gate.clear()
            if lost == "two connections":
                hold_copies(link, producer, patience=0.1)
            sent = [await producer.put("bills", it, partition=int(it) % 2) for it in values]
            assert [(await it).offset for it in sent] == [number // 2 for number in range(12)]
            for gate in link.gates:
                gate.set()
            await wait_until(lambda: len(link._tasks) == 2)  # the silent ones have been closed
            await producer.send("bills", "last", partition=0)
            assert await read(direct, 0) == [*values[::2], b"last"]
            assert await read(direct, 1) == values[1::2]

    run(main())


def test_a_new_topic_is_found_although_the_shared_connection_is_silent(served):
    async def main():
        async with connect(served) as (link, producer, direct):
            await direct.create_topic("other", 1)
            link.silence()
            await producer.send("other", "a")
            assert await read(direct, topic="other") == [b"a"]

    run(main())


@pytest.mark.parametrize("version", [1, 7])
def test_the_first_attempt_still_gets_its_result_after_a_copy(served, version):
    async def main():
        async with connect(served, event_sourcing=True) as (link, producer, _):
            link.silence()
            old_gates, copied = list(link.gates), hold_copies(link, producer)
            extras = Extras(aggregate_version=version)
            delivery = await producer.put("bills", "a", key="k", extras=extras)
            await copied.wait()
            for gate in old_gates if version == 1 else link.gates:
                gate.set()
            with nullcontext() if version == 1 else pytest.raises(VersionConflict):
                await delivery

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["slow link", "not idempotent", "no new connection"])
def test_nothing_is_sent_twice(served, cause):
    async def main():
        value = b"x" * (400_000 if cause == "slow link" else 10)
        async with connect(served, idempotent=cause != "not idempotent") as (
            link,
            producer,
            direct,
        ):
            if cause == "slow link":
                link.bytes_per_second = 800_000
            else:
                link.silence()
            if cause == "no new connection":
                link.opens_new = False
            gates = list(link.gates)
            producer.client.counters.clear()
            delivery = await producer.put("bills", value, partition=0)
            await asyncio.sleep(0.4)
            for gate in gates:
                gate.set()
            await delivery
            assert not producer.client.counters["cursus.producer.retries"]
            assert link.carried < 1.1 * len(value) + 20_000
            assert await read(direct) == [value]

    run(main())


@pytest.mark.slow
def test_the_timeout_still_ends_a_call_whose_copy_is_missing_too(served):
    async def main():
        async with connect(served) as (link, producer, _):
            producer._sender_context.timeout = 0.5
            link.silence()
            hold_copies(link, producer)
            with pytest.raises(OutcomeUnknown):
                await asyncio.wait_for(producer.send("bills", "a"), 20)

    run(main())


def test_a_refusal_proves_nothing_while_a_copy_is_missing(served):
    async def main():
        async with connect(served, event_sourcing=True) as (link, producer, _):
            link.silence()
            old_gates, copied = list(link.gates), hold_copies(link, producer)
            extras = Extras(aggregate_version=7)
            delivery = await producer.put("bills", "a", key="k", extras=extras)
            await copied.wait()
            for gate in old_gates:
                gate.set()
            await wait_until(lambda: len(link._tasks) == 2)  # the first attempt has been refused
            link.cut_all()
            with pytest.raises(OutcomeUnknown):
                await delivery

    run(main())
