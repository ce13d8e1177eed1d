"""Derive the outcome of each startup step, and the verdict, from the findings.

The startup check has five steps, and reports each problem as a *finding*. The ``effect`` of a
finding says what a broker does about it. The *verdict* is the overall result, such as
``starts_clean`` or ``refuses``.

Source: docs/spec/README.md, decision 23.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from cursus.catalogue.findings import EFFECT_ORDER, STEP_NAMES, Effect, Finding, Step

Verdict = Literal[
    "starts_clean", "starts_with_repairs", "starts_with_damage", "undetermined", "refuses"
]
Outcome = Literal["passed", "repairs", "refuses", "not_reached"]

MANIFEST_STEP: Final = 1
TOPICS_STEP: Final = 2
CONSUMERS_STEP: Final = 3
JOURNAL_STEP: Final = 4
CHECKPOINTS_STEP: Final = 5

_VERDICTS: Final[Mapping[Effect, Verdict]] = {
    "refuses": "refuses",
    "unknown": "undetermined",
    "data_missing": "starts_with_damage",
    "repairs": "starts_with_repairs",
}
#: The effect of the findings that lead to each verdict.
CAUSES: Final[Mapping[Verdict, Effect]] = {verdict: effect for effect, verdict in _VERDICTS.items()}


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """The outcome of a startup step.

    The outcome is ``not_reached`` after a step that prevents startup, or if a file could not be
    read.
    """

    step: Step
    name: str
    outcome: Outcome
    findings: tuple[Finding, ...]


def startup_step_of_log(internal: bool) -> Step:
    """Return the step that reads a log. The ``internal`` topic is ``__consumer_offsets``."""
    return CONSUMERS_STEP if internal else TOPICS_STEP


def first_cause(verdict: Verdict, findings: Iterable[Finding]) -> Finding | None:
    """Return the first finding that determines the verdict, or ``None`` for a clean start."""
    effect = CAUSES.get(verdict)
    return next((item for item in findings if item.effect == effect and item.step), None)


def with_possible_loss(verdict: Verdict) -> Verdict:
    """Return the verdict that people and monitors get if data may be missing."""
    return "starts_with_damage" if verdict in {"starts_clean", "starts_with_repairs"} else verdict


def may_stop_startup(item: Finding) -> bool:
    """Return True if this finding prevents startup, or if its effect on startup is unknown."""
    return item.effect in {"refuses", "unknown"}


def compute_step_outcomes(
    findings_by_step: Mapping[int, Sequence[Finding]],
) -> tuple[StepOutcome, ...]:
    """Return the outcomes of the five steps. All steps after a refusal are ``not_reached``."""
    results: list[StepOutcome] = []
    refused = False
    steps: tuple[Step, ...] = (1, 2, 3, 4, 5)
    for step in steps:
        effects = {item.effect for item in findings_by_step[step]}
        outcome: Outcome = "passed"
        if refused:
            outcome = "not_reached"
        elif "refuses" in effects:
            outcome, refused = "refuses", True
        elif "unknown" in effects:
            outcome = "not_reached"
        elif "repairs" in effects:
            outcome = "repairs"
        results.append(StepOutcome(step, STEP_NAMES[step], outcome, tuple(findings_by_step[step])))
    return tuple(results)


def verdict_of(steps: Sequence[StepOutcome]) -> Verdict:
    """Return the verdict.

    The verdict depends on the most severe finding in the steps that the broker reaches.
    """
    worst: Effect = "ignores"
    for step in steps:
        for item in step.findings:
            if EFFECT_ORDER.index(item.effect) < EFFECT_ORDER.index(worst):
                worst = item.effect
        if step.outcome == "refuses":
            break  # a broker does not reach the later steps
    return _VERDICTS.get(worst, "starts_clean")
