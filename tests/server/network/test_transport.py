"""Clients that are slow, greedy, gone, or speak something else."""

import json
import socket
import struct
import time
from pathlib import Path

import pytest
from support.batches import batch
from support.broker_process import BrokerProcess
from support.transports import Transport

from cursus.wire.batch import decode_batch
from cursus.wire.command import CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.frame import Command, Kind, Status, encode_frame
from server.running import RunningBroker, wait_for


@pytest.mark.slow
def test_clients_that_announce_much_and_send_nothing_stop_nobody(
    tmp_path: Path, transport: Transport
) -> None:
    with RunningBroker(tmp_path / "logs", transport=transport) as broker:
        header = bytearray(encode_frame(Kind.REQUEST, Command.PUBLISH, Status.NONE, 1, b"x")[0])
        header[20:28] = struct.pack(">II", 64 << 20, 64 << 20)
        silent = [broker.client() for _ in range(60)]
        for client in silent:
            client.socket.sendall(header)
        admission = broker.serving.clients.admission
        wait_for(lambda: len(broker.serving.clients) == 60)
        with broker.client() as client:
            client.ask("CREATE", topic="orders")
            client.ask("PUBLISH", topic="orders", producerId="p", message="x" * (16 << 20))
        assert (admission.bytes, admission.arriving_bytes, admission.waiting) == (0, 0, 0)
        for client in silent:
            client.close()
        wait_for(lambda: (admission.bytes, admission.requests) == (0, 0))


@pytest.mark.slow
def test_who_does_not_read_is_dropped_and_others_go_on(
    tmp_path: Path, transport: Transport
) -> None:
    with RunningBroker(
        tmp_path / "logs", transport=transport, client_request_timeout_ms=2000
    ) as broker:
        with broker.client() as client:
            client.ask("CREATE", topic="orders", partitions=1)
            for _ in range(2):
                client.send(Command.PUBLISH, batch(*[bytes(1 << 20)] * 8))
                client.reply()
            greedy = broker.client()
            greedy.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            fields = {"topic": "orders", "partition": "0", "offset": "0", "member": "m"}
            greedy.send(Command.CONSUME, CommandPayload(fields | {"batch": "8192"}))
            counters = broker.serving.clients.counters
            wait_for(lambda: counters.write_failures["timeout"] == 1)
            client.ask("LIST")
        wait_for(lambda: broker.serving.services.response_budget.bytes == 0)


@pytest.mark.slow
def test_a_long_poll_ends_with_its_client(tmp_path: Path, transport: Transport) -> None:
    with RunningBroker(tmp_path / "logs", transport=transport) as broker:
        with broker.client() as client:
            client.ask("CREATE", topic="orders", partitions=1)
        fields = {"topic": "orders", "partition": "0", "offset": "0", "member": "m"}
        waiting = [broker.client() for _ in range(20)]
        for client in waiting:
            client.send(Command.CONSUME, CommandPayload(fields | {"wait_ms": "30000"}))
        partition = broker.partition("orders", 0)
        wait_for(lambda: len(partition.watchers) == 20)
        for client in waiting[:19]:
            client.close()
        wait_for(lambda: len(partition.watchers) == 1)
        with broker.client() as client:
            client.ask("PUBLISH", topic="orders", producerId="p", message="at last")
        (record,) = decode_batch(waiting[19].reply()).records
        assert record.payload == b"at last"


@pytest.mark.slow
def test_a_long_poll_ends_in_time_with_an_empty_batch(tmp_path: Path, transport: Transport) -> None:
    """docs/spec/broker.md, section 8.4: at the deadline of the request there is no error."""
    with (
        RunningBroker(
            tmp_path / "logs", transport=transport, client_request_timeout_ms=500
        ) as broker,
        broker.client() as client,
    ):
        client.ask("CREATE", topic="orders", partitions=1)
        poll = {"topic": "orders", "partition": "0", "offset": "0", "member": "m"}
        client.send(Command.CONSUME, CommandPayload(poll | {"wait_ms": "30000"}))
        assert not decode_batch(client.reply()).records


def test_a_shutdown_answers_who_waits(tmp_path: Path, transport: Transport) -> None:
    with RunningBroker(tmp_path / "logs", transport=transport) as broker:
        client, stream = broker.client(), broker.client()
        client.ask("CREATE", topic="orders", partitions=1)
        fields = {"topic": "orders", "partition": "0"}
        poll = fields | {"offset": "0", "member": "m", "wait_ms": "30000"}
        client.send(Command.CONSUME, CommandPayload(poll))
        stream.send(Command.STREAM, CommandPayload(fields | {"group": "g"}))
        partition = broker.partition("orders", 0)
        wait_for(lambda: len(partition.watchers) == 2)
        started = time.monotonic()
    assert time.monotonic() - started < 20, "it waited for the end of the long poll"
    assert not decode_batch(client.reply()).records
    assert stream.reply() == b"STREAM_CONTROL type=CLOSE reason=stopped offset=0"


