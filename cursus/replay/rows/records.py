"""Summarise a batch of scanned records into the few rows that the startup check needs.

To rebuild a broker's state, the check needs no payloads, and only a few facts about the records::

    transactions   an OpenRun for the data records of a transaction, which are stored with the
                   state "open", and a MarkerRow for its commit or abort marker
    producers      ProducerRuns: the sequences 1, 2, 3, 7, 8 become the two runs 1-3 and 7-8
    events         AggregateEvents: key, version and location of each event-sourcing record

So 30,000 records of one producer can become a single run. A process that scans segments sends only
these summaries to the process that checks them.

Each summary is implemented twice, and tests check that the results are equal. Read the plain loops
named ``*_from_records`` first. The faster versions take ``RecordColumns``, which has one array for
each field and one row for each record. They all begin with ``factorize``, which replaces each ID or
key by a *code*, its index in a list of the distinct values. For transactions and producers,
:func:`group_rows` then brings the rows of each code and epoch together, and the groups are cut
wherever a run ends.

Source: docs/spec/journal.md, sections 5, 6.2 and 7.
"""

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

    These records have only some of the fields of a transaction, or another state. This broker
    writes none. They do not hold back the last stable offset, but read-committed consumers receive
    them only after a commit marker.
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

    def rows(self, selection: Mask | NDArray[np.intp]) -> ProducerRuns:
        """Return only the given runs."""
        columns = (getattr(self, item.name)[selection] for item in fields(self)[1:])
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

    The inspector stores the columns with the types below. The startup check narrows them to the
    smallest unsigned type while it keeps them in memory, so calculations in them can overflow.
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


def transaction_rows_from_records(items: Iterable[ScannedRecord]) -> list[TransactionRow]:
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
    first = min(previous.first_offset, run.first_offset)
    last = max(previous.last_offset, run.last_offset)
    runs[key] = UnindexedRun(*key, first, last)


def add_sequences(ranges: list[tuple[int, int]], more: Iterable[tuple[int, int]]) -> None:
    """Add ranges of sequences. If a range continues the last range, the last range is extended."""
    for first, last in more:
        if ranges:
            previous_first, previous_last = ranges[-1]
            if first == previous_last + 1:
                ranges[-1] = (previous_first, last)
                continue
        ranges.append((first, last))


class _ProducerRun(msgspec.Struct, gc=False):
    """One row of :class:`ProducerRuns`, while it is extended."""

    producer: int
    epoch: int
    first_sequence: int
    last_sequence: int
    first_offset: int
    last_offset: int
    last_row: int


def producer_runs_from_records(items: Iterable[ScannedRecord]) -> ProducerRuns:
    """Create producer runs from single records."""
    runs: list[_ProducerRun] = []
    current: dict[tuple[bytes, int], _ProducerRun] = {}
    producers: dict[bytes, int] = {}
    for row, item in enumerate(items):
        record = item.record
        producer, epoch, sequence = record.producer_id, record.epoch, record.sequence
        if not producer or not sequence:
            continue
        run = current.get((producer, epoch))
        if run is None or sequence != run.last_sequence + 1:
            code = producers.setdefault(producer, len(producers))
            run = _ProducerRun(
                code,
                epoch,
                first_sequence=sequence,
                last_sequence=sequence,
                first_offset=record.offset,
                last_offset=record.offset,
                last_row=row,
            )
            current[producer, epoch] = run
            runs.append(run)
        else:
            run.last_sequence = sequence
            run.last_offset = record.offset
            run.last_row = row
    return ProducerRuns(
        producers=tuple(producers),
        producer=np.array([run.producer for run in runs], np.int64),
        epoch=np.array([run.epoch for run in runs], np.int64),
        first_sequence=np.array([run.first_sequence for run in runs], np.uint64),
        last_sequence=np.array([run.last_sequence for run in runs], np.uint64),
        first_offset=np.array([run.first_offset for run in runs], np.uint64),
        last_offset=np.array([run.last_offset for run in runs], np.uint64),
        last_row=np.array([run.last_row for run in runs], np.int64),
    )


def aggregate_events_from_records(items: Iterable[ScannedRecord]) -> AggregateEvents:
    """Create events of aggregates from single records."""
    keys: dict[bytes, int] = {}
    events = [item for item in items if item.record.key and item.record.aggregate_version]
    codes = [keys.setdefault(item.record.key, len(keys)) for item in events]
    return AggregateEvents(
        keys=tuple(keys),
        key=np.array(codes, np.int64),
        version=np.array([item.record.aggregate_version for item in events], np.uint64),
        offset=np.array([item.record.offset for item in events], np.uint64),
        position=np.array([item.position for item in events], np.int64),
        length=np.array([item.length for item in events], np.int64),
    )


