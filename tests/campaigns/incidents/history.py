"""Run a seeded workload on a real engine, and keep a ledger of what it acknowledged.

The salvage campaign (``campaign.py``) injects faults into the resulting files. The engine has its
default settings, but may write no checksums.
"""

import os
import random
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.formats.metadata.journal import Message, StagedRecord
from cursus.formats.record import Record
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log_settings import LogSettings

TOPICS = {
    "orders": {"partitions": 2},
    "clicks": {"partitions": 1, "retention_bytes": 4000},
    "prices": {"partitions": 1, "cleanup_policy": "compact"},
    "carts": {"partitions": 1, "event_sourcing": True},
}
PLAIN = [("orders", 0), ("orders", 1), ("clicks", 0), ("prices", 0)]
PARTITIONS = [*PLAIN, ("carts", 0)]
#: The content and the size of each file. An index has 10 MiB, so its final zeros are not kept.
Files = dict[str, tuple[bytes, int]]


@dataclass
class History:
    """``ledger`` maps topic, partition, key, value and version to the offset, if it is known.

    ``copies`` are backups from earlier moments, and ``files`` is the directory at the end.
    """

    ledger: dict = field(default_factory=dict)
    snapshots: set = field(default_factory=set)
    copies: list[Files] = field(default_factory=list)
    files: Files = field(default_factory=dict)


def copy_of(root: Path) -> Files:
    """A history takes hundreds of copies, for which ``pathlib`` is too slow."""
    files = {}
    paths = (f"{folder}/{name}" for folder, _, names in os.walk(root) for name in names)
    for path in sorted(filter(os.path.isfile, paths), key=lambda path: path.split("/")):
        with open(path, "rb", buffering=0) as file:
            data = file.read(512 if path.endswith(".index") else -1)
            files[path.removeprefix(f"{root}/")] = (data, os.fstat(file.fileno()).st_size)
    return files


def put(files: Files, root: Path) -> None:
    for folder in sorted({"", *map(os.path.dirname, files)}):
        (root / folder).mkdir(parents=True, exist_ok=True)
    for name, (data, size) in files.items():
        with open(f"{root}/{name}", "wb", buffering=0) as file:
            file.write(data)
            file.truncate(size)


def run_workload(seed: int, root: Path, checksums: bool = False) -> History:
    """Run a workload in ``root``. A third of the histories end without a shutdown."""
    rng, history = random.Random(f"history {seed}"), History()
    machine = replace(this_machine(), compact=compact_copies)
    settings = Settings(log=LogSettings(log_record_checksums=checksums))
    with BlockingRuntime.start(str(root), settings, machine) as runtime:
        storage = runtime.storage
        work = Workload(rng, storage, history)
        for name, definition in TOPICS.items():
            if name == "carts":
                history.copies.append(copy_of(root))
            storage.create_topic(name, definition)
        storage.register_group("billing", "orders", 2)
        steps = [work.publish, work.event, work.transaction, work.consume, work.upkeep]
        for _ in range(3):
            for step in rng.choices(steps, [8, 3, 2, 1, 3], k=16):
                step()
            storage.checkpoint()
            history.copies.append(copy_of(root))
        work.publish()
        for name in ("pay", "refund"):
            work.transaction(name, rng.choice(["open", "committing", "committed"]))
        killed = copy_of(root)
    history.files = killed if seed % 3 == 2 else copy_of(root)
    return history


class Workload:
    def __init__(self, rng, storage, history):
        self.rng, self.storage, self.history = rng, storage, history
        self.counters = Counter()

    def next(self, counter):
        self.counters[counter] += 1
        return self.counters[counter]

    def value(self):
        return b"%d:" % self.next("value") + b"v" * self.rng.choice([5, 40, 200, 900])

    def publish(self):
        where, producer = self.rng.choice(PLAIN), self.rng.choice([b"", b"till"])
        keys = [b"a", b"b"] if where[0] == "prices" else [b"", b"customer"]
        records = [
            Record(
                key=self.rng.choice(keys),
                payload=self.value(),
                producer_id=producer,
                sequence=self.next(where) if producer else 0,
            )
            for _ in range(self.rng.randint(1, 6))
        ]
        for record, offset in zip(records, self.storage.publish(*where, records), strict=True):
            self.history.ledger[*where, record.key, record.payload, 0] = offset

    def event(self):
        key = self.rng.choice([b"cart-1", b"cart-2"])
        version, value = self.next(key), self.value()
        record = Record(key=key, payload=value, event_type=b"Added", aggregate_version=version)
        offset = self.storage.append_event("carts", 0, record)
        self.history.ledger["carts", 0, key, value, version] = offset
        if self.rng.random() < 0.5:
            state = self.value()
            self.storage.save_aggregate_snapshot("carts", 0, key, version, state)
            self.history.snapshots.add(("carts", 0, key, state, version))

    def transaction(self, name=None, state=None):
        name = name or self.rng.choice(["pay", "refund"])
        state = state or self.rng.choice(["committed", "committed", "aborted"])
        epoch, now = self.storage.next_transaction_epoch(name), this_machine().moment()
        staged = []
        for where in self.rng.choices(PLAIN[:3], k=self.rng.randint(1, 4)):
            message = Message(
                producer_id=f"txn-{name}",
                epoch=epoch,
                sequence=self.next((name, epoch, where)),
                payload=self.value().decode(),
            )
            staged.append(StagedRecord(*where, message))
        values = {"id": name, "producer": f"txn-{name}", "epoch": epoch, "messages": staged}
        values |= {"created_at": now, "updated_at": now}
        self.storage.journal_append(values | {"state": "open", "revision": 3 * epoch + 1})
        if state == "open":
            return
        decision = "aborted" if state == "aborted" else "committing"
        self.storage.journal_append(values | {"state": decision, "revision": 3 * epoch + 2})
        if state == "committed":
            self.storage.finish_transaction(name)
        for item in staged if state != "aborted" else ():
            value = item.message.payload.encode()
            self.history.ledger[item.topic, item.partition, b"", value, 0] = None

    def consume(self):
        ends = {number: self.storage.partition("orders", number).hwm for number in range(2)}
        self.storage.commit_offsets("billing", "orders", ends)

    def upkeep(self):
        """What a broker does when a segment reaches the roll time."""
        where = self.rng.choice(PARTITIONS)
        self.storage.partition(*where).roll()
        self.storage.retain(*where)
        self.storage.compact(*where)
