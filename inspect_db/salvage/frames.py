"""Find the records of one segment file, and decide which of them may be corrupt.

``log`` creates a :class:`Segment` for each file of a partition. A *frame* is a record with its
length field, and an *extent* is a byte range of frames with consecutive offsets.

A record with a wrong checksum is never found. Most formats have no checksum, so only their
surroundings can show a change. A record is doubtful if

* it names another topic or partition than its file,
* its offset fits neither the record before it nor the record after it (for older releases, see
  ``extents.find_suspect_offsets``),
* it is unversioned, and has bytes after its last field,
* it ends with zeros that continue into a damaged part of the file, or
* it lies inside a damaged frame, so that it may be a part of another record's value.

The bytes between the records that the scan finds are holes. A hole can hold a record whose only
fault is its length field, or records in an unknown format of a later release.

``rows`` and ``Segment.frames`` are NumPy arrays of extents, with ``size`` in records and ``length``
in bytes. A frame begins with a 4-byte length, and in versioned formats a 4-byte magic follows.
Older releases wrote neither a magic nor a version, so their *layout*, the list of fields, is found
by trying each one. ``older_records.decode`` returns the layout and the record. ``ref`` identifies
the segment file; its ``number`` is set only if the file is named by a counter instead of a base
offset.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/spec/README.md, decision 39.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import reduce
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np

from cursus.evidence.fs.read_buffer import ShortReadError, Window
from cursus.evidence.scan.vectorized import revisit
from cursus.findings import FormatError
from cursus.formats.record import MAGIC, MAX_RECORD_BYTES, Record
from cursus.formats.segment import older_records
from cursus.formats.segment.columns import record_prefix
from cursus.formats.segment.later_records import (
    LAYOUTS,
    ExtendedRecord,
    checksum_matches,
    decode,
    record_length,
)
from cursus.formats.segment.versions import decode_any
from cursus.layout import MAX_OFFSET
from cursus.replay import release
from cursus.replay.batches import Batch
from cursus.replay.interfaces import ByteSource, Evidence, RecordBatch, SegmentRef, SegmentScan
from cursus.replay.rows.records import ScannedRecord
from inspect_db.failure import Failure
from inspect_db.salvage import extents
from inspect_db.salvage.extents import EXTENT_DTYPE, NO_EXTENTS, Extent, Extents

_KNOWN_MAGICS: Final = frozenset({MAGIC, *LAYOUTS})
_ROWS_AT_ONCE: Final = 1 << 12
_OFFSET: Final = attrgetter("offset")
_TRANSACTION_FIELDS: Final = (
    "transactional_id",
    "transaction_state",
    "transaction_marker",
    "control_type",
)


class Hole(NamedTuple):
    """Bytes without a good record. They may have held the offsets from ``start`` up to ``stop``.

    ``later`` means that they have records of a later release.
    """

    start: int
    stop: int
    later: bool
    position: int
    length: int


class Segment:
    """The extents of one segment, in file order.

    ``repaired`` has the offsets of records with a wrong length field. ``undecoded`` counts the
    records in an unknown format, and ``unread_bytes`` the bytes that belong to no record.
    ``older`` means that an older release wrote the partition, so its records can be in any order.
    ``known`` is the scan of the startup check.
    """

    def __init__(
        self,
        evidence: Evidence,
        ref: SegmentRef,
        number: int,
        hwm: int,
        *,
        older: bool,
        known: SegmentScan | None,
    ) -> None:
        self.evidence, self.ref, self._older = evidence, ref, older
        self.repaired: list[int] = []
        self.undecoded = self._undecoded_bytes = 0
        #: The end of each hole that has records of a later release.
        self._later_holes: set[int] = set()
        self._number = number
        self._topic = os.fsencode(ref.topic)
        self._layouts = older_records.UNVERSIONED if ref.number is None else older_records.NUMBERED
        #: The extents that were found, but are not in ``frames`` yet.
        self._pending: list[Extents] = []
        self.frames = NO_EXTENTS
        self.scan = self._scan(known)
        self._merge_pending()
        if self.scan.end in {"torn", "damaged"}:
            try:
                with evidence.open(ref.path) as source:
                    self._examine_holes(Window(source, ref.size))
            except (FormatError, ShortReadError) as error:
                raise _changed_file_error(ref) from error
        if self.scan.findings:
            self._doubt_offsets(hwm)
        self.frames = extents.merge_adjacent(self.frames, older=older)
        unread = ref.size - int(self.frames["length"].sum()) - self._undecoded_bytes
        self.unread_bytes = 0 if self.scan.end == "in_progress" else unread

    def holes(self) -> Iterator[Hole]:
        """The parts of the file between its good records."""
        good = self.frames[~self.frames["doubtful"]]
        last = extents.last_offsets(good)
        for row, position, end in _find_holes(good, self.ref.size):
            start = int(last[row - 1]) + 1 if row else self.ref.base
            stop = int(good["offset"][row]) if row < len(good) else MAX_OFFSET + 1
            yield Hole(start, stop, end in self._later_holes, position, end - position)

    def frames_of(self, source: ByteSource, row: Extent) -> Iterator[tuple[int, int, Record]]:
        """The position, length and record of each frame of an extent, in file order."""
        data, start = source.pread(row.length, row.position), 0
        for offset in range(row.offset, row.offset + row.size):
            length = row.length if row.repaired else 4 + int.from_bytes(data[start : start + 4])
            body = data[start + 4 : start + length]
            record = self._decode(body, offset)
            if record is None and row.doubtful:
                with suppress(FormatError):  # this decoder ignores bytes after the last field
                    record = decode_any(body, self._topic, self.ref.partition).record
            if record is None:
                raise _changed_file_error(self.ref)
            yield row.position + start, length, record
            start += length

    def _decode(self, data: bytes, implied_offset: int = 0) -> Record | None:
        """Decode a record, or return ``None``. ``implied_offset`` serves formats without one."""
        if data[:4] in _KNOWN_MAGICS:
            try:
                return decode(data)
            except FormatError:
                return None
        decoded = older_records.decode(
            data, self._topic, self.ref.partition, self._layouts, implied_offset
        )
        if decoded is None:
            return None
        if decoded[0] is not self._layouts[0] and self.ref.number is None:
            # The next record will have the same layout, and no record fits two of these.
            self._layouts = (decoded[0], *older_records.UNVERSIONED)
        return decoded[1]

    def _scan(self, known: SegmentScan | None) -> SegmentScan:
        """Find the records. The startup check has already searched a damaged segment for them."""
        if known is not None and known.end == "damaged" and not _may_have_trailing_bytes(known):
            with suppress(OSError), self.evidence.open(self.ref.path) as source:
                if revisit(source, known, self._visit) and not self._has_repeated_offsets():
                    return known
            self._pending = []
        return self.evidence.scan(self.ref, self._visit)

    def _has_repeated_offsets(self) -> bool:
        """Does an older log repeat an offset? Then its records must be checked one by one."""
        rows = np.concatenate([NO_EXTENTS, *self._pending])
        return self._older and bool(extents.overlapping(rows[np.argsort(rows["offset"])]).any())

    def _visit(self, batch: RecordBatch) -> None:
        """Add the extents of a batch of records that the scan has found."""
        columns = batch.columns()
        rows = np.zeros(len(columns), EXTENT_DTYPE)
        rows["size"], rows["estimated"] = 1, batch.estimated
        rows["offset"], rows["segment"] = columns.offset, self._number
        rows["position"], rows["length"] = columns.position, columns.length
        rows["markers"] = columns.transaction_marker.present
        is_own_partition = columns.topic.equals(self._topic) & (
            columns.partition == self.ref.partition
        )
        rows["doubtful"] = ~is_own_partition
        present = (columns.text(name).present for name in _TRANSACTION_FIELDS)
        rows["transactional"] = reduce(np.logical_or, present)
        rows["special"] = (
            (columns.aggregate_version != 0)
            | columns.transaction_state.equals(b"aborted")
            | (columns.control_type.present & ~columns.transaction_marker.present)
        )
        if batch.reachable:
            # The examination of a hole needs the record before it.
            rows = np.concatenate([extents.merge_adjacent(rows[:-1], older=self._older), rows[-1:]])
        self._pending.append(rows)

    def _merge_pending(self) -> None:
        """Move new records to ``frames``, and drop frames that are a part of another's value."""
        if self.repaired:
            for row in map(Extent._make, np.concatenate(self._pending).tolist()):
                self._separate(row.position, row.position + row.length)
        frames, self._pending = np.concatenate([self.frames, *self._pending]), []
        if self.repaired:
            frames = frames[np.argsort(frames["position"], kind="stable")]
            covered = np.maximum.accumulate(frames["position"] + frames["length"])
            frames = frames[np.append(True, frames["position"][1:] >= covered[:-1])]
        self.frames = frames

    def _separate(self, start: int, stop: int) -> None:
        """Give each record from the byte ``start`` up to ``stop`` an extent of its own."""
        position = self.frames["position"]
        chosen = (position < stop) & (position + self.frames["length"] > start)
        chosen &= self.frames["size"] > 1
        if chosen.any():
            singles = split_into_records({self._number: self}, self.frames[chosen])
            frames = np.concatenate([self.frames[~chosen], singles])
            self.frames = frames[np.argsort(frames["position"])]

    def _examine_holes(self, window: Window) -> None:
        """Recover records from the unreadable parts, and mark their suspect neighbours."""
        later = any(map(release.is_unknown_record, self.scan.findings))
        for _, start, stop in _find_holes(self.frames, window.size):
            if later:
                self._count_undecoded(window, start, stop)
            self._repair_lengths(window, start, stop)
            self._repair_older(window, start, stop)
        self._merge_pending()
        self._doubt_trailing_bytes(window)
        self._doubt_before_zeros(window)
        self._doubt_inside_frames(window)

    def _doubt_inside_frames(self, window: Window) -> None:
        """Doubt the records that end before the length field of a damaged frame says it ends."""
        prefix = record_prefix(self._topic, self.ref.partition)
        for _, start, stop in _find_holes(self.frames, window.size):
            head = window.probe(start, min(4 + len(prefix), stop - start))
            if head.startswith(prefix[4:], 8 if head[4:8] in _KNOWN_MAGICS else 4):
                claimed = start + 4 + int.from_bytes(head[:4], "big")
                if claimed > stop:
                    self._separate(stop, claimed)
                    position, length = self.frames["position"], self.frames["length"]
                    self.frames["doubtful"] |= (position >= stop) & (position + length < claimed)

    def _doubt_trailing_bytes(self, window: Window) -> None:
        """Doubt unversioned records with bytes after their last field, which old builds ignored."""
        if not _may_have_trailing_bytes(self.scan):
            return
        for row, (position, length) in enumerate(self.frames[["position", "length"]].tolist()):
            if position >= self.scan.end_position:
                data = window.probe(position + 4, length - 4)
                self.frames["doubtful"][row] |= self._decode(data) is None

    def _doubt_before_zeros(self, window: Window) -> None:
        """Mark records as doubtful if the zeros in the next length field may begin in them."""
        frames = self.frames
        unread = (start for _, start, _ in _find_holes(frames, window.size))
        for start in (*unread, *frames["position"][frames["repaired"]].tolist()):
            row = int(np.searchsorted(frames["position"], start)) - 1
            zeros = not any(window.probe(start, min(4, window.size - start)))
            if row < 0 or frames["doubtful"][row] or not zeros:
                continue
            data = window.probe(int(frames["position"][row]) + 4, int(frames["length"][row]) - 4)
            record = self._decode(data)
            if record is None:
                raise _changed_file_error(self.ref)
            frames["doubtful"][row] |= _may_be_zeroed(record) or self._has_unconfirmed_layout(data)

    def _has_unconfirmed_layout(self, data: bytes) -> bool:
        """Does an older record have a layout that no other record of the segment confirms?

        The last fields are optional. So zeros in place of a key read as further, empty fields, and
        a record that was cut before its key is still valid.
        """
        decoded = older_records.decode(data, self._topic, self.ref.partition, self._layouts)
        if decoded is None or decoded[1].key or self.ref.number is not None:
            return False
        # The layout is confirmed if it is the segment's only one, and two or more records have it.
        return tuple(self.scan.layouts) != decoded[:1] or self.scan.record_count < 2

    def _repair_lengths(self, window: Window, start: int, stop: int) -> None:
        """Take the records at the start of a hole whose fields show their true length."""
        while start < stop:
            limit = min(window.size, start + 4 + MAX_RECORD_BYTES)
            length = record_length(window.probe, start + 4, limit)
            if length is None:
                return
            # The number of bits in which the stored length differs from the true one.
            wrong_bits = (int.from_bytes(window.probe(start, 4), "big") ^ length).bit_count()
            end = start + 4 + length
            # Zeros in a record read as empty fields, so its own length needs a second proof.
            if end != stop and not (wrong_bits <= 1 and _is_frame_boundary(window, end)):
                return
            try:
                record = decode(window.probe(start + 4, length))
            except FormatError:  # a wrong checksum
                return
            self._add_repaired(ScannedRecord(start, 4 + length, record))
            # The same holds for a file that was cut among such zeros.
            if end == window.size and wrong_bits > 1 and _may_be_zeroed(record):
                self._pending[-1]["doubtful"] = True
            start = end

    def _repair_older(self, window: Window, start: int, stop: int) -> None:
        """Take an older record that fills a hole. Only its neighbours show where it ends."""
        prefix = older_records.older_record_prefix(self._topic, self.ref.partition)
        if not 4 + len(prefix) < stop - start <= 4 + MAX_RECORD_BYTES:
            return
        if window.probe(start + 4, len(prefix)) != prefix:
            return
        data = window.probe(start + 4, stop - start - 4)
        decoded = older_records.decode(data, self._topic, self.ref.partition, self._layouts)
        # A record of the oldest layout, A, has no offset, and the scan has not counted it.
        if decoded is None or decoded[0] == older_records.A or self._has_unconfirmed_layout(data):
            return
        self._add_repaired(ScannedRecord(start, stop - start, decoded[1]))

    def _add_repaired(self, scanned: ScannedRecord) -> None:
        self._visit(Batch(self.ref, [scanned], reachable=False))
        self._pending[-1]["repaired"] = True
        self.repaired.append(scanned.record.offset)

    def _count_undecoded(self, window: Window, start: int, stop: int) -> None:
        """Count the records of a later release between two byte positions."""
        prefix = record_prefix(self._topic, self.ref.partition)
        # Search for the bytes that name the topic and partition. They lie ``before`` bytes into a
        # frame.
        address = prefix[4:].lstrip(b"\0")
        before = 4 + len(prefix) - len(address)
        budget = 2 * (stop - start)  # limits the bytes that are read in vain
        while start + 8 <= stop:
            head = window.get(start, 8)
            length = 4 + int.from_bytes(head[:4], "big")
            # These are the magics of later releases.
            later = b"CDM5" <= head[4:] <= b"CDM9" and 8 <= length <= min(stop - start, budget)
            if later and head[4:] in _KNOWN_MAGICS:
                later = checksum_matches(window.probe(start + 4, length - 4))
                budget -= 0 if later else length
            if not later:
                match_position = window.find(address, start + before + 1)
                start = stop if match_position is None else match_position - before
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
        offsets, ends = frames["offset"], extents.last_offsets(frames)
        first, last = int(offsets[0]), int(ends[-1])
        # The segment's offsets end at the next segment's base, or else at the high watermark.
        end = MAX_OFFSET if ref.deleted else ref.following or hwm
        # Element n of these arrays is about the border before record n.
        rises = np.r_[first >= ref.base, offsets[1:] > ends[:-1], last < end]
        joins = np.r_[first == ref.base, extents.follows(frames), last + 1 == end]
        fits = joins[:-1] | joins[1:] | (rises[:-1] & rises[1:]) | (frames["size"] > 1)
        if self._older:
            # Compaction would explain the gap that a wrong offset leaves, so its limits count.
            fits |= (offsets >= ref.base) & (offsets < end) if ref.gaps_allowed else True
        frames["doubtful"] |= ~fits


