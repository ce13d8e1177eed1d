"""Find the records of one segment file, and decide which of them may be corrupt.

``log`` creates a :class:`Segment` for each file of a partition. A *frame* is a record with its
length field, and an *extent* is a byte range of frames with consecutive offsets.

A corrupt record can still decode. It is marked as *doubtful*, and is not restored, if the segment's
checksum file shows that it has changed. A record that this file does not cover is doubtful if

* it names another topic or partition than its file,
* its offset fits neither the record before it nor the record after it (for older releases, see
  ``extents.find_suspect_offsets``),
* it is unversioned, and has bytes after its last field,
* it ends with zeros that continue into a damaged part of the file, or
* it lies inside a damaged frame, so that it may be a part of another record's value.

The bytes between the records that the scan finds are holes. A hole can hold a record whose only
fault is its length field, or records in an unknown format of a later release.

A frame begins with its length, and in versioned formats a magic follows. Older releases wrote no
magic, so their *layout*, the list of fields, is found by trying each one. The oldest also named
their files by a counter, ``ref.number``, instead of a base offset.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/spec/README.md, decision 39.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import reduce
from itertools import groupby, pairwise
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

import numpy as np

from cursus.catalogue.findings import FormatError
from cursus.evidence.fs.bad_blocks import BadBlockError
from cursus.evidence.fs.read_buffer import ShortReadError, Window
from cursus.evidence.scan.vectorized import revisit
from cursus.formats.record import MAGIC, MAX_RECORD_BYTES, Record
from cursus.formats.segment import loss_record, older_records
from cursus.formats.segment.columns import ExtendedColumns, record_prefix
from cursus.formats.segment.later_records import (
    LAYOUTS,
    ExtendedRecord,
    checksum_matches,
    decode,
    record_length,
)
from cursus.formats.segment.record_checksums import INTACT, Slot
from cursus.formats.segment.versions import decode_any
from cursus.layout import MAX_OFFSET
from cursus.replay import release
from cursus.replay.batches import Batch
from cursus.replay.changed_records import check_batch, open_checksums
from cursus.replay.interfaces import Evidence, PlainSpan, RecordBatch, SegmentRef, SegmentScan
from cursus.replay.losses import is_unsynced_tail, is_unwritten_tail
from cursus.replay.rows.records import ScannedRecord
from inspect_db.failure import Failure
from inspect_db.salvage.reading.extents import (
    EXTENT_DTYPE,
    NO_EXTENTS,
    Extent,
    Extents,
    continues_previous,
    get_last_offsets,
    merge_adjacent,
    overlaps_another,
)

LENGTH_BYTES: Final = 4
_MAGIC_BYTES: Final = len(MAGIC)
HEADER_BYTES: Final = LENGTH_BYTES + _MAGIC_BYTES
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
    """Bytes without a good record, and the range of offsets that they may have held."""

    start_offset: int
    stop_offset: int
    is_later_format: bool
    position: int
    length: int


class ChangedFrame(NamedTuple):
    """A record that fails its checksum. Only ``slot`` is sure to have its true offset."""

    extent: Extent
    slot: Slot


class Readable(Protocol):
    """The open bytes of a segment."""

    def pread(self, length: int, position: int) -> bytes: ...


class FrameSource(Protocol):
    """What an extent points into: a :class:`Segment`, or records that are only in memory."""

    ref: SegmentRef

    def open(self) -> AbstractContextManager[Readable]: ...

    def read_frames(
        self, source: Readable, extent: Extent
    ) -> Iterator[tuple[int, int, Record]]: ...


class Segment:
    """The extents of one segment, in file order.

    ``repaired_offsets`` are those of records with a wrong length field. ``undecoded`` counts the
    records in an unknown format, and ``unread_bytes`` the bytes that belong to no record.
    If an older release wrote the partition, its records can be in any order.

    ``ref`` describes the file, and ``number`` is its index in the log. The constructor does all the
    work: it scans the file, recovers records from the holes, and marks the doubtful ones.
    ``startup_scan`` is the result of the startup check for this file, which can save a search.
    With its ``known_extents``, the file is not read at all.
    Without ``verify``, the checksum file is ignored. If a backup has shown that the log
    ``is_wrong``, a record with another length than its slot states has changed too.
    """

    def __init__(
        self,
        evidence: Evidence,
        ref: SegmentRef,
        number: int,
        hwm: int,
        *,
        older_release: bool,
        startup_scan: SegmentScan | None,
        verify: bool = True,
        is_wrong: bool = False,
        known_extents: Extents | None = None,
    ) -> None:
        if startup_scan is not None and any(map(is_unwritten_tail, startup_scan.findings)):
            ref = replace(ref, size=startup_scan.end_position)  # these zeros never held a record
        self.evidence = evidence
        self.ref = ref
        self._is_older_release = older_release
        self._is_wrong = is_wrong
        self.repaired_offsets: list[int] = []
        self.undecoded = self._undecoded_bytes = 0
        #: The end of each hole that has records of a later release.
        self._later_format_hole_ends: set[int] = set()
        self._number = number
        self._topic = os.fsencode(ref.topic)
        self._layouts = older_records.UNVERSIONED if ref.number is None else older_records.NUMBERED
        #: The extents that were found, but are not in ``extents`` yet.
        self._pending_extents: list[Extents] = []
        self.extents = NO_EXTENTS
        #: The slot of each record that fails its checksum, by position.
        self.failed_slots: dict[int, Slot] = {}
        with open_checksums(evidence, ref) as checksums:
            self._checksums = checksums if verify else None
            if startup_scan is not None and known_extents is not None:
                known_extents["segment"] = number
                self.scan, self._pending_extents = startup_scan, [known_extents]
            else:
                self.scan = self._scan(startup_scan)
            self._merge_pending()
            if self.scan.end in {"torn", "damaged"}:
                try:
                    with evidence.open(ref.path) as source:
                        self._examine_holes(Window(source, ref.size))
                except (FormatError, ShortReadError) as error:
                    raise _changed_file_error(ref) from error
        is_unsynced = startup_scan is not None and any(map(is_unsynced_tail, startup_scan.findings))
        if is_unsynced and self.scan.end == "damaged":
            # Only the other files show that this is an interrupted append.
            self.scan = replace(self.scan, end="torn")
        if self.scan.findings:
            self._doubt_offsets(hwm)
            self._trust_checked_records()
        self.extents = merge_adjacent(self.extents, older_release=older_release)
        #: The holes that consist of changed records. Beside other damage, they are a part of that.
        self.changed = dict(self._find_changed_frames()) if self.failed_slots else {}
        hole_bytes = ref.size - int(self.extents["length"].sum()) - self._undecoded_bytes
        self.unread_bytes = 0 if self.scan.end == "in_progress" else hole_bytes

    def list_holes(self) -> Iterator[Hole]:
        """The parts of the file between its good records. A changed record is one by itself."""
        for hole in self._list_whole_holes():
            if hole not in self.changed:
                yield hole
            for extent, slot in self.changed.get(hole, ()):
                yield Hole(slot.offset, slot.offset + 1, False, extent.position, extent.length)

    def _find_changed_frames(self) -> Iterator[tuple[Hole, list[ChangedFrame]]]:
        failed = self.extents[np.isin(self.extents["position"], list(self.failed_slots))]
        for hole in self._list_whole_holes():
            bounds = np.searchsorted(
                failed["position"], [hole.position, hole.position + hole.length]
            )
            extents = list(map(Extent._make, failed[slice(*bounds)].tolist()))
            slots = [self.failed_slots[it.position] for it in extents]
            # A record with a wrong offset was compared with the slot of another one.
            offsets = hole.start_offset - 1, *map(_OFFSET, slots), hole.stop_offset
            is_in_order = all(one < other for one, other in pairwise(offsets))
            if is_in_order and sum(it.length for it in extents) == hole.length:
                yield hole, list(map(ChangedFrame, extents, slots))

    def _trust_checked_records(self) -> None:
        """Clear the doubt about records that match their checksums, except for stray duplicates."""
        rows = np.flatnonzero(self.extents["checked"])
        rows = rows[np.argsort(self.extents["offset"][rows], kind="stable")]
        self.extents["doubtful"][rows] &= overlaps_another(self.extents[rows])

    def _list_whole_holes(self) -> Iterator[Hole]:
        good = self.extents[~self.extents["doubtful"]]
        last = get_last_offsets(good)
        for index, position, end in _find_holes(good, self.ref.size):
            start = int(last[index - 1]) + 1 if index else self.ref.base
            stop = int(good["offset"][index]) if index < len(good) else MAX_OFFSET + 1
            yield Hole(start, stop, end in self._later_format_hole_ends, position, end - position)

    def open(self) -> AbstractContextManager[Readable]:
        """Open the file."""
        return self.evidence.open(self.ref.path)

    def read_frames(self, source: Readable, extent: Extent) -> Iterator[tuple[int, int, Record]]:
        """The position, length and record of each frame of an extent, in file order."""
        data = source.pread(extent.length, extent.position)
        start = 0
        for offset in range(extent.offset, extent.offset + extent.record_count):
            length = (
                extent.length
                if extent.repaired
                else LENGTH_BYTES + int.from_bytes(data[start : start + LENGTH_BYTES])
            )
            body = data[start + LENGTH_BYTES : start + length]
            record = self._decode(body, offset)
            if record is None and extent.doubtful:
                with suppress(FormatError):  # this decoder ignores bytes after the last field
                    record = decode_any(body, self._topic, self.ref.partition).record
            if record is None:
                raise _changed_file_error(self.ref)
            yield extent.position + start, length, record
            start += length

    def _decode(self, data: bytes, implied_offset: int = 0) -> Record | None:
        """Decode a record, or return ``None``. ``implied_offset`` serves formats without one."""
        if data[:_MAGIC_BYTES] in _KNOWN_MAGICS:
            try:
                return decode(data)
            except FormatError:
                return None
        decoded = older_records.decode(
            data, self._topic, self.ref.partition, self._layouts, implied_offset
        )
        if decoded is None:
            return None
        layout, record = decoded
        if layout is not self._layouts[0] and self.ref.number is None:
            # The next record will have the same layout, and no record fits two of these.
            self._layouts = (layout, *older_records.UNVERSIONED)
        return record

    def _scan(self, startup_scan: SegmentScan | None) -> SegmentScan:
        """Find the records. The startup check has already searched a damaged segment for them."""
        if startup_scan is not None and not _may_have_trailing_bytes(startup_scan):
            trusts_checksums = self._checksums and not (self._is_wrong or self._is_older_release)
            spans = startup_scan.list_inner_spans() if trusts_checksums else []
            if spans or startup_scan.end == "damaged":
                with suppress(OSError), self.evidence.open(self.ref.path) as source:
                    if (
                        revisit(source, startup_scan, self._add_batch, spans)
                        and not self._has_repeated_offsets()
                    ):
                        self._add_spans(spans)
                        return startup_scan
                self._pending_extents = []
        return self.evidence.scan(self.ref, self._add_batch)

    def _add_spans(self, spans: Sequence[PlainSpan]) -> None:
        """Add an extent for each span that the scan has skipped, at its place in the file."""
        if not spans:
            return
        extents = np.zeros(len(spans), EXTENT_DTYPE)
        names = "position", "length", "offset", "record_count"
        for name, values in zip(names, zip(*spans, strict=True), strict=True):
            extents[name] = values
        extents["segment"], extents["checked"] = self._number, True
        extents = np.concatenate([extents, *self._pending_extents])
        self._pending_extents = [extents[np.argsort(extents["position"])]]

    def _has_repeated_offsets(self) -> bool:
        """Does an older log repeat an offset? Then its records must be checked one by one."""
        extents = np.concatenate([NO_EXTENTS, *self._pending_extents])
        return self._is_older_release and bool(
            overlaps_another(extents[np.argsort(extents["offset"])]).any()
        )

    def _add_batch(self, batch: RecordBatch) -> None:
        """Add the extents of a batch of records that the scan has found."""
        columns = batch.columns()
        extents = np.zeros(len(columns), EXTENT_DTYPE)
        extents["record_count"] = 1
        extents["estimated"] = batch.estimated
        extents["offset"], extents["segment"] = columns.offset, self._number
        extents["position"], extents["length"] = columns.position, columns.length
        extents["marker_count"] = columns.transaction_marker.is_nonempty
        is_own_partition = columns.topic.equals(self._topic) & (
            columns.partition == self.ref.partition
        )
        extents["doubtful"] = ~is_own_partition
        if self._checksums and len(batch) and not batch.has_older_format:
            states, slots = check_batch(self._checksums, batch)
            # Both files of a segment can have been copied from another partition.
            extents["checked"] = is_own_partition & (states == INTACT)
            for row, slot in slots.select_failed(states, any_length=self._is_wrong).items():
                extents["doubtful"][row] = True
                self.failed_slots[int(columns.position[row])] = slot
        if isinstance(columns, ExtendedColumns):
            extents["has_own_checksum"] = columns.has_checksum
        present = (columns.text(name).is_nonempty for name in _TRANSACTION_FIELDS)
        if len(markers := np.flatnonzero(extents["marker_count"])):
            producers = columns.producer_id.rows(markers)
            extents["is_loss_record"][markers] = producers.equals(loss_record.PRODUCER)
        extents["transactional"] = reduce(np.logical_or, present) & ~extents["is_loss_record"]
        extents["needs_decoding"] = (
            (columns.aggregate_version != 0)
            | columns.transaction_state.equals(b"aborted")
            | (columns.control_type.is_nonempty & ~columns.transaction_marker.is_nonempty)
        )
        if batch.reachable:  # before the first damage, where a broker would stop
            # The examination of a hole needs the record before it.
            extents = np.concatenate(
                [merge_adjacent(extents[:-1], older_release=self._is_older_release), extents[-1:]]
            )
        self._pending_extents.append(extents)

    def _merge_pending(self) -> None:
        """Move new records to ``extents``, and drop frames that are a part of another's value."""
        # A repaired record can cover frames that the scan found in its payload. Split their extents
        # into single records, so that exactly the covered ones can be dropped below.
        if self.repaired_offsets:
            for extent in map(Extent._make, np.concatenate(self._pending_extents).tolist()):
                self._split_extents_between(extent.position, extent.position + extent.length)
        extents = np.concatenate([self.extents, *self._pending_extents])
        self._pending_extents = []
        if self.repaired_offsets:
            extents = extents[np.argsort(extents["position"], kind="stable")]
            covered_until = np.maximum.accumulate(extents["position"] + extents["length"])
            extents = extents[np.append(True, extents["position"][1:] >= covered_until[:-1])]
        self.extents = extents

    def _split_extents_between(self, start: int, stop: int) -> None:
        """Give each record from the byte ``start`` up to ``stop`` an extent of its own."""
        position = self.extents["position"]
        must_split = (position < stop) & (position + self.extents["length"] > start)
        must_split &= self.extents["record_count"] > 1
        if must_split.any():
            single_records = split_into_records({self._number: self}, self.extents[must_split])
            extents = np.concatenate([self.extents[~must_split], single_records])
            self.extents = extents[np.argsort(extents["position"])]

    def _examine_holes(self, window: Window) -> None:
        """Recover records from the unreadable parts, and mark their suspect neighbours.

        ``window`` reads the file: ``probe(position, length)`` returns those bytes.
        """
        is_later_format = any(map(release.is_unknown_record, self.scan.findings))
        for _, start, stop in _find_holes(self.extents, window.size):
            with suppress(BadBlockError):  # no record that touches a bad block is taken
                if is_later_format:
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
        for _, start, stop in _find_holes(self.extents, window.size):
            head = _probe_hole(window, start, min(LENGTH_BYTES + len(prefix), stop - start))
            has_magic = head[LENGTH_BYTES:HEADER_BYTES] in _KNOWN_MAGICS
            # Trust the length field only if this topic and partition follow it.
            if head.startswith(prefix[_MAGIC_BYTES:], HEADER_BYTES if has_magic else LENGTH_BYTES):
                claimed_end = start + LENGTH_BYTES + int.from_bytes(head[:LENGTH_BYTES], "big")
                if claimed_end > stop:
                    self._split_extents_between(stop, claimed_end)
                    position = self.extents["position"]
                    length = self.extents["length"]
                    is_inside = (position >= stop) & (position + length < claimed_end)
                    self.extents["doubtful"] |= is_inside

    def _doubt_trailing_bytes(self, window: Window) -> None:
        """Doubt unversioned records with bytes after their last field, which old builds ignored."""
        if not _may_have_trailing_bytes(self.scan):
            return
        for index, (position, length) in enumerate(self.extents[["position", "length"]].tolist()):
            if position >= self.scan.end_position:
                data = window.probe(position + LENGTH_BYTES, length - LENGTH_BYTES)
                self.extents["doubtful"][index] |= self._decode(data) is None

    def _doubt_before_zeros(self, window: Window) -> None:
        """Doubt the record before a zeroed length field, if the zeros may have hit its end too."""
        extents = self.extents
        hole_starts = (start for _, start, _ in _find_holes(extents, window.size))
        for start in (*hole_starts, *extents["position"][extents["repaired"]].tolist()):
            index = int(np.searchsorted(extents["position"], start)) - 1
            length_field = _probe_hole(window, start, min(LENGTH_BYTES, window.size - start))
            length_is_zero = bool(length_field) and not any(length_field)
            if index < 0 or extents["doubtful"][index] or not length_is_zero:
                continue
            data = window.probe(
                int(extents["position"][index]) + LENGTH_BYTES,
                int(extents["length"][index]) - LENGTH_BYTES,
            )
            record = self._decode(data)
            if record is None:
                raise _changed_file_error(self.ref)
            if _may_be_zeroed(record) or self._has_unconfirmed_layout(data):
                extents["doubtful"][index] = True

    def _has_unconfirmed_layout(self, data: bytes) -> bool:
        """Does an older record have a layout that no other record of the segment confirms?

        The last fields are optional. So zeros in place of a key read as further, empty fields, and
        a record that was cut before its key is still valid.
        """
        decoded = older_records.decode(data, self._topic, self.ref.partition, self._layouts)
        if decoded is None or self.ref.number is not None:
            return False
        layout, record = decoded
        is_confirmed = tuple(self.scan.layouts) == (layout,) and self.scan.record_count >= 2
        return not (record.key or is_confirmed)

    def _repair_lengths(self, window: Window, start: int, stop: int) -> None:
        """Take the records at the start of a hole whose fields show their true length."""
        while start < stop:
            limit = min(window.size, start + LENGTH_BYTES + MAX_RECORD_BYTES)
            length = record_length(window.probe, start + LENGTH_BYTES, limit)
            if length is None:
                return
            # The number of bits in which the stored length differs from the true one.
            wrong_bits = (
                int.from_bytes(window.probe(start, LENGTH_BYTES), "big") ^ length
            ).bit_count()
            end = start + LENGTH_BYTES + length
            # Zeros in a record read as empty fields, so the computed length can be wrong too.
            # Accept it if the record fills the hole exactly, or if at most one bit has flipped and
            # the record ends at a frame boundary.
            if end != stop and not (wrong_bits <= 1 and _is_frame_boundary(window, end)):
                return
            try:
                record = decode(window.probe(start + LENGTH_BYTES, length))
            except FormatError:  # a wrong checksum
                return
            self._add_repaired(ScannedRecord(start, LENGTH_BYTES + length, record))
            # Filling the hole proves nothing if the file was truncated among such zeros.
            if end == window.size and wrong_bits > 1 and _may_be_zeroed(record):
                self._pending_extents[-1]["doubtful"] = True
            start = end

    def _repair_older(self, window: Window, start: int, stop: int) -> None:
        """Take an older record that fills a hole. Only its neighbours show where it ends."""
        prefix = older_records.older_record_prefix(self._topic, self.ref.partition)
        if not LENGTH_BYTES + len(prefix) < stop - start <= LENGTH_BYTES + MAX_RECORD_BYTES:
            return
        if window.probe(start + LENGTH_BYTES, len(prefix)) != prefix:
            return
        data = window.probe(start + LENGTH_BYTES, stop - start - LENGTH_BYTES)
        decoded = older_records.decode(data, self._topic, self.ref.partition, self._layouts)
        if decoded is None:
            return
        layout, record = decoded
        # A record of the oldest layout, A, has no offset, and the scan has not counted it.
        if layout != older_records.A and not self._has_unconfirmed_layout(data):
            self._add_repaired(ScannedRecord(start, stop - start, record))

    def _add_repaired(self, scanned: ScannedRecord) -> None:
        self._add_batch(Batch(self.ref, [scanned], reachable=False))
        self._pending_extents[-1]["repaired"] = True
        self.repaired_offsets.append(scanned.record.offset)

    def _count_undecoded(self, window: Window, start: int, stop: int) -> None:
        """Count the records of a later release between two byte positions."""
        prefix = record_prefix(self._topic, self.ref.partition)
        # After bytes that are no such record, search for the next topic name and partition number.
        partition_tag = prefix[_MAGIC_BYTES:].lstrip(b"\0")
        tag_position = LENGTH_BYTES + len(prefix) - len(partition_tag)
        budget = 2 * (stop - start)  # limits the bytes that are read in vain
        while start + HEADER_BYTES <= stop:
            head = window.get(start, HEADER_BYTES)
            length = LENGTH_BYTES + int.from_bytes(head[:LENGTH_BYTES], "big")
            magic = head[LENGTH_BYTES:]
            has_later_magic = b"CDM5" <= magic <= b"CDM9"
            has_plausible_length = HEADER_BYTES <= length <= min(stop - start, budget)
            is_later_format = has_later_magic and has_plausible_length
            # The layout is known, but the record did not decode. Only a correct checksum rules out
            # damage.
            if is_later_format and magic in _KNOWN_MAGICS:
                is_later_format = checksum_matches(
                    window.probe(start + LENGTH_BYTES, length - LENGTH_BYTES)
                )
                budget -= 0 if is_later_format else length
            if not is_later_format:
                match_position = window.find(partition_tag, start + tag_position + 1)
                start = stop if match_position is None else match_position - tag_position
                continue
            self.undecoded += 1
            self._undecoded_bytes += length
            self._later_format_hole_ends.add(stop)
            start += length

    def _doubt_offsets(self, hwm: int) -> None:
        """Doubt each offset that continues no neighbour and does not lie between its neighbours."""
        ref, extents = self.ref, self.extents
        if not len(extents):
            return
        offsets = extents["offset"]
        ends = get_last_offsets(extents)
        first, last = int(offsets[0]), int(ends[-1])
        # The segment's offsets end at the next segment's base, or else at the high watermark.
        end = MAX_OFFSET if ref.deleted else ref.following or hwm
        # Element n of these arrays is about the border before record n.
        is_ascending = np.r_[first >= ref.base, offsets[1:] > ends[:-1], last < end]
        is_consecutive = np.r_[first == ref.base, continues_previous(extents), last + 1 == end]
        continues_neighbour = is_consecutive[:-1] | is_consecutive[1:]
        lies_between_neighbours = is_ascending[:-1] & is_ascending[1:]
        fits = continues_neighbour | lies_between_neighbours | (extents["record_count"] > 1)
        if self._is_older_release:
            if not ref.gaps_allowed:
                return  # the records can be in any order; ``find_suspect_offsets`` checks them
            # Compaction would explain the gap of a wrong offset, so check the segment's range.
            fits |= (offsets >= ref.base) & (offsets < end)
        extents["doubtful"] |= ~fits


