"""An application that works for days, and the accidents that leave gaps in its logs.

Each day fills one segment of a plain, a transactional, a compacted and an event topic.
"""

import os
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.record import Record
from cursus.storage.log.compaction import compact_copies
from support.group_storage import SETTINGS
from support.rides import bill

KEEPS_A_WEEK = replace(SETTINGS, log=replace(SETTINGS.log, log_retention_hours=168))
TOPICS = {
    "rides": {},
    "payments": {},
    "prices": {"cleanup_policy": "compact"},
    "carts": {"event_sourcing": True},
}


class Application:
    """``ledger`` has the acknowledged payloads of each topic."""

    def __init__(self, log_dir):
        self.log_dir, self.day, self.ledger = log_dir, 0, defaultdict(list)

    @contextmanager
    def running(self):
        machine = replace(this_machine(), compact=compact_copies)  # spares a process each day
        with BlockingRuntime.start(str(self.log_dir), KEEPS_A_WEEK, machine) as runtime:
            storage = runtime.storage
            if "rides" not in storage.topics:
                for topic, settings in TOPICS.items():
                    storage.create_topic(topic, {"partitions": 1} | settings)
                storage.register_group("billing", "rides", 1)
            yield storage

    def work(self, days=1):
        with self.running() as storage:
            for _ in range(days):
                self.day += 1
                for topic in TOPICS:
                    storage.partition(topic, 0).roll()
                    storage.retain(topic, 0)
                storage.compact("prices", 0)
                storage.run(storage.inner.topics.partition("prices", 0).log.remove_empty_segments())
                for number in range(4):
                    self._write(storage, number, b"%d-%d" % (self.day, number))

    def _write(self, storage, number, tag):
        (ride,) = storage.publish("rides", 0, [Record(payload=b"ride " + tag)])
        bill(storage, ride)
        # Compaction keeps one record of every second segment, and empties the others.
        price_key = tag if number == 1 and self.day % 2 else b"fuel"
        storage.publish("prices", 0, [Record(key=price_key, payload=tag)])
        self.ledger["rides"].append(b"ride " + tag)
        carts = storage.aggregates("carts", 0)
        version = carts.version(key := b"cart-%d" % (number % 2)) + 1
        event = Record(key=key, payload=tag, event_type=b"Added", aggregate_version=version)
        storage.append_event("carts", 0, event)
        carts.save_snapshot(key, version, b"state " + tag)
        self.ledger["carts"].append(tag)

    def segments(self, topic):
        return sorted(self.log_dir.glob(f"{topic}/*.log"))

    def cut(self, topic, index=-1, keep=2):
        """Leave only the first ``keep`` records of a segment."""
        path = self.segments(topic)[index]
        data, end = path.read_bytes(), 0
        for _ in range(keep):
            end += 4 + int.from_bytes(data[end : end + 4])
        path.chmod(0o600)
        os.truncate(path, end + (10 if index == -1 else 0))

    def remove(self, topic, index, suffixes=".*"):
        """Delete the files of a segment."""
        for path in self.log_dir.glob(f"{topic}/{self.segments(topic)[index].stem}{suffixes}"):
            path.unlink()

    def change(self, old, new, root=None):
        """Overwrite the payload of a ride, here or in the backup ``root``."""
        logs = (root or self.log_dir).glob("rides/*.log")
        (path,) = (it for it in logs if old in it.read_bytes())
        path.chmod(0o600)
        path.write_bytes(path.read_bytes().replace(old, new))

    def read(self, topic):
        """Return the payloads that a broker serves."""
        with self.running() as storage:
            log, payloads = storage.partition(topic, 0), []
            offset = log.log_start
            while page := log.read(offset):
                payloads += (it.payload for it in page)
                offset = page[-1].offset + 1
            return payloads
