"""Compare every record that a partition and its backup both have, for ``comparison``.

Segments with the same base offset are compared as bytes. Only the others are decoded, one chunk at
a time, so the memory grows only with the keys of a compacted log. This module says what differs,
and whether the logs have diverged. ``scrub`` decides which side is right.

Records are *anchors* if they are equal in both logs. Transaction markers are not, because two
histories of one application write the same markers.

A *history* is one sequence of writes: after a restore, the same offsets can get other records.
``rows`` are either indexes into a chunk, or ``Extents``, which describe runs of records with
consecutive offsets.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus.console.progress import tick
from cursus.evidence.scan.frame_boundaries import walk
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.formats.segment.columns import (
    PADDING_BYTES,
    RecordColumns,
    decode_frames,
    record_prefix,
)
from cursus.layout import MAX_OFFSET
from cursus.replay.interfaces import Evidence, SegmentScan
from cursus.replay.plan import Partition
from inspect_db.salvage import blocks, extents
from inspect_db.salvage.extents import Extent, Extents, Mask
from inspect_db.salvage.frames import Segment, split_into_records

#: This many anchors in a row show that the records before them belong to one history.
ENOUGH_ANCHORS: Final = 4
#: Damage breaks a frame long before it has changed this many records in a row.
_LONGEST_RUN: Final = 1000
#: With more differing records, a log counts as another one. This limits the memory.
_MOST_CHANGES: Final = 100_000
_PIECE_BYTES: Final = 1 << 18
_CHUNK_BYTES: Final = 1 << 20
_WINDOW_BYTES: Final = 4 << 20
_END: Final = MAX_OFFSET + 1
_LENGTH_BYTES: Final = 4
_RESTORE: Final = RESTORE_PRODUCER.encode()


class Side(NamedTuple):
    """One of the two logs: the directory's (``ours``) or the backup's (``theirs``)."""

    evidence: Evidence
    partition: Partition

    def list_segments(self) -> dict[int, SegmentScan]:
        """The segments with bytes, by ascending base offset. A salvage reads deleted ones too."""
        log = self.partition.log
        deleted = (scan for scan in log.deleted if scan.segment.base < log.log_start)
        by_base = {it.segment.base: it for it in (*deleted, *log.segments) if it.segment.size}
        return dict(sorted(by_base.items()))

    def count_records(self, scan: SegmentScan) -> int:
        """The readable records of a segment, without its markers."""
        count = scan.record_count + sum(run.records for run in scan.unreachable)
        return count - self.partition.markers.get(scan.segment.path, 0)


class Change(NamedTuple):
    """A record that differs. ``position`` is its first differing byte in our file ``path``.

    ``zeroed`` means that one side has only zeros where they differ, and ``one_byte`` that a single
    byte differs. ``same_producer`` is ``None`` if neither record says who has sent it.
    """

    offset: int
    path: str
    position: int
    their_path: str
    resized: bool
    zeroed: bool
    one_byte: bool
    same_producer: bool | None

    @property
    def is_slight(self) -> bool:
        """Does the difference itself look like damage?"""
        return self.zeroed or self.one_byte

    @property
    def is_foreign(self) -> bool:
        """Does it look like another record? Damage that changes a size breaks the frame."""
        return self.resized or (self.same_producer is False and not self.is_slight)


@dataclass(slots=True)
class ChangeRun:
    """Differing records without an anchor between them, and the number of anchors that follow."""

    changes: list[Change]
    anchors: int = 0

    @property
    def is_foreign(self) -> bool:
        """Unless enough anchors follow, is this the beginning of another history?"""
        if any(item.is_foreign for item in self.changes):
            return True
        if self.anchors or all(item.zeroed for item in self.changes):
            return False
        first, *others = self.changes
        return bool(others) or not (first.one_byte or first.same_producer)


@dataclass(slots=True)
class SharedRecords:
    """The result for one partition.

    ``compared`` counts the records without markers, and ``anchors`` the equal ones among them.
    ``parted_at`` is the first offset of another history, and ``runs`` are the differences before
    it. ``unmatched`` has the segments of the other log that are not equal as bytes. If our log is
    compacted, ``unseen_keys`` has those of their keys for which the comparison has met no value as
    late in our log, with their last offsets.
    """

    compared: int = 0
    anchors: int = 0
    first_offset: int | None = None
    last_anchor: int | None = None
    runs: list[ChangeRun] = field(default_factory=list)
    parted_at: int | None = None
    unmatched: list[SegmentScan] = field(default_factory=list)
    unseen_keys: dict[bytes | int, int] = field(default_factory=dict)

    def add_anchors(self, count: int, last: int) -> None:
        """Count equal records, of which the last one is at most at the offset ``last``."""
        if count:
            self.compared += count
            self.anchors += count
            self.last_anchor = last
            if self.runs:
                self.runs[-1].anchors += count

    def add_change(self, change: Change) -> None:
        """Add a differing record to the last run, or begin a new run."""
        if not self.runs or self.runs[-1].anchors:
            self.runs.append(ChangeRun([]))
        self.runs[-1].changes.append(change)

    def see_offset(self, offset: int) -> None:
        """Note an offset that both logs have. They come in ascending order."""
        if self.first_offset is None:
            self.first_offset = offset

    def cut_other_history(self, *, gave_up: bool) -> None:
        """Set ``parted_at``, and drop the runs from there on."""
        # Step back over the last runs, which too few anchors follow to confirm a common history.
        cut = len(self.runs)
        while cut and self.runs[cut - 1].anchors < ENOUGH_ANCHORS:
            cut -= 1
        changes = [item for run in self.runs for item in run.changes]
        unexplained = sum(not (item.zeroed or item.same_producer) for item in changes)
        if unexplained > self.anchors or len(changes) > _MOST_CHANGES:
            cut = 0
        elif not (gave_up or any(run.is_foreign for run in self.runs[cut:])):
            return
        self.parted_at = self.runs[cut].changes[0].offset
        del self.runs[cut:]


class RecordChunk:
    """Good records that follow each other in a segment, ordered by offset.

    They come as ``columns``, or else as ``frames``. ``data`` has the file from the byte ``start``.
    """

    def __init__(
        self,
        path: str,
        start: int,
        data: bytes,
        columns: RecordColumns | None,
        frames: Sequence[tuple[int, int, Record]] = (),
    ) -> None:
        self.path, self._start, self._data, self.columns = path, start, data, columns
        self._records = [record for _, _, record in frames]
        if columns is not None:
            self.offsets, self.positions = columns.offset, columns.position
            self.lengths = columns.length
            self.markers: Mask = columns.transaction_marker.present
        else:
            self.offsets = np.array([record.offset for record in self._records], np.uint64)
            self.positions, self.lengths = np.array([frame[:2] for frame in frames], np.int64).T
            self.markers = np.array([bool(record.transaction_marker) for record in self._records])

    def list_bodies(self, rows: NDArray[np.intp]) -> list[bytes]:
        """The bytes of these records. A wrong length field is a finding, and no difference."""
        starts, data = self.positions[rows] - self._start, self._data
        spans = (starts + _LENGTH_BYTES).tolist(), (starts + self.lengths[rows]).tolist()
        return [data[start:stop] for start, stop in zip(*spans, strict=True)]

    def decode(self, rows: NDArray[np.intp]) -> list[Record]:
        """These records as objects."""
        if self.columns is None:
            return [self._records[row] for row in rows.tolist()]
        return list(self.columns.rows(rows).records()) if len(rows) else []

    def find_last_offsets(self) -> dict[bytes | int, int]:
        """The last offset of each key. A record that compaction never removes is its own key."""
        names: list[bytes | int]
        offsets = self.offsets.tolist()
        if (columns := self.columns) is None:
            names = [it.key if _is_removable(it) else it.offset for it in self._records]
        else:
            names = [*columns.key.values()]
            stays = blocks.in_transactions(columns) | self.markers | columns.control_type.present
            for row in np.flatnonzero(stays | ~columns.key.present).tolist():
                names[row] = offsets[row]
        return dict(zip(names, offsets, strict=True))


def _is_removable(record: Record) -> bool:
    in_transaction = record.is_control or record.transactional_id or record.transaction_state
    return bool(record.key) and not in_transaction


def read_chunks(side: Side, scans: Iterable[SegmentScan]) -> Iterator[RecordChunk]:
    """The records of these segments that are not doubtful, and whose offset is certain."""
    for scan in scans:
        done = 0
        if not (scan.findings or scan.layouts) and scan.record_count >= blocks.MIN_COLUMN_RECORDS:
            done = yield from _read_intact_chunks(side, scan)
        if not done or done < scan.end_position:
            yield from _read_any_chunks(side, scan, done)


def _read_intact_chunks(side: Side, scan: SegmentScan) -> Generator[RecordChunk, None, int]:
    """Read a faultless segment without another scan. Returns the byte at which columns fail."""
    ref, start = scan.segment, 0
    prefix = record_prefix(os.fsencode(ref.topic), ref.partition)
    mean_frame_bytes = scan.end_position // scan.record_count
    while start < scan.end_position:
        with side.evidence.open(ref.path) as source:
            data = source.pread(min(_WINDOW_BYTES, scan.end_position - start), start)
        buffer = bytearray(data) + bytes(PADDING_BYTES)
        array = np.frombuffer(buffer, np.uint8)
        walked = walk(buffer, array, len(data), record_prefix=prefix, frame_bytes=mean_frame_bytes)
        if not len(starts := walked.starts):
            break
        lengths = np.diff(starts, append=walked.stop)
        columns, is_uniform = decode_frames(array, starts, lengths, starts + start, prefix)
        if not is_uniform or len(columns) < len(starts):
            break
        tick()
        yield RecordChunk(ref.path, start, data, columns)
        start += walked.stop
    return start


def _read_any_chunks(side: Side, scan: SegmentScan, first_byte: int) -> Iterator[RecordChunk]:
    """Read a segment in any format and state, from ``first_byte`` on."""
    log, hwm = side.partition.log, side.partition.hwm.stored or 0
    segment = Segment(side.evidence, scan.segment, 0, hwm, older=bool(log.layouts), known=scan)
    rows = segment.frames[~(segment.frames["doubtful"] | segment.frames["estimated"])]
    is_already_read = rows["position"] < first_byte
    rest = split_into_records([segment], rows[is_already_read][-1:])
    rows = np.concatenate([rest[rest["position"] >= first_byte], rows[~is_already_read]])
    rows = rows[np.argsort(rows["offset"], kind="stable")]
    rows = rows[~extents.overlapping(rows)]
    position = rows["position"]
    joins = position[1:] == (position + rows["length"])[:-1]
    joins &= position[1:] // _CHUNK_BYTES == position[:-1] // _CHUNK_BYTES
    joins &= ~(rows["repaired"][1:] | rows["repaired"][:-1])
    borders = [0, *(np.flatnonzero(~joins) + 1).tolist(), len(rows)] if len(rows) else []
    for start, stop in pairwise(borders):
        tick()
        yield _read_chunk(segment, rows[start:stop])


def _read_chunk(segment: Segment, rows: Extents) -> RecordChunk:
    path, whole = segment.ref.path, Extent._make(rows[0].tolist())
    whole = whole._replace(size=int(rows["size"].sum()), length=int(rows["length"].sum()))
    if whole.size >= blocks.MIN_COLUMN_RECORDS and (
        columns := blocks.decode_columns(segment, whole)
    ):
        return RecordChunk(path, whole.position, columns.data.tobytes(), columns.by_offset())
    with segment.evidence.open(path) as source:
        data = source.pread(whole.length, whole.position)
        selected = map(Extent._make, rows.tolist())
        frames = [frame for row in selected for frame in segment.frames_of(source, row)]
    frames.sort(key=lambda frame: frame[2].offset)
    return RecordChunk(path, whole.position, data, None, frames)


def compare_logs(ours: Side, theirs: Side) -> SharedRecords:
    """Compare two logs of a partition. Raises ``OSError`` and ``Failure`` if a file changes."""
    own_scans, backup_scans = ours.list_segments(), theirs.list_segments()
    # For each segment that is equal as bytes: its number of records and its scan, by base offset.
    equal = {}
    for base in sorted(own_scans.keys() & backup_scans.keys()):
        pairs = (ours, own_scans), (theirs, backup_scans)
        side, scans = min(pairs, key=lambda pair: pair[1][base].end_position)
        # Only the last segment of a log can continue in the other log.
        is_whole = own_scans[base].end_position == backup_scans[base].end_position
        is_comparable = is_whole or base == next(reversed(scans))
        if is_comparable and _have_same_bytes(ours, own_scans[base], theirs, backup_scans[base]):
            equal[base] = side.count_records(scans[base]), scans[base]
    shared = SharedRecords(
        unmatched=[scan for base, scan in backup_scans.items() if base not in equal]
    )
    # The equal segments that are not counted yet. The lowest is last, so that it is taken first.
    waiting = [item for item in reversed(equal.values()) if item[1].record_count]

    def add_equal_segments(before: int | None) -> None:
        while waiting and (before is None or waiting[-1][1].segment.base < before):
            count, scan = waiting.pop()
            shared.see_offset(scan.segment.base)
            shared.add_anchors(count, scan.last_offset or 0)

    rest = [scan for base, scan in own_scans.items() if base not in equal]
    own_chunks = read_chunks(ours, _select_overlapping(rest, shared.unmatched))
    backup_chunks = read_chunks(theirs, _select_overlapping(shared.unmatched, rest))
    own_keys: dict[bytes | int, int] = {}
    other_keys: dict[bytes | int, int] = {}
    log = ours.partition.log
    if tracks_keys := log.was_compacted and not log.internal:
        kept = (it for it in shared.unmatched if (it.segment.following or _END) > log.log_start)
        own_chunks = _note_keys(own_chunks, own_keys)
        backup_chunks = _note_keys(read_chunks(theirs, kept), other_keys)
    changes, gave_up = 0, False
    for first, second in _pair_chunks(own_chunks, backup_chunks):
        add_equal_segments(int(max(first.offsets[0], second.offsets[0])))
        changes += _compare_chunks(first, second, shared)
        if gave_up := changes > _MOST_CHANGES or _has_endless_run(shared):
            break
    else:
        add_equal_segments(None)
    shared.cut_other_history(gave_up=gave_up)
    if tracks_keys:
        deque(backup_chunks, maxlen=0)  # reads the keys of the chunks that we lack
        stop = _END
        if shared.parted_at is not None:
            # Compaction may have removed the first records of the other history.
            stop = min(shared.parted_at, (shared.last_anchor or 0) + 1)
        shared.unseen_keys = {
            name: last for name, last in other_keys.items() if own_keys.get(name, -1) < last < stop
        }
    return shared


def _note_keys(
    parts: Iterator[RecordChunk], last_offsets: dict[bytes | int, int]
) -> Iterator[RecordChunk]:
    """Pass the chunks through, and record the last offset of each key in ``last_offsets``."""
    for part in parts:
        last_offsets.update(part.find_last_offsets())
        yield part


def _has_endless_run(shared: SharedRecords) -> bool:
    return any(len(run.changes) > _LONGEST_RUN and not run.anchors for run in shared.runs[-1:])


def _have_same_bytes(ours: Side, one: SegmentScan, theirs: Side, two: SegmentScan) -> bool:
    """Are both segments undamaged, and equal as far as the records of the shorter one go?"""
    if any(it.end in {"damaged", "unreadable"} or it.segment.estimated for it in (one, two)):
        return False
    size = min(one.end_position, two.end_position)
    with (
        ours.evidence.open(one.segment.path) as first,
        theirs.evidence.open(two.segment.path) as second,
    ):
        for start in range(0, size, _PIECE_BYTES):
            length = min(_PIECE_BYTES, size - start)
            if first.pread(length, start) != second.pread(length, start):
                return False
    return True


def _select_overlapping(
    scans: Sequence[SegmentScan], others: Sequence[SegmentScan]
) -> list[SegmentScan]:
    """Leave out the segments that end before all ``others``, or begin after them."""
    if not others:
        return []
    start, stop = others[0].segment.base, others[-1].segment.following
    return [
        scan
        for scan in scans
        if (stop is None or scan.segment.base < stop)
        and (scan.segment.following is None or scan.segment.following > start)
    ]


def _pair_chunks(
    ours: Iterator[RecordChunk], theirs: Iterator[RecordChunk]
) -> Iterator[tuple[RecordChunk, RecordChunk]]:
    """The pairs of chunks whose ranges of offsets overlap."""
    one, two = next(ours, None), next(theirs, None)
    while one is not None and two is not None:
        if one.offsets[0] <= two.offsets[-1] and two.offsets[0] <= one.offsets[-1]:
            yield one, two
        if one.offsets[-1] <= two.offsets[-1]:
            one = next(ours, None)
        else:
            two = next(theirs, None)


def _compare_chunks(one: RecordChunk, two: RecordChunk, shared: SharedRecords) -> int:
    """Add the shared records to ``shared``, and return the number of those that differ."""
    # The shared offsets, and their indexes in each chunk.
    offsets, ours, theirs = np.intersect1d(one.offsets, two.offsets, True, return_indices=True)
    if not len(offsets):
        return 0
    shared.see_offset(int(offsets[0]))
    first, second = one.list_bodies(ours), two.list_bodies(theirs)
    differing = [] if first == second else [n for n, it in enumerate(first) if it != second[n]]
    records = one.decode(ours[differing]), two.decode(theirs[differing])
    is_data, done, count = ~one.markers[ours], 0, 0

    def add_anchors(stop: int) -> None:
        if len(rows := np.flatnonzero(is_data[done:stop])):
            shared.add_anchors(len(rows), int(offsets[done + rows[-1]]))

    for row, *pair in zip(differing, *records, strict=True):
        if pair[0] == pair[1]:
            continue  # the same record in two formats
        add_anchors(row)
        position = int(one.positions[ours[row]]) + _LENGTH_BYTES
        places = one.path, position, two.path
        shared.add_change(_describe_change(places, (first[row], second[row]), *pair))
        shared.compared += bool(is_data[row])
        done, count = row + 1, count + 1
    add_anchors(len(offsets))
    return count


def _describe_change(
    places: tuple[str, int, str], bodies: tuple[bytes, bytes], ours: Record, theirs: Record
) -> Change:
    """``places`` has our file, the position of the record in it, and their file."""
    size = min(map(len, bodies))
    one, two = (np.frombuffer(body, np.uint8, size) for body in bodies)
    differing = np.flatnonzero(one != two)
    resized = len(bodies[0]) != len(bodies[1])
    first, last = (int(differing[0]), int(differing[-1])) if len(differing) else (size, size)
    has_zeros = not (one[first : last + 1].any() and two[first : last + 1].any())
    senders = [(it.producer_id, it.epoch, it.sequence) for it in (ours, theirs)]
    # Every restore has the same producer, and numbers the records by their offsets.
    is_anonymous = senders[0] == senders[1] and ours.producer_id in {b"", _RESTORE}
    return Change(
        offset=ours.offset,
        path=places[0],
        position=places[1] + first,
        their_path=places[2],
        resized=resized,
        zeroed=not resized and len(differing) > 1 and has_zeros,
        one_byte=not resized and len(differing) == 1,
        same_producer=None if is_anonymous else senders[0] == senders[1],
    )
