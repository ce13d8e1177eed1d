"""A connection that fails names its cause, the host and the port, in one line."""

import asyncio
import pickle
import socket
import ssl
import struct
import subprocess
from pathlib import Path

import pytest
from server.running import RunningBroker, free_port
from support.certificates import certificate

import cursus.client as core
from client.help import run
from cursus.client import AuthenticationFailed, Client, CommitFenced, ConnectionFailed, CursusError
from cursus.wire.tls import client_context


async def start_tls_server(files: tuple[Path, Path]) -> asyncio.Server:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    return await asyncio.start_server(lambda _r, w: w.close(), "127.0.0.1", 0, ssl=context)


async def expect_failure(client: Client, code: str) -> ConnectionFailed:
    with pytest.raises(ConnectionFailed) as error:
        await client.topics(timeout=0.6)
    await client.close()
    assert error.value.code == code, error.value
    assert str(error.value).startswith(str(client.address))
    assert "\n" not in str(error.value)
    assert error.value.__cause__ is not None
    return error.value


def test_names_and_ports() -> None:
    async def main() -> None:
        await expect_failure(Client("no-such-host.invalid:9000"), "unknown_host")
        await expect_failure(Client(f"127.0.0.1:{free_port()}"), "connection_refused")

        async def page(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readline()
            writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
            writer.close()

        web = await asyncio.start_server(page, "127.0.0.1", 0)
        found = await expect_failure(
            Client(f"127.0.0.1:{web.sockets[0].getsockname()[1]}"), "not_a_broker"
        )
        assert "HTTP" in found.message
        web.close()

    run(main())


@pytest.mark.slow
def test_a_plain_private_authority_is_accepted(tmp_path):
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for words in (
        f"req -x509 {key} -keyout ca.key -out ca.pem -subj /CN=private",
        f"req {key} -keyout key -out request -subj /CN=b -addext subjectAltName=IP:127.0.0.1",
        "x509 -req -in request -copy_extensions copy -CA ca.pem -CAkey ca.key -out pem",
    ):
        subprocess.run(["openssl", *words.split()], cwd=tmp_path, check=True, capture_output=True)

    async def main():
        async with Client(address, tls=client_context(str(tmp_path / "ca.pem"))) as client:
            assert await client.topics()
        await expect_failure(Client(address, tls=True), "unknown_authority")

    files = {"tls_cert_path": str(tmp_path / "pem"), "tls_key_path": str(tmp_path / "key")}
    with RunningBroker(tmp_path / "logs", use_tls="true", **files) as broker:
        address = f"127.0.0.1:{broker.port}"
        run(main())
    assert client_context().check_hostname
    own = ssl.create_default_context()
    assert Client(address, tls=own).address.tls.verify_flags & ssl.VERIFY_X509_STRICT


@pytest.mark.slow
def test_certificates(tmp_path: Path) -> None:
    good = certificate(tmp_path, "localhost")
    other = certificate(tmp_path, "other.example")
    (tmp_path / "old").mkdir()
    old = certificate(tmp_path / "old", "localhost", days=-1)

    async def main() -> None:
        for files, trusted, code in (
            (good, None, "unknown_authority"),
            (other, other, "wrong_host_name"),
            (old, old, "certificate_expired"),
        ):
            server = await start_tls_server(files)
            port = server.sockets[0].getsockname()[1]
            context = ssl.create_default_context(cafile=trusted[0] if trusted else None)
            await expect_failure(Client(f"localhost:{port}", tls=context), code)
            await expect_failure(Client(f"localhost:{port}"), "tls_required")
            server.close()

    run(main())


def test_tls_on_a_plain_port_and_a_wrong_token(tmp_path: Path) -> None:
    async def main() -> None:
        address = f"127.0.0.1:{broker.port}"
        await expect_failure(Client(address, tls=True), "tls_not_expected")
        client = Client(address, principal="me", token="s3cret")
        with pytest.raises(AuthenticationFailed) as error:
            await client.topics()
        assert "s3cret" not in repr(error.value) + str(error.value) + repr(client.address)
        await client.close()

    with RunningBroker(tmp_path / "logs") as broker:
        run(main())


@pytest.mark.parametrize("reset", [False, True])
def test_a_broker_that_ends_during_the_tls_handshake_is_tried_again(reset: bool) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        if reset:
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.close()

    async def main() -> None:
        async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
            client = Client(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", tls=True)
            with pytest.raises(ConnectionFailed) as error:
                await client.connect(asyncio.get_running_loop().time() + 60)
        assert (error.value.code, error.value.passing) == ("connection_lost", True)

    run(main())


def test_errors_survive_pickling() -> None:
    kinds = [getattr(core, name) for name in core.__all__]
    errors = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, CursusError)]
    assert len(errors) >= 15
    for kind in errors:
        error = kind("text", code="a_code", fields={"a": "b"}, host="h:1")
        error.__cause__ = OSError(5, "cause")
        if isinstance(error, CommitFenced):
            error.offsets = {0: 7}
        found = pickle.loads(pickle.dumps(error))
        assert type(found) is kind
        assert (str(found), vars(found)) == (str(error), vars(error))
        assert repr(found.__cause__) == repr(error.__cause__)
