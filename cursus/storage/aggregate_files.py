"""The aggregate files of one event-sourcing partition. Methods run as jobs in the log's queue.

The index and the keys are derived from the log and are not synced. At the first use after startup,
both files are emptied and rebuilt from the committed events. Snapshots come from clients and cannot
be rebuilt, so a snapshot is durable before :meth:`AggregateFiles.save_snapshot` returns.

Source: docs/spec/journal.md, section 7; docs/spec/README.md, decision 36.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from cursus import layout
from cursus.formats import aggregate_files as af
from cursus.formats.fnv1a import fnv1a64
from cursus.layout import FileKind
from cursus.storage.durable import FileSystem, WritableFile
from cursus.storage.errors import StoreError, reason

MAX_KEY_BYTES: Final = 65_535
MAX_PAYLOAD_BYTES: Final = 2**32 - 1
_CHUNK: Final = (1 << 20) // af.INDEX_ENTRY_BYTES

#: The key, the aggregate version and the log offset of an event.
Event = tuple[bytes, int, int]


@dataclass(frozen=True, slots=True)
class Saved:
    """A saved snapshot: its version, and the position and length of its payload in the file."""

    version: int
    position: int
    length: int


class AggregateFiles:
    """Index, keys and snapshots of one partition. Every method can raise :class:`StoreError`."""

    def __init__(self, fs: FileSystem, log_dir: str, topic: str, partition: int) -> None:
        self._fs = fs
        self._topic_directory = os.path.join(log_dir, topic)
        directory = layout.aggregate_directory(partition)
        self.directory = os.path.join(self._topic_directory, directory)
        self.shown = f"{topic}/{directory}"
        self._partition = partition
        self._open: dict[FileKind, WritableFile] = {}
        self._known: set[bytes] = set()
        self._snapshots_end = 0
        #: True if the snapshot file exists and its name is durable.
        self._snapshots_named = False

    def load(self, events: Iterable[Event]) -> dict[bytes, Saved]:
        """Build the index and the keys from all events of the log. Return the latest snapshots.

        This also removes a torn tail of the snapshot file.
        """
        try:
            if self._fs.status(self.directory) is None:
                self._fs.make_directory(self.directory)
            self._fs.sync_directory(self._topic_directory)
            self._known.clear()
            for kind in (FileKind.AGGREGATE_INDEX, FileKind.AGGREGATE_KEYS):
                self._empty(kind)
            waiting = iter(events)
            while due := list(islice(waiting, _CHUNK)):
                self._index(due)
            return self._load_snapshots()
        except OSError as error:
            raise self._failed("opened", error) from error
        finally:
            self.close()

    def index(self, events: Sequence[Event]) -> None:
        """Add durable events to the index. A new key is written before its first entry."""
        try:
            self._index(events)
        except OSError as error:
            raise self._failed("written", error) from error
        finally:
            self.close()

    def _index(self, events: Sequence[Event]) -> None:
        new = [key for key in dict.fromkeys(event[0] for event in events) if key not in self._known]
        if new:
            keys = b"".join(map(af.encode_key, new))
            self._file(FileKind.AGGREGATE_KEYS).append(keys)
            self._known.update(new)
        if events:
            entries = (
                af.encode_index_entry(af.AggregateIndexEntry(fnv1a64(key), version, offset))
                for key, version, offset in events
            )
            self._file(FileKind.AGGREGATE_INDEX).append(b"".join(entries))

    # -- snapshots -------------------------------------------------------------------------

    def save_snapshot(self, key: bytes, version: int, payload: bytes) -> Saved:
        """Save the state of an aggregate. If this fails, the previous snapshot remains valid."""
        record = af.encode_snapshot(key, version, payload)
        kind = FileKind.AGGREGATE_SNAPSHOTS
        try:
            file = self._file(kind)
            if not self._snapshots_named:
                self._fs.sync_directory(self.directory)
                self._snapshots_named = True
            if file.size != self._snapshots_end:
                file.truncate(self._snapshots_end)
                file.fsync()
            file.append(record)
            file.fsync()
        except OSError as error:
            raise self._failed("written", error) from error
        finally:
            self.close()
        self._snapshots_end += len(record)
        return Saved(version, self._snapshots_end - len(payload), len(payload))

    def read_snapshot(self, saved: Saved) -> bytes:
        """Return the payload of a snapshot."""
        try:
            with self._fs.open_read(self._path(FileKind.AGGREGATE_SNAPSHOTS)) as file:
                return file.pread(saved.length, saved.position)
        except OSError as error:
            raise self._failed("read", error) from error

    def _load_snapshots(self) -> dict[bytes, Saved]:
        path = self._path(FileKind.AGGREGATE_SNAPSHOTS)
        self._snapshots_named = False
        if self._fs.status(path) is None:
            self._snapshots_end = 0
            return {}
        found = self._read_snapshots(path)
        file = self._file(FileKind.AGGREGATE_SNAPSHOTS)
        if file.size != self._snapshots_end:
            file.truncate(self._snapshots_end)
        file.fsync()
        self._fs.sync_directory(self.directory)
        self._snapshots_named = True
        return found

    def _read_snapshots(self, path: str) -> dict[bytes, Saved]:
        """Return the last snapshot of each key, and find the end of the last valid record.

        This does not read payloads, and stops at a record that extends past the end of the file.
        """
        found: dict[bytes, Saved] = {}
        with self._fs.open_read(path) as file:
            size, at = file.size, 0
            while at + 2 <= size:
                length = int.from_bytes(file.pread(2, at), "big")
                fixed = at + 2 + length
                if fixed + 12 > size:
                    break
                head = file.pread(length + 12, at + 2)
                version = int.from_bytes(head[length : length + 8], "big")
                payload = int.from_bytes(head[length + 8 :], "big")
                if fixed + 12 + payload > size:
                    break
                found[head[:length]] = Saved(version, fixed + 12, payload)
                at = fixed + 12 + payload
        self._snapshots_end = at
        return found

    # -- files -----------------------------------------------------------------------------

    def close(self) -> None:
        """Close the files after a job, because there can be more partitions than descriptors."""
        while self._open:
            self._open.popitem()[1].close()

    def _path(self, kind: FileKind) -> str:
        return os.path.join(self.directory, layout.aggregate_file(self._partition, kind))

    def _empty(self, kind: FileKind) -> None:
        file = self._file(kind)
        if file.size:
            file.truncate(0)
        file.fsync()

    def _file(self, kind: FileKind) -> WritableFile:
        if kind not in self._open:
            path = self._path(kind)
            missing = self._fs.status(path) is None
            self._open[kind] = self._fs.create(path) if missing else self._fs.open(path)
        return self._open[kind]

    def _failed(self, what: str, error: OSError) -> StoreError:
        return StoreError(
            "aggregate_write_failed",
            f"the aggregate files could not be {what}: {reason(error)}",
            path=self.shown,
        )