def read_extents(
    segments: Sequence[FrameSource], extents: Extents
) -> Iterator[tuple[Extent, list[Record]]]:
    """Read the records of each extent, ordered by offset.

    Raises :class:`Failure` if a file has changed. Only one file is open at a time, because a
    partition can have thousands of segments.
    """
    for start in range(0, len(extents), _ROWS_AT_ONCE):
        part = map(Extent._make, extents[start : start + _ROWS_AT_ONCE].tolist())
        for number, segment_extents in groupby(part, attrgetter("segment")):
            segment = segments[number]
            with segment.open() as source:
                for extent in segment_extents:
                    records = [record for _, _, record in segment.read_frames(source, extent)]
                    records.sort(key=_OFFSET)
                    expected_offsets = list(
                        range(extent.offset, extent.offset + extent.record_count)
                    )
                    if list(map(_OFFSET, records)) != expected_offsets:
                        raise _changed_file_error(segment.ref)
                    yield extent, records


def split_into_records(
    segments: Sequence[FrameSource] | Mapping[int, FrameSource], extents: Extents
) -> Extents:
    """Replace each extent with one extent for each of its records."""
    arrays = [NO_EXTENTS]
    for extent in map(Extent._make, extents.tolist()):
        segment = segments[extent.segment]
        with segment.open() as source:
            single_records = [
                extent._replace(
                    offset=record.offset,
                    record_count=1,
                    position=position,
                    length=length,
                    marker_count=bool(record.transaction_marker),
                )
                for position, length, record in segment.read_frames(source, extent)
            ]
        arrays.append(np.array(single_records, EXTENT_DTYPE))
    return np.concatenate(arrays)


