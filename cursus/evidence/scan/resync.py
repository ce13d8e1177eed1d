"""Find complete frames after a damaged part of a segment.

A segment is a series of *frames*, in which each length leads to the next frame::

    length (4 bytes) | magic (4 bytes) | topic | partition | offset | other fields

Damage breaks this chain. But topic and partition are the same in every frame of a file, so the
search looks for these bytes, steps back to the length, and tries to decode a record. From a valid
frame, it follows the lengths again up to the next damage. Each such series of frames is a *run*.
The segment scan uses the runs to report what truncating the file would lose.

The *magic* names the record format. Later releases of upstream Cursus have higher ones. The first
frame of each later format is noted, so that the operator is never advised to delete such storage.
Older releases wrote no magic, but one of several field *layouts*, so they need a search of their
own. The oldest, layout A, stores no offsets, so the search has to count them.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/spec/README.md, decision 2.
"""

import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from cursus.catalogue.findings import FormatError
from cursus.evidence.fs.bad_blocks import BadBlockError
from cursus.evidence.fs.read_buffer import Window
from cursus.evidence.scan.older_records import OlderRecords
from cursus.formats.record import MAGIC, MAX_RECORD_BYTES, MIN_RECORD_BYTES, Record, decode
from cursus.formats.segment import later_records
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.older_records import MIN_OLDER_BYTES, OlderLayout
from cursus.formats.segment.older_records import A as LAYOUT_A
from cursus.formats.segment.versions import decode_any
from cursus.layout import MAX_OFFSET
from cursus.replay.batches import Batch, ColumnBatch
from cursus.replay.interfaces import SegmentRef, UnreachableRun, Visit
from cursus.replay.rows.records import ScannedRecord

#: A batch ends at this many records or bytes, whichever comes first.
BATCH_RECORDS: Final = 4096
BATCH_BYTES: Final = 4 << 20
#: Maximum number of runs of frames that are stored. Further runs are merged into the last one.
MAX_RUNS: Final = 10_000

#: Later releases count up from the current magic, ``CDM2``.
_LAST_MAGIC: Final = b"CDM9"
_U32 = struct.Struct(">I")

#: The fast path (``resync_vectorized``). It gets a frame, its layout or magic, and the highest
#: length of a record. It returns any number of the valid records that follow this frame directly
#: and have the same format.
FastPath = Callable[[ScannedRecord, OlderLayout | bytes, int], Iterable[RecordColumns]]


class LaterFrame(NamedTuple):
    """A frame of a later upstream release.

    ``decoded`` means that its layout is known.
    """

    position: int
    magic: str
    offset: int
    decoded: bool


@dataclass(slots=True)
class _OpenRun:
    """The run of consecutive frames that the search is extending."""

    start: int
    end: int
    records: int
    first_offset: int
    highest_offset: int


@dataclass(slots=True)
class _ReadBudget:
    """Limits the bytes that are read for false matches, so that a search cannot take long."""

    bytes_left: int
    has_refused: bool = False

    def request(self, length: int) -> bool:
        """May the search read a match of this length? A refusal is remembered."""
        self.has_refused |= length > self.bytes_left
        return length <= self.bytes_left


