"""What the client says while connections break and brokers die, compared with the truth."""

import asyncio
import itertools
import logging
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from server.running import RunningBroker, free_port

from client.help import BrokerProcess, Proxy, first, run
from cursus.client import (
    Client,
    ConnectionFailed,
    Consumer,
    CursusError,
    NotAccepted,
    OutcomeUnknown,
    Producer,
    RecordsLost,
)

#: Bytes of the answer to the negotiation.
NEGOTIATION = 35


async def read_values(client: Client, topic: str) -> list[bytes]:
    async with Consumer(client, topic, until="end") as consumer:
        return [record.value async for record in consumer]


# -- no answer is a lie ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("way", ["requests", "answers"])
def test_a_publish_that_is_cut_anywhere_is_reported_truly(tmp_path: Path, way: str) -> None:
    """Cut after every byte. Each attempt is one: the producer may not repeat it."""

    async def main() -> None:
        outcomes = set()
        async with Client(f"127.0.0.1:{broker.port}") as direct, Proxy(broker.port) as proxy:
            await direct.create_topic("t", 1)
            for cut in range(20, 300, 3):
                setattr(proxy, way, first(cut))
                value = f"{way} {cut}".encode()
                client = Client(proxy.address, timeout=0.4)
                producer = Producer(client, acks="1")
                producer._partition_counts["t"] = 1  # no other request goes over the proxy
                try:
                    await producer.send("t", value)
                    outcome = "there"
                except OutcomeUnknown:
                    outcome = "unknown"
                except NotAccepted:
                    outcome = "not there"
                await client.close()
                found = value in await read_values(direct, "t")
                assert {"there": found, "not there": not found, "unknown": True}[outcome], cut
                outcomes.add(outcome)
        assert outcomes == {"there", "unknown", "not there"}

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.slow
def test_an_idempotent_producer_repeats_until_the_log_holds_it_once(tmp_path: Path) -> None:
    """The answer is cut at every place, and the next connection is better."""

    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as direct, Proxy(broker.port) as proxy:
            await direct.create_topic("t", 1)
            cuts = itertools.chain.from_iterable((cut, 10**9) for cut in range(36, 190, 11))
            numbers: dict[int, int] = {}

            def rule(passed: int, size: int) -> int | None:
                limit = numbers.setdefault(proxy.connections, next(cuts, 10**9))
                return None if passed + size <= limit else max(limit - passed, 0)

            proxy.answers = rule
            sent = []
            async with Client(proxy.address) as client, Producer(client) as producer:
                for n in range(26):
                    receipt = await producer.send("t", str(n))
                    sent.append(receipt.offset)
                    if n % 2:
                        proxy.cut_all()
            assert sent == list(range(26))
            assert await read_values(direct, "t") == [str(n).encode() for n in range(26)]

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.slow
def test_a_commit_that_is_cut_anywhere_is_repeated(tmp_path: Path) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as direct, Proxy(broker.port) as proxy:
            await direct.create_topic("t", 1)
            async with Producer(direct) as producer:
                for n in range(40):
                    await producer.put("t", str(n))
            async with (
                Client(proxy.address) as client,
                Consumer(client, "t", group="g", commit=None) as consumer,
            ):
                for n in range(40):
                    await consumer.get(60)
                    proxy.answers = first(NEGOTIATION + 2 * n)
                    proxy.cut_all()
                    commit = asyncio.ensure_future(consumer.commit())
                    await asyncio.sleep(0.02)
                    proxy.answers = first(10**9)
                    proxy.cut_all()
                    await commit
                    assert await direct.committed("g", "t", 0) == n + 1

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


# -- nothing waits for ever ------------------------------------------------------------------

Call = Callable[[Client], Awaitable[Any]]


async def _consume(client: Client) -> None:
    async with Consumer(client, "t", until="end") as consumer:
        async for _ in consumer:
            pass


async def _join(client: Client) -> None:
    async with Consumer(client, "t", group="g"):
        pass


async def _publish(client: Client) -> None:
    async with Producer(client) as producer:
        await producer.send("t", "x")


