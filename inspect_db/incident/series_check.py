"""Compute verdicts for ``cursus backup --series``, which runs this module as a child process.

``cursus.backup.series.checks`` is the other side. The settings arrive through a pipe, so that they
can come from the broker's variables without appearing in an argument or a file. After a repair, a
series and a live copy also ask for the surplus of an earlier copy (``cursus.backup.surplus``).
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.evidence.backup_validation import validate_backup
from cursus.evidence.checksums import may_fail_checksum
from cursus.evidence.fs.location import Location
from cursus.evidence.inventory import InventoryError
from cursus.formats import timestamps
from cursus.host.process_limit import explain_thread_limit
from cursus.host.processes import connect_to_parent
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import find_signs_of_loss, select_faults
from cursus.replay.offset_gaps import OffsetGap, separate_gaps
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from cursus.settings.table import Config
from inspect_db.check.judgement import Judgement, open_and_check
from inspect_db.check.renames import view_without
from inspect_db.check.scrub_result import Scrub
from inspect_db.failure import Failure
from inspect_db.incident import verdict
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.backups.copies import open_backup
from inspect_db.salvage.leftover_search import list_leftovers, list_removals


def main() -> None:
    """Answer one request of the parent."""
    parent = connect_to_parent()
    parent.send(compute_verdict(**parent.receive()))


def answer_surplus() -> None:
    """Answer one request of ``cursus.backup.surplus``."""
    parent = connect_to_parent()
    parent.send(compute_surplus(**parent.receive()))


def compute_surplus(old: str, new: str) -> dict[str, Any]:
    """Find out what the backup ``old`` has that ``new`` lacks. No setting can change that."""
    try:
        with (
            explain_thread_limit(Failure),
            open_and_check(new) as (evidence, plan),
            open_backup(old) as backup,
        ):
            view = view_without(evidence, [layout.CHECKSUM_LIST], renames=())
            return _compare(DirectorySalvage(view, plan, [backup]).check_journal())
    except (Failure, OSError) as error:
        return {"error": str(error)}


def _compare(salvage: DirectorySalvage) -> dict[str, Any]:
    (comparison,), scrub = salvage.backup_comparisons, salvage.scrub
    if comparison.has_only_other_logs:
        return {"kind": "other_store"}
    leftovers, removals = list_leftovers(salvage, after_filling=False), list_removals(salvage)
    # A differing record does not count, because this copy may have the version that was repaired.
    has_filled_gaps = any(it.taken.total() for it in salvage.backup_use.values())
    if has_filled_gaps or scrub.put_back or scrub.restored:
        return {"kind": "restorable"}
    deliberate = [it for it in removals if it.was_removed_on_purpose]
    has_more = any(it not in deliberate for it in leftovers) or scrub.doubts_directory
    return {
        "kind": "unrestorable" if has_more else "none",
        "compared": scrub.comparisons[0].compared,
        "removed_topics": sorted({it.topic for it in deliberate}),
        "same_topics": list(filter(comparison.shares_records, comparison.backup_partitions)),
    }


def compute_verdict(
    settings: Mapping[str, Any],
    fill_from: Sequence[str],
    new_backup: str | None = None,
    *,
    broker_is_running: bool = False,
) -> dict[str, Any]:
    """Return the JSON of ``inspect-db verdict`` for the ``log_dir`` of the settings, or ``error``.

    Some keys are added, which only a series needs. Pass intact backups before damaged ones, because
    a record that differs from both is reported for the first.

    A ``new_backup`` is read in place of the log directory. It is also validated, and its gaps in
    offsets do not count in the verdict, but are listed as ``offset_gaps``.
    """
    config = StartupConfig.from_config(Config(**settings))
    now = timestamps.from_unix_ns(time.time_ns())
    log_dir = settings["log_dir"]
    # With this name, the texts and commands are about the log directory.
    source = log_dir if new_backup is None else Location(new_backup, name=log_dir)
    try:
        with (
            explain_thread_limit(Failure),
            open_and_check(source, config, now, for_writer=False) as (evidence, plan),
        ):
            if new_backup is None:
                return _to_json(_assess(evidence, plan, config, settings, fill_from))
            plan, gaps = separate_gaps(plan)
            problem = _find_problem(evidence, plan, has_gaps=bool(gaps))
            # With its checksum list, the backup would look like a restored log directory.
            view = view_without(evidence, [layout.CHECKSUM_LIST], renames=())
            # The assessment then looks for deleted files that only the broker still has open.
            plan = replace(plan, in_use=broker_is_running)
            result = _drop_impact_of_gaps(_assess(view, plan, config, settings, fill_from), gaps)
    except (Failure, OSError) as error:
        return {"error": str(error)}
    if broker_is_running:
        result = _drop_crash(result)
    return _to_json(result) | {"offset_gaps": msgspec.to_builtins(gaps), "validation": problem}


def _assess(
    evidence: Evidence,
    plan: Plan,
    config: StartupConfig,
    settings: Mapping[str, Any],
    fill_from: Sequence[str],
) -> Judgement:
    result = verdict.assess_safely(
        evidence, plan, config, settings, fill_from, is_only_a_check=True
    )
    return replace(result, scrub=_drop_faults_of_backups(result.scrub))


def _to_json(result: Judgement) -> dict[str, Any]:
    return verdict.verdict_json(result) | {
        "behind_backup": result.behind_copy,
        "removed_topics": result.scrub.removed_topics,
        "verified_backups": result.scrub.verified_backups,
    }


def _find_problem(evidence: Evidence, plan: Plan, *, has_gaps: bool) -> dict[str, Any] | None:
    """Validate a backup as ``cursus-storage backup validate`` does, without another scan."""
    try:
        problem = validate_backup(evidence, plan, ignore_gaps=has_gaps).problem
    except (InventoryError, FormatError) as error:
        return {"message": str(error), "is_from_crash": False, "codes": []}
    if problem is None:
        return None
    _, message = problem
    has_only_repairs = plan.verdict == "starts_with_repairs"
    return {
        "message": message,
        "is_from_crash": has_only_repairs and not find_signs_of_loss(plan.findings),
        "codes": sorted({item.code for item in select_faults(plan.findings)}),
    }


def _drop_faults_of_backups(scrub: Scrub) -> Scrub:
    """A file that has changed in a backup casts no doubt on the log directory."""

    def has_changed(backup: str, path: str) -> bool:
        change = scrub.backup_changes.get(backup)
        return change is not None and may_fail_checksum([change], path)

    differences = [
        it
        for it in scrub.differences
        if it.replaced or not (it.backup_is_wrong or has_changed(it.backup_path, it.path))
    ]
    lost = [
        it for it in scrub.lost_keys if it.restored or not has_changed(it.backup_path, it.topic)
    ]
    return replace(scrub, differences=differences, lost_keys=lost)


def _drop_crash(result: Judgement) -> Judgement:
    """The cut of a running broker looks like the state after a crash, but there was none."""
    if (assessment := result.assessment) is None:
        return result
    incidents = tuple(item for item in assessment.incidents if item.kind != "crash")
    return replace(result, assessment=msgspec.structs.replace(assessment, incidents=incidents))


def _drop_impact_of_gaps(result: Judgement, gaps: Sequence[OffsetGap]) -> Judgement:
    """After a mere crash, the assessment counts all losses of a partition, also its old gaps."""
    assessment = result.assessment
    if assessment is None or any(item.kind != "crash" for item in assessment.incidents):
        return result
    partitions = {(gap.topic, gap.partition) for gap in gaps}
    # Recoverable records can be new losses. But before the repair of a torn tail, no backup is good
    # anyway, so they can wait for the next run.
    counted = () if result.startup_verdict == "starts_with_repairs" else ("recoverable",)
    rows = (
        row
        for row in assessment.impact
        if row.measure in counted or (row.topic, row.partition) not in partitions
    )
    return replace(result, assessment=msgspec.structs.replace(assessment, impact=tuple(rows)))
