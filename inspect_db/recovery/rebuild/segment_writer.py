"""Write the segments of a rebuilt log, each with its index, checksums and compaction marker.

An intact segment is copied. Any other is put together from byte ranges, in *blocks* of a few
megabytes, and no record is decoded. A record gets a checksum only if one has confirmed it, or if
the rebuild has made it.

Each checksum continues the one before it, so the records after a loss record need new ones. That
takes a call for each record, which a *long range* avoids by keeping its slots. The loss record
before it then has only the CRC from which they continue, and counts as unchecked.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import cycle
from pathlib import Path
from typing import BinaryIO, Final

import numpy as np

from cursus import layout
from cursus.evidence.fs.files import EvidenceFile
from cursus.evidence.scan.frame_boundaries import walk
from cursus.formats.segment import compaction_marker, offset_index, record_checksums
from cursus.formats.segment.columns import PADDING_BYTES, record_prefix
from cursus.formats.segment.frames import RecordFrames, sliding_view
from cursus.formats.segment.record_checksums import INTACT, Slots
from cursus.formats.segment.text_column import Bytes, Int64s, Mask, UInt64s
from cursus.host.private_files import open_private, write_private
from cursus.replay.changed_records import open_checksums
from cursus.replay.index_check import index_prefix
from cursus.replay.interfaces import Evidence
from inspect_db.failure import Failure
from inspect_db.recovery.rebuild.log_segments import SegmentPlan
from inspect_db.salvage.reading.extents import Extents
from inspect_db.salvage.reading.frames import LENGTH_BYTES, FrameSource, Readable, Segment
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.writing.times import iter_checksum_files

#: Also the least size of a long range.
_BLOCK_BYTES: Final = 4 << 20
_SLOT_BYTES: Final = record_checksums.SLOT.size
_OFFSET_BYTES: Final = 8


def copy_file(evidence: Evidence, path: str, target: Path, size: int) -> None:
    """Copy the first ``size`` bytes of a file of the old directory, or all that it has."""
    with evidence.open(path) as source, open_private(target) as file:
        size = min(size, source.size)
        copied = 0
        if isinstance(source, EvidenceFile):  # the kernel copies a real file faster
            copied = source.copy_start_to(file.fileno(), size)
        for start in range(copied, size, _BLOCK_BYTES):
            file.write(source.pread(min(_BLOCK_BYTES, size - start), start))


class _Output:
    """The files of a segment that is being put together, and its index so far."""

    def __init__(self, segment: SegmentPlan, log_file: BinaryIO, slots_file: BinaryIO) -> None:
        self._log_file, self._slots_file = log_file, slots_file
        self.base, self.is_packed = segment.base, segment.needs_marker
        self.index = bytearray()
        self.size = self.last_crc = self._indexed = 0
        self.has_slots = self.ends_in_loss_record = False

    def add_frames(self, data: bytes | memoryview, offsets: UInt64s, starts: Int64s) -> None:
        """Append frames. Of those at ``starts``, the index gets the ones that a broker would."""
        interval, positions = offset_index.DEFAULT_INTERVAL, starts + self.size
        next_rows = np.searchsorted(positions, positions + interval).tolist()
        row, rows = int(np.searchsorted(positions, self._indexed + interval)), []
        while row < len(next_rows):
            rows.append(row)
            row = next_rows[row]
        if rows:
            self._indexed = positions.item(rows[-1])
            entries = np.column_stack([offsets[rows], positions[rows].astype(np.uint64)])
            self.index += entries.astype(">u8").tobytes()
        self.size += self._log_file.write(data)

    def add_slots(self, data: bytes, *, has_any: bool) -> None:
        """Append slots, or the entries of a packed file, which end with one."""
        self._slots_file.write(data)
        self.has_slots |= has_any
        self.last_crc = int.from_bytes(data[-_SLOT_BYTES:][:4])

    def continue_from(self, crc: int) -> bool:
        """Let the next slot continue from this CRC, unless a real record would lose its own."""
        if crc != self.last_crc and self.ends_in_loss_record:
            self._slots_file.seek(-_SLOT_BYTES, os.SEEK_CUR)
            self.add_slots(record_checksums.SLOT.pack(crc, 0, 0), has_any=False)
        return crc == self.last_crc


class SegmentWriter:
    """Writes into a topic's ``folder``. The extents of the plans point into ``sources``."""

    def __init__(
        self, log: Log, sources: Sequence[FrameSource], folder: Path, *, checksums: bool
    ) -> None:
        self._log, self._sources, self._folder = log, sources, folder
        self._checksums = checksums
        self._prefix = record_prefix(os.fsencode(log.key[0]), log.key[1])
        checked = log.plan.partitions.get(log.key)
        self._paths_with_findings = {it.path for it in checked.log.findings} if checked else set()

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
        has_sound_index = layout.index_of_log(ref.path) not in self._paths_with_findings
        if not has_sound_index or (index := _read_index(segment.original)) is None:
            return None
        with open_checksums(evidence, ref) as checksums:
            # An interrupted compaction has packed them, but has not replaced the log.
            if checksums is not None and checksums.is_packed and not ref.gaps_allowed:
                return None
        copy_file(evidence, ref.path, path, ref.size)
        if self._checksums and segment.extents["checked"].any():
            # A new record must not meet the slot of a lost one.
            used_bytes = _SLOT_BYTES * segment.record_count
            size = layout.MAX_OFFSET if ref.gaps_allowed else used_bytes
            copy_file(evidence, ref.checksums_path, Path(layout.checksums_of_log(str(path))), size)
        return index.astype(">u8").tobytes()

    def _assemble(self, segment: SegmentPlan, path: Path) -> bytes:
        """Write the frames and their checksums, and return the index."""
        checksums_path = layout.checksums_of_log(str(path))
        with open_private(path) as log_file, open_private(checksums_path) as slots_file:
            output = _Output(segment, log_file, slots_file)
            if output.is_packed:
                slots_file.write(record_checksums.encode_packed_header(segment.size))
            for extents, is_long_range in _split_at_long_ranges(segment.extents):
                if is_long_range:
                    extents = self._copy_range(extents, output)
                for block in _split_into_blocks(extents):
                    self._write_block(block, output)
        if not output.has_slots:
            os.unlink(checksums_path)
        return bytes(output.index)

    def _copy_range(self, extents: Extents, output: _Output) -> Extents:
        """Copy a long range with its slots and index entries. Return what cannot be copied so."""
        source = self._sources[extents["segment"][0]]
        is_checked = self._checksums and bool(extents["checked"][0])
        may_regain_times = self._checksums and self._log.time_sources and not is_checked
        if not isinstance(source, Segment) or output.is_packed or may_regain_times:
            return extents
        if (index := _read_index(source)) is None:
            return extents
        evidence, buffer = source.evidence, bytearray()
        with evidence.open(source.ref.path) as file, open_checksums(evidence, source.ref) as slots:
            slots = slots if is_checked else None
            if is_checked:
                before = slots.read_crc_before(int(extents["offset"][0])) if slots else None
                if before is None or not output.continue_from(before):
                    return extents
            for block in _split_into_blocks(extents):
                first, count = int(block["offset"][0]), int(block["record_count"].sum())
                begin, size = int(block["position"][0]), int(block["length"].sum(dtype=np.int64))
                if len(buffer) < size:  # new memory costs more than the read that fills it
                    buffer = bytearray(size + _BLOCK_BYTES)
                data = np.frombuffer(buffer, np.uint8, size)
                data = data[: file.pread_into(data.data, begin)]
                is_confirmed = slots is None or (
                    slots.confirms(data, first, count) and slots.count_slots(first, count) == count
                )
                if len(data) < size or not is_confirmed:
                    return extents[extents["offset"] >= first]
                offsets, starts = self._select_entries(index, data, begin)
                output.add_frames(data.data, offsets, starts)
                copied = slots.read_slots(first, count) if slots else bytes(count * _SLOT_BYTES)
                output.add_slots(copied, has_any=is_checked)
                output.ends_in_loss_record = False
        return extents[:0]

    def _select_entries(self, index: UInt64s, data: Bytes, begin: int) -> tuple[UInt64s, Int64s]:
        """Return the right entries for ``data``. No check has seen those after damage."""
        width = len(self._prefix) + _OFFSET_BYTES
        limits = np.array([begin, begin + len(data) - LENGTH_BYTES - width], np.uint64)
        offsets, positions = index[slice(*np.searchsorted(index[:, 1], limits))].T
        starts = positions.astype(np.int64) - begin
        heads = sliding_view(data, width)[starts + LENGTH_BYTES]
        fields = heads.view([("prefix", f"V{len(self._prefix)}"), ("offset", ">u8")])
        is_right = (fields["prefix"] == np.void(self._prefix)) & (fields["offset"] == offsets)
        return offsets[is_right], starts[is_right]

    def _write_block(self, block: Extents, output: _Output) -> None:
        frames, offsets = self._read_frames(block), _list_offsets(block)
        positions = frames.start[:-1] + output.size
        output.add_frames(frames.data[: frames.start[-1]].data, offsets, frames.start[:-1])
        if self._checksums:
            slots = self._make_slots(block, frames, offsets, output.base, output.last_crc)
            data = slots.encode_entries(positions) if output.is_packed else slots.encode()
            output.add_slots(data, has_any=slots.count > 0)
        output.ends_in_loss_record = bool(block["is_loss_record"][-1])

    def _read_frames(self, block: Extents) -> RecordFrames:
        """Read the extents of a block, with one read for those that are adjacent in their file."""
        numbers, begins = block["segment"], block["position"]
        lengths = block["length"].astype(np.int64)
        rows = np.flatnonzero(np.append(True, ~_are_adjacent(block)))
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
        if (len(run.starts), run.stop) != (count, int(lengths.sum())):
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

    def _report_change(self) -> Failure:
        return Failure(
            "the log of {} partition {} changed while it was being read; stop the broker, "
            "or use a backup".format(*self._log.key)
        )


