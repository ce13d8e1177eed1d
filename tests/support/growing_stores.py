"""Write log directories that grow in one respect, such as the number of groups.

Each function in ``SHAPES`` takes a size. All stores have the topic ``orders``, the group
``billing`` and the key ``key-1``, so that one statement can run on each of them.
"""

import shutil
from collections import Counter, defaultdict
from copy import deepcopy
from itertools import groupby
from pathlib import Path

from msgspec import structs

from cursus import layout
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import records as consumer
from cursus.formats.consumer_offsets.keys import partition_of
from cursus.formats.metadata import aggregate_files, checkpoints, journal, manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import compaction_marker, control_record, record_checksums
from inspect_db import load

#: 2026-09-08T08:00:00Z.
START = 1_788_854_400


class Store:
    """Collects records in memory. The clock advances with each commit and every few records."""

    def __init__(self):
        self.second = START
        self.topics, self.logs, self.files = {}, {}, defaultdict(bytes)
        self.epochs, self.revisions = Counter(), Counter()
        self.segment_records, self.lost_segments, self.orphans = 1 << 60, (), {}
        self.backups, self.compacted, self.last_offsets = [], {}, defaultdict(dict)
        self.add_topic(layout.INTERNAL_TOPIC, 4, policy=manifest.INTERNAL_POLICY)

    @property
    def now(self):
        return timestamps.from_unix_ns(self.second * 10**9)

    def add_topic(self, topic, partitions, records=0, **settings):
        self.topics[topic] = manifest.TopicDefinition(topic, 1, 1, partitions, 1, **settings)
        self.logs |= {(topic, partition): [] for partition in range(partitions)}
        for number in range(records):
            self.second += number % 5 == 0
            self.append(topic, number % partitions, Record(key=b"key-%d" % number, payload=b"1"))

    def append(self, topic, partition, record):
        log = self.logs[topic, partition]
        placed = structs.replace(record, topic=topic.encode(), partition=partition, offset=len(log))
        log.append((self.second, encode_frame(placed)))

    def _append_consumer_record(self, kind, group, epoch, topic, **fields):
        self.second += 1
        record = consumer.ConsumerRecord(kind, group, epoch, topic, timestamp=self.now, **fields)
        stored = Record(key=record.key().encode(), payload=consumer.encode(record))
        log = layout.INTERNAL_TOPIC, partition_of(record.key(), 4)
        self.last_offsets[log][record.key()] = len(self.logs[log])
        self.append(*log, stored)

    def register(self, group, topic, partitions, offsets=(), revision=0):
        """With ``offsets``, the group starts there, or carries them over from ``revision``."""
        self.epochs[group] += 1
        self.revisions[group, topic, self.epochs[group]] = revision
        items = tuple(consumer.OffsetItem(*item) for item in enumerate(offsets))
        self._append_consumer_record(
            *("group_registration", group, self.epochs[group], topic),
            partition_count=partitions,
            initial_offsets=(consumer.TopicSnapshot(topic, revision, items),) if items else (),
        )

    def delete(self, group, topic):
        self.epochs[group] += 1
        self._append_consumer_record("group_tombstone", group, self.epochs[group], topic)

    def commit(self, group, topic, offsets, epoch=None, step=1):
        epoch = epoch or self.epochs[group]
        self.revisions[group, topic, epoch] += step
        self._append_consumer_record(
            *("offset_snapshot", group, epoch, topic),
            revision=self.revisions[group, topic, epoch],
            offsets=tuple(consumer.OffsetItem(*item) for item in enumerate(offsets)),
        )

    def run_transaction(self, name, epoch, partitions, state="committed", offset=1):
        """Stage two records for each partition of ``orders``, and an offset of ``billing``."""
        self.second += 1
        producer, staged = f"producer-{name}", []
        for partition in partitions:
            for sequence in (1, 2):
                fields = {"sequence": sequence, "epoch": epoch}
                texts = {"producer_id": producer, "key": f"key-{name}-{epoch}", "payload": "1"}
                texts |= {"transactional_id": name, "transaction_state": "open"}
                message = journal.Message(**fields, **texts)
                staged.append(journal.StagedRecord("orders", partition, message))
                if state in {"committed", "committing"}:
                    fields |= {field: text.encode() for field, text in texts.items()}
                    self.append("orders", partition, Record(**fields))
            if state == "committed":
                marker = control_record.commit_marker(name, epoch, "orders", partition)
                self.append("orders", partition, marker)
        self.files[layout.JOURNAL] += journal.encode_frame(
            journal.Transaction(
                **{"id": name, "producer": producer, "epoch": epoch, "revision": epoch + 1},
                **{"state": state, "created_at": self.now, "updated_at": self.now},
                messages=staged,
                offsets=[journal.StagedOffset("orders", "billing", "member", 1, 0, offset, 0)],
            )
        )
        if state == "committed":
            self.commit("billing", "orders", [offset])

    def back_up(self):
        """Keep a copy, from which the database gets its history."""
        self.backups.append(deepcopy(self, {id(self.backups): []}))

    def compact_commits(self):
        """Leave only the last of the present records for each key of `__consumer_offsets`."""
        self.compacted = {key: dict(it) for key, it in self.last_offsets.items()}

    def build(self, folder):
        """Write the log directory into a folder, and return the path of its database."""
        history = tuple(str(folder / f"backup-{it}") for it in range(len(self.backups)))
        for path, backup in zip(history, self.backups, strict=True):
            backup.write(Path(path))
        self.write(folder / "log")
        options = load.BuildOptions(self.now, payload_bytes=16, history=history)
        return load.build(str(folder / "log"), str(folder / "a.db"), options).path

    def write(self, log_dir):
        for (topic, partition), log in self.logs.items():
            folder = log_dir / topic
            folder.mkdir(parents=True, exist_ok=True)
            (folder / layout.hwm_file_name(partition)).write_bytes(checkpoints.encode_hwm(len(log)))
            if kept := sorted(self.compacted.get((topic, partition), {}).values()):
                _write_compacted_log(folder, partition, log, kept)
                continue
            for number, base in enumerate(range(0, len(log) or 1, self.segment_records)):
                if topic == layout.INTERNAL_TOPIC or number not in self.lost_segments:
                    _write_segment(folder, partition, base, log[base : base + self.segment_records])
        for orphan, topic in self.orphans.items():
            shutil.copytree(log_dir / topic, log_dir / orphan)
        definitions = [self.topics[name] for name in sorted(self.topics)]
        (log_dir / layout.MANIFEST).write_bytes(manifest.encode(definitions))
        for path, data in self.files.items():
            (log_dir / path).parent.mkdir(exist_ok=True)
            (log_dir / path).write_bytes(data)


