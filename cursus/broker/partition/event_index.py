"""The versions and offsets of the events of a partition, in memory.

Source: docs/spec/journal.md, section 7.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import pairwise

import numpy as np

from cursus.formats.record import Record
from cursus.replay.checks.aggregates import FoundEvents
from cursus.storage.errors import StoreError
from cursus.storage.metadata.aggregate_store import Event, IndexColumns


class EventTable:
    """Versions and offsets of the events of each key, in the order of the log.

    If ``log_start`` is above 0, old events may be missing, so the first event of a key can have any
    version.
    """

    def __init__(self, shown: str, log_start: int = 0) -> None:
        self._shown = shown
        self._log_start = log_start
        #: The last accepted version of each key. Only this class changes it.
        self.versions: dict[bytes, int] = {}
        self._offsets: defaultdict[bytes, array[int]] = defaultdict(partial(array, "Q"))

    def adopt(self, found: FoundEvents) -> IndexColumns | None:
        """Fill an empty table with the events of the startup check, and return them for the index.

        If two keys have the same hash, this adds nothing and returns ``None``.
        """
        rows = np.frombuffer(found.entries, np.uint64).reshape(-1, 3)
        order = np.argsort(rows[:, 0], kind="stable")
        hashes = rows[order, 0]
        heads = np.flatnonzero(np.append(True, hashes[1:] != hashes[:-1])[: len(rows)])
        if len(heads) != len(found.keys):
            return None
        every, cuts = array("Q", rows[order, 2].tobytes()), [*heads.tolist(), len(rows)]
        groups = [every[start:stop] for start, stop in pairwise(cuts)]
        by_age = np.argsort(order[heads])  # the keys are in the order of their first events
        lasts = rows[order[np.array(cuts[1:], np.intp)[by_age] - 1]]
        self.versions.update(zip(found.keys, lasts[:, 1].tolist(), strict=True))
        self._offsets.update(zip(found.keys, map(groups.__getitem__, by_age.tolist()), strict=True))
        return IndexColumns(found.keys, lasts[:, 0], rows)

    def add_new(self, events: Iterable[Event], reached: Mapping[bytes, int]) -> None:
        """Add events that all have the next version."""
        offsets = self._offsets
        for key, _, offset in events:
            offsets[key].append(offset)
        self.versions.update(reached)

    def add_records(
        self, records: Iterable[Record], first: int, reached: Mapping[bytes, int]
    ) -> None:
        """Like :meth:`add_new`, for records whose offsets count from ``first``."""
        offsets = self._offsets
        for offset, record in enumerate(records, first):
            offsets[record.key].append(offset)
        self.versions.update(reached)

    def add_all(self, events: Iterable[Event]) -> list[Event]:
        """Add events, and return those that are no duplicates; see :meth:`add`."""
        return list(filter(self.add, events))

    def add(self, event: Event) -> bool:
        """Add an event. Return False if it is a duplicate or has no version.

        Raises ``stream_index_gap`` if a version is missing.
        """
        key, version, offset = event
        if not key or version < 1:
            return False
        due = self.versions.get(key, 0) + 1
        if version < due:
            return False
        if version > due and not self.may_begin_anywhere(key):
            raise self._gap(event, due)
        self.versions[key] = version
        self._offsets[key].append(offset)
        return True

    def _base(self, key: bytes) -> int:
        """Return the version of the first event of a key in the log."""
        return self.versions.get(key, 0) - len(self._offsets.get(key, ())) + 1

    def _gap(self, event: Event, due: int) -> StoreError:
        text = f"the aggregate at offset {event[2]} jumps to version {event[1]}, {due} was due"
        return StoreError("stream_index_gap", text, path=self._shown, offset=event[2])

    def conflict(self, current: int, expected: int) -> StoreError:
        """Return the refusal of the version ``expected`` for a key at the version ``current``."""
        text = f"version_conflict current={current} expected={expected}"
        return StoreError(
            "version_conflict", text, path=self._shown, current=current, expected=expected
        )

    def version(self, key: bytes, end: int | None = None) -> int:
        """Return the version of a key, or 0 if the key is unknown.

        With ``end``, only events below this offset count.
        """
        known = self._offsets.get(key)
        if known is None:
            return 0
        count = len(known) if end is None or known[-1] < end else bisect_left(known, end)
        return self._base(key) + count - 1 if count else 0

    def offsets(self, key: bytes, first_version: int, end: int) -> list[int]:
        """Return the log offsets of a key's events, starting at version ``first_version``.

        Only offsets below ``end`` are included.
        """
        known = self._offsets.get(key)
        if known is None:
            return []
        first = min(max(first_version - self._base(key), 0), len(known))
        return known[first : bisect_left(known, end)].tolist()

    def offset_of(self, key: bytes, version: int) -> int | None:
        """Return the log offset of an event, or ``None`` if the log does not have it."""
        known, at = self._offsets.get(key, ()), version - self._base(key)
        return known[at] if 0 <= at < len(known) else None

    def end_of(self, key: bytes) -> int:
        """Return the offset after the last event of a key, or 0 if the key is unknown."""
        known = self._offsets.get(key)
        return known[-1] + 1 if known is not None else 0

    def may_begin_anywhere(self, key: bytes) -> bool:
        """Can the next event of this key have any version?"""
        return bool(self._log_start) and key not in self._offsets
