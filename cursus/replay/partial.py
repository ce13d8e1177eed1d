"""The startup check of evidence that is only a part of a log directory.

The startup check would report everything else as lost, and advise a restore. But those files may
be intact on the broker. So only the findings about the given part remain, and there is no verdict.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from cursus.findings import STEP_NAMES, Finding, finding
from cursus.replay.plan import Plan
from cursus.replay.verdicts import StepOutcome

ONE_TOPIC: Final = "only_one_topic"
REPORTS: Final = "only_reports"


def undetermined(found: Plan, cause: Finding, findings: Iterable[Finding]) -> Plan:
    """Replace the findings of a plan. No step is reached, and nothing is planned."""
    kept = (cause, *findings)
    steps = tuple(
        StepOutcome(step, name, "not_reached", tuple(item for item in kept if item.step == step))
        for step, name in STEP_NAMES.items()
    )
    return replace(
        found,
        verdict="undetermined",
        steps=steps,
        findings=(
            *(item for step in steps for item in step.findings),
            *(item for item in kept if item.step is None),
        ),
        openings=(),
        commits=(),
        after=None,
    )


def of_one_topic(found: Plan, topic: str) -> Plan:
    """Keep what the folder of ``topic`` proves without the manifest and the journal."""
    text = f"only the folder of topic {topic} was read, without the manifest and the journal"
    kept = (
        item
        for item in found.findings
        if item.code == "storage_in_use"
        or (item.path.partition("/")[0] == topic and item.step != 4)
    )
    return undetermined(found, finding(ONE_TOPIC, topic, message=text, topic=topic), kept)
