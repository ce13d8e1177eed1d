"""Locate the records of one partition, and the offsets that have none.

This is the first pass of a salvage: ``backfill`` then adds records of backups, and ``partition``
writes them all. Records are not kept in memory. They are described by *extents*, which are byte
ranges of a segment with consecutive offsets. A *hole* is a byte range without a readable record,
and a *gap* is a range of offsets without one.

``rows`` are NumPy arrays of extents. ``evidence`` reads the directory's files, and ``plan`` is the
result of the startup check on them. A *deleted* segment is one that retention has renamed but not
yet removed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import repeat

import numpy as np

from cursus import layout
from cursus.findings import FormatError
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import Difference, Filled, Gap, LostKeys
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.partial import is_incremental
from cursus.replay.plan import Plan
from cursus.replay.survey.partition_files import PartitionListing, survey_partition
from inspect_db.salvage import extents
from inspect_db.salvage.extents import EXTENT_DTYPE, NO_EXTENTS, Extent, Extents
from inspect_db.salvage.frames import Hole, Segment, read, split_into_records
from inspect_db.salvage.gaps import GapClassifier
from inspect_db.salvage.problems import KnownEnd, has_no_manifest, list_known_ends


class Log:
    """Where the records of one partition are.

    ``good`` has the extents of trusted records, ordered by offset, and ``doubtful`` those of
    possibly corrupt records. ``end`` is the log end offset, and ``gaps`` explains each offset below
    it that has no record. ``older`` means that an older release wrote the log.

    ``own`` are the segments of the directory, and ``segments`` continues with those of backups.
    ``filled`` has the ranges that come from backups, ``unfilled`` says why a backup was not used,
    and ``longer`` has the end of each backup that continues after ``end``. ``repaired`` are the
    holes whose records all come from backups.
    """

    def __init__(
        self, evidence: Evidence, plan: Plan, key: PartitionKey, definition: TopicDefinition | None
    ) -> None:
        self.evidence, self.plan, self.key, self.definition = evidence, plan, key, definition
        storage, checked = plan.topics.topics.get(key[0]), plan.partitions.get(key)
        listing = (storage.partitions.get(key[1]) if storage else None) or PartitionListing()
        internal = key[0] == layout.INTERNAL_TOPIC
        self.files = survey_partition(evidence, *key, listing, internal=internal)
        self.older = bool(checked and checked.log.layouts)
        self.hwm = self._read_high_watermark()
        scans = (*checked.log.segments, *checked.log.deleted) if checked else ()
        known = {scan.segment: scan for scan in scans}
        self.own = [
            Segment(
                evidence, item.ref, number, self.hwm, older=self.older, known=known.get(item.ref)
            )
            for number, item in enumerate(self.files.segments)
        ]
        self.segments = list(self.own)
        rows = np.concatenate([self._collect_extents(deleted=deleted) for deleted in (False, True)])
        self.doubtful = rows[rows["doubtful"]]
        self.good = self._sort_by_offset(rows[~rows["doubtful"]])
        self.filled: list[Filled] = []
        self.unfilled: list[str] = []
        self.repaired: set[Hole] = set()
        self.longer: dict[str, int] = {}
        #: For each backup, the number of its records that are neither taken nor explained.
        self.unused: dict[str, int] = {}
        #: What ``scrub`` has found, the records that it has replaced, and those that it has left.
        self.differences: list[Difference] = []
        self.lost_keys: list[LostKeys] = []
        self.replaced: list[Record] = []
        self.differing: list[Record] = []
        #: The end of the longest log from which lost keys were restored.
        self.witnessed_end = 0
        #: Explains gaps. Its ``bases`` are the base offsets of all segments that have left any
        #: file.
        self.reasons = GapClassifier(
            self.own,
            listing,
            definition,
            undefined=has_no_manifest(plan),
            partial=is_incremental(plan),
        )
        self._compacted: list[Gap] = []
        self._first_unexpired = layout.MAX_OFFSET + 1
        self._expired_in_backup = 0
        self.unread_bytes = sum(item.unread_bytes for item in self.own)
        self._update_gaps()

    def records(self, rows: Extents) -> Iterator[tuple[Extent, Record]]:
        """Each record of ``rows``, with its extent."""
        for row, records in read(self.segments, rows):
            yield from zip(repeat(row), records)

    def between(self, start: int, stop: int) -> Extents:
        """The good extents, cut to the offsets from ``start`` up to ``stop``."""
        highest = np.uint64(min(max(stop - 1, 0), layout.MAX_OFFSET))  # ``stop`` can exceed 64 bits
        rows = self.good[: np.searchsorted(self.good["offset"], highest, "right")]
        rows = rows[extents.last_offsets(rows) >= start]
        whole = (rows["offset"] >= start) & (extents.last_offsets(rows) < stop)
        singles = split_into_records(self.segments, rows[~whole])
        rows = np.concatenate(
            [rows[whole], singles[(singles["offset"] >= start) & (singles["offset"] < stop)]]
        )
        return rows[np.argsort(rows["offset"], kind="stable")]

    def find_records(self, offsets: Sequence[int]) -> dict[int, Record]:
        """The good records at these offsets. That of a live segment wins over a deleted one."""
        wanted = set(offsets)
        rows = self.good[extents.have_any(self.good, offsets)]
        return {it.offset: it for _, it in self.records(rows[::-1]) if it.offset in wanted}

    def split_at(self, offsets: Sequence[int]) -> tuple[Extents, Extents]:
        """The good records at these offsets, each as an extent, and the extents of all others."""
        affected = extents.have_any(self.good, offsets)
        chosen, others = [NO_EXTENTS], [self.good[~affected]]
        for row in np.flatnonzero(affected).tolist():
            singles = split_into_records(self.segments, self.good[row : row + 1])
            singles = singles[np.argsort(singles["offset"], kind="stable")]
            mask = extents.have_any(singles, offsets)
            chosen.append(singles[mask])
            others.append(
                singles[~mask]
                if self.older
                else extents.merge_adjacent(singles[~mask], older=False)
            )
        return np.concatenate(chosen), np.concatenate(others)

    @property
    def after_last(self) -> int:
        """The offset after the last good record, or 0."""
        # The slice has one extent or none, so an empty log gives 0.
        return int(extents.last_offsets(self.good[-1:]).sum()) + bool(len(self.good))

    def after_last_data(self) -> int:
        """The offset after the last good record that is not a marker, or 0."""
        rows = extents.with_data(self.good)[-1:]
        if rows["markers"].any():
            rows = extents.with_data(split_into_records(self.segments, rows))[-1:]
        return int(extents.last_offsets(rows).sum()) + len(rows)

    def tail(self) -> Hole | None:
        """The damage after the last good record of the active segment."""
        holes = (hole for item in self.own if item.ref.active for hole in item.holes())
        # Only a hole that no record follows has no upper limit for its offsets.
        return next((hole for hole in holes if hole.stop > layout.MAX_OFFSET), None)

    def implied_end(self, *, groups: bool = True) -> KnownEnd:
        """The highest end that an index or one of the ``groups`` implies, with its source."""
        ends = list_known_ends(self.evidence, self.plan, self.files)
        candidates = (item for item in ends if groups or not item.of_group)
        return max(candidates, key=lambda item: item.offset, default=KnownEnd())

    # -- records of backups -----------------------------------------------------------------

    def adopt(self, backup: Log, rows: Extents, compacted: list[Gap]) -> None:
        """Add extents of a backup, and the offsets among them that compaction has removed."""
        rows = rows.copy()
        rows["segment"] += len(self.segments)
        self.segments += backup.segments
        self.good = self._sort_by_offset(np.concatenate([self.good, rows]))
        self._compacted += compacted
        # Retention removes the oldest records first, and it has not removed these.
        self.rule_out_expiry(int(rows["offset"].min(initial=layout.MAX_OFFSET)))

    def take(self, backup: Log, offsets: Sequence[int]) -> Extents:
        """Replace the records at these offsets with the backup's, and return their extents."""
        rows = backup.split_at(offsets)[0]
        self.good = self.split_at(rows["offset"].tolist())[1]
        self.adopt(backup, rows, [])
        return rows

    def rule_out_expiry(self, start: int) -> None:
        """Count the offsets without a record as missing from ``start`` on, and not as expired."""
        self._first_unexpired = min(self._first_unexpired, start)
        self._update_gaps()

    def accept_expiry(self, stop: int) -> None:
        """Count the missing offsets below ``stop`` as expired, because a backup shows that."""
        self._expired_in_backup = stop
        self._update_gaps()

    def forget_repaired_damage(self) -> None:
        """Stop counting the damaged bytes and doubtful records that backups have replaced."""
        # The extents that come from backups.
        taken = self.good[self.good["segment"] >= len(self.own)]
        lost = [gap for gap in self.gaps if gap.is_loss]
        doubtful = self.doubtful
        replaced = extents.holds(taken, doubtful["offset"])
        for number, segment in enumerate(self.own):
            following = None if segment.ref.deleted else segment.ref.following
            for hole in segment.holes():
                stop = min(hole.stop, following or layout.MAX_OFFSET)
                size = int(taken["length"][extents.within(taken, hole.start, stop)].sum())
                # Only its size shows how many records the last hole of a log had.
                whole = size >= hole.length if stop == layout.MAX_OFFSET else size > 0
                if not whole or any(gap.first < stop and gap.last >= hole.start for gap in lost):
                    continue
                self.repaired.add(hole)
                inside = (doubtful["segment"] == number) & (doubtful["position"] >= hole.position)
                inside &= doubtful["position"] < hole.position + hole.length
                replaced |= inside
                self.unread_bytes -= hole.length - int(doubtful["length"][inside].sum())
        self.unread_bytes = max(self.unread_bytes, 0)  # an unfinished write was never counted
        self.doubtful = doubtful[~replaced]

    # -- the directory's own files ---------------------------------------------------------

    def _update_gaps(self) -> None:
        """Recompute ``end`` and ``gaps`` from the good extents."""
        self.end = max([self.hwm, *self.reasons.bases, self.after_last])
        rows = self.good
        if self._compacted:
            removed = np.zeros(len(self._compacted), EXTENT_DTYPE)
            removed["offset"] = [gap.first for gap in self._compacted]
            removed["size"] = [gap.last - gap.first + 1 for gap in self._compacted]
            rows = np.concatenate([rows, removed])
            rows = rows[np.argsort(rows["offset"], kind="stable")]
        gaps = [*self._compacted]
        for gap in self.reasons.find_gaps(rows, self.end):
            for part in self._with_expiry(gap) if gap.reason == "missing" else [gap]:
                gaps += self._without_expiry(part) if part.reason == "expired" else [part]
        self.gaps = tuple(sorted(gaps, key=lambda gap: gap.first))

    def _with_expiry(self, gap: Gap) -> Iterator[Gap]:
        """Split a missing gap, and call the part that had expired in a backup expired."""
        if gap.first < self._expired_in_backup:
            yield Gap(gap.first, min(gap.last, self._expired_in_backup - 1), "expired")
        if gap.last >= self._expired_in_backup:
            yield Gap(max(gap.first, self._expired_in_backup), gap.last, "missing")

    def _without_expiry(self, gap: Gap) -> Iterator[Gap]:
        """Split an expired gap, and call the part that cannot have expired missing."""
        if gap.first < self._first_unexpired:
            yield Gap(gap.first, min(gap.last, self._first_unexpired - 1), "expired")
        if gap.last >= self._first_unexpired:
            yield Gap(max(gap.first, self._first_unexpired), gap.last, "missing")

    def _collect_extents(self, *, deleted: bool) -> Extents:
        """The extents of the live or of the deleted segments, in the order of the files."""
        segments = [item for item in self.own if item.ref.deleted == deleted]
        rows = np.concatenate([NO_EXTENTS, *(item.frames for item in segments)])
        if self.older and segments:
            sound = ~rows["doubtful"]
            end = max(self.hwm, *(item.ref.base for item in self.own))
            rows["doubtful"][sound] = extents.find_suspect_offsets(
                rows[sound], segments[0].ref.base, end
            )
            if rows["markers"].any():
                rows = extents.merge_adjacent(rows, older=False)
        return rows

    def _sort_by_offset(self, rows: Extents) -> Extents:
        """Sort by offset. Among records with the same offset, those of live segments are first."""
        rows = rows[np.argsort(rows["offset"], kind="stable")]
        shared = extents.overlapping(rows) & (rows["size"] > 1)
        if not shared.any():
            return rows
        rows = np.concatenate([rows[~shared], split_into_records(self.segments, rows[shared])])
        return rows[np.lexsort((rows["position"], rows["segment"], rows["offset"]))]

    def _read_high_watermark(self) -> int:
        path = layout.topic_file(self.key[0], layout.hwm(self.key[1]))
        if self.evidence.get(path) is None:
            return 0
        try:
            data = self.evidence.read(path, checkpoints.MAX_NUMBER_BYTES)
            return checkpoints.decode_any_hwm(data)
        except (FormatError, UnreadableError):
            return 0
