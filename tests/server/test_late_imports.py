"""A ready broker imports nothing more, and can log a traceback without a free descriptor."""

import resource
import signal
from contextlib import contextmanager, suppress

import pytest
from support.broker_process import BrokerProcess
from support.late_imports import build_watched_program, read_late_imports

from cursus.backup.live.update import LiveCopy
from cursus.backup.sources import open_source
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.wire.compression import Compression
from cursus.wire.frame import Command
from server.process_help import fetch
from server.running import RefusedError, wait_for

pytestmark = pytest.mark.slow

#: LIST and the page /live get a bug. For a misspelt attribute, Python looks for a similar name.
SETUP = """
from cursus.server import process
from cursus.server.commands import dispatch
from cursus.server.monitoring import health

def bug(*arguments):
    return os.pathh

object.__setattr__(dispatch.COMMANDS[dispatch.Command.LIST], "handler", bug)
health.live_body = bug
process.Process._log_ready = watch_from(process.Process._log_ready)
"""
UPKEEP = {
    "log_segment_bytes": 2000,
    "log_compaction_check_interval_ms": 50,
    "log_retention_check_interval_ms": 50,
    "log_min_cleanable_dirty_ratio": 0.01,
}


@contextmanager
def watched_broker(folder, *arguments, **settings):
    broker = BrokerProcess(folder / "logs", *arguments, **settings)
    broker.program = build_watched_program(folder / "imports", SETUP)
    with (folder / "log").open("wb") as broker.log, broker:
        wait_for_log(folder, "is ready after")
        yield broker


def wait_for_log(folder, text):
    wait_for(lambda: text in (folder / "log").read_text())


def use_the_client(broker):
    with Client(broker.address, tls=broker.tls) as client:
        client.create_topic("prices", 1, cleanup_policy="compact")
        client.create_topic("orders", 1, retention_bytes=1)
        client.create_topic("carts", 1, event_sourcing=True)
        with Producer(client) as producer:
            for topic in ("prices", "orders") * 6:
                producer.send(topic, "x" * 900, key="tea")
        with client.transaction("till") as transaction:
            transaction.put("prices", "1", key="tea")
        with Consumer(client, "prices", group="shop", until="end") as consumer:
            assert list(consumer)
        carts = EventStore(client, "carts")
        carts.append("ann", "tea", version=1, event_type="Added")
        carts.save_snapshot("ann", "tea for ann", version=1)


def send_every_command(broker):
    """Many of these are refused, and some end their connection."""
    fields = {"topic": "carts", "group": "shop", "member": "m", "generation": 1, "key": "ann"}
    fields |= {"partition": 0, "offset": 0, "transactional_id": "till", "expected_revision": 1}
    ends_topic = {Command.TRUNCATE, Command.DELETE}
    for command in sorted(set(Command) - {Command.STREAM}, key=lambda it: it in ends_topic):
        for given in ({}, fields):
            with broker.client() as client, suppress(RefusedError, EOFError):
                client.ask(command.name, **given)
    for compression in Compression:
        with broker.client(compression=compression) as client:
            client.ask("HELP")


def fetch_every_page(broker):
    assert fetch(broker.health_port, "/ready").status == 200
    assert fetch(broker.health_port, "/ready", "POST").status == 405
    assert fetch(broker.health_port, "/live").status == 500
    assert fetch(broker.metrics_port, "/other").status == 404
    for accepted in ("text/plain", "application/openmetrics-text; version=1.0.0"):
        assert fetch(broker.metrics_port, "/metrics", Accept=accepted).status == 200


def test_a_ready_broker_imports_nothing(tmp_path, transport, monkeypatch):
    config, series = tmp_path / "cursus.yaml", tmp_path / "series"
    config.write_text("log_level: info\n")
    monkeypatch.setenv("CONFIG_PATH", str(config))
    (series / "live").mkdir(parents=True)
    with watched_broker(tmp_path, transport, backup_series_dir=series, **UPKEEP) as broker:
        use_the_client(broker)
        wait_for(lambda: list(broker.log_dir.glob("prices/*.compacted-*")))
        wait_for(lambda: not (broker.log_dir / f"orders/partition_0_segment_{0:020}.log").exists())
        with open_source(str(broker.log_dir)) as cut, cut.take(copied=()).file:
            pass
        LiveCopy(str(broker.log_dir), str(series / "live")).update()
        for text, result in [
            ("log_level: [", "the old configuration stays in use"),
            ("log_levl: info", "did you mean log_level"),
            ("log_level: debug\nlog_format: json", "configuration was reloaded"),
        ]:
            config.write_text(text)
            broker.process.send_signal(signal.SIGHUP)
            wait_for_log(tmp_path, result)
        send_every_command(broker)
        fetch_every_page(broker)
        broker.kill(signal.SIGTERM)
    log = (tmp_path / "log").read_text()
    assert "LIST failed: AttributeError" in log
    assert "Did you mean" in log
    assert read_late_imports(tmp_path / "imports") == []


def test_a_traceback_is_logged_without_a_free_descriptor(tmp_path):
    with watched_broker(tmp_path) as broker, broker.client() as client:
        limits = resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        assert "internal error" in str(client.refusal("LIST"))
        wait_for_log(tmp_path, "in bug")
