"""Compute verdicts for ``cursus backup --series``, which runs this module as a child process.

``cursus.backup.series.checks`` is the other side. The settings arrive through a pipe, so that they
can come from the broker's variables without appearing in an argument or a file.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from cursus.evidence.checksums import may_fail_checksum
from cursus.formats import timestamps
from cursus.host.processes import connect_to_parent
from cursus.replay.offset_gaps import OffsetGap, separate_gaps
from cursus.replay.startup_config import StartupConfig
from cursus.settings.table import Config
from inspect_db.check.judgement import Judgement, open_and_check
from inspect_db.check.scrub_result import Scrub
from inspect_db.failure import Failure
from inspect_db.incident import verdict


def main() -> None:
    """Answer one request of the parent."""
    parent = connect_to_parent()
    parent.send(compute_verdict(**parent.receive()))


def compute_verdict(
    settings: Mapping[str, Any], fill_from: Sequence[str], *, apart_from_gaps: bool
) -> dict[str, Any]:
    """Return the JSON of ``inspect-db verdict`` for the ``log_dir`` of the settings, or ``error``.

    Some keys are added, which only a series needs. With ``apart_from_gaps``, gaps in
    offsets do not count in the verdict, but are listed as ``offset_gaps``. Pass intact backups
    before damaged ones, because a record that differs from both is reported for the first.
    """
    config = StartupConfig.from_config(Config(**settings))
    now = timestamps.from_unix_ns(time.time_ns())
    try:
        with open_and_check(settings["log_dir"], config, now) as (evidence, whole_plan):
            plan, gaps = separate_gaps(whole_plan) if apart_from_gaps else (whole_plan, [])
            result = verdict.assess_plan(
                evidence, plan, config, settings=settings, fill_from=fill_from
            )
    except (Failure, OSError) as error:
        return {"error": str(error)}
    result = replace(result, scrub=_drop_faults_of_backups(result.scrub))
    return verdict.verdict_json(_drop_impact_of_gaps(result, gaps)) | {
        "behind_backup": result.behind_copy,
        "removed_topics": result.scrub.removed_topics,
        "verified_backups": result.scrub.verified_backups,
        "offset_gaps": msgspec.to_builtins(gaps),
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


def _drop_impact_of_gaps(result: Judgement, gaps: Sequence[OffsetGap]) -> Judgement:
    """After a mere crash, the assessment counts all losses of a partition, also its old gaps."""
    assessment = result.assessment
    if assessment is None or any(item.kind != "crash" for item in assessment.incidents):
        return result
    partitions = {(gap.topic, gap.partition) for gap in gaps}
    # Recoverable records can be new losses. But before the repair of a torn tail, no backup is good
    # anyway, so they can wait for the next run.
    counted = () if result.verdict == "starts_with_repairs" else ("recoverable",)
    rows = (
        row
        for row in assessment.impact
        if row.measure in counted or (row.topic, row.partition) not in partitions
    )
    return replace(result, assessment=msgspec.structs.replace(assessment, impact=tuple(rows)))
