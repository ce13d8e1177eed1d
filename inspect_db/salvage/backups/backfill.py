"""Fill the lost offsets of a partition from backups, before its records are exported.

Suppose that offsets 40 to 59 of a log are unreadable, and a backup has 0 to 79. :func:`fill_gaps`
takes 40 to 59 from the backup if three conditions hold:

* They are lost, and retention has not passed them. Nothing may come back that is older than a
  record which the broker has, or may have, removed on purpose.
* The backup is the same log: the nearest records before 40 and after 59 are equal in both. If the
  logs share no record, the ``Comparison`` of the whole topic decides.
* The backup's segment does not differ from the checksum list that was written with the backup.

Where the directory still has a record's checksum, that decides in place of the last two conditions.

Otherwise the log gets a *refusal*, a message that tells the operator why the gap remains. If a
broker has run on the gap, ``overtaken`` then takes back the records that conflict with newer ones.

The offsets that an earlier rebuild has filled with loss records are filled under the same
conditions, and under those of ``given_up``. What it has left in a newer copy stays there.

No records are copied here. A ``Log`` has a NumPy array of *extents*, byte ranges of segments whose
records have consecutive offsets. Filling adds extents that point into the backup's files.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from cursus import layout
from cursus.console.terminal import format_quantity, format_range
from cursus.evidence.checksums import may_fail_checksum
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import Gap
from cursus.formats.segment.record_checksums import CHANGED, INTACT, UNCHECKED
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.finding_limits import format_names
from cursus.replay.losses import find_first_restorable, find_retention_end
from inspect_db.check.scrub_result import Scrub
from inspect_db.salvage.backups.comparison import (
    Comparison,
    find_first_difference,
    find_nearest_offsets,
)
from inspect_db.salvage.backups.given_up import choose_offsets, may_have_given_up_records
from inspect_db.salvage.backups.originals import check_copies
from inspect_db.salvage.metadata.transactions import Journal
from inspect_db.salvage.reading.extents import (
    Extents,
    continues_previous,
    drop_loss_records,
    find_common_spans,
    list_offset_spans,
)
from inspect_db.salvage.reading.frames import split_into_records
from inspect_db.salvage.reading.log import Log, group_filled_ranges
from inspect_db.salvage.reading.log_end import has_lost_end
from inspect_db.salvage.reading.overtaken import withdraw_overtaken_copies

_END: Final = layout.MAX_OFFSET
_PASSED: Final = "retention has removed later records since they were lost"
_VERSIONS_REUSED: Final = "newer events have taken the same versions"


class _Refusal(NamedTuple):
    """A range of offsets that a backup may not fill, with a message that says why."""

    start: int
    stop: int
    message: str


def fill_gaps(log: Log, comparisons: Sequence[Comparison], journal: Journal) -> None:
    """Add to ``log`` the records that backups have at its lost offsets. The first is preferred."""
    storage = log.plan.topics.topics.get(log.key[0])
    # A deleted or truncated topic is not filled. The backups' records are counted for the report.
    is_topic_removed = storage is not None and storage.directory and storage.state != "live"
    if log.gap_classifier.lacks_start_record and not is_topic_removed:
        _adopt_removals(log, comparisons)
    log_start = min(log.gap_classifier.segment_bases, default=0)
    retention_end = find_retention_end(log.gap_classifier.removals)
    refusals: list[_Refusal] = []
    fillers = []
    given_up = log.given_up if comparisons else []
    for comparison in _prefer_compacted_backups(log, comparisons):
        backup_partition = comparison.backup.plan.partitions.get(log.key)
        if not backup_partition:
            continue
        may_have_more = may_have_more_records(
            backup_partition.log, retention_end, log_start, log.end
        )
        may_have_more |= may_have_given_up_records(backup_partition.log, given_up)
        if _list_lost_ranges(log) or may_have_more:
            filler = _GapFiller(log, comparison)
            fillers.append(filler)
            if not is_topic_removed:
                filler.fill_log()
                refusals += filler.refusals
    if origins := {item.origin for item in log.filled_ranges if item.first not in log.originals}:
        known_end = min(it.end_before_loss for it in fillers if it.backup_name in origins)
        overtaken = withdraw_overtaken_copies(log, known_end)
        if overtaken.events:
            log.fill_refusals.append(
                f"no backup fills {format_quantity(len(overtaken.events), 'event')} of "
                f"{format_names(sorted(log.overtaken_aggregates))}, because {_VERSIONS_REUSED}"
            )
    # One backup can have a lost event, and another the events that were held back for it.
    while not is_topic_removed and any(filler.put_back(journal) for filler in fillers):
        pass
    log.unused_backup_records = {filler.backup_name: filler.count_unused() for filler in fillers}
    if log.filled_ranges:
        log.filled_ranges.sort(key=lambda item: item.first)
        log.forget_repaired_damage()
    # A refusal is reported only if no other backup has filled its range.
    remaining_gaps = _list_lost_ranges(log) if refusals else []
    for refusal in refusals:
        if any(start < refusal.stop and refusal.start < stop for start, stop in remaining_gaps):
            log.fill_refusals.append(refusal.message)


def _adopt_removals(log: Log, comparisons: Sequence[Comparison]) -> None:
    """Let the backup of the same log that has seen the most removals explain the log's start."""
    copies = [
        partition.log
        for it in comparisons
        if (partition := it.backup.plan.partitions.get(log.key))
        and find_first_restorable(partition.log.removals)
        and it.find_relation(log.key[0]) == "same"
    ]
    if copies:
        log.adopt_removals(max(copies, key=lambda it: find_first_restorable(it.removals)))


