"""Measure transactions and event streams over the network.

Transactions are compared with a loop that does only their fsyncs, one after the other. Appends are
compared with single publishes to the same broker. These clients use plain sockets. Reads use the
client library, because an application needs decoded events.
"""

import asyncio
import selectors
import statistics
import time
from collections.abc import Iterator, Sequence
from functools import partial
from hashlib import sha256
from itertools import count
from typing import Final

from bench.callers import Caller, all_at_once, command, request
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio, seconds
from bench.raw_file import RawFile
from bench.server import CALLERS, SLOW, served
from cursus.client import Client, EventStore
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.frame import HEADER_BYTES, Command, Status
from cursus.wire.record import WireRecord

#: The fewest fsyncs of one transaction: the epoch, the beginning, all publishes together, the
#: decision, the records with their marker, and the state ``committed``.
FSYNCS: Final = 6
_MESSAGE: Final = "x" * 100

#: Frames that a client sends together, and the number of their answers.
_Step = tuple[bytes, int]


def benchmarks() -> list[Benchmark]:
    """The benchmarks of transactions and event streams."""
    serial = "times_serial"
    return [
        Benchmark("transactions of 1, 2 ms", partial(commits, 1), [Goal(serial, at_least=0.7)]),
        Benchmark("transactions of 32, 2 ms", partial(commits, 32), [Goal(serial, at_least=5)]),
        Benchmark("transactions pipelined, 2 ms", pipelined, [Goal("fsyncs", at_most=100)]),
        Benchmark(
            "events append, 2 ms",
            appends,
            [Goal("of_publish_1", at_least=0.7), Goal("of_publish_64", at_least=0.7)],
        ),
        Benchmark("events read with snapshot", reads, [Goal("times_faster", at_least=20)]),
    ]


def _transaction(name: str, epoch: int, records: int, message: str) -> list[_Step]:
    """Prepare the requests of one transaction. Its publishes are sent without waiting."""
    producer = f"txn-{sha256(name.encode()).hexdigest()[:16]}"
    owner = {"transactional_id": name, "producerId": producer, "epoch": epoch}
    publishes = (
        command(Command.TXN_PUBLISH, **owner, topic="orders", seqNum=n, message=message)
        for n in range(1, records + 1)
    )
    return [
        (command(Command.INIT_PRODUCER_ID, transactional_id=name), 1),
        (command(Command.BEGIN_TXN, **owner), 1),
        (b"".join(publishes), records),
        (command(Command.END_TXN, **owner), 1),
    ]


class _Producer:
    """A connection that sends each step when all answers to the previous step have arrived."""

    def __init__(self, caller: Caller, steps: Sequence[_Step]) -> None:
        self._socket = caller.socket
        self._steps = iter(steps)
        self._data = b""
        self._due = 0

    def send(self) -> bool:
        """Send the next step. Return False if there is none."""
        frames, self._due = next(self._steps, (b"", 0))
        self._socket.sendall(frames)
        return bool(self._due)

    def receive(self) -> bool:
        """Read the answers that have arrived. Return False after the last one."""
        data = self._data + self._socket.recv(1 << 16)
        while len(data) >= (end := HEADER_BYTES + int.from_bytes(data[20:24], "big")):
            assert data[11] != Status.ERROR, data[HEADER_BYTES:200]
            data, self._due = data[end:], self._due - 1
        self._data = data
        return bool(self._due) or self.send()


def _run(callers: Sequence[Caller], steps: Sequence[Sequence[_Step]]) -> None:
    with selectors.DefaultSelector() as selector:
        for caller, own in zip(callers, steps, strict=True):
            producer = _Producer(caller, own)
            selector.register(caller.socket, selectors.EVENT_READ, producer)
            producer.send()
        while selector.get_map():
            for key, _ in selector.select():
                if not key.data.receive():
                    selector.unregister(key.fileobj)


