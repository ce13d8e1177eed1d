"""Find the records of one segment, and decide which of them may be wrong.

A record with a wrong checksum is never found. Most formats have no checksum, so only their
surroundings can show a change. A record is doubtful if

* it names another topic or partition than its file,
* its offset fits neither the record before it nor the record after it,
* it ends with zeros that continue into a damaged part of the file, or
* it lies inside a damaged frame, so that it may be a part of another record's value.

The bytes between the records that the scan finds are holes. A hole can hold a record whose only
fault is its length field, or records in an unknown format of a later release.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/spec/README.md, decision 39.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.evidence.window import ShortReadError, Window
from cursus.findings import FormatError
from cursus.formats.later_records import (
    LAYOUTS,
    ExtendedRecord,
    checksum_matches,
    decode,
    record_length,
)
from cursus.formats.record import MAGIC, MAX_RECORD_BYTES, Record
from cursus.formats.record_columns import record_prefix
from cursus.formats.record_generations import decode_any
from cursus.layout import MAX_OFFSET
from cursus.replay import later_release
from cursus.replay.batches import Batch
from cursus.replay.interfaces import Evidence, RecordBatch, SegmentRef
from cursus.replay.replay_rows import ScannedRecord
from inspect_db.failure import Failure

#: One record. ``length`` includes the length field, and ``segment`` is the number of its file.
FRAME: Final = np.dtype(
    [
        ("offset", "u8"),
        ("position", "i8"),
        ("length", "i4"),
        ("segment", "i4"),
        ("marker", "?"),
        ("doubtful", "?"),
    ]
)
Frames = NDArray[np.void]
NO_FRAMES: Final[Frames] = np.empty(0, FRAME)
_KNOWN: Final = frozenset({MAGIC, *LAYOUTS})
_ROWS_AT_ONCE: Final = 1 << 16


class Segment:
    """The records of one segment, in file order.

    ``repaired`` has the offsets of records with a wrong length field. ``undecoded`` counts the
    records in an unknown format, and ``unread_bytes`` the bytes that belong to no record.
    """

    def __init__(self, evidence: Evidence, ref: SegmentRef, number: int, hwm: int) -> None:
        self.ref = ref
        self.repaired: list[int] = []
        self.undecoded = self._undecoded_bytes = 0
        #: The end of each hole that has records of a later release.
        self._later_holes: set[int] = set()
        self._number = number
        self._topic = os.fsencode(ref.topic)
        self._found: list[Frames] = []
        self.frames = NO_FRAMES
        self.scan = evidence.scan(ref, self._visit)
        self._add_found()
        if self.scan.end in {"torn", "damaged"}:
            try:
                with evidence.open(ref.path) as source:
                    self._examine_holes(Window(source, ref.size))
            except (FormatError, ShortReadError) as error:
                raise _changed(ref) from error
        if self.scan.findings:
            self._doubt_offsets(hwm)
        unread = ref.size - int(self.frames["length"].sum()) - self._undecoded_bytes
        self.unread_bytes = 0 if self.scan.end == "in_progress" else unread

    def damaged_offsets(self) -> Iterator[tuple[int, int, bool]]:
        """The start and stop of each range of offsets that holes or doubtful records may hold.

        The third value tells whether the hole has records of a later release.
        """
        good = self.frames[~self.frames["doubtful"]]
        for row, _, end in _holes(good, self.ref.size):
            start = int(good["offset"][row - 1]) + 1 if row else self.ref.base
            stop = int(good["offset"][row]) if row < len(good) else MAX_OFFSET + 1
            yield start, stop, end in self._later_holes

    def _visit(self, batch: RecordBatch) -> None:
        columns = batch.columns()
        rows = np.empty(len(columns), FRAME)
        rows["offset"], rows["segment"] = columns.offset, self._number
        rows["position"], rows["length"] = columns.position, columns.length
        rows["marker"] = columns.transaction_marker.present
        ours = columns.topic.equals(self._topic) & (columns.partition == self.ref.partition)
        rows["doubtful"] = ~ours
        self._found.append(rows)

    def _add_found(self) -> None:
        """Move new records to ``frames``, and drop frames that are a part of another's value."""
        frames, self._found = np.concatenate([self.frames, *self._found]), []
        if self.repaired:
            frames = frames[np.argsort(frames["position"], kind="stable")]
            covered = np.maximum.accumulate(frames["position"] + frames["length"])
            frames = frames[np.append(True, frames["position"][1:] >= covered[:-1])]
        self.frames = frames

    def _examine_holes(self, window: Window) -> None:
        later = any(map(later_release.is_unknown_record, self.scan.findings))
        for _, start, stop in _holes(self.frames, window.size):
            if later:
                self._count_undecoded(window, start, stop)
            self._repair_lengths(window, start, stop)
        self._add_found()
        frames, prefix = self.frames, record_prefix(self._topic, self.ref.partition)
        ends = frames["position"] + frames["length"]
        for row, start, stop in _holes(frames, window.size):
            head = window.probe(start, min(4 + len(prefix), stop - start))
            if head[4:8] in _KNOWN and head[8:] == prefix[4:]:
                claimed = start + 4 + int.from_bytes(head[:4], "big")
                frames["doubtful"][row : np.searchsorted(ends, claimed)] = True
            elif row and not any(head[:4]):
                begin = int(frames["position"][row - 1]) + 4
                record = _decode(window.probe(begin, start - begin), self.ref)
                frames["doubtful"][row - 1] |= _may_be_zeroed(record)

    def _repair_lengths(self, window: Window, start: int, stop: int) -> None:
        """Take the records at the start of a hole whose fields show their true length."""
        while start < stop:
            limit = min(window.size, start + 4 + MAX_RECORD_BYTES)
            length = record_length(window.probe, start + 4, limit)
            if length is None:
                return
            wrong_bits = (int.from_bytes(window.probe(start, 4), "big") ^ length).bit_count()
            end = start + 4 + length
            # Zeros in a record read as empty fields, so its own length needs a second proof.
            if end != stop and not (wrong_bits <= 1 and _is_border(window, end)):
                return
            try:
                record = decode(window.probe(start + 4, length))
            except FormatError:  # a wrong checksum
                return
            found = ScannedRecord(start, 4 + length, record)
            self._visit(Batch(self.ref, [found], reachable=False))
            # The same holds for a file that was cut among such zeros.
            if end == window.size and wrong_bits > 1 and _may_be_zeroed(record):
                self._found[-1]["doubtful"] = True
            self.repaired.append(record.offset)
            start = end

    def _count_undecoded(self, window: Window, start: int, stop: int) -> None:
        prefix = record_prefix(self._topic, self.ref.partition)
        address = prefix[4:].lstrip(b"\0")
        before = 4 + len(prefix) - len(address)
        budget = 2 * (stop - start)  # limits the bytes that are read in vain
        while start + 8 <= stop:
            head = window.get(start, 8)
            length = 4 + int.from_bytes(head[:4], "big")
            later = b"CDM5" <= head[4:] <= b"CDM9" and 8 <= length <= min(stop - start, budget)
            if later and head[4:] in _KNOWN:
                later = checksum_matches(window.probe(start + 4, length - 4))
                budget -= 0 if later else length
            if not later:
                found = window.find(address, start + before + 1)
                start = stop if found is None else found - before
                continue
            self.undecoded += 1
            self._undecoded_bytes += length
            self._later_holes.add(stop)
            start += length

    def _doubt_offsets(self, hwm: int) -> None:
        """Doubt each offset that continues no neighbour and does not lie between its neighbours."""
        ref, frames = self.ref, self.frames
        if not len(frames):
            return
        offsets = frames["offset"]
        first, last = int(offsets[0]), int(offsets[-1])
        end = MAX_OFFSET if ref.deleted else ref.following or hwm
        # Element n of these arrays is about the border before record n.
        rises = np.r_[first >= ref.base, offsets[1:] > offsets[:-1], last < end]
        joins = np.r_[first == ref.base, offsets[1:] - offsets[:-1] == 1, last + 1 == end]
        frames["doubtful"] |= ~(joins[:-1] | joins[1:] | (rises[:-1] & rises[1:]))


