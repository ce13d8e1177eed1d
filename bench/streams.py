"""Measure an event store with interleaved aggregates, whose keys are UUIDs.

Each store has a million events: in 1,000 aggregates ("streams long"), or in 250,000 ("streams
short"). The figures are CPU times of the client and the server together. If PostgreSQL and the
extra ``peers`` are installed, the same work runs on the ``eventsourcing`` library, in turns.

"streams adjacent" is the opposite case: one aggregate whose events follow each other in the log. It
compares the broker's CPU time for a load with that for a consumer that reads the same records.
"""

import asyncio
import random
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Final, Protocol
from uuid import UUID

from bench import aged_data
from bench.harness import Benchmark, Figures, Goal, Scale, ratio
from bench.index import Command
from bench.server import Started, started
from cursus.client import Client, Consumer, EventStore

EVENTS: Final = 1_000_000
ADJACENT_EVENTS: Final = 30_000


class Store(Protocol):
    """One side of the comparison."""

    def measure_server(self) -> float: ...

    async def append(self, key: UUID, version: int) -> None: ...

    async def load(self, key: UUID) -> int: ...


class _Cursus:
    def __init__(self, broker: Started, client: Client) -> None:
        self._broker, self._store = broker, EventStore(client, aged_data.TOPIC)

    def measure_server(self) -> float:
        return self._broker.processor_time

    async def append(self, key: UUID, version: int) -> None:
        await self._store.append(str(key), "x" * 78, version=version)

    async def load(self, key: UUID) -> int:
        return len((await self._store.read(str(key))).events)


def benchmarks() -> list[Benchmark]:
    """The benchmarks of long, short and adjacent streams."""
    of_long = [Goal("load_to_postgres", at_most=2)] if _has_peers() else []
    of_short = [Goal("start_mib", at_most=140), Goal("verdict_mib", at_most=140)]
    return [
        Benchmark("streams long", partial(measure_streams, versions=1000, loads=100), of_long),
        Benchmark("streams short", partial(measure_streams, versions=4, loads=1000), of_short),
        Benchmark("streams adjacent", measure_adjacent, [Goal("load_to_consume", at_most=1.5)]),
    ]


def _has_peers() -> bool:
    if not (find_spec("eventsourcing") and find_spec("psycopg_pool")):
        return False
    from bench.eventsourcing_peer import find_pg_ctl

    return find_pg_ctl() is not None


def _open_peers(
    place: Path, keys: Sequence[UUID], versions: int, stack: ExitStack
) -> dict[str, Store]:
    if not _has_peers():
        print("not compared: install PostgreSQL and the extra `peers`", file=sys.stderr)
        return {}
    from bench.eventsourcing_peer import open_postgres, open_sqlite

    peers = {
        "sqlite": stack.enter_context(open_sqlite(place)),
        "postgres": stack.enter_context(open_postgres(place)),
    }
    for peer in peers.values():
        peer.fill(keys, versions)
    return {**peers}


def measure_streams(scale: Scale, *, versions: int, loads: int) -> Figures:
    """Measure a verdict, a start with its first request, and ``loads`` loads in each run."""
    keys = aged_data.make_uuids((4000 if scale.quick else EVENTS) // versions)

    async def use_broker(broker: Started, peers: Mapping[str, Store]) -> Figures:
        async with Client(broker.address, timeout=600) as client:
            ours = _Cursus(broker, client)
            await ours.append(UUID(int=0), 1)  # a new key makes the broker load every partition
            start = {
                "start_cpu_s": broker.processor_time,
                "start_mib": broker.measure_memory() / 1024,
            }
            stores = {"cursus": ours, **peers}
            return start | await _take_turns(stores, keys, versions, loads, scale.runs)

    with scale.place() as place, ExitStack() as stack:
        aged_data.write_events(place / "logs", [str(key).encode() for key in keys], versions)
        verdict = Command("verdict", str(place / "logs"))
        peers = _open_peers(place, keys, versions, stack)
        figures = asyncio.run(use_broker(stack.enter_context(started(place / "logs")), peers))
    return figures | {
        "verdict_cpu_s": verdict.cpu_seconds,
        "verdict_mib": verdict.highest_kib / 1024,
    }


def measure_adjacent(scale: Scale) -> Figures:
    """Measure loads of one aggregate, and reads of its topic, in turns."""
    repeats = 1 if scale.quick else 20

    async def use_broker(broker: Started) -> Figures:
        spent: defaultdict[str, list[float]] = defaultdict(list)
        async with Client(broker.address) as client:

            async def load() -> int:
                return await _Cursus(broker, client).load(UUID(int=0))

            async def consume() -> int:
                async with Consumer(client, aged_data.TOPIC, until="end") as events:
                    return len([event async for event in events])

            await load()  # the first request builds the table of the aggregates
            for work in (load, consume) * scale.runs:
                before = broker.processor_time
                assert {await work() for _ in range(repeats)} == {ADJACENT_EVENTS}
                seconds = max(broker.processor_time - before, 0.001)  # it counts in clock ticks
                spent[work.__name__].append(1000 * seconds / repeats)
        return {
            "load_ms": median(spent["load"]),
            "load_to_consume": ratio(spent, "load", "consume"),
        }

    with scale.place() as place:
        aged_data.write_events(place / "logs", [str(UUID(int=0)).encode()], ADJACENT_EVENTS)
        with started(place / "logs") as broker:
            return asyncio.run(use_broker(broker))


async def _take_turns(
    stores: Mapping[str, Store], keys: Sequence[UUID], versions: int, loads: int, runs: int
) -> Figures:
    spent: defaultdict[str, list[float]] = defaultdict(list)

    @contextmanager
    def measure(name: str, work: str) -> Iterator[None]:
        before = time.process_time() + stores[name].measure_server()
        yield
        seconds = time.process_time() + stores[name].measure_server() - before
        spent[f"{name}_{work}"].append(1000 * seconds / loads)

    for run in range(1, runs + 1):
        chosen = random.Random(run).choices(keys, k=loads)
        for name, store in stores.items():
            with measure(name, "load"):
                counts = {await store.load(key) for key in chosen}
            assert counts == {versions}, f"{name} returned {counts} events"
            with measure(name, "append"):
                for version in range(1, loads + 1):
                    await store.append(UUID(int=run), version)
    return {f"{name}_ms": median(values) for name, values in spent.items()} | {
        f"{work}_to_{name}": ratio(spent, f"cursus_{work}", f"{name}_{work}")
        for work in ("load", "append")
        for name in stores
        if name != "cursus"
    }
