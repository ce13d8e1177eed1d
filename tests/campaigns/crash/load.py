"""Run a storage engine under load in a subprocess, for tests that kill or inspect it.

    python -m campaigns.crash.load LOG_DIR SEED [steady|appending]

Eleven clients on one event loop, with real threads in the executor, publish, commit, append
events, decide transactions, create and delete topics, grow them; retention, compaction and
checkpoints come by the store's own clock, at intervals of milliseconds. Each line on stdout is
a JSON array: what is about to happen where that takes something away (``will``), and what was
acknowledged (``did``), written in one ``write`` *after* the engine's answer. A line that was
written reaches whoever holds the other end of the pipe, whatever becomes of us. With
``steady`` no topic comes or goes, and maintenance comes as seldom as it does with a broker,
in proportion. With ``appending`` records and offsets are written, and nothing is ever taken
away. Upkeep that fails is a failure of the load.
"""

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

from cursus.broker.machine import this_machine
from cursus.broker.runtime import Runtime
from cursus.broker.settings import Settings, UpkeepSettings
from cursus.broker.storage import Storage
from cursus.broker.upkeep import Upkeep
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings

Act = Callable[[random.Random], Coroutine[Any, Any, None]]
SETTINGS = Settings(
    log=LogSettings(
        log_segment_bytes=16_384,
        log_index_size_bytes=4096,
        log_index_interval_bytes=1024,
        log_retention_hours=-1,
        log_retention_bytes=60_000,
        log_min_cleanable_dirty_ratio=0.05,
        log_segment_roll_ms=400,
    ),
    upkeep=UpkeepSettings(log_retention_check_interval_ms=20, log_compaction_check_interval_ms=30),
)
#: As seldom as with a broker, in proportion, so that whoever reads beside it comes up.
STEADY = replace(
    SETTINGS,
    log=replace(SETTINGS.log, log_segment_roll_ms=0),
    upkeep=UpkeepSettings(
        log_retention_check_interval_ms=4000, log_compaction_check_interval_ms=4000
    ),
)
APPENDING = replace(
    STEADY,
    log=replace(STEADY.log, log_retention_bytes=-1),
    upkeep=UpkeepSettings(
        log_retention_check_interval_ms=86_400_000, log_compaction_check_interval_ms=86_400_000
    ),
)
PACES = {"": SETTINGS, "steady": STEADY, "appending": APPENDING}
TOPICS: dict[str, dict[str, Any]] = {
    "orders": {"partitions": 2, "idempotent": True},
    "logs": {"partitions": 1},
    "prices": {"partitions": 1, "cleanup_policy": "compact"},
    "carts": {"partitions": 1, "event_sourcing": True},
    "queue": {"partitions": 1, "idempotent": True},
}
GROUPS = ("billing", "mailer", "packing")


def print_event(*words: object) -> None:
    """Print one JSON line with a single write, so that a kill cannot leave a part of it."""
    os.write(1, (json.dumps(words) + "\n").encode())


