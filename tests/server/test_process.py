"""The process: what ends it, what its signals do, and TLS."""

import asyncio
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from cursus.formats.record import Record
from cursus.server.network.tls import Certificate
from cursus.server.process import FatalError, Process
from cursus.settings.load import load
from cursus.settings.table import ConfigError
from cursus.storage.disk.locks import StorageLockedError, lock_log_directory
from server.process_help import get, is_open, run_process
from server.running import free_port


async def nothing(_: Process) -> None:
    """Look at nothing."""


def test_a_busy_port_ends_the_process_before_it_creates_a_file(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for name in ("broker_port", "health_check_port", "exporter_port"):
            with pytest.raises(FatalError, match=str(port)):
                run_process(tmp_path / "logs", nothing, **{name: port})
            assert not [*tmp_path.iterdir()]
        run_process(tmp_path / "logs", nothing, exporter_port=port, enable_exporter=False)
        (file := tmp_path / "a.yaml").write_text(f"broker_port: {port}")
        with pytest.raises(FatalError, match="change broker_port in the file"):
            run_process(tmp_path / "logs", nothing, str(file), broker_port=port)
        with lock_log_directory(str(tmp_path / "logs")), pytest.raises(FatalError, match="is held"):
            run_process(tmp_path / "logs", nothing, broker_port=port)


def test_a_health_port_that_is_taken_after_its_check_ends_the_startup(tmp_path, monkeypatch):
    monkeypatch.setattr("cursus.server.network.listener.check_port", lambda *_: None)
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(FatalError, match="pass another --health-port"),
    ):
        run_process(tmp_path, nothing, health_check_port=taken.getsockname()[1])
    assert os.listdir(tmp_path) == [".cursus.lock"]


def test_a_wrong_port_or_directory_ends_the_process(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="write a port from 1 to 65535"):
        run_process(tmp_path / "logs", nothing, health_check_port=99_999)
    (tmp_path / "file").touch()
    with pytest.raises(FatalError, match="is not a directory"):
        run_process(tmp_path / "file", nothing)


