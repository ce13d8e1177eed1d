"""The number and size of all segments, for the metrics.

The size of an active log is known. The other files change their size only when the segments of a
partition change, so only then are they looked at again.

Source: docs/spec/broker.md, section 5.2.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from cursus.broker.partition.partition import Key
from cursus.broker.storage import Storage
from cursus.server.monitoring.metric_rows import Steps
from cursus.storage.log.segment_files import PartitionPaths

#: Number of partitions that one job looks at.
_AT_ONCE: Final = 500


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
        #: The state of the segments at the time of the measurement, and their size.
        self._known: dict[Key, tuple[object, int]] = {}

    async def measure(self) -> Usage:
        """Return the current totals."""
        topics, usage, steps = self._storage.topics, Usage(), Steps()
        known: dict[Key, tuple[object, int]] = {}
        changed: list[tuple[Key, tuple[int, ...], object]] = []
        for definition in list(topics.definitions.values()):
            topic = definition.name
            for number in range(definition.partitions):
                key = topic, number
                bases, active_bytes, log = topics.segments(key)
                usage.segments += len(bases)
                usage.bytes += active_bytes
                if log is not None:
                    usage.pending_writes += log.next - log.hwm if log.writable else 0
                    usage.active_readers += log.readers
                    usage.unwritable_partitions += not log.writable or log.stalled is not None
                if active_bytes or bases != (0,):
                    state, old = (bases, log, log and log.compacted), self._known.get(key)
                    if old is not None and old[0] == state:
                        known[key] = old
                        usage.bytes += old[1]
                    else:
                        changed.append((key, bases, state))
            if steps.due:
                await steps.pause()
        for at in range(0, len(changed), _AT_ONCE):
            await self._storage.beside(
                partial(self._add, changed[at : at + _AT_ONCE], usage, known)
            )
        self._known = known
        return usage

    def _add(
        self,
        changed: Sequence[tuple[Key, tuple[int, ...], object]],
        usage: Usage,
        known: dict[Key, tuple[object, int]],
    ) -> None:
        """Read the sizes of files. This runs as a file job."""
        for key, bases, state in changed:
            paths, size, failures = PartitionPaths(self._storage.log_dir, *key), 0, 0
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
                known[key] = state, size
