"""The two kinds of batches in which a segment scan hands its records to the caller.

:class:`Batch` holds one object for each record. :class:`ColumnBatch` holds one array for each
field, which is faster for many records. Both have the same flags:

* ``reachable`` is False if the records follow damage in the file, so that no broker reads them.
* ``has_older_format`` means that an older upstream release wrote them, possibly out of order.
* ``estimated`` means that they store no offsets, and that the counted ones may be too low.

The startup check cannot keep all records in memory. It calls ``to_rows``, which reduces a batch to
a ``RowBatch`` with what the broker's state depends on: transactions, producer sequences, the events
of event-sourcing topics (``aggregates``), and the records of ``__consumer_offsets`` (the
``internal`` topic).

Deleted segments and unreachable records change no state. Their summary has only what the inspector
shows: the records of ``__consumer_offsets``, and counts of records and transaction markers.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from cursus.formats.record import encode_frame
from cursus.formats.segment.columns import (
    RecordColumns,
)
from cursus.replay.interfaces import BatchFrames, RowBatch, SegmentRef
from cursus.replay.rows import completed_transactions, snapshot_runs
from cursus.replay.rows import records as replay_rows
from cursus.replay.rows.records import (
    NO_EVENTS,
    ScannedRecord,
    iter_scanned_records,
)

#: The length of the frame, the magic, and the length of the topic.
_BYTES_BEFORE_TOPIC = 4 + 4 + 2


class Batch:
    """Consecutive decoded records of one segment. Implements ``RecordBatch``."""

    __slots__ = ("_columns", "_records", "estimated", "has_older_format", "reachable", "segment")

    def __init__(
        self,
        segment: SegmentRef,
        records: Sequence[ScannedRecord],
        *,
        reachable: bool,
        estimated: bool = False,
        has_older_format: bool = False,
    ) -> None:
        self.estimated = estimated
        self.has_older_format = has_older_format
        self.segment = segment
        self.reachable = reachable
        self._records = records
        self._columns: RecordColumns | None = None

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[ScannedRecord]:
        return iter(self._records)

    def columns(self) -> RecordColumns:
        """Return the records as columns."""
        if self._columns is None:
            self._columns = replay_rows.columns_of(self._records)
        return self._columns

    def frames(self) -> BatchFrames:
        """Encode the records again. That gives the stored bytes, because there is one encoding."""
        frames = [encode_frame(item.record) for item in self._records]
        lengths = np.array([*map(len, frames)], np.int64)
        positions = np.array([item.position for item in self._records], np.int64)
        offsets = np.array([item.record.offset for item in self._records], np.uint64)
        data = np.frombuffer(b"".join(frames), np.uint8)
        return BatchFrames(data, lengths.cumsum() - lengths, lengths, positions, offsets)

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Summarise the batch for the startup check. ``aggregates`` includes the events."""
        consumer_records = self._summarise_consumer_records() if self.segment.internal else None
        if self.segment.deleted:
            return RowBatch(self.segment, self.reachable, len(self), consumer_records)
        if not self.reachable:
            marker_count = sum(bool(item.record.transaction_marker) for item in self._records)
            return RowBatch(
                self.segment,
                self.reachable,
                len(self),
                consumer_records,
                unreachable_markers=marker_count,
            )
        records = self._records
        if self.has_older_format:
            records = sorted(records, key=lambda item: item.record.offset)
        return RowBatch(
            self.segment,
            self.reachable,
            len(self),
            consumer_records,
            transactions=tuple(replay_rows.transaction_rows_from_records(records)),
            producers=replay_rows.producer_runs_from_records(records),
            aggregates=replay_rows.aggregate_events_from_records(records)
            if aggregates
            else NO_EVENTS,
        )

    def _summarise_consumer_records(self) -> snapshot_runs.ConsumerBatch:
        """Summarise the records of a segment of ``__consumer_offsets``."""
        records = self._records
        return snapshot_runs.compress_batch(
            positions=[item.position for item in records],
            lengths=[item.length for item in records],
            log_offsets=[item.record.offset for item in records],
            keys=[item.record.key for item in records],
            payloads=[item.record.payload for item in records],
        )


class ColumnBatch:
    """Consecutive records of one segment as columns. Implements ``RecordBatch``."""

    __slots__ = ("_columns", "estimated", "has_older_format", "reachable", "segment")

    def __init__(
        self,
        segment: SegmentRef,
        columns: RecordColumns,
        *,
        reachable: bool,
        estimated: bool = False,
        has_older_format: bool = False,
    ) -> None:
        self.estimated = estimated
        self.has_older_format = has_older_format
        self.segment = segment
        self.reachable = reachable
        self._columns = columns

    def __len__(self) -> int:
        return len(self._columns)

    def __iter__(self) -> Iterator[ScannedRecord]:
        return iter_scanned_records(self._columns)

    def columns(self) -> RecordColumns:
        """Return the columns."""
        return self._columns

    def frames(self) -> BatchFrames:
        """Locate the frames in the read window."""
        columns = self._columns
        starts = columns.topic.start - _BYTES_BEFORE_TOPIC
        return BatchFrames(columns.data, starts, columns.length, columns.position, columns.offset)

    def to_rows(self, *, aggregates: bool = True) -> RowBatch:
        """Summarise the batch for the startup check. ``aggregates`` includes the events."""
        consumer_records = (
            snapshot_runs.compress_columns(self._columns) if self.segment.internal else None
        )
        if self.segment.deleted:
            return RowBatch(self.segment, self.reachable, len(self), consumer_records)
        if not self.reachable:
            marker_count = int(self._columns.transaction_marker.is_nonempty.sum())
            return RowBatch(
                self.segment,
                self.reachable,
                len(self),
                consumer_records,
                unreachable_markers=marker_count,
            )
        columns = self._columns.sort_by_offset() if self.has_older_format else self._columns
        # Transactions that begin and commit within this batch are packed, to save memory.
        remaining, completed = completed_transactions.split_off_settled(columns)
        return RowBatch(
            self.segment,
            self.reachable,
            len(self),
            consumer_records,
            transactions=tuple(replay_rows.transaction_rows(remaining)),
            producers=replay_rows.producer_runs(columns),
            aggregates=replay_rows.aggregate_events(columns) if aggregates else NO_EVENTS,
            settled=completed,
        )
