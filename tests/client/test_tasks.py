"""Tasks of the client: none ends in silence, none is left, and none asks too often."""

import ast
import asyncio
import logging
import time
from pathlib import Path

import pytest
from server.running import RunningBroker, free_port

import cursus.client as core
from client.help import Proxy, run
from cursus.client import (
    AuthenticationFailed,
    Client,
    ConnectionFailed,
    Consumer,
    CursusError,
    Producer,
)
from cursus.client.network import requests


def test_a_task_that_somebody_ends_is_an_error_of_the_next_call(tmp_path: Path) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client:
            await client.create_topic("t", 1)
            for which in ("fetch", "heartbeats", "joins", "commits", "partitions"):
                async with Consumer(client, "t", group="g") as consumer:
                    assert consumer._core.group_assignment is not None
                    task = {
                        "fetch": consumer._core.partitions.fetch_tasks[0],
                        "heartbeats": consumer._core.group_assignment.membership._tasks[0],
                        "joins": consumer._core.group_assignment.membership._tasks[1],
                        "commits": consumer._core._tasks[0],
                        "partitions": consumer._core._tasks[1],
                    }[which]
                    assert task is not None
                    task.cancel()
                    with pytest.raises(CursusError):
                        await consumer.get(1)
            producer = Producer(client)
            delivery = await producer.put("t", "x")
            for sender in producer._partition_senders.values():
                assert sender._task is not None
                sender._task.cancel()
            with pytest.raises(CursusError):
                await delivery
            assert (await producer.send("t", "y")).offset is not None, "the next one goes"
            await producer.close()

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


def test_no_cancellation_is_swallowed() -> None:
    """Only the client without asyncio turns one into an error: it has no task to cancel."""
    found = []
    for path in Path(core.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.ExceptHandler) and node.type is not None:
                names = {
                    item.attr for item in ast.walk(node.type) if isinstance(item, ast.Attribute)
                }
                if "CancelledError" in names:
                    found.append(isinstance(node.body[-1], ast.Raise))
    assert found
    assert all(found)


def test_a_client_that_could_not_connect_can_be_entered_again(tmp_path: Path) -> None:
    async def main() -> None:
        port = free_port()
        client = Client(f"127.0.0.1:{port}", timeout=0.1)
        for _ in range(2):
            with pytest.raises(ConnectionFailed):
                await client.__aenter__()
        with RunningBroker(tmp_path / "logs", broker_port=port):
            client.timeout = 30
            async with client:
                assert await client.topics()

    run(main())


def test_starting_and_stopping_at_any_moment_leaves_nothing(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """``run`` fails for a task that is left, and for an exception that nobody has taken."""

    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as direct:
            await direct.create_topic("t", 2)
        for number in range(1000 if request.config.getoption("--full-size") else 40):
            client = Client(f"127.0.0.1:{broker.port}")
            consumer = Consumer(client, "t", group="g" if number % 2 else None)
            starting = asyncio.ensure_future(consumer.start())
            await asyncio.sleep(number % 40 / 4000)
            starting.cancel()
            await asyncio.wait([starting])
            await client.close()

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.slow
def test_a_blocked_event_loop_is_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client:
            await client.create_topic("t", 1)
            async with Consumer(client, "t", group="g", heartbeat=0.05):
                # Only a block between two heartbeats shows. Under load, one may be in flight.
                for _ in range(5):
                    await asyncio.sleep(0.01)
                    time.sleep(2.5)
                    await asyncio.sleep(0.1)
                    if caplog.text:
                        break

    with RunningBroker(tmp_path / "logs") as broker, caplog.at_level(logging.WARNING):
        run(main())
    assert "the process was suspended or the event loop was blocked" in caplog.text


def test_a_wrong_token_is_tried_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with Proxy(broker.port) as proxy:
            client = Client(proxy.address, principal="me", token="wrong")
            with pytest.raises(AuthenticationFailed):
                await client.topics()
            await client.close()
            assert proxy.connections == 1

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.slow
def test_the_first_record_after_an_idle_time_is_there_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The broker closes idle connections; the client has let go of them before."""
    monkeypatch.setattr(requests, "_IDLE_SECONDS", 0.2)

    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client, Producer(client, acks="1") as p:
            await client.create_topic("t", 1)
            for n in range(3):
                assert (await p.send("t", "x")).offset == n
                await asyncio.sleep(0.3)

    with RunningBroker(tmp_path / "logs") as broker, caplog.at_level(logging.INFO):
        run(main())
    assert not [record for record in caplog.records if record.name == "cursus.client"]
