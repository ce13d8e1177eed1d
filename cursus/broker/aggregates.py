"""Aggregates of an event-sourcing partition: versions, offsets of their events, and snapshots.

A table in memory contains the versions and offsets. It is built from the log on first use, and then
updated with every new event. A new event is checked against all accepted events. Readers get only
the events below the high watermark, because these events are on disk. The index file is derived
from the log. It is written with the checkpoints and when the partition closes.

If an event skips a version of its key, the log has a gap. The table is then dropped, and commands
on these aggregates fail with an error that names the gap.

A snapshot is stale if the log does not have its version, for example because the end of the log was
lost. Readers do not get it. It would look valid again when new events reach its version, so it is
withdrawn before the next event of its key: an empty snapshot of version 0 supersedes it.

Snapshots that arrive while others are being written share the next write and its fsync.

Source: docs/spec/journal.md, section 7; docs/spec/README.md, decisions 36 and 62.
"""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from cursus.formats.record import Record
from cursus.formats.record_frames import RecordFrames
from cursus.storage.aggregate_files import (
    MAX_KEY_BYTES,
    MAX_PAYLOAD_BYTES,
    MIN_SUPERSEDED_BYTES,
    AggregateFiles,
    Event,
    Saved,
    Snapshot,
)
from cursus.storage.door import unaffected
from cursus.storage.durable import FileSystem
from cursus.storage.errors import StoreError
from cursus.storage.log_reading import Extent
from cursus.storage.partition_log import PartitionLog
from cursus.storage.raw_reading import read_at
from cursus.storage.segment_files import PartitionPaths

_PAGE: Final = 1 << 20


class EventTable:
    """Versions and offsets of the events of each key, in the order of the log.

    If ``log_start`` is above 0, old events may be missing, so the first event of a key can have any
    version.
    """

    def __init__(self, shown: str, log_start: int = 0) -> None:
        self._shown = shown
        self._log_start = log_start
        self._bases: dict[bytes, int] = {}
        self._offsets: dict[bytes, array[int]] = {}

    def add(self, event: Event) -> bool:
        """Add an event. Return False if it is a duplicate or has no version.

        Raises ``stream_index_gap`` if a version is missing.
        """
        key, version, offset = event
        if not key or version < 1:
            return False
        known = self._offsets.get(key)
        if known is None:
            if version != 1 and not self._log_start:
                raise self._gap(event, 1)
            self._bases[key], self._offsets[key] = version, array("Q", (offset,))
            return True
        due = self._bases[key] + len(known)
        if version > due:
            raise self._gap(event, due)
        if version == due:
            known.append(offset)
        return version == due

    def _gap(self, event: Event, due: int) -> StoreError:
        text = f"the aggregate at offset {event[2]} jumps to version {event[1]}, {due} was due"
        return StoreError("stream_index_gap", text, path=self._shown, offset=event[2])

    def version(self, key: bytes, end: int | None = None) -> int:
        """Return the version of a key, or 0 if the key is unknown.

        With ``end``, only events below this offset count.
        """
        known = self._offsets.get(key)
        if known is None:
            return 0
        count = len(known) if end is None or known[-1] < end else bisect_left(known, end)
        return self._bases[key] + count - 1 if count else 0

    def offsets(self, key: bytes, first_version: int, end: int) -> list[int]:
        """Return the log offsets of a key's events, starting at version ``first_version``.

        Only offsets below ``end`` are included.
        """
        known = self._offsets.get(key)
        if known is None:
            return []
        first = min(max(first_version - self._bases[key], 0), len(known))
        return known[first : bisect_left(known, end)].tolist()

    def end_of(self, key: bytes) -> int:
        """Return the offset after the last event of a key, or 0 if the key is unknown."""
        known = self._offsets.get(key)
        return known[-1] + 1 if known is not None else 0

    def may_begin_anywhere(self, key: bytes) -> bool:
        """Can the next event of this key have any version?"""
        return bool(self._log_start) and key not in self._offsets


