"""The in-memory table of the versions and offsets of a partition's events, for ``aggregates``.

An *event* is a record with a key and a version. The events of a key are numbered without gaps, so
the table needs only the last version and the list of offsets for each key.

For example, last version 7 and offsets [40, 52, 90] mean that the log has the versions 5, 6 and 7
of the key. An ``Event`` is the tuple (key, version, log offset).

Source: docs/spec/journal.md, section 7.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial

import numpy as np

from cursus.formats.record import Record
from cursus.replay.checks.aggregates import ScannedEvents
from cursus.storage.errors import StoreError
from cursus.storage.metadata.aggregate_store import Event, IndexColumns


class EventTable:
    """Versions and offsets of the events of each key, in the order of the log.

    ``display_path`` is the path for error messages. If ``log_start`` is above 0, old events may be
    missing, so the first event of a key can have any version.
    """

    def __init__(self, display_path: str, log_start: int = 0) -> None:
        self._display_path = display_path
        self._log_start = log_start
        #: The last accepted version of each key. Only this class changes it.
        self.versions: dict[bytes, int] = {}
        self._offsets: defaultdict[bytes, array[int]] = defaultdict(partial(array, "Q"))

    def load_startup_events(self, startup_events: ScannedEvents) -> IndexColumns | None:
        """Fill an empty table with the events of the startup check, and return them for the index.

        The scan of the log at startup has collected one row (key hash, version, offset) for each
        event, and a separate list of the distinct keys. This method groups the rows by key. The
        caller writes the result to the index file.

        If two keys have the same hash, their rows cannot be told apart. This then adds nothing and
        returns ``None``, and the caller reads the log instead.
        """
        keys = startup_events.keys  # in the order of their first events
        rows = np.frombuffer(startup_events.entries, np.uint64).reshape(-1, 3)
        hashes, versions, offsets = rows.T
        # A stable sort by hash puts the events of each key into one group, in the order of the log.
        rows_by_hash = np.argsort(hashes, kind="stable")
        sorted_hashes = hashes[rows_by_hash]
        starts_group = np.ones(len(rows), bool)
        starts_group[1:] = sorted_hashes[1:] != sorted_hashes[:-1]
        group_starts = np.flatnonzero(starts_group)
        if len(group_starts) != len(keys):
            return None
        group_ends = np.append(group_starts, len(rows))[1:]
        # Sorting the groups by their first events matches them with ``keys``.
        group_of_key = np.argsort(rows_by_hash[group_starts])
        starts, ends = group_starts[group_of_key], group_ends[group_of_key]
        sorted_offsets = array("Q", offsets[rows_by_hash].tobytes())
        for key, start, end in zip(keys, starts.tolist(), ends.tolist(), strict=True):
            self._offsets[key] = sorted_offsets[start:end]
        last_row_of_key = rows_by_hash[ends - 1]
        self.versions.update(zip(keys, versions[last_row_of_key].tolist(), strict=True))
        return IndexColumns(keys, hashes[last_row_of_key], rows)

    def add_new(self, events: Iterable[Event], last_versions: Mapping[bytes, int]) -> None:
        """Add events that the caller has already checked. This is faster than :meth:`add_all`.

        Each event must have the next version of its key. ``last_versions`` has the resulting
        version of each key.
        """
        offsets = self._offsets
        for key, _, offset in events:
            offsets[key].append(offset)
        self.versions.update(last_versions)

    def add_records(
        self, records: Iterable[Record], first: int, last_versions: Mapping[bytes, int]
    ) -> None:
        """Like :meth:`add_new`, for records whose offsets count from ``first``."""
        offsets = self._offsets
        for offset, record in enumerate(records, first):
            offsets[record.key].append(offset)
        self.versions.update(last_versions)

    def add_all(self, events: Iterable[Event]) -> list[Event]:
        """Add events, and return those that are not duplicates; see :meth:`add`."""
        return list(filter(self.add, events))

    def add(self, event: Event) -> bool:
        """Add an event. Return False if it is a duplicate or has no version.

        Raises ``stream_index_gap`` if a version is missing.
        """
        key, version, offset = event
        if not key or version < 1:
            return False
        expected = self.versions.get(key, 0) + 1
        if version < expected:
            return False
        if version > expected and not self.accepts_any_version(key):
            raise self._gap_error(event, expected)
        self.versions[key] = version
        self._offsets[key].append(offset)
        return True

    def _first_version(self, key: bytes) -> int:
        """Return the version of the first event of a key in the log."""
        return self.versions.get(key, 0) - len(self._offsets.get(key, ())) + 1

    def _gap_error(self, event: Event, expected: int) -> StoreError:
        _, version, offset = event
        text = f"the aggregate at offset {offset} jumps to version {version}, {expected} was due"
        return StoreError("stream_index_gap", text, path=self._display_path, offset=offset)

    def conflict_error(self, current: int, expected: int) -> StoreError:
        """Return the refusal of the version ``expected`` for a key at the version ``current``."""
        text = f"version_conflict current={current} expected={expected}"
        return StoreError(
            "version_conflict", text, path=self._display_path, current=current, expected=expected
        )

    def version(self, key: bytes, end: int | None = None) -> int:
        """Return the version of a key, or 0 if the key is unknown.

        With ``end``, only events below this offset count.
        """
        key_offsets = self._offsets.get(key)
        if key_offsets is None:
            return 0
        count = (
            len(key_offsets)
            if end is None or key_offsets[-1] < end
            else bisect_left(key_offsets, end)
        )
        return self._first_version(key) + count - 1 if count else 0

    def offsets(self, key: bytes, first_version: int, end: int) -> list[int]:
        """Return the log offsets of a key's events, starting at version ``first_version``.

        Only offsets below ``end`` are included.
        """
        key_offsets = self._offsets.get(key)
        if key_offsets is None:
            return []
        first = min(max(first_version - self._first_version(key), 0), len(key_offsets))
        return key_offsets[first : bisect_left(key_offsets, end)].tolist()

    def offset_of(self, key: bytes, version: int) -> int | None:
        """Return the log offset of an event, or ``None`` if the log does not have it."""
        key_offsets = self._offsets.get(key, ())
        index = version - self._first_version(key)
        return key_offsets[index] if 0 <= index < len(key_offsets) else None

    def end_of(self, key: bytes) -> int:
        """Return the offset after the last event of a key, or 0 if the key is unknown."""
        key_offsets = self._offsets.get(key)
        return key_offsets[-1] + 1 if key_offsets is not None else 0

    def accepts_any_version(self, key: bytes) -> bool:
        """Can the next event of this key have any version?"""
        return bool(self._log_start) and key not in self._offsets
