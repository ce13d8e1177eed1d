"""Open small partition logs on disk, for the storage tests of compaction and retention."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from cursus.formats.record import Record
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.disk.durable import Durable, Operation
from cursus.storage.log_settings import LogSettings
from support.storage_help import apply_startup_repairs, check_partition_log

TOPIC = "orders"


def log_settings(**changes: object) -> LogSettings:
    """Return log settings with a small index, because a 10 MiB index for each segment is slow."""
    return replace(LogSettings(log_index_size_bytes=4096), **changes)  # type: ignore[arg-type]


SMALL = log_settings(
    log_segment_bytes=600,
    log_index_interval_bytes=200,
    log_min_cleanable_dirty_ratio=0.01,
    log_retention_hours=-1,
)


def open_log(
    place: Path,
    settings: LogSettings = SMALL,
    *,
    topic: str = TOPIC,
    observer: Callable[[Operation], None] = lambda _operation: None,
    fs: Durable | None = None,
    **options: object,
) -> BlockingLog:
    """Check and repair the partition in ``place`` as startup does, and open its log."""
    place.mkdir(exist_ok=True)
    _, found = check_partition_log(place, topic, 0)
    files = fs or Durable(observer)
    state = apply_startup_repairs(place, found, settings.log_index_size_bytes, files)
    return BlockingLog.open(
        files,
        str(place),
        topic,
        0,
        state,
        settings=settings,
        **options,  # type: ignore[arg-type]
    )


def value(number: int, key: bytes = b"") -> Record:
    return Record(payload=b"value %06d" % number, key=key)


def write_compactable_log(
    place: Path, observer: Callable[[Operation], None] = lambda _operation: None
) -> tuple[BlockingLog, dict[bytes, bytes]]:
    """Return a log of 120 records with 11 keys, and the latest payload of each key."""
    settings = log_settings(
        log_segment_bytes=1500,
        log_index_interval_bytes=200,
        log_cleanup_policy="compact",
        log_min_cleanable_dirty_ratio=0.01,
    )
    store = open_log(place, settings, observer=observer)
    latest = {}
    for at in range(120):
        key = b"key %d" % (at * 7 % 11)
        store.append(value(at, key))
        latest[key] = value(at).payload
    return store, latest
