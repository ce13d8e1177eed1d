"""Read long runs of records as NumPy columns, without a Python call for each record.

This is the fast path of ``partition``, which writes a salvage's JSON lines. It works on *extents*:
byte ranges of a segment that hold consecutive offsets (see ``extents``). ``frames.read`` and
``PartitionSalvage`` define the result, one record at a time. They also handle every extent that
this module declines: short ones, and those in later formats.

A ``row`` is one extent, with ``size`` records in ``length`` bytes, and ``rows`` an array of them.
``log.good`` has the extents of trusted records. ``distinct()`` returns the different values of a
column, and for each record its ``code``, the index of its value.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import repeat
from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.evidence.scan.frame_boundaries import walk
from cursus.formats.record import MAGIC, MIN_RECORD_BYTES, Record
from cursus.formats.recovery import jsonl
from cursus.formats.segment import older_records
from cursus.formats.segment.columns import (
    PADDING_BYTES,
    RecordColumns,
    decode_frames,
    decode_older,
    record_prefix,
)
from cursus.formats.segment.text_column import Mask, TextColumn
from inspect_db.salvage.extents import Extent, Extents
from inspect_db.salvage.frames import Segment
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Entry

#: Below this number of records, columns are slower than single records.
MIN_COLUMN_RECORDS: Final = 64
#: Number of short extents between two reports of progress.
_EXTENTS_PER_GROUP: Final = 1000


def read_sorted_columns(segment: Segment, row: Extent) -> RecordColumns | None:
    """The records of an extent, ordered by offset, or ``None`` if they must be read one by one."""
    if (columns := decode_columns(segment, row)) is None:
        return None
    wanted = np.arange(row.size, dtype=np.uint64) + np.uint64(row.offset)
    if not np.array_equal(columns.offset, wanted):
        columns = columns.rows(np.argsort(columns.offset))
    return columns if np.array_equal(columns.offset, wanted) else None


def decode_columns(segment: Segment, row: Extent) -> RecordColumns | None:
    """Like :func:`read_sorted_columns`, but in the order of the file, and with any offsets."""
    with segment.evidence.open(segment.ref.path) as source:
        buffer = bytearray(source.pread(row.length, row.position))
    filled, topic, partition = len(buffer), os.fsencode(segment.ref.topic), segment.ref.partition
    layout, prefix, min_frame_bytes = None, record_prefix(topic, partition), MIN_RECORD_BYTES
    # Older formats have no magic after the 4-byte length. The first record shows their field
    # layout.
    if buffer[4:8] != MAGIC:
        layouts = (
            older_records.UNVERSIONED if segment.ref.number is None else older_records.NUMBERED
        )
        first = bytes(buffer[4 : 4 + int.from_bytes(buffer[:4])])
        if (decoded := older_records.decode(first, topic, partition, layouts)) is None:
            return None
        layout, prefix, min_frame_bytes = decoded[0], prefix[4:], older_records.MIN_OLDER_BYTES
    buffer += bytes(PADDING_BYTES)
    data, mean_frame_bytes = np.frombuffer(buffer, np.uint8), row.length // row.size
    walked = walk(
        buffer,
        data,
        filled,
        record_prefix=prefix,
        frame_bytes=mean_frame_bytes,
        least=min_frame_bytes,
    )
    starts = walked.starts
    if len(starts) != row.size or walked.stop != row.length:
        return None
    frame_arguments = (data, starts, np.diff(starts, append=walked.stop), starts + row.position)
    if layout is None:
        columns, is_uniform = decode_frames(*frame_arguments, prefix)
    else:
        columns, is_uniform = decode_older(*frame_arguments, prefix, layout, row.offset), True
    return columns if is_uniform else None


def group_extents(rows: Extents) -> Iterator[tuple[Extents, Extent | None]]:
    """Split the extents of a log into groups, and yield ``(group, long_extent)``.

    A long extent is a group by itself, and shares no offset with another extent. For a group of
    short extents, ``long_extent`` is ``None``.
    """
    long_indexes = np.flatnonzero(rows["size"] >= MIN_COLUMN_RECORDS)
    # Copies of one offset must stay in one part. The other cuts only serve the progress bar.
    offset_changes = np.flatnonzero(rows["offset"][1:] != rows["offset"][:-1]) + 1
    for part in np.split(
        rows,
        np.unique(
            np.r_[
                long_indexes,
                long_indexes + 1,
                offset_changes[_EXTENTS_PER_GROUP::_EXTENTS_PER_GROUP],
            ]
        ),
    ):
        is_long = len(part) == 1 and part["size"][0] >= MIN_COLUMN_RECORDS
        yield part, Extent._make(part[0].tolist()) if is_long else None


def read_last_of_keys(log: Log) -> Iterator[tuple[Record, int]]:
    """The good records, each with the number of records of its key that it stands for.

    A long extent gives only the last record of each key, in the order in which the keys appear.
    """
    for rows, row in group_extents(log.good):
        is_non_transactional = row and not row.transactional
        if not (
            row
            and is_non_transactional
            and (columns := read_sorted_columns(log.segments[row.segment], row))
        ):
            yield from ((record, 1) for _, record in log.records(rows))
            continue
        _, codes = columns.key.distinct()
        # The first occurrence in the reversed column is the last record of a key.
        _, from_end, counts = np.unique(codes[::-1], return_index=True, return_counts=True)
        last = columns.rows(len(codes) - 1 - from_end)
        yield from zip(last.records(), counts.tolist(), strict=True)


def transaction_entries(log: Log) -> Iterator[Entry]:
    """The good markers and records of transactions, in the order that ``Decisions`` needs.

    The first record of a run may stand for the others, because the same marker follows them all.
    """
    for rows, row in group_extents(log.good[log.good["transactional"]]):
        if row and (columns := read_sorted_columns(log.segments[row.segment], row)):
            chosen = np.flatnonzero(in_transactions(columns) | columns.transaction_marker.present)
            # ``heads`` are the first records of the runs, and a key is a transactional ID and
            # epoch.
            heads, keys = columns.transaction_runs(chosen)
            kinds, codes = columns.transaction_marker.rows(chosen[heads]).distinct()
            markers = map(kinds.__getitem__, codes.tolist())
            yield from zip(keys, columns.offset[chosen[heads]].tolist(), markers, strict=True)
        else:
            entries = [
                ((it.transactional_id, it.epoch), it.offset, it.transaction_marker)
                for _, it in log.records(rows)
                if it.transactional_id or it.transaction_state or it.transaction_marker
            ]
            # Sort by offset, with markers first if an offset is repeated.
            yield from sorted(entries, key=lambda entry: (entry[1], not entry[2]))


def in_transactions(columns: RecordColumns) -> Mask:
    """Mark the records that belong to a transaction."""
    return columns.transactional_id.present | columns.transaction_state.present


def marker_offsets(log: Log, rows: Extents) -> NDArray[np.uint64]:
    """The offsets of the markers in ``rows``, which are some of the good extents."""
    arrays = [np.empty(0, np.uint64)]
    for part, row in group_extents(rows[rows["markers"] > 0]):
        if row and (columns := read_sorted_columns(log.segments[row.segment], row)):
            arrays.append(columns.offset[columns.transaction_marker.present])
        else:
            offsets = (it.offset for _, it in log.records(part) if it.transaction_marker)
            arrays.append(np.fromiter(offsets, np.uint64))
    return np.concatenate(arrays)


def encode_lines(columns: RecordColumns, topic: str, partition: int, *, offsets: bool) -> bytes:
    """Encode all records as JSON lines. If ``offsets`` is false, the lines have no offset."""
    fields = (
        _to_json_values(columns.payload),
        repeat(topic),
        repeat(partition),
        columns.offset.tolist() if offsets else repeat(None),
        _to_json_values(columns.key),
        _to_json_values(columns.event_type),
        columns.schema_version.tolist(),
        columns.aggregate_version.tolist(),
        _to_json_values(columns.metadata),
    )
    return jsonl.encode_all(list(map(jsonl.RecordLine, *fields)))


def _to_json_values(column: TextColumn) -> list[jsonl.Data]:
    """Convert a column to JSON values: text, or Base64 for bytes that are not UTF-8."""
    if column.all_empty:
        return [""] * len(column)
    values = column.values()
    try:
        return list(map(bytes.decode, values))
    except UnicodeDecodeError:
        return list(map(jsonl.data, values))


def find_highest_by_name(
    names: TextColumn, *numbers: NDArray[np.uint64] | NDArray[np.int64]
) -> Iterator[tuple[bytes, tuple[int, ...]]]:
    """For each name, the highest tuple of ``numbers`` whose last number is not 0."""
    chosen = np.flatnonzero(numbers[-1])
    if not len(chosen):
        return iter(())
    distinct, codes = names.rows(chosen).distinct()
    # Sort by name and then by the numbers, and take the last record of each name.
    order = np.lexsort([*(column[chosen] for column in reversed(numbers)), codes])
    last = order[np.append(codes[order][1:] != codes[order][:-1], True)]
    values = zip(*(column[chosen[last]].tolist() for column in numbers), strict=True)
    return zip((distinct[code] for code in codes[last].tolist()), values, strict=True)