@pytest.mark.parametrize(
    ("sent", "named"),
    [
        (b"GET / HTTP/1.1\r\nHost: broker\r\nAccept: */*\r\n\r\n", "an HTTP request"),
        (b"\0\0\0\x26\0\x05adminCREATE topic=bills partitions=4", "cursus-client 0.1.1"),
    ],
    ids=["HTTP", "Wire v1"],
)
def test_other_protocols_are_named_once(
    sent: bytes, named: str, tmp_path: Path, transport: Transport, caplog: pytest.LogCaptureFixture
) -> None:
    with RunningBroker(tmp_path / "logs", transport=transport) as broker:
        for _ in range(3):
            with transport.connect(broker.port) as other:
                other.sendall(sent)
                assert other.recv(100) == b""
    lines = [record.getMessage() for record in caplog.records if "closed the" in record.message]
    assert len(lines) == 1
    assert named in lines[0]


@pytest.mark.slow
@pytest.mark.parametrize("compression", Compression)
def test_large_batches_arrive_in_every_compression(compression: int, served: BrokerProcess) -> None:
    payloads = [b"%d" % number * (number % 90) for number in range(3000)]
    with (
        served.client(compression=Compression(compression)) as client,
    ):
        client.ask("CREATE", topic="orders", partitions=1)
        client.send(Command.PUBLISH, batch(*payloads))
        assert json.loads(client.reply())["last_offset"] == 2999
        found = client.ask("CONSUME", topic="orders", partition=0, offset=0, member="m")
        assert [record.payload for record in decode_batch(found).records] == payloads


def test_no_answer_is_ever_sent_for_acks_0(served: BrokerProcess) -> None:
    with served.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        for partition in (0, 5):  # there is no partition 5, and nobody says so
            client.send(Command.PUBLISH, batch(b"x", acks="0", partition=partition))
        refused = {"topic": "orders", "acks": "0", "producerId": "p", "seqNum": "x"}
        client.send(Command.PUBLISH, CommandPayload(refused | {"message": "y"}))
        assert client.ask("LIST").startswith(b"OK"), "the next answer is that of the next request"


def test_many_publishes_wait_together_and_are_answered_in_order(served: BrokerProcess) -> None:
    with served.client() as client:
        client.ask("CREATE", topic="orders", partitions=4)
        for number in range(200):
            client.send(Command.PUBLISH, batch(b"%d" % number, partition=number % 4))
        offsets = [json.loads(client.reply())["last_offset"] for _ in range(200)]
        assert offsets == [number // 4 for number in range(200)]


def test_further_clients_wait_for_a_place(tmp_path: Path, transport: Transport) -> None:
    with RunningBroker(tmp_path / "logs", transport=transport, max_client_connections=2) as broker:
        first, second = broker.client(), broker.client()
        with pytest.raises(TimeoutError):
            broker.client(timeout=0.3)
        first.close()
        with broker.client() as third:
            third.ask("LIST")
        second.close()


@pytest.mark.slow
def test_records_without_an_answer_are_written_all_the_same(served: BrokerProcess) -> None:
    with served.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        for _ in range(40):
            client.send(Command.PUBLISH, batch(*[b"x"] * 1000, acks="0"))
        client.ask("PUBLISH", topic="orders", partition=0, producerId="p", message="last")
        words = client.values("LIST_OFFSETS", topic="orders")
        assert words["offsets"].endswith("hwm=40001")


def test_what_waits_for_its_turn_is_answered_in_order_before_a_violation(
    served: BrokerProcess,
) -> None:
    """A METADATA may not overtake a PUBLISH that is waiting for the disk."""
    with served.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        metadata = CommandPayload({"topic": "orders"})
        for _ in range(2):
            client.send(Command.PUBLISH, batch(b"x"))
            client.send(Command.METADATA, metadata)
        client.socket.sendall(b"no frame begins like this, and it is longer than a header")
        for offset in range(2):
            assert json.loads(client.reply())["last_offset"] == offset
            assert client.reply().startswith(b"OK topic=orders")
        with pytest.raises((EOFError, ConnectionResetError)):
            client.reply()