def _may_have_trailing_bytes(scan: SegmentScan) -> bool:
    """Can the scan have accepted unversioned records with bytes after their last field?"""
    return any(it.lost and it.detail.get("reason") == "unversioned_record" for it in scan.findings)


def _changed_file_error(ref: SegmentRef) -> Failure:
    return Failure(f"{ref.path} changed while it was being read; stop the broker, or use a backup")


def _probe_hole(window: Window, position: int, length: int) -> bytes:
    """Return bytes of a hole, or none if the disk cannot read them."""
    try:
        return window.probe(position, length)
    except BadBlockError:
        return b""


def _find_holes(extents: Extents, size: int) -> Iterator[tuple[int, int, int]]:
    """For each hole: the index of the record after it, its first byte, and the byte after it."""
    starts = np.append(0, extents["position"] + extents["length"])
    stops = np.append(extents["position"], size)
    for index in np.flatnonzero(starts < stops).tolist():
        yield index, int(starts[index]), int(stops[index])


def _is_frame_boundary(window: Window, position: int) -> bool:
    """Does the file end here, or does another record begin here?"""
    bytes_left = window.size - position
    if bytes_left < HEADER_BYTES:
        return bytes_left == 0
    return window.probe(position + LENGTH_BYTES, _MAGIC_BYTES) in _KNOWN_MAGICS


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