class PartitionAggregates:
    """The aggregates of one open partition. Call :meth:`ready` first."""

    def __init__(self, fs: FileSystem, log_dir: str, log: PartitionLog) -> None:
        self._log = log
        least = min(MIN_SUPERSEDED_BYTES, log.settings.log_segment_bytes)
        self._files = AggregateFiles(fs, log_dir, log.topic, log.partition, least)
        self._table: EventTable | None = None
        self._loading: asyncio.Task[None] | None = None
        #: Events that are added while the table is being built.
        self._since: list[Event] = []
        #: Events that the index file does not contain yet.
        self._unwritten: list[Event] = []
        self._snapshots: dict[bytes, Saved] = {}
        #: The last write of a snapshot of each key, while it runs.
        self._storing: dict[bytes, asyncio.Task[None]] = {}
        #: The last write of snapshots, and its snapshots until it begins.
        self._last_write: asyncio.Task[None] | None = None
        self._gathered: list[Snapshot] = []
        #: Keys whose last snapshot is stale.
        self._stale: set[bytes] = set()
        #: The error about a missing version in the log, or ``None`` if none was found.
        self.gap: StoreError | None = None

    @property
    def is_ready(self) -> bool:
        """Does the table exist?"""
        return self._table is not None

    def is_ready_for(self, keys: Iterable[bytes]) -> bool:
        """Can events of these keys be checked and added now? A log with a gap accepts any."""
        return self.gap is not None or (self.is_ready and self._stale.isdisjoint(keys))

    async def try_to_load(self) -> None:
        """Call :meth:`ready`, but report a missing version only in :attr:`gap`."""
        try:
            await self.ready()
        except StoreError as error:
            if error is not self.gap:
                raise

    async def ready(self) -> None:
        """Build the table if it does not exist. Raises :class:`StoreError`."""
        while self._table is None:
            if self.gap is not None:
                raise self.gap.with_traceback(None)
            if self._loading is None:
                self._loading = asyncio.get_running_loop().create_task(self._load())
            await unaffected(self._loading)

    async def _load(self) -> None:
        log = self._log
        self._since = []
        try:
            end = log.next
            await log.until_durable(end)
            table, found = EventTable(self._files.shown, log.log_start), []
            at = log.log_start
            while at < end:
                page = await log.read(at, end=end, max_bytes=_PAGE)
                if not page:
                    break
                found += [event for event in _events(page) if table.add(event)]
                at = page[-1].offset + 1
            self._snapshots = await log.alone(partial(self._files.load, found))
            self._stale = {
                key
                for key, saved in self._snapshots.items()
                if key and saved.version > table.version(key)
            }
            self._unwritten = [event for event in self._since if table.add(event)]
            self._table = table
        except StoreError as error:
            if error.code == "stream_index_gap":
                self.gap = error  # remembered, so that later requests do not read the log again
            raise
        finally:
            self._loading = None

    def _held(self) -> EventTable:
        if self._table is None:  # the table was dropped after the caller had waited for it
            text = "the index of the aggregates is being rebuilt; send the request again"
            raise StoreError("aggregate_write_failed", text, path=self._files.shown)
        return self._table

    # -- events ----------------------------------------------------------------------------

    def added(self, events: Iterable[Event]) -> None:
        """Update the table with events that were added to the log."""
        if self._table is None and self._loading is None:
            return
        if self._table is None:
            self._since += events
            return
        try:
            self._unwritten += [event for event in events if self._table.add(event)]
        except StoreError:
            self._table = None  # The next request builds the table again, and reports the gap.

    def check(self, key: bytes, version: int) -> None:
        """Raise ``version_conflict`` unless ``version`` is the next version of the key."""
        current = self._held().version(key)
        if version != current + 1:
            raise StoreError(
                "version_conflict",
                f"version_conflict current={current} expected={version}",
                path=self._files.shown,
                current=current,
                expected=version,
            )
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise StoreError("aggregate_key_invalid", path=self._files.shown)

    def first_skipping(self, events: Iterable[tuple[bytes, int]]) -> tuple[int, int] | None:
        """Find the first of these (key, version) pairs that would leave a gap in the log.

        Returns the version of its aggregate and its own version, or ``None`` if there is none.
        """
        if self.gap is not None:
            return None
        table, reached = self._held(), dict[bytes, int]()
        for key, version in events:
            current = reached.get(key) or table.version(key)
            if version > current + 1 and (current or not table.may_begin_anywhere(key)):
                return current, version
            reached[key] = max(current, version)
        return None

    def knows(self, key: bytes) -> bool:
        """Does the key have an event, even one that is not on disk yet?"""
        return self.end_of(key) > 0

    def next_version(self, key: bytes) -> int:
        """Return the version that the next event of a key must have."""
        return self._held().version(key) + 1

    def end_of(self, key: bytes) -> int:
        """Return the offset after the last accepted event of a key, or 0 if it has none."""
        return self._held().end_of(key)

    def version(self, key: bytes) -> int:
        """Return the durable version of a key, or 0 if the key is unknown."""
        return self._held().version(key, self._log.hwm)

    def offsets(self, key: bytes, first_version: int) -> list[int]:
        """Return the log offsets of a key's durable events, starting at ``first_version``."""
        return self._held().offsets(key, first_version, self._log.hwm)

    async def read(
        self, saved: Saved | None, offsets: Sequence[int], max_bytes: int
    ) -> tuple[bytes, list[RecordFrames]]:
        """Read the payload of a snapshot and the events at ``offsets`` in one file job.

        The result has only the first events if all of them would exceed ``max_bytes``. Raises
        :class:`StoreError` and ``OSError``.
        """
        if saved is None and not offsets:
            return b"", []

        def job(
            fs: FileSystem, paths: PartitionPaths, extent: Extent, _offset: int, end: int
        ) -> tuple[bytes, list[RecordFrames]]:
            payload = self._files.read_snapshot(saved) if saved is not None else b""
            return payload, read_at(fs, paths, extent, offsets, end, max_bytes=max_bytes)

        return await self._log.look(job, offsets[0] if offsets else self._log.hwm)

    # -- snapshots -------------------------------------------------------------------------

    async def save_snapshot(self, key: bytes, version: int, payload: bytes) -> None:
        """Save the state of an aggregate at a version, and return when this state is on disk."""
        await unaffected(self.accept_snapshot(key, version, payload))

    def accept_snapshot(self, key: bytes, version: int, payload: bytes) -> asyncio.Task[None]:
        """Check a snapshot, and return the task that writes it, which must not be cancelled."""
        if version > (current := self.version(key)):
            code = "snapshot_version_exceeds_stream"
            raise StoreError(code, path=self._files.shown, version=version, current=current)
        if not payload or len(payload) > MAX_PAYLOAD_BYTES or len(key) > MAX_KEY_BYTES:
            raise StoreError("aggregate_snapshot_invalid", path=self._files.shown)
        return self._store(key, version, payload)

    def _store(self, key: bytes, version: int, payload: bytes) -> asyncio.Task[None]:
        if self._last_write is None or not self._gathered:
            # The table must match the file even if the client disconnects.
            write = self._write_gathered(self._last_write)
            self._last_write = asyncio.get_running_loop().create_task(write)
        self._gathered.append((key, version, payload))
        self._storing[key] = self._last_write
        return self._last_write

    async def _write_gathered(self, earlier: asyncio.Task[None] | None) -> None:
        if earlier is not None and not earlier.done():
            await asyncio.wait([earlier])
        del earlier  # or the traceback of each failed write would keep all earlier ones
        snapshots, self._gathered = self._gathered, []
        keys, task = [key for key, _, _ in snapshots], asyncio.current_task()
        try:
            changed = await self._log.alone(partial(self._files.save_snapshots, snapshots))
            self._snapshots.update(changed)
            self._stale.difference_update(keys)
        finally:
            for key in keys:
                if self._storing.get(key) is task:
                    del self._storing[key]

    def has_stale_snapshot(self, key: bytes) -> bool:
        """Must :meth:`withdraw_snapshots` be called before the next event of this key?"""
        return key in self._stale

    async def withdraw_snapshots(self, keys: Iterable[bytes]) -> None:
        """Supersede the stale snapshots of these keys durably. Raises :class:`StoreError`."""
        for key in keys:
            while key in self._stale:
                if key in self._storing:  # a withdrawal must not supersede a new snapshot
                    await asyncio.wait([self._storing[key]])
                else:
                    await unaffected(self._store(key, 0, b""))

    def usable_snapshot(self, key: bytes) -> Saved | None:
        """Return the version and the place of the latest snapshot, unless it is stale."""
        saved = self._snapshots.get(key)
        if saved is None or key in self._stale or not (saved.version or saved.length):
            return None
        return saved

    async def snapshot(self, key: bytes) -> tuple[int, bytes] | None:
        """Return the version and payload of the latest snapshot of a key, or ``None``."""
        saved = self.usable_snapshot(key)
        if saved is None:
            return None
        return saved.version, await self._log.beside(partial(self._files.read_snapshot, saved))

    # -- the index file --------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Are some durable events missing from the index?"""
        return bool(self._unwritten) and self._unwritten[0][2] < self._log.hwm

    def flush(self) -> Sequence[Event]:
        """Return the durable events that are missing from the index. :meth:`write` adds them."""
        end = self._log.hwm
        due = [event for event in self._unwritten if event[2] < end]
        self._unwritten = self._unwritten[len(due) :]
        return due

    def give_up(self) -> None:
        """Drop the table after a failed write of the index.

        The next request rebuilds the table and the index.
        """
        self._table = None

    def write(self, events: Sequence[Event]) -> None:
        """Write the events from :meth:`flush` to the index. This runs as a file job.

        Raises :class:`StoreError`.
        """
        self._files.index(events)


def _events(records: Iterable[Record]) -> list[Event]:
    """Return the events in ``records``."""
    return [
        (record.key, record.aggregate_version, record.offset)
        for record in records
        if record.key and record.aggregate_version
    ]
