"""List all changed records of a segment. The findings of the startup check name only the first."""

from __future__ import annotations

import numpy as np

from cursus.formats.segment.record_checksums import CHANGED
from cursus.replay.changed_records import check_batch, open_checksums
from cursus.replay.interfaces import Evidence, RecordBatch, SegmentRef, SegmentScan


def scan_for_changes(evidence: Evidence, ref: SegmentRef) -> tuple[SegmentScan, list[int]]:
    """Return the scan of a segment, and the ascending offsets of its changed records."""
    by_position: dict[int | None, int] = {}
    with open_checksums(evidence, ref) as file:

        def visit(batch: RecordBatch) -> None:
            if file is not None and len(batch) and not batch.has_older_format:
                (states, slots), positions = check_batch(file, batch), batch.frames().positions
                for row in np.flatnonzero(states == CHANGED).tolist():
                    if slot := slots.at(row):
                        by_position[int(positions[row])] = slot.offset

        scan = evidence.scan(ref, visit)
    for item in scan.findings:  # a record with a wrong offset was compared with another's slot
        by_position.pop(item.position, None)
    return scan, sorted(set(by_position.values()))
