"""How streams begin and end, and what readers leave behind (docs/spec/wire-v2.md, section 9)."""

import asyncio
import socket
import struct
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.transports import Transport

from cursus.server.commands.consume import reserve_memory
from cursus.wire.batch import decode_batch
from server.running import Client, RunningBroker, wait_for

READ_FIELDS = {"topic": "orders", "partition": 0, "group": "g"}


@pytest.fixture
def broker(
    tmp_path: Path, transport: Transport, caplog: pytest.LogCaptureFixture
) -> Iterator[RunningBroker]:
    """A broker with one record. After the test, it must hold nothing for any client."""
    with RunningBroker(tmp_path / "logs", transport=transport, max_stream_connections=2) as running:
        with running.client() as client:
            client.ask("CREATE", topic="orders", partitions=1)
            client.ask("PUBLISH", topic="orders", producerId="p", message="first")
        yield running
        services, clients = running.serving.services, running.serving.clients
        wait_for(lambda: not len(clients) and not services.streams, 20)
        wait_for(lambda: not clients.admission.bytes and not services.response_budget.bytes, 20)
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


def open_stream(broker: RunningBroker, **fields: object) -> Client:
    """A stream that has received the first record."""
    client = broker.client()
    client.begin("STREAM", **READ_FIELDS | fields)
    assert [record.payload for record in decode_batch(client.pushed()).records] == [b"first"]
    return client


@pytest.mark.parametrize("command", ["DELETE", "TRUNCATE"])
def test_a_stream_ends_with_its_topic(command: str, broker: RunningBroker) -> None:
    with open_stream(broker) as stream, broker.client() as client:
        client.ask(command, topic="orders", expected_revision=1)
        assert stream.pushed() == b"STREAM_CONTROL type=CLOSE reason=removed offset=1"
        with pytest.raises(EOFError):
            stream.reply()


def test_a_stream_outlasts_a_rebalance_and_commits_nothing(broker: RunningBroker) -> None:
    with open_stream(broker) as stream, broker.client() as client:
        for name in ("a", "b"):
            client.ask("JOIN_GROUP", **READ_FIELDS, member=name)
        client.ask("PUBLISH", topic="orders", producerId="p", message="second")
        assert [record.offset for record in decode_batch(stream.pushed()).records] == [1]
        assert client.ask("FETCH_OFFSET", **READ_FIELDS) == b"OK offset=0"


def test_the_limit_counts_only_new_streams(broker: RunningBroker) -> None:
    with open_stream(broker) as old, open_stream(broker, group="other"), open_stream(broker):
        assert old.pushed() == b"STREAM_CONTROL type=CLOSE reason=replaced offset=1"
        with broker.client() as client:
            refusal = client.refusal("STREAM", **READ_FIELDS | {"group": "third"})
            assert refusal.fields["reason"] == "maximum connections (2) reached"
            client.ask("LIST")


def test_a_stream_ignores_further_bytes_from_its_client(broker: RunningBroker) -> None:
    with open_stream(broker) as stream, broker.client() as client:
        stream.socket.sendall(bytes(100_000))
        client.ask("PUBLISH", topic="orders", producerId="p", message="second")
        assert [record.offset for record in decode_batch(stream.pushed()).records] == [1]


def test_a_large_request_for_a_stream_returns_its_memory(broker: RunningBroker) -> None:
    open_stream(broker, unused="x" * 100_000).close()


@pytest.mark.slow
@pytest.mark.parametrize("reset", [False, True])
def test_a_client_that_leaves_at_once_frees_its_stream(reset: bool, broker: RunningBroker) -> None:
    for number in range(100):
        with broker.client() as client:
            client.socket.setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", reset, 0)
            )
            client.begin("STREAM", **READ_FIELDS | {"group": number})


@pytest.mark.parametrize("cancelled_first", [False, True])
def test_a_cancelled_reader_returns_the_memory_that_it_waited_for(
    cancelled_first: bool, broker: RunningBroker
) -> None:
    services = broker.serving.services
    budget = services.response_budget

    async def cancel() -> None:
        budget.force_reserve(budget.max_bytes)
        reader = asyncio.ensure_future(reserve_memory(services, 1 << 20))
        await asyncio.sleep(0)
        if cancelled_first:
            reader.cancel()
        budget.release(budget.max_bytes)
        reader.cancel()
        await asyncio.wait([reader])

    asyncio.run_coroutine_threadsafe(cancel(), broker.loop).result()
    assert budget.bytes == 0


