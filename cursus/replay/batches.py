"""The three types of batches: decoded records, columns, and rows for the replay.

``Batch`` contains decoded records. ``ColumnBatch`` contains columns, and creates record objects
only when a caller iterates over it. ``RowBatch`` contains only the rows that the replay needs.
It can be pickled, and has the same effect on the replay as the original batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from cursus.formats.record import decode
from cursus.formats.record_columns import (
    SLACK,
    RecordColumns,
    decode_frames,
    from_records,
    record_prefix,
)
from cursus.replay import replay_rows
from cursus.replay.interfaces import ScannedRecord, SegmentRef
from cursus.replay.replay_rows import AggregateEvents, ProducerRuns, TransactionRow

#: Empty results, for records that follow a damaged part of a file, and for records in deleted
#: segments.
NO_PRODUCERS: Final = replay_rows.producer_runs_of(())
NO_EVENTS: Final = replay_rows.aggregate_events_of(())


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

    @property
    def counts(self) -> bool:
        """Do these records affect the state?"""
        return self.reachable and not self.segment.deleted

    def columns(self) -> RecordColumns:
        """Return the records as columns."""
        items = self._records
        return from_records(
            [item.record for item in items],
            [item.position for item in items],
            [item.length for item in items],
        )

    def transaction_rows(self) -> Sequence[TransactionRow]:
        """Return the transaction rows, each an :class:`OpenRun` or a :class:`MarkerRow`."""
        return replay_rows.transaction_rows_of(self._records) if self.counts else ()

    def producer_runs(self) -> ProducerRuns:
        """Return runs of records with consecutive sequence numbers, by producer."""
        return replay_rows.producer_runs_of(self._records) if self.counts else NO_PRODUCERS

    def aggregate_events(self) -> AggregateEvents:
        """Return the events of aggregates."""
        return replay_rows.aggregate_events_of(self._records) if self.counts else NO_EVENTS

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Return a batch with only the data that the replay needs."""
        kept = tuple(self._records) if self.segment.internal else None
        return _reduce(self, kept, aggregates=aggregates)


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

    @property
    def counts(self) -> bool:
        """Do these records affect the state?"""
        return self.reachable and not self.segment.deleted

    def columns(self) -> RecordColumns:
        """Return the columns."""
        return self._columns

    def transaction_rows(self) -> Sequence[TransactionRow]:
        """Return the transaction rows, each an :class:`OpenRun` or a :class:`MarkerRow`."""
        return replay_rows.transaction_rows(self._columns) if self.counts else ()

    def producer_runs(self) -> ProducerRuns:
        """Return runs of records with consecutive sequence numbers, by producer."""
        return replay_rows.producer_runs(self._columns) if self.counts else NO_PRODUCERS

    def aggregate_events(self) -> AggregateEvents:
        """Return the events of aggregates."""
        return replay_rows.aggregate_events(self._columns) if self.counts else NO_EVENTS

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Return a batch with only the data that the replay needs."""
        kept = self._frames() if self.segment.internal else None
        return _reduce(self, kept, aggregates=aggregates)

    def _frames(self) -> Frames:
        columns = self._columns
        if not len(columns):
            return Frames(0, b"", ())
        first, base = self._start, int(columns.position[0])
        end = first + int(columns.position[-1]) + int(columns.length[-1]) - base
        return Frames(base, columns.data[first:end].tobytes(), tuple(columns.length.tolist()))


def scanned(columns: RecordColumns) -> Iterator[ScannedRecord]:
    """Return each row as a record with its position and length."""
    positions, lengths = columns.position.tolist(), columns.length.tolist()
    return map(ScannedRecord, positions, lengths, columns.records())


@dataclass(frozen=True, slots=True)
class Frames:
    """Consecutive complete frames. They are decoded when a caller iterates over them."""

    position: int
    data: bytes
    lengths: tuple[int, ...]

    def __len__(self) -> int:
        return len(self.lengths)

    def __iter__(self) -> Iterator[ScannedRecord]:
        if not self.lengths:
            return
        lengths = np.array(self.lengths, np.int64)
        starts = np.cumsum(lengths) - lengths
        first = decode(self.data, 4, self.lengths[0])
        data = np.frombuffer(self.data + bytes(SLACK), np.uint8)
        begins = record_prefix(first.topic, first.partition)
        columns, _ = decode_frames(data, starts, lengths, starts + self.position, begins)
        yield from scanned(columns)
        for start, length in zip(
            starts[len(columns) :].tolist(), self.lengths[len(columns) :], strict=True
        ):
            # This record has changed since the scan. The decoder raises an error that explains why.
            record = decode(self.data, start + 4, start + length)
            yield ScannedRecord(self.position + start, length, record)


@dataclass(frozen=True, slots=True, eq=False)
class RowBatch:
    """Only those rows of a batch that the replay needs.

    Implements ``RecordBatch``, and can be pickled.

    ``count`` is the number of records in the original batch. Only batches of ``__consumer_offsets``
    still contain their records, because the replay needs all records of this topic. For any other
    batch, iterating and :meth:`columns` raise ``TypeError``.
    """

    segment: SegmentRef
    reachable: bool
    count: int
    records: Frames | tuple[ScannedRecord, ...] | None
    transactions: tuple[TransactionRow, ...]
    producers: ProducerRuns
    aggregates: AggregateEvents

    def __len__(self) -> int:
        return self.count

    @property
    def is_empty(self) -> bool:
        """Can the replay skip this batch?"""
        rows = self.transactions or len(self.producers) or len(self.aggregates)
        return self.records is None and not rows

    def __iter__(self) -> Iterator[ScannedRecord]:
        if self.records is None:
            raise TypeError("a reduced batch has no records")
        return iter(self.records)

    def columns(self) -> RecordColumns:
        """Return the columns of a batch of ``__consumer_offsets``.

        Raises ``TypeError`` for any other batch.
        """
        items = list(self)
        return Batch(self.segment, items, reachable=self.reachable).columns()

    def transaction_rows(self) -> Sequence[TransactionRow]:
        """Return the transaction rows, each an :class:`OpenRun` or a :class:`MarkerRow`."""
        return self.transactions

    def producer_runs(self) -> ProducerRuns:
        """Return runs of records with consecutive sequence numbers, by producer."""
        return self.producers

    def aggregate_events(self) -> AggregateEvents:
        """Return the events of aggregates."""
        return self.aggregates

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Return this batch, because it is already reduced."""
        return self


def _reduce(
    batch: Batch | ColumnBatch,
    records: Frames | tuple[ScannedRecord, ...] | None,
    *,
    aggregates: bool,
) -> RowBatch:
    return RowBatch(
        batch.segment,
        batch.reachable,
        len(batch),
        records,
        tuple(batch.transaction_rows()),
        batch.producer_runs(),
        batch.aggregate_events() if aggregates else NO_EVENTS,
    )
