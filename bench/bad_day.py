"""Measure ``cursus serve`` with very many topics or transactions, and consumers that never read.

Each broker is a real process on 127.0.0.1.
"""

import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric

from bench.harness import Benchmark, Figures, Goal, Scale, seconds
from cursus import layout
from cursus.formats.metadata import manifest as topic_manifest
from cursus.wire.command import CommandPayload
from cursus.wire.connection import ClientConnection
from cursus.wire.error_reply import ErrorReply
from cursus.wire.frame import Command

TOPICS: Final = 10_000
PARTITIONS: Final = 1
CONSUMERS: Final = 50
LOG_BYTES: Final = 96 << 20
JOURNAL_BYTES: Final = 1 << 30


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    of_topics = (Goal("library_over_scrape", at_least=5), Goal("slowest_publish_ms", at_most=50))
    of_readers = (Goal("added_mib", at_most=356), Goal("slowest_small_fetch_ms", at_most=3000))
    of_journal = tuple(Goal(f"{at}_mib", at_most=200) for at in ("running", "restart", "expiry"))
    return [
        Benchmark("bad_day.topics", topics, of_topics),
        Benchmark("bad_day.unread", partial(unread, record_bytes=10_000), of_readers),
        Benchmark("bad_day.unread_large", partial(unread, record_bytes=12 << 20), of_readers),
        Benchmark("bad_day.finished", partial(finished, records=10, size=10_000), of_journal),
        Benchmark("bad_day.finished_large", partial(finished, records=1, size=2 << 20), of_journal),
    ]


class _Client:
    """A connection whose answers are read only on request."""

    def __init__(self, port: int) -> None:
        self._wire = ClientConnection()
        self._socket = socket.create_connection(("127.0.0.1", port), 120)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.sendall(self._wire.open())
        self.receive()

    def send(self, command: str, **fields: object) -> None:
        payload = CommandPayload({name: str(value) for name, value in fields.items()})
        self._socket.sendall(b"".join(self._wire.request(Command[command], payload)[1]))

    def receive(self) -> None:
        while (event := self._wire.next_event()) is None:
            count = self._socket.recv_into(self._wire.get_buffer())
            assert count, "the broker has closed the connection"
            self._wire.buffer_updated(count)
        assert not isinstance(getattr(event, "payload", None), ErrorReply), event

    def ask(self, command: str, **fields: object) -> float:
        """Return the seconds until the answer."""
        begin = time.perf_counter()
        self.send(command, **fields)
        self.receive()
        return time.perf_counter() - begin

    def close(self) -> None:
        self._socket.close()


