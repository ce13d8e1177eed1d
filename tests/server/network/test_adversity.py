"""Requests that are too large, malformed, or interrupted at a bad moment."""

import asyncio
import gzip
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from fastcrc.crc32 import iscsi as crc32c
from support.batches import batch
from support.transports import Transport

from cursus.broker.machine import this_machine
from cursus.storage.disk.durable import Durable, Operation
from cursus.wire.batch import decode_batch
from cursus.wire.command import BATCH_START, CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.connection import ClientConnection, ServerConnection, Violation
from cursus.wire.frame import MAX_PAYLOAD_BYTES, Command
from server.running import RefusedError, RunningBroker, wait_for


@pytest.fixture
def broker(
    tmp_path: Path, transport: Transport, caplog: pytest.LogCaptureFixture
) -> Iterator[RunningBroker]:
    """A broker with the topic ``orders``. It must not log an error."""
    with RunningBroker(tmp_path / "logs", transport=transport) as running:
        with running.client() as client:
            client.ask("CREATE", topic="orders", partitions=1)
        wait_for(lambda: not len(running.serving.clients))
        yield running
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


def test_a_malformed_batch_without_a_login_is_refused_and_frees_its_memory(
    tmp_path: Path, transport: Transport
) -> None:
    with (
        RunningBroker(
            tmp_path / "logs", transport=transport, enable_sasl="true", sasl_users="a:t:admin"
        ) as broker,
        broker.client() as client,
    ):
        client.send(Command.PUBLISH, BATCH_START + b"\xff" * 10_000)
        with pytest.raises((RefusedError, EOFError)) as raised:
            client.reply()
        assert broker.serving.clients.admission.bytes == 0
        assert raised.match("authentication_required")


def test_a_reset_does_not_cancel_a_received_batch_with_acks_0(broker: RunningBroker) -> None:
    clients, decode = broker.serving.clients, threading.Event()
    asyncio.run_coroutine_threadsafe(
        clients.services.run_in_thread(lambda: decode.wait(60)), broker.loop
    )
    with broker.client() as client:
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.send(Command.PUBLISH, batch(b"x", bytes(100_000), acks="0"))
        wait_for(lambda: clients.admission.bytes and not clients.admission.requests)
    wait_for(lambda: not len(clients))
    decode.set()
    wait_for(lambda: not clients.admission.bytes)
    assert clients.counters.accepted_records == 2


@pytest.mark.slow
def test_a_client_can_close_its_side_before_it_reads_a_large_answer(broker: RunningBroker) -> None:
    with broker.client() as client:
        client.ask("PUBLISH", topic="orders", producerId="p", message="x" * (12 << 20))
        client.begin("CONSUME", topic="orders", partition=0, offset=0, member="m")
        socket.socket.shutdown(client.socket, socket.SHUT_WR)  # SSLSocket would stop decrypting
        assert len(decode_batch(client.reply()).records) == 1
        with pytest.raises(EOFError):
            client.reply()
    with broker.client() as client:
        client.ask("LIST")


@pytest.mark.slow
def test_an_answer_above_the_frame_limit_becomes_an_error(broker: RunningBroker) -> None:
    with broker.client() as client:
        refusal = client.refusal("HELP", message="x" * (MAX_PAYLOAD_BYTES - 30))
        assert refusal.code == "command_failed"
        client.ask("LIST")


def check_timeouts_after(broker: RunningBroker, seconds: float) -> None:
    """Check the time limits of all connections as if some seconds had passed."""

    async def check() -> None:
        for connection in list(broker.serving.clients._connections):
            connection.check_timeouts(broker.loop.time() + seconds)

    asyncio.run_coroutine_threadsafe(check(), broker.loop).result()