class Load:
    """The clients of one round. ``number`` tells the rounds apart."""

    def __init__(self, storage: Storage, upkeep: Upkeep, number: int) -> None:
        self.storage = storage
        self.upkeep = upkeep
        self.number = number

    async def orders(self, rng: random.Random) -> None:
        """Publish with one idempotent producer per partition, whose sequence survives restarts."""
        partition = rng.randrange(2)
        name = f"desk-{partition}"
        if rng.random() < 0.02:  # whoever is forgotten begins anew, after a kill too
            await self.storage.forget_producers("orders", partition, 0)
        first = self._next("orders", partition, name)
        records = [
            Record(
                payload=f"{self.number}:{first + n}:".encode() + b"x" * rng.randrange(400),
                producer_id=name.encode(),
                sequence=first + n,
            )
            for n in range(rng.randint(1, 5))
        ]
        await self._publish("orders", partition, records)

    def _next(self, topic: str, partition: int, name: str) -> int:
        states = self.storage.topics.partition(topic, partition).producers.state
        return states[name].sequence + 1 if name in states else 1

    async def logs(self, rng: random.Random) -> None:
        records = [
            Record(payload=f"{self.number}.{rng.randrange(10**9)}".encode() + b"y" * 120)
            for _ in range(rng.randint(1, 20))
        ]
        await self._publish("logs", 0, records)

    async def queue(self, rng: random.Random) -> None:
        """Pipeline several batches, and then wait for their acknowledgements."""
        accepted = []
        for _ in range(rng.randint(1, 5)):
            first = self._next("queue", 0, "till")
            records = [
                Record(
                    payload=f"{self.number}:{first + n}:".encode() + b"q" * rng.randrange(200),
                    producer_id=b"till",
                    sequence=first + n,
                )
                for n in range(rng.randint(1, 12))
            ]
            accepted.append((self.storage.publish("queue", 0, records), records))
        for answer, records in accepted:
            offsets = await answer.durable()
            contents = [["", record.payload.decode()] for record in records]
            print_event("did", "publish", "queue", 0, offsets.start, contents)

    async def prices(self, rng: random.Random) -> None:
        key = f"item-{rng.randrange(12)}"
        record = Record(key=key.encode(), payload=os.urandom(40).hex().encode())
        await self._publish("prices", 0, [record])

    async def _publish(self, topic: str, partition: int, records: list[Record]) -> None:
        before = self.storage.machine.now_ns() // 10**9
        offsets = await self.storage.publish(topic, partition, records).durable()
        after = self.storage.machine.now_ns() // 10**9
        print_event("did", "time", topic, partition, list(offsets), before, after)
        found = [[record.key.decode(), record.payload.decode()] for record in records]
        print_event("did", "publish", topic, partition, offsets.start, found)

    async def carts(self, rng: random.Random) -> None:
        key = f"cart-{rng.randrange(5)}".encode()
        partition = self.storage.topics.partition("carts", 0)
        await partition.events.ensure_loaded()
        version = partition.events.version(key) + 1
        record = Record(
            key=key,
            payload=f"{self.number}-{version}".encode(),
            event_type=b"changed",
            schema_version=1,
            aggregate_version=version,
        )
        offsets = await (await partition.append_event(record)).durable()
        print_event(
            "did", "publish", "carts", 0, offsets.start, [[key.decode(), record.payload.decode()]]
        )
        print_event("did", "event", key.decode(), version)
        if rng.random() < 0.2:
            payload = os.urandom(rng.randint(1, 200))
            print_event("will", "snapshot", key.decode(), version, payload.hex())
            await partition.events.save_snapshot(key, version, payload)
            print_event("did", "snapshot", key.decode(), version, payload.hex())

    async def commits(self, rng: random.Random) -> None:
        name, lifecycle = rng.choice(GROUPS), self.storage.lifecycle
        group = self.storage.groups.get(name)
        if group is None:
            await lifecycle.register_group(name, "orders", 2)
            print_event("did", "register", name, self.storage.groups.epoch(name))
            return
        if rng.random() < 0.01:
            print_event("will", "unregister", name)
            await lifecycle.delete_group(name)
            print_event("did", "unregister", name, self.storage.groups.epoch(name))
            return
        partition = rng.randrange(2)
        offset = group.offsets.get("orders", {}).get(partition, 0) + rng.randrange(1, 4)
        await self.storage.commit_offsets(name, "orders", {partition: offset}).durable()
        print_event("did", "commit", name, group.epoch, partition, offset)

    async def transactions(self, rng: random.Random) -> None:
        """Stage a record and commit it. A decided commit must survive a kill."""
        name, transactions = f"pay-{rng.randrange(3)}", self.storage.transactions
        known = transactions.journal.latest(name)
        epoch = known.epoch + 1 if known is not None else 0
        revision = known.revision if known is not None else 0
        message = tj.StagedRecord(
            "orders",
            rng.randrange(2),
            tj.Message(
                producer_id=f"txn-{name}",
                sequence=1,
                epoch=epoch,
                payload=f"{name}@{epoch}",
                transactional_id=name,
                transaction_state="open",
            ),
        )
        moment = timestamps.parse("2026-09-01T00:00:00Z") + epoch * 10**9
        values: dict[str, Any] = {
            "id": name,
            "producer": f"txn-{name}",
            "epoch": epoch,
            "messages": [message],
            "created_at": moment,
            "updated_at": moment,
        }
        transactions.add({**values, "state": "open", "revision": revision + 1})
        end = transactions.add({**values, "state": "committing", "revision": revision + 2})
        await transactions.journal.until_durable(end)
        print_event("did", "decide", name, epoch, message.partition)
        await transactions.finish(name)

    async def topics(self, rng: random.Random) -> None:
        name, lifecycle = f"churn-{rng.randrange(3)}", self.storage.lifecycle
        known = self.storage.topics.definitions.get(name)
        if known is None:
            await lifecycle.create_topic(name, {"partitions": 1})
            await self.storage.publish(name, 0, [Record(payload=b"first")]).durable()
            print_event("did", "create", name)
        elif known.partitions < 3 and rng.random() < 0.3:
            await lifecycle.alter_topic(name, {"partitions": known.partitions + 1})
        elif rng.random() < 0.5:
            print_event("will", "delete", name)
            await lifecycle.truncate_topic(name, known.revision)
        else:
            print_event("will", "delete", name)
            await lifecycle.delete_topic(name)

    async def maintenance(self, rng: random.Random) -> None:
        """Compact the journal, which no timer does, and report failures of the timed upkeep."""
        await asyncio.sleep(0.02 + 0.2 * rng.random())
        await self.storage.transactions.journal.compact()
        for failure in self.upkeep.failures.values():
            raise RuntimeError(f"upkeep failed: {failure}")
        print_event("did", "upkeep", {f"{a} {b}": n for (a, b), n in self.upkeep.counts.items()})

    def clients(self, pace: str) -> list[Act]:
        """Return one client of each kind, and several of the kinds that can share an fsync."""
        acts = [self.orders, self.logs, self.prices, self.carts, self.commits, self.queue]
        acts += [self.logs, self.prices]
        if pace != "appending":
            acts += [self.transactions, self.maintenance]
        return acts if pace else [*acts, self.topics]


