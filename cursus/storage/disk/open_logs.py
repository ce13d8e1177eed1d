"""Limit the number of logs with open files.

A broker can have more partitions than file descriptors. A log opens its files for the first write.
When too many logs have open files, the least recently used log closes its files. Logs that have
been unused for a while also close their files. Each ``PartitionLog`` reports its use to the one
:class:`OpenLogs` of the broker.
"""

import asyncio
from collections import OrderedDict
from typing import Final, Protocol

from cursus.host.tasks import start_task
from cursus.storage.disk import descriptors

#: Descriptors that are left to a program that embeds the storage.
_EMBEDDING_PROGRAM_DESCRIPTORS: Final = 128


class EvictableLog(Protocol):
    """A log that can close its files temporarily."""

    @property
    def idle(self) -> bool: ...

    async def release_files(self) -> None: ...


class OpenLogs:
    """The logs with open files, least recently used first."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limit: int | None = None) -> None:
        self._loop = loop
        if limit is None:
            limit = descriptors.shares(descriptors.limit(), _EMBEDDING_PROGRAM_DESCRIPTORS).logs
        self.limit = limit
        self._last_used: OrderedDict[EvictableLog, float] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()
        #: The partitions that have open files now. Jobs change this set in their own threads,
        #: because many jobs can end before the event loop is notified.
        self.with_open_files: set[object] = set()

    @property
    def is_over_limit(self) -> bool:
        """Are more logs open than the limit permits? A job then closes the files that it opened."""
        return len(self.with_open_files) > self.limit

    def __len__(self) -> int:
        return len(self._last_used)

    def mark_used(self, log: EvictableLog) -> None:
        """Record that this log has open files and was just used."""
        self._last_used[log] = self._loop.time()
        self._last_used.move_to_end(log)
        if len(self._last_used) > self.limit:
            self._evict(next((other for other in self._last_used if other.idle), None))

    def mark_closed(self, log: EvictableLog) -> None:
        """Record that this log has closed its files."""
        self._last_used.pop(log, None)

    def evict_unused_since(self, timestamp: float) -> None:
        """Close the files of logs that were last used at ``timestamp`` or earlier."""
        for log, last_used in list(self._last_used.items()):
            if last_used <= timestamp and log.idle:
                self._evict(log)

    def _evict(self, log: EvictableLog | None) -> None:
        """Start a task that closes the files of ``log``."""
        if log is not None:
            self.mark_closed(log)
            task = start_task(log.release_files(), self._loop)
            self._tasks.add(task)
            task.add_done_callback(self._on_evicted)

    def _on_evicted(self, task: asyncio.Task[None]) -> None:
        """Ignore the error of a log that could not close its files.

        The next caller that uses the log gets the error.
        """
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()