def read(segments: Sequence[Segment], rows: Extents) -> Iterator[tuple[Extent, list[Record]]]:
    """Read the records of each extent, ordered by offset.

    Raises :class:`Failure` if a file has changed. Only one file is open at a time, because a
    partition can have thousands of segments.
    """
    for start in range(0, len(rows), _ROWS_AT_ONCE):
        part = map(Extent._make, rows[start : start + _ROWS_AT_ONCE].tolist())
        for number, run in groupby(part, attrgetter("segment")):
            segment = segments[number]
            with segment.evidence.open(segment.ref.path) as source:
                for row in run:
                    records = [record for _, _, record in segment.frames_of(source, row)]
                    records.sort(key=_OFFSET)
                    if list(map(_OFFSET, records)) != list(
                        range(row.offset, row.offset + row.size)
                    ):
                        raise _changed_file_error(segment.ref)
                    yield row, records


def split_into_records(
    segments: Sequence[Segment] | Mapping[int, Segment], rows: Extents
) -> Extents:
    """Replace each extent with one extent for each of its records."""
    arrays = [NO_EXTENTS]
    for row in map(Extent._make, rows.tolist()):
        segment = segments[row.segment]
        with segment.evidence.open(segment.ref.path) as source:
            singles = [
                row._replace(
                    offset=record.offset,
                    size=1,
                    position=position,
                    length=length,
                    markers=bool(record.transaction_marker),
                )
                for position, length, record in segment.frames_of(source, row)
            ]
        arrays.append(np.array(singles, EXTENT_DTYPE))
    return np.concatenate(arrays)


def _may_have_trailing_bytes(scan: SegmentScan) -> bool:
    """Can the scan have accepted unversioned records with bytes after their last field?"""
    return any(it.lost and it.detail.get("reason") == "unversioned_record" for it in scan.findings)


def _changed_file_error(ref: SegmentRef) -> Failure:
    return Failure(f"{ref.path} changed while it was being read; stop the broker, or use a backup")


def _find_holes(frames: Extents, size: int) -> Iterator[tuple[int, int, int]]:
    """For each hole: the row of the record after it, its first byte, and the byte after it."""
    starts = np.append(0, frames["position"] + frames["length"])
    stops = np.append(frames["position"], size)
    for row in np.flatnonzero(starts < stops).tolist():
        yield row, int(starts[row]), int(stops[row])


def _is_frame_boundary(window: Window, position: int) -> bool:
    """Does the file end here, or does another record begin here?"""
    left = window.size - position
    return not left or (left >= 8 and window.probe(position + 4, 4) in _KNOWN_MAGICS)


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