def test_a_second_broker_ends_without_opening_a_port(tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    log_dir.mkdir()
    lock = lock_log_directory(str(log_dir))
    health = free_port()
    try:
        with pytest.raises(FatalError, match="lock broker storage") as raised:
            run_process(log_dir, nothing, health_check_port=health)
        assert isinstance(raised.value.__cause__, StorageLockedError)
    finally:
        lock.close()
    assert not is_open(health)


def test_readiness_names_a_partition_that_cannot_be_written(tmp_path: Path) -> None:
    async def check_broker(process: Process) -> None:
        services = process.readiness.services
        assert services is not None
        await services.storage.lifecycle.create_topic("orders", {"partitions": 1})
        log = services.storage.topics.partition("orders", 0).log
        log._queue._fail(OSError(5, "Input/output error"))
        answer = await get(process.config.health_check_port, "/ready")
        assert answer.status == 503
        assert "orders_0 is not writable" in answer.json["checks"]["storage"]
        assert (await get(process.config.health_check_port, "/live")).status == 200

    run_process(tmp_path / "logs", check_broker)


@pytest.mark.slow
def test_static_groups_are_there_from_the_start(tmp_path: Path) -> None:
    file = tmp_path / "broker.yaml"
    file.write_text("static_consumer_groups: [{name: billing, topics: [orders]}]\n")

    async def create(process: Process) -> None:
        assert process.readiness.services is not None
        await process.readiness.services.storage.lifecycle.create_topic("orders", {})

    async def check_broker(process: Process) -> None:
        assert process.readiness.services is not None
        group = process.readiness.services.storage.groups.get("billing")
        assert group is not None
        assert (group.topic, group.partition_count) == ("orders", 4)

    run_process(tmp_path / "logs", create, file=str(file))
    run_process(tmp_path / "logs", check_broker, file=str(file))


def test_the_log_announces_the_check_before_its_result(tmp_path, monkeypatch, caplog):
    async def wait_for_startup(startup, _other):
        await asyncio.wait([startup])

    # A short check can end before the event loop learns that it has begun.
    monkeypatch.setattr("cursus.server.process._wait_for_first", wait_for_startup)
    with caplog.at_level("INFO"):
        run_process(tmp_path, nothing)
    words = [text.split()[0] for text in caplog.messages if text.startswith("check")]
    assert words == ["checking", "checked"]


@pytest.mark.slow
def test_a_long_judgement_says_how_far_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def write(process: Process) -> None:
        assert process.readiness.services is not None
        storage = process.readiness.services.storage
        for topic in ("orders", "prices"):
            await storage.lifecycle.create_topic(topic, {"partitions": 1})
            await storage.publish(topic, 0, [Record(payload=b"x")] * 3).durable()

    run_process(tmp_path / "logs", write)
    monkeypatch.setattr("cursus.server.process.PROGRESS_SECONDS", 0.0)
    with caplog.at_level("INFO"):
        run_process(tmp_path / "logs", nothing)
    told = [text for text in caplog.messages if text.startswith("checking for")]
    assert told[:2] == [
        "checking for 0 s: 1 topic and 3 records read, 50 % of the bytes",
        "checking for 0 s: 2 topics and 6 records read, 100 % of the bytes",
    ]


# -- TLS -------------------------------------------------------------------------------------


def make_certificate(folder: Path, name: str) -> tuple[Path, Path]:
    """A certificate for ``name``, and its key."""
    certificate, key = folder / "cert.pem", folder / "key.pem"
    words = f"openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN={name}"
    files = ["-keyout", str(key), "-out", str(certificate)]
    subprocess.run([*words.split(), *files], check=True, capture_output=True)
    return certificate, key


async def served_certificate(port: int) -> bytes:
    """What a client of the broker sees, in DER."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    found = writer.get_extra_info("ssl_object").getpeercert(True)
    writer.close()
    assert isinstance(found, bytes)
    return found


@pytest.mark.slow
def test_a_renewed_certificate_is_served_after_a_hangup(tmp_path: Path) -> None:
    certificate, key = make_certificate(tmp_path, "first")

    async def check_broker(process: Process) -> None:
        port = process.config.broker_port
        first = await served_certificate(port)
        make_certificate(tmp_path, "second")
        assert await served_certificate(port) == first
        os.kill(os.getpid(), signal.SIGHUP)
        await asyncio.sleep(0.05)
        second = await served_certificate(port)
        assert second != first
        key.write_text("no key")
        os.kill(os.getpid(), signal.SIGHUP)
        await asyncio.sleep(0.05)
        assert await served_certificate(port) == second, "a bad pair changes nothing"

    files = {"use_tls": "true", "tls_cert_path": certificate, "tls_key_path": key}
    run_process(tmp_path / "logs", check_broker, **files)


def encrypt(key: Path, phrase: str) -> None:
    words = ["openssl", "pkey", "-aes256", "-passout", f"pass:{phrase}"]
    done = subprocess.run(words, input=key.read_bytes(), check=True, capture_output=True)
    key.write_bytes(done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda key: encrypt(key, "secret"), "is encrypted"),
        (lambda key: (key.unlink(), os.mkfifo(key)), "is not a regular file"),
    ],
)
def test_a_reload_never_waits_for_input(tmp_path, caplog, spoil, said) -> None:
    certificate, key = make_certificate(tmp_path, "x")
    files = {"use_tls": "true", "tls_cert_path": str(certificate), "tls_key_path": str(key)}
    config = load(files).config
    served = Certificate(config)
    old = served.context
    spoil(key)
    served.reload(config)
    assert served.context is old
    assert f"{key} {said}" in caplog.text


@pytest.mark.slow
def test_a_tls_client_leaves_without_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = make_certificate(tmp_path, "first")

    async def check_broker(process: Process) -> None:
        for _ in range(2):
            await served_certificate(process.config.broker_port)

    run_process(
        tmp_path / "logs", check_broker, use_tls="true", tls_cert_path=certificate, tls_key_path=key
    )
    assert not [record.message for record in caplog.records if record.name == "asyncio"]


@pytest.mark.slow
def test_a_bad_certificate_ends_the_process_before_anything_opens(tmp_path: Path) -> None:
    certificate, key = make_certificate(tmp_path, "x")
    key.write_text("no key")
    files = {"use_tls": "true", "tls_cert_path": str(certificate), "tls_key_path": str(key)}
    with pytest.raises(ConfigError, match=r"cert\.pem and .*key\.pem"):
        Certificate(load(files).config)


# -- as a command ----------------------------------------------------------------------------


@contextmanager
def command(tmp_path: Path, *words: str):
    """The installed command with an open standard input, and a function that reads its log."""
    ports = [f"--{name}={free_port()}" for name in ("port", "health-port", "exporter-port")]
    program = [Path(sys.executable).with_name("cursus"), "serve", "--host", "127.0.0.1", *ports]
    with subprocess.Popen(
        [*program, "--log-dir", tmp_path / "logs", *words],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as child:
        try:
            yield child, lambda text: any(text in line for line in child.stderr)
        finally:
            child.kill()


@pytest.mark.slow
def test_hangups_from_the_imports_to_the_exit_only_reload(tmp_path: Path) -> None:
    with command(tmp_path) as (child, logs):
        while "/_asyncio." not in (maps := Path(f"/proc/{child.pid}/maps").read_text()):
            if "msgspec" in maps:  # asyncio is a part of the interpreter
                break
            time.sleep(0.002)
        child.send_signal(signal.SIGHUP)
        assert logs("the configuration was reloaded")
        child.terminate()
        assert logs("] stopped")
        while child.poll() is None:
            child.send_signal(signal.SIGHUP)
            time.sleep(0.002)
        assert child.returncode == 0


@pytest.mark.slow
def test_the_pass_phrase_of_a_key_is_read_only_at_startup(tmp_path: Path) -> None:
    certificate, key = make_certificate(tmp_path, "x")
    encrypt(key, "secret")
    files = ("--tls", "--tls-cert", str(certificate), "--tls-key", str(key))
    with command(tmp_path, *files) as (child, logs):
        print("secret", file=child.stdin, flush=True)
        assert logs("ready after")
        child.send_signal(signal.SIGHUP)
        assert logs("the certificate was reloaded")
    with command(tmp_path, *files) as (child, logs):
        assert logs("is encrypted, and its pass phrase is missing or wrong")
        assert child.wait() == 1


@pytest.mark.slow
def test_the_command_ends_with_1_for_a_bad_configuration(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "from cursus.cli.main import main; main()", "serve"]
    done = subprocess.run(
        [*command, "--config", str(tmp_path / "none.yaml")],
        check=False,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1
    assert "[FATAL] Failed to load config: configured file" in done.stderr
    assert len(done.stderr.splitlines()) == 1
