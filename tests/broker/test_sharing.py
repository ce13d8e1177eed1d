"""Threads or tasks share an engine while its disk fails. What they were told is stored, is."""

import asyncio
import errno
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.runtime import Runtime
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings

pytestmark = pytest.mark.slow

WORKERS, STEPS, LIVES = 4, 25, 3
SETTINGS = Settings(log=LogSettings(log_segment_bytes=2048, log_index_size_bytes=4096))


class Disk:
    """Fails for some operations in a row, from time to time. Then it works again."""

    def __init__(self, seed):
        self.armed, self.failures = False, 0
        self._rng, self._left = random.Random(seed), 0

    def __call__(self, operation):
        if self.armed and not self._left and self._rng.random() < 0.015:
            self._left = self._rng.randrange(1, 4)
        if self.armed and self._left > 0:
            self._left, self.failures = max(self._left - 1, 0), self.failures + 1
            raise OSError(self._rng.choice([errno.EIO, errno.ENOSPC]), "outage", operation.path)


class Ledger:
    """What the callers were told."""

    def __init__(self):
        self.records, self.offsets = [], {}

    def stored(self, topic, partition, offsets, records):
        pairs = zip(offsets, records, strict=True)
        self.records += [(topic, partition, offset, record.payload) for offset, record in pairs]

    def compare(self, storage):
        found = {
            (*key, record.offset, record.payload)
            for key, log in storage.partitions.items()
            for record in log.records()
        }
        assert self.records
        assert found.issuperset(self.records)
        for group, offset in self.offsets.items():
            assert storage.groups[group].offsets["t"][0] >= offset
        versions = [record.aggregate_version for record in storage.partition("e", 0).records()]
        assert versions == list(range(1, len(versions) + 1))


def steps(seed, life, worker):
    rng = random.Random(f"{seed} {life} {worker}")
    for step in range(life * STEPS, (life + 1) * STEPS):
        records = [
            Record(payload=b"%d %d %d" % (worker, step, n)) for n in range(rng.randint(1, 3))
        ]
        kind = rng.choice(["publish", "publish", "enqueue", "event", "commit", "checkpoint"])
        yield kind, step, rng.randrange(3), records


def event(version, records):
    return Record(key=b"k", aggregate_version=version + 1, payload=records[0].payload)


def with_threads(log_dir, disk, ledger, plans):
    def work(worker):
        begin.wait()
        for kind, step, partition, records in plans[worker]:
            with suppress(StoreError):
                if kind == "publish":
                    ledger.stored("t", partition, storage.publish("t", partition, records), records)
                elif kind == "enqueue":
                    offsets = storage.enqueue("t", partition, records)
                    storage.partition("t", partition).flush()
                    ledger.stored("t", partition, offsets, records)
                elif kind == "event":
                    record = event(storage.aggregates("e", 0).version(b"k"), records)
                    ledger.stored("e", 0, [storage.append_event("e", 0, record)], [record])
                elif kind == "commit":
                    storage.commit_offsets(f"g{worker}", "t", {0: step})
                    ledger.offsets[f"g{worker}"] = step
                else:
                    storage.checkpoint()

    runtime = BlockingRuntime.start(log_dir, SETTINGS, this_machine(Durable(disk)))
    storage, begin, disk.armed = runtime.storage, threading.Barrier(WORKERS), True
    assert storage is not None, runtime.diagnostics
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(work, range(WORKERS)))
    with suppress(StoreError):
        runtime.close()


def with_tasks(log_dir, disk, ledger, plans):
    async def work(storage, worker):
        for kind, step, partition, records in plans[worker]:
            with suppress(StoreError):
                if kind in {"publish", "enqueue"}:
                    offsets = await storage.publish("t", partition, records).durable()
                    ledger.stored("t", partition, offsets, records)
                elif kind == "event":
                    found = storage.topics.partition("e", 0)
                    await found.events.ensure_loaded()
                    record = event(found.events.version(b"k"), records)
                    offsets = await (await found.append_event(record)).durable()
                    ledger.stored("e", 0, offsets, [record])
                elif kind == "commit":
                    await storage.commit_offsets(f"g{worker}", "t", {0: step}).durable()
                    ledger.offsets[f"g{worker}"] = step
                else:
                    await storage.checkpoint()

    async def main():
        runtime = await Runtime.start(log_dir, SETTINGS, this_machine(Durable(disk)))
        assert runtime.storage is not None, runtime.diagnostics
        disk.armed = True
        await asyncio.gather(*(work(runtime.storage, worker) for worker in range(WORKERS)))
        with suppress(StoreError):
            await runtime.close()

    asyncio.run(main())


@pytest.fixture
def quick_switches():
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(usual)


@pytest.mark.usefixtures("quick_switches")
@pytest.mark.parametrize("share", [with_threads, with_tasks])
def test_whatever_a_caller_was_told_is_in_the_log(tmp_path, size, share):
    failures = 0
    for seed in range(size(2, 40)):
        log_dir, ledger, disk = str(tmp_path / str(seed)), Ledger(), Disk(seed)
        with BlockingRuntime.start(log_dir, SETTINGS) as runtime:
            runtime.storage.create_topic("t", {"partitions": 3})
            runtime.storage.create_topic("e", {"partitions": 1, "event_sourcing": True})
            for worker in range(WORKERS):
                runtime.storage.register_group(f"g{worker}", "t", 3)
        for life in range(LIVES):
            share(log_dir, disk, ledger, [steps(seed, life, it) for it in range(WORKERS)])
            disk.armed = False
        with BlockingRuntime.start(log_dir, SETTINGS) as runtime:
            assert runtime.storage is not None, (seed, runtime.diagnostics)
            ledger.compare(runtime.storage)
        failures += disk.failures
    assert failures
