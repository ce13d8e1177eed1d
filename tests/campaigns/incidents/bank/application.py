"""A bank on the embedded engine, with a ledger of what the engine has acknowledged.

A transfer writes debits and credits to several partitions of ``postings``. A worker turns each of
the ``orders`` into a receipt, exactly once. ``accounts`` has aggregates with snapshots, and
``limits`` is a compacted table. No two records have the same value.
"""

import asyncio
import random
import shutil
import zlib
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from unittest.mock import patch

from campaigns.incidents.application import Entry
from campaigns.incidents.bank.ledger import Commit, Ledger
from campaigns.incidents.days import make_settings
from campaigns.incidents.invariants import consume_all
from campaigns.incidents.restarts import tolerate_explained_errors
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.broker.machine import this_machine
from cursus.formats.record import Record, encoded_size
from cursus.storage.log.compaction import compact_copies

TOPICS = {
    "postings": {"partitions": 3},
    "orders": {"partitions": 1},
    "receipts": {"partitions": 2},
    "accounts": {"partitions": 1, "event_sourcing": True},
    "limits": {"partitions": 1, "cleanup_policy": "compact"},
}
PARTITIONS = [(name, number) for name, it in TOPICS.items() for number in range(it["partitions"])]
CUSTOMERS = ("alice", "bob", "carol", "dave")
GROUP = "worker"


@dataclass
class View:
    """What the application reads at one moment."""

    records: list[Entry]
    #: The state of each aggregate from its snapshot and later events, and from its events alone.
    states: dict[str, tuple[str, str]]

    def select(self, topic):
        return [entry for entry in self.records if entry.topic == topic]


def apply_events(state: str, events) -> str:
    """Unlike a sum, this state differs for any other sequence of events."""
    for event in events:
        state = f"balance {zlib.crc32((state + event.value).encode()):040}"
    return state


