"""Measure how fast a broker handles requests from clients on the same machine.

The broker runs in a separate process. The processor time of the broker is compared with the
processor time of an echo server. The speed of the broker is compared with the speed of a loop of
writes and fsyncs ("raw"). All clients run in one thread of this process. Each client waits for a
response before it sends the next request.
"""

import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.callers import (
    Caller,
    all_at_once,
    command,
    keep_publishing,
    keep_rebalancing,
    latencies,
    request,
)
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio, seconds
from bench.index import family_memory
from bench.index_data import Shape, make
from bench.raw_file import RawFile
from bench.served import run
from cursus.formats.record import Record, encode_frame
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord

CALLERS: Final = 64
SLOW: Final = 0.002
PARTITIONS: Final = 8
TICKS: Final = os.sysconf("SC_CLK_TCK")
#: Forks each server from a process that has already imported the code, which saves startup time.
_PROCESSES: Final = multiprocessing.get_context("forkserver")
_PROCESSES.set_forkserver_preload(["bench.served"])


def benchmarks() -> list[Benchmark]:
    """The benchmarks of the broker."""
    times = "times_raw"
    return [
        Benchmark(
            "server publish of 64, 2 ms",
            publish_of_one,
            [Goal(times, at_least=20), Goal("cpu_times_echo", at_most=6)],
        ),
        Benchmark("server batches of 8, 2 ms", batches, [Goal(times, at_least=2)]),
        Benchmark("server commits of 64, 2 ms", commits, [Goal(times, at_least=18)]),
        Benchmark("server fetch", fetches, [Goal("of_prepared", at_least=0.1)]),
        Benchmark("server small beside large", beside, [Goal("p99_of_median", at_most=40)]),
        Benchmark("server rebalance", rebalance, [Goal("p99_of_median", at_most=10)]),
        Benchmark("server start", start_up, [Goal("of_verdict", at_most=1.3)]),
    ]


class Server:
    """A server process. It is an echo server if ``log_dir`` is ``None``."""

    def __init__(self, log_dir: Path | None, added: float = 0.0) -> None:
        (self.port,) = _free_ports(1)
        self._end, theirs = _PROCESSES.Pipe()
        place = None if log_dir is None else str(log_dir)
        self._process = _PROCESSES.Process(target=run, args=(self.port, added, place, theirs))
        self._process.start()
        theirs.close()
        self._end.recv()

    @property
    def processor_time(self) -> float:
        """The processor time that the server has used, in seconds."""
        return sum(_processor_ticks(self._process.pid)[:2]) / TICKS

    @property
    def fsyncs(self) -> int:
        """The number of fsyncs so far, if the server has a slow disk."""
        self._end.send("fsyncs")
        return int(self._end.recv())

    def close(self) -> None:
        """Stop the server."""
        self._end.close()
        self._process.join()