@pytest.mark.parametrize(("seconds", "connections"), [(1, 2), (61, 1)])
def test_a_frame_has_its_own_time_after_an_idle_period(
    seconds: int,
    connections: int,
    tmp_path: Path,
    transport: Transport,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cursus.server.network.connections.TIMEOUT_CHECK_SECONDS", 3600)
    with RunningBroker(tmp_path / "logs", transport=transport) as broker, broker.client() as client:
        check_timeouts_after(broker, 100)
        header, _ = client.wire.request(Command.PUBLISH, batch(bytes(10_000)))[1]
        client.socket.sendall(header + b"x")
        wait_for(lambda: broker.serving.clients.admission.arriving_bytes)
        check_timeouts_after(broker, 100 + seconds)
        with broker.client():
            assert len(broker.serving.clients) == connections


def test_a_record_for_a_late_topic_does_not_time_out_after_it_was_added(
    tmp_path: Path, transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cursus.server.commands.publish._TOPIC_POLLS", 600)
    fsync = threading.Event()

    def hold_the_record(operation: Operation) -> None:
        if operation.kind == "fsync" and "/late/" in operation.path and counters.accepted_records:
            fsync.wait(60)

    machine = this_machine(Durable(hold_the_record))
    with (
        RunningBroker(
            tmp_path / "logs", machine, transport=transport, publish_reply_timeout_ms=0
        ) as broker,
        broker.client() as client,
        broker.client() as admin,
    ):
        counters = broker.serving.clients.counters
        client.begin("PUBLISH", topic="late", producerId="p", message="x")
        admin.ask("CREATE", topic="late")
        wait_for(lambda: counters.accepted_records)
        check_timeouts_after(broker, 31)
        fsync.set()
        assert b'"last_offset":0' in client.reply()


def test_compression_does_not_bypass_the_memory_limit(broker: RunningBroker) -> None:
    admission = broker.serving.clients.admission
    admission.max_bytes = 1 << 20
    with broker.client(compression=Compression.GZIP) as client:
        payload = batch(bytes(2 << 20))
        packed = gzip.compress(payload)
        assert len(packed) < 4096
        header = bytearray(client.wire.request(Command.PUBLISH, payload)[1][0])
        header[20:] = struct.pack(">III", len(packed), len(payload), crc32c(packed))
        client.socket.sendall(header + packed)
        with pytest.raises((EOFError, ConnectionResetError)):
            client.reply()
    assert admission.rejected == 1


def test_a_large_negotiation_is_refused_before_its_payload_arrives() -> None:
    header = bytearray(ClientConnection().open()[:32])
    header[20:28] = struct.pack(">II", MAX_PAYLOAD_BYTES, MAX_PAYLOAD_BYTES)
    server = ServerConnection()
    server.get_buffer()[:32] = header
    server.buffer_updated(32)
    assert isinstance(server.next_event(), Violation)


def test_a_long_invalid_name_does_not_fill_the_log(
    broker: RunningBroker, caplog: pytest.LogCaptureFixture
) -> None:
    with broker.client() as client:
        client.send(Command.AUTH, struct.pack(">4sHHHI", b"CRQ2", 2, 0, 1, 9000) + bytes(9000))
        with pytest.raises(EOFError):
            client.reply()
    assert "field name" in caplog.text
    assert len(caplog.text) < 1000


def test_a_value_cannot_hide_any_number_of_arguments(broker: RunningBroker) -> None:
    words = "a=b " * 70_000
    with broker.client() as client:
        client.ask("PUBLISH", topic="orders", producerId="p", message=words)
        with pytest.raises(EOFError):
            client.ask("METADATA", topic="orders", unused=words)


def test_answers_to_a_reset_connection_do_not_fill_the_log(
    broker: RunningBroker, caplog: pytest.LogCaptureFixture
) -> None:
    barrier = threading.Barrier(2, timeout=60)
    with broker.client() as client:
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        broker.loop.call_soon_threadsafe(lambda: (barrier.wait(), barrier.wait()))
        barrier.wait()  # the broker pauses until the connection is reset
        client.socket.sendall(b"".join(client.wire.request(Command.HELP, CommandPayload())[1]) * 50)
    barrier.wait()
    wait_for(lambda: not len(broker.serving.clients))
    assert not [record.message for record in caplog.records if record.name == "asyncio"]
