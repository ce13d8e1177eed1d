"""The startup check of evidence that is only a part of a log directory.

The startup check would report everything else as lost, and advise a restore. But those files may
be intact on the broker. So only the findings about the given part remain, and there is no verdict.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.console.terminal import counted
from cursus.findings import STEP_NAMES, Finding, Step, finding
from cursus.replay.plan import Plan
from cursus.replay.verdicts import StepOutcome

ONE_TOPIC: Final = "only_one_topic"
REPORTS: Final = "only_reports"
INCREMENTAL: Final = "incremental_archive"
#: These findings are about a topic folder, but only say that the manifest lacks something.
_NEED_MANIFEST: Final = {"topic_storage_without_definition", "group_topic_missing"}


def not_reached(findings: Sequence[Finding]) -> tuple[StepOutcome, ...]:
    """The five steps with their findings. None of them has an outcome."""
    steps: tuple[Step, ...] = (1, 2, 3, 4, 5)
    return tuple(
        StepOutcome(
            step, STEP_NAMES[step], "not_reached", tuple(it for it in findings if it.step == step)
        )
        for step in steps
    )


def of_one_topic(found: Plan, topic: str) -> Plan:
    """Keep what the folder of ``topic`` proves without the manifest and the journal."""
    text = f"only the folder of topic {topic} was read, without the manifest and the journal"
    kept = [
        item
        for item in found.findings
        if item.code == "storage_in_use"
        or (
            item.path.partition("/")[0] == topic
            and item.step != 4
            and item.code not in _NEED_MANIFEST
        )
    ]
    return _undetermined(found, [finding(ONE_TOPIC, topic, message=text, topic=topic), *kept])


def is_incremental(found: Plan) -> bool:
    """Are files missing because an archive leaves them out? Then their absence is no loss."""
    return any(item.code == INCREMENTAL for item in found.findings[:2])


def of_incremental(found: Plan, omitted: Sequence[str]) -> Plan:
    """Keep what single segments prove, because any other finding can come from an omitted file.

    The usual advice ends with an empty log directory, so each finding gets that of the archive.
    """
    example = next(filter(layout.is_log_name, omitted), omitted[0])
    text = (
        f"this incremental archive lists {counted(len(omitted), 'file')} that it does not contain, "
        f"such as {example}"
    )
    folders = sorted({path.partition("/")[0] for path in omitted})
    first = finding(INCREMENTAL, "", message=text, omitted=len(omitted), within=folders)
    logs = [partition.log for partition in found.partitions.values()]
    in_frames = {
        (item.path, item.code) for log in logs for scan in log.segments for item in scan.findings
    }
    kept = [
        replace(item, action=first.action)
        for item in found.findings
        if (item.path, item.code) in in_frames
    ]
    one_topic = [item for item in found.findings if item.code == ONE_TOPIC]
    return _undetermined(found, [*one_topic, first, *kept])


def _undetermined(found: Plan, kept: Sequence[Finding]) -> Plan:
    steps = not_reached(kept)
    findings = [item for step in steps for item in step.findings]
    findings += (item for item in kept if item.step is None)
    return replace(
        found,
        verdict="undetermined",
        steps=steps,
        findings=tuple(findings),
        openings=(),
        commits=(),
        after=None,
    )