def _processor_ticks(process: int | None) -> list[int]:
    """The user and system time of a process, followed by those of its ended children."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return [int(field) for field in fields[11:15]]


@contextmanager
def served(log_dir: Path | None, added: float = 0.0) -> Iterator[Server]:
    """Run a server until the end of the ``with`` block."""
    server = Server(log_dir, added)
    try:
        yield server
    finally:
        server.close()


def _raw(place: Path, data: bytes, rounds: int, added: float) -> float:
    """Measure how many seconds one write and one fsync take together."""
    file = RawFile(place / f"raw-{time.monotonic_ns()}", added)
    spent = seconds(lambda: [file.write(data) for _ in range(rounds)])
    file.close()
    return spent / rounds


def _times_raw(
    scale: Scale,
    place: Path,
    server: Server,
    frames: Callable[[int], bytes],
    raw: bytes,
    *,
    callers: int = CALLERS,
    count: int = 4000,
) -> Figures:
    """Measure how many requests the server handles in the time that a write and an fsync take."""
    ratios, rates, busy = [], [], []
    count = count // 20 if scale.quick else count
    connections = [Caller(server.port) for _ in range(callers)]
    for _ in range(scale.runs):
        alone = _raw(place, raw, 10 if scale.quick else 100, SLOW)
        before = server.processor_time
        spent = seconds(partial(all_at_once, connections, frames, count))
        busy.append((server.processor_time - before) / count)
        ratios.append(alone / (spent / count))
        rates.append(count / spent)
    return {
        "per_s": statistics.median(rates),
        "times_raw": statistics.median(ratios),
        "cpu_us": statistics.median(busy) * 1e6,
    }


def _create(server: Server, **fields: object) -> None:
    Caller(server.port).ask(command(Command.CREATE, topic="orders", **fields))


def publish_of_one(scale: Scale) -> Figures:
    """Publish one record with each request, on a slow disk."""
    frame = command(Command.PUBLISH, topic="orders", partition=0, producerId="p", message="x" * 100)
    raw = encode_frame(Record(topic=b"orders", payload=bytes(100)))
    with scale.place() as place:
        with served(place / "log_dir", SLOW) as server:
            _create(server, partitions=PARTITIONS)
            found = _times_raw(scale, place, server, lambda _: frame, raw)
        with served(None) as server:
            echo = _times_raw(scale, place, server, lambda _: frame, raw)
    return {**found, "cpu_times_echo": found["cpu_us"] / max(echo["cpu_us"], 0.1)}


def _batch(size: int) -> tuple[bytes, bytes]:
    """A batch of 1,000 records, and its bytes in the log."""
    records = [WireRecord(payload=bytes(size)) for _ in range(1000)]
    stored = encode_frame(Record(topic=b"orders", payload=bytes(size)))
    return encode_batch(Batch(BatchHead(b"orders", 0, "1"), records)), stored * 1000


def batches(scale: Scale) -> Figures:
    """Publish batches of 1,000 records from 8 connections, on a slow disk."""
    data, raw = _batch(200)
    frame = request(Command.PUBLISH, data)
    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        _create(server, partitions=PARTITIONS)
        return _times_raw(scale, place, server, lambda _: frame, raw, callers=8, count=400)


def commits(scale: Scale) -> Figures:
    """Commit offsets for 64 groups, on a slow disk."""
    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        _create(server, partitions=1)
        caller, members = Caller(server.port), []
        for number in range(CALLERS):
            me = {"topic": "orders", "group": f"group-{number}"}
            text = caller.ask(command(Command.JOIN_GROUP, **me, member="m"))[32:].decode()
            words = dict(word.split("=", 1) for word in text.split()[1:])
            members.append(me | {"member": words["member"], "generation": words["generation"]})
        offsets = [0] * CALLERS

        def next_commit(number: int) -> bytes:
            offsets[number] += 1
            more: dict[str, Any] = {"partition": 0, "offset": offsets[number]}
            return command(Command.COMMIT_OFFSET, **members[number], **more)

        return _times_raw(scale, place, server, next_commit, bytes(300))


def fetches(scale: Scale) -> Figures:
    """Fetch 8,192 records at a time.

    The speed is compared with the speed of a server that sends prepared bytes.
    """
    data, _ = _batch(200)
    fields = {"topic": "orders", "partition": 0, "offset": 0, "member": "m", "batch": 8192}
    rounds = 3 if scale.quick else 30
    with scale.place() as place, served(place / "log_dir") as server, served(None) as prepared:
        _create(server, partitions=1)
        caller = Caller(server.port)
        for _ in range(9):
            caller.ask(request(Command.PUBLISH, data))
        # If the request contains a generation, the broker reads from the offset in the request.
        frame = command(Command.CONSUME, **fields, generation=0)
        answer = caller.ask(frame)
        back = request(Command.PUBLISH, answer[32:])
        echo = Caller(prepared.port)
        echo.ask(back)
        spent = in_turns(
            scale.runs,
            ours=lambda: [caller.ask(frame) for _ in range(rounds)],
            prepared=lambda: [echo.ask(frame) for _ in range(rounds)],
        )
    return {
        "mb_per_s": rounds * len(answer) / statistics.median(spent["ours"]) / 1e6,
        "of_prepared": ratio(spent, "prepared", "ours"),
    }


def beside(scale: Scale) -> Figures:
    """Measure how long a small request takes while 8 connections publish large batches."""
    sizes = [(n * 7919) % 400 for n in range(1000)]
    records = [WireRecord(payload=bytes(size)) for size in sizes]
    frame = request(Command.PUBLISH, encode_batch(Batch(BatchHead(b"orders", 0, "1"), records)))
    small = command(Command.METADATA, topic="orders")
    count = 50 if scale.quick else 1000
    with scale.place() as place, served(place / "log_dir") as server:
        _create(server, partitions=PARTITIONS)
        caller = Caller(server.port)
        alone = [seconds(lambda: caller.ask(small)) for _ in range(count)]
        with _beside(keep_publishing, server.port, frame):
            time.sleep(0.5)
            busy = sorted(seconds(lambda: caller.ask(small)) for _ in range(count))
    p99 = busy[int(count * 0.99) - 1]
    return {"p99_ms": p99 * 1e3, "p99_of_median": p99 / statistics.median(alone)}


def rebalance(scale: Scale) -> Figures:
    """Publish from 8 connections, with and without a rebalance of a group with 50 members."""
    frame = command(Command.PUBLISH, topic="orders", partition=0, producerId="p", message="x" * 100)
    count = 200 if scale.quick else 8000
    with scale.place() as place, served(place / "log_dir") as server:
        _create(server, partitions=1)
        Caller(server.port).ask(command(Command.CREATE, topic="wide", partitions=1000))
        publishers = [Caller(server.port) for _ in range(8)]
        alone = latencies(publishers, frame, count)
        with _beside(keep_rebalancing, server.port, "wide", 50):
            busy = latencies(publishers, frame, count)
    median, p99 = statistics.median(alone), busy[int(count * 0.99) - 1]
    return {"p99_ms": p99 * 1e3, "p99_of_median": p99 / median}


@contextmanager
def _beside(work: Callable[..., None], *given: object) -> Iterator[None]:
    """Run other clients in a separate process until the end of the ``with`` block."""
    ours, theirs = _PROCESSES.Pipe()
    process = _PROCESSES.Process(target=work, args=(*given, theirs))
    process.start()
    ours.recv()
    try:
        yield
    finally:
        process.kill()
        process.join()


# -- start ---------------------------------------------------------------------------------


def start_up(scale: Scale) -> Figures:
    """Compare the startup time of a broker with the time of ``inspect-db verdict``."""
    shape = Shape(64_000 if scale.quick else 20_000_000, partitions=64)
    starts = list[float]()
    with scale.place() as place:
        log_dir = place / "log_dir"
        make(log_dir, shape)
        _until_ready(log_dir)  # the first startup is slower, because it creates files
        verdict = [sys.executable, "-m", "inspect_db", "verdict", str(log_dir)]
        spent = in_turns(
            min(scale.runs, 3),
            verdict=lambda: subprocess.run(verdict, stdout=subprocess.DEVNULL, check=True),
            start=lambda: starts.append(_until_ready(log_dir)),
        )
    ratios = [start / judged for start, judged in zip(starts, spent["verdict"], strict=True)]
    return {
        "verdict_s": statistics.median(spent["verdict"]),
        "start_s": statistics.median(starts),
        "of_verdict": statistics.median(ratios),
    }


def _until_ready(log_dir: Path) -> float:
    """Measure how many seconds a broker needs to start. The time to stop it is not included."""
    begin = time.perf_counter()
    with started(log_dir):
        return time.perf_counter() - begin


class Started:
    """A process of ``cursus serve``."""

    def __init__(self, process: int, address: str) -> None:
        self.address = address
        self._process = process
        self._highest = 0

    @property
    def processor_time(self) -> float:
        """The seconds that the broker and the processes of its startup have used."""
        return sum(_processor_ticks(self._process)) / TICKS

    def measure_memory(self) -> int:
        """Return the highest memory so far, in KiB. Children count only while this is called."""
        self._highest = max(self._highest, family_memory(self._process)[2])
        return self._highest


@contextmanager
def started(log_dir: Path) -> Iterator[Started]:
    """Run ``cursus serve`` with default settings. The ``with`` block begins when it is ready."""
    names = ("--port", "--health-port", "--exporter-port")
    ports = dict(zip(names, map(str, _free_ports(len(names))), strict=True))
    words = [sys.executable, "-m", "cursus.cli.main", "serve", "--log-dir", str(log_dir)]
    words += ["--host", "127.0.0.1", *(word for pair in ports.items() for word in pair)]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
        try:
            broker = Started(process.pid, f"127.0.0.1:{ports['--port']}")
            while not _is_ready(ports["--health-port"]):
                assert process.poll() is None, "the broker has ended"
                broker.measure_memory()
                time.sleep(0.03)
            yield broker
        finally:
            process.terminate()


def _is_ready(port: str) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/ready") as answer:
            return bool(answer.status == 200)
    except OSError:
        return False


def _free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports
