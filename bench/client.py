"""Compare the speed of the client library with the speed of plain sockets.

``of_server`` is the speed of the client library divided by the speed of plain sockets. The plain
sockets send prepared frames to the same broker. Both transfer the same records, in batches or pages
of the same size.

``client reads`` and ``client pipelines`` compare each way to read with an earlier release, if
``BASELINE_PYTHON`` is the interpreter of its environment. Otherwise they compare this release with
itself.
"""

import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from bench.callers import Caller, all_at_once, command, request
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, seconds
from bench.server import CALLERS, PARTITIONS, SLOW, Server, served
from cursus.client import Client, Consumer, Producer
from cursus.client.batches import Numbering, Outgoing, encode
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord

_VALUE: Final = bytes(200)
#: Number of records that the producer puts into a batch by default.
_BATCH: Final = 3972
_TOPIC: Final = "orders"
_READ_WORKLOAD: Final = str(Path(__file__).with_name("consumer_workload.py"))


class _Times(NamedTuple):
    """The seconds that one run of the workload has taken."""

    wall: float
    cpu: float


def benchmarks() -> list[Benchmark]:
    """The benchmarks of the client library and of ``cursus produce``."""
    ratio = "of_server"
    reads = ("member_loop", "member_batches", "member_get", "alone_loop", "alone_batches")
    return [
        Benchmark("client produce", produce, [Goal(ratio, at_least=0.7)]),
        Benchmark("client consume", consume, [Goal(ratio, at_least=0.7)]),
        _define_reads("client reads", 12, reads),
        _define_reads("tenfold client reads", 120, reads),
        _define_reads("client pipelines", 6, ["member_pipeline"]),
        Benchmark("client one of 64, 2 ms", one_of_64, [Goal(ratio, at_least=0.6)]),
        Benchmark("cursus produce", lines, [Goal("of_producer", at_least=0.5)]),
        Benchmark("client import", imports, [Goal("times_asyncio", at_most=5)]),
    ]


def _define_reads(name: str, partitions: int, ways: Sequence[str]) -> Benchmark:
    cases = [f"{kind}_{way}" for kind, way in product(("asyncio", "blocking"), ways)]
    goals = [Goal(f"{case}_ratio", at_least=0.95) for case in cases]
    return Benchmark(name, partial(compare_reads, partitions, cases), goals)


def _timed(server: Server, work: Callable[[Client], Awaitable[None]]) -> float:
    """Measure how many seconds ``work`` takes with a connected client."""

    async def main() -> float:
        async with Client(f"127.0.0.1:{server.port}") as client:
            started = time.perf_counter()
            await work(client)
            return time.perf_counter() - started

    return asyncio.run(main())


async def _put(count: int, client: Client) -> None:
    async with Producer(client) as producer:
        for _ in range(count):
            await producer.put(_TOPIC, _VALUE)


def _frame(partition: int = 0) -> bytes:
    head = BatchHead(_TOPIC.encode(), partition, "1")
    return request(
        Command.PUBLISH, encode_batch(Batch(head, [WireRecord(payload=_VALUE)] * _BATCH))
    )


def _numbered(rounds: int, run: int) -> list[bytes]:
    """The frames that an idempotent producer sends. Producers are idempotent by default."""
    records = Outgoing()
    records.values = [_VALUE] * _BATCH
    head = BatchHead(_TOPIC.encode(), 0, "all", idempotent=True)
    name = f"{run:016x}"
    starts = range(1, rounds * _BATCH, _BATCH)
    payloads = (encode(records, head, Numbering(name, 0, first)) for first in starts)
    return [request(Command.PUBLISH, bytes(payload)) for payload in payloads]


def _create(server: Server, partitions: int) -> Caller:
    caller = Caller(server.port)
    caller.ask(command(Command.CREATE, topic=_TOPIC, partitions=partitions))
    return caller


def _figures(count: int, pairs: list[tuple[float, float]], name: str = "of_server") -> Figures:
    """``pairs`` has the seconds of the yardstick and ours for ``count`` records, for each run."""
    return {
        "records_per_s": count / statistics.median(ours for _, ours in pairs),
        name: statistics.median(alone / ours for alone, ours in pairs),
    }


def produce(scale: Scale) -> Figures:
    """Compare sending records of 200 bytes from one task with sending prepared batches."""
    rounds = 2 if scale.quick else 60
    pairs = []
    with scale.place() as place, served(place / "log_dir") as server:
        caller = _create(server, 1)
        for run in range(scale.runs):
            frames = _numbered(rounds, run)
            alone = seconds(partial(list, map(caller.ask, frames)))
            pairs.append((alone, _timed(server, partial(_put, rounds * _BATCH))))
    return _figures(rounds * _BATCH, pairs)


