"""Summarise a batch of scanned records into the few rows that the startup check needs.

The check (the *replay*) needs no whole records. For a transaction, it needs the number of records,
the first offset and some positions. For a producer, it needs only ranges of sequences. So a batch
with 30,000 records of one producer can be reduced to one row. A process that scans segments sends
only these rows to the process that runs the replay.

Each type of row can be created from single records or from columns. Columns are faster, and tests
check that both results are equal. There are no rows for records that follow a damaged part of a
file, or for records in deleted segments.

*Columns* are arrays with one element for each record. A *marker* is the commit or abort record of a
transaction, whose data records keep the state ``open``. An *aggregate* is the stream of events with
one key. In the array code, a *code* is an index into a list of distinct values, and ``heads`` are
the indexes at which groups begin.

Source: docs/spec/journal.md, sections 5, 6.2 and 7.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.formats.record import Record
from cursus.formats.segment.columns import RecordColumns, from_records
from cursus.formats.segment.text_column import Int64s, Mask, UInt64s

#: Maximum number of addresses to store for the records of one :class:`OpenRun`.
MAX_ADDRESSES: Final = 1000
#: Indexes of three columns of :class:`ProducerRuns`, not counting ``producers``.
_LAST_SEQUENCE, _LAST_OFFSET, _LAST_ROW = 3, 5, 6


class ScannedRecord(msgspec.Struct, frozen=True, gc=False):
    """A record with the ``position`` and ``length`` of its frame in the file."""

    position: int
    length: int
    record: Record


def iter_scanned_records(columns: RecordColumns) -> Iterator[ScannedRecord]:
    """Return each row as a record with its position and length."""
    positions, lengths = columns.position.tolist(), columns.length.tolist()
    return map(ScannedRecord, positions, lengths, columns.records())


def columns_of(items: Sequence[ScannedRecord]) -> RecordColumns:
    """Convert decoded records to columns. This is slow."""
    return from_records(
        [item.record for item in items],
        [item.position for item in items],
        [item.length for item in items],
    )


class OpenRun(msgspec.Struct, tag=True, array_like=True):
    """Records of one (transactional ID, epoch) with the transaction state ``open``.

    There is no marker of the transaction between these records. ``first_offset`` is the lowest
    offset, and ``count`` is the number of records. ``addresses`` contains the position, length and
    offset of the first :data:`MAX_ADDRESSES` records, in file order. ``sequences`` contains ranges
    of consecutive sequence numbers, each with its first and last number.
    """

    transactional_id: bytes
    epoch: int
    first_offset: int
    count: int = 0
    addresses: list[tuple[int, int, int]] = []
    sequences: list[tuple[int, int]] = []


class MarkerRow(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A record with a transaction marker."""

    transactional_id: bytes
    epoch: int
    kind: bytes
    offset: int
    coordinator_epoch: int
    position: int


class UnindexedRun(msgspec.Struct, tag=True, array_like=True):
    """Records of one (transactional ID, epoch) that are neither markers nor ``open`` with an ID.

    This broker writes none. They block no consumer, but a marker decides who receives them.
    """

    transactional_id: bytes
    epoch: int
    first_offset: int
    last_offset: int


#: The rows of each (ID, epoch) are in file order. The order of rows with different IDs or epochs
#: has no meaning.
TransactionRow = OpenRun | MarkerRow | UnindexedRun


@dataclass(frozen=True, slots=True, eq=False)
class ProducerRuns:
    """Runs of records with a producer ID and a sequence above 0, as columns.

    A run contains records of one (producer, epoch) with consecutive sequence numbers. Records of
    other producers can be between them. Run ``i`` contains the sequences ``first_sequence[i]`` to
    ``last_sequence[i]`` of the producer ``producers[producer[i]]``. Runs are sorted by their first
    record. ``last_row`` contains the row number, within the batch, of the last record of each run.
    """

    producers: tuple[bytes, ...]
    producer: Int64s
    epoch: Int64s
    first_sequence: UInt64s
    last_sequence: UInt64s
    first_offset: UInt64s
    last_offset: UInt64s
    last_row: Int64s

    def __len__(self) -> int:
        return len(self.producer)

    def rows(self, chosen: Mask | NDArray[np.intp]) -> ProducerRuns:
        """Return only the given runs."""
        columns = (getattr(self, item.name)[chosen] for item in fields(self)[1:])
        return ProducerRuns(self.producers, *columns)

    def last_and_highest(self) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """For each producer, the runs with its last record and with its highest sequence."""
        if len(self) == len(self.producers):  # as in most small segments
            only = self.producer.argsort()
            return only, only
        last, highest = np.zeros((2, len(self.producers)), np.intp)
        # In each order, the last run of a producer overwrites the earlier runs.
        order = np.argsort(self.last_row)
        last[self.producer[order]] = order
        order = np.lexsort((self.last_sequence, self.epoch))
        highest[self.producer[order]] = order
        return last, highest


