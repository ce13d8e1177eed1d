"""Find the originals of a log's lost records in copies, and put the repaired log together."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from cursus.evidence.patched_view import Patch, PatchedLog
from cursus.evidence.repair.lost_records import (
    LostRecords,
    describe_missing_log,
    list_marked_sizes,
    split_into_runs,
)
from cursus.formats.segment.record_checksums import INTACT, ChecksumFile
from cursus.formats.segment.text_column import Mask
from cursus.replay.changed_records import open_checksums
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Entry, Evidence, RecordBatch, SegmentScan
from cursus.replay.losses import has_bad_blocks
from cursus.replay.survey.partition_files import segment_ref


class RecordRange(NamedTuple):
    """The number of ``records`` of one log between two offsets. ``copy`` has their originals."""

    key: PartitionKey
    first: int
    last: int
    records: int
    copy: Evidence | None = None


@dataclass(frozen=True, slots=True)
class RepairedLog:
    """A log as it was written. It ``was_short`` if it was gone, or had lost its end."""

    patched: PatchedLog
    ranges: Sequence[RecordRange]
    was_short: bool
    had_file: bool
    #: Its compaction marker, if only that is lost. The log is then neither written nor archived.
    marker: PatchedLog | None = None

    @property
    def key(self) -> PartitionKey:
        """The topic and the partition."""
        return self.ranges[0].key

    @property
    def entry(self) -> Entry:
        """The log as it will be listed."""
        return self.patched.entry


class OriginalsSearch:
    """Collects the originals of one log's lost records, from one copy after another."""

    def __init__(self, evidence: Evidence, lost: LostRecords) -> None:
        self._evidence, self._lost, self._ref = evidence, lost, lost.suspect.ref
        self.suspect = lost.suspect
        self._is_compacted = lost.suspect.is_compacted
        self._is_missing: Mask = np.ones(len(lost.offsets), np.bool_)
        self._patches: list[Patch] = []
        self._ranges: list[RecordRange] = []
        #: The full paths in the copies that could not be searched.
        self.unreadable: list[str] = []

    @property
    def is_finished(self) -> bool:
        """Has every lost record an original?"""
        return not self._is_missing.any()

    def search(self, copy: Evidence) -> None:
        """Take the originals that this copy has, and no earlier one."""
        log = copy.get(self._ref.path)
        if log is None or log.type != "file":
            self.unreadable += (
                os.path.join(copy.log_dir, it.path)
                for it in copy.walk_findings
                if it.code == "file_unreadable" and it.path in {self._ref.topic, self._ref.path}
            )
            return
        was_missing = self._is_missing.copy()
        ref, resume_from = segment_ref(copy, log, active=False, gaps=True), None
        with open_checksums(self._evidence, self._ref) as ours, open_checksums(copy, ref) as theirs:
            if ours is None:
                return
            # Without compaction, a record has the same position in each copy of its log.
            if not ours.is_packed:
                start, end = self._lost.start, min(self._lost.end or log.size, log.size)
                if end <= start or log.path in list_marked_sizes(copy):
                    return
                ref = replace(ref, size=end)
                resume_from = SegmentScan(ref, "clean", start, None, None, 0, ref.base, ())
            scan = copy.scan(
                ref, lambda it: self._take(copy, it, ours, theirs), resume_from=resume_from
            )
        if scan.end == "unreadable" and not any(map(has_bad_blocks, scan.findings)):
            self.unreadable.append(os.path.join(copy.log_dir, log.path))
        self._ranges += self._list_ranges(was_missing & ~self._is_missing, copy)

    def _take(
        self, copy: Evidence, batch: RecordBatch, ours: ChecksumFile, theirs: ChecksumFile | None
    ) -> None:
        if not len(batch) or batch.has_older_format:
            return
        data, starts, lengths, positions, offsets = batch.frames()
        rows = self._lost.offsets.searchsorted(offsets).clip(0, len(self._is_missing) - 1)
        is_taken = self._is_missing[rows] & (self._lost.offsets[rows] == offsets)
        if not is_taken.any():
            return
        slots = ours.look_up(offsets)
        is_taken &= slots.check(data, starts, lengths) == INTACT
        if theirs is not None:
            # All values of one length that end with their own CRC32C have the same checksum.
            their_slots = theirs.look_up(offsets)
            is_taken &= ~their_slots.exist | (their_slots.seconds == slots.seconds)
        self._is_missing[rows[is_taken]] = False
        targets = slots.positions if ours.is_packed else positions
        continues = (np.diff(positions) == lengths[:-1]) & (np.diff(targets) == lengths[:-1])
        for first, last in split_into_runs(is_taken, continues):
            length = int(targets[last] + lengths[last] - targets[first])
            self._patches.append(Patch(int(targets[first]), length, copy, int(positions[first])))

    def _list_ranges(
        self, is_selected: Mask, copy: Evidence | None = None
    ) -> Iterator[RecordRange]:
        offsets, key = self._lost.offsets, (self._ref.topic, self._ref.partition)
        # Compaction leaves so many gaps that nobody could read the list.
        continues = (np.diff(offsets) == 1) | self._is_compacted
        for first, last in split_into_runs(is_selected, continues):
            yield RecordRange(key, int(offsets[first]), int(offsets[last]), last - first + 1, copy)

    def ignore_writes_in_progress(self) -> None:
        """Forget the slots that a running broker may have written since its log was listed."""
        if (scan := self.suspect.scan) and self._ref.active and self._ref.in_use is not False:
            ends = (scan.expected_next, *(run.last_offset + 1 for run in scan.unreachable))
            self._is_missing &= self._lost.offsets < max(ends)

    def list_missing(self) -> Iterator[RecordRange]:
        """Yield the lost records that no copy has."""
        return self._list_ranges(self._is_missing)

    def list_lost(self) -> Iterator[RecordRange]:
        """Yield the lost records, whether or not a copy has them."""
        yield from (it._replace(copy=None) for it in self._ranges)
        yield from self.list_missing()

    def build_log(self) -> RepairedLog | None:
        """Return the repaired log, or ``None`` if it would still lack something."""
        if not (self._patches and self.is_finished):
            return None
        patches = sorted(self._patches, key=lambda it: it.position)
        # A new file would lose the mark of a tail that was never written, so it ends before that.
        size = self._ref.size if self._ref.marked_tail is None else self._ref.marked_tail
        for patch in patches:
            if patch.position > size:
                return None  # the records before it have no checksums
            size = max(size, patch.end)
        was_short = size > self._ref.size
        entry = replace(self._choose_entry(was_short=was_short), size=size)
        ranges = sorted(self._ranges, key=lambda it: it.first)
        return RepairedLog(
            PatchedLog(entry, patches), ranges, was_short, self.suspect.scan is not None
        )

    def _choose_entry(self, *, was_short: bool) -> Entry:
        """Return an entry with the time of the log, by which retention deletes it."""
        beside_checksums = describe_missing_log(self.suspect.checksums)
        own, scan = self._evidence.get(self._ref.path), self.suspect.scan
        if own is None or scan is None:
            return beside_checksums
        if not was_short:
            return own  # a faulty disk leaves it alone, and an operator may have set it
        # A broker writes the checksums just after the log, but not for unchecked records.
        times = [beside_checksums.mtime_ns, own.mtime_ns * bool(scan.unchecked_records)]
        return replace(own, mtime_ns=max(times))