def _read_index(segment: Segment) -> UInt64s | None:
    """Return a row with the offset and the position for each entry, or ``None``."""
    entry = segment.evidence.get(layout.index_of_log(segment.ref.path))
    if entry is None or (index := index_prefix(segment.evidence, entry)) is None:
        return None
    rows: UInt64s = np.column_stack([index.offsets, index.positions])
    # In this order, a search for a position does not first copy its column.
    return np.asfortranarray(rows[rows[:, 1] < segment.ref.size])


def _are_adjacent(extents: Extents) -> Mask:
    """For each extent but the first: does it follow the one before it in the same file?"""
    numbers, begins = extents["segment"], extents["position"]
    mask: Mask = (numbers[1:] == numbers[:-1]) & (begins[1:] == (begins + extents["length"])[:-1])
    return mask


def _split_at_long_ranges(extents: Extents) -> Iterator[tuple[Extents, bool]]:
    """Yield each long range, and the extents between them. The flag says which it is."""
    if not len(extents):
        return
    checked, repaired = extents["checked"], extents["repaired"]
    continues = _are_adjacent(extents) & (checked[1:] == checked[:-1])
    starts = np.flatnonzero(np.append(True, ~continues | repaired[1:] | repaired[:-1]))
    sizes = np.add.reduceat(extents["length"].astype(np.int64), starts)
    ranges = np.column_stack([starts, np.append(starts[1:], len(extents))])
    borders = ranges[(sizes >= _BLOCK_BYTES) & ~repaired[starts]].ravel()
    yield from zip(np.split(extents, borders), cycle([False, True]))


def _split_into_blocks(extents: Extents) -> Iterator[Extents]:
    numbers = np.cumsum(extents["length"], dtype=np.int64) // _BLOCK_BYTES
    yield from filter(len, np.split(extents, np.flatnonzero(np.diff(numbers)) + 1))


def _list_offsets(extents: Extents) -> UInt64s:
    counts = extents["record_count"].astype(np.int64)
    rows_before = (np.cumsum(counts) - counts).astype(np.uint64)
    offsets: UInt64s = np.repeat(extents["offset"] - rows_before, counts)
    return offsets + np.arange(len(offsets), dtype=np.uint64)
