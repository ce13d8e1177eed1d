"""Group the findings of the startup check by the kind of incident that they show.

The broker's startup check returns a ``plan`` with *findings*, each an observation about one file.
One accident can cause many. A log that has lost its end, for example, also disagrees with its
checkpoint, with committed offsets and with the transaction journal. The operator should read one
*incident*, "A file or part of a file is missing", and not also that files come from different
times.

So :func:`classify_findings` first gives each finding the kind that it shows by itself, and then
moves or drops those that another finding explains. It links findings by their *suspects*: the parts
of the storage (a topic, a partition, the manifest or the journal) that may be at fault.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.catalogue import INCIDENTS, Trait, codes_with
from cursus.catalogue.findings import WORSE_THAN_A_CRASH, Finding
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS
from cursus.replay import release
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.losses import has_bad_blocks, select_faults
from cursus.replay.plan import Plan
from cursus.replay.suspects import (
    OLDER_PART,
    StoragePart,
    collect_names,
    collect_suspects,
    find_involved_parts,
    find_suspects,
    have_common_part,
)
from cursus.replay.verdict_text import LOST_MARKER
from inspect_db.check.assessment import Kind

#: The kinds that a finding can show, in the order in which the verdict reports them.
_KINDS: Final[tuple[Kind, ...]] = (
    "damaged_bytes",
    "missing",
    "different_times",
    "orphan",
    "crash",
    "unknown",
)
_TORN: Final = codes_with(Trait.TORN_WRITE)
LIVE_ARCHIVE: Final = "archived_while_written"
UNFINISHED_COMMIT: Final = "txn_recovery_pending"
#: The findings about a file that refers to offsets beyond the end of a log.
AHEAD_OF_LOG_CODES: Final = codes_with(Trait.AHEAD_OF_LOG)
_LIVE_COPY_CODES: Final = _TORN | AHEAD_OF_LOG_CODES | {"index_without_log", "segment_offsets_gap"}
FindingsByKind = dict[Kind, list[Finding]]


def classify_findings(plan: Plan) -> FindingsByKind:
    """Group the findings by the kind of incident that they show.

    Each pass reads what the earlier ones have decided, so their order matters.
    """
    by_kind = classify_by_code(plan)
    blame_older_manifest(by_kind)
    blame_running_broker(by_kind, plan)
    drop_explained_differences(by_kind, plan)
    drop_explained_crash_signs(by_kind, plan)
    drop_consequences(by_kind, plan)
    return {kind: items for kind, items in by_kind.items() if items}


def classify_by_code(plan: Plan) -> FindingsByKind:
    """Give each finding the kind that it shows by itself. The result has every kind."""
    fault_ids = set(map(id, select_faults(plan.findings)))
    by_kind: FindingsByKind = {kind: [] for kind in _KINDS}
    for item in plan.findings:
        kind = _classify(item, plan)
        # Signs of damage and of a crash count even if they are only notes. But a running broker's
        # files always look like those after a crash.
        if (
            id(item) in fault_ids
            or kind == "damaged_bytes"
            or (kind == "crash" and not plan.in_use)
        ):
            by_kind[kind].append(item)
    return by_kind


def blame_older_manifest(by_kind: FindingsByKind) -> None:
    """Reclassify orphans and missing topics if an outdated manifest explains them."""
    if is_manifest_outdated(by_kind):
        _reclassify_missing(by_kind, lambda item: item.code == "declared_topic_storage_missing")
        by_kind["different_times"] += by_kind["orphan"]
        by_kind["orphan"] = []


def blame_running_broker(by_kind: FindingsByKind, plan: Plan) -> None:
    """Move findings to ``different_times`` if a copy of a running broker explains them.

    Such a copy has some files from before a write, and others from after it.
    """
    if find_live_archive(plan):
        _reclassify_missing(by_kind, lambda item: item.code in _LIVE_COPY_CODES)
    elif by_kind["crash"]:
        # A crash leaves no checkpoint ahead of an intact log, but a file-by-file copy does.
        faulty_parts = collect_suspects(
            (item for item in _select_losses(by_kind) if item.code not in AHEAD_OF_LOG_CODES), plan
        )
        _reclassify_missing(
            by_kind,
            lambda item: (
                item.code in AHEAD_OF_LOG_CODES and not find_suspects(item, plan) & faulty_parts
            ),
        )


def drop_explained_differences(by_kind: FindingsByKind, plan: Plan) -> None:
    """Drop the ``different_times`` findings that a damaged or shortened part explains."""
    faulty_parts = collect_suspects(_select_losses(by_kind), plan)
    whole_logs = {key for key, it in plan.partitions.items() if it.log.has_full_history}

    def is_explained(item: Finding) -> bool:
        # A commit has several suspects, and damage in one does not explain what another lacks.
        suspects = find_suspects(item, plan)
        damaged = {part for part in suspects if have_common_part([part], faulty_parts)}
        return item.code != LIVE_ARCHIVE and bool(damaged) and not (suspects - damaged) & whole_logs

    by_kind["different_times"] = [it for it in by_kind["different_times"] if not is_explained(it)]


def drop_explained_crash_signs(by_kind: FindingsByKind, plan: Plan) -> None:
    """Drop the signs of a crash that another incident explains.

    An older part has older checkpoints, and lost journal frames may have finished a commit.
    """
    if by_kind["different_times"]:
        by_kind["crash"] = [
            item for item in by_kind["crash"] if item.code in {*_TORN, UNFINISHED_COMMIT}
        ]
    faulty_parts = collect_suspects([*by_kind["different_times"], *_select_losses(by_kind)], plan)
    if StoragePart(layout.JOURNAL) in faulty_parts:
        by_kind["crash"] = [item for item in by_kind["crash"] if item.code != UNFINISHED_COMMIT]


def drop_consequences(by_kind: FindingsByKind, plan: Plan) -> None:
    """Drop the unclassified findings that probably follow from a classified incident."""
    is_classified = bool(_select_losses(by_kind) or by_kind["different_times"])
    cause = plan.first_cause  # the reason for the verdict is always kept

    def is_explained(item: Finding) -> bool:
        # After a crash, the journal still has the commit whose marker was not written.
        may_follow_crash = item.effect not in WORSE_THAN_A_CRASH and item.code != LOST_MARKER
        return is_classified or (bool(by_kind["crash"]) and may_follow_crash)

    by_kind["unknown"] = [
        item for item in by_kind["unknown"] if item is cause or not is_explained(item)
    ]


def _select_losses(by_kind: FindingsByKind) -> list[Finding]:
    """The findings that show damaged or missing bytes."""
    return [*by_kind["damaged_bytes"], *by_kind["missing"]]


def _reclassify_missing(by_kind: FindingsByKind, is_older: Callable[[Finding], bool]) -> None:
    """Move the findings for which ``is_older`` is true from ``missing`` to ``different_times``."""
    by_kind["different_times"] += filter(is_older, by_kind["missing"])
    by_kind["missing"] = [item for item in by_kind["missing"] if not is_older(item)]


def is_manifest_outdated(by_kind: Mapping[Kind, Sequence[Finding]]) -> bool:
    """Does a topic directory show a change that the manifest does not have?"""
    parts = (OLDER_PART.get(item.code) for item in by_kind.get("different_times", ()))
    return layout.MANIFEST in parts


def find_live_archive(plan: Plan) -> Finding | None:
    """Return the finding that proves that an archive was made while a broker was writing."""
    return next((item for item in plan.findings if item.code == LIVE_ARCHIVE), None)


def find_zeroed_snapshots(plan: Plan) -> list[Finding]:
    """Return the findings about zeros in snapshot files."""
    return [item for item in plan.findings if item.code == "snapshot_zeroed"]


def locate_changed_records(plan: Plan) -> set[tuple[str, int | None]]:
    """Return their paths and positions. Another finding at such a place follows from the change."""
    return {(item.path, item.position) for item in plan.findings if item.code == RECORD_CHANGED}


def was_running(plan: Plan) -> bool:
    """Do the files show that a broker was running when it crashed or when they were copied?"""
    return any(
        item.code == LIVE_ARCHIVE or _classify(item, plan) == "crash" for item in plan.findings
    )


def _classify(item: Finding, plan: Plan) -> Kind:
    """Return the kind of incident that a finding shows by itself."""
    if release.is_only_about_format(item):
        return "unknown"
    if has_bad_blocks(item):
        return "damaged_bytes"
    if item.code == "producer_checkpoint_ahead_of_log" and item.detail.get("explained"):
        return "crash"  # the broker writes the records when it finishes the commit
    if item.code == "committed_offset_behind_journal":
        return "different_times" if _has_all_offset_logs(plan) else "missing"
    if item.code == "index_entry_beyond_log":
        # A power cut can keep the entry of a record that it has torn, so the record decides.
        log = _find_log(item, plan)
        # ``torn_tail`` is set if the startup truncates the log.
        return "unknown" if log and log.torn_tail else "missing"
    if item.code == "snapshot_record_torn" and any(
        it.path == item.path for it in find_zeroed_snapshots(plan)
    ):
        return "damaged_bytes"  # the last zeros are too few to read as a snapshot
    if item.code in _TORN:
        return "missing" if _was_longer(item, plan) else "crash"
    if item.code == "declared_topic_partition_out_of_range":
        # A broker creates the empty logs of new partitions before it declares them.
        log = _find_log(item, plan)
        return "different_times" if log and log.next_offset else "crash"
    if item.code in {"record_identity_mismatch", "record_offset_not_contiguous"}:
        # A mismatch at byte 0 suggests a whole file of another partition, and compaction also skips
        # offsets. Any other mismatch is damage.
        (part,) = find_suspects(item, plan)
        topic = plan.manifest.by_name.get(part.name)
        may_be_compacted = topic is None or "compact" in topic.policy.cleanup_policy
        may_be_compaction_gap = may_be_compacted and item.code == "record_offset_not_contiguous"
        return "damaged_bytes" if item.position and not may_be_compaction_gap else "unknown"
    return INCIDENTS.get(item.code, "unknown")


def _was_longer(item: Finding, plan: Plan) -> bool:
    """Was a torn file truncated later, and not torn by a crash?

    A high watermark or a transaction marker is written only after the data is durable. If one
    refers to data past the tear, that data once existed.
    """
    if item.path == layout.JOURNAL:
        return any(OLDER_PART.get(other.code) == layout.JOURNAL for other in plan.findings)
    for partition in plan.partitions.values():
        for scan in partition.log.segments:
            if scan.segment.path == item.path:
                return not scan.segment.active or (partition.hwm.written or 0) > scan.expected_next
    return False


def _find_log(item: Finding, plan: Plan) -> CheckedLog | None:
    """The log of the partition in which a finding was seen."""
    parts = find_involved_parts([item], plan)
    keys = ((part.name, part.partition) for part in parts if part.partition is not None)
    return next((plan.partitions[key].log for key in keys if key in plan.partitions), None)


def _has_all_offset_logs(plan: Plan) -> bool:
    """Does each partition of ``__consumer_offsets`` have a log?"""
    declared = plan.manifest.by_name.get(layout.INTERNAL_TOPIC)
    present = {
        number
        for (topic, number), partition in plan.partitions.items()
        if topic == layout.INTERNAL_TOPIC and partition.log.segments
    }
    count = declared.partitions if declared else max(INTERNAL_PARTITIONS, len(present))
    return all(number in present for number in range(count))


def select_data_faults(plan: Plan) -> list[Finding]:
    """The faults, without those that only show the format of another release."""
    return [item for item in select_faults(plan.findings) if not release.is_only_about_format(item)]


def find_stale_topics(by_kind: FindingsByKind, plan: Plan) -> set[str]:
    """Return the topics that are older than other files. People restore a topic as a whole."""
    # Skip the findings in which the manifest, the journal or ``__consumer_offsets`` is the older
    # file, and not a topic.
    findings = (
        item
        for item in by_kind.get("different_times", ())
        if item.code not in OLDER_PART and item.code != "undeclared_persisted_topic"
    )
    return collect_names(collect_suspects(findings, plan))


def drop_findings_about(plan: Plan, folders: Collection[str]) -> Plan:
    """Remove the findings about stray copies of topics, which would hide those of live logs.

    The records of such a copy have findings, although nothing has happened to it.
    """
    if not folders:
        return plan
    findings = (
        item
        for item in plan.findings
        if item.effect == "unknown"
        or collect_names(find_involved_parts([item], plan)).isdisjoint(folders)
    )
    return replace(plan, findings=tuple(findings))
