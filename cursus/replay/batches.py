"""A scan delivers its records in two types of batches.

``Batch`` contains decoded records. ``ColumnBatch`` contains columns, and creates record objects
only when a caller iterates over it. Both give a ``RowBatch`` with the same meaning for the replay,
but only columns are searched for settled transactions.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cursus.formats.segment.columns import (
    RecordColumns,
)
from cursus.replay.interfaces import RowBatch, SegmentRef
from cursus.replay.rows import completed_transactions, snapshot_runs
from cursus.replay.rows import records as replay_rows
from cursus.replay.rows.records import (
    NO_EVENTS,
    ScannedRecord,
    scanned,
)


class Batch:
    """Consecutive decoded records of one segment. Implements ``RecordBatch``."""

    __slots__ = ("_records", "estimated", "older", "reachable", "segment")

    def __init__(
        self,
        segment: SegmentRef,
        records: Sequence[ScannedRecord],
        *,
        reachable: bool,
        estimated: bool = False,
        older: bool = False,
    ) -> None:
        self.estimated = estimated
        self.older = older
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
        consumers = self._consumers() if self.segment.internal else None
        if self.segment.deleted:
            return RowBatch(self.segment, self.reachable, len(self), consumers)
        if not self.reachable:
            markers = sum(bool(item.record.transaction_marker) for item in self._records)
            return RowBatch(self.segment, False, len(self), consumers, unreachable_markers=markers)
        items = self._records
        if self.older:
            items = sorted(items, key=lambda item: item.record.offset)
        return RowBatch(
            self.segment,
            self.reachable,
            len(self),
            consumers,
            tuple(replay_rows.transaction_rows_of(items)),
            replay_rows.producer_runs_of(items),
            replay_rows.aggregate_events_of(items) if aggregates else NO_EVENTS,
        )

    def _consumers(self) -> snapshot_runs.ConsumerBatch:
        items = self._records
        return snapshot_runs.reduce(
            [item.position for item in items],
            [item.length for item in items],
            [item.record.offset for item in items],
            [item.record.key for item in items],
            [item.record.payload for item in items],
        )


class ColumnBatch:
    """Consecutive records of one segment as columns. Implements ``RecordBatch``."""

    __slots__ = ("_columns", "estimated", "older", "reachable", "segment")

    def __init__(
        self,
        segment: SegmentRef,
        columns: RecordColumns,
        *,
        reachable: bool,
        estimated: bool = False,
        older: bool = False,
    ) -> None:
        self.estimated = estimated
        self.older = older
        self.segment = segment
        self.reachable = reachable
        self._columns = columns

    def __len__(self) -> int:
        return len(self._columns)

    def __iter__(self) -> Iterator[ScannedRecord]:
        return scanned(self._columns)

    def columns(self) -> RecordColumns:
        """Return the columns."""
        return self._columns

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Return a batch with only the data that the replay needs."""
        consumers = snapshot_runs.of_columns(self._columns) if self.segment.internal else None
        if self.segment.deleted:
            return RowBatch(self.segment, self.reachable, len(self), consumers)
        if not self.reachable:
            markers = int(self._columns.transaction_marker.present.sum())
            return RowBatch(self.segment, False, len(self), consumers, unreachable_markers=markers)
        columns = self._columns.by_offset() if self.older else self._columns
        others, finished = completed_transactions.split(columns)
        return RowBatch(
            self.segment,
            self.reachable,
            len(self),
            consumers,
            tuple(replay_rows.transaction_rows(others)),
            replay_rows.producer_runs(columns),
            replay_rows.aggregate_events(columns) if aggregates else NO_EVENTS,
            settled=finished,
        )
