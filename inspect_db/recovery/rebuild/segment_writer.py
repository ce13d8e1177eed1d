"""Write the segments of a rebuilt log, each with its index, checksums and compaction marker.

An intact segment is copied. Any other is put together from byte ranges, in *blocks* of a few
megabytes, and no record becomes a Python object. A record gets a checksum only if one has confirmed
it, or if the rebuild has made it.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import numpy as np

from cursus import layout
from cursus.evidence.fs.files import EvidenceFile
from cursus.evidence.scan.frame_boundaries import walk
from cursus.formats.segment import compaction_marker, offset_index, record_checksums
from cursus.formats.segment.columns import PADDING_BYTES, decode_frames, record_prefix
from cursus.formats.segment.frames import RecordFrames
from cursus.formats.segment.record_checksums import INTACT, Slots
from cursus.formats.segment.text_column import Int64s, UInt64s
from cursus.host.private_files import open_private, write_private
from cursus.replay.index_check import index_prefix
from cursus.replay.interfaces import Evidence
from inspect_db.failure import Failure
from inspect_db.recovery.rebuild.log_segments import SegmentPlan
from inspect_db.salvage.reading.blocks import find_highest_by_name
from inspect_db.salvage.reading.extents import Extents
from inspect_db.salvage.reading.frames import LENGTH_BYTES, FrameSource, Readable
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.writing.times import iter_checksum_files

_BLOCK_BYTES: Final = 4 << 20


def copy_file(evidence: Evidence, path: str, target: Path, size: int) -> None:
    """Copy the first ``size`` bytes of a file of the old directory, or all that it has."""
    with evidence.open(path) as source, open_private(target) as file:
        size = min(size, source.size)
        is_real_file = isinstance(source, EvidenceFile)
        copied = source.copy_start_to(file.fileno(), size) if is_real_file else 0
        for start in range(copied, size, _BLOCK_BYTES):
            file.write(source.pread(min(_BLOCK_BYTES, size - start), start))


class SegmentWriter:
    """Writes into a topic's ``folder``. The extents of the plans point into ``sources``.

    With ``tracks_producers``, ``producers`` gets the highest epoch and sequence of each producer
    in the segments that are not copied.
    """

    def __init__(
        self,
        log: Log,
        sources: Sequence[FrameSource],
        folder: Path,
        *,
        checksums: bool,
        tracks_producers: bool,
    ) -> None:
        self._log, self._sources, self._folder = log, sources, folder
        self._checksums, self._tracks_producers = checksums, tracks_producers
        self._prefix = record_prefix(os.fsencode(log.key[0]), log.key[1])
        checked = log.plan.partitions.get(log.key)
        self._paths_with_findings = {it.path for it in checked.log.findings} if checked else set()
        self.producers: dict[bytes, tuple[int, ...]] = {}

    def write(self, segment: SegmentPlan) -> None:
        """Write the files of one segment."""
        path = self._folder / layout.segment_log(self._log.key[1], segment.base)
        index = self._copy(segment, path)
        if index is None:
            index = self._assemble(segment, path)
        write_private(layout.index_of_log(str(path)), index)
        if segment.needs_marker:
            marker = layout.compaction_marker(str(path), segment.size)
            write_private(marker, compaction_marker.CONTENT)
        if segment.mtime_ns:
            os.utime(path, ns=(segment.mtime_ns, segment.mtime_ns))

    def _copy(self, segment: SegmentPlan, path: Path) -> bytes | None:
        """Copy a segment and return its index. Return ``None`` unless both are intact."""
        if segment.original is None:
            return None
        evidence, ref = self._log.evidence, segment.original.ref
        entry = evidence.get(layout.index_of_log(ref.path))
        if entry is None or entry.path in self._paths_with_findings:
            return None
        if (index := index_prefix(evidence, entry)) is None:
            return None
        copy_file(evidence, ref.path, path, ref.size)
        if self._checksums and segment.extents["checked"].any():
            # A new record must not meet the slot of a lost one.
            used_bytes = record_checksums.SLOT.size * segment.record_count
            size = layout.MAX_OFFSET if ref.gaps_allowed else used_bytes
            copy_file(evidence, ref.checksums_path, Path(layout.checksums_of_log(str(path))), size)
        entries = np.column_stack([index.offsets, index.positions]).astype(">u8")
        return entries[entries[:, 1] < ref.size].tobytes()

    def _assemble(self, segment: SegmentPlan, path: Path) -> bytes:
        """Write the frames and their checksums, and return the index."""
        index: list[tuple[int, int]] = []
        position = last_crc = slot_count = 0
        is_packed = segment.needs_marker
        checksums_path = layout.checksums_of_log(str(path))
        with open_private(path) as file, open_private(checksums_path) as checksums:
            if is_packed:
                checksums.write(record_checksums.encode_packed_header(segment.size))
            for block in _split_into_blocks(segment.extents):
                frames, offsets = self._read_frames(block), _list_offsets(block)
                positions = frames.start[:-1] + position
                position += file.write(frames.data[: frames.start[-1]].data)
                _extend_index(index, offsets, positions)
                if self._tracks_producers:
                    self._track_producers(frames)
                if self._checksums:
                    slots = self._make_slots(block, frames, offsets, segment.base, last_crc)
                    checksums.write(
                        slots.encode_entries(positions) if is_packed else slots.encode()
                    )
                    last_crc, slot_count = slots.last_crc, slot_count + slots.count
        if not slot_count:
            os.unlink(checksums_path)
        return offset_index.encode(index)

    def _read_frames(self, block: Extents) -> RecordFrames:
        """Read the extents of a block, with one read for those that are adjacent in their file."""
        numbers, begins = block["segment"], block["position"]
        lengths = block["length"].astype(np.int64)
        is_adjacent = (numbers[1:] == numbers[:-1]) & (begins[1:] == (begins + lengths)[:-1])
        rows = np.flatnonzero(np.append(True, ~is_adjacent))
        ranges = np.column_stack([numbers[rows], np.add.reduceat(lengths, rows), begins[rows]])
        with ExitStack() as stack:
            files: dict[int, Readable] = {
                it: stack.enter_context(self._sources[it].open())
                for it in np.unique(numbers).tolist()
            }
            pieces = [files[it].pread(length, begin) for it, length, begin in ranges.tolist()]
        buffer = bytearray().join([*pieces, bytes(PADDING_BYTES)])
        for row in np.flatnonzero(block["repaired"]).tolist():  # only the length field was wrong
            start, length = int(lengths[:row].sum()), int(lengths[row]) - LENGTH_BYTES
            buffer[start : start + LENGTH_BYTES] = length.to_bytes(LENGTH_BYTES)
        data, size = np.frombuffer(buffer, np.uint8), len(buffer) - PADDING_BYTES
        count = int(block["record_count"].sum())
        run = walk(buffer, data, size, record_prefix=self._prefix, frame_bytes=size // count)
        if (len(run.starts), run.stop) != (count, lengths.sum()):
            raise self._report_change()
        return RecordFrames(data, np.append(run.starts, run.stop))

    def _make_slots(
        self, block: Extents, frames: RecordFrames, offsets: UInt64s, base: int, before: int
    ) -> Slots:
        """Check the very bytes that were written against the old slots, and take their times."""
        starts, lengths = frames.start[:-1], np.diff(frames.start)
        log, counts = self._log, block["record_count"]
        is_old = block["segment"] < len(log.segments)
        rows = np.flatnonzero(np.repeat(is_old, counts))
        is_intact, seconds = np.zeros(len(offsets), np.bool_), np.zeros_like(offsets)
        with closing(iter_checksum_files(log, block[is_old])) as files:
            for file in files:
                slots = file.look_up(offsets[rows])
                matches = slots.check(frames.data, starts[rows], lengths[rows]) == INTACT
                is_whole = len(rows) == len(offsets) and matches.all()
                if is_whole and slots.base == base and slots.continues(before):
                    return slots
                is_intact[rows[matches]] = True
                seconds[rows[matches]] = slots.seconds[matches]
                if not len(rows := rows[~matches]):
                    break
        is_own = block["segment"] < len(log.own_segments)
        if (np.repeat(is_own & block["checked"], counts) & ~is_intact).any():
            raise self._report_change()
        # The journal's own checksums have confirmed its records.
        is_checked = is_intact | np.repeat(block["checked"], counts)
        return Slots.compute(frames, base, offsets, seconds, is_checked, before)

    def _track_producers(self, frames: RecordFrames) -> None:
        starts, lengths = frames.start[:-1], np.diff(frames.start)
        columns, _ = decode_frames(frames.data, starts, lengths, starts, self._prefix)
        numbers = columns.epoch, columns.sequence
        for name, last in find_highest_by_name(columns.producer_id, *numbers):
            self.producers[name] = max(last, self.producers.get(name, last))

    def _report_change(self) -> Failure:
        return Failure(
            "the log of {} partition {} changed while it was being read; stop the broker, "
            "or use a backup".format(*self._log.key)
        )


def _split_into_blocks(extents: Extents) -> Iterator[Extents]:
    numbers = np.cumsum(extents["length"], dtype=np.int64) // _BLOCK_BYTES
    yield from filter(len, np.split(extents, np.flatnonzero(np.diff(numbers)) + 1))


def _list_offsets(extents: Extents) -> UInt64s:
    counts = extents["record_count"].astype(np.int64)
    rows_before = (np.cumsum(counts) - counts).astype(np.uint64)
    offsets: UInt64s = np.repeat(extents["offset"] - rows_before, counts)
    return offsets + np.arange(len(offsets), dtype=np.uint64)


def _extend_index(index: list[tuple[int, int]], offsets: UInt64s, positions: Int64s) -> None:
    """Add the entries that a broker would: each an interval or more after the last one."""
    interval = offset_index.DEFAULT_INTERVAL
    next_rows = np.searchsorted(positions, positions + interval)
    row = int(np.searchsorted(positions, (index[-1][1] if index else 0) + interval))
    while row < len(positions):
        index.append((offsets.item(row), positions.item(row)))
        row = next_rows.item(row)
