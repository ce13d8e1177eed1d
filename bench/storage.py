"""Compare the storage engine with the file operations that it cannot avoid.

The engine is compared with a loop of writes and fsyncs of the same bytes ("raw"). The engine and
the loop run alternately, so that other load on the disk affects both. Callers are tasks of one
event loop, as in a broker. In some benchmarks, both the engine and the raw loop wait before each
fsync, to simulate a slower disk.
"""

import asyncio
import statistics
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio, seconds
from bench.raw_file import RawFile
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.runtime import Runtime
from cursus.broker.storage import Storage
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record, encode_frame
from cursus.replay.startup import plan
from cursus.storage.disk.durable import Durable, Operation
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.columnar.stored_frames import convert_batch_to_frames
from cursus.wire.record import WireRecord

TOPIC: Final = "orders"
CALLERS: Final = 64
#: Delays before each fsync, in seconds.
SLOW, SLOWER = 0.002, 0.010
BATCH: Final = 1000
PAYLOAD: Final = bytes(200)

Ask = Callable[[Storage, int], Coroutine[Any, Any, object]]


def benchmarks() -> list[Benchmark]:
    """The benchmarks of the storage engine."""
    many, times = partial(of_many, ask=_publish), "times_raw"
    return [
        Benchmark("storage publish of one", publish_of_one, [Goal(times, at_least=0.8)]),
        Benchmark(
            "storage publish of 64, 2 ms",
            partial(many, added=SLOW),
            [Goal(times, at_least=35), Goal("cpu_us", at_most=24)],
        ),
        Benchmark(
            "storage publish of 64, 10 ms", partial(many, added=SLOWER), [Goal(times, at_least=35)]
        ),
        Benchmark(
            "storage commits of 64, 2 ms",
            partial(of_many, ask=_commit, added=SLOW),
            [Goal(times, at_least=20)],
        ),
        Benchmark(
            "storage transactions of 64, 2 ms",
            partial(of_many, ask=_transact, added=SLOW, each=4),
            # The goal is 8 times the speed of the earlier engine, which used threads and locks.
            [Goal(times, at_least=8 * TODAY)],
        ),
        Benchmark("storage batches of 8", batches, [Goal(times, at_least=1.3)]),
        Benchmark(
            "storage batches of 8, from clients",
            partial(batches, from_clients=True),
            [Goal(times, at_least=1.3)],
        ),
        Benchmark("storage start", start_up, [Goal("of_verdict", at_most=1.3)]),
        Benchmark("storage start, 10000 partitions", start_empty, [Goal("of_verdict", at_most=2)]),
        Benchmark("storage creation of topics", create_topics),
        Benchmark("storage loop", latency, [Goal("p99_ms", at_most=10)]),
    ]


#: The figure ``times_raw`` of the earlier engine (commit 8a1d6e4), for transactions of 64 clients
#: and a delay of 2 ms before each fsync.
TODAY: Final = 0.1


# -- the storage engine ----------------------------------------------------------------------------