CALLS: dict[str, Call] = {
    "create": lambda client: client.create_topic("t", 1),
    "topics": lambda client: client.topics(),
    "offsets": lambda client: client.offsets("t"),
    "committed": lambda client: client.committed("g", "t", 0),
    "register": lambda client: client.register_group("g", "t"),
    "publish": _publish,
    "consume": _consume,
    "join": _join,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_every_call_ends_when_the_broker_does_not_answer(tmp_path: Path, name: str) -> None:
    """A port that is closed, one that never accepts, and a connection that passes nothing on."""

    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client:
            await client.create_topic("t", 1)
            await client.register_group("g", "t")
        async with Proxy(broker.port) as proxy:
            full = socket.create_server(("127.0.0.1", 0))
            silent = full.getsockname()[1]
            for address in (f"127.0.0.1:{free_port()}", f"127.0.0.1:{silent}", proxy.address):
                proxy.stalled = True
                client = Client(address, timeout=0.4)
                async with asyncio.timeout(20):  # a client waits for 30 s if nobody says less
                    with pytest.raises(CursusError) as error:
                        await CALLS[name](client)
                    await client.close()
                assert error.value.host == address
                assert error.value.code in {"connection_refused", "no_answer", "outcome_unknown"}
            full.close()

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.slow
def test_a_call_succeeds_when_the_broker_returns_in_time(tmp_path: Path) -> None:
    async def main() -> None:
        async with Client(broker.address) as client:
            await client.create_topic("t", 1)
            broker.kill()
            calls = [asyncio.ensure_future(CALLS[name](client)) for name in ("offsets", "publish")]
            await asyncio.sleep(0.1)
            await asyncio.to_thread(broker.start)
            for call in calls:
                await call

    with BrokerProcess(tmp_path / "logs") as broker:
        run(main())


def test_flush_and_leaving_say_how_many_records_were_lost() -> None:
    async def main() -> None:
        client = Client(f"127.0.0.1:{free_port()}", timeout=0.3)
        producer = Producer(client)
        producer._partition_counts["t"] = 2

        async def lose() -> None:
            async with producer:
                for n in range(100):
                    await producer.put("t", str(n))

        with pytest.raises(RecordsLost, match="100 records were lost") as error:
            await lose()
        assert (error.value.refused, error.value.unknown) == (100, 0)
        assert isinstance(error.value.__cause__, ConnectionFailed)
        await client.close()

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "freeze"])
def test_closing_a_consumer_does_not_wait_for_a_dead_broker(tmp_path: Path, how: str) -> None:
    async def main() -> None:
        client = Client(broker.address)
        await client.create_topic("t", 1)
        async with Producer(client) as producer:
            await producer.send("t", "x")
        consumer = Consumer(client, "t", group="g")
        await consumer.start()
        await consumer.get(60)
        getattr(broker, how)()
        async with asyncio.timeout(20):
            assert await consumer.close(timeout=0.5) == {0: 1}, "it says what was not committed"
        await client.close()

    with BrokerProcess(tmp_path / "logs") as broker:
        run(main())


def test_a_commit_in_an_old_generation_joins_again_and_reading_goes_on(tmp_path: Path) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client:
            await client.create_topic("t", 1)
            async with Producer(client) as producer:
                for n in range(3):
                    await producer.put("t", str(n))
            async with Consumer(client, "t", group="g", commit=None) as consumer:
                await consumer.get(60)
                async with Consumer(client, "t", group="g"):
                    pass  # two new generations
                await consumer.commit()
                assert await client.committed("g", "t", 0) == 1
                assert (await consumer.get(60)).offset == 1

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.slow
def test_the_log_gets_few_lines_about_an_outage(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with Client(broker.address) as client:
            await client.create_topic("t", 8)
            async with Consumer(client, "t", group="g"):
                await asyncio.to_thread(broker.kill)
                await asyncio.sleep(1)
                await asyncio.to_thread(broker.start)
                async with asyncio.timeout(60):
                    while not any(r.levelno == logging.INFO for r in caplog.records):
                        await asyncio.sleep(0.05)

    with BrokerProcess(tmp_path / "logs") as broker, caplog.at_level("INFO", "cursus.client"):
        run(main())
    *warnings, back = caplog.records
    assert {r.levelname for r in warnings} == {"WARNING"}, caplog.text
    assert back.levelname == "INFO"
    # On a busy machine the outage can last long enough for a reminder, which is due every 10 s.
    assert len(warnings) <= 1 + (back.created - warnings[0].created) // 10, caplog.text
