"""Take the key and the version of a changed event from the aggregate index, not from its record.

Any field of a changed record can be wrong. With a wrong key or version, its aggregate would seem to
end before it, and a reader would get an old state without an error. The broker wrote the index from
memory, so that file still says whose event it is.

Source: docs/spec/README.md, decision 107.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np

from cursus import layout
from cursus.findings import Finding
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files
from cursus.layout import FileKind
from cursus.replay.changed_records import index_by_offset
from cursus.replay.interfaces import ByteSource, Evidence, RowBatch, SegmentRef
from cursus.replay.rows.records import AggregateEvents

_CHUNK_BYTES: Final = 1 << 20


class _Event(NamedTuple):
    position: int
    length: int
    offset: int
    version: int
    key: bytes


def correct_events(
    evidence: Evidence, ref: SegmentRef, batches: Sequence[RowBatch], changed: Sequence[Finding]
) -> RowBatch | None:
    """Return all events of a segment, or ``None`` if the index cannot tell the ``changed`` ones."""
    by_offset = index_by_offset(changed)
    indexed = _read_indexed_events(evidence, ref, by_offset)
    if indexed is None or len(by_offset) < len(changed):
        return None
    numbers: dict[bytes, int] = {}

    def number_keys(keys: Sequence[bytes]) -> list[int]:
        return [numbers.setdefault(key, len(numbers)) for key in keys]

    # Each table has a row for each event, with the fields of ``_Event``.
    rows = [(*event[:-1], *number_keys([event.key])) for event in indexed]
    tables = [np.array(rows, np.uint64).reshape(-1, len(_Event._fields))]
    for it in (batch.aggregates for batch in batches if len(batch.aggregates)):
        columns = (
            it.position,
            it.length,
            it.offset,
            it.version,
            np.take(number_keys(it.keys), it.key),
        )
        table = np.column_stack([column.astype(np.uint64) for column in columns])
        tables.append(table[~np.isin(it.position, [item.position or 0 for item in changed])])
    table = np.concatenate(tables)
    position, length, offset, version, key = table[np.argsort(table[:, 0])].T
    # Keys are listed in the order of their first events, and a wrong key must not stay.
    names, used = list(numbers), dict.fromkeys(key.tolist())
    codes = np.zeros(len(names), np.int64)
    codes[list(used)] = range(len(used))
    keys = tuple(names[number] for number in used)
    events = AggregateEvents(keys, codes[key], version, offset, position, length)
    return RowBatch(ref, reachable=True, count=len(events), consumers=None, aggregates=events)


def _read_indexed_events(
    evidence: Evidence, ref: SegmentRef, changed: dict[int, Finding]
) -> list[_Event] | None:
    """Return the events among the changed records, if the index reaches all of them."""
    index_path, keys_path = (
        layout.aggregate_path(ref.topic, ref.partition, kind)
        for kind in (FileKind.AGGREGATE_INDEX, FileKind.AGGREGATE_KEYS)
    )
    size, last, found = aggregate_files.INDEX_ENTRY_BYTES, max(changed, default=0), []
    with suppress(OSError), evidence.open(index_path) as index, evidence.open(keys_path) as keys:
        for start in range(0, index.size, _CHUNK_BYTES):
            data = index.pread(_CHUNK_BYTES, start)
            entries = np.frombuffer(data, ">u8", len(data) // size * 4).reshape(-1, 4)
            _, versions, offsets, _ = entries.T
            if not versions.all():
                return None  # a crash has left zeros
            found += entries[np.isin(offsets, np.array([*changed], np.uint64))].tolist()
            if offsets.max(initial=0) >= last and len(entries):
                names = _find_keys(keys, {entry[0] for entry in found})
                events = [
                    _Event(it.position or 0, it.length or 0, offset, version, names[key_hash])
                    for key_hash, version, offset, _ in found
                    if key_hash in names and (it := changed[offset])
                ]
                return events if len(events) == len(found) else None
    return None


def _find_keys(source: ByteSource, hashes: set[int]) -> dict[int, bytes]:
    """Return the keys with these hashes from a key file."""
    names: dict[int, bytes] = {}
    position = 0
    while len(names) < len(hashes):
        keys, length = aggregate_files.decode_keys(source.pread(_CHUNK_BYTES, position))
        if not any(it.key for it in keys):
            break
        names |= {
            it.key_hash: it.key
            for it in keys
            if it.key_hash in hashes and it.key_hash == fnv1a64(it.key)
        }
        position += length
    return names
