"""Find the segments whose log and checksum file may not belong together.

A checksum does not name its log. So if somebody copies other logs over a directory, the checksum
files that stay behind accuse intact records. Their sign is that records fail and none passes. An
edit of every record looks the same, and so do stray logs beside the right checksums. Only a backup
or the operator can tell which side is wrong.

Source: docs/spec/segments.md, section 24.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from cursus.catalogue.findings import Finding
from cursus.formats.segment.record_checksums import INTACT
from cursus.replay.changed_records import RECORD_CHANGED, check_batch, open_checksums
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence, RecordBatch, SegmentRef, SegmentScan
from cursus.replay.plan import Plan

#: A flipped bit can hit the only record of a segment, and so can a second one.
_MIN_SINGLE_RECORDS: Final = 3


class UnmatchedSegment(NamedTuple):
    """A segment in which records fail their checksums, and none passes.

    ``changed`` records have a finding. ``resized`` ones have another length than their slots state,
    so a broker serves them as unchecked. ``without_slot`` counts the remaining records.
    """

    ref: SegmentRef
    changed: int
    resized: int
    without_slot: int

    @property
    def key(self) -> PartitionKey:
        """The topic and the partition."""
        return self.ref.topic, self.ref.partition

    @property
    def failed(self) -> int:
        """The number of records that do not match their slots."""
        return self.changed + self.resized


def find_unmatched_segments(evidence: Evidence, plan: Plan) -> list[UnmatchedSegment]:
    """Return all such segments, or none if the changed records look like ordinary damage."""
    scans = (scan for partition in plan.partitions.values() for scan in partition.log.segments)
    return select_unmatched_segments(evidence, scans, plan.findings)


def select_unmatched_segments(
    evidence: Evidence, all_scans: Iterable[SegmentScan], findings: Iterable[Finding]
) -> list[UnmatchedSegment]:
    """Like :func:`find_unmatched_segments`, for some scans and their findings."""
    changed: Counter[str] = Counter()
    for item in findings:
        if item.code == RECORD_CHANGED:
            changed[item.path] += int(str(item.detail.get("repeated", 1)))
    scans = [scan for scan in all_scans if scan.checked_records <= changed[scan.segment.path]]
    if not any(changed[scan.segment.path] for scan in scans):
        return []
    counted = (
        _count_records(evidence, scan.segment, changed[scan.segment.path])
        for scan in scans
        if changed[scan.segment.path] or not scan.findings  # a misplaced log has its own finding
    )
    segments = [it for it in counted if it and it.failed]
    return segments if suggest_mismatch(segments) else []


def suggest_mismatch(segments: Sequence[UnmatchedSegment]) -> bool:
    """Do these segments raise an alarm, and do more records fail than a faulty disk explains?"""
    has_several = len(segments) >= _MIN_SINGLE_RECORDS or any(it.failed > 1 for it in segments)
    return has_several and any(it.changed for it in segments)


def _count_records(evidence: Evidence, ref: SegmentRef, changed: int) -> UnmatchedSegment | None:
    """Return ``None`` if the segment has no checksum file, or an intact record."""
    counts: Counter[str] = Counter()
    with open_checksums(evidence, ref) as file:
        if file is None:
            return None

        def count(batch: RecordBatch) -> None:
            counts["all"] += len(batch)
            if len(batch) and not batch.has_older_format:
                states, slots = check_batch(file, batch)
                counts["intact"] += int(np.count_nonzero(states == INTACT))
                counts["resized"] += slots.count - int(np.count_nonzero(states))
                counts["with_slot"] += slots.count

        evidence.scan(ref, count)
    if counts["intact"]:
        return None
    return UnmatchedSegment(ref, changed, counts["resized"], counts["all"] - counts["with_slot"])