def _prefer_compacted_backups(log: Log, comparisons: Sequence[Comparison]) -> list[Comparison]:
    """Put the backups from after the last compaction first. Only they show what it has kept."""
    marker_paths = [marker.path for marker in log.files.listing.markers]

    def lacks_a_marker(comparison: Comparison) -> bool:
        return not all(comparison.backup.evidence.get(path) for path in marker_paths)

    return sorted(comparisons, key=lacks_a_marker)


def may_another_backup_help(refusal: str) -> bool:
    """Is this refusal about the backup, and not about what the broker has done since?"""
    return not refusal.endswith((_PASSED, _VERSIONS_REUSED))


def apply_scrub(log: Log, scrub: Scrub, comparisons: Sequence[Comparison]) -> None:
    """Replace damaged records in ``log``, and restore the keys that a compacted log has lost.

    These losses leave no visible gap. ``scrub`` has found them by comparing every record with the
    backups. The version that it has not chosen is kept too, and exported for the operator to check.
    """
    key = log.key
    log.differences = [it for it in scrub.differences if (it.topic, it.partition) == key]
    log.lost_keys = [it for it in scrub.lost_keys if (it.topic, it.partition) == key]
    for backup in (comparison.backup for comparison in comparisons):
        differences = [
            it
            for it in log.differences
            if it.backup_path == backup.name and it.offset not in log.changed
        ]
        restored_offsets = scrub.restored.get(key, {}).get(backup.name, [])
        if not (differences or restored_offsets):
            continue
        backup_log = backup.read_log(key)
        replaced_offsets = [item.offset for item in differences if item.replaced]
        log.replaced_records += log.find_records(replaced_offsets).values()
        unreplaced_offsets = [item.offset for item in differences if not item.replaced]
        log.rejected_backup_records += backup_log.find_records(unreplaced_offsets).values()
        changed_in_backup = backup_log.changed.keys() & unreplaced_offsets
        log.rejected_backup_records += map(backup_log.read_changed, changed_in_backup)
        if restored_offsets:
            log.key_source_end = max(log.key_source_end, backup_log.trusted_end)
        if replaced_offsets or restored_offsets:
            log.filled_ranges += group_filled_ranges(
                log.replace_from_backup(backup_log, [*replaced_offsets, *restored_offsets]),
                backup.name,
            )
    log.filled_ranges.sort(key=lambda item: item.first)


def may_have_more_records(backup_log: CheckedLog, retention_end: int, start: int, end: int) -> bool:
    """Can the log of a backup have records before ``start`` or from ``end`` on that still count?"""
    backup_start = max(retention_end, backup_log.log_start)
    begins_earlier = backup_start < min(start, backup_log.log_end)
    return begins_earlier or backup_log.damaged or backup_log.log_end > end


