"""A scan delivers its records in two types of batches.

``Batch`` contains decoded records. ``ColumnBatch`` contains columns, and creates record objects
only when a caller iterates over it. Both give the same ``RowBatch`` for the replay.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cursus.formats.record_columns import (
    RecordColumns,
)
from cursus.replay import replay_rows
from cursus.replay.interfaces import RowBatch, SegmentRef
from cursus.replay.replay_rows import (
    NO_EVENTS,
    Frames,
    ScannedRecord,
    scanned,
)


class Batch:
    """Consecutive decoded records of one segment. Implements ``RecordBatch``."""

    __slots__ = ("_records", "reachable", "segment")

    def __init__(
        self, segment: SegmentRef, records: Sequence[ScannedRecord], *, reachable: bool
    ) -> None:
        self.segment = segment
        self.reachable = reachable
        self._records = records

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[ScannedRecord]:
        return iter(self._records)

    def columns(self) -> RecordColumns:
        """Return the records as columns."""
        return replay_rows.columns_of(self._records)

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Return a batch with only the data that the replay needs."""
        records = tuple(self._records) if self.segment.internal else None
        if not self.reachable or self.segment.deleted:
            return RowBatch(self.segment, self.reachable, len(self), records)
        return RowBatch(
            self.segment,
            self.reachable,
            len(self),
            records,
            tuple(replay_rows.transaction_rows_of(self._records)),
            replay_rows.producer_runs_of(self._records),
            replay_rows.aggregate_events_of(self._records) if aggregates else NO_EVENTS,
        )


class ColumnBatch:
    """Consecutive records of one segment as columns. Implements ``RecordBatch``."""

    __slots__ = ("_columns", "_start", "reachable", "segment")

    def __init__(
        self, segment: SegmentRef, columns: RecordColumns, start: int, *, reachable: bool
    ) -> None:
        """``start`` is the position of the first frame in ``columns.data``."""
        self.segment = segment
        self.reachable = reachable
        self._columns = columns
        self._start = start

    def __len__(self) -> int:
        return len(self._columns)

    def __iter__(self) -> Iterator[ScannedRecord]:
        return scanned(self._columns)

    def columns(self) -> RecordColumns:
        """Return the columns."""
        return self._columns

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Return a batch with only the data that the replay needs."""
        records = self._frames() if self.segment.internal else None
        if not self.reachable or self.segment.deleted:
            return RowBatch(self.segment, self.reachable, len(self), records)
        return RowBatch(
            self.segment,
            self.reachable,
            len(self),
            records,
            tuple(replay_rows.transaction_rows(self._columns)),
            replay_rows.producer_runs(self._columns),
            replay_rows.aggregate_events(self._columns) if aggregates else NO_EVENTS,
        )

    def _frames(self) -> Frames:
        columns = self._columns
        if not len(columns):
            return Frames(0, b"", ())
        first, base = self._start, int(columns.position[0])
        end = first + int(columns.position[-1]) + int(columns.length[-1]) - base
        return Frames(base, columns.data[first:end].tobytes(), tuple(columns.length.tolist()))