def _write_segment(folder, partition, base, records):
    frames, slots, crc = [], bytearray(), 0
    for second, run in groupby(records, lambda record: record[0]):
        added = [frame for _, frame in run]
        encoded, crc = record_checksums.encode(added, base + len(frames), crc, second)
        frames += added
        slots += encoded
    (folder / layout.segment_log(partition, base)).write_bytes(b"".join(frames))
    (folder / layout.segment_checksums(partition, base)).write_bytes(slots)
    (folder / layout.segment_index(partition, base)).touch()


def _write_compacted_log(folder, partition, log, kept):
    name, data = layout.segment_log(partition, 0), b"".join(log[it][1] for it in kept)
    (folder / name).write_bytes(data)
    (folder / layout.segment_index(partition, 0)).touch()
    (folder / layout.compaction_marker(name, len(data))).write_bytes(compaction_marker.encode())
    _write_segment(folder, partition, kept[-1] + 1, log[kept[-1] + 1 :])


def _add_reader(store, group, topic, partitions, commits=3):
    store.register(group, topic, partitions)
    for offset in range(1, commits + 1):
        store.commit(group, topic, [offset] * partitions)


def commits(store, size):
    store.add_topic("orders", 2, 2 * size)
    _add_reader(store, "billing", "orders", 2, size)


def faulty_commits(store, size):
    """Offsets go back, and revisions are missing or occur twice."""
    store.add_topic("orders", 2, 2 * size)
    for group, steps in (("billing", (1, 1, 3)), ("disputed", (1, 1, 0))):
        store.register(group, "orders", 2)
        for number in range(size):
            offsets = [number + 5 * (number % 4 == 0)] * 2
            store.commit(group, "orders", offsets, step=steps[number % 3])


def epochs(store, size):
    """A group is registered again, not always after a tombstone, and some commits come late."""
    store.add_topic("orders", 2, 20)
    for number in range(size):
        _add_reader(store, "billing", "orders", 2, commits=2)
        if number % 4 == 1:
            store.commit("billing", "orders", [3, 3], epoch=store.epochs["billing"] - 1)
        if number % 4:
            store.delete("billing", "orders")
    _add_reader(store, "billing", "orders", 2)