#: Empty results, for records that follow a damaged part of a file, and for records in deleted
#: segments.
NO_PRODUCERS: Final = producer_runs_from_records(())
NO_EVENTS: Final = aggregate_events_from_records(())


# -- from columns --------------------------------------------------------------------------


def transaction_rows(columns: RecordColumns) -> list[TransactionRow]:
    """Create the same rows as :func:`transaction_rows_from_records`, but from columns."""
    marker, state = columns.transaction_marker, columns.transaction_state
    if marker.all_empty and state.all_empty and columns.transactional_id.all_empty:
        return []
    has_id = columns.transactional_id.is_nonempty
    indexed = marker.is_nonempty | (state.equals(b"open") & has_id)
    return [
        *_build_markers_and_open_runs(columns, np.flatnonzero(indexed)),
        *_build_unindexed_runs(columns, np.flatnonzero((has_id | state.is_nonempty) & ~indexed)),
    ]


def group_transactions(
    columns: RecordColumns, selection: NDArray[np.intp]
) -> tuple[list[bytes], NDArray[np.intp], Int64s, NDArray[np.intp]]:
    """Group the selected rows by transactional ID and epoch, in file order.

    Returns the IDs, the sorted rows, the index of each row's ID, and the start of each group.
    """
    ids, codes = columns.transactional_id.rows(selection).factorize()
    order, group_starts = group_rows(codes, columns.epoch[selection])
    return ids, selection[order], codes[order], group_starts


def _build_unindexed_runs(
    columns: RecordColumns, selection: NDArray[np.intp]
) -> list[UnindexedRun]:
    if not len(selection):
        return []
    ids, rows, codes, group_starts = group_transactions(columns, selection)
    offsets = columns.offset[rows]
    first_rows = rows[group_starts]
    groups = zip(
        first_rows.tolist(),  # sorts the groups into file order
        codes[group_starts].tolist(),
        columns.epoch[first_rows].tolist(),
        np.minimum.reduceat(offsets, group_starts).tolist(),
        np.maximum.reduceat(offsets, group_starts).tolist(),
        strict=True,
    )
    return [
        UnindexedRun(ids[code], epoch, lowest, highest)
        for _, code, epoch, lowest, highest in sorted(groups)
    ]


def _build_markers_and_open_runs(
    columns: RecordColumns, selection: NDArray[np.intp]
) -> list[TransactionRow]:
    """Create the marker rows and open runs for the selected rows, in file order."""
    if not len(selection):
        return []
    ids, rows, codes, group_starts = group_transactions(columns, selection)
    # Cut each group into *parts*, each of which becomes one result. For data records (d) and
    # markers (M), the group "d d M d" has the parts "d d", "M" and "d".
    marker_mask = columns.transaction_marker.is_nonempty[rows]
    follows_marker = np.append(True, marker_mask[:-1])
    begins_part = marker_mask | follows_marker
    begins_part[group_starts] = True
    starts = np.flatnonzero(begins_part)
    first_rows = rows[starts]
    lowest_offsets = np.minimum.reduceat(columns.offset[rows], starts)
    record_counts = np.diff(starts, append=len(rows))
    parts = zip(
        first_rows.tolist(),
        marker_mask[starts].tolist(),
        codes[starts].tolist(),
        columns.epoch[first_rows].tolist(),
        lowest_offsets.tolist(),
        record_counts.tolist(),
        _collect_addresses(columns, rows, begins_part),
        _collect_sequence_ranges(columns.sequence[rows], begins_part),
        strict=True,
    )
    by_row: dict[int, TransactionRow] = {}
    for row, is_marker, code, epoch, offset, count, addresses, sequences in parts:
        if is_marker:
            by_row[row] = _build_marker_row(columns, (ids[code], epoch), row)
        else:
            by_row[row] = OpenRun(ids[code], epoch, offset, count, addresses, sequences)
    return [by_row[row] for row in sorted(by_row)]


def _collect_addresses(
    columns: RecordColumns, rows: NDArray[np.intp], begins_part: Mask
) -> list[list[tuple[int, int, int]]]:
    """The addresses of the first records of each part."""
    indexes = np.arange(len(rows))
    start_of_part = np.maximum.accumulate(np.where(begins_part, indexes, 0))
    within_limit = indexes - start_of_part < MAX_ADDRESSES
    listed_rows = rows[within_limit]
    addresses = list(
        zip(
            columns.position[listed_rows].tolist(),
            columns.length[listed_rows].tolist(),
            columns.offset[listed_rows].tolist(),
            strict=True,
        )
    )
    return [
        addresses[start:end]
        for start, end in spans(np.flatnonzero(begins_part[within_limit]), len(addresses))
    ]


