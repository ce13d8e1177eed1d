"""Take the extents of a large, plain segment from its index, so that it is not scanned again.

The startup check has read each record, and compared it with the index and the checksum file. If it
has found nothing wrong and no transaction, a second scan would learn only where the frames begin.
"""

from typing import Final

import numpy as np

from cursus import layout
from cursus.replay.index_check import index_prefix
from cursus.replay.interfaces import Evidence, SegmentScan
from cursus.replay.plan import Plan
from inspect_db.salvage.reading.extents import EXTENT_BYTES, EXTENT_DTYPE, Extents

#: An index with larger gaps is of no use, because an extent is read at once.
_MAX_EXTENT_BYTES: Final = 16 * EXTENT_BYTES


def derive_extents(evidence: Evidence, plan: Plan, scan: SegmentScan) -> Extents | None:
    """Return the extents without their ``segment``, or ``None`` if the file must be scanned."""
    ref = scan.segment
    if ref.size < EXTENT_BYTES or not _is_plain(plan, scan):
        return None
    entry = evidence.get(layout.index_of_log(ref.path))
    if entry is None or (index := index_prefix(evidence, entry)) is None:
        return None
    offsets = np.insert(np.array(index.offsets, np.uint64), 0, ref.base)
    positions = np.insert(np.array(index.positions, np.int64), 0, 0)
    _, rows = np.unique(positions[positions < ref.size] // EXTENT_BYTES, return_index=True)
    lengths = np.diff(positions[rows], append=ref.size)
    if lengths.max() > _MAX_EXTENT_BYTES:
        return None
    extents = np.zeros(len(rows), EXTENT_DTYPE)
    extents["offset"], extents["position"] = offsets[rows], positions[rows]
    extents["record_count"] = np.diff(offsets[rows] - ref.base, append=np.uint64(scan.record_count))
    extents["length"], extents["checked"] = lengths, scan.checked_records > 0
    extents["needs_decoding"] = plan.partitions[ref.topic, ref.partition].aggregates.event_sourcing
    return extents


def _is_plain(plan: Plan, scan: SegmentScan) -> bool:
    ref = scan.segment
    partition = plan.partitions[ref.topic, ref.partition]
    paths = {ref.path, layout.index_of_log(ref.path)}
    has_findings = any(it.path in paths for it in partition.log.findings)
    is_intact = scan.end == "clean" and not (has_findings or ref.deleted or ref.gaps_allowed)
    # The check collects the transactions only of the partitions that a broker opens.
    has_no_transactions = (
        partition.is_opened_by_broker
        and partition.transactions.is_empty
        and not partition.markers.get(ref.path)
    )
    is_uniform = plan.release.age == "current" and scan.checked_records in {0, scan.record_count}
    return is_intact and has_no_transactions and is_uniform