@dataclass(frozen=True, slots=True, eq=False)
class AggregateEvents:
    """Records with a key and an aggregate version above 0, in file order, as columns.

    ``keys[key[i]]`` is the key of event ``i``. ``keys`` are in order of first appearance.
    """

    keys: tuple[bytes, ...]
    key: Int64s
    version: UInt64s
    offset: UInt64s
    position: Int64s
    length: Int64s

    def __len__(self) -> int:
        return len(self.key)


# -- from records --------------------------------------------------------------------------


def transaction_rows_of(items: Iterable[ScannedRecord]) -> list[TransactionRow]:
    """Create the transaction rows from single records."""
    rows: list[TransactionRow] = []
    runs: dict[tuple[bytes, int], OpenRun] = {}
    unindexed: dict[tuple[bytes, int], UnindexedRun] = {}
    for item in items:
        record = item.record
        key = (record.transactional_id, record.epoch)
        if record.transaction_marker:
            runs.pop(key, None)
            rows.append(
                MarkerRow(
                    *key,
                    record.transaction_marker,
                    record.offset,
                    record.control_coordinator_epoch,
                    item.position,
                )
            )
        elif record.transaction_state == b"open" and record.transactional_id:
            run = runs.get(key)
            if run is None:
                run = runs[key] = OpenRun(*key, record.offset)
                rows.append(run)
            run.first_offset = min(run.first_offset, record.offset)
            run.count += 1
            if len(run.addresses) < MAX_ADDRESSES:
                run.addresses.append((item.position, item.length, record.offset))
            add_sequences(run.sequences, [(record.sequence, record.sequence)])
        elif record.transaction_state or record.transactional_id:
            add_unindexed(unindexed, UnindexedRun(*key, record.offset, record.offset))
    return [*rows, *unindexed.values()]


def add_unindexed(runs: dict[tuple[bytes, int], UnindexedRun], run: UnindexedRun) -> None:
    """Add a run, or widen the run of the same ID and epoch."""
    key = (run.transactional_id, run.epoch)
    previous = runs.get(key, run)
    first, last = (
        min(previous.first_offset, run.first_offset),
        max(previous.last_offset, run.last_offset),
    )
    runs[key] = UnindexedRun(*key, first, last)


def add_sequences(ranges: list[tuple[int, int]], more: Iterable[tuple[int, int]]) -> None:
    """Add ranges of sequences. If a range continues the last range, the last range is extended."""
    for first, last in more:
        if ranges and first == ranges[-1][1] + 1:
            ranges[-1] = (ranges[-1][0], last)
        else:
            ranges.append((first, last))


def producer_runs_of(items: Iterable[ScannedRecord]) -> ProducerRuns:
    """Create producer runs from single records."""
    # Each run is a list in the order of the columns of ProducerRuns.
    runs: list[list[int]] = []
    current: dict[tuple[bytes, int], list[int]] = {}
    producers: dict[bytes, int] = {}
    for row, item in enumerate(items):
        record = item.record
        producer, epoch, sequence = record.producer_id, record.epoch, record.sequence
        if not producer or not sequence:
            continue
        run = current.get((producer, epoch))
        if run is None or sequence != run[_LAST_SEQUENCE] + 1:
            code = producers.setdefault(producer, len(producers))
            run = [code, epoch, sequence, sequence, record.offset, record.offset, row]
            current[producer, epoch] = run
            runs.append(run)
        else:
            run[_LAST_SEQUENCE], run[_LAST_OFFSET], run[_LAST_ROW] = sequence, record.offset, row
    columns = list(zip(*runs, strict=True)) or [()] * 7
    return ProducerRuns(
        tuple(producers),
        np.array(columns[0], np.int64),
        np.array(columns[1], np.int64),
        np.array(columns[2], np.uint64),
        np.array(columns[3], np.uint64),
        np.array(columns[4], np.uint64),
        np.array(columns[5], np.uint64),
        np.array(columns[6], np.int64),
    )


