"""A client that sends or reads slowly hurts only itself."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.batches import batch
from support.transports import Transport

from cursus.wire.batch import decode_batch
from cursus.wire.compression import Compression
from cursus.wire.frame import Command
from server.running import Client, RunningBroker, wait_for

MIB = 1 << 20
FETCH = {"topic": "orders", "partition": 0, "offset": 0, "member": "m", "generation": 1}


def stall(client: Client, size: int, missing: int) -> bytes:
    """Send a batch without its last bytes, and return them."""
    data = b"".join(client.wire.request(Command.PUBLISH, batch(bytes(size)))[1])
    client.socket.sendall(data[:-missing])
    return data[-missing:]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compression", "size"), [(Compression.NONE, 5000), (Compression.GZIP, MIB)]
)
def test_stalled_requests_delay_nobody_and_can_continue(
    compression: Compression, size: int, tmp_path: Path, transport: Transport
) -> None:
    with RunningBroker(tmp_path, transport=transport) as broker, ExitStack() as stack:
        client = stack.enter_context(broker.client())
        client.ask("CREATE", topic="orders", partitions=1)
        stalled = [stack.enter_context(broker.client(compression=compression)) for _ in range(40)]
        rests = [stall(other, size, 10) for other in stalled]
        admission = broker.serving.clients.admission
        wait_for(lambda: admission.arriving_bytes > 40 * 500)
        client.send(Command.PUBLISH, batch(bytes(100_000)))
        assert b'"last_offset":0' in client.reply()
        stalled[0].socket.sendall(rests[0])
        assert b'"last_offset":1' in stalled[0].reply()
        stack.close()
        wait_for(
            lambda: (admission.arriving_bytes, admission.bytes, admission.requests) == (0, 0, 0)
        )


@pytest.mark.slow
def test_a_stalled_sender_loses_its_memory_only_if_another_needs_it(
    tmp_path: Path, transport: Transport
) -> None:
    with (
        RunningBroker(tmp_path, transport=transport, max_inflight_request_bytes=MIB) as broker,
        broker.client() as first,
        broker.client() as second,
        broker.client() as client,
    ):
        client.ask("CREATE", topic="orders", partitions=1)
        clients = broker.serving.clients
        for other in (first, second):
            stall(other, 400_000, 10)
        wait_for(lambda: clients.admission.arriving_bytes > 800_000)
        client.send(Command.PUBLISH, batch(bytes(100_000)))
        client.reply()
        assert not clients.counters.slow_disconnects["request"]
        client.send(Command.PUBLISH, batch(bytes(400_000)))
        assert b'"last_offset":1' in client.reply()
        assert clients.counters.slow_disconnects["request"] in {1, 2}


@pytest.mark.slow
def test_senders_that_exceed_the_limit_together_all_get_through(
    tmp_path: Path, transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cursus.server.context.admission._PACE_SECONDS", 3600)
    with RunningBroker(
        tmp_path, transport=transport, max_inflight_request_bytes=MIB, publish_reply_timeout_ms=0
    ) as broker:

        def publish(number: int) -> None:
            with broker.client() as client:
                for _ in range(4):
                    client.send(Command.PUBLISH, batch(bytes(40_000 * number)))
                for _ in range(4):
                    client.reply()

        with broker.client() as client:
            client.ask("CREATE", topic="orders", partitions=1)
        with ThreadPoolExecutor(12) as pool:
            list(pool.map(publish, range(1, 13)))
        admission = broker.serving.clients.admission
        assert broker.serving.clients.counters.accepted_records == 48
        assert (admission.arriving_bytes, admission.bytes, admission.waiting) == (0, 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["CONSUME", "STREAM"])
def test_consumers_that_never_read_stay_within_the_limit(
    command: str, tmp_path: Path, transport: Transport
) -> None:
    with (
        RunningBroker(
            tmp_path, transport=transport, max_inflight_response_bytes=40 * MIB
        ) as broker,
        ExitStack() as stack,
    ):
        client = stack.enter_context(broker.client())
        client.ask("CREATE", topic="orders", partitions=2)
        client.send(Command.PUBLISH, batch(bytes(9 * MIB)))
        client.reply()
        client.ask("PUBLISH", topic="orders", partition=1, producerId="p", message="small")
        budget, counters = broker.serving.services.response_budget, broker.serving.clients.counters
        for number in range(6):
            greedy = stack.enter_context(broker.client())
            greedy.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            greedy.begin(command, **FETCH, group=number)
        wait_for(lambda: budget.waiting)
        assert len(decode_batch(client.ask("CONSUME", **FETCH | {"partition": 1})).records) == 1
        assert budget.bytes < 30 * MIB
        (record,) = decode_batch(client.ask("CONSUME", **FETCH)).records
        assert len(record.payload) == 9 * MIB
        wait_for(
            lambda: counters.slow_disconnects["answer"]
        )  # our fetch may have overtaken the last of them
        stack.close()
        wait_for(lambda: not budget.bytes)


def test_a_pattern_reaches_a_large_record_of_any_topic(tmp_path: Path) -> None:
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        for topic, size in (("a", 10), ("b", 2 * MIB), ("c", 3 * MIB)):
            client.ask("CREATE", topic=topic, partitions=1)
            client.ask("PUBLISH", topic=topic, producerId="p", message="x" * size)
        fields = {"topic": "?", "partition": 0, "offset": 0, "member": "m"}
        answers = [decode_batch(client.ask("CONSUME", **fields)) for _ in range(3)]
        sizes = [len(record.payload) for answer in answers for record in answer.records]
        assert sizes == [10, 2 * MIB, 3 * MIB]
