"""The taxi application that ``days.py`` runs on a real engine, with a ledger of its writes.

The ledger records what the engine has acknowledged.

``billing`` turns each ride into a payment, exactly once. The other groups commit after they have
read. ``trips`` has aggregates. The office protects some of its topics, and compacts one. The same
code runs before an accident and after the recovery.
"""

import random
from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from campaigns.incidents.invariants import consume_all
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.broker.topics import partition_of
from cursus.formats.record import Record

OFFICE = ("drivers", "tariffs", "wages")
TOPICS = {
    "rides": {"partitions": 2},
    "payments": {"partitions": 2},
    "trips": {"partitions": 1, "event_sourcing": True},
    "offers": {"partitions": 1, "partitioner": "round_robin"},
    "clicks": {"partitions": 1, "retention_bytes": 1500, "auth_policy": "acl", "read_acl": ["ads"]},
    **{name: {"partitions": 1} for name in OFFICE},
}
GROUPS = {"billing": "rides", "notify": "rides", "audit": "payments", "mail": "offers"}
AGGREGATES = [f"trip-{number}" for number in range(5)]


class Entry(NamedTuple):
    """A record. No two records have the same value. Only events have a version."""

    topic: str
    partition: int
    key: str
    value: str
    version: int = 0


@dataclass
class Ledger:
    #: The offset of each record that the broker must serve, in the order of the logs.
    records: dict[Entry, int] = field(default_factory=dict)
    #: Records that were deleted, truncated or have expired.
    removed: frozenset[Entry] = frozenset()
    #: Each group with each record that it has processed and committed.
    processed: frozenset[tuple[str, Entry]] = frozenset()
    #: The version and the state of the last snapshot of each aggregate.
    snapshots: dict[str, tuple[int, str]] = field(default_factory=dict)
    #: The settings that the application has given to each topic.
    settings: dict[str, dict] = field(default_factory=dict)

    def version(self, key):
        return max((entry.version for entry in self.records if entry.key == key), default=0)


