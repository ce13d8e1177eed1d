"""A topic ``t`` with four segments, and each way to read it, for tests of damage."""

from dataclasses import replace

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.partition.fetch import fetch
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.server.context.time_searcher import TimeSearcher
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log_settings import LogSettings

#: Each segment has 10 records of the same size, and the last one is active.
BASES = (0, 10, 20, 30)
SETTINGS = LogSettings(
    log_index_size_bytes=4096, log_index_interval_bytes=256, log_min_cleanable_dirty_ratio=0.01
)
COMPACT = {"cleanup_policy": "compact"}


def start(path, compact=compact_copies, disk=None, **settings):
    machine = replace(this_machine(disk), compact=compact)
    return BlockingRuntime.start(str(path), Settings(log=replace(SETTINGS, **settings)), machine)


def fill(storage, make_key=lambda offset: b"%02d" % offset, version=0, **topic):
    storage.create_topic("t", {"partitions": 1, **topic})
    for base in BASES:
        storage.partition("t", 0).roll()
        keys = map(make_key, range(base, base + 10))
        storage.publish("t", 0, [Record(key=key, aggregate_version=version) for key in keys])


def locate(path, base):
    return path / "t" / layout.segment_log(0, base)


def fetch_page(storage, offset, committed):
    """Return the number of fetched records, and the offset of the next fetch."""
    partition, decision = storage.inner.topics.partition("t", 0), storage.inner.decision
    limits = {"max_records": 1000, "max_bytes": 1 << 20}
    page = storage.run(fetch(partition, offset, decision, committed=committed, **limits))
    return page.records, page.next


def count_damage(storage):
    return storage.inner.topics.count_changed_records(("t", 0))


def search_time(storage):
    storage.run(TimeSearcher().search(storage.inner.topics.partition("t", 0).log, 1 << 40))


def read_event(storage):
    storage.run(storage.inner.topics.partition("t", 0).events.read(None, [9, 18], 1 << 20))