class Bank:
    def __init__(
        self, logs: Path, rng: random.Random, *, reuses_ids: bool, checksums: bool, first_serial=0
    ):
        self.logs, self.rng, self.reuses_ids = logs, rng, reuses_ids
        self.checksums = checksums
        self.tellers = rng.choice([1, 1, 2, 3])
        #: Do the tellers commit at the same time, so that their records can interleave?
        self.is_concurrent = self.tellers > 1 and rng.random() < 0.5
        self.ledger, self.storage, self._serial = Ledger(), None, count(first_serial)
        #: Do some transfers also write a fee to ``receipts``, so that they span two topics?
        self.charges_fees = False

    @contextmanager
    def running(self):
        """Start the engine, and create what does not exist."""
        machine = replace(this_machine(), compact=compact_copies)
        with (
            patch("os.fsync", lambda _: None),  # the power never fails here
            BlockingRuntime.start(
                str(self.logs), make_settings(self.checksums), machine
            ) as runtime,
        ):
            assert runtime.storage, f"the broker refuses to start: {runtime.diagnostics}"
            self.storage = runtime.storage
            for name, definition in TOPICS.items():
                if name not in self.storage.topics:
                    self.storage.create_topic(name, definition)
            if GROUP not in self.storage.groups:
                self.storage.register_group(GROUP, "orders", 1)
            yield

    def run_day(self, *, checkpoints=0, compacts_journal=True):
        """Work in a random order. The day may end with an open transaction."""
        rng = self.rng
        steps = [self.transfer] * 10 + [self._take_orders, self.run_worker] * 4
        steps += [self._book] * 8 + [self._set_limits, self._roll] * 3
        steps += [self.storage.compact_journal] * (rng.random() < 0.6 and compacts_journal)
        steps += [self.storage.checkpoint] * checkpoints
        for step in rng.sample(steps, len(steps)):
            step()
        self.storage.compact("limits", 0)
        if rng.random() < 0.4:
            self.storage.run(self._run_transaction("teller0", self._make_transfer(), "open"))
        if rng.random() < 0.25 and compacts_journal:
            self.storage.compact_journal()

    def resume_work(self):
        """Do a little of each kind of work on a store that may have lost records."""
        steps = [self.transfer, self._take_orders, self.run_worker, self._book, self._set_limits]
        events = self._read("accounts", 0).values()
        for step in self.rng.choices(steps, k=self.rng.choice([0, 4, 12, 12])):
            with tolerate_explained_errors(events):
                step()

    def outdate_snapshots(self):
        """Lose events but not their snapshots, which the broker withdraws at the next event."""
        folder, earlier = self.logs / "accounts", self.logs.with_name("earlier accounts")
        shutil.copytree(folder, earlier)
        with self.running():
            for key in self.rng.sample(CUSTOMERS, 2):
                self._append_event(key)
                self._save_snapshot(key)
        [snapshots] = folder.rglob("*_snapshots.dat")
        shutil.copy2(snapshots, earlier / snapshots.relative_to(folder))
        shutil.rmtree(folder)
        earlier.rename(folder)

    def read_view(self) -> View:
        records = [entry for where in PARTITIONS for entry in self._read(*where).values()]
        return View(records, {key: self._load_states(key) for key in CUSTOMERS})

    def transfer(self):
        async def run_tellers():
            await asyncio.gather(*transactions)

        transactions = [
            self._run_transaction(
                f"teller{number}",
                self._make_transfer(),
                self.rng.choices(["commit", "abort", "open"], [16, 3, 1])[0],
            )
            for number in self.rng.sample(range(self.tellers), 1 + self.is_concurrent)
        ]
        self.storage.run(run_tellers())

    def move_ids_on(self, *, only_unfinished):
        """Give the IDs their next epoch, so that their last states name no topic."""

        async def initialise(name):
            self.storage.inner.coordinator.initialise(name)
            await self.storage.inner.transactions.journal.wait_for_latest_state(name)

        for name, state in sorted(self.storage.transactions.items()):
            if state.state == "open" or not only_unfinished:
                self.storage.run(initialise(name))

    def publish_plain(self, topic, partition, frame_sizes):
        """Publish a record outside any transaction for each size in bytes. 0 means any size."""
        for size in frame_sizes:
            entry = self._make_entry(topic, partition, f"plain-{next(self._serial)}")
            if size:
                entry = entry._replace(value=entry.value.rstrip("v"))
                padding = size - 4 - encoded_size(_to_record(entry))
                entry = entry._replace(value=entry.value + "v" * padding)
            self.storage.publish(topic, partition, [_to_record(entry)])
            self.ledger.written.append(entry)

    def run_worker(self, outcomes=("commit",) * 5 + ("abort",)):
        start = self.storage.groups[GROUP].offsets.get("orders", {}).get(0, 0)
        orders = {at: entry for at, entry in self._read("orders", 0).items() if at >= start}
        receipts = [
            self._make_entry("receipts", self.rng.randrange(2), it.key) for it in orders.values()
        ]
        if receipts:
            outcome, offsets = self.rng.choice(outcomes), {0: max(orders) + 1}
            self.storage.run(self._run_transaction("worker", receipts, outcome, offsets))

    def reuse_versions(self):
        """Bring each aggregate back to its highest version, at which a stale snapshot applies."""
        for key in CUSTOMERS:
            highest = max((it.version for it in self.ledger.written if it.key == key), default=0)
            for _ in range(highest - self._aggregates.version(key.encode())):
                self._append_event(key)

    def _read(self, topic, partition) -> dict[int, Entry]:
        return {it.offset: to_entry(it) for it in consume_all(self.storage, (topic, partition))}

    def _make_entry(self, topic, partition, key, version=0):
        value = f"{topic}-{next(self._serial)}/" + "v" * self.rng.choice([5, 30, 90])
        return Entry(topic, partition, key, value, version)

    def _publish(self, topic, keys):
        entries = [self._make_entry(topic, 0, key) for key in keys]
        records = [Record(key=it.key.encode(), payload=it.value.encode()) for it in entries]
        self.storage.publish(topic, 0, records)
        self.ledger.written += entries

    def _take_orders(self):
        numbers = [next(self._serial) for _ in range(self.rng.randint(2, 4))]
        self._publish("orders", [f"order-{number}" for number in numbers])

    def _set_limits(self):
        self._publish("limits", [f"card-{self.rng.randrange(8)}" for _ in range(5)])

    def _roll(self):
        for where in self.rng.sample(PARTITIONS, 3):
            self.storage.partition(*where).roll()

    def _make_transfer(self):
        rng = self.rng
        entries = [
            self._make_entry("postings", number, CUSTOMERS[number])
            for number in rng.sample(range(3), rng.choice([2, 2, 3]))
            for _ in range(rng.choice([1, 1, 2, 4]))
        ]
        if self.charges_fees and rng.random() < 0.4:
            key = f"fee-{next(self._serial)}"
            entries.append(self._make_entry("receipts", rng.randrange(2), key))
        return entries

    async def _run_transaction(self, role, entries, outcome, offsets=None):
        engine = self.storage.inner
        coordinator, journal = engine.coordinator, engine.transactions.journal
        state = coordinator.initialise(role if self.reuses_ids else f"{role}-{next(self._serial)}")
        owner = Owner(state.id, state.producer, state.epoch)
        coordinator.begin(owner)
        for number, item in enumerate(entries, 1):
            coordinator.stage_record(owner, StageRequest(number, *item[:4]), item.partition)
        if offsets:
            coordinator.stage_offsets(owner, "orders", (GROUP, "member", 1), offsets)
        await journal.wait_for_latest_state(owner.id)
        ledger = self.ledger
        if outcome == "commit":
            coordinator.decide(owner)
            await engine.transactions.finish(owner.id)
            name, offset = (owner.id, owner.epoch), offsets and offsets[0]
            ledger.commits.append(Commit(name, ledger.history, tuple(entries), offset))
            ledger.written += entries
            return
        ledger.uncommitted.update(entries)
        if outcome == "abort":
            coordinator.abort(owner)
            await journal.wait_for_latest_state(owner.id)

    @property
    def _aggregates(self):
        return self.storage.aggregates("accounts", 0)

    def _book(self):
        key = self.rng.choice(CUSTOMERS)
        for _ in range(self.rng.randint(1, 2)):
            self._append_event(key)
        if self.rng.random() < 0.5:
            self._save_snapshot(key)

    def _append_event(self, key):
        entry = self._make_entry("accounts", 0, key, self._aggregates.version(key.encode()) + 1)
        record = Record(
            key=key.encode(),
            payload=entry.value.encode(),
            event_type=b"Booked",
            aggregate_version=entry.version,
        )
        self.storage.append_event("accounts", 0, record)
        self.ledger.written.append(entry)

    def _save_snapshot(self, key):
        version, (state, _) = self._aggregates.version(key.encode()), self._load_states(key)
        self._aggregates.save_snapshot(key.encode(), version, state.encode())

    def _load_states(self, key):
        log = self._read("accounts", 0)
        events = [log[offset] for offset in self._aggregates.offsets(key.encode(), 1)]
        version, state = self._aggregates.snapshot(key.encode()) or (0, b"")
        later = [event for event in events if event.version > version]
        return apply_events(state.decode(errors="replace"), later), apply_events("", events)


def _to_record(entry: Entry) -> Record:
    return Record(entry.topic.encode(), key=entry.key.encode(), payload=entry.value.encode())


def to_entry(record: Record) -> Entry:
    key, value = (text.decode(errors="replace") for text in (record.key, record.payload))
    return Entry(record.topic.decode(), record.partition, key, value, record.aggregate_version)
