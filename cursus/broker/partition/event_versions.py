"""The rule for the versions of the events in a published batch.

A version is *new* if it is the next one of its key, and *taken* if the log or the batch already has
it. A record with a taken version is stored, but does not join its aggregate. A batch is refused

* if it skips a version, because a gap disables all aggregates of the partition;
* if a key has a taken version with other content, and then a new version. The writer has lost a
  race, and only the rest of its events would join the aggregate.

A restore is exempt from the second rule, because older logs can have such records.

Source: docs/spec/journal.md, section 7.4.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final

from cursus.broker.partition.event_index import EventTable
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.storage.metadata.aggregate_store import Event
from cursus.wire.columnar.stored_frames import PublishedBatch

#: Returns :func:`content_of` for the records at these ascending offsets.
Contents = Callable[[list[int]], list[bytes]]
_RESTORE: Final = RESTORE_PRODUCER.encode()


class EventBatch:
    """The records of one request."""

    def __init__(self, batch: Sequence[Record] | PublishedBatch) -> None:
        # A caller may use its list again while these records wait for the disk.
        self._batch = batch if isinstance(batch, PublishedBatch) else tuple(batch)
        #: The last version of each key, if :meth:`check` has found only new versions.
        self.reached: dict[bytes, int] | None = None
        #: Has :meth:`check` found a new version in every one of the :attr:`records`?
        self.is_all_new = False
        self._records: Sequence[Record] | None = None

    @property
    def has_events(self) -> bool:
        """Are there any :attr:`events`? This does not list them."""
        if isinstance(self._batch, PublishedBatch):
            return bool(self._batch.events)
        for record in self._batch:  # noqa: SIM110 - any() is slower
            if record.aggregate_version and record.key:
                return True
        return False

    @property
    def events(self) -> list[Event]:
        """The key, the version and the place in the batch of each event."""
        if isinstance(self._batch, PublishedBatch):
            return self._batch.events
        return [
            (record.key, record.aggregate_version, place)
            for place, record in enumerate(self._batch)
            if record.aggregate_version and record.key
        ]

    @property
    def records(self) -> Sequence[Record]:
        """All records. This decodes frames, which is needed only if a version is taken."""
        if self._records is None:
            batch = self._batch
            self._records = batch.records() if isinstance(batch, PublishedBatch) else batch
        return self._records

    def check(self, table: EventTable, contents: Contents) -> None:
        """Raise ``version_conflict`` if the batch breaks the rule."""
        if not isinstance(self._batch, PublishedBatch):
            self.reached = _reached_by(self._batch, table)
            self.is_all_new = self.reached is not None
            if self.is_all_new:
                return
        reached: dict[bytes, int] = {}
        taken: dict[bytes, list[Event]] = {}
        followed: list[Event] = []
        versions = table.versions
        for event in self.events:
            key, version, _ = event
            current = reached.get(key) or versions.get(key, 0)
            if version != current + 1:
                if version <= current:
                    taken.setdefault(key, []).append(event)
                    continue
                if current or not table.may_begin_anywhere(key):
                    raise table.conflict(current, version)
            reached[key] = version
            if taken and key in taken:
                followed += taken.pop(key)
        if followed:
            self._compare(followed, table, contents)
        elif not taken:
            self.reached = reached

    def _compare(self, taken: list[Event], table: EventTable, contents: Contents) -> None:
        """Raise ``version_conflict`` unless each event repeats the one that has its version."""
        records = self.records
        taken = [event for event in taken if records[event[2]].producer_id != _RESTORE]
        offsets = [table.offset_of(key, version) for key, version, _ in taken]
        wanted = sorted({offset for offset in offsets if offset is not None})
        stored = dict(zip(wanted, contents(wanted), strict=True))
        first = {(key, version): place for key, version, place in reversed(self.events)}
        for (key, version, place), offset in zip(taken, offsets, strict=True):
            winner = content_of(records[first[key, version]]) if offset is None else stored[offset]
            if content_of(records[place]) != winner:
                raise table.conflict(max(table.version(key), version), version)


def _reached_by(records: Sequence[Record], table: EventTable) -> dict[bytes, int] | None:
    """Return the last version of each key if all records have new ones, which is the usual case."""
    reached: dict[bytes, int] = {}
    versions = table.versions
    for record in records:
        key, version = record.key, record.aggregate_version
        if version - 1 != (reached[key] if key in reached else versions.get(key, 0)):
            return None
        reached[key] = version
    return None if b"" in reached else reached


def content_of(record: Record) -> bytes:
    """Return a digest of what a reader of the aggregate gets from an event."""
    # An append sets the schema version 1 by default, and a publish sets none.
    sizes = (record.schema_version or 1, len(record.event_type), len(record.metadata))
    parts = (repr(sizes).encode(), record.event_type, record.metadata, record.payload)
    return blake2b(b"".join(parts), digest_size=16).digest()
