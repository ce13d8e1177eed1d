"""Limit the number of logs with open files.

A broker can have more partitions than file descriptors. A log opens its files for the first write.
When too many logs have open files, the least recently used log closes its files. Logs that have
been unused for a while also close their files.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Final, Protocol

from cursus.storage.disk import descriptors

#: Descriptors that are left to a program that embeds the storage.
_OF_THE_PROGRAM: Final = 128


class Resting(Protocol):
    """A log that can close its files temporarily."""

    @property
    def idle(self) -> bool: ...

    async def rest(self) -> None: ...


class OpenLogs:
    """The logs with open files, least recently used first."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limit: int | None = None) -> None:
        self._loop = loop
        if limit is None:
            limit = descriptors.shares(descriptors.limit(), _OF_THE_PROGRAM).logs
        self.limit = limit
        self._used: OrderedDict[Resting, float] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()
        #: The partitions that have open files now. Jobs change this set in their own threads,
        #: because many jobs can end before the event loop is notified.
        self.holding: set[object] = set()

    @property
    def crowded(self) -> bool:
        """Must a job close the files that it has opened?"""
        return len(self.holding) > self.limit

    def __len__(self) -> int:
        return len(self._used)

    def use(self, log: Resting) -> None:
        """Record that this log has open files and was just used."""
        self._used[log] = self._loop.time()
        self._used.move_to_end(log)
        if len(self._used) > self.limit:
            self._rest(next((other for other in self._used if other.idle), None))

    def gone(self, log: Resting) -> None:
        """Record that this log has closed its files."""
        self._used.pop(log, None)

    def rest_since(self, moment: float) -> None:
        """Close the files of logs that were last used at ``moment`` or earlier."""
        for log in [log for log, used in self._used.items() if used <= moment and log.idle]:
            self._rest(log)

    def _rest(self, log: Resting | None) -> None:
        if log is not None:
            self.gone(log)
            task = self._loop.create_task(log.rest())
            self._tasks.add(task)
            task.add_done_callback(self._rested)

    def _rested(self, task: asyncio.Task[None]) -> None:
        """Ignore the error of a log that could not close its files.

        The next caller that uses the log gets the error.
        """
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()
