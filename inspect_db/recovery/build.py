"""What a rebuild or a translation hands to ``run``, which makes the report from it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.salvage_report import Report
from cursus.replay.plan import Plan
from inspect_db.check import classification
from inspect_db.check.assessment import Step
from inspect_db.check.steps import PlannedStep
from inspect_db.recovery.request import RecoveryRequest
from inspect_db.recovery.result import Missing
from inspect_db.recovery.settings import SettingsReview, review_settings
from inspect_db.salvage import DirectorySalvage


@dataclass(frozen=True, slots=True, kw_only=True)
class Build:
    """A finished new directory and its salvage, which are still in the staging directory."""

    salvage_report: Report
    #: The result of the startup check of the new directory.
    startup_plan: Plan
    settings: SettingsReview
    missing: Sequence[Missing]
    #: The sentences for the owners of the applications.
    advice: Sequence[str]
    #: Returns the steps that install the new directory in place of the given one.
    list_steps: Callable[[str], list[PlannedStep]]
    #: After a rebuild, the steps that save the records of copies which it has not taken.
    stays_out: tuple[Step, ...] = ()

    # Only a translation has the other fields. :class:`RecoveryReport` describes them.
    why_offsets_change: str | None = None
    notes: Sequence[str] = ()
    positions_file: str | None = None
    logins: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    committed_groups: tuple[str, ...] = ()
    uncommitted_groups: tuple[str, ...] = ()


def review_definitions(
    request: RecoveryRequest,
    directory: DirectorySalvage,
    salvage_report: Report,
    definitions: Sequence[TopicDefinition],
) -> SettingsReview:
    """Find those ``definitions`` of the new directory that may be wrong."""
    findings = classification.classify_findings(directory.plan)
    return review_settings(
        definitions,
        request.expected,
        salvage_report,
        is_manifest_outdated=classification.is_manifest_outdated(findings),
    )
