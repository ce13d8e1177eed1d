"""Measure a store with many finished transactions, or many events, against plain records.

    python -m bench aged              100,000 transactions, a million events, a million records
    python -m bench "tenfold aged"    ten times as many of each, once

The times are CPU times of all processes, and include the startup of Python. The memory is the peak
of all processes together, or the resident peak of one process if that is higher. ``recover`` is a
rebuild, which keeps the offsets.
"""

import asyncio
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import aged_data
from bench.aged_data import TOPIC
from bench.harness import Benchmark, Figures, Goal, Scale, ratio
from bench.index import Command, built
from bench.server import TICKS, Started, started
from bench.written_data import zero_a_sector
from cursus.client import Client, Consumer, EventStore

RECORDS: Final = 1_000_000
TRANSACTIONS: Final = 100_000
_TIMES_PLAIN: Final = {"restart": 2, "verdict": 2, "salvage": 1.5, "build": 5, "serving": 1.2}
_MIB: Final = {"restart": 100, "verdict": 90, "salvage": 100, "build": 200}
_TENFOLD_MIB: Final = {"restart": 200, "verdict": 200, "salvage": 200, "build": 400}
#: No broker starts on a zeroed sector, so only these commands are measured with one.
_COMMANDS: Final = ("verdict", "salvage", "build", "update")


def benchmarks() -> list[Benchmark]:
    """The benchmarks of an old store."""
    zeroed = [
        Goal(f"zeroed_{work}{of}_to_intact", at_most=1.5)
        for work in _COMMANDS
        for of in ("", "_mib")
    ]
    times = [Goal(f"{work}_to_plain", at_most=most) for work, most in _TIMES_PLAIN.items()]
    times.append(Goal("update_to_build", at_most=0.2))
    memory, tenfold_memory = (
        [Goal(f"{work}_mib", at_most=most) for work, most in limits.items()]
        for limits in (_MIB, _TENFOLD_MIB)
    )
    of_events = [Goal("first_key_to_restart", at_most=0.5), Goal("consumer_to_plain", at_most=2)]
    return [
        Benchmark("aged transactions", transactions, [*times, *memory, *zeroed]),
        Benchmark("aged events", events, of_events),
        Benchmark(
            "tenfold aged transactions", partial(transactions, size=10), [*tenfold_memory, *zeroed]
        ),
        Benchmark(
            "tenfold aged events",
            partial(events, size=10),
            [*of_events, Goal("first_key_mib", at_most=350)],
        ),
    ]


