"""Scan one segment frame by frame. This module defines the correct result of a scan.

A segment is a series of *frames*, each a 4-byte length and a record. The scan trusts neither the
index, nor a length field, nor the file name. :meth:`Scan.run` has two phases.

First, ``walk`` reads valid frames, and passes their records in batches to the callback ``visit``.
The subclass in ``vectorized`` speeds up this phase.

If bytes remain, ``_classify_end`` then finds out why, and reports it as a finding. A crash during
an append leaves a *torn tail*, which a broker may truncate. But a damaged length field can also
point past the end of the file. So the scan searches the remaining bytes for frames, and decides::

    a valid frame with a higher offset follows    damage: corrupt_non_tail
    the fields of the record end within the file  damage: record_length_corrupt
    neither                                       a torn tail

A block that the disk cannot read is damage too, and the search goes on after it. A frame that
touches such a block is never valid.

A file can also have records of other releases of upstream Cursus. This broker rejects them, but
they are not damage. The first four bytes of a record, its *magic*, tell them apart::

    no magic       older: one of several field *layouts*, with offsets in any order. Layout A
                   stores no offsets at all, so the scan counts them.
    CDM2           this release
    CDM3 to CDM9   later

With ``SegmentRef.later_formats``, the walk reports the first record of each older or later format,
and continues. Upgrades only lead to newer formats, so it accepts older records only before the
first record with a magic.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/spec/README.md, decisions 2, 10, 13 and
22.
"""

import struct
from collections.abc import Mapping
from typing import Final, Literal

import numpy as np

from cursus.catalogue.findings import FormatError, Lost
from cursus.console.terminal import format_quantity
from cursus.evidence.fs.bad_blocks import BLOCK_BYTES, BadBlockError
from cursus.evidence.fs.read_buffer import ShortReadError, Window
from cursus.evidence.scan.damage_cause import (
    MAX_EXAMINED_BYTES,
    DamagedRegion,
    explain_bad_blocks,
    explain_damage,
    explain_decode_error,
)
from cursus.evidence.scan.findings import NO_OFFSET, ScanFindings
from cursus.evidence.scan.index_comparison import IndexComparison
from cursus.evidence.scan.older_records import OlderRecords
from cursus.evidence.scan.resync import BATCH_BYTES, BATCH_RECORDS, FramesAfterDamage
from cursus.formats.record import MAX_RECORD_BYTES, Record, decode
from cursus.formats.segment import later_records
from cursus.formats.segment.columns import record_prefix
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.formats.segment.older_records import A as LAYOUT_A
from cursus.formats.segment.older_records import OlderLayout
from cursus.formats.segment.text_column import UInt64s
from cursus.formats.segment.versions import decode_any
from cursus.formats.zero_tail import SECTOR
from cursus.layout import MAX_OFFSET
from cursus.replay.batches import Batch
from cursus.replay.interfaces import ByteSource, RecordBatch, SegmentRef, SegmentScan, Visit
from cursus.replay.rows.records import ScannedRecord

_U32 = struct.Struct(">I")

#: A finding contains at most this many bytes of a wrong topic name. A valid name has at most 249
#: bytes.
MAX_REPORTED_TOPIC_BYTES: Final = 256

ScanEnd = Literal["clean", "torn", "in_progress", "damaged", "unreadable"]


class VisitError(Exception):
    """A visitor raised an ``OSError``, for example because of a closed pipe or a full disk."""

    def __init__(self, error: OSError) -> None:
        super().__init__(str(error))
        self.error = error


def _wrap_visitor_errors(visit: Visit) -> Visit:
    """Wrap ``visit``, so that its errors are not reported as errors of the file."""

    def call(batch: RecordBatch) -> None:
        try:
            visit(batch)
        except OSError as error:
            raise VisitError(error) from None

    return call


def _length_from_fields(data: bytes) -> int | None:
    """Return the length of a record according to its fields, or ``None`` if they are invalid."""
    return later_records.record_length(lambda at, size: data[at : at + size], 0, len(data))


