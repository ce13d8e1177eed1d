"""Turn a stretch of ordinary records into lines, without a Python call for each record.

``frames.read`` and ``PartitionSalvage`` define the result, one record at a time. They also handle
every stretch that this module declines: short ones, and those in later formats.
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
    SLACK,
    RecordColumns,
    decode_frames,
    decode_older,
    record_prefix,
)
from cursus.formats.segment.text_column import Mask, TextColumn
from inspect_db.salvage.extents import Stretch, Stretches
from inspect_db.salvage.frames import Segment
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Entry

#: Below this number of records, columns are slower than single records.
FEWEST: Final = 64
#: Number of short stretches between two reports of progress.
_PART: Final = 1000


def columns_of(segment: Segment, row: Stretch) -> RecordColumns | None:
    """The records of a stretch, ordered by offset, or ``None`` if they must be read one by one."""
    if (columns := decode_columns(segment, row)) is None:
        return None
    wanted = np.arange(row.size, dtype=np.uint64) + np.uint64(row.offset)
    if not np.array_equal(columns.offset, wanted):
        columns = columns.rows(np.argsort(columns.offset))
    return columns if np.array_equal(columns.offset, wanted) else None


def decode_columns(segment: Segment, row: Stretch) -> RecordColumns | None:
    """Like :func:`columns_of`, but in the order of the file, and with any offsets."""
    with segment.evidence.open(segment.ref.path) as source:
        buffer = bytearray(source.pread(row.length, row.position))
    filled, topic, partition = len(buffer), os.fsencode(segment.ref.topic), segment.ref.partition
    layout, prefix, least = None, record_prefix(topic, partition), MIN_RECORD_BYTES
    if buffer[4:8] != MAGIC:
        layouts = (
            older_records.UNVERSIONED if segment.ref.number is None else older_records.NUMBERED
        )
        first = bytes(buffer[4 : 4 + int.from_bytes(buffer[:4])])
        if (found := older_records.decode(first, topic, partition, layouts)) is None:
            return None
        layout, prefix, least = found[0], prefix[4:], older_records.MIN_OLDER_BYTES
    buffer += bytes(SLACK)
    data, usual = np.frombuffer(buffer, np.uint8), row.length // row.size
    walked = walk(buffer, data, filled, record_prefix=prefix, frame_bytes=usual, least=least)
    starts = walked.starts
    if len(starts) != row.size or walked.stop != row.length:
        return None
    place = (data, starts, np.diff(starts, append=walked.stop), starts + row.position)
    if layout is None:
        columns, alike = decode_frames(*place, prefix)
    else:
        columns, alike = decode_older(*place, prefix, layout, row.offset), True
    return columns if alike else None


def parts(rows: Stretches) -> Iterator[tuple[Stretches, Stretch | None]]:
    """Divide the good stretches of a log. A long one is a whole part, and also the second item.

    A long stretch shares no offset with another one.
    """
    long = np.flatnonzero(rows["size"] >= FEWEST)
    # Copies of one offset must stay in one part. The other cuts only serve the progress bar.
    new = np.flatnonzero(rows["offset"][1:] != rows["offset"][:-1]) + 1
    for part in np.split(rows, np.unique(np.r_[long, long + 1, new[_PART::_PART]])):
        is_long = len(part) == 1 and part["size"][0] >= FEWEST
        yield part, Stretch._make(part[0].tolist()) if is_long else None


def last_of_keys(log: Log) -> Iterator[tuple[Record, int]]:
    """The good records, each with the number of records of its key that it stands for.

    A long stretch gives only the last record of each key, in the order in which the keys appear.
    """
    for rows, row in parts(log.good):
        plain = row and not row.transactional
        if not (row and plain and (columns := columns_of(log.segments[row.segment], row))):
            yield from ((record, 1) for _, record in log.records(rows))
            continue
        _, codes = columns.key.distinct()
        _, from_end, counts = np.unique(codes[::-1], return_index=True, return_counts=True)
        last = columns.rows(len(codes) - 1 - from_end)
        yield from zip(last.records(), counts.tolist(), strict=True)


def transaction_entries(log: Log) -> Iterator[Entry]:
    """The good markers and records of transactions, in the order that ``Decisions`` needs.

    The first record of a run may stand for the others, because the same marker follows them all.
    """
    for rows, row in parts(log.good[log.good["transactional"]]):
        if row and (columns := columns_of(log.segments[row.segment], row)):
            chosen = np.flatnonzero(in_transactions(columns) | columns.transaction_marker.present)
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
            yield from sorted(entries, key=lambda entry: (entry[1], not entry[2]))


def in_transactions(columns: RecordColumns) -> Mask:
    """Which records need a decision?"""
    return columns.transactional_id.present | columns.transaction_state.present


def marker_offsets(log: Log, rows: Stretches) -> NDArray[np.uint64]:
    """The offsets of the markers in ``rows``, which are some of the good stretches."""
    found = [np.empty(0, np.uint64)]
    for part, row in parts(rows[rows["markers"] > 0]):
        if row and (columns := columns_of(log.segments[row.segment], row)):
            found.append(columns.offset[columns.transaction_marker.present])
        else:
            offsets = (it.offset for _, it in log.records(part) if it.transaction_marker)
            found.append(np.fromiter(offsets, np.uint64))
    return np.concatenate(found)


def lines(columns: RecordColumns, topic: str, partition: int, *, offsets: bool) -> bytes:
    """The lines of all records. Without ``offsets``, they have no offset."""
    fields = (
        _data(columns.payload),
        repeat(topic),
        repeat(partition),
        columns.offset.tolist() if offsets else repeat(None),
        _data(columns.key),
        _data(columns.event_type),
        columns.schema_version.tolist(),
        columns.aggregate_version.tolist(),
        _data(columns.metadata),
    )
    return jsonl.encode_all(list(map(jsonl.RecordLine, *fields)))


def _data(column: TextColumn) -> list[jsonl.Data]:
    if column.all_empty:
        return [""] * len(column)
    values = column.values()
    try:
        return list(map(bytes.decode, values))
    except UnicodeDecodeError:
        return list(map(jsonl.data, values))


def highest(
    names: TextColumn, *numbers: NDArray[np.uint64] | NDArray[np.int64]
) -> Iterator[tuple[bytes, tuple[int, ...]]]:
    """For each name, the highest tuple of ``numbers`` whose last number is not 0."""
    chosen = np.flatnonzero(numbers[-1])
    if not len(chosen):
        return iter(())
    distinct, codes = names.rows(chosen).distinct()
    order = np.lexsort([*(column[chosen] for column in reversed(numbers)), codes])
    last = order[np.append(codes[order][1:] != codes[order][:-1], True)]
    values = zip(*(column[chosen[last]].tolist() for column in numbers), strict=True)
    return zip((distinct[code] for code in codes[last].tolist()), values, strict=True)
