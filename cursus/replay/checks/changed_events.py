"""Take the key and the version of a changed event from the aggregate index, not from its record.

Any field of a changed record can be wrong. With a wrong key or version, its aggregate would seem to
end before it, and a reader would get an old state without an error. The broker wrote the index from
memory, so that file still says whose event it is.

Source: docs/spec/README.md, decision 107.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import numpy as np

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files
from cursus.formats.record import Record
from cursus.layout import FileKind
from cursus.replay.changed_records import index_by_offset
from cursus.replay.interfaces import ByteSource, Evidence, RowBatch, SegmentRef
from cursus.replay.rows.records import ScannedRecord, aggregate_events_from_records

_CHUNK_BYTES: Final = 1 << 20


def correct_events(
    evidence: Evidence, ref: SegmentRef, batches: Sequence[RowBatch], changed: Sequence[Finding]
) -> list[RowBatch] | None:
    """Return the events of a segment, or ``None`` if the index cannot tell the ``changed`` ones."""
    by_offset = index_by_offset(changed)
    pending = _read_indexed_events(evidence, ref, by_offset)
    if pending is None or len(by_offset) < len(changed):
        return None
    positions, parts = {item.position for item in changed}, []
    for events in (batch.aggregates for batch in batches if len(batch.aggregates)):
        due = [it for it in pending if it.position <= events.position[-1]]
        del pending[: len(due)]
        if due or not positions.isdisjoint(events.position.tolist()):
            columns = (events.position, events.length, events.offset, events.version, events.key)
            for *numbers, key in zip(*(it.tolist() for it in columns), strict=True):
                if numbers[0] not in positions:
                    due.append(_make_event(events.keys[key], *numbers))
            events = aggregate_events_from_records(sorted(due, key=lambda it: it.position))
        parts.append(events)
    parts.append(aggregate_events_from_records(pending))
    return [RowBatch(ref, True, len(it), consumers=None, aggregates=it) for it in parts]


def _make_event(key: bytes, position: int, length: int, offset: int, version: int) -> ScannedRecord:
    record = Record(key=key, offset=offset, aggregate_version=version)
    return ScannedRecord(position, length, record)


def _read_indexed_events(
    evidence: Evidence, ref: SegmentRef, changed: dict[int, Finding]
) -> list[ScannedRecord] | None:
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
                    _make_event(names[key_hash], it.position or 0, it.length or 0, offset, version)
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
