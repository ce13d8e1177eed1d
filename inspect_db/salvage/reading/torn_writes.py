"""Recognise the unfinished writes that a start removes without an alarm.

A salvage reports them, because a truncated file can look the same. A rebuild removes them as that
start would, so that a crash adds no loss to the damage in other files.
"""

from collections.abc import Iterator

from cursus.catalogue import Trait, codes_with
from cursus.replay.changed_records import open_checksums
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import select_damage
from cursus.replay.plan import Plan
from inspect_db.salvage.metadata.snapshots import may_hide_withdrawal
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.problems import quote_finding


def count_torn_bytes(log: Log) -> int:
    """Return the size of an unfinished append at the end of the log, or 0."""
    tail = log.find_damaged_tail()
    if tail is None or log.hwm > tail.start_offset or tail in log.filled_holes:
        return 0
    active = next(it for it in log.own_segments if it.ref.active)
    if active.scan.end not in {"torn", "in_progress"} or active.scan.end_position != tail.position:
        return 0
    if (active.extents["position"] >= tail.position).any():
        return 0  # a wrong length field has only made the rest look like one record
    with open_checksums(log.evidence, active.ref) as checksums:
        # A record gets its checksum after it is written.
        was_whole = checksums is not None and checksums.find(tail.start_offset) is not None
    return 0 if was_whole and active.scan.end == "torn" else tail.length


def list_harmless_problems(evidence: Evidence, plan: Plan) -> Iterator[str]:
    """Yield the problems of a salvage that only describe a torn journal or snapshot file."""
    torn = [it for it in plan.findings if it.code in codes_with(Trait.TORN_WRITE)]
    for item in torn:
        if item.code == "snapshot_record_torn":
            is_harmless = not may_hide_withdrawal(evidence, item)
        else:
            is_harmless = not (select_damage([item]) or plan.journal.frames_after_damage)
        if is_harmless:
            yield quote_finding(item)
