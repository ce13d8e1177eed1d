"""Fill a store through a real broker, and read it as consumers do."""

import asyncio
import random
from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import NamedTuple

from server.running import RunningBroker

from campaigns.incidents.history import Files, copy_of
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.client import Client, Consumer, CursusError, EventStore, Producer, Record
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log_settings import LogSettings

TOPICS = {
    "plain": {},
    "keyed": {},
    "compacted": {"cleanup_policy": "compact"},
    "events": {"event_sourcing": True},
    "transactions": {},
}
#: These groups read the topic ``plain``.
GROUPS = ("early", "late")
AGGREGATES = ("cart-0", "cart-1", "cart-2")
_SETTINGS = Settings(log=LogSettings(log_index_size_bytes=512, log_min_cleanable_dirty_ratio=0.01))


class Reader(NamedTuple):
    """A consumer of a topic, or the reader of one ``aggregate``."""

    topic: str
    committed_only: bool = True
    aggregate: str = ""

    async def read(self, client: Client, start: int = 0) -> tuple[list[Record], CursusError | None]:
        """Return what has arrived, and the error that has ended the read."""
        records = []
        try:
            if self.aggregate:
                return list(
                    (await EventStore(client, self.topic).read(self.aggregate)).events
                ), None
            options = {"start": start, "committed_only": self.committed_only}
            async with Consumer(client, self.topic, until="end", **options) as consumer:
                async for record in consumer:
                    records += [record]
        except CursusError as error:
            return records, error
        return records, None


READERS = [Reader(*it) for it in product(TOPICS, (True, False))]
READERS += [Reader("events", aggregate=key) for key in AGGREGATES]


@dataclass
class Store:
    #: The ledger: the keys and values that each topic has acknowledged, and the groups' offsets.
    sent: dict[str, list[tuple[bytes, bytes]]] = field(default_factory=lambda: defaultdict(list))
    offsets: dict[str, int] = field(default_factory=dict)
    #: What each reader receives before any damage. It adds the fields that the broker assigns.
    served: dict[Reader, list[Record]] = field(default_factory=dict)
    files: Files = field(default_factory=dict)
    #: Every version of every log, whose sectors a disk could return by mistake.
    old_logs: list[tuple[str, bytes]] = field(default_factory=list)


def start_broker(log_dir: Path) -> RunningBroker:
    return RunningBroker(log_dir, log_index_size_bytes=1 << 20)


def connect(broker: RunningBroker, rng: random.Random) -> Client:
    return Client(f"127.0.0.1:{broker.port}", random=rng)


async def fill_store(log_dir: Path, rng: random.Random) -> Store:
    """Give each log two closed segments and an active one."""
    store = Store()
    for day in range(3):
        if day:
            await asyncio.to_thread(_roll_and_compact, log_dir)
        with start_broker(log_dir) as broker:
            async with connect(broker, rng) as client:
                for topic, options in TOPICS.items() if day == 0 else ():
                    await client.create_topic(topic, 1, **options)
                await _work(client, rng, store)
                store.served = {it: (await it.read(client))[0] for it in READERS}
        store.files = copy_of(log_dir)
        store.old_logs += [(it, file[0]) for it, file in store.files.items() if it.endswith(".log")]
    _compare_with_ledger(store)
    return store


def _roll_and_compact(log_dir: Path) -> None:
    """A broker's own segments are too large for a thousand copies."""
    machine = replace(this_machine(), compact=compact_copies)
    with BlockingRuntime.start(str(log_dir), _SETTINGS, machine) as runtime:
        for log in runtime.storage.partitions.values():
            log.roll()
        assert runtime.storage.compact("compacted", 0).records_removed


async def _work(client: Client, rng: random.Random, store: Store) -> None:
    def note(topic: str, key: str = "") -> bytes:
        value = rng.randbytes(rng.choice([5, 20, 20, 100, 700])).hex().encode()
        store.sent[topic].append((key.encode(), value))
        return value

    events = EventStore(client, "events")
    async with Producer(client) as producer:
        await asyncio.gather(*(producer.send("plain", note("plain")) for _ in range(40)))
        for topic, _ in product(("keyed", "compacted"), range(16)):
            key = f"key-{rng.randrange(12)}"
            await producer.send(topic, note(topic, key), key=key)
    for key in rng.sample(AGGREGATES * 3, 9):
        version = await events.version(key) + 1
        await events.append(key, note("events", key), version=version, event_type="Added")
    for commits in rng.sample([True, True, True, False], 4):
        async with client.transaction(f"teller-{rng.randrange(2)}") as transaction:
            for _ in range(rng.randint(1, 3)):
                await transaction.put("transactions", note("transactions") if commits else b"no")
            if not commits:
                await transaction.flush()
                await transaction.abort()
    for group in GROUPS:
        async with Consumer(client, "plain", group=group, commit=None) as consumer:
            for _ in range(rng.randint(1, 3)):
                store.offsets[group] = (await anext(consumer)).offset + 1
                await consumer.commit()


def _compare_with_ledger(store: Store) -> None:
    for reader, records in store.served.items():
        sent = [it for it in store.sent[reader.topic] if reader.aggregate in {"", it[0].decode()}]
        served = [(it.key, it.value) for it in records if not it.transaction_marker]
        if reader.topic == "compacted":
            assert dict(served) == dict(sent), f"{reader} lacks the latest values"
            sent = [sent[it.offset] for it in records]
        assert served == sent, f"{reader} does not receive what was sent"