class FramesAfterDamage:
    """Finds frames, delivers them in batches, and groups them into consecutive runs.

    ``record_prefix`` is the magic, topic and partition of the file's records. The batches go to the
    callback ``visit``. After a search, the caller reads ``runs``, ``first_later_frames`` and
    ``offsets_in_order``.
    """

    def __init__(
        self, window: Window, record_prefix: bytes, ref: SegmentRef, visit: Visit | None
    ) -> None:
        # Set by the vectorized scan, to read the rest of a run faster.
        self.fast_path: FastPath | None = None
        self.runs: list[UnreachableRun] = []
        #: The first frame of each later format that was found, by its magic and layout.
        self.first_later_frames: dict[tuple[str, bool], LaterFrame] = {}
        #: False if older records were found whose offsets are unknown or out of order.
        self.offsets_in_order = True
        # True while the waiting batch has counted offsets (layout A).
        self._batch_is_estimated = False
        self._window = window
        # A false match in another release's format is only noticed after reading the whole record,
        # which could take quadratic time. So each failure is charged to a budget. Matches whose
        # fields fit their length are likely to be real, and the others cannot use up their budget.
        self._likely_budget = _ReadBudget(2 * window.size)
        self._unlikely_budget = _ReadBudget(2 * window.size)
        self._record_prefix = record_prefix
        self._topic_and_partition = record_prefix[len(MAGIC) :]
        # ``Window.find`` cannot search for leading zeros.
        self._search_bytes = self._topic_and_partition.lstrip(b"\0")
        self._ref, self._visit = ref, visit
        self._batch: list[ScannedRecord] = []
        self._batch_bytes = 0
        self._run: _OpenRun | None = None

    @property
    def has_skipped_matches(self) -> bool:
        """Has the search left a possible record unread, because its budget was used up?"""
        return self._likely_budget.has_refused or self._unlikely_budget.has_refused

    def search(self, position: int) -> None:
        """Find every complete frame of this partition from ``position`` onwards."""
        size = self._window.size
        # The distance from the start of a frame to a match.
        header_bytes = 4 + len(self._record_prefix) - len(self._search_bytes)
        while position + 4 + MIN_RECORD_BYTES <= size:
            try:
                frame = self._read_frame_with_magic(position)
            except BadBlockError:
                frame = None
            if frame is None:
                self._end_run()
                match = self._window.find(self._search_bytes, position + header_bytes + 1)
                if match is None:
                    break
                position = match - header_bytes
                continue
            self._add_frame(position, frame.length, frame.record)
            position, _, _ = self._add_following_frames(frame, layout=None)
        self._close()

    def search_older(
        self, position: int, older: OlderRecords, damaged_offset: int
    ) -> dict[OlderLayout, int]:
        """Like :meth:`search`, but also find the records of older releases.

        ``damaged_offset`` is the offset that the damaged record should have had. From there, the
        search counts an ``implied_offset`` for each frame, as if each damaged part were one record.
        A record of layout A gets this offset. A stored offset is compared with it, to set
        ``offsets_in_order``.

        Returns the position of the first record of each layout, for the caller to report.
        """
        layouts: dict[OlderLayout, int] = {}
        # The same distance as in ``search``, but without the four bytes of a magic.
        header_bytes = len(self._record_prefix) - len(self._search_bytes)
        unread_from = position
        implied_offset = min(damaged_offset + 1, MAX_OFFSET - 1)
        while position + 4 + MIN_OLDER_BYTES <= self._window.size:
            try:
                layout, frame = self._read_frame_of_any_layout(position, older, implied_offset)
                if frame is None and self._run is None and position - len(MAGIC) >= unread_from:
                    # The step back from the match assumed that there is no magic. If there is one,
                    # the frame begins four bytes earlier.
                    frame = self._read_frame_with_magic(position - len(MAGIC))
            except BadBlockError:
                layout, frame = None, None
            if frame is None:
                if self._run is not None:
                    implied_offset += 1  # count the damaged part after the run as one record
                self._end_run()
                match = self._window.find(self._search_bytes, position + header_bytes + 1)
                if match is None:
                    break
                position = match - header_bytes
                continue
            is_estimated = layout == LAYOUT_A
            if is_estimated != self._batch_is_estimated:
                self.deliver()  # a batch cannot mix counted and stored offsets
                self._batch_is_estimated = is_estimated
            if layout is not None:
                layouts.setdefault(layout, frame.position)
            offset = frame.record.offset
            skips_only_damage = offset > implied_offset and self._run is None
            if is_estimated or not (offset == implied_offset or skips_only_damage):
                self.offsets_in_order = False
            self._add_frame(frame.position, frame.length, frame.record)
            position, offset, in_order = self._add_following_frames(frame, layout)
            self.offsets_in_order &= in_order
            unread_from = position
            implied_offset = min(offset + 1, MAX_OFFSET - 1)
        self._close()
        return layouts

    def _read_frame_of_any_layout(
        self, position: int, older: OlderRecords, implied_offset: int
    ) -> tuple[OlderLayout | None, ScannedRecord | None]:
        """Return the older layout and the frame at ``position``.

        The layout is ``None`` if the record has a magic. Both are ``None`` if it is invalid.
        """
        head = self._window.probe(
            position, min(len(self._record_prefix), self._window.size - position)
        )
        (length,) = _U32.unpack_from(head, 0)
        if head[4:] != self._topic_and_partition:
            return None, self._read_frame_with_magic(position)
        fits = length <= min(MAX_RECORD_BYTES, self._window.size - position - 4)
        if not (fits and self._unlikely_budget.request(length)):
            return None, None
        decoded = older.decode(self._window.probe(position + 4, length), implied_offset)
        if decoded is None:
            self._unlikely_budget.bytes_left -= length
            return None, None
        layout, record = decoded
        return layout, ScannedRecord(position, 4 + length, record)

    def read_frames_of_other_releases(self, position: int, topic: bytes, partition: int) -> int:
        """Read consecutive frames that were written by older or newer builds.

        This method does not search for frames. Returns the position of the first invalid frame.
        """
        size = self._window.size
        while position + 4 <= size:
            try:
                (length,) = _U32.unpack_from(self._window.get(position, 4), 0)
                if not 0 < length <= MAX_RECORD_BYTES or position + 4 + length > size:
                    break
                data = self._window.get(position + 4, length)
                decoded = decode_any(data, topic, partition)
            except FormatError, BadBlockError:
                break
            # ``extended_record`` is the record of a later release, if its layout is known.
            if (record := decoded.extended_record or decoded.record) is not None:
                self._add_frame(position, 4 + length, record)
            position += 4 + length
        self._close()
        return position

    def _read_frame_with_magic(self, position: int) -> ScannedRecord | None:
        """Return the record if a complete and valid frame begins at ``position``.

        Fast checks come first, so that a file full of false matches does not take long.
        """
        window = self._window
        # The length field, the magic, the topic and partition, and the 8-byte offset.
        head = window.probe(position, min(4 + len(self._record_prefix) + 8, window.size - position))
        (length,) = _U32.unpack_from(head, 0)
        magic, topic_and_partition, offset_field = head[4:8], head[8:-8], head[-8:]
        end = position + 4 + length
        if not MIN_RECORD_BYTES <= length <= MAX_RECORD_BYTES or end > window.size:
            return None
        if not MAGIC <= magic <= _LAST_MAGIC or topic_and_partition != self._topic_and_partition:
            return None
        fields_fit_length = later_records.record_length(window.probe, position + 4, end) == length
        if magic != MAGIC:
            return self._read_later_frame(
                position, length, int.from_bytes(offset_field, "big"), fields_fit_length
            )
        if not fields_fit_length:
            return None
        return ScannedRecord(position, 4 + length, decode(window.get(position + 4, length)))

    def _read_later_frame(
        self, position: int, length: int, offset: int, fields_fit_length: bool
    ) -> ScannedRecord | None:
        """Note a frame of a later release, and return its record if its layout is known."""
        budget = self._likely_budget if fields_fit_length else self._unlikely_budget
        if not budget.request(length):
            return None
        with suppress(FormatError):
            decoded = decode_any(self._window.probe(position + 4, length), b"", 0)
            magic, record = decoded.generation, decoded.extended_record
            is_known_layout = record is not None
            self.first_later_frames.setdefault(
                (magic, is_known_layout), LaterFrame(position, magic, offset, is_known_layout)
            )
            if record is not None:
                return ScannedRecord(position, 4 + length, record)
        budget.bytes_left -= length
        return None

    def _add_frame(self, position: int, length: int, record: Record) -> None:
        """Add the next frame to the current run, or begin a new one."""
        self._batch.append(ScannedRecord(position, length, record))
        self._batch_bytes += length
        if self._run is None:
            self._run = _OpenRun(
                start=position,
                end=position,
                records=0,
                first_offset=record.offset,
                highest_offset=record.offset,
            )
        self._extend_run(position + length, records=1, highest_offset=record.offset)
        if len(self._batch) >= BATCH_RECORDS or self._batch_bytes >= BATCH_BYTES:
            self.deliver()

    def _add_following_frames(
        self, frame: ScannedRecord, layout: OlderLayout | None
    ) -> tuple[int, int, bool]:
        """Add the frames that the fast path reads after ``frame``.

        Returns the end and the offset of the last frame, and whether the offsets were consecutive.
        """
        end = frame.position + frame.length
        last_offset = frame.record.offset
        in_order = True
        if self.fast_path is None:
            return end, last_offset, in_order
        record_format = layout or self._window.probe(frame.position + 4, len(MAGIC))
        # Other formats must respect the same limit as in the frame-by-frame search.
        budget = self._likely_budget if layout is None else self._unlikely_budget
        max_length = MAX_RECORD_BYTES if record_format == MAGIC else budget.bytes_left
        for columns in self.fast_path(frame, record_format, max_length):
            self.deliver()
            offsets = columns.offset
            previous_offsets = np.append(np.uint64(last_offset), offsets[:-1])
            # As in ``search_older``, the expected offset stops at ``MAX_OFFSET - 1``.
            previous_offsets = np.minimum(previous_offsets, np.uint64(MAX_OFFSET - 2))
            in_order &= np.array_equal(offsets, previous_offsets + np.uint64(1))
            end, last_offset = int(columns.position[-1] + columns.length[-1]), int(offsets[-1])
            self._extend_run(end, len(columns), int(offsets.max()))
            if self._visit is not None:
                estimated = self._batch_is_estimated
                self._visit(ColumnBatch(self._ref, columns, reachable=False, estimated=estimated))
            del columns  # so that its buffer can be reused
        return end, last_offset, in_order

    def _extend_run(self, end: int, records: int, highest_offset: int) -> None:
        run = self._run
        assert run is not None
        run.end = end
        run.records += records
        run.highest_offset = max(run.highest_offset, highest_offset)

    def _end_run(self) -> None:
        """End the current run, because the next frame is not consecutive."""
        if self._run is None:
            return
        run, self._run = self._run, None
        start, end, records = run.start, run.end, run.records
        first, last_offset = run.first_offset, run.highest_offset
        if len(self.runs) == MAX_RUNS:
            # Merge the runs, so that a file full of short runs does not use unlimited memory.
            previous = self.runs.pop()
            start, first = previous.position, previous.first_offset
            records += previous.records
            last_offset = max(last_offset, previous.last_offset)
        self.runs.append(UnreachableRun(start, end - start, records, first, last_offset))

    def _close(self) -> None:
        """End the last run, and deliver the last batch."""
        self._end_run()
        self.deliver()

    def deliver(self) -> None:
        """Pass the waiting records to the visitor."""
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        if batch and self._visit is not None:
            self._visit(
                Batch(self._ref, batch, reachable=False, estimated=self._batch_is_estimated)
            )