class Application:
    """Each step replaces ``ledger``, so an earlier ledger stays as it was."""

    def __init__(self, storage, rng: random.Random, ledger: Ledger, serial: int = 0):
        self.storage, self.rng, self.ledger, self.serial = storage, rng, ledger, serial
        #: What each group has received from this run of the application.
        self.received = defaultdict(list)

    def set_up(self):
        """Create what does not exist, as the application does at each start."""
        for name, definition in TOPICS.items():
            if name not in self.storage.topics:
                self.ledger = self._without_settings(name)
                self.configure(name, **definition)
        for group, topic in GROUPS.items():
            if group not in self.storage.groups:
                self.storage.register_group(group, topic, TOPICS[topic]["partitions"])

    def configure(self, topic, **changes):
        """Create a topic, or change its settings."""
        settings = self.ledger.settings.get(topic, {}) | changes
        if topic in self.storage.topics:
            self.storage.alter_topic(topic, settings)
        else:
            self.storage.create_topic(topic, settings)
        self.ledger = replace(self.ledger, settings=self.ledger.settings | {topic: settings})

    def delete(self, topic):
        self.storage.delete_topic(topic)
        self.ledger = self._without_settings(topic)
        self.remove(topic)

    def truncate(self, topic):
        self.storage.truncate_topic(topic, self.storage.topics[topic].revision)
        self.remove(topic)

    def _without_settings(self, topic):
        rest = {name: given for name, given in self.ledger.settings.items() if name != topic}
        return replace(self.ledger, settings=rest)

    def note(self, records=(), processed=(), snapshots=(), removed=()):
        old, removed = self.ledger, frozenset(removed)
        kept = {entry: offset for entry, offset in old.records.items() if entry not in removed}
        self.ledger = Ledger(
            kept | dict(records),
            old.removed | removed,
            old.processed | frozenset(processed),
            old.snapshots | dict(snapshots),
            old.settings,
        )

    def value(self, what):
        self.serial += 1
        return f"{what}-{self.serial}/" + "v" * self.rng.choice([5, 30, 90])

    def served(self, topic, partition, start=0):
        """The records from ``start`` on, as a consumer gets them, with their offsets."""
        found = []
        for record in consume_all(self.storage, (topic, partition)):
            key, value = (text.decode(errors="replace") for text in (record.key, record.payload))
            if record.offset >= start:
                entry = Entry(topic, partition, key, value, record.aggregate_version)
                found.append((entry, record.offset))
        return found

    def publish(self, topic="rides", partition=None, count=None, key="customer", padding=0):
        if partition is None:
            partition = self.rng.randrange(self.storage.topics[topic].partitions)
        entries = [
            Entry(topic, partition, key, self.value(topic) + "v" * padding)
            for _ in range(count or self.rng.randint(2, 6))
        ]
        records = [Record(key=item.key.encode(), payload=item.value.encode()) for item in entries]
        self.note(zip(entries, self.storage.publish(topic, partition, records), strict=True))

    def poll(self, group, most):
        """Receive up to ``most`` records of each partition. Return them and the next offsets."""
        topic, entries, offsets = GROUPS[group], [], {}
        committed = self.storage.groups[group].offsets.get(topic, {})
        for partition in range(self.storage.groups[group].partition_count):
            unread = self.served(topic, partition, committed.get(partition, 0))
            if taken := unread[:most]:
                entries += [entry for entry, _ in taken]
                end = self._find_readable_end(topic, partition)
                offsets[partition] = end if taken == unread else taken[-1][1] + 1
        self.received[group] += entries
        return entries, offsets

    def _find_readable_end(self, topic, number):
        """This is below the high watermark if a lost marker blocks the consumers."""
        engine = self.storage.inner
        partition = engine.topics.partition(topic, number)
        log = partition.log
        return partition.visibility.advance_last_stable_offset(
            engine.decision, log.log_start, log.hwm
        )

    def read(self, group, most=None):
        entries, offsets = self.poll(group, most)
        if entries:
            self.storage.commit_offsets(group, GROUPS[group], offsets)
            self.note(processed=[(group, entry) for entry in entries])

    def bill(self, most=None, commit=True):
        rides, offsets = self.poll("billing", most)
        if not rides:
            return
        payments = [
            Entry(
                "payments", self.rng.randrange(2), ride.value.partition("/")[0], self.value("pay")
            )
            for ride in rides
        ]
        ends = [self.storage.partition("payments", number).hwm for number in range(2)]
        self.storage.run(self._transaction(payments, offsets, commit))
        if commit:
            written = {}
            for payment in payments:
                written[payment] = ends[payment.partition]
                ends[payment.partition] += 1
            self.note(written, [("billing", ride) for ride in rides])

    async def _transaction(self, payments, offsets, commit):
        engine = self.storage.inner
        coordinator, journal = engine.coordinator, engine.transactions.journal
        state = coordinator.initialise("billing-1")
        owner = Owner(state.id, state.producer, state.epoch)
        coordinator.begin(owner)
        for number, item in enumerate(payments, 1):
            request = StageRequest(number, item.topic, item.partition, item.key, item.value)
            coordinator.stage_record(owner, request, item.partition)
        coordinator.stage_offsets(owner, "rides", ("billing", "member", 1), offsets)
        await journal.wait_for_latest_state(owner.id)
        if commit:
            coordinator.decide(owner)
            await engine.transactions.finish(owner.id)
        else:
            coordinator.abort(owner)
            await journal.wait_for_latest_state(owner.id)

    def aggregate(self, key):
        """The partition of an aggregate, and the aggregates of this partition."""
        for number in range(self.storage.topics["trips"].partitions):
            self.storage.aggregates("trips", number)
        _, number = partition_of(self.storage.inner.topics, "trips", key.encode()).key
        return number, self.storage.aggregates("trips", number)

    def append(self, key=None):
        key = key or self.rng.choice(AGGREGATES)
        number, aggregates = self.aggregate(key)
        entry = Entry("trips", number, key, self.value("leg"), aggregates.version(key.encode()) + 1)
        record = Record(
            key=key.encode(),
            payload=entry.value.encode(),
            event_type=b"Moved",
            aggregate_version=entry.version,
        )
        self.note({entry: self.storage.append_event("trips", number, record)})

    def save_snapshot(self):
        key = self.rng.choice(AGGREGATES)
        if version := self.ledger.version(key):
            state = self.value("state")
            self.aggregate(key)[1].save_snapshot(key.encode(), version, state.encode())
            self.note(snapshots={key: (version, state)})

    def remove(self, topic, below=float("inf"), partition=None):
        records = self.ledger.records.items()
        gone = (entry for entry, at in records if entry.topic == topic and at < below)
        self.note(removed=[entry for entry in gone if partition in {None, entry.partition}])

    def compact(self, topic):
        """The broker leaves a log alone unless enough of it is superseded."""
        if self.storage.compact(topic, 0).records_removed:
            entries = [entry for entry in self.ledger.records if entry.topic == topic]
            last = {entry.key: entry for entry in entries}
            self.note(removed=[entry for entry in entries if last[entry.key] != entry])

    def expire(self, topic, partition):
        self.storage.retain(topic, partition)
        self.remove(topic, self.storage.partition(topic, partition).log_start, partition)
