"""Read long runs of records as NumPy columns, without a Python call for each record.

This is the fast path of a *salvage*, which exports the readable records of a log as JSON lines. It
works on *extents*: byte ranges of a segment that hold consecutive offsets. The readers here share
one pattern. :func:`group_extents` picks out the long extents, and these are decoded as columns.
Short extents, and those in the formats of later releases, are read record by record instead, with
the same result.

The readers use ``log.trusted_extents``, which omits records that may be corrupt. A *marker* is the
commit or abort record of a transaction. A column's ``factorize()`` groups equal values: ``[a, b,
a]`` gives the distinct values ``[a, b]`` and the indexes ``[0, 1, 0]``.
"""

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
from inspect_db.salvage.metadata.transactions import Entry
from inspect_db.salvage.reading.extents import Extent, Extents
from inspect_db.salvage.reading.frames import LENGTH_BYTES, FrameSource
from inspect_db.salvage.reading.log import Log

#: Below this number of records, columns are slower than single records.
MIN_COLUMN_RECORDS: Final = 64
#: Number of short extents between two reports of progress.
_EXTENTS_PER_GROUP: Final = 1000


def read_sorted_columns(log: Log, extent: Extent) -> RecordColumns | None:
    """The records of an extent, ordered by offset, or ``None`` if they must be read one by one.

    Sorting is needed because older releases wrote records out of order.
    """
    if (columns := decode_columns(log.segments[extent.segment], extent)) is None:
        return None
    expected_offsets = np.arange(extent.record_count, dtype=np.uint64) + np.uint64(extent.offset)
    if not np.array_equal(columns.offset, expected_offsets):
        columns = columns.rows(np.argsort(columns.offset))
    return columns if np.array_equal(columns.offset, expected_offsets) else None


def decode_columns(segment: FrameSource, extent: Extent) -> RecordColumns | None:
    """Decode the records of an extent in file order, without checking their offsets.

    Each record is stored as a *frame*: a length field, a prefix (magic, topic and partition), and
    the other fields. This detects the format, finds where each frame starts, and decodes all frames
    at once. It returns ``None`` if the format is unknown or the frames do not match the extent. The
    caller then reads the records one by one.
    """
    with segment.open() as source:
        buffer = bytearray(source.pread(extent.length, extent.position))
    bytes_read = len(buffer)
    topic = os.fsencode(segment.ref.topic)
    partition = segment.ref.partition
    prefix = record_prefix(topic, partition)
    min_frame_bytes = MIN_RECORD_BYTES
    older_layout = None
    if not buffer.startswith(MAGIC, LENGTH_BYTES):
        # Older formats have no magic, so try their field layouts on the first record. Segments
        # named by a serial ``number`` instead of a base offset have layouts of their own.
        candidates = (
            older_records.UNVERSIONED if segment.ref.number is None else older_records.NUMBERED
        )
        first_length = int.from_bytes(buffer[:LENGTH_BYTES])
        first_body = bytes(buffer[LENGTH_BYTES : LENGTH_BYTES + first_length])
        if (decoded := older_records.decode(first_body, topic, partition, candidates)) is None:
            return None
        older_layout, _ = decoded
        prefix = prefix.removeprefix(MAGIC)
        min_frame_bytes = older_records.MIN_OLDER_BYTES
    # The column decoder may read past the last frame, so it requires padding.
    buffer += bytes(PADDING_BYTES)
    data = np.frombuffer(buffer, np.uint8)
    mean_frame_bytes = extent.length // extent.record_count
    # Follow the length fields. The prefix and the mean size help to guess where frames start.
    boundaries = walk(
        buffer,
        data,
        bytes_read,
        record_prefix=prefix,
        frame_bytes=mean_frame_bytes,
        min_length=min_frame_bytes,
    )
    starts = boundaries.starts
    if len(starts) != extent.record_count or boundaries.stop != extent.length:
        return None
    lengths = np.diff(starts, append=boundaries.stop)
    file_positions = starts + extent.position
    if older_layout is not None:
        return decode_older(
            data, starts, lengths, file_positions, prefix, older_layout, extent.offset
        )
    # ``is_uniform`` means that every record begins with the expected prefix.
    columns, is_uniform = decode_frames(data, starts, lengths, file_positions, prefix)
    return columns if is_uniform else None


def group_extents(extents: Extents) -> Iterator[tuple[Extents, Extent | None]]:
    """Split the extents of a log into groups, and yield ``(group, long_extent)``.

    A long extent is a group by itself, and shares no offset with another extent. For a group of
    short extents, ``long_extent`` is ``None``.

    For example, extents of 3, 5, 900 and 2 records give the groups (3, 5), (900) and (2).
    """
    long_indexes = np.flatnonzero(extents["record_count"] >= MIN_COLUMN_RECORDS)
    # Also split a long series of short extents, so that the caller can report progress. Split only
    # where the offset changes, because the caller detects duplicates only within a group.
    offset_changes = np.flatnonzero(extents["offset"][1:] != extents["offset"][:-1]) + 1
    progress_cuts = offset_changes[_EXTENTS_PER_GROUP::_EXTENTS_PER_GROUP]
    cuts = np.unique(np.concatenate([long_indexes, long_indexes + 1, progress_cuts]))
    for part in np.split(extents, cuts):
        is_long = len(part) == 1 and part["record_count"][0] >= MIN_COLUMN_RECORDS
        yield part, Extent._make(part[0].tolist()) if is_long else None