def history(store, size):
    """Backups have most compacted commits and epochs. Each misses some, and ends unconfirmed."""
    store.add_topic("orders", 2, 20)
    _add_reader(store, "steady", "orders", 2, commits=0)
    for number in range(size):
        store.commit("steady", "orders", [number, number])
        for group in ("billing", f"group-{number}"):
            _add_reader(store, group, "orders", 2, commits=2)
            store.delete(group, "orders")
        if number % (size // 3) == size // 3 - 4:
            store.back_up()
        if number % (size // 3) == size // 3 - 1:
            store.compact_commits()
    _add_reader(store, "billing", "orders", 2)


def recreations(store, size):
    """Two groups end at once, and return with another number of partitions."""
    store.add_topic("orders", 3, 20)
    for number in range(size):
        for group in ("billing", "mailer"):
            _add_reader(store, group, "orders", 1 + number % 3, commits=1)
        for group in ("billing", "mailer"):
            store.delete(group, "orders")


def groups(store, size):
    """A third of the groups were deleted, and some have not committed."""
    store.add_topic("orders", 2, 20)
    _add_reader(store, "billing", "orders", 2)
    for number in range(size):
        _add_reader(store, f"group-{number}", "orders", 2, commits=number % 4)
        if number % 3 == 0:
            store.delete(f"group-{number}", "orders")


def partitions(store, size):
    store.add_topic("orders", size, 4 * size)
    store.orphans["orders-copy"] = "orders"
    _add_reader(store, "billing", "orders", size)
    _add_reader(store, "idle", "orders", size, commits=0)


def topics(store, size):
    """Each topic has a group, and the manifest lacks half of them. One group reads them all."""
    store.add_topic("orders", 1, 4)
    store.register("billing", "*", 1)
    for number in range(size):
        store.add_topic(topic := f"topic-{number}", 1, 4)
        store.commit("billing", topic, [1])
        _add_reader(store, f"group-{number}", topic, 1, commits=2)
        if number % 2:
            del store.topics[topic]


def segments(store, size):
    """Retention has removed the first segments, and some others are lost."""
    store.segment_records, store.lost_segments = 4, {0, 1, *range(5, size - 1, 5)}
    store.add_topic("orders", 1, 4 * size)
    _add_reader(store, "billing", "orders", 1, commits=12)


def orphan(store, size):
    """Idle topics make the average segment small."""
    store.add_topic("orders", 2, 10 * size)
    for number in range(size // 2):
        store.add_topic(f"idle-{number}", 1, 1)
    store.orphans["orders-copy"] = "orders"
    _add_reader(store, "billing", "orders", 2)


def transactions_of_one_id(store, size):
    store.add_topic("orders", 2, 2)
    store.register("billing", "orders", 2)
    for epoch in range(size):
        state = "aborted" if epoch % 10 == 7 else "committed"
        store.run_transaction("writer", epoch, [epoch % 2], state, offset=epoch + 1)


def transactional_ids(store, size):
    store.add_topic("orders", 2, 2)
    store.register("billing", "orders", 2)
    for number in range(size):
        state = ("committed", "open", "committed", "committing", "aborted")[number % 5]
        store.run_transaction(f"writer-{number}", 0, [number % 2], state, offset=number + 1)


def partitions_of_transactions(store, size):
    store.add_topic("orders", size, 2)
    store.register("billing", "orders", size)
    for epoch, state in enumerate(("committed", "committed", "committing")):
        store.run_transaction("writer", epoch, range(size), state)


def aggregates(store, size):
    """Each aggregate has its own producer, lacks an event, and has a snapshot."""
    store.add_topic("orders", 1, event_sourcing=True)
    _add_reader(store, "billing", "orders", 1)
    snapshots = layout.aggregate_path("orders", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
    for number in range(size):
        key = b"key-%d" % number
        for version in (1, 2, 4):
            event = Record(key=key, aggregate_version=version, producer_id=key, sequence=version)
            store.append("orders", 0, event)
        store.files[snapshots] += aggregate_files.encode_snapshot(key, 4 + number % 2, b"{}")


SHAPES = {
    shape.__name__: shape
    for shape in (
        *(commits, faulty_commits, epochs, recreations, groups, partitions, topics, segments),
        *(orphan, transactions_of_one_id, transactional_ids, partitions_of_transactions),
        *(aggregates, history),
    )
}
