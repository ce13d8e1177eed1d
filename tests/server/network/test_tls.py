"""What only a TLS connection can do. The other tests of the server run over both transports."""

import asyncio
import os
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.transports import TCP, tls_in

from cursus.client import Client, ConnectionFailed
from cursus.wire.batch import decode_batch
from server.running import RunningBroker


@pytest.fixture
def broker(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Iterator[RunningBroker]:
    """A broker for one client at a time. After the test, that place must be free."""
    with RunningBroker(
        tmp_path / "logs", transport=tls_in(tmp_path), max_client_connections=1
    ) as found:
        yield found
        with found.client() as client:
            client.ask("LIST")
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


@pytest.mark.parametrize("version", ["TLSv1_2", "TLSv1_3"])
def test_a_large_record_returns_and_both_sides_say_goodbye(
    broker: RunningBroker, version: str
) -> None:
    broker.transport.context.maximum_version = ssl.TLSVersion[version]
    text = "".join(map(str, range(200_000)))
    with broker.client() as client:
        client.ask("CREATE", topic="t", partitions=1)
        client.ask("PUBLISH", topic="t", producerId="p", message=text)
        answer = client.ask("CONSUME", topic="t", partition=0, offset=0, member="m")
        assert decode_batch(answer).records[0].payload == text.encode()
        assert client.socket.unwrap().recv(1) == b""


@pytest.mark.parametrize(("tls", "code"), [(False, "tls_required"), (True, "unknown_authority")])
def test_a_client_with_wrong_settings_learns_the_cause(
    broker: RunningBroker, tls: bool, code: str
) -> None:
    with pytest.raises(ConnectionFailed) as raised:
        asyncio.run(Client(f"127.0.0.1:{broker.port}", tls=tls).__aenter__())
    assert raised.value.code == code


@pytest.mark.parametrize("leaves", [False, True])
def test_an_unfinished_handshake_ends(
    broker: RunningBroker, leaves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("cursus.server.network.listener._HANDSHAKE_SECONDS", 600 if leaves else 0.05)
        with TCP.connect(broker.port) as client:
            if leaves:
                client.shutdown(socket.SHUT_WR)
            assert client.recv(1) == b""


def test_a_damaged_tls_record_ends_the_connection(broker: RunningBroker) -> None:
    with broker.client() as client:
        os.write(client.socket.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
        with pytest.raises(ssl.SSLError, match="BAD_RECORD_MAC"):
            client.reply()