def commits(producers: int, scale: Scale) -> Figures:
    """Commit transactions of 10 records from several producers, on a slow disk."""
    each = 2 if scale.quick else max(60 // producers, 15)
    ratios, rates, busy = [], [], []
    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        callers, raw = [Caller(server.port) for _ in range(producers)], RawFile(place / "raw", SLOW)
        callers[0].ask(command(Command.CREATE, topic="orders", partitions=1))
        for run in range(scale.runs):
            epochs = range(run * each, (run + 1) * each)
            steps = [
                [step for epoch in epochs for step in _transaction(f"t{n}", epoch, 10, _MESSAGE)]
                for n in range(producers)
            ]
            serial = seconds(partial(list, map(raw.write, [bytes(1024)] * FSYNCS * each))) / each
            before = server.processor_time
            spent = seconds(partial(_run, callers, steps)) / (each * producers)
            busy.append((server.processor_time - before) / (each * producers))
            ratios.append(serial / spent)
            rates.append(1 / spent)
        raw.close()
    return {
        "per_s": statistics.median(rates),
        "times_serial": statistics.median(ratios),
        "cpu_us": statistics.median(busy) * 1e6,
    }


def pipelined(scale: Scale) -> Figures:
    """Count all fsyncs of the broker during a transaction with 1,000 records of 1 KiB."""
    counts = []
    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        caller = Caller(server.port)
        caller.ask(command(Command.CREATE, topic="orders", partitions=1))
        for run in range(scale.runs):
            steps = _transaction("large", run, 100 if scale.quick else 1000, "x" * 1024)
            before = server.fsyncs
            _run([caller], [steps])
            counts.append(server.fsyncs - before)
    return {"fsyncs": max(counts)}


def appends(scale: Scale) -> Figures:
    """Compare appends with publishes of one record, from 1 and from 64 connections."""
    found = {}
    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        everybody = [Caller(server.port) for _ in range(CALLERS)]
        everybody[0].ask(command(Command.CREATE, topic="orders", partitions=1))
        everybody[0].ask(command(Command.CREATE, topic="carts", partitions=1, event_sourcing=True))
        for callers, requests in ((everybody[:1], 100), (everybody, 4000)):
            count = requests // 20 if scale.quick else requests
            work = partial(_send, callers, count)
            keys = [f"{len(callers)}-{number}" for number in range(len(callers))]
            events = [_frames(Command.APPEND_STREAM, "carts", key, "version") for key in keys]
            records = [_frames(Command.PUBLISH, "orders", key, "seqNum") for key in keys]
            spent = in_turns(
                scale.runs, publish=partial(work, records), append=partial(work, events)
            )
            found[f"per_s_{len(callers)}"] = count / statistics.median(spent["append"])
            found[f"of_publish_{len(callers)}"] = ratio(spent, "publish", "append")
    return found


def _frames(name: Command, topic: str, key: str, counter: str) -> Iterator[bytes]:
    more = {"producerId": key} if name == Command.PUBLISH else {"event_type": "Added"}
    for number in count(1):
        yield command(name, topic=topic, key=key, **more, **{counter: number}, message=_MESSAGE)


def _send(callers: Sequence[Caller], requests: int, frames: Sequence[Iterator[bytes]]) -> None:
    all_at_once(callers, lambda number: next(frames[number]), requests)


def reads(scale: Scale) -> Figures:
    """Read an aggregate of 10,000 events, with and without a snapshot at version 9,900."""
    events = 1000 if scale.quick else 10_000
    with scale.place() as place, served(place / "log_dir", SLOW) as server:
        caller = Caller(server.port)
        caller.ask(command(Command.CREATE, topic="carts", partitions=1, event_sourcing=True))
        for key in (b"without", b"with"):
            records = [
                WireRecord(payload=_MESSAGE.encode(), key=key, aggregate_version=version)
                for version in range(1, events + 1)
            ]
            batch = encode_batch(Batch(BatchHead(b"carts", 0, "1"), records))
            caller.ask(request(Command.PUBLISH, batch))
        state = {"version": events - 100, "message": "x" * 1024}
        caller.ask(command(Command.SAVE_SNAPSHOT, topic="carts", key="with", **state))
        spent = asyncio.run(_read_both(server.port, events, scale.runs * 4))
    return {
        "times_faster": ratio(spent, "without", "with"),
        "without_ms": statistics.median(spent["without"]) * 1e3,
        "with_ms": statistics.median(spent["with"]) * 1e3,
    }


async def _read_both(port: int, events: int, runs: int) -> dict[str, list[float]]:
    spent: dict[str, list[float]] = {"without": [], "with": []}
    async with Client(f"127.0.0.1:{port}") as client:
        store = EventStore(client, "carts")
        for _ in range(runs):
            for key, wanted, repeats in (("without", events, 1), ("with", 100, 10)):
                started = time.perf_counter()
                for _ in range(repeats):
                    assert len((await store.read(key)).events) == wanted
                spent[key].append((time.perf_counter() - started) / repeats)
    return spent
