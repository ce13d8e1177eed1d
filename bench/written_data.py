"""Let a broker with default settings write a log directory, and zero one sector of it."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path
from typing import Final

from bench.damaged_data import SECTOR
from bench.server import served
from cursus.client import Client, EventStore, Producer
from cursus.client.batches import Extras
from cursus.client.network.requests import run_pipelined

_EVENTS_OF_AGGREGATE: Final = 20
_RECORDS_OF_TRANSACTION: Final = 5
#: Transactions have no batches, so this many are written at the same time.
_WRITERS: Final = 50
_TEXT: Final = random.Random(1).randbytes(2048).hex().encode()


def _value(number: int) -> bytes:
    """Text of 100 to 163 bytes."""
    at = number * 7919 % 2039
    return _TEXT[at : at + 100 + at % 64]


async def _put(client: Client, topics: list[str], partitions: int, count: int) -> None:
    for topic in topics:
        await client.create_topic(topic, partitions)
    async with Producer(client) as producer:
        for number in range(count):
            topic = topics[number * len(topics) // count]
            await producer.put(topic, _value(number), key=b"key-%06d" % (number % 50_000))


async def _records(client: Client, count: int) -> None:
    """One topic with four partitions."""
    await _put(client, ["orders"], 4, count)


async def _segment(client: Client, count: int) -> None:
    """One topic with one partition."""
    await _put(client, ["clicks"], 1, count)


async def _partitions(client: Client, count: int) -> None:
    """A topic of ten partitions for every 10,000 records."""
    await _put(client, [f"orders-{n:03}" for n in range(max(count // 10_000, 2))], 10, count)


def _list_aggregates(events: int) -> list[str]:
    return [f"account-{number}" for number in range(events // _EVENTS_OF_AGGREGATE)]


async def _events(client: Client, count: int) -> None:
    """Aggregates of twenty events in four partitions."""
    await client.create_topic("accounts", 4, event_sourcing=True)
    keys = _list_aggregates(count)
    async with Producer(client) as producer:
        for number, (version, key) in enumerate(product(range(1, _EVENTS_OF_AGGREGATE + 1), keys)):
            extras = Extras("Paid", schema_version=1, aggregate_version=version)
            await producer.put("accounts", _value(number), key=key, extras=extras)


async def _snapshots(client: Client, count: int) -> None:
    """The same events, and a snapshot for each aggregate."""
    await _events(client, count)
    store, keys = EventStore(client, "accounts"), _list_aggregates(count)
    await run_pipelined(lambda key: store.save_snapshot(key, _value(len(key)), version=1), keys)


async def _transactions(client: Client, count: int) -> None:
    """Transactions of five records in four partitions."""
    await client.create_topic("ledger", 4)

    async def write(first: int) -> None:
        for number in range(first, count // _RECORDS_OF_TRANSACTION, _WRITERS):
            async with client.transaction(f"writer-{first}") as transaction:
                for part in range(_RECORDS_OF_TRANSACTION):
                    await transaction.put(
                        "ledger", _value(number + part), key=f"key-{number + part}"
                    )

    await asyncio.gather(*map(write, range(_WRITERS)))


KINDS: Final[dict[str, Callable[[Client, int], Awaitable[None]]]] = {
    "records": _records,
    "segment": _segment,
    "events": _events,
    "snapshots": _snapshots,
    "partitions": _partitions,
    "transactions": _transactions,
}


def write(log_dir: Path, kind: str, count: int) -> float:
    """Write ``count`` records of one of the :data:`KINDS`. Return the seconds that this took."""

    async def connected(port: int) -> None:
        async with Client(f"127.0.0.1:{port}", timeout=600) as client:
            await KINDS[kind](client, count)

    with served(log_dir) as server:
        start = time.perf_counter()
        asyncio.run(connected(server.port))
        return time.perf_counter() - start


def zero_a_sector(log_dir: Path, topics: str = "[!_]*") -> None:
    """Damage the middle of the largest segment of the topics that match a pattern."""
    victim = max(sorted(log_dir.glob(f"{topics}/*.log")), key=lambda path: path.stat().st_size)
    with victim.open("r+b") as log:
        log.seek(victim.stat().st_size // 2 // SECTOR * SECTOR)
        log.write(bytes(SECTOR))
