"""The log of one partition for a caller without an event loop.

Each call returns when its work is complete. Threads can share a log, because each call holds a lock
(``blocking_lock``). :class:`BlockingLog` wraps the asyncio class ``PartitionLog``.

``@writing`` and ``@read_only`` run a method under that lock. The *startup plan* is the result of
the check of the log directory, and a *finding* is a problem that this check reports.

Source: see ``cursus.storage.log.partition_log``.
"""

import os
import time
from collections.abc import Iterator, Sequence
from typing import Self

from cursus.formats.arguments import read_number
from cursus.formats.enum_names import enum_text
from cursus.formats.record import Record
from cursus.formats.timestamps import UnixClock
from cursus.replay.changes.storage_state import LogState
from cursus.storage.blocking_lock import read_only, writing
from cursus.storage.blocking_loop import CallersLoop
from cursus.storage.disk.durable import FileSystem
from cursus.storage.disk.executor import inline_executor
from cursus.storage.disk.locks import TakeLock, lock_partition
from cursus.storage.disk.open_logs import OpenLogs
from cursus.storage.errors import WriteRefusedError
from cursus.storage.log.compaction import CompactionResult, compact_copies
from cursus.storage.log.partition_log import LogContext, PartitionLog, read_limit
from cursus.storage.log.retention import RetentionResult
from cursus.storage.log_settings import LogSettings

_DEFAULTS = LogSettings()


class BlockingLog:
    """The log of a partition. ``inner`` is the asyncio version, and ``loop`` is its event loop."""

    def __init__(self, loop: CallersLoop, inner: PartitionLog) -> None:
        self.inner = inner
        self._loop = loop
        self._engine_lock = loop.engine_lock

    @classmethod
    def open(
        cls,
        fs: FileSystem,
        log_dir: str | os.PathLike[str],
        topic: str,
        partition: int,
        found: LogState | None = None,
        *,
        settings: LogSettings = _DEFAULTS,
        clock: UnixClock = time.time_ns,
        lock: TakeLock | None = lock_partition,
    ) -> Self:
        """Open a partition with its own event loop.

        ``found`` is the state of the log after startup, or ``None`` for a new log. The caller must
        have locked ``log_dir`` before it made the startup plan. Raises ``RefusedError`` with the
        code of the finding or with ``storage_locked``. In both cases, no file is changed. Raises
        ``WriteFailedError`` if a write fails.
        """
        loop = CallersLoop()
        context = LogContext(
            loop=loop,
            executor=inline_executor,
            fs=fs,
            log_dir=os.fspath(log_dir),
            clock=clock,
            lock=lock,
            compact=compact_copies,
            open_logs=OpenLogs(loop),
        )
        log = cls(loop, PartitionLog(context, enum_text(topic), partition, settings, found))
        loop.run(log.inner.open())
        return log

    # -- offsets ---------------------------------------------------------------------------

    @property
    @read_only
    def log_start(self) -> int:
        """The log start offset, which is the base offset of the first segment."""
        return self.inner.log_start

    @property
    @read_only
    def leo(self) -> int:
        """The log end offset, which is the offset of the next record."""
        return self.inner.next

    @property
    @read_only
    def hwm(self) -> int:
        """The high watermark: all records below it are on disk."""
        return self.inner.hwm

    @property
    @read_only
    def segments(self) -> tuple[int, ...]:
        """The base offsets of all segments in ascending order. The last segment is active."""
        return self.inner.extent.bases

    @property
    @read_only
    def active_bytes(self) -> int:
        """The size of the active log in bytes."""
        return self.inner.extent.active_bytes

    @property
    @read_only
    def writable(self) -> bool:
        """False after a failed write, flush or fsync, and after closing."""
        return self.inner.writable

    # -- records ---------------------------------------------------------------------------

    @writing
    def append(self, record: Record) -> int:
        """Append one record. Return its offset when the record is on disk."""

        async def append_and_wait() -> int:
            end = self._add([record], batch=False)
            await self.inner.until_durable(end)
            return end - 1

        return self._loop.run(append_and_wait())

    @writing
    def append_batch(self, records: Sequence[Record]) -> range:
        """Append records with consecutive offsets to the same segment.

        Return when the records are on disk.
        """

        async def append_and_wait() -> range:
            first = self.inner.next
            end = self._add(records)
            await self.inner.until_durable(end)
            return range(first, end)

        return self._loop.run(append_and_wait())

    @writing
    def enqueue(self, records: Sequence[Record]) -> range:
        """Accept records without waiting for the disk.

        They are on disk when :meth:`flush` returns.
        """
        first = self.inner.next
        return range(first, self._add(records))

    def _add(self, records: Sequence[Record], *, batch: bool = True) -> int:
        """Add records, but no events, because a log knows nothing of their versions."""
        is_event_log = self.inner.settings.event_sourcing
        if is_event_log and any(record.key and record.aggregate_version for record in records):
            raise WriteRefusedError("event_not_checked", path=self.inner.topic)
        return self.inner.add(records, batch=batch)

    @writing
    def flush(self) -> None:
        """Wait until all accepted records are on disk."""
        self._loop.run(self.inner.until_durable(self.inner.next))

    @read_only
    def read(
        self,
        offset: int,
        *,
        max_records: int = 1 << 30,
        max_bytes: int = 1 << 20,
        end: int | None = None,
    ) -> list[Record]:
        """Return records from ``offset`` onwards, below both ``end`` and the high watermark."""
        return self._loop.read(
            lambda: self.inner.read(offset, max_records=max_records, max_bytes=max_bytes, end=end)
        )

    def records(self, offset: int | None = None, *, end: int | None = None) -> Iterator[Record]:
        """Yield every record from ``offset`` up to, but not including, ``end``.

        The default is the whole log. Records are read in pages of 1 MiB.
        """
        limit = self.hwm if end is None else min(read_limit("end", end), self.hwm)
        next_offset = self.log_start if offset is None else read_number("offset", offset)
        while next_offset < limit:
            page = self.read(next_offset, end=limit)
            if not page:
                return
            yield from page
            next_offset = page[-1].offset + 1

    # -- maintenance -----------------------------------------------------------------------

    @writing
    def roll(self) -> bool:
        """Close the active segment and begin a new one.

        Return False if the active segment is empty.
        """
        return self._loop.run(self.inner.roll())

    @writing
    def tick(self) -> bool:
        """Begin a new segment if the active one is old enough."""
        return self._loop.run(self.inner.roll_if_old())

    @writing
    def apply_retention(self, *, below: int | None = None) -> RetentionResult:
        """Run one retention pass."""
        return self._loop.run(self.inner.retain(below))

    @writing
    def compact(self) -> CompactionResult:
        """Run one compaction pass."""
        return self._loop.run(self.inner.compact())

    @writing
    def truncate(self, offset: int) -> bool:
        """Remove every record from ``offset`` onwards. Return False if there is none."""
        return self._loop.run(self.inner.truncate(offset))

    def close(self) -> None:
        """Write all accepted records, and close the files. You can call this twice."""

        def close() -> None:
            if not self._loop.is_closed():
                self._loop.run(self.inner.close())

        log = self.inner
        has_unwritten_records = log.next != log.hwm
        self._engine_lock.close(
            close, log.abandon_without_writing, outdates_other_copies=has_unwritten_records
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
