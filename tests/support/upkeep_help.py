"""Run a storage engine on real files with a virtual clock, for tests of periodic upkeep.

Upkeep is the work that timers trigger, such as checkpoints, retention and compaction.
"""

import asyncio
import errno
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from cursus import layout
from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.broker.machine import Machine, this_machine
from cursus.broker.settings import Settings, UpkeepSettings
from cursus.broker.upkeep import SWEEP_SECONDS, Upkeep
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import checkpoints
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.storage.blocking_loop import CallersLoop
from cursus.storage.disk.durable import Operation, real_file_system
from cursus.storage.log_settings import LogSettings

CHECKPOINT, MINUTE, HOUR = 250 * 10**6, 60 * 10**9, 3600 * 10**9
SWEEP = int(SWEEP_SECONDS * 1e9)
#: Segments of a few records; whatever is closed is too much.
SMALL = LogSettings(log_segment_bytes=1024, log_index_size_bytes=4096)
SETTINGS = Settings(
    log=SMALL,
    upkeep=UpkeepSettings(
        log_retention_check_interval_ms=60_000,
        log_compaction_check_interval_ms=120_000,
        producer_state_ttl_ms=3_600_000,
    ),
)
DELETES = {"partitions": 1, "retention_bytes": 1}
COMPACTS = {"partitions": 1, "cleanup_policy": "compact"}


class ManualMachine:
    """A machine whose clocks the test moves, and whose disk fails where the test wants it."""

    def __init__(self) -> None:
        self.now = time.time_ns()  # files have the times of this machine
        self.fails: Callable[[Operation], bool] = lambda _: False
        self.code = errno.EIO
        self.kind: Callable[[int, str, str], Exception] = OSError
        self.operations: list[Operation] = []
        self.before: Callable[[Operation], None] = lambda _: None

    def observe(self, operation: Operation) -> None:
        self.before(operation)
        if self.fails(operation):
            raise self.kind(self.code, "injected", operation.path)
        self.operations.append(operation)

    def wait(self, seconds: float) -> None:
        """Advance the clock when the event loop is idle."""
        self.now += max(round(seconds * 1e9), 1)

    @property
    def machine(self) -> Machine:
        machine = this_machine(real_file_system(self.observe))
        return replace(machine, now_ns=lambda: self.now, ticks_ns=lambda: self.now)


class Store:
    """An open storage engine whose upkeep timers are running."""

    def __init__(self, runtime: BlockingRuntime, world: ManualMachine) -> None:
        assert runtime.storage is not None, runtime.diagnostics
        assert runtime.upkeep is not None
        self.runtime = runtime
        self.storage: BlockingStorage = runtime.storage
        self.upkeep: Upkeep = runtime.upkeep
        self.world = world

    def after(self, nanoseconds: int) -> None:
        """Advance the clock, and wait for the upkeep that becomes due."""

        async def go_by() -> None:
            await asyncio.sleep(nanoseconds / 1e9)
            for _ in range(500):  # turns of the loop, in which no time passes
                await asyncio.sleep(0)

        self.storage.run(go_by())

    def fill(self, topic: str, count: int = 12, key: bytes = b"") -> None:
        """Records that do not fit one segment."""
        for number in range(count):
            self.storage.publish(topic, 0, [Record(key=key, payload=b"%d" % number + b"x" * 300)])


@contextmanager
def store(log_dir: Path, world: ManualMachine, settings: Settings = SETTINGS) -> Iterator[Store]:
    begun = world.now
    loop = CallersLoop(lambda: (world.now - begun) / 1e9, world.wait)
    with BlockingRuntime.start(
        str(log_dir), settings, world.machine, loop=loop, upkeep=True
    ) as runtime:
        yield Store(runtime, world)


def hwm_of(log_dir: Path, topic: str) -> int | None:
    path = log_dir / topic / layout.hwm_file_name(0)
    return checkpoints.decode_hwm(path.read_bytes()) if path.exists() else None


def producers_of(log_dir: Path, topic: str) -> dict[str, int]:
    path = log_dir / topic / layout.producers_file_name(0)
    if not path.exists():
        return {}
    found = checkpoints.decode_producers(path.read_bytes()).producers
    return {name: entry.sequence for name, entry in found.items()}


def producer_record(name: str, sequence: int) -> Record:
    """Return the record that the producer ``name`` sends with this sequence number."""
    return Record(payload=b"x", producer_id=name.encode(), sequence=sequence)


def assert_starts_clean(log_dir: Path) -> None:
    """Assert that a broker would start on ``log_dir`` without any repair."""
    with LogDirectory.at(str(log_dir)) as evidence:
        found = plan(evidence)
    assert (found.verdict, found.actions) == ("starts_clean", ())
