"""Load the golden test vectors of checkpoints, and build the logs that they describe.

The storage, replay and loader tests share them. They are in fixtures/golden/journal.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cursus import layout
from cursus.formats.record import Record
from cursus.replay.batches import Batch
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ScannedRecord

GOLDEN = Path(__file__).resolve().parents[2] / "fixtures" / "golden"
VECTORS: dict[str, Any] = json.loads((GOLDEN / "journal" / "vectors.json").read_text("utf-8"))
EVENTS = VECTORS["event_sourcing"]


def log_of(next_offset: int, *, log_start: int = 0, internal: bool = False) -> CheckedLog:
    """Return the check result of a healthy partition log that ends before ``next_offset``."""
    return CheckedLog(
        topic=layout.INTERNAL_TOPIC if internal else "t",
        partition=0,
        internal=internal,
        log_start=log_start,
        first_offset=log_start if log_start < next_offset else None,
        log_end=next_offset,
        next_offset=next_offset,
        record_count=next_offset - log_start,
        segments=(),
        deleted=(),
        findings=(),
        torn_tail=None,
        readable=True,
        damaged=False,
    )


def batch_of(records: Sequence[Record], base: int = 0) -> Batch:
    """Wrap ``records`` in a batch, as if they had been scanned from one segment."""
    ref = SegmentRef("t/" + layout.segment_log(0, base), "t", 0, base, 0, True, False, True, False)
    scanned = [ScannedRecord(100 * number, 100, item) for number, item in enumerate(records)]
    return Batch(ref, scanned, reachable=True)


def event(offset: int, key: bytes, version: int) -> Record:
    return Record(b"t", 0, offset, key=key, aggregate_version=version)
