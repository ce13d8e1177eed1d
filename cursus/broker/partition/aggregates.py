"""Aggregates of an event-sourcing partition: versions, offsets of their events, and snapshots.

A table in memory contains the versions and offsets. It is built on first use, from the events that
the startup check has found and the rest of the log, and then updated with every new event. A new
event is checked against all accepted events. Readers get only the events below the high watermark,
because these events are on disk. The index file is derived from the log. It is written with the
checkpoints and when the partition closes.

An embedded ``publish()`` returns offsets at once, so it cannot wait for the first use. Until then,
it checks versions against an *early* table, which is built on the event loop and writes no file.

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
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from types import MappingProxyType
from typing import Final, NamedTuple

from cursus.broker.partition.event_index import EventTable
from cursus.broker.partition.event_versions import EventBatch, content_of
from cursus.formats.record import Record, decode
from cursus.formats.segment.frames import RecordFrames
from cursus.replay.checks.aggregates import FoundEvents
from cursus.storage.disk.durable import FileSystem
from cursus.storage.disk.executor import unaffected
from cursus.storage.disk.loop_affinity import require_owner
from cursus.storage.errors import ReadError, StoreError
from cursus.storage.log.partition_log import PartitionLog, Surroundings
from cursus.storage.log.read import Extent, read
from cursus.storage.log.read_raw import read_at
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.metadata.aggregate_store import (
    MAX_KEY_BYTES,
    MAX_PAYLOAD_BYTES,
    MIN_SUPERSEDED_BYTES,
    AggregateFiles,
    Event,
    IndexColumns,
    Saved,
    Snapshot,
)

_PAGE: Final = 1 << 20


class NotReadyError(Exception):
    """A batch can be checked only after ``await prepare()``. Nothing was added."""

    def __init__(self, prepare: Callable[[], Awaitable[Fetched]]) -> None:
        self.prepare = prepare


class Fetched(NamedTuple):
    """The contents of events that were read for the check of a batch, by offset."""

    source: PartitionAggregates | None = None
    contents: Mapping[int, bytes] = MappingProxyType({})


class PartitionAggregates:
    """The aggregates of one open partition. Call :meth:`ready` first.

    ``found`` contains the events of the log at startup, or is ``None`` if they must be read.
    """

    def __init__(
        self, around: Surroundings, log: PartitionLog, found: FoundEvents | None = None
    ) -> None:
        self._around, self._log = around, log
        fs, log_dir = around.fs, around.log_dir
        self._fs, self._paths = fs, PartitionPaths(log_dir, log.topic, log.partition)
        self._found = found if found is not None and found.end <= log.next else None
        least = min(MIN_SUPERSEDED_BYTES, log.settings.log_segment_bytes)
        self._files = AggregateFiles(fs, log_dir, log.topic, log.partition, least)
        self._table: EventTable | None = None
        self._early: EventTable | None = None
        self._unreadable = False
        #: The log end and the high watermark when this object last heard of them.
        self._next, self._hwm = log.next, log.hwm
        #: The batches with events that are not on disk yet, with their offsets.
        self._unsynced: deque[tuple[range, EventBatch]] = deque()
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
        self._stale = set(self._found.stale if self._found is not None else ())
        #: The error about a missing version in the log, or ``None`` if none was found.
        self.gap: StoreError | None = None

    @property
    def is_ready(self) -> bool:
        """Does the table exist?"""
        return self._table is not None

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
                require_owner(self._around.loop, self._around.door)
                self._loading = asyncio.get_running_loop().create_task(self._load())
            await unaffected(self._loading)

    async def _load(self) -> None:
        log = self._log
        self._since = []
        try:
            self._catch_up(end := log.next)
            await log.until_durable(end)
            table, columns, at = await log.beside(partial(self._begin_table, self._found))
            later = []
            while at < end:
                page = await log.read(at, end=end, max_bytes=_PAGE)
                if not page:
                    break
                later += table.add_all(_events(page))
                at = page[-1].offset + 1
            self._snapshots = await log.alone(partial(self._files.load, later, columns))
            self._stale = {
                key
                for key, saved in self._snapshots.items()
                if key and saved.version > table.version(key)
            }
            self._unwritten = table.add_all(self._since)
            self._table, self._early, self._found = table, None, None
        except StoreError as error:
            if error.code == "stream_index_gap":
                self._note_gap(error)
            raise
        finally:
            self._loading, self._since = None, []

    def _begin_table(
        self, found: FoundEvents | None
    ) -> tuple[EventTable, IndexColumns | None, int]:
        """Return a table with the events of startup, their columns, and the next offset to read."""
        start = self._log.log_start
        table = EventTable(self._files.shown, start)
        if found is not None and found.start == start and (columns := table.adopt(found)):
            return table, columns, found.end
        return table, None, start

    def _early_table(self) -> EventTable | None:
        """Return the early table, or ``None`` if the log has a gap or is damaged."""
        if self._early is not None or self._unreadable:
            return self._early
        log = self._log
        table, _, at = self._begin_table(self._found)
        next_page = partial(read, self._fs, self._paths, max_records=_PAGE, max_bytes=_PAGE)
        try:
            while at < log.hwm and (page := next_page(log.extent, at, log.hwm)):
                table.add_all(_events(frame.record for frame in page))
                at = page[-1].record.offset + 1
            for offsets, batch in self._unsynced:
                table.add_all((key, version, offsets[at]) for key, version, at in batch.events)
        except ReadError:
            self._unreadable = True
        except StoreError as error:
            self._note_gap(error)
        else:
            self._early = table
        return self._early

    def _note_gap(self, error: StoreError) -> None:
        """Remember a gap, so that later requests do not read the log again."""
        self.gap, self._early, self._found = error, None, None

    def _held(self) -> EventTable:
        if self._table is None:  # the table was dropped after the caller had waited for it
            text = "the index of the aggregates is being rebuilt; send the request again"
            raise StoreError("aggregate_write_failed", text, path=self._files.shown)
        return self._table

    # -- events ----------------------------------------------------------------------------

    def added(self, batch: EventBatch, offsets: range) -> None:
        """Update the table with a batch that was added to the log."""
        self._catch_up(offsets.start)
        self._next, first = offsets.stop, offsets.start
        if not batch.has_events:
            return
        self._unsynced.append((offsets, batch))
        if self._early is not None and self._loading is None and batch.is_all_new:
            self._early.add_records(batch.records, first, batch.reached or {})
            return
        events = [(key, version, first + at) for key, version, at in batch.events]
        if self._loading is not None:
            self._since += events
        try:
            if self._table is not None and batch.reached is not None:
                self._table.add_new(events, batch.reached)
                self._unwritten += events
            elif self._table is not None:
                self._unwritten += self._table.add_all(events)
            elif self._early is not None:
                self._early.add_all(events)
        except StoreError:
            # The next request builds the table again, and reports the gap.
            self._table = self._early = None

    def _catch_up(self, end: int) -> None:
        """Drop the tables if records below ``end`` were added to the log directly."""
        if end != self._next:
            self._table, self._early, self._next = None, None, end

    def settle(self, hwm: int) -> None:
        """Note the high watermark. If it has gone back, the log was truncated."""
        if hwm < self._hwm:
            self._table = self._early = self._found = self.gap = None
            self._unwritten, self._next = [], hwm
        self._hwm = hwm
        while self._unsynced and self._unsynced[0][0].stop <= hwm:
            self._unsynced.popleft()

    def check(self, key: bytes, version: int) -> None:
        """Raise ``version_conflict`` unless ``version`` is the next version of the key."""
        current = self._held().version(key)
        if version != current + 1:
            raise self._held().conflict(current, version)
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise StoreError("aggregate_key_invalid", path=self._files.shown)

    def check_batch(self, batch: EventBatch, fetched: Fetched | None) -> None:
        """Raise ``version_conflict`` if a batch breaks the rule of ``event_batch``.

        A log with a gap accepts any batch. Without ``fetched``, this reads what it needs at once.
        Otherwise it makes no system call, and raises :class:`NotReadyError` instead.
        """
        if not batch.has_events or self.gap is not None:
            return
        self._catch_up(self._log.next)
        stale = self._stale and any(key in self._stale for key, _, _ in batch.events)
        if fetched is not None and (self._table is None or stale):
            raise NotReadyError(partial(self.prepare, batch))
        table = self._table or self._early_table()
        if table is not None:
            batch.check(table, partial(self._contents, fetched))

    async def prepare(self, batch: EventBatch) -> Fetched:
        """Build the table, and withdraw the stale snapshots of the keys of a batch."""
        await self.try_to_load()
        if self.gap is None:
            await self.withdraw_snapshots(key for key, _, _ in batch.events)
        return Fetched()

    def _contents(self, fetched: Fetched | None, offsets: list[int]) -> list[bytes]:
        log = self._log
        known = dict(fetched.contents) if fetched is not None and fetched.source is self else {}
        missing = [offset for offset in offsets if offset not in known]
        if fetched is not None and missing:
            raise NotReadyError(partial(self._fetch, offsets))
        wanted = set(missing)
        for held, batch in self._unsynced:
            for offset in wanted.intersection(held):
                known[offset] = content_of(batch.records[offset - held.start])
        durable = [offset for offset in missing if offset not in known]
        known |= _read_contents(durable, self._fs, self._paths, log.extent, 0, log.hwm)
        return [known[offset] for offset in offsets]

    async def _fetch(self, offsets: list[int]) -> Fetched:
        await self._log.until_durable(offsets[-1] + 1)
        return Fetched(self, await self._log.look(partial(_read_contents, offsets), offsets[0]))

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
        require_owner(self._around.loop, self._around.door)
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

    @property
    def has_stale_snapshots(self) -> bool:
        """Does any key have a stale snapshot?"""
        return bool(self._stale)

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


def _read_contents(
    offsets: list[int], fs: FileSystem, paths: PartitionPaths, extent: Extent, _first: int, end: int
) -> dict[int, bytes]:
    """Return :func:`content_of` for the durable records at these ascending offsets."""
    found: dict[int, bytes] = {}
    while len(found) < len(offsets):
        for run in read_at(fs, paths, extent, offsets[len(found) :], end, max_bytes=_PAGE):
            data = run.data.tobytes()
            for start, stop in pairwise(run.start.tolist()):
                record = decode(data, start + 4, stop)
                found[record.offset] = content_of(record)
    return found


def _events(records: Iterable[Record]) -> list[Event]:
    """Return the events in ``records``."""
    return [
        (record.key, record.aggregate_version, record.offset)
        for record in records
        if record.key and record.aggregate_version
    ]