def read(
    evidence: Evidence, segments: Sequence[Segment], frames: Frames
) -> Iterator[tuple[SegmentRef, Record]]:
    """Read the records of ``frames``. Raises :class:`Failure` if a file has changed.

    Only one file is open at a time, because a partition can have thousands of segments.
    """
    for start in range(0, len(frames), _ROWS_AT_ONCE):
        rows = frames[start : start + _ROWS_AT_ONCE]
        for run in np.split(rows, np.flatnonzero(np.diff(rows["segment"])) + 1):
            ref = segments[int(run["segment"][0])].ref
            with evidence.open(ref.path) as source:
                for offset, position, length in run[["offset", "position", "length"]].tolist():
                    record = _decode(source.pread(length - 4, position + 4), ref)
                    if record.offset != offset:
                        raise _changed(ref)
                    yield ref, record


def _decode(data: bytes, ref: SegmentRef) -> Record:
    try:
        if data[:4] in _KNOWN:
            return decode(data)
        record = decode_any(data, os.fsencode(ref.topic), ref.partition).record
    except FormatError:
        record = None
    if record is None:
        raise _changed(ref)
    return record


def _changed(ref: SegmentRef) -> Failure:
    return Failure(f"{ref.path} changed while it was being read; stop the broker, or use a copy")


def _holes(frames: Frames, size: int) -> Iterator[tuple[int, int, int]]:
    """For each hole: the row of the record after it, its first byte, and the byte after it."""
    starts = np.append(0, frames["position"] + frames["length"])
    stops = np.append(frames["position"], size)
    for row in np.flatnonzero(starts < stops).tolist():
        yield row, int(starts[row]), int(stops[row])


def _is_border(window: Window, position: int) -> bool:
    """Does the file end here, or does another record begin here?"""
    left = window.size - position
    return not left or (left >= 8 and window.probe(position + 4, 4) in _KNOWN)


def _may_be_zeroed(record: Record) -> bool:
    """Can zeros have replaced the end of the record's last value?

    The fields after that value are zeros anyway, so such a record is still valid.
    """
    if isinstance(record, ExtendedRecord):
        if record.has_checksum:
            return False
        if record.payload_digest or record.event_id:
            return (record.payload_digest or record.event_id).endswith(b"\0")
    if record.transaction_state or record.transaction_marker:
        return (record.transaction_marker or record.transaction_state).endswith(b"\0")
    # Two numbers follow the event type, and any of their bytes can be zero.
    last = record.key or record.metadata or (b"" if record.event_type else record.payload)
    return not last or last.endswith(b"\0")