async def repeat_forever(act: Act, seed: str, pace: str) -> None:
    """Repeat ``act`` forever. A concurrent change of a topic or group may refuse it."""
    rng = random.Random(seed)
    while True:
        await asyncio.sleep(0.01 if pace else 0)  # whoever reads beside us shall come up
        try:
            await act(rng)
        except StoreError as error:
            if error.code not in {"topic_lifecycle_in_progress", "txn_state_invalid"}:
                print_event("failed", act.__name__, error.code, str(error))
                raise


async def run(log_dir: str, seed: int, pace: str) -> int:
    behind_ns = 0 if pace else seed % 3 * 100 * 10**9  # the clock goes back in two of three rounds
    machine = replace(this_machine(), now_ns=lambda: time.time_ns() - behind_ns)
    runtime = await Runtime.start(log_dir, PACES[pace], machine)
    if runtime.storage is None or runtime.upkeep is None:
        assert runtime.diagnostics is not None
        print_event("refused", runtime.diagnostics.code, runtime.diagnostics.path)
        return 5
    for name, given in TOPICS.items():
        if name not in runtime.storage.topics.definitions:
            await runtime.storage.lifecycle.create_topic(name, given)
            print_event("did", "create", name)
    print_event("ready")
    load = Load(runtime.storage, runtime.upkeep, seed)
    clients = [
        asyncio.ensure_future(repeat_forever(act, f"{seed} {number}", pace))
        for number, act in enumerate(load.clients(pace))
    ]
    done, _ = await asyncio.wait(clients, return_when=asyncio.FIRST_EXCEPTION)
    print_event("failed", *(repr(client.exception()) for client in done))
    return 1


def main() -> int:
    pace = sys.argv[3] if len(sys.argv) > 3 else ""
    return asyncio.run(run(sys.argv[1], int(sys.argv[2]), pace))


if __name__ == "__main__":
    sys.exit(main())