def aggregate_events_of(items: Iterable[ScannedRecord]) -> AggregateEvents:
    """Create events of aggregates from single records."""
    keys: dict[bytes, int] = {}
    rows = [
        (
            keys.setdefault(record.key, len(keys)),
            record.aggregate_version,
            record.offset,
            item.position,
            item.length,
        )
        for item in items
        if (record := item.record).key and record.aggregate_version
    ]
    columns: Sequence[Sequence[int]] = list(zip(*rows, strict=True)) or [()] * 5
    return AggregateEvents(
        tuple(keys),
        np.array(columns[0], np.int64),
        np.array(columns[1], np.uint64),
        np.array(columns[2], np.uint64),
        np.array(columns[3], np.int64),
        np.array(columns[4], np.int64),
    )


#: Empty results, for records that follow a damaged part of a file, and for records in deleted
#: segments.
NO_PRODUCERS: Final = producer_runs_of(())
NO_EVENTS: Final = aggregate_events_of(())


# -- from columns --------------------------------------------------------------------------


def transaction_rows(columns: RecordColumns) -> list[TransactionRow]:
    """Create the same rows as :func:`transaction_rows_of`, but from columns."""
    marker, state = columns.transaction_marker, columns.transaction_state
    if marker.all_empty and state.all_empty and columns.transactional_id.all_empty:
        return []
    has_id = columns.transactional_id.present
    indexed = marker.present | (state.equals(b"open") & has_id)
    return [
        *_indexed_rows(columns, np.flatnonzero(indexed)),
        *_unindexed_runs(columns, np.flatnonzero((has_id | state.present) & ~indexed)),
    ]


def group_transactions(
    columns: RecordColumns, chosen: NDArray[np.intp]
) -> tuple[list[bytes], NDArray[np.intp], Int64s, NDArray[np.intp]]:
    """Group the ``chosen`` rows by transactional ID and epoch, in file order.

    Returns the IDs, the sorted rows, the index of each row's ID, and the start of each group.
    """
    ids, codes = columns.transactional_id.rows(chosen).distinct()
    order, heads = group_rows(codes, columns.epoch[chosen])
    return ids, chosen[order], codes[order], heads


def _unindexed_runs(columns: RecordColumns, chosen: NDArray[np.intp]) -> list[UnindexedRun]:
    if not len(chosen):
        return []
    ids, rows, codes, heads = group_transactions(columns, chosen)
    offsets, firsts = columns.offset[rows], rows[heads]
    ends = np.minimum.reduceat(offsets, heads), np.maximum.reduceat(offsets, heads)
    # For each group: its first row (for sorting), ID code, epoch, lowest and highest offset.
    parts = (firsts, codes[heads], columns.epoch[firsts], *ends)
    runs = sorted(zip(*(part.tolist() for part in parts), strict=True))
    return [UnindexedRun(ids[code], *numbers) for _, code, *numbers in runs]


def _indexed_rows(columns: RecordColumns, chosen: NDArray[np.intp]) -> list[TransactionRow]:
    """Create the marker rows and open runs for the ``chosen`` rows, in file order."""
    if not len(chosen):
        return []
    ids, rows, codes, heads = group_transactions(columns, chosen)
    # Each marker is a part of its own, and so are the records of a transaction between two markers.
    marked = columns.transaction_marker.present[rows]
    begins = marked | np.append(True, marked[:-1])
    begins[heads] = True
    starts = np.flatnonzero(begins)
    # For each part: first row, whether it is a marker, ID code, epoch, and then the last four
    # fields of ``OpenRun``.
    parts = zip(
        *(column[starts].tolist() for column in (rows, marked, codes, columns.epoch[rows])),
        np.minimum.reduceat(columns.offset[rows], starts).tolist(),
        np.diff(starts, append=len(rows)).tolist(),
        _collect_addresses(columns, rows, begins),
        _collect_sequence_ranges(columns.sequence[rows], begins),
        strict=True,
    )
    by_row: dict[int, TransactionRow] = {}
    for row, is_marker, code, epoch, *run in parts:
        key = (ids[code], epoch)
        by_row[row] = _marker_row(columns, key, row) if is_marker else OpenRun(*key, *run)
    return [by_row[row] for row in sorted(by_row)]


