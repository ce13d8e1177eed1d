"""A small store with every kind of appended file, and the zeros that a power cut leaves in them."""

import os

from cursus import layout
from cursus.formats.record import Record
from support.tellers import run_teller

AUDIT, CARTS, DEBITS = (f"{it}/{layout.segment_log(0, 0)}" for it in ("audit", "carts", "debits"))
EVENT_INDEX = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_INDEX)
EVENT_KEYS = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_KEYS)
SNAPSHOTS = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
#: The segment with the commits of the group billing.
COMMITS = f"{layout.INTERNAL_TOPIC}/{layout.segment_log(2, 0)}"


def build_store(logs):
    """Write 3 records of 100 bytes to audit, 2 commits, 1 transfer, 3 events and 1 snapshot."""
    with run_teller(logs) as teller:
        storage = teller.storage
        teller.publish("audit", ["hello world"] * 3)
        teller.transfer([0])
        storage.register_group("billing", "audit", 1)
        for offset in (1, 2):
            storage.commit_offsets("billing", "audit", {0: offset})
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for version in (1, 2, 3):
            event = Record(key=b"cart", payload=b"tea", aggregate_version=version)
            storage.append_event("carts", 0, event)
        storage.save_aggregate_snapshot("carts", 0, b"cart", 3, b"3 teas")
    return logs


def append_zeros(path, count=40):
    """Returns the old size."""
    size = path.stat().st_size
    os.truncate(path, size + count)
    return size


def zero_from(path, position):
    size = path.stat().st_size
    os.truncate(path, position)
    os.truncate(path, size)
