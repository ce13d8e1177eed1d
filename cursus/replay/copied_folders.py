"""Report a copied topic directory once, and not once for each of its records.

Each record stores the name of its topic. So after ``cp -r orders orders.bak``, every record in the
new directory has a ``record_identity_mismatch`` finding. ``startup`` calls :func:`merge_findings`
to combine them.

A *finding* is a reported problem or fact. Its ``detail`` has the topic and partition that the
record names, as ``found_topic`` and ``found_partition``. A summary finding has a count instead:
``repeated`` or ``records``.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, cast

from cursus.catalogue.findings import Finding
from cursus.console.terminal import format_quantity
from cursus.replay.interfaces import SegmentScan

MISMATCH: Final = "record_identity_mismatch"


def merge_findings(findings: Sequence[Finding], scans: Iterable[SegmentScan]) -> list[Finding]:
    """Replace the findings about the copied segments in ``scans`` with one for each directory.

    A segment is copied if all its records belong to one other topic. Any other mismatch can be
    damage, and so keeps its finding and its position.
    """
    copied = {scan.segment.path: (scan, origin) for scan in scans if (origin := find_origin(scan))}
    if not copied:
        return list(findings)
    unreported: dict[tuple[str, str], list[SegmentScan]] = {}
    for scan, origin in copied.values():
        unreported.setdefault((scan.segment.topic, origin), []).append(scan)
    merged: list[Finding] = []
    for item in findings:
        if item.code != MISMATCH or item.path not in copied:
            merged.append(item)
            continue
        scan, origin = copied[item.path]
        key = (scan.segment.topic, origin)
        if key not in unreported:
            continue  # the directory already has its finding
        # A finding about a deleted segment is only a note, and cannot stand for live ones.
        if not scan.segment.deleted or all(other.segment.deleted for other in unreported[key]):
            merged.append(_describe_directory(item, origin, unreported.pop(key)))
    return merged


def count_records(detail: Mapping[str, object]) -> int:
    """Return the number of records that a finding with this ``detail`` covers."""
    return cast("int", detail.get("records", detail.get("repeated", 1)))


def find_origin(scan: SegmentScan) -> str | None:
    """The topic from which a whole segment was copied, or ``None``."""
    details = [item.detail for item in scan.findings if item.code == MISMATCH]
    origins = {
        (detail["found_topic"], detail["found_partition"])
        for detail in details
        if "found_topic" in detail
    }
    if len(origins) != 1 or sum(map(count_records, details)) != scan.record_count:
        return None
    ((topic, partition),) = origins
    return str(topic) if partition == scan.segment.partition else None


def _describe_directory(first: Finding, origin: str, scans: Sequence[SegmentScan]) -> Finding:
    """Turn the ``first`` finding about a copied directory into one about all of ``scans``."""
    directory = scans[0].segment.topic
    text = (
        f"the directory has {format_quantity(len(scans), 'segment')} "
        f'with records of topic "{origin}"'
    )
    records = sum(scan.record_count for scan in scans)
    detail = {"topic": directory, "found_topic": origin, "records": records}
    return replace(first, path=directory, position=None, length=None, message=text, detail=detail)
