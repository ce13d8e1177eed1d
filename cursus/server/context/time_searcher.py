"""Schedule the searches of ``LIST_OFFSETS since=``; ``storage.log.time_search`` has the rule."""

import asyncio
from functools import partial
from weakref import WeakKeyDictionary

from cursus.storage.errors import ReadError
from cursus.storage.log.partition_log import PartitionLog
from cursus.storage.log.time_search import TimeSearch, run_step


class TimeSearcher:
    """Runs the searches of a server, which never truncates a log in place.

    Their steps take turns, and so leave all other threads to reads and writes. They also share
    their progress, so that many consumers, or a retry after a timeout, do not repeat the work.
    """

    def __init__(self) -> None:
        #: Limits the number of threads that search.
        self._turns = asyncio.Semaphore(1)
        #: The last step in each log: its ``since``, the log's ``compacted``, and its result.
        self._last = WeakKeyDictionary[PartitionLog, tuple[int, int, TimeSearch]]()

    async def search(self, log: PartitionLog, since: int) -> TimeSearch:
        """Search the durable records for a second since 1970. Raises the errors of a read."""
        search, end, compacted = TimeSearch(log.log_start, log.log_start), log.hwm, log.compacted
        while not search.is_done and search.next < end:
            async with self._turns:
                other_since, other_compacted, other = self._last.get(log, (0, 0, search))
                if other_since <= since and other_compacted == compacted:
                    search = max(search, other._replace(is_done=False))
                if search.start < log.log_start:  # retention has overtaken the search
                    search = TimeSearch(log.log_start, log.log_start)
                try:
                    search = await log.run_read(partial(run_step, search, since), search.next)
                except ReadError:
                    if search.next >= log.log_start:
                        raise
                self._last[log] = (since, compacted, search)
        return search
