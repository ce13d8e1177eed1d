"""Check whether a backup can be restored, for ``cursus-storage backup validate``.

A backup is *ready* if all of this is true:

* It matches its checksum list. It needs one if it has ``.crc`` files, which upstream's lack.
* The inventory has no problems, every declared topic has a directory with all of its partitions,
  no other directory has logs, and every frame of the transaction journal is readable.
* A broker would start on it, and nothing suggests that data is missing.

``evidence`` gives read-only access to the log directory. The *inventory* lists its topics,
partitions and segments. A *plan* is the result of the startup check: its findings (reported
problems), its verdict, and the repairs that a broker would make.

Source: docs/spec/manifest.md, section 8.8; docs/spec/README.md, decision 18.
"""

from dataclasses import dataclass, replace
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.evidence.inventory import Inventory, ScanSegment, Topic, take_inventory
from cursus.evidence.inventory_json import inventory_document
from cursus.formats.json.canonical import Writable
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay import startup
from cursus.replay.checks.journal_scan import scan_journal
from cursus.replay.interfaces import Evidence, SegmentRef, SegmentScan, Visit
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.plan import Plan
from cursus.replay.verdict_text import format_location, headline

#: What the inventory reports for a gap, the second until a record follows the gap. If there is
#: another cause, the plan reports it too.
_GAP_PROBLEMS: Final = frozenset({"segment_offsets_gap", "hwm_checkpoint_ahead_of_log"})


@dataclass(frozen=True, slots=True)
class JournalReport:
    """The content of the journal. ``problem`` is a code and a message, or ``None``."""

    present: bool
    record_count: int = 0
    latest_transactions: int = 0
    problem: tuple[str, str] | None = None


@dataclass(frozen=True, slots=True)
class BackupReport:
    """The result of checking a backup.

    ``problem`` is the first reason why the backup is not ready, as a code and a message.
    """

    inventory: Inventory
    journal: JournalReport
    problem: tuple[str, str] | None
    has_checksums: bool = False

    @property
    def ready(self) -> bool:
        """Can the backup be restored?"""
        return self.problem is None


def validate_backup(
    evidence: Evidence, plan: Plan | None = None, *, ignore_gaps: bool = False
) -> BackupReport:
    """Check a backup. Raises ``InventoryError`` if the inventory cannot be taken.

    If the caller passes the startup ``plan`` of the backup, undamaged segments are not read again.
    ``ignore_gaps`` is for a plan from ``offset_gaps.separate_gaps``.
    """
    inventory = take_inventory(evidence, _reuse_scans(plan, evidence) if plan else None)
    if ignore_gaps:
        others = (item for item in inventory.problems if item.code not in _GAP_PROBLEMS)
        inventory = replace(inventory, problems=tuple(others))
    journal = _check_journal(evidence)
    mismatches = (
        item for item in evidence.walk_findings if item.code == "backup_checksum_mismatch"
    )
    problem = (
        _as_problem(next(mismatches, None)) or _find_inventory_problem(inventory) or journal.problem
    )
    return BackupReport(
        inventory,
        journal,
        problem or _find_startup_problem(plan or startup.plan(evidence)),
        has_checksums=evidence.get(layout.CHECKSUM_LIST) is not None,
    )


def validate_whole_backup(evidence: Evidence) -> BackupReport:
    """Check a backup, and also require the proof that it has lost no file since it was made."""
    report = validate_backup(evidence)
    is_ours = any(entry.kind is layout.FileKind.SEGMENT_CHECKSUMS for entry in evidence.entries)
    if report.problem or report.has_checksums or not is_ours:
        return report
    text = (
        f"{layout.CHECKSUM_LIST} is missing, so other files may be missing too. A volume snapshot "
        "or a plain copy has no such list, so check that with `inspect-db verdict`"
    )
    return replace(report, problem=("checksum_list_missing", text))


def _reuse_scans(plan: Plan, evidence: Evidence) -> ScanSegment:
    """Return a scan function that reuses the plan's results for undamaged segments."""
    scans_by_path = {
        scanned.segment.path: scanned
        for partition in plan.partitions.values()
        for scanned in partition.log.segments
    }

    def scan(ref: SegmentRef, visit: Visit | None) -> SegmentScan:
        earlier = scans_by_path.get(ref.path)
        # A caller that passes ``visit`` wants the records, which a plan does not keep.
        if visit is None and earlier is not None and _can_reuse(earlier, ref):
            return replace(earlier, segment=ref)
        return evidence.scan(ref, visit)

    return scan