def _list_lost_ranges(log: Log) -> list[tuple[int, int]]:
    """The start and stop of each range without records. Damage at the end has an empty range."""
    spans = [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason in {"damaged", "missing"}]
    # Indexes and committed offsets can imply a later end.
    end = max(log.end, log.find_implied_end().offset)
    if not (log.gap_classifier.segment_bases or log.hwm):
        end = _END  # no file shows how long the log was
    if end > log.end or log.find_damaged_tail():
        spans.append((log.end, end))
    merged: list[tuple[int, int]] = []
    for start, stop in spans:
        if merged:
            previous_start, previous_stop = merged[-1]
            if previous_stop == start:
                merged[-1] = previous_start, stop
                continue
        merged.append((start, stop))
    return merged


class _GapFiller:
    """Fills one log from one backup."""

    def __init__(self, log: Log, comparison: Comparison) -> None:
        self._log = log
        self._comparison = comparison
        self._backup, self.backup_name = comparison.backup, comparison.backup.name
        self._backup_log = self._backup.read_log(log.key)
        self.backup_end = self._backup_log.trusted_end
        # A view of rotated or rescued files also shows the segments from after the loss.
        self.end_before_loss = 0 if self._backup.is_rotated else self.backup_end
        self._shared_spans = find_common_spans(
            drop_loss_records(log.trusted_extents),
            drop_loss_records(self._backup_log.trusted_extents),
        )
        self.refusals: list[_Refusal] = []

    def fill_log(self) -> None:
        """Add the backup's records to each gap of the log, or note why not in ``refusals``."""
        log = self._log
        # Unreadable bytes at the end may have held records beyond the known log end.
        lost_ranges = [
            (start, max(stop, self._find_tail_stop()) if stop >= log.end else stop)
            for start, stop in _list_lost_ranges(log)
        ]
        self._fill_ranges(lost_ranges)
        if self.backup_end <= log.end or self._explain_mismatch(log.end, _END):
            return
        # Checkpoints and commits show only a part of a lost end. But if other topics are behind
        # too, the whole directory is older, and the further records do not belong to its state.
        if has_lost_end(log) and self._comparison.topics_ahead <= {log.key[0]}:
            self._fill_ranges([(log.end, self.backup_end)])
        if self.backup_end > log.end:
            log.longer_backup_ends[self.backup_name] = self.backup_end

    def _fill_ranges(self, lost_ranges: Sequence[tuple[int, int]]) -> None:
        log, extents_by_gap = self._log, []
        compacted_gaps: list[Gap] = []
        for first, stop in lost_ranges:
            start = max(first, log.first_restorable)
            passed_stop = min(start, stop)
            if first < passed_stop and len(self._backup_log.slice_extents(first, passed_stop)):
                self._refuse_range(first, passed_stop, _PASSED)
            if start < stop and len(extents := self._select_usable_extents(start, stop)):
                extents_by_gap.append(extents)
                compacted_gaps += self._list_compacted_gaps(start, stop)
        if extents_by_gap:
            extents, superseded_gaps = self._drop_superseded_records(np.concatenate(extents_by_gap))
            log.filled_ranges += group_filled_ranges(extents, self.backup_name)
            log.add_backup_extents(
                self._backup_log.segments, extents, compacted_gaps + superseded_gaps
            )

    def put_back(self, journal: Journal) -> bool:
        """Replace loss records with the backup's originals. Return whether there were any."""
        log, source, usable = self._log, self._backup_log, []
        for loss in log.given_up:
            # A later state continues no log whose other files have gone on without it.
            is_beyond_end = (
                loss.reason == "unknown_end" and self._comparison.has_rolled_back_records
            )
            if loss.reason == "rolled_back" or is_beyond_end:
                continue
            start, stop = max(loss.first, log.first_restorable), loss.last + 1
            extents = drop_loss_records(source.slice_extents(start, stop))
            if start < stop and len(extents) and not self._explain_mismatch(start, stop):
                usable.append(self._drop_corrupt_segments(extents))
        offsets = choose_offsets(log, journal, source, np.concatenate(usable)) if usable else []
        if offsets:
            log.replace_loss_records(source, offsets, self.backup_name)
        return bool(offsets)

    def _select_usable_extents(self, start: int, stop: int) -> Extents:
        """Return the backup's extents that may fill this range, and refuse the others."""
        extents = self._backup_log.slice_extents(start, stop)
        copies = check_copies(self._log, self._backup_log.segments, extents)
        for span in list_offset_spans(copies[CHANGED]):
            self._refuse_range(*span, "its copy does not match the directory's checksum")
        if self._comparison.was_rebuilt_since:  # that rebuild may have put these records back
            copies[UNCHECKED] = drop_loss_records(copies[UNCHECKED])
        if len(copies[UNCHECKED]) and (mismatch := self._explain_mismatch(start, stop)):
            self._refuse_range(start, stop, mismatch)
            return copies[INTACT]
        extents = np.concatenate([copies[INTACT], self._drop_corrupt_segments(copies[UNCHECKED])])
        return extents[np.argsort(extents["offset"], kind="stable")]

    def _drop_corrupt_segments(self, extents: Extents) -> Extents:
        """Refuse the extents of segments that differ from the backup's checksum list."""
        for number in np.unique(extents["segment"]).tolist():
            path = self._backup_log.segments[number].ref.path
            if may_fail_checksum(self._backup.plan.findings, path):
                corrupt = extents[extents["segment"] == number]
                start = int(corrupt["offset"][0])
                stop = int((corrupt["offset"] + corrupt["record_count"])[-1])
                self._refuse_range(start, stop, f"{path} differs from the checksum list")
                extents = extents[extents["segment"] != number]
        return extents

    def _list_compacted_gaps(self, start: int, stop: int) -> Iterator[Gap]:
        """Yield the parts of this range that compaction had removed before the backup."""
        for gap in self._backup_log.gaps:
            if gap.reason == "compacted" and gap.first < stop and gap.last >= start:
                yield Gap(max(gap.first, start), min(gap.last, stop - 1), "compacted")

    def _refuse_range(self, start: int, stop: int, reason: str) -> None:
        offsets = format_range("offset", start, min(stop, self.backup_end) - 1)
        message = f"{self.backup_name} does not fill {offsets}, because {reason}"
        self.refusals.append(_Refusal(start, stop, message))

    def count_unused(self) -> int:
        """Count the backup's records that the log is missing and the broker has not removed."""
        log = self._log
        count = 0
        # Below this offset, only a loss counts. Any other record would have expired by now.
        retention_end = find_retention_end(log.gap_classifier.removals)
        spans = [
            (gap.first, gap.last + 1)
            for gap in log.gaps
            if gap.reason not in {"compacted", "given_up"}
            and gap.first not in log.changed
            and (gap.is_loss or gap.first >= retention_end)
        ]
        spans += [(it.first, it.last + 1) for it in log.given_up if it.last >= retention_end]
        for start, stop in (*spans, (max(log.end, retention_end), _END)):
            extents = self._backup_log.slice_extents(start, stop)
            count += int((extents["record_count"] - extents["marker_count"]).sum())
        return count

    def _find_tail_stop(self) -> int:
        """The offset after those records of the backup that fit into the damaged end of the log."""
        tail = self._log.find_damaged_tail()
        if tail is None or tail.start_offset >= _END:
            return 0
        extents = self._backup_log.slice_extents(tail.start_offset, _END)
        # Keep the extents up to the one that fills the damaged bytes, and split that one.
        extents = extents[: np.searchsorted(np.cumsum(extents["length"]), tail.length) + 1]
        extents = np.concatenate(
            [extents[:-1], split_into_records(self._backup_log.segments, extents[-1:])]
        )
        # After a hole in the backup, the sizes prove nothing.
        is_consecutive = np.append(
            extents["offset"][:1] == tail.start_offset, continues_previous(extents)
        )
        precedes_first_hole = np.logical_and.accumulate(is_consecutive)
        fits = precedes_first_hole & (np.cumsum(extents["length"]) <= tail.length)
        return tail.start_offset + int(extents["record_count"][fits].sum())

    def _explain_mismatch(self, start: int, stop: int) -> str | None:
        """Return why the backup may hold another log in this range, or ``None``.

        The evidence is tried from the strongest to the weakest: the lifecycle epochs, which each
        truncation raises; the shared records around the range; and then the whole topic.
        """
        log = self._log
        topic = self._log.key[0]
        own_epoch, backup_epoch = self._comparison.get_lifecycle_epochs(topic)
        if own_epoch != backup_epoch:
            return f"its topic has lifecycle epoch {backup_epoch}, not {own_epoch}"
        if (
            log.trusted_extents["estimated"].any()
            or self._backup_log.trusted_extents["estimated"].any()
        ):
            return "the offsets of this format are unknown after a loss"
        damaged_offsets = self._comparison.list_damaged_offsets(log.key)
        shared_neighbours = [
            offset
            for offset in find_nearest_offsets(self._shared_spans, start, stop)
            if offset not in damaged_offsets
        ]
        if shared_neighbours:
            differing_offset = find_first_difference(log, self._backup_log, shared_neighbours)
            if differing_offset is not None:
                return f"it has another record at offset {differing_offset}"
        # Only a later record that both have shows that a range is from before the logs diverged.
        # Files that a log rotation tool has renamed were written by this broker, and need no proof.
        if self._backup.is_rotated or (shared_neighbours and shared_neighbours[-1] >= stop):
            return None
        if self._comparison.has_diverged:
            return "its history has continued differently"
        if shared_neighbours:
            return None
        relation = self._comparison.find_relation(topic)
        # An equal topic definition is no proof if the backup is ahead of the directory, because it
        # may have received other records.
        is_proven = self._comparison.shares_records(topic) or not self._comparison.is_backup_ahead
        if relation == "same" and is_proven:
            return None
        if relation in {"same", "unproven"}:
            return "no record that both have shows that it is the same log"
        return "another partition has other records"

    def _drop_superseded_records(self, extents: Extents) -> tuple[Extents, list[Gap]]:
        """Omit superseded records of segments that were compacted after the backup was made.

        Otherwise, a recovery would bring back old values that compaction had removed. Returns the
        remaining extents, and a ``compacted`` gap for each omitted range.
        """
        log, backup_log = self._log, self._backup_log
        compacted_sizes_in_backup = {
            it.ref.base: it.ref.size for it in backup_log.own_segments if it.ref.gaps_allowed
        }
        bases = np.array([0, *log.gap_classifier.segment_bases], np.uint64)
        # A compaction leaves a marker file, whose name has the segment's base offset and its new
        # size (``number``). The marker can survive the loss of its segment.
        bases_compacted_since = [
            it.base or 0
            for it in log.files.listing.markers
            if compacted_sizes_in_backup.get(it.base or 0) != it.number
        ]
        segment_bases = bases[np.searchsorted(bases, extents["offset"], "right") - 1]
        is_affected = np.isin(segment_bases, np.array(bases_compacted_since, np.uint64))
        if log.files.internal or not is_affected.any():
            return extents, []
        single_records = split_into_records(backup_log.segments, extents[is_affected])
        keys = [record.key for _, record in backup_log.read_records(single_records)]
        last_offset_by_key = dict.fromkeys(keys, 0)
        later_extents = log.slice_extents(int(single_records["offset"][0]), _END)
        for source in (backup_log.read_records(extents), log.read_records(later_extents)):
            for _, record in source:
                if record.key in last_offset_by_key and _supersedes(record):
                    last_offset_by_key[record.key] = max(
                        last_offset_by_key[record.key], record.offset
                    )
        last_offsets = np.array([last_offset_by_key[key] for key in keys], np.uint64)
        is_superseded = single_records["offset"] < last_offsets
        surviving = np.concatenate([extents[~is_affected], single_records[~is_superseded]])
        gaps = [
            Gap(it.first, it.last, "compacted")
            for it in group_filled_ranges(single_records[is_superseded], "")
        ]
        return surviving[np.argsort(surviving["offset"], kind="stable")], gaps


def _supersedes(record: Record) -> bool:
    """Does this record let compaction remove the earlier values of its key?"""
    return bool(record.key) and not record.is_control and record.transaction_state != b"aborted"