class Scan:
    """The state of a scan.

    ``ref`` describes the segment file. ``position`` is the current end of the valid frames, and the
    record count and the offsets describe the frames before it. ``older_records`` decodes and counts
    the older records among them. ``after_damage`` searches beyond ``position``, and collects each
    series of valid frames in its ``runs``.
    """

    def __init__(
        self,
        source: ByteSource,
        ref: SegmentRef,
        visit: Visit | None,
        index: IndexPrefix | None,
        resume_from: SegmentScan | None = None,
    ) -> None:
        self.source = source
        self.ref = ref
        self.visit = visit = _wrap_visitor_errors(visit) if visit is not None else None
        self.window = Window(source, ref.size)
        self.findings = ScanFindings(ref)
        self.index_comparison = IndexComparison(index) if index is not None else None
        self.topic = ref.topic.encode("utf-8", "surrogateescape")
        # The first bytes of every record of this partition. The scan searches for them after a
        # damaged part of the file.
        self.record_prefix = record_prefix(self.topic, ref.partition)
        self.position = 0
        self.record_count = 0
        self.first_offset: int | None = None
        self.last_offset: int | None = None
        # The later formats that were reported, as (magic, whether it can be decoded).
        self._reported_later_formats: set[tuple[str, bool]] = set()
        self.older_records = OlderRecords(ref, self.topic)
        self.after_damage = FramesAfterDamage(self.window, self.record_prefix, ref, visit)
        if resume_from is not None:
            self._resume(resume_from)

    def _resume(self, resume_from: SegmentScan) -> None:
        """Continue where another scan found the end of the valid frames."""
        self.position, self.record_count = resume_from.end_position, resume_from.record_count
        self.first_offset, self.last_offset = resume_from.first_offset, resume_from.last_offset
        if self.index_comparison is not None:
            self.index_comparison.skip_before(resume_from.end_position)

    @property
    def expected_offset(self) -> int:
        """The offset that the next record should have."""
        return self.ref.base if self.last_offset is None else self.last_offset + 1

    def run(self) -> SegmentScan:
        """Scan the segment and return the result. Read errors become findings."""
        end: ScanEnd
        try:
            try:
                end = self._walk_and_classify()
            finally:
                self.after_damage.deliver()  # the records before an unreadable byte
            if self.after_damage.has_skipped_matches:
                text = (
                    "too many bytes after the damage resemble records of another release, so the "
                    "search has skipped some of them, and may have missed such records"
                )
                self.findings.add("check_limit_reached", self.position, text)
        except VisitError as error:
            raise error.error from None
        except ShortReadError as error:
            self.findings.add("file_changed_while_reading", error.position, str(error))
            end = "unreadable"
        except OSError as error:
            self.findings.add(
                "file_unreadable",
                self.position,
                f"cannot be read at byte {self.position}: {error.strerror or error}",
                effect="refuses",
            )
            end = "unreadable"
        return SegmentScan(
            segment=self.ref,
            end=end,
            end_position=self.position,
            first_offset=self.first_offset,
            last_offset=self.last_offset,
            record_count=self.record_count,
            expected_next=self.expected_offset,
            findings=self.findings.finish(),
            unreachable=tuple(self.after_damage.runs),
            index=self.index_comparison.result() if self.index_comparison is not None else None,
            layouts=tuple(sorted(self.older_records.layouts)),
            ranges=self.older_records.ranges,
            older_records=self.older_records.count,
        )

    def _walk_and_classify(self) -> ScanEnd:
        try:
            self.walk()
            end = "clean" if self.position == self.ref.size else self._classify_end()
        except BadBlockError as error:
            self.window.bad_blocks.add(error.start)
            if not self.after_damage.runs:
                self._search_after_damage(self.position + 1)
            self._report_bad_blocks(self._read_damaged_region(actual_length=None))
            self._report_later_formats_after_damage()
            return "damaged"
        if not self.window.bad_blocks:
            return end
        self._report_bad_blocks(region=None)
        return "damaged"

    def _report_bad_blocks(self, region: DamagedRegion | None) -> None:
        """Report the unreadable blocks. There is no ``region`` if other damage comes first."""
        starts = sorted(self.window.bad_blocks)
        size = sum(min(BLOCK_BYTES, self.ref.size - start) for start in starts)
        damage = explain_bad_blocks(starts, size, region)
        position = self.position if region else starts[0]
        self.findings.add(
            "file_unreadable",
            position,
            damage.message,
            length=self.ref.size - position,
            lost=region.lost if region else None,
            effect="refuses",
            detail=damage.detail,
            action=damage.action,
        )

    # -- valid frames --------------------------------------------------------

    def walk(self) -> None:
        """Read valid frames from ``position`` onwards, up to the first invalid frame."""
        self._walk_older()
        size = self.ref.size
        window = self.window
        unpack = _U32.unpack_from
        topic, partition = self.topic, self.ref.partition
        batch: list[ScannedRecord] = []
        batch_bytes = 0
        buffer, buffer_start = b"", 0
        position = self.position
        last_offset = NO_OFFSET if self.last_offset is None else self.last_offset
        try:
            while True:
                remaining = size - position
                if remaining < 4:
                    break
                in_buffer = position - buffer_start
                if in_buffer + 4 > len(buffer):
                    buffer, buffer_start = window.fill(position, 4)
                    in_buffer = 0
                (length,) = unpack(buffer, in_buffer)
                if not 0 < length <= MAX_RECORD_BYTES or length + 4 > remaining:
                    break
                if in_buffer + 4 + length > len(buffer):
                    # Free this buffer, which may be large, before reading the next one.
                    buffer = b""
                    buffer, buffer_start = window.fill(position, 4 + length)
                    in_buffer = 0
                try:
                    record = decode(buffer, in_buffer + 4, in_buffer + 4 + length)
                except FormatError:
                    later_record = self._decode_later_record(
                        position, buffer[in_buffer + 4 : in_buffer + 4 + length]
                    )
                    if later_record is None:
                        break
                    record = later_record
                offset = record.offset
                if record.topic != topic or record.partition != partition:
                    wrong_topic = record.topic[:MAX_REPORTED_TOPIC_BYTES]
                    self.findings.report_wrong_partition(
                        position, 4 + length, wrong_topic, record.partition, offset
                    )
                if (
                    offset != last_offset + 1 or last_offset == NO_OFFSET
                ) and not self.older_records.count:
                    self.findings.check_offset(position, 4 + length, last_offset, offset)
                if last_offset == NO_OFFSET:
                    self.first_offset = offset
                last_offset = offset
                batch.append(ScannedRecord(position, 4 + length, record))
                batch_bytes += length
                position += 4 + length
                if len(batch) >= BATCH_RECORDS or batch_bytes >= BATCH_BYTES:
                    self._deliver(batch, position, last_offset)
                    batch, batch_bytes = [], 0
        finally:
            self._deliver(batch, position, last_offset)

    @property
    def _is_from_older_release(self) -> bool:
        """Does the file have older records, or the old kind of name with a serial number?"""
        return self.older_records.count > 0 or self.ref.number is not None

    @property
    def accepts_older(self) -> bool:
        """Can the next record have the layout of an older release?"""
        return self.ref.later_formats and self.record_count == self.older_records.count

    def read_older_frame(
        self, position: int, implied_offset: int
    ) -> tuple[OlderLayout, ScannedRecord] | None:
        """Return the older record at ``position``. ``implied_offset`` is its offset in layout A."""
        if position + 8 > self.ref.size:
            return None
        head = self.window.get(position, 8)
        length = 4 + _U32.unpack_from(head)[0]
        if head[4:7] == b"CDM" or length > min(4 + MAX_RECORD_BYTES, self.ref.size - position):
            return None
        decoded = self.older_records.decode(
            self.window.get(position + 4, length - 4), implied_offset
        )
        if decoded is None:
            return None
        layout, record = decoded
        return layout, ScannedRecord(position, length, record)

    def _walk_older(self) -> None:
        """Read the records of older releases. Each batch has only one layout."""
        batch: list[ScannedRecord] = []
        position, layout = self.position, LAYOUT_A
        if not self.accepts_older:
            return
        try:
            while decoded := self.read_older_frame(
                position, min(self.expected_offset + len(batch), MAX_OFFSET)
            ):
                frame_layout, frame = decoded
                is_full = len(batch) >= BATCH_RECORDS or position - self.position >= BATCH_BYTES
                if batch and (is_full or frame_layout != layout):
                    # Empty ``batch`` first, so that an error cannot deliver it twice.
                    finished_batch, batch = batch, []
                    self._deliver_older(finished_batch, layout)
                    continue  # read the frame again, because its counted offset may have changed
                layout = frame_layout
                batch.append(frame)
                position += frame.length
        finally:
            if batch:
                self._deliver_older(batch, layout)

    def _deliver_older(self, batch: list[ScannedRecord], layout: OlderLayout) -> None:
        """Report the layout of a batch of older records, count them, and deliver them."""
        self.report_older_layout(layout, batch[0].position)
        self.older_records.count += len(batch)
        end = batch[-1].position + batch[-1].length
        self._deliver(batch, end, NO_OFFSET, estimated=layout == LAYOUT_A and self.ref.estimated)

    def report_older_layout(self, layout: OlderLayout, position: int) -> None:
        """Report the first record of each older layout."""
        if self.older_records.add_layout(layout, position):
            name = layout.name if layout.name == "unversioned" else f"layout {layout.name}"
            self.findings.add(
                "unsupported_record_format",
                position,
                f"an older release wrote {name} records from byte {position} on",
                detail={
                    "record_format": layout.name,
                    "groups": layout.groups,
                    "reason": "unversioned_record",
                    "decoded": True,
                    "older_format": f"{name} records",
                },
            )

    def add_unordered_offsets(self, offsets: UInt64s) -> None:
        """Add offsets to a segment that has older records, which can be out of order.

        Sets ``first_offset`` and ``last_offset`` to the lowest and the highest offset so far.
        """
        self.older_records.add_offsets(offsets)
        self.first_offset, self.last_offset = self.older_records.bounds

    def _decode_later_record(self, position: int, data: bytes) -> Record | None:
        """Return the valid record of a later release, if the scan accepts such records."""
        if not self.ref.later_formats:
            return None
        try:
            record = later_records.decode(data)
        except FormatError:
            return None
        self.report_later_format(position, data[:4].decode())
        return record

    def report_later_format(self, position: int, magic: str, *, decoded: bool = True) -> None:
        """Report the first record of a later format.

        ``decoded`` means that its layout is known.
        """
        if (magic, decoded) not in self._reported_later_formats:
            self._reported_later_formats.add((magic, decoded))
            self.findings.add(
                "unsupported_record_format",
                position,
                f"a later release wrote {magic} records from byte {position} on",
                detail={"record_format": magic, "reason": magic, "decoded": decoded},
            )

    def _deliver(
        self,
        batch: list[ScannedRecord],
        position: int,
        last_offset: int,
        *,
        estimated: bool = False,
    ) -> None:
        """Advance past ``batch``, compare it with the index, and pass it to the visitor."""
        self.position = position
        self.record_count += len(batch)
        if self.older_records.count:
            if batch:
                self.add_unordered_offsets(
                    np.array([item.record.offset for item in batch], np.uint64)
                )
        elif last_offset != NO_OFFSET:
            self.last_offset = last_offset
        if self.index_comparison is not None and self.index_comparison.has_entries_before(position):
            self.index_comparison.compare_records(
                np.fromiter((item.position for item in batch), np.int64, len(batch)),
                np.fromiter((item.record.offset for item in batch), np.uint64, len(batch)),
                position,
            )
        if batch and self.visit is not None:
            older = self.record_count == self.older_records.count
            self.visit(
                Batch(self.ref, batch, reachable=True, estimated=estimated, has_older_format=older)
            )

    # -- the end of the valid frames -----------------------------------------------

    def _classify_end(self) -> ScanEnd:
        """Find out why the valid frames end before the file does, and report it."""
        position, remaining = self.position, self.ref.size - self.position
        if remaining < 4:
            return self._report_torn_tail(
                "torn_record_length",
                f"the file ends after {format_quantity(remaining, 'byte')} "
                "of the 4-byte length of a record",
            )
        (length,) = _U32.unpack_from(self.window.get(position, 4), 0)
        if not 0 < length <= MAX_RECORD_BYTES:
            self._search_after_damage(position + 1)
            return self._report_damage(
                "record_length_invalid",
                f"the length field says {format_quantity(length, 'byte')}, "
                "which no record can have",
                {"found_length": length},
            )
        if length + 4 > remaining:
            return self._report_overlong_frame(length, remaining)
        data = self.window.get(position + 4, length)
        try:
            decode(data)
        except FormatError as error:
            return self._report_undecodable(error, data)
        raise AssertionError("the walk stopped at a good frame")

    def _search_after_damage(self, position: int) -> None:
        """Find the frames from ``position`` onwards, which follow a damaged part.

        Older records have no magic, so the bytes of a payload can be mistaken for one. Unless the
        file is known to be from an older release, they are therefore searched for only if nothing
        else is found.
        """
        resync = self.after_damage
        if not self._is_from_older_release:
            resync.search(position)
            if resync.runs or resync.first_later_frames or not self.accepts_older:
                return
        for layout, first in resync.search_older(
            position, self.older_records, self.expected_offset
        ).items():
            self.report_older_layout(layout, first)

    def _report_overlong_frame(self, length: int, remaining: int) -> ScanEnd:
        """Report a frame that extends past the end of the file.

        The frame is a torn tail, or its length field is wrong.
        """
        position = self.position
        actual_length = later_records.record_length(self.window.get, position + 4, self.ref.size)
        self._search_after_damage(position + 1)
        if actual_length is None and self._is_older_record(position + 4, remaining - 4):
            actual_length = remaining - 4
        claim = f"its length field says {length:,} bytes"
        detail = {"expected": self.expected_offset, "found_length": length}
        if self._has_newer_frames_after_damage():
            message = f"{claim}, but only {remaining - 4:,} remain in the file"
            return self._report_damage("corrupt_non_tail", message, detail)
        if actual_length is not None:
            message = f"{claim}, but the record ends after {actual_length:,}"
            return self._report_damage(
                "record_length_corrupt",
                message,
                detail | {"record_length": actual_length},
                actual_length,
            )
        message = (
            f"the last record is unfinished: the file has {remaining:,} of its {length + 4:,} bytes"
        )
        return self._report_torn_tail("torn_record_body", message)

    def _is_older_record(self, position: int, length: int) -> bool:
        """Are these bytes exactly one record, in an older layout that this file already has?"""
        if not self.older_records.layouts or length > MAX_RECORD_BYTES:
            return False
        decoded = self.older_records.decode(self.window.get(position, length), implied_offset=0)
        if decoded is None:
            return False
        layout, _ = decoded
        return layout in self.older_records.layouts

    def _has_newer_frames_after_damage(self) -> bool:
        """Did the search find a frame that was appended after the invalid one?"""
        offsets = [run.last_offset for run in self.after_damage.runs]
        offsets += (frame.offset for frame in self.after_damage.first_later_frames.values())
        if self.older_records.layouts:  # older records are out of order, so any offset counts
            return bool(offsets)
        return max(offsets, default=0) > self.expected_offset

    def _report_torn_tail(self, code: str, message: str) -> ScanEnd:
        """Report an unfinished last frame.

        The file alone makes it a torn tail only in the active segment of an application topic. For
        ``__consumer_offsets``, ``replay.unsynced_tail`` decides with the other files.
        """
        ref = self.ref
        position, remaining = self.position, ref.size - self.position
        lost = Lost(
            bytes=remaining,
            first_offset=self.expected_offset if self._is_next_offset_known else None,
        )
        if ref.active and ref.in_use and not ref.deleted:
            message += ". A broker is using the directory and may be writing this record"
            self.findings.add("write_in_progress", position, message, length=remaining)
            return "in_progress"
        if ref.active and not ref.internal:
            self.findings.add(code, position, message, length=remaining, lost=lost)
            return "torn"
        if ref.active:
            code = "internal_metadata_tail_truncated"
        else:
            message += ". The segment is closed, so no append was under way"
        self.findings.add(
            code, position, message, length=remaining, lost=lost, effect="refuses", severity="error"
        )
        return "damaged"

    def _report_undecodable(self, error: FormatError, data: bytes) -> ScanEnd:
        """Report a complete frame whose record, ``data``, this release cannot decode.

        The decoder says ``unsupported_record_format`` for anything without the current magic. That
        can be a valid record of another release, a damaged one, or garbage, so the other decoders
        are tried.
        """
        detail: dict[str, object] = dict(error.detail)
        message = explain_decode_error(error)
        if self._is_from_older_release and data[:3] != b"CDM":
            # In an older file, a missing magic is normal. The fault is that no layout fits.
            message, detail = "its fields do not fit its length or its partition", {}
            error = FormatError("record_field_truncated", message)
        elif error.code == "unsupported_record_format":
            try:
                foreign = decode_any(data, self.topic, self.ref.partition)
            except FormatError as other:
                if self.ref.later_formats and self._is_damaged_later_record(other, data):
                    return self._report_damaged_later_record(other, data)
                if data[:3] == b"CDM":
                    magic = data[:4].decode("latin-1")
                    message = f"it begins like a {magic} record of another build, but is damaged"
                    detail |= {"record_format": magic, "reason": other.code}
            else:
                # ``decode_any`` tolerates extra bytes after an older record, but the walk does not.
                # So if the walk accepts older records and still stopped here, this one is damaged.
                if not (foreign.generation == "unversioned" and self.accepts_older):
                    return self._report_other_release(
                        foreign.generation, decoded=foreign.record is not None
                    )
                message = "its fields do not fit its length"
        self._search_after_damage(self.position + 1)
        if self.older_records.layouts and error.code == "unsupported_record_format":
            return self._report_damage("record_field_truncated", message, {})
        return self._report_damage(error.code, message, detail)

    def _is_damaged_later_record(self, error: FormatError, data: bytes) -> bool:
        """Is it certain that a later release wrote this invalid record?"""
        if error.code == "unsupported_record_format":
            return False
        return bool(self._reported_later_formats) or _length_from_fields(data) == len(data)

    def _report_damaged_later_record(self, error: FormatError, data: bytes) -> ScanEnd:
        """Report an invalid record of a later release."""
        magic = data[:4].decode("latin-1")
        if not self._reported_later_formats:
            self.report_later_format(self.position, magic)
        self.after_damage.search(self.position + 1)
        detail = {**error.detail, "record_format": magic}
        actual_length = len(data) if _length_from_fields(data) == len(data) else None
        return self._report_damage(error.code, explain_decode_error(error), detail, actual_length)

    def _report_other_release(self, generation: str, *, decoded: bool) -> ScanEnd:
        """Report records that an older or newer build wrote, from the current position onwards."""
        position = self.position
        is_older = generation in {"unversioned", "A"}
        if not (is_older and self.ref.skips_older):
            end = self.after_damage.read_frames_of_other_releases(
                position, self.topic, self.ref.partition
            )
            self.after_damage.search(end)
        lost = self._read_damaged_region(actual_length=None).lost
        self._reported_later_formats.add((generation, decoded))
        self.findings.add(
            "unsupported_record_format",
            position,
            f"{'an older' if is_older else 'a newer'} build wrote the records "
            f"from byte {position} on",
            length=self.ref.size - position,
            lost=lost,
            detail={
                "record_format": generation,
                "reason": "unversioned_record" if is_older else generation,
                "decoded": decoded,
            },
        )
        self._report_later_formats_after_damage()
        return "damaged"

    def _report_damage(
        self,
        code: str,
        symptom: str,
        detail: Mapping[str, object],
        actual_length: int | None = None,
    ) -> ScanEnd:
        """Report a damaged part of the file. The caller has searched for the frames after it."""
        region = self._read_damaged_region(actual_length)
        damage = explain_damage(region, symptom)
        has_own_advice = code == "record_checksum_mismatch"
        self.findings.add(
            code,
            self.position,
            damage.message,
            length=self.ref.size - self.position,
            lost=region.lost,
            detail={**detail, **damage.detail},
            action=None if has_own_advice else damage.action,
        )
        self._report_later_formats_after_damage()
        return "damaged"

    def _report_later_formats_after_damage(self) -> None:
        """Report records of a later release that follow a damaged part of the file."""
        for frame in self.after_damage.first_later_frames.values():
            self.report_later_format(frame.position, frame.magic, decoded=frame.decoded)

    def _read_damaged_region(self, actual_length: int | None) -> DamagedRegion:
        """Collect the bytes and neighbours of the damage at ``position``, for ``damage_cause``."""
        runs = self.after_damage.runs
        end = runs[0].position if runs else self.ref.size
        length = min(end - self.position, MAX_EXAMINED_BYTES)
        try:
            data = self.window.probe(self.position, length)
        except BadBlockError as error:  # its zeros would pass for a lost sector
            data = self.window.probe(self.position, max(error.start - self.position, 0))
        in_sector = self.position % SECTOR if self.record_count else 0
        before = self.window.probe(self.position - in_sector, in_sector)
        ordered = self._is_next_offset_known and self.after_damage.offsets_in_order
        return DamagedRegion(
            self.ref,
            self.position,
            data,
            expected_offset=self.expected_offset,
            runs=runs,
            length_from_fields=actual_length,
            sector_head=before,
            offsets_in_order=ordered,
        )

    @property
    def _is_next_offset_known(self) -> bool:
        """Is ``expected_offset`` the offset of the record at ``position``?"""
        # Older records must form one range of offsets that begins at the base offset.
        range_starts = [first for first, _ in self.older_records.ranges]
        return range_starts in ([], [self.ref.base]) and not self.ref.estimated