class Running:
    """A storage engine and its event loop. The loop runs only during calls to :meth:`run`."""

    def __init__(self, place: Path, added: float) -> None:
        def observer(operation: Operation) -> None:
            if operation.kind == "fsync":
                time.sleep(added)

        self.loop = asyncio.new_event_loop()
        machine = this_machine(Durable(observer)) if added else this_machine()
        self.runtime = self.run(Runtime.start(str(place / "log_dir"), machine=machine))
        assert self.runtime.storage is not None
        self.storage = self.runtime.storage
        self.run(self.storage.lifecycle.create_topic(TOPIC, {"partitions": 8}))
        for number in range(CALLERS):
            self.run(self.storage.lifecycle.register_group(f"group-{number}", TOPIC, 8))

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run the event loop until ``work`` is done."""
        return self.loop.run_until_complete(work)

    def close(self) -> None:
        """Close the storage engine and the event loop."""
        self.run(self.runtime.close())
        self.loop.close()


@contextmanager
def _running(place: Path, added: float = 0.0) -> Iterator[Running]:
    running = Running(place, added)
    try:
        yield running
    finally:
        running.close()


async def _publish(storage: Storage, _caller: int) -> object:
    return await storage.publish(TOPIC, 0, [Record(payload=PAYLOAD[:100])]).durable()


async def _commit(storage: Storage, caller: int) -> object:
    name = f"group-{caller}"
    group = storage.groups.get(name)
    assert group is not None
    offset = group.offsets.get(TOPIC, {}).get(3, 0) + 1
    return await storage.commit_offsets(name, TOPIC, {3: offset}).durable()


async def _transact(storage: Storage, caller: int) -> object:
    """Commit a transaction that writes one record to each of two partitions."""
    name, transactions = f"pay-{caller}", storage.transactions
    known = transactions.journal.latest(name)
    epoch = known.epoch + 1 if known is not None else 0
    revision = known.revision if known is not None else 0
    moment = timestamps.from_unix_ns(time.time_ns())
    messages = [
        tj.StagedRecord(
            TOPIC,
            partition,
            tj.Message(
                producer_id=f"txn-{name}",
                sequence=1,
                epoch=epoch,
                transactional_id=name,
                payload="x",
            ),
        )
        for partition in (caller % 8, (caller + 1) % 8)
    ]
    values = {"id": name, "producer": f"txn-{name}", "epoch": epoch}
    values |= {"created_at": moment, "updated_at": moment}
    for step, state in enumerate(("open", "open", "committing"), 1):
        staged = {"messages": messages} if step > 1 else {}
        end = transactions.add({**values, **staged, "state": state, "revision": revision + step})
        await transactions.journal.until_durable(end)
    return await transactions.finish(name)


# -- publishing, commits and transactions ----------------------------------------------------------


def publish_of_one(scale: Scale) -> Figures:
    """Publish records one by one through the blocking interface, and compare with raw writes."""
    record = Record(payload=PAYLOAD[:100])
    with scale.place() as place, BlockingRuntime.start(str(place / "log_dir")) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic(TOPIC, {"partitions": 1})
        frame, raw = encode_frame(record), RawFile(place / "raw")
        spent = in_turns(
            50 if scale.quick else 200 * scale.runs,
            raw=lambda: raw.write(frame),
            publish=lambda: storage.publish(TOPIC, 0, [record]),
        )
        raw.close()
    return {
        "raw_us": statistics.median(spent["raw"]) * 1e6,
        "publish_us": statistics.median(spent["publish"]) * 1e6,
        "times_raw": ratio(spent, "raw", "publish"),
    }


def of_many(scale: Scale, ask: Ask, added: float, each: int = 20) -> Figures:
    """Let 64 callers send requests. Each one waits for the result before it sends the next one."""
    each = 2 if scale.quick else each

    async def together(storage: Storage) -> None:
        async def caller(number: int) -> None:
            for _ in range(each):
                await ask(storage, number)

        await asyncio.gather(*map(caller, range(CALLERS)))

    frame, loop, cpu = bytes(200), CALLERS // 2, list[float]()
    with scale.place() as place, _running(place, added) as running:
        raw = RawFile(place / "raw", added)

        def ours() -> None:
            begun = time.process_time()
            running.run(together(running.storage))
            cpu.append(time.process_time() - begun)

        ours()  # the first run is slower, because it opens files and starts threads
        spent = in_turns(scale.runs, raw=lambda: [raw.write(frame) for _ in range(loop)], ours=ours)
        raw.close()
    count = CALLERS * each
    return {
        "raw_per_s": loop / statistics.median(spent["raw"]),
        "per_s": count / statistics.median(spent["ours"]),
        "times_raw": ratio(spent, "raw", "ours") * count / loop,
        "cpu_us": statistics.median(cpu) / count * 1e6,
    }


def batches(scale: Scale, *, from_clients: bool = False) -> Figures:
    """Publish batches of 1,000 records from 8 callers, and compare with raw writes.

    If ``from_clients`` is true, each batch is also decoded from the bytes that a client sends.
    """
    records = _batch()
    data = b"".join(map(encode_frame, records))
    sent = [
        encode_batch(
            Batch(
                BatchHead(TOPIC.encode(), partition),
                [WireRecord(payload=record.payload, key=record.key) for record in records],
            )
        )
        for partition in range(8)
    ]
    each = 2 if scale.quick else 5

    async def together(storage: Storage) -> None:
        async def caller(partition: int) -> None:
            for _ in range(each):
                batch = convert_batch_to_frames(sent[partition]) if from_clients else records
                await storage.publish(TOPIC, partition, batch).durable()

        await asyncio.gather(*map(caller, range(8)))

    with scale.place() as place, _running(place, SLOW) as running:
        raw = RawFile(place / "raw", SLOW)
        running.run(together(running.storage))
        spent = in_turns(
            scale.runs,
            raw=lambda: [raw.write(data) for _ in range(8 * each)],
            ours=lambda: running.run(together(running.storage)),
        )
        raw.close()
    return {
        "records_per_s": 8 * each * BATCH / statistics.median(spent["ours"]),
        "times_raw": ratio(spent, "raw", "ours"),
    }


def _batch() -> list[Record]:
    return [
        Record(topic=TOPIC.encode(), offset=number, payload=PAYLOAD, key=b"key-%04d" % number)
        for number in range(BATCH)
    ]


# -- delays of the event loop ----------------------------------------------------------------------


def latency(scale: Scale) -> Figures:
    """Measure the delays of the event loop while a log is compacted and partitions are created."""
    count = 20 if scale.quick else 320

    async def beside(storage: Storage) -> list[float]:
        work = asyncio.gather(
            storage.compact("prices", 0),
            storage.lifecycle.create_topic("wide", {"partitions": 20 if scale.quick else 1000}),
        )
        late = []
        while not work.done():
            begun = time.perf_counter()
            await asyncio.sleep(0.001)
            late.append(time.perf_counter() - begun - 0.001)
        assert (await work)[0].segments_rewritten
        return late

    with scale.place() as place, _running(place) as running:
        storage = running.storage
        given = {"partitions": 1, "cleanup_policy": "compact"}
        running.run(storage.lifecycle.create_topic("prices", given))
        for _ in range(count):
            running.run(storage.publish("prices", 0, _batch()).durable())
        running.run(storage.topics.partition("prices", 0).log.roll())
        late = sorted(running.run(beside(storage)))
    return {
        "median_ms": statistics.median(late) * 1e3,
        "p99_ms": late[int(len(late) * 0.99)] * 1e3,
        "worst_ms": late[-1] * 1e3,
    }


# -- creating topics -------------------------------------------------------------------------------


def create_topics(scale: Scale) -> Figures:
    """Create 1,000 topics of one partition, one after another, and count the syncs."""
    runs = [_create_topics(scale, 10 if scale.quick else 1000) for _ in range(scale.runs)]
    return {name: statistics.median(run[name] for run in runs) for name in runs[0]}


def _create_topics(scale: Scale, count: int) -> Figures:
    kinds = Counter[str]()
    machine = this_machine(Durable(lambda operation: kinds.update([operation.kind])))

    async def create(log_dir: Path) -> Figures:
        runtime = await Runtime.start(str(log_dir), machine=machine)
        try:
            assert runtime.storage is not None
            kinds.clear()
            begun, cpu = time.perf_counter(), time.process_time()
            for number in range(count):
                await runtime.storage.lifecycle.create_topic(f"topic-{number}", {"partitions": 1})
            return {
                "seconds": time.perf_counter() - begun,
                "cpu_s": time.process_time() - cpu,
                "syncs": kinds["fsync"] + kinds["sync_directory"],
            }
        finally:
            await runtime.close()

    with scale.place() as place:
        return asyncio.run(create(place / "log_dir"))


# -- start-up --------------------------------------------------------------------------------------


def start_up(scale: Scale) -> Figures:
    """Compare the time of a startup with the time of a verdict, for 2 million records."""
    count = 20_000 if scale.quick else 2_000_000
    records = _batch()
    with scale.place() as place:
        with _running(place) as running:
            for _ in range(count // BATCH):
                running.run(running.storage.publish(TOPIC, 0, records).durable())
        return {"records": count, **_start_against_verdict(scale, place)}


def start_empty(scale: Scale) -> Figures:
    """Compare the time of a startup with the time of a verdict, for 10,000 empty partitions."""
    topics, partitions = (2, 10) if scale.quick else (100, 100)
    with scale.place() as place:
        with _running(place) as running:
            for number in range(topics):
                given = {"partitions": partitions}
                running.run(running.storage.lifecycle.create_topic(f"empty-{number}", given))
        return _start_against_verdict(scale, place)


def _start_against_verdict(scale: Scale, place: Path) -> Figures:
    log_dir, starts = str(place / "log_dir"), list[float]()
    spent = in_turns(
        scale.runs,
        verdict=lambda: _judge(log_dir),
        start=lambda: starts.append(_start(log_dir)),
    )
    ratios = [start / judged for start, judged in zip(starts, spent["verdict"], strict=True)]
    return {
        "verdict_s": statistics.median(spent["verdict"]),
        "start_s": statistics.median(starts),
        "of_verdict": statistics.median(ratios),
    }


def _judge(log_dir: str) -> None:
    with LogDirectory.at(log_dir) as evidence:
        assert plan(evidence, as_of=this_machine().moment()).first_refusal is None


def _start(log_dir: str) -> float:
    """Measure how many seconds the storage needs to open. The time to close it is not included."""
    found: list[BlockingRuntime] = []
    spent = seconds(lambda: found.append(BlockingRuntime.start(log_dir)))
    with found[0] as runtime:
        assert runtime.storage is not None
        assert layout.INTERNAL_TOPIC in runtime.storage.topics
    return spent