def _collect_addresses(
    columns: RecordColumns, rows: NDArray[np.intp], begins: Mask
) -> list[list[tuple[int, int, int]]]:
    """The addresses of the first records of each part. ``begins`` marks the first of them."""
    indexes = np.arange(len(rows))
    # Each row's distance from the beginning of its part must be below the limit.
    kept = indexes - np.maximum.accumulate(indexes * begins) < MAX_ADDRESSES
    parts = (columns.position, columns.length, columns.offset)
    addresses = list(zip(*(part[rows[kept]].tolist() for part in parts), strict=True))
    return [
        addresses[start:end] for start, end in spans(np.flatnonzero(begins[kept]), len(addresses))
    ]


def _collect_sequence_ranges(
    sequences: NDArray[np.uint64], begins: Mask
) -> list[list[tuple[int, int]]]:
    """The ranges of consecutive sequences of each part."""
    # The addition can overflow to 0. This result must not match a record whose sequence is 0.
    is_consecutive = (sequences[1:] == sequences[:-1] + np.uint64(1)) & (sequences[1:] > 0)
    first = np.flatnonzero(begins | np.append(True, ~is_consecutive))
    last = np.append(first[1:], len(sequences)) - 1
    ranges = list(zip(sequences[first].tolist(), sequences[last].tolist(), strict=True))
    return [ranges[start:end] for start, end in spans(np.flatnonzero(begins[first]), len(ranges))]


def _marker_row(columns: RecordColumns, key: tuple[bytes, int], row: int) -> MarkerRow:
    return MarkerRow(
        *key,
        columns.transaction_marker.at(row),
        int(columns.offset[row]),
        int(columns.control_coordinator_epoch[row]),
        int(columns.position[row]),
    )


def producer_runs(columns: RecordColumns) -> ProducerRuns:
    """Create the same runs as :func:`producer_runs_of`, but from columns."""
    if columns.producer_id.all_empty:
        return NO_PRODUCERS
    mask: Mask = columns.producer_id.present & (columns.sequence > 0)
    chosen = np.flatnonzero(mask)
    if not len(chosen):
        return NO_PRODUCERS
    producers, codes = columns.producer_id.rows(chosen).distinct()
    epochs, sequences = columns.epoch[chosen], columns.sequence[chosen]
    order, heads = group_rows(codes, epochs)
    in_order = sequences[order]
    begins = np.ones(len(order), np.bool_)
    # The addition can overflow to 0. This result matches no record, because all sequences here are
    # above 0.
    begins[1:] = in_order[1:] != in_order[:-1] + np.uint64(1)
    begins[heads] = True
    first = np.flatnonzero(begins)
    last = np.append(first[1:], len(order)) - 1
    first_rows, last_rows = order[first], order[last]
    by_first = np.argsort(first_rows, kind="stable")
    first_rows, last_rows = first_rows[by_first], last_rows[by_first]
    offsets = columns.offset[chosen]
    return ProducerRuns(
        tuple(producers),
        codes[first_rows],
        epochs[first_rows],
        sequences[first_rows],
        sequences[last_rows],
        offsets[first_rows],
        offsets[last_rows],
        chosen[last_rows].astype(np.int64),
    )


def aggregate_events(columns: RecordColumns) -> AggregateEvents:
    """Create the same events as :func:`aggregate_events_of`, but from columns."""
    chosen = np.flatnonzero((columns.aggregate_version > 0) & columns.key.present)
    if not len(chosen):
        return NO_EVENTS
    keys, codes = columns.key.rows(chosen).distinct()
    return AggregateEvents(
        tuple(keys),
        codes,
        columns.aggregate_version[chosen],
        columns.offset[chosen],
        columns.position[chosen],
        columns.length[chosen],
    )


def group_rows(codes: Int64s, epochs: Int64s) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Group rows by (code, epoch), in file order.

    Returns the sorted rows and the start of each group.
    """
    if not bool((epochs == epochs[0]).all()):
        # Both codes are below the number of rows, so this combination is unique.
        codes = codes * np.int64(len(codes)) + np.unique(epochs, return_inverse=True)[1]
    elif not codes.any():
        return np.arange(len(codes)), np.zeros(1, np.intp)
    # NumPy sorts 16-bit numbers much faster.
    few = int(codes.max()) < 1 << 16
    order = np.argsort(codes.astype(np.uint16) if few else codes, kind="stable")
    sorted_codes = codes[order]
    changes = np.append(True, sorted_codes[1:] != sorted_codes[:-1])
    return order, np.flatnonzero(changes)


def spans(heads: NDArray[np.intp], count: int) -> Iterable[tuple[int, int]]:
    """Return the start and end of each group."""
    return zip(heads.tolist(), [*heads[1:].tolist(), count], strict=True)
