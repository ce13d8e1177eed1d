"""Write a real store under a clock that the test sets."""

from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.record import Record
from cursus.storage.log.compaction import compact_copies
from support.group_storage import SETTINGS

#: 2026-09-08T08:00:00Z. All other seconds in this module count from here.
START = 1_788_854_400


def stored_time(second):
    """The form of ``appended_at``."""
    return f"{datetime.fromtimestamp(START + second, UTC):%Y-%m-%dT%H:%M:%S}.000000000Z"


class TimedStore:
    """``ledger`` has the stored time, or ``None``, of each (topic, partition, offset)."""

    def __init__(self, log_dir):
        self.log_dir, self.second, self.ledger = log_dir, 0, {}

    @contextmanager
    def running(self, *, times=True):
        machine = replace(this_machine(), now_ns=self._read_clock, compact=compact_copies)
        settings = replace(SETTINGS, log=replace(SETTINGS.log, log_record_checksums=times))
        with BlockingRuntime.start(str(self.log_dir), settings, machine) as runtime:
            self.storage, self._has_times = runtime.storage, times
            yield self.storage

    def _read_clock(self):
        return (START + self.second) * 10**9

    def write(self, second, count=1, topic="orders", partition=0, key=b""):
        """Set the clock, and append records. A new topic gets two partitions."""
        self.second = second
        if topic not in self.storage.topics:
            self.storage.create_topic(topic, {"partitions": 2})
        records = [Record(key=key, payload=b"%d-%d" % (second, n)) for n in range(count)]
        for offset in self.storage.publish(topic, partition, records):
            self.ledger[topic, partition, offset] = stored_time(second) if self._has_times else None