def _can_reuse(scan: SegmentScan, ref: SegmentRef) -> bool:
    """Would a new scan of ``ref`` have the same result as ``scan``?"""
    has_older_records = bool(scan.layouts)
    if scan.end != "clean" or scan.findings or has_older_records:
        return False
    # The other fields of a ``SegmentRef`` matter only for damage, and for other formats.
    return scan.segment.size == ref.size and scan.segment.gaps_allowed == ref.gaps_allowed


def backup_document(report: BackupReport) -> dict[str, Writable]:
    """Create the JSON document of ``backup validate``."""
    return {
        "ready": report.ready,
        "inventory": inventory_document(report.inventory),
        "transaction_journal": {
            "present": report.journal.present,
            "record_count": report.journal.record_count,
            "latest_transactions": report.journal.latest_transactions,
        },
    }


def _as_problem(item: Finding | None) -> tuple[str, str] | None:
    return (
        None
        if item is None
        else (item.code, f"{format_location(item, length=False)}: {item.message}")
    )


def _find_startup_problem(plan: Plan) -> tuple[str, str] | None:
    """Return a problem if a broker would not start, or if data may be missing."""
    if plan.verdict not in {"starts_clean", "starts_with_repairs"}:
        code, text = _as_problem(plan.first_cause) or (plan.verdict, "see `inspect-db verdict`")
        _, explanation = headline(plan.verdict, plan.findings)
        return code, f"{explanation.rstrip('.')}: {text}"
    return _as_problem(next(iter(find_signs_of_loss(plan.findings)), None))


def _find_inventory_problem(inventory: Inventory) -> tuple[str, str] | None:
    """Return the first problem of the inventory, or difference between manifest and directories."""
    if not inventory.manifest_present:
        return "manifest_absent", f"{layout.MANIFEST} is absent"
    if inventory.problems:
        first = inventory.problems[0]
        more = len(inventory.problems) - 1
        tail = f" (and {more} more {'problem' if more == 1 else 'problems'})" if more else ""
        return "storage_has_problems", f"{first.path}: {first.message}{tail}"
    declared, stored = inventory.definitions, {topic.name: topic for topic in inventory.topics}
    if len(declared) != len(stored):
        return (
            "topic_count_mismatch",
            f"the manifest declares {len(declared)} topics, {len(stored)} have storage",
        )
    for definition in declared:
        problem = _find_topic_problem(definition, stored.get(definition.name))
        if problem is not None:
            return problem
    return None


def _find_topic_problem(definition: TopicDefinition, topic: Topic | None) -> tuple[str, str] | None:
    name = definition.name
    if topic is None:
        return "declared_topic_storage_missing", f"topic {name} is declared and has no storage"
    partitions = topic.partitions
    if len(partitions) != definition.partitions:
        return (
            "partition_count_mismatch",
            f"topic {name} declares {definition.partitions} partitions, "
            f"{len(partitions)} have storage",
        )
    for number, partition in enumerate(partitions):
        if partition.id != number:
            return "partition_ids_not_contiguous", f"topic {name} has no partition {number}"
        if not partition.segments:
            return (
                "declared_topic_partition_missing",
                f"partition {number} of topic {name} has no active segment",
            )
    return None


def _check_journal(evidence: Evidence) -> JournalReport:
    entry = evidence.get(layout.JOURNAL)
    if entry is None:
        return JournalReport(present=False)
    if entry.type != "file":
        text = f"{layout.JOURNAL} is a {entry.type}, not a regular file"
        return JournalReport(present=True, problem=("journal_not_regular", text))
    try:
        with evidence.open(layout.JOURNAL) as source:
            scan = scan_journal(source, entry.size)
    except OSError as error:
        text = f"{layout.JOURNAL}: {error.strerror or error}"
        return JournalReport(present=True, problem=("journal_unreadable", text))
    problem = None
    if scan.problem is not None:
        text = f"{layout.JOURNAL}: byte {scan.problem.position}: {scan.problem.message}"
        problem = (scan.problem.code, text)
    return JournalReport(
        present=True,
        record_count=len(scan.frames),
        latest_transactions=len(scan.latest),
        problem=problem,
    )
