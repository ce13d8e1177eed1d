"""The number and size of all segments, for the metrics.

A segment consists of a log file and an index file. Calling ``stat`` on all of them for each scrape
would be slow. The storage already knows the size of the log file that each partition appends to
(the active one). The other files change their size only when a segment is added, deleted or
compacted, so their total is cached for each partition until then.

Source: docs/spec/broker.md, section 5.2.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from cursus.broker.partition.partition import Key
from cursus.broker.storage import Storage
from cursus.server.monitoring.metric_rows import LoopYielder
from cursus.storage.log.segment_files import PartitionPaths

#: Number of partitions whose files one job in a disk thread measures.
_PARTITIONS_PER_JOB: Final = 500


@dataclass(slots=True)
class Usage:
    """Totals of all partitions. ``stat_failures`` counts the files whose size could not be read."""

    segments: int = 0
    bytes: int = 0
    pending_writes: int = 0
    active_readers: int = 0
    unwritable_partitions: int = 0
    stat_failures: int = 0


class _CachedSize(NamedTuple):
    """The size of a partition's indexes and closed log files.

    ``fingerprint`` describes the segments at the time of the measurement. If the partition has a
    different fingerprint at a later scrape, its files are measured again.
    """

    fingerprint: object
    size: int


class _ChangedPartition(NamedTuple):
    """A partition whose files must be measured again."""

    key: Key
    base_offsets: tuple[int, ...]
    fingerprint: object


class DiskUsage:
    """Remembers the size of the closed segments and indexes of each partition."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._cache: dict[Key, _CachedSize] = {}

    async def measure(self) -> Usage:
        """Return the current totals."""
        topics = self._storage.topics
        usage = Usage()
        yielder = LoopYielder()
        new_cache: dict[Key, _CachedSize] = {}
        changed: list[_ChangedPartition] = []
        for definition in list(topics.definitions.values()):
            topic = definition.name
            for partition in range(definition.partitions):
                key = topic, partition
                base_offsets, active_bytes, log = topics.segments(key)
                usage.segments += len(base_offsets)
                usage.bytes += active_bytes
                if log is not None:  # the partition is in use
                    usage.active_readers += log.readers
                    # Records between the high watermark and the log end await their fsync.
                    if log.writable:
                        usage.pending_writes += log.next - log.hwm
                    # A write has failed, or is waiting for files that cannot be opened.
                    if not log.writable or log.stalled is not None:
                        usage.unwritable_partitions += 1
                if not active_bytes and base_offsets == (0,):
                    continue  # the partition has never had a record
                # This changes when a segment is added, deleted or compacted.
                fingerprint = (base_offsets, log, log and log.compacted)
                cached = self._cache.get(key)
                if cached is not None and cached.fingerprint == fingerprint:
                    new_cache[key] = cached
                    usage.bytes += cached.size
                else:
                    changed.append(_ChangedPartition(key, base_offsets, fingerprint))
            if yielder.should_pause:
                await yielder.pause()
        # ``beside`` runs a function in a disk thread, so that ``stat`` does not block the loop.
        for start in range(0, len(changed), _PARTITIONS_PER_JOB):
            batch = changed[start : start + _PARTITIONS_PER_JOB]
            await self._storage.beside(partial(self._measure_files, batch, usage, new_cache))
        self._cache = new_cache
        return usage

    def _measure_files(
        self,
        changed: Sequence[_ChangedPartition],
        usage: Usage,
        new_cache: dict[Key, _CachedSize],
    ) -> None:
        """Read file sizes in a disk thread, and add them to ``usage`` and ``new_cache``."""
        for key, base_offsets, fingerprint in changed:
            paths = PartitionPaths(self._storage.log_dir, *key)
            size = 0
            failures = 0
            # The log of the last segment is left out, because its size is known.
            for path in (*map(paths.log, base_offsets[:-1]), *map(paths.index, base_offsets)):
                try:
                    status = self._storage.machine.files.status(path)
                except OSError:
                    failures += 1
                else:
                    size += status.size if status is not None else 0
            usage.bytes += size
            usage.stat_failures += failures
            if not failures:
                new_cache[key] = _CachedSize(fingerprint, size)
