"""``cursus.testing.Broker``. tests/system/test_broker_fixture.py tests the pytest fixture."""

import asyncio
import os
import re
import signal
import socket
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support.transports import tls_in

from cursus import testing
from cursus.client import Client, Consumer, Producer, sync
from cursus.testing import Broker, BrokerFailure
from server.process_help import fetch, is_open
from server.running import wait_for


def ports_of(broker: Broker) -> list[int]:
    urls = (f"//{broker.address}", broker.ready_url, broker.metrics_url)
    assert {urlsplit(url).hostname for url in urls} == {"127.0.0.1"}
    return [urlsplit(url).port for url in urls]


def process_of(broker: Broker) -> int:
    return int(re.findall(r"Cursus \S+, process (\d+)", broker.log)[-1])


@pytest.mark.slow
def test_records_and_addresses_outlast_a_kill_and_a_stop(tmp_path: Path) -> None:
    async def use(broker: Broker) -> list[bytes]:
        async with Client(broker.address) as client, Producer(client) as producer:
            await client.create_topic("bills", partitions=1)
            await producer.send("bills", "before")
            broker.kill()
            assert not any(map(is_open, ports))
            assert "[INFO] stopped" not in broker.log
            await asyncio.to_thread(broker.restart)
            await producer.send("bills", "between")
            broker.stop()  # although the blocked loop keeps its connections
            assert broker.log.endswith("[INFO] stopped\n")
            broker.stop()
            broker.kill()
            broker.restart()
            async with Consumer(client, "bills", until="end") as bills:
                return [bill.value async for bill in bills]

    with Broker(tmp_path / "new" / "logs") as broker:
        ports = ports_of(broker)
        assert asyncio.run(use(broker)) == [b"before", b"between"]
        assert ports_of(broker) == ports
        assert fetch(ports[1], urlsplit(broker.ready_url).path).status == 200
        assert b"cursus_" in fetch(ports[2], urlsplit(broker.metrics_url).path).body
    with pytest.raises(ProcessLookupError):
        os.kill(process_of(broker), 0)
    assert (tmp_path / "new/logs/bills").is_dir()
    assert broker.log.count("ready after") == 3
    broker.close()
    with pytest.raises(BrokerFailure, match="closed"):
        broker.restart()


@pytest.mark.slow
def test_the_ports_of_a_crashed_broker_stay_taken_and_its_stop_fails(tmp_path: Path) -> None:
    with Broker(tmp_path, enable_exporter=False) as broker:
        assert [is_open(port) for port in ports_of(broker)] == [True, True, False]
        os.kill(process_of(broker), signal.SIGKILL)
        with pytest.raises(
            BrokerFailure, match="not shut down in order: it was killed by signal 9"
        ):
            broker.stop()
        for port in ports_of(broker):
            with socket.socket() as other, pytest.raises(OSError, match="in use"):
                other.bind(("127.0.0.1", port))


@pytest.mark.slow
def test_only_the_given_settings_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = tmp_path / "real"
    (tmp_path / "real.yaml").write_text(f"log_dir: {real}\nmax_topics: 1\n")
    (tmp_path / "json.py").write_text("raise SystemExit('the current folder was searched')")
    variables = {"LOG_DIR": real, "CONFIG_PATH": tmp_path / "real.yaml", "MAX_TOPICS": 1}
    for name, value in (variables | {"BROKER_PORT": 70000, "WEB_CONCURRENCY": "auto"}).items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.chdir(tmp_path)
    tls = tls_in(tmp_path)
    users = [{"principal": "shop", "token": "a:b,c", "permissions": ["*"]}]
    socket.setdefaulttimeout(30)
    try:
        broker = Broker("logs", enable_sasl=True, sasl_users=users, log_retention_hours="30d")
    finally:
        socket.setdefaulttimeout(None)
    with broker:
        assert broker.log_dir == tmp_path / "logs"
        wait_for(lambda: "Settings given" in broker.log)
        assert re.search("Settings given: .*enable_sasl, sasl_users, log_retention", broker.log)
        assert "comes from" not in broker.log
        with pytest.raises(BrokerFailure, match="max_topics: -1 is not allowed"):
            broker.restart(max_topics=-1)
        assert is_open(ports_of(broker)[0])
        paths = {key: Path(tls.settings[key]) for key in ("tls_cert_path", "tls_key_path")}
        broker.restart(use_tls=True, max_partitions_per_topic=4, **paths)
        with sync.Client(broker.address, tls=tls.context, principal="shop", token="a:b,c") as it:
            it.create_topic("one", partitions=2)
            it.create_topic("two", partitions=2)
            with pytest.raises(Exception, match="limit"):
                it.create_topic("three", partitions=5)
        with (
            sync.Client(broker.address, tls=tls.context) as it,
            pytest.raises(Exception, match="authentication required"),
        ):
            it.topics()
    assert not real.exists()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"max_topic": 1}, "max_topic is not a setting; did you mean max_topics?"),
        ({"max_topics": "many"}, "max_topics: 'many' is not a number"),
        ({"max_topics": None}, "max_topics: the value is missing"),
        ({"max_topics": {1}}, "max_topics: give text, a path, a number"),
        ({"log_segment_bytes": 10}, "log_segment_bytes: 10 is not allowed"),
        ({"enable_sasl": True}, "enable_sasl needs at least one user"),
        *(
            ({key: 1}, f"{key} cannot be set")
            for key in ("log_dir", "host", "broker_port", "health_check_port", "exporter_port")
        ),
    ],
)
def test_a_bad_setting_starts_nothing(tmp_path: Path, settings: dict, message: str) -> None:
    with pytest.raises(BrokerFailure, match=re.escape(message)):
        Broker(tmp_path / "logs", **settings)
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
def test_a_missing_certificate_is_named(tmp_path: Path) -> None:
    missing = tmp_path / "missing.pem"
    with pytest.raises(BrokerFailure, match=r"does not start on .*missing\.pem"):
        Broker(tmp_path / "logs", use_tls=True, tls_cert_path=missing, tls_key_path=missing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "message"),
    [
        ("echo no memory >&2; exit 3", "it ended with code 3\nno memory"),
        ("exec sleep 600", "it is not ready after 1 seconds"),
    ],
)
def test_a_process_that_never_serves_is_an_error_and_leaves_no_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, message: str
) -> None:
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{program}\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    if "sleep" in program:
        monkeypatch.setattr(testing, "_TIMEOUT_SECONDS", 1.0)
    before = set(os.listdir("/dev/fd"))
    with pytest.raises(BrokerFailure, match=message) as _kept_alive:
        Broker(tmp_path / "logs")
    assert set(os.listdir("/dev/fd")) <= before


def test_an_empty_path_is_not_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(BrokerFailure, match="log_dir must be the path of a directory"):
        Broker("")
    assert list(tmp_path.iterdir()) == []
