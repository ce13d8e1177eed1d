"""The number and size of all segments, for the metrics.

The size of an active log is known. The other files change their size only when the segments of a
partition change, so their sizes are cached until then.

Source: docs/spec/broker.md, section 5.2.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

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


class DiskUsage:
    """Remembers the size of the closed segments and indexes of each partition."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        #: For each partition, a value that changes with its segments, and their size at that time.
        self._cache: dict[Key, tuple[object, int]] = {}

    async def measure(self) -> Usage:
        """Return the current totals."""
        topics, usage, yielder = self._storage.topics, Usage(), LoopYielder()
        cache: dict[Key, tuple[object, int]] = {}
        # The partitions to measure again: topic and number, base offsets of the segments, and
        # version.
        changed: list[tuple[Key, tuple[int, ...], object]] = []
        for definition in list(topics.definitions.values()):
            topic = definition.name
            for number in range(definition.partitions):
                key = topic, number
                base_offsets, active_bytes, log = topics.segments(key)
                usage.segments += len(base_offsets)
                usage.bytes += active_bytes
                if log is not None:
                    usage.pending_writes += log.next - log.hwm if log.writable else 0
                    usage.active_readers += log.readers
                    usage.unwritable_partitions += not log.writable or log.stalled is not None
                # Skip a partition that has never had a record: its only segment is empty and begins
                # at 0.
                if active_bytes or base_offsets != (0,):
                    # The version changes when a segment is added, deleted or compacted. ``log`` is
                    # ``None`` while the partition is not in use.
                    version, cached = (
                        (base_offsets, log, log and log.compacted),
                        self._cache.get(key),
                    )
                    if cached is not None and cached[0] == version:
                        cache[key] = cached
                        usage.bytes += cached[1]
                    else:
                        changed.append((key, base_offsets, version))
            if yielder.should_pause:
                await yielder.pause()
        for start in range(0, len(changed), _PARTITIONS_PER_JOB):
            # ``beside`` runs the function in a disk thread.
            await self._storage.beside(
                partial(
                    self._measure_files, changed[start : start + _PARTITIONS_PER_JOB], usage, cache
                )
            )
        self._cache = cache
        return usage

    def _measure_files(
        self,
        changed: Sequence[tuple[Key, tuple[int, ...], object]],
        usage: Usage,
        cache: dict[Key, tuple[object, int]],
    ) -> None:
        """Read file sizes in a disk thread, and add them to ``usage`` and ``cache``."""
        for key, bases, version in changed:
            paths, size, failures = PartitionPaths(self._storage.log_dir, *key), 0, 0
            # The log of the last segment is left out, because its size is known.
            for path in (*map(paths.log, bases[:-1]), *map(paths.index, bases)):
                try:
                    status = self._storage.machine.files.status(path)
                except OSError:
                    failures += 1
                else:
                    size += status.size if status is not None else 0
            usage.bytes += size
            usage.stat_failures += failures
            if not failures:
                cache[key] = version, size