def consume(scale: Scale) -> Figures:
    """Compare consuming a partition with fetching the same records without decoding them."""
    rounds = 2 if scale.quick else 60
    fields = {"topic": _TOPIC, "partition": 0, "member": "m", "generation": 0}
    pairs = []

    async def read(client: Client) -> None:
        async with Consumer(client, _TOPIC, until="end") as consumer:
            count = 0
            while records := await consumer.get_many():
                count += len(records)
            assert count == rounds * _BATCH

    with scale.place() as place, served(place / "log_dir") as server:
        caller = _create(server, 1)
        for _ in range(rounds):
            caller.ask(_frame())

        def pages() -> None:
            offset = 0
            while offset < rounds * _BATCH:
                found = caller.ask(command(Command.CONSUME, **fields, offset=offset))
                at = 32 + 12 + len(_TOPIC) + 4 + 5 + 16
                offset += int.from_bytes(found[at : at + 4], "big")

        for _ in range(scale.runs):
            pairs.append((seconds(pages), _timed(server, read)))
    return _figures(rounds * _BATCH, pairs)


def compare_reads(partitions: int, cases: Sequence[str], scale: Scale) -> Figures:
    """Alternate between this client and the baseline, on partitions of about 60,000 records.

    A ``ratio`` compares the records per second. A ``cpu_ratio`` compares them by the client's
    CPU time, which other load on the machine disturbs less.
    """
    partitions, rounds = (2, 1) if scale.quick else (partitions, 15)
    count = partitions * rounds * _BATCH
    baseline = os.environ.get("BASELINE_PYTHON", sys.executable)
    figures = {}
    with scale.place() as place, served(place / "log_dir") as server:
        caller = _create(server, partitions)
        caller.ask(command(Command.CREATE, topic="results", partitions=1))
        for partition in range(partitions):
            frame = _frame(partition)
            for _ in range(rounds):
                caller.ask(frame)

        def run(python: str, case: str) -> _Times:
            arguments = [f"127.0.0.1:{server.port}", _TOPIC, str(count), case]
            output = subprocess.check_output([python, "-P", _READ_WORKLOAD, *arguments], cwd=place)
            return _Times(*json.loads(output))

        for case in cases:
            pairs = [(run(sys.executable, case), run(baseline, case)) for _ in range(scale.runs)]
            figures |= {
                f"{case}_per_s": count / statistics.median(new.wall for new, _ in pairs),
                f"{case}_ratio": statistics.median(old.wall / new.wall for new, old in pairs),
                f"{case}_cpu_ratio": statistics.median(old.cpu / new.cpu for new, old in pairs),
            }
    return figures


def one_of_64(scale: Scale) -> Figures:
    """Compare 64 tasks of the client library with 64 plain connections.

    Each task and each connection sends one record at a time, and waits for the acknowledgement
    before it sends the next one.
    """
    count = 200 if scale.quick else 6000
    value = "x" * 100
    frame = command(Command.PUBLISH, topic=_TOPIC, partition=0, producerId="p", message=value)
    pairs = []

    async def send(client: Client) -> None:
        async with Producer(client) as producer:

            async def one() -> None:
                for _ in range(count // CALLERS):
                    await producer.send(_TOPIC, value, partition=0)

            await asyncio.gather(*(one() for _ in range(CALLERS)))

    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        _create(server, PARTITIONS)
        callers = [Caller(server.port) for _ in range(CALLERS)]
        for _ in range(scale.runs):
            alone = seconds(partial(all_at_once, callers, lambda _: frame, count))
            pairs.append((alone, _timed(server, send)))
    return _figures(count, pairs)


def lines(scale: Scale) -> Figures:
    """Compare the speed of ``cursus produce`` with the speed of the client library.

    The command reads lines from a pipe. Its startup time is not included.
    """
    count = 2000 if scale.quick else 1_000_000
    pairs = []
    with scale.place() as place, served(place / "log_dir") as server:
        _create(server, 1)
        words = [sys.executable, "-m", "cursus.cli.main", "produce", _TOPIC, "--broker"]
        words.append(f"127.0.0.1:{server.port}")

        def pipe(data: bytes) -> float:
            return seconds(lambda: subprocess.run(words, input=data, check=True))

        for _ in range(1 if scale.quick else min(scale.runs, 3)):
            alone = _timed(server, partial(_put, count))
            start = pipe(b"x\n")
            whole = pipe((_VALUE.hex()[:200] + "\n").encode() * count)
            pairs.append((alone, max(whole - start, 1e-3)))
    return _figures(count, pairs, "of_producer")


def imports(scale: Scale) -> Figures:
    """Compare the import time of ``cursus.client`` with that of ``asyncio``.

    The startup time of Python is not included.
    """
    # Use cached bytecode, as an installed package does.
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}

    def start(program: str) -> None:
        subprocess.run([sys.executable, "-c", program], env=environment, check=True)

    start("import cursus.client")
    spent = in_turns(
        1 if scale.quick else 4 * scale.runs,
        python=partial(start, "pass"),
        asyncio=partial(start, "import asyncio"),
        client=partial(start, "import cursus.client"),
    )
    python, asyncio_, client = (min(spent[name]) for name in ("python", "asyncio", "client"))
    return {
        "import_ms": (client - python) * 1e3,
        "times_asyncio": (client - python) / max(asyncio_ - python, 1e-3),
    }