class _Costs:
    """The CPU seconds of each work in each run, and its highest memory in MiB."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)
        self.mib: Figures = {}

    def add(self, work: str, seconds: float, kib: int = 0) -> None:
        self.seconds[work].append(max(seconds, 1 / TICKS))
        if kib:
            self.mib[work] = max(self.mib.get(work, 0), kib / 1024)

    def add_command(self, work: str, command: Command) -> None:
        self.add(work, command.cpu_seconds, command.highest_kib)

    def describe(self, works: Iterable[str]) -> Figures:
        found = {}
        for work in works:
            found[f"{work}_cpu_s"] = median(self.seconds[work])
            if work in self.mib:
                found[f"{work}_mib"] = self.mib[work]
        return found


def _prepare(place: Path, kind: str, count: int) -> Path:
    log_dir = place / kind
    aged_data.KINDS[kind](log_dir, count)
    with started(log_dir):
        return log_dir  # the first start creates files, so it is not measured


def _plan(scale: Scale, size: int) -> tuple[int, int]:
    """The number of plain records, and the number of runs."""
    return 4000 if scale.quick else size * RECORDS, min(scale.runs, 3 if size == 1 else 1)


def transactions(scale: Scale, size: int = 1) -> Figures:
    """Run a broker and each command on transactions, on plain records, and after damage."""
    (records, runs), costs = _plan(scale, size), _Costs()
    count = records * TRANSACTIONS // RECORDS
    with scale.place() as place:
        plain, intact = _prepare(place, "records", records), _prepare(place, "transactions", count)
        zeroed = place / "zeroed"
        subprocess.run(["cp", "-a", intact, zeroed], check=True)  # keeps the holes
        zero_a_sector(zeroed)
        visible = {
            "plain_": (plain, records),
            "": (intact, aged_data.RECORDS_OF_TRANSACTION * count),
        }
        for run in range(runs):
            for prefix, (log_dir, expected) in visible.items():
                with started(log_dir) as broker:
                    costs.add(f"{prefix}restart", broker.processor_time, broker.measure_memory())
                    _consume(costs, prefix, broker, expected + run)  # each update adds a record
                _run_commands(costs, prefix, log_dir, place / "work")
            _run_commands(costs, "zeroed_", zeroed, place / "work", damaged=True)
        recover = Command("recover", str(zeroed), "-o", str(place / "recovered"), code=3)
        costs.add_command("recover", recover)
    spent = costs.seconds
    found = costs.describe([*_TIMES_PLAIN, "update", "recover"])
    found |= {f"{work}_to_plain": ratio(spent, work, f"plain_{work}") for work in _TIMES_PLAIN}
    found["update_to_build"] = ratio(spent, "update", "build")
    for work in _COMMANDS:
        found[f"zeroed_{work}_to_intact"] = ratio(spent, f"zeroed_{work}", work)
        found[f"zeroed_{work}_mib_to_intact"] = costs.mib[f"zeroed_{work}"] / costs.mib[work]
    return found | costs.describe(f"plain_{work}" for work in (*_TIMES_PLAIN, "update"))


def _run_commands(
    costs: _Costs, prefix: str, log_dir: Path, work: Path, *, damaged: bool = False
) -> None:
    work.mkdir()
    verdict = Command("verdict", str(log_dir), code=5 if damaged else 0)
    salvage = Command("salvage", str(log_dir), "-o", str(work / "saved"), code=3 if damaged else 0)
    build = built(log_dir, work / "logs.db")
    aged_data.append_record(log_dir)
    update = built(log_dir, work / "logs.db", "--update")
    for name, command in zip(_COMMANDS, (verdict, salvage, build, update), strict=True):
        costs.add_command(prefix + name, command)
    shutil.rmtree(work)


def _consume(costs: _Costs, prefix: str, broker: Started, expected: int) -> None:
    """Read all records, and add what that costs the broker and the consumer."""

    async def count_records() -> int:
        count = 0
        async with (
            Client(broker.address, timeout=600) as client,
            Consumer(client, TOPIC, until="end") as consumer,
        ):
            while records := await consumer.get_many():
                count += sum(1 for record in records if record.value)
        return count

    theirs, ours = broker.processor_time, time.process_time()
    found = asyncio.run(count_records())
    costs.add(f"{prefix}consumer", time.process_time() - ours)
    costs.add(f"{prefix}serving", broker.processor_time - theirs)
    assert found == expected, f"the consumer received {found} of {expected} records"


def events(scale: Scale, size: int = 1) -> Figures:
    """Measure the first new key after a start, and a consumer of all events."""

    async def append(address: str, key: str) -> None:
        async with Client(address, timeout=600) as client:
            await EventStore(client, TOPIC).append(key, "opened", version=1)

    (count, runs), costs = _plan(scale, size), _Costs()
    with scale.place() as place:
        plain, store = _prepare(place, "records", count), _prepare(place, "events", count)
        for run in range(runs):
            with started(store) as broker:
                ready = broker.processor_time
                costs.add("restart", ready, broker.measure_memory())
                asyncio.run(append(broker.address, f"new-{run}"))
                costs.add("first_key", broker.processor_time - ready, broker.measure_memory())
                _consume(costs, "", broker, count + run + 1)
            with started(plain) as broker:
                _consume(costs, "plain_", broker, count)
    return costs.describe(["restart", "first_key", "consumer", "plain_consumer"]) | {
        "first_key_to_restart": ratio(costs.seconds, "first_key", "restart"),
        "consumer_to_plain": ratio(costs.seconds, "consumer", "plain_consumer"),
    }
