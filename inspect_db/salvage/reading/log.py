"""Locate the records of one partition, and the offsets that have none.

This is the first pass of a *salvage*, which exports the readable records of a damaged directory.
Records are not kept in memory. A NumPy array describes them as *extents*, byte ranges of a segment
with consecutive offsets. A segment that is damaged in the middle gives::

    bytes     0 to 3999   4000 to 5999   6000 to 9999
              extent      hole           extent
    offsets   0 to 39     gap: 40 to 59  60 to 99

So a *hole* is a range of bytes without a readable record, and a *gap* a range of offsets. The
module ``backfill`` then adds extents of backups to the same :class:`Log`, and ``partition`` writes
all records.

``evidence`` reads the directory's files, and ``plan`` holds what the broker's startup check has
found in them. A *deleted* segment is one that retention has renamed but not yet removed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import compress, pairwise, repeat
from typing import Final

import numpy as np

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata.log_start import StartRecord
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import (
    ChangedRecord,
    Difference,
    FilledRange,
    Gap,
    LostKeys,
)
from cursus.formats.segment.loss_record import Loss, merge_losses, read_marker
from cursus.formats.segment.record_checksums import Slot
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.log_start import read_start_record
from cursus.replay.checks.lost_end import KnownEnd
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, SegmentRef, SegmentScan, UnreadableError
from cursus.replay.losses import find_first_restorable, find_retention_end, never_loses_log_start
from cursus.replay.partial import is_incremental
from cursus.replay.plan import Plan
from cursus.replay.survey.partition_files import PartitionListing, survey_partition
from inspect_db.salvage.reading.extents import (
    EXTENT_DTYPE,
    NO_EXTENTS,
    Extent,
    Extents,
    begins_within,
    continues_previous,
    covers_offsets,
    drop_marker_only,
    find_suspect_offsets,
    get_last_offsets,
    has_any_offset,
    list_offset_spans,
    merge_adjacent,
    overlaps_another,
)
from inspect_db.salvage.reading.frames import (
    FrameSource,
    Hole,
    Segment,
    read_extents,
    split_into_records,
)
from inspect_db.salvage.reading.gaps import GapClassifier, mark_given_up
from inspect_db.salvage.reading.journal_segment import JournalSegment
from inspect_db.salvage.reading.plain_segments import derive_extents
from inspect_db.salvage.reading.problems import list_known_ends, predates_manifests

#: A segment with fewer bytes for each extent, such as a compacted one, would take too much memory.
_MIN_BYTES_TO_KEEP: Final = 1 << 16


class Log:
    """Where the records of one partition are.

    ``trusted_extents`` are ordered by offset, and ``doubtful_extents`` may be corrupt. ``end`` is
    the log end offset, and ``gaps`` explains each offset below it that has no record.
    ``wrong_logs`` are the paths of segments whose checksums a backup has confirmed.
    ``scanned`` keeps segments for the next log of the same files, which then need no scan.
    """

    def __init__(
        self,
        evidence: Evidence,
        plan: Plan,
        key: PartitionKey,
        definition: TopicDefinition | None,
        wrong_logs: Collection[str] = (),
        scanned: dict[SegmentRef, Segment] | None = None,
    ) -> None:
        self.evidence = evidence
        self.plan = plan
        self.key = key
        self.definition = definition
        topic, partition = key
        storage = plan.topics.topics.get(topic)
        listing = (storage.partitions.get(partition) if storage else None) or PartitionListing()
        internal = topic == layout.INTERNAL_TOPIC
        self.files = survey_partition(evidence, topic, partition, listing, internal=internal)
        startup_log = plan.partitions[key].log if key in plan.partitions else None
        self.is_older_release = bool(startup_log and startup_log.layouts)
        self.hwm = self._read_high_watermark()
        scans = (*startup_log.segments, *startup_log.deleted) if startup_log else ()
        startup_scans = {replace(scan.segment, marked_tail=None): scan for scan in scans}
        self.own_segments: list[Segment] = []
        scanned = {} if scanned is None else scanned
        for ref in (item.ref for item in self.files.segments):
            segment = scanned.get(ref) or self._read_segment(
                ref, startup_scans.get(ref), is_wrong=ref.path in wrong_logs
            )
            self.own_segments.append(segment)
            if len(segment.extents) * _MIN_BYTES_TO_KEEP <= ref.size:
                scanned[ref] = segment
        #: The directory's own segments, followed by those of backups and of the journal.
        self.segments: list[FrameSource] = list(self.own_segments)
        # Live segments come first, so that the stable sort prefers their records.
        extents = np.concatenate(
            [self._collect_extents(deleted=deleted) for deleted in (False, True)]
        )
        self.doubtful_extents = extents[extents["doubtful"]]
        self.trusted_extents = self._sort_by_offset(extents[~extents["doubtful"]])
        #: The records that fail their checksums, by offset. Those of deleted segments have expired.
        self.changed = {
            item.slot.offset: item
            for segment in self.own_segments
            for frames in segment.changed.values()
            for item in frames
            if not segment.ref.deleted
        }
        #: For these offsets, the copies that match the checksums, each with its origin.
        self.originals: dict[int, tuple[Record, str]] = {}
        # What backups have supplied, and why they could not supply more. ``backfill`` sets these.
        self.filled_ranges: list[FilledRange] = []
        self.fill_refusals: list[str] = []
        #: Those ``filled_ranges`` that take the place of loss records.
        self.put_back: list[FilledRange] = []
        #: What stays empty of the long ranges with such records. It needs new loss records.
        self.reopened: list[Loss] = []
        #: The aggregates whose lost events stay lost, because newer ones have their versions.
        self.overtaken_aggregates: set[str] = set()
        self.filled_holes: set[Hole] = set()
        #: The log end offset of each backup that reaches beyond this log, by its name.
        self.longer_backup_ends: dict[str, int] = {}
        #: For each backup, the number of its records that are neither taken nor explained.
        self.unused_backup_records: dict[str, int] = {}
        #: The backups with this very log, each with its base offsets. A recovery takes their times.
        self.time_sources: list[tuple[Evidence, list[int]]] = []
        #: Snapshots of backups, for the aggregates that cannot do without one.
        self.snapshot_copies: list[Record] = []
        # The results of comparing each record with the backups.
        self.differences: list[Difference] = []
        self.lost_keys: list[LostKeys] = []
        self.replaced_records: list[Record] = []
        self.rejected_backup_records: list[Record] = []
        #: The end of the longest log from which lost keys were restored.
        self.key_source_end = 0
        record: StartRecord | None
        if startup_log and startup_log.removals and plan.release.is_judged_by_writer:
            # That broker keeps no start record, so the startup check has worked out the causes.
            record = StartRecord(lifecycle_epoch=0, removals=startup_log.removals)
        elif startup_log:
            record = startup_log.start_record
        else:
            record = read_start_record(evidence, *key, plan.find_lifecycle_epoch(topic))
        self.gap_classifier = GapClassifier(
            self.own_segments, listing, record, changed=self.changed, is_exempt=self._is_exempt()
        )
        # The gaps that compaction explains, according to backups.
        self._compacted_gaps: list[Gap] = []
        self.unread_bytes = sum(item.unread_bytes for item in self.own_segments)
        self._update_gaps()
        #: The gaps before any filling on which a broker can have run. No broker starts on damage
        #: inside a segment, on a gap in ``__consumer_offsets``, or on an older release's log.
        self.gaps_between_segments: list[Gap] = []
        if listing.logs and not (internal or self.is_older_release):
            last_base = listing.logs[-1].base or 0
            self.gaps_between_segments = [
                it for it in self.gaps if it.reason == "missing" and it.last < last_base
            ]

    @property
    def first_restorable(self) -> int:
        """No backup and no journal may fill an offset below this one."""
        return find_first_restorable(self.gap_classifier.removals)

    @property
    def given_up(self) -> list[Loss]:
        """The ascending ranges that earlier rebuilds have given up, and that no backup fills."""
        return merge_losses(sorted([*self._read_losses(self.trusted_extents), *self.reopened]))

    def _read_losses(self, extents: Extents) -> Iterator[Loss]:
        """Yield the offset of each loss record, and each long range that has both its records."""
        previous = None
        for _, record in self.read_records(extents[extents["is_loss_record"]]):
            loss = read_marker(record.transactional_id, record.transaction_marker, record.offset)
            if loss is None:
                continue
            ends_long_range = loss.is_sparse and loss == previous and record.offset == loss.last
            yield loss if ends_long_range else Loss(record.offset, record.offset, loss.reason)
            previous = loss

    def _list_long_ranges(self) -> list[Loss]:
        """Only the loss records that border on a gap are read."""
        if not (extents := self.trusted_extents)["is_loss_record"].any():
            return []
        precedes_gap = np.append(~continues_previous(extents), False)
        borders = extents[precedes_gap | np.roll(precedes_gap, 1)]
        return [it for it in self._read_losses(borders) if it.is_sparse]

    @property
    def begins_at_snapshots(self) -> bool:
        """Does the broker take snapshots in place of the events before the start of this log?

        A later release always does. This broker does if it has recovered a log of that release.
        """
        removals = self.gap_classifier.removals
        may_have_events = self.definition is None or self.definition.event_sourcing
        if not (removals and may_have_events):
            return False
        return self.plan.release.age == "later" or find_retention_end(removals) > 0

    def list_possible_restarts(self) -> list[int]:
        """Return the offsets at which a start can have continued this log after a lost end.

        The checkpoint lags after a kill, so such a loss can be larger than the gap before them.
        """
        return [gap.last + 1 for gap in self.gaps_between_segments]

    def read_records(self, extents: Extents) -> Iterator[tuple[Extent, Record]]:
        """Each record of ``extents``, with its extent."""
        for extent, records in read_extents(self.segments, extents):
            yield from zip(repeat(extent), records)

    def read_changed(self, offset: int) -> Record:
        """Return a changed record as the directory has it."""
        ((_, record),) = self.read_records(np.array([self.changed[offset].extent], EXTENT_DTYPE))
        return record

    def list_changed(self) -> tuple[ChangedRecord, ...]:
        """Return the changed records, and where their originals were found."""
        origins = {offset: origin for offset, (_, origin) in self.originals.items()}
        return tuple(ChangedRecord(offset, origins.get(offset)) for offset in self.changed)

    def collect_failed_slots(self) -> dict[int, Slot]:
        """Return the checksums that a record fails, also beside other damage, by offset."""
        return {it.offset: it for item in self.own_segments for it in item.failed_slots.values()}

    def select_checked(self, offsets: Sequence[int]) -> set[int]:
        """Return those offsets whose records match a checksum."""
        checked = self.trusted_extents[self.trusted_extents["checked"]]
        return set(compress(offsets, covers_offsets(checked, np.array(offsets, np.uint64))))

    def slice_extents(self, start: int, stop: int) -> Extents:
        """The trusted extents, cut to the offsets from ``start`` up to ``stop``."""
        highest = np.uint64(min(max(stop - 1, 0), layout.MAX_OFFSET))  # ``stop`` can exceed 64 bits
        stop_index = np.searchsorted(self.trusted_extents["offset"], highest, "right")
        extents = self.trusted_extents[:stop_index]
        extents = extents[get_last_offsets(extents) >= start]
        is_inside = (extents["offset"] >= start) & (get_last_offsets(extents) < stop)
        border_records = split_into_records(self.segments, extents[~is_inside])
        border_records = border_records[begins_within(border_records, start, stop)]
        extents = np.concatenate([extents[is_inside], border_records])
        return extents[np.argsort(extents["offset"], kind="stable")]

    def find_records(self, offsets: Sequence[int]) -> dict[int, Record]:
        """The trusted records at these offsets. That of a live segment wins over a deleted one."""
        wanted = set(offsets)
        extents = self.trusted_extents[has_any_offset(self.trusted_extents, offsets)]
        return {it.offset: it for _, it in self.read_records(extents[::-1]) if it.offset in wanted}

    def split_at(self, offsets: Sequence[int]) -> tuple[Extents, Extents]:
        """Return an extent for each record at these offsets, and the extents of all others."""
        affected = has_any_offset(self.trusted_extents, offsets)
        selected = [NO_EXTENTS]
        others = [self.trusted_extents[~affected]]
        for index in np.flatnonzero(affected).tolist():
            single_records = split_into_records(
                self.segments, self.trusted_extents[index : index + 1]
            )
            single_records = single_records[np.argsort(single_records["offset"], kind="stable")]
            mask = has_any_offset(single_records, offsets)
            selected.append(single_records[mask])
            remainder = single_records[~mask]
            # Records of older releases can be out of order in the file, so they stay separate.
            if not self.is_older_release:
                remainder = merge_adjacent(remainder, older_release=False)
            others.append(remainder)
        return np.concatenate(selected), np.concatenate(others)

    @property
    def trusted_end(self) -> int:
        """The offset after the last trusted record, or 0."""
        return _find_offset_after(self.trusted_extents)

    def find_data_end(self) -> int:
        """The offset after the last trusted record that is not a marker, or 0."""
        extents = drop_marker_only(self.trusted_extents)[-1:]
        if extents["marker_count"].any():
            extents = drop_marker_only(split_into_records(self.segments, extents))[-1:]
        return _find_offset_after(extents)

    def find_damaged_tail(self) -> Hole | None:
        """The damage after the last trusted record of the active segment."""
        holes = (
            hole for item in self.own_segments if item.ref.active for hole in item.list_holes()
        )
        # Only a hole that no record follows has no upper limit for its offsets.
        return next((hole for hole in holes if hole.stop_offset > layout.MAX_OFFSET), None)

    def has_unfilled_tail(self) -> bool:
        """Does the log end with damage that no backup has filled?"""
        tail = self.find_damaged_tail()
        return tail is not None and tail not in self.filled_holes

    def find_implied_end(self, *, groups: bool = True) -> KnownEnd:
        """The highest end that an index or one of the ``groups`` implies, with its source."""
        ends = list_known_ends(self.evidence, self.plan, self.files)
        candidates = (item for item in ends if groups or not item.of_group)
        return max(candidates, key=lambda item: item.offset, default=KnownEnd())

    # -- records of backups -----------------------------------------------------------------

    def add_backup_extents(
        self, segments: Sequence[FrameSource], extents: Extents, compacted: list[Gap]
    ) -> None:
        """Add extents of a backup, and the offsets among them that compaction has removed."""
        extents = extents.copy()
        extents["segment"] += len(self.segments)
        self.segments += segments
        self.trusted_extents = self._sort_by_offset(np.concatenate([self.trusted_extents, extents]))
        self._compacted_gaps += compacted
        self._update_gaps()

    def add_journal_records(self, records: Sequence[Record]) -> None:
        """Fill lost offsets with the journal's copies, which then count like those of a backup."""
        segment = JournalSegment(self.key, records)
        self.add_backup_extents([segment], segment.extents, compacted=[])
        self.filled_ranges += group_filled_ranges(segment.extents, layout.JOURNAL)
        self.filled_ranges.sort(key=lambda item: item.first)
        self.forget_repaired_damage()

    def replace_from_backup(self, backup: Log, offsets: Sequence[int]) -> Extents:
        """Replace the records at these offsets with the backup's, and return their extents."""
        extents, _ = backup.split_at(offsets)
        _, self.trusted_extents = self.split_at(extents["offset"].tolist())
        self.add_backup_extents(backup.segments, extents, compacted=[])
        return extents

    def replace_loss_records(self, backup: Log, offsets: Sequence[int], origin: str) -> None:
        """Put the backup's records at these ascending offsets, which a rebuild has given up."""
        long_ranges = [
            it
            for it in self._list_long_ranges()
            if bisect_left(offsets, it.first) < bisect_right(offsets, it.last)
        ]
        borders = [offset for it in long_ranges for offset in (it.first, it.last)]
        _, self.trusted_extents = self.split_at(borders)
        ranges, self.reopened = sorted([*self.reopened, *long_ranges]), []
        for loss in ranges:
            inside = offsets[bisect_left(offsets, loss.first) : bisect_right(offsets, loss.last)]
            self.reopened += [
                Loss(before + 1, after - 1, loss.reason)
                for before, after in pairwise([loss.first - 1, *inside, loss.last + 1])
                if after - before > 1
            ]
        filled = group_filled_ranges(self.replace_from_backup(backup, offsets), origin)
        self.filled_ranges += filled
        self.put_back += filled

    def withdraw_copies(self, *, superseded: Sequence[int], lost: Sequence[int]) -> None:
        """Remove records from the log. The ``superseded`` offsets then count as compacted."""
        extents, _ = self.split_at(superseded)
        self._compacted_gaps += [
            Gap(start, stop - 1, "compacted") for start, stop in list_offset_spans(extents)
        ]
        _, others = self.split_at([*superseded, *lost])
        self.trusted_extents = self._sort_by_offset(others)
        self.filled_ranges = [
            part
            for it in self.filled_ranges
            for part in group_filled_ranges(self.slice_extents(it.first, it.last + 1), it.origin)
        ]
        self._update_gaps()

    def select_backup_extents(self) -> Extents:
        """Return the trusted extents that come from backups."""
        return self.trusted_extents[self.trusted_extents["segment"] >= len(self.own_segments)]

    def adopt_removals(self, copy: CheckedLog) -> None:
        """Explain the start of the log by a copy of it, because its own start record is gone."""
        self.gap_classifier.adopt_removals(copy)
        self._update_gaps()

    def forget_repaired_damage(self) -> None:
        """Stop counting the damaged bytes and doubtful records that backups have replaced.

        A hole is repaired if backups have supplied records in its range of offsets, and none of its
        offsets is still lost.
        """
        backup_extents = self.select_backup_extents()
        lost_gaps = [gap for gap in self.gaps if gap.is_loss]
        doubtful, filled_earlier = self.doubtful_extents, set(self.filled_holes)
        is_replaced = covers_offsets(backup_extents, doubtful["offset"])
        for number, segment in enumerate(self.own_segments):
            next_base = None if segment.ref.deleted else segment.ref.following
            for hole in segment.list_holes():
                if hole in filled_earlier:
                    continue
                stop = min(hole.stop_offset, next_base or layout.MAX_OFFSET)
                replacements = backup_extents[
                    begins_within(backup_extents, hole.start_offset, stop)
                ]
                # Only its size shows how many records the last hole of a log had.
                needed_bytes = hole.length if stop == layout.MAX_OFFSET else 1
                if replacements["length"].sum() < needed_bytes:
                    continue
                if any(gap.first < stop and gap.last >= hole.start_offset for gap in lost_gaps):
                    continue
                self.filled_holes.add(hole)
                is_in_hole = doubtful["segment"] == number
                is_in_hole &= doubtful["position"] >= hole.position
                is_in_hole &= doubtful["position"] < hole.position + hole.length
                is_replaced |= is_in_hole
                self.unread_bytes -= hole.length - int(doubtful["length"][is_in_hole].sum())
        self.unread_bytes = max(self.unread_bytes, 0)  # an unfinished write was never counted
        self.doubtful_extents = doubtful[~is_replaced]

    # -- the directory's own files ---------------------------------------------------------

    def _read_segment(
        self, ref: SegmentRef, scan: SegmentScan | None, *, is_wrong: bool
    ) -> Segment:
        known = derive_extents(self.evidence, self.plan, scan) if scan and not is_wrong else None
        return Segment(
            self.evidence,
            ref,
            len(self.own_segments),
            self.hwm,
            older_release=self.is_older_release,
            startup_scan=scan,
            is_wrong=is_wrong,
            known_extents=known,
        )

    def _is_exempt(self) -> bool:
        """Is it certain, even without a start record, that retention has removed no segment?"""
        if is_incremental(self.plan):
            return True  # such an archive leaves files out
        if predates_manifests(self.plan):
            # The releases that named segments by a serial number had no retention. Those that
            # renamed expired segments to .deleted never removed them.
            refs = [segment.ref for segment in self.own_segments]
            return any(ref.deleted or ref.number is not None for ref in refs)
        # The definition can come from a backup, which the startup check has not seen.
        return never_loses_log_start(self.definition, internal=self.files.internal)

    def _update_gaps(self) -> None:
        """Recompute ``end`` and ``gaps`` from the trusted extents."""
        records_end = max(self.trusted_end, max(self.changed, default=-1) + 1)
        starts = (*self.gap_classifier.segment_bases, self.first_restorable)
        self.end = max(self.hwm, records_end, *starts, *(it.last + 1 for it in self.reopened))
        extents = self.trusted_extents
        if self._compacted_gaps:
            # Add the compacted ranges as extents, so that they are not classified again.
            removed = np.zeros(len(self._compacted_gaps), EXTENT_DTYPE)
            removed["offset"] = [gap.first for gap in self._compacted_gaps]
            removed["record_count"] = [gap.last - gap.first + 1 for gap in self._compacted_gaps]
            extents = np.concatenate([extents, removed])
            extents = extents[np.argsort(extents["offset"], kind="stable")]
        gaps = [*self._compacted_gaps, *self.gap_classifier.find_gaps(extents, self.end)]
        gaps.sort(key=lambda gap: gap.first)
        empty = sorted([*self._list_long_ranges(), *self.reopened])
        self.gaps = tuple(mark_given_up(gaps, empty) if empty else gaps)

    def _collect_extents(self, *, deleted: bool) -> Extents:
        """The extents of the live or of the deleted segments, in the order of the files."""
        segments = [item for item in self.own_segments if item.ref.deleted == deleted]
        extents = np.concatenate([NO_EXTENTS, *(item.extents for item in segments)])
        # Older releases wrote records out of order, so the scan could not recognise a damaged
        # offset. Now that all offsets are known, mark those that do not fit.
        if self.is_older_release and segments:
            is_trusted = ~extents["doubtful"]
            end = max(self.hwm, *(item.ref.base for item in self.own_segments))
            extents["doubtful"][is_trusted] = find_suspect_offsets(
                extents[is_trusted], segments[0].ref.base, end
            )
            if extents["marker_count"].any():
                # The markers were kept apart only for that check.
                extents = merge_adjacent(extents, older_release=False)
        return extents

    def _sort_by_offset(self, extents: Extents) -> Extents:
        """Sort by offset. Among records with the same offset, those of live segments are first."""
        extents = extents[np.argsort(extents["offset"], kind="stable")]
        must_split = overlaps_another(extents) & (extents["record_count"] > 1)
        if not must_split.any():
            return extents
        extents = np.concatenate(
            [extents[~must_split], split_into_records(self.segments, extents[must_split])]
        )
        return extents[np.lexsort((extents["position"], extents["segment"], extents["offset"]))]

    def _read_high_watermark(self) -> int:
        path = layout.topic_file(self.key[0], layout.hwm_file_name(self.key[1]))
        if self.evidence.get(path) is None:
            return 0
        try:
            data = self.evidence.read(path, checkpoints.MAX_NUMBER_BYTES)
            return checkpoints.decode_any_hwm(data)
        except FormatError, UnreadableError:
            return 0


def group_filled_ranges(extents: Extents, origin: str) -> list[FilledRange]:
    """Group ``extents`` into runs of consecutive offsets that come from ``origin``."""
    if not len(extents):
        return []
    extents = extents[np.unique(extents["offset"], return_index=True)[1]]
    starts = np.flatnonzero(np.append(True, ~continues_previous(extents)))
    sizes = np.add.reduceat(extents["record_count"].astype(np.int64), starts).tolist()
    markers = np.add.reduceat(extents["marker_count"].astype(np.int64), starts).tolist()
    return [
        FilledRange(first, first + size - 1, size - count, origin)
        for first, size, count in zip(
            extents["offset"][starts].tolist(), sizes, markers, strict=True
        )
    ]


def _find_offset_after(extents: Extents) -> int:
    """Return the offset after the last extent, or 0 if there is none."""
    return int(get_last_offsets(extents[-1:])[0]) + 1 if len(extents) else 0