def _collect_sequence_ranges(
    sequences: NDArray[np.uint64], begins_part: Mask
) -> list[list[tuple[int, int]]]:
    """The ranges of consecutive sequences of each part."""
    # The addition can overflow to 0. This result must not match a record whose sequence is 0.
    is_consecutive = (sequences[1:] == sequences[:-1] + np.uint64(1)) & (sequences[1:] > 0)
    first = np.flatnonzero(begins_part | np.append(True, ~is_consecutive))
    last = np.append(first[1:], len(sequences)) - 1
    ranges = list(zip(sequences[first].tolist(), sequences[last].tolist(), strict=True))
    return [
        ranges[start:end] for start, end in spans(np.flatnonzero(begins_part[first]), len(ranges))
    ]


def _build_marker_row(columns: RecordColumns, key: tuple[bytes, int], row: int) -> MarkerRow:
    return MarkerRow(
        *key,
        columns.transaction_marker.at(row),
        int(columns.offset[row]),
        int(columns.control_coordinator_epoch[row]),
        int(columns.position[row]),
    )


def producer_runs(columns: RecordColumns) -> ProducerRuns:
    """Create the same runs as :func:`producer_runs_from_records`, but from columns."""
    if columns.producer_id.all_empty:
        return NO_PRODUCERS
    mask: Mask = columns.producer_id.is_nonempty & (columns.sequence > 0)
    selection = np.flatnonzero(mask)
    if not len(selection):
        return NO_PRODUCERS
    producers, codes = columns.producer_id.rows(selection).factorize()
    epochs, sequences = columns.epoch[selection], columns.sequence[selection]
    # Sort by producer and epoch. A run then begins with each group, and at each jump in sequence.
    order, group_starts = group_rows(codes, epochs)
    grouped_sequences = sequences[order]
    begins_run = np.ones(len(order), np.bool_)
    # The addition can overflow to 0. This result matches no record, because all sequences here are
    # above 0.
    begins_run[1:] = grouped_sequences[1:] != grouped_sequences[:-1] + np.uint64(1)
    begins_run[group_starts] = True
    first = np.flatnonzero(begins_run)
    last = np.append(first[1:], len(order)) - 1
    first_rows, last_rows = order[first], order[last]
    file_order = np.argsort(first_rows, kind="stable")
    first_rows, last_rows = first_rows[file_order], last_rows[file_order]
    offsets = columns.offset[selection]
    return ProducerRuns(
        producers=tuple(producers),
        producer=codes[first_rows],
        epoch=epochs[first_rows],
        first_sequence=sequences[first_rows],
        last_sequence=sequences[last_rows],
        first_offset=offsets[first_rows],
        last_offset=offsets[last_rows],
        last_row=selection[last_rows].astype(np.int64),
    )


def aggregate_events(columns: RecordColumns) -> AggregateEvents:
    """Create the same events as :func:`aggregate_events_from_records`, but from columns."""
    selection = np.flatnonzero((columns.aggregate_version > 0) & columns.key.is_nonempty)
    if not len(selection):
        return NO_EVENTS
    keys, codes = columns.key.rows(selection).factorize()
    return AggregateEvents(
        keys=tuple(keys),
        key=codes,
        version=columns.aggregate_version[selection],
        offset=columns.offset[selection],
        position=columns.position[selection],
        length=columns.length[selection],
    )


def group_rows(codes: Int64s, epochs: Int64s) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Group rows by (code, epoch), in file order.

    Returns the row numbers group by group, and the index at which each group starts among them.
    With equal epochs, the codes ``[0, 1, 0, 1, 0]`` give ``[0, 2, 4, 1, 3]`` and ``[0, 3]``.
    """
    if not bool((epochs == epochs[0]).all()):
        # Number the distinct epochs too. These numbers are below the number of rows, so each
        # (code, epoch) gets an integer of its own.
        codes = codes * np.int64(len(codes)) + np.unique(epochs, return_inverse=True)[1]
    elif not codes.any():  # there is only one group
        return np.arange(len(codes)), np.zeros(1, np.intp)
    # NumPy sorts 16-bit numbers much faster.
    fits_16_bits = int(codes.max()) < 1 << 16
    order = np.argsort(codes.astype(np.uint16) if fits_16_bits else codes, kind="stable")
    sorted_codes = codes[order]
    begins_group = np.append(True, sorted_codes[1:] != sorted_codes[:-1])
    return order, np.flatnonzero(begins_group)


def spans(group_starts: NDArray[np.intp], count: int) -> Iterable[tuple[int, int]]:
    """Return the start and end of each group."""
    return zip(group_starts.tolist(), [*group_starts[1:].tolist(), count], strict=True)