def test_hundreds_of_cancelled_readers_do_not_block_the_next_one(broker: RunningBroker) -> None:
    services = broker.serving.services
    budget = services.response_budget

    async def cancel() -> None:
        budget.force_reserve(budget.max_bytes)
        readers = [asyncio.ensure_future(reserve_memory(services, 1 << 20)) for _ in range(900)]
        await asyncio.sleep(0)
        for reader in readers[:-1]:
            reader.cancel()
        budget.release(budget.max_bytes)
        budget.release(await readers[-1])

    asyncio.run_coroutine_threadsafe(cancel(), broker.loop).result(60)


def test_a_connection_forgets_its_oldest_read_position(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cursus.server.commands.consume.MAX_CURSORS", 2)
    with broker.client() as client:
        answers = [client.ask("CONSUME", **READ_FIELDS, offset=0, member=name) for name in "abacab"]
    assert [len(decode_batch(answer).records) for answer in answers] == [1, 1, 0, 1, 0, 1]


def test_the_broker_keeps_no_long_names(broker: RunningBroker) -> None:
    with broker.client() as client:
        longest = client.values("JOIN_GROUP", **READ_FIELDS, member="m" * 1019)["member"]
        client.ask("JOIN_GROUP", **READ_FIELDS, member=longest)
        client.ask("CONSUME", **READ_FIELDS, offset=0, member=longest)
        assert (
            client.refusal("JOIN_GROUP", **READ_FIELDS, member="m" * 1020).code
            == "join_group_failed"
        )
        for field in ("member", "group"):
            fields = READ_FIELDS | {"offset": 0, "member": "m", field: "x" * 1025}
            assert client.refusal("CONSUME", **fields).code == "command_failed"


@pytest.mark.parametrize("command", ["DELETE", "TRUNCATE"])
def test_a_read_position_ends_with_its_topic(command: str, broker: RunningBroker) -> None:
    with broker.client() as client:
        client.ask("CONSUME", **READ_FIELDS, offset=0, member="m")
        client.ask(command, topic="orders", expected_revision=1)
        client.ask("CREATE", topic="orders", partitions=1)
        client.ask("PUBLISH", topic="orders", producerId="p", message="new")
        answer = client.ask("CONSUME", **READ_FIELDS, offset=0, member="m")
    assert [record.payload for record in decode_batch(answer).records] == [b"new"]


@pytest.mark.parametrize("field", ["partition", "group"])
def test_a_busy_topic_starves_no_reader_of_a_pattern(field: str, broker: RunningBroker) -> None:
    with broker.client() as client:
        for topic in ("t1", "t2"):
            client.ask("CREATE", topic=topic, partitions=2)
            for partition in (0, 0, 1, 1):
                client.ask(
                    "PUBLISH", topic=topic, partition=partition, producerId="p", message=topic
                )
        poll = READ_FIELDS | {"topic": "t?", "offset": 0, "member": "m", "batch": 1}
        answers = [client.ask("CONSUME", **poll | {field: reader}) for reader in (0, 1, 0, 1)]
    topics = [decode_batch(answer).records[0].payload for answer in answers]
    assert set(topics[::2]) == set(topics[1::2]) == {b"t1", b"t2"}


def test_the_topics_of_a_pattern_share_one_byte_budget(broker: RunningBroker) -> None:
    with broker.client() as client:
        for topic in ("t1", "t2"):
            client.ask("CREATE", topic=topic, partitions=1)
            client.ask("PUBLISH", topic=topic, producerId="p", message="x" * 700_000)
        poll = READ_FIELDS | {"topic": "t?", "offset": 0, "member": "m"}
        counts = [len(decode_batch(client.ask("CONSUME", **poll)).records) for _ in range(3)]
    assert counts == [1, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("large", ["request", "record"])
def test_an_idle_stream_keeps_no_large_payload(large: str, broker: RunningBroker) -> None:
    sizes = {"request": 1, "record": 1, large: 8 << 20}
    with broker.client() as client, broker.client() as stream:
        client.ask("PUBLISH", topic="orders", producerId="p", message="x" * sizes["record"])
        client.ask("CREATE", topic="other", partitions=1)
        client.ask("PUBLISH", topic="other", producerId="p", message="x" * 50_000)
        tracemalloc.start()
        try:
            stream.begin("STREAM", **READ_FIELDS, offset=1, unused="x" * sizes["request"])
            stream.pushed()

            def is_freed() -> bool:
                # Give the threads new work, because each thread keeps its last result.
                client.ask(
                    "CONSUME", topic="other", partition=0, offset=0, member="m", generation=1
                )
                return tracemalloc.get_traced_memory()[0] < 4 << 20

            wait_for(is_freed, 20)
        finally:
            tracemalloc.stop()