def read_last_of_keys(log: Log) -> Iterator[tuple[Record, int]]:
    """Yield ``(record, count)``, for a caller that needs each key's last record and total count.

    A long extent yields only the last record of each key, with the key's count in that extent.
    Other extents yield every record, with a count of 1.
    """
    for extents, long_extent in group_extents(log.trusted_extents):
        columns = None
        if long_extent and not long_extent.transactional:
            columns = read_sorted_columns(log, long_extent)
        if not columns:
            yield from ((record, 1) for _, record in log.read_records(extents))
            continue
        _, key_indexes = columns.key.factorize()
        # The first occurrence in the reversed column is the last record of a key.
        _, from_end, counts = np.unique(key_indexes[::-1], return_index=True, return_counts=True)
        last_records = columns.rows(len(key_indexes) - 1 - from_end)
        yield from zip(last_records.records(), counts.tolist(), strict=True)


def read_transaction_entries(log: Log) -> Iterator[Entry]:
    """Yield ``((transactional ID, epoch), offset, marker)`` for transactions' records and markers.

    Of consecutive records of one transaction, only the first may be yielded, because the same
    marker decides them all. ``marker`` is empty for a record.

    The caller uses the entries to find out which transactions were committed.
    """
    transactional = log.trusted_extents[log.trusted_extents["transactional"]]
    for extents, long_extent in group_extents(transactional):
        if long_extent and (columns := read_sorted_columns(log, long_extent)):
            indexes = np.flatnonzero(
                is_in_transaction(columns) | columns.transaction_marker.is_nonempty
            )
            # A run is one marker, or consecutive records of one transaction. ``run_starts`` points
            # into ``indexes``, so ``indexes[run_starts]`` is the first row of each run.
            run_starts, transaction_keys = columns.split_by_transaction(indexes)
            kinds, kind_indexes = columns.transaction_marker.rows(indexes[run_starts]).factorize()
            markers = map(kinds.__getitem__, kind_indexes.tolist())  # the kind of each marker
            yield from zip(
                transaction_keys, columns.offset[indexes[run_starts]].tolist(), markers, strict=True
            )
        else:
            entries = [
                ((it.transactional_id, it.epoch), it.offset, it.transaction_marker)
                for _, it in log.read_records(extents)
                if has_transaction_field(it)
            ]
            yield from sorted(entries, key=_by_offset_with_markers_first)


def _by_offset_with_markers_first(entry: Entry) -> tuple[int, bool]:
    _, offset, marker = entry
    return offset, not marker


def has_transaction_field(record: Record) -> bool:
    """Is this a record or a marker of a transaction?"""
    return bool(record.transactional_id or record.transaction_state or record.transaction_marker)


def is_in_transaction(columns: RecordColumns) -> Mask:
    """Mark the records that belong to a transaction."""
    return columns.transactional_id.is_nonempty | columns.transaction_state.is_nonempty


def read_marker_offsets(log: Log, extents: Extents) -> NDArray[np.uint64]:
    """The offsets of the markers in ``extents``, which are some of the trusted extents."""
    arrays = [np.empty(0, np.uint64)]
    for part, long_extent in group_extents(extents[extents["marker_count"] > 0]):
        if long_extent and (columns := read_sorted_columns(log, long_extent)):
            arrays.append(columns.offset[columns.transaction_marker.is_nonempty])
        else:
            offsets = (it.offset for _, it in log.read_records(part) if it.transaction_marker)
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
        return list(map(jsonl.to_json_data, values))


def find_highest_by_name(
    names: TextColumn, *numbers: NDArray[np.uint64] | NDArray[np.int64]
) -> Iterator[tuple[bytes, tuple[int, ...]]]:
    """Yield the highest ``numbers`` for each name, such as a producer's epoch and sequence.

    The numbers are compared as tuples. The names ``[a, a, b]`` with the epochs ``[1, 2, 1]`` and
    the sequences ``[9, 3, 5]`` give ``(a, (2, 3))`` and ``(b, (1, 5))``. Records whose last number
    is 0 are ignored, because 0 means that the field is not set.
    """
    indexes = np.flatnonzero(numbers[-1])
    if not len(indexes):
        return iter(())
    distinct_names, name_indexes = names.rows(indexes).factorize()
    # Sort by name and then by the numbers, and take the last record of each name.
    order = np.lexsort([*(column[indexes] for column in reversed(numbers)), name_indexes])
    sorted_names = name_indexes[order]
    is_last_of_name = np.append(sorted_names[1:] != sorted_names[:-1], True)
    last = order[is_last_of_name]
    values = zip(*(column[indexes[last]].tolist() for column in numbers), strict=True)
    return zip(
        (distinct_names[index] for index in name_indexes[last].tolist()), values, strict=True
    )