@dataclass(frozen=True)
class _Broker:
    process: subprocess.Popen[bytes]
    port: int
    metrics_port: int

    def client(self) -> closing[_Client]:
        return closing(_Client(self.port))

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def mib(self, name: str) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition(f"{name}:")[2].split()[0]) / 1024

    def scrape(self) -> bytes:
        with closing(HTTPConnection("127.0.0.1", self.metrics_port, timeout=120)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read()

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait() == 0


@contextmanager
def _reserve_port() -> Iterator[int]:
    """Keep the kernel from giving a free port to a connection. A broker can still listen on it."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@contextmanager
def _served(log_dir: Path, checkout: Path | None, **more: str) -> Iterator[_Broker]:
    reserved = ExitStack()
    port, health, metrics = (reserved.enter_context(_reserve_port()) for _ in range(3))
    words = f"serve --port {port} --health-port {health} --exporter-port {metrics}"
    command = [sys.executable, "-m", "cursus.cli.main", *words.split(), "--log-dir", str(log_dir)]
    settings = {"STORAGE_MIN_FREE_PERCENT": "0", "MAX_TOPICS": "20000", **more}
    with (
        reserved,
        subprocess.Popen(
            command, cwd=checkout, env=os.environ | settings, stderr=subprocess.DEVNULL
        ) as process,
    ):
        try:
            while True:
                assert process.poll() is None, "the broker has ended"
                with suppress(ConnectionRefusedError):
                    _Client(port).close()
                    break
                time.sleep(0.05)
            yield _Broker(process, port, metrics)
        finally:
            process.kill()


# -- many topics ---------------------------------------------------------------------------


def topics(scale: Scale, checkout: Path | None = None) -> Figures:
    """Scrape and stop a broker whose topics each have a group and a record.

    ``checkout`` is another version of the broker, for a comparison.
    """
    names = [f"topic-{number}" for number in range(20 if scale.quick else TOPICS)]
    with scale.place() as log_dir:
        _declare(log_dir, names)
        with _served(log_dir, checkout) as broker, broker.client() as client:
            for name in names:
                client.ask("REGISTER_GROUP", topic=name, group=f"of-{name}")
            for name in names:
                client.ask("PUBLISH", topic=name, partition=0, producerId="p", message="x")
            figures = {"stop_after_writes_s": seconds(broker.stop)}
        with _served(log_dir, checkout) as broker, broker.client() as client:
            figures |= _scrapes(broker, client, names[0], scale.runs)
            created = [client.ask("CREATE", topic=f"new-{number}") for number in range(11)]
            figures["create_ms"] = statistics.median(created) * 1000
            figures["stop_s"] = seconds(broker.stop)
    return figures


def _declare(log_dir: Path, names: list[str]) -> None:
    definitions = (topic_manifest.TopicDefinition(name, 1, 1, PARTITIONS, 1) for name in names)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode(definitions))
    for name in names:
        (log_dir / name).mkdir()
        for partition in range(PARTITIONS):
            (log_dir / name / layout.segment_log(partition, 0)).touch()


def _scrapes(broker: _Broker, client: _Client, topic: str, runs: int) -> Figures:
    publish = partial(client.ask, "PUBLISH", topic=topic, partition=0, producerId="p", message="x")
    publish()
    begin = broker.cpu_seconds()
    broker.scrape()  # only the first one reads the sizes of all files
    before = broker.cpu_seconds()
    lines = [broker.scrape().count(b"\n") for _ in range(runs)][-1]
    cpu = max(broker.cpu_seconds() - before, 0.01) / runs
    slowest = []
    with ThreadPoolExecutor(1) as pool:
        for _ in range(runs):
            scrape, spent = pool.submit(broker.scrape), [publish()]
            while not scrape.done():
                time.sleep(0.002)
                spent.append(publish())
            slowest.append(max(spent))
    return {
        "lines": lines,
        "first_scrape_cpu_s": before - begin,
        "scrape_cpu_s": cpu,
        "library_over_scrape": _library_seconds(lines) / cpu,
        "slowest_publish_ms": statistics.median(slowest) * 1000,
    }


def _library_seconds(lines: int) -> float:
    """Return the processor time in which the Prometheus library writes as many lines."""

    class Collector:
        def collect(self) -> Iterator[Metric]:
            gauge = GaugeMetricFamily("cursus_lag", "", labels=["group", "topic", "partition"])
            for number in range(lines):
                gauge.add_metric(["of-topic-1000", "topic-1000", str(number % PARTITIONS)], number)
            yield gauge

    registry, begin = CollectorRegistry(), time.process_time()
    registry.register(Collector())
    generate_latest(registry)
    return time.process_time() - begin


# -- consumers that never read -------------------------------------------------------------


def unread(scale: Scale, record_bytes: int, checkout: Path | None = None) -> Figures:
    """Measure the memory for consumers that never read, and the wait of one that does."""
    if scale.quick:
        record_bytes = min(record_bytes, 1 << 20)
    count = (1 << 20 if scale.quick else LOG_BYTES) // record_bytes
    fetch = {"partition": 0, "offset": 0, "member": "m", "generation": 1}
    with scale.place() as log_dir:
        with _served(log_dir, checkout) as broker, broker.client() as client:
            for topic, size, records in (("large", record_bytes, count), ("small", 200, 100)):
                client.ask("CREATE", topic=topic, partitions=1)
                for _ in range(records):
                    client.ask("PUBLISH", topic=topic, producerId="p", message="x" * size)
            broker.stop()
        with _served(log_dir, checkout) as broker, ExitStack() as stack:
            before, reader = broker.mib("VmRSS"), stack.enter_context(broker.client())
            for _ in range(CONSUMERS):
                consumer = stack.enter_context(broker.client())
                for _ in range(5):
                    consumer.send("CONSUME", topic="large", batch=8192, **fetch)
            spent, end = [], time.perf_counter() + (0.2 if scale.quick else 3)
            while time.perf_counter() < end:
                spent.append(reader.ask("CONSUME", topic="small", **fetch))
                time.sleep(0.02)
            large = reader.ask("CONSUME", topic="large", **fetch)
            return {
                "added_mib": broker.mib("VmHWM") - before,
                "small_fetch_ms": statistics.median(spent) * 1000,
                "slowest_small_fetch_ms": max(spent) * 1000,
                "same_topic_fetch_ms": large * 1000,
            }


# -- finished transactions -----------------------------------------------------------------


def finished(scale: Scale, checkout: Path | None = None, *, records: int, size: int) -> Figures:
    """Commit 1 GiB in transactions that each have their own ID, and start the broker twice.

    The figures are the peaks of its memory. At the last start, the oldest IDs have expired, so the
    broker rewrites the whole journal.
    """
    count = 3 if scale.quick else JOURNAL_BYTES // (records * size)
    figures = {}
    with scale.place() as log_dir:
        with _served(log_dir, checkout) as broker, broker.client() as client:
            client.ask("CREATE", topic="orders", partitions=1)
            _commit(client, "first", records, size)
            first = time.time()
            for number in range(count):
                _commit(client, f"upload-{number}", records, size)
            figures["running_mib"] = broker.mib("VmHWM")
            broker.stop()
        figures["journal_mib"] = (log_dir / layout.JOURNAL).stat().st_size / 2**20
        for at in ("restart", "expiry"):
            age = {"TRANSACTIONAL_ID_EXPIRATION_MS": f"{(time.time() - first) * 1000:.0f}"}
            with _served(log_dir, checkout, **(age if at == "expiry" else {})) as broker:
                figures[f"{at}_cpu_s"] = broker.cpu_seconds()
                with broker.client() as client:
                    _commit(client, at, records, size)
                figures[f"{at}_mib"] = broker.mib("VmHWM")
                broker.stop()
    return figures


def _commit(client: _Client, name: str, records: int, size: int) -> None:
    producer = f"txn-{sha256(name.encode()).hexdigest()[:16]}"
    owner = {"transactional_id": name, "producerId": producer, "epoch": 0}
    client.send("INIT_PRODUCER_ID", transactional_id=name)
    client.send("BEGIN_TXN", **owner)
    for number in range(1, records + 1):
        client.send("TXN_PUBLISH", **owner, topic="orders", seqNum=number, message="x" * size)
    for _ in range(records + 2):
        client.receive()
    client.ask("END_TXN", **owner)
