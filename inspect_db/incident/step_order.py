"""Put further steps and notes into a procedure, at the place where the operator needs them.

``verdict`` and ``recover`` both print the steps of a *cutover*, which builds a recovered directory
and installs it. Their numbers must agree, so a cutover gets notes instead of further steps.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from inspect_db.bootstrap.cutover import START, START_APPLICATIONS, STOP
from inspect_db.check.steps import PlannedStep, add_notes, compose_text, find_step, has_step

OUTDATED_MANIFEST: Final = (
    "The manifest is older than the logs, so the ACLs and retention of any topic may be outdated."
)
_STOP_ONLY_BROKER: Final = replace(
    STOP, action="Stop the broker (applications that retry can keep running)."
)
_RESTART_FAILED: Final = PlannedStep(
    "applications", "Restart any application that has stopped with an error."
)


def _is_cutover(steps: Sequence[PlannedStep]) -> bool:
    return has_step(steps, "build") and has_step(steps, "install")


def _add_before_start(steps: Sequence[PlannedStep], *added: PlannedStep) -> list[PlannedStep]:
    """Insert steps before the broker starts, because clients may then connect at once."""
    index = find_step(steps, "start", "applications")
    return [*steps[:index], *added, *steps[index:]]


def _add_application_start(steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    return list(steps) if has_step(steps, "applications") else [*steps, START_APPLICATIONS]


def add_restart(steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Stop and start the broker around steps that keep all offsets. Applications can run on."""
    return [_STOP_ONLY_BROKER, *steps, START, _RESTART_FAILED]


def _stop_applications(steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Turn a mere restart of the broker into one of the applications too."""
    replacements = {_STOP_ONLY_BROKER: STOP, _RESTART_FAILED: START_APPLICATIONS}
    return [replacements.get(step, step) for step in steps]


def add_start_steps(initial_steps: Iterable[PlannedStep]) -> list[PlannedStep]:
    """Add the steps that start the broker and the applications, if earlier steps stop them.

    The broker starts before the offsets are restored, and the applications after that. Nothing is
    started if the steps ask for another verdict first.
    """
    steps = list(initial_steps)
    if has_step(steps, "rerun"):
        return steps
    if has_step(steps, "stop") and not has_step(steps, "start"):
        steps.insert(find_step(steps, "offsets", "applications"), START)
    return _add_application_start(steps) if has_step(steps, "stop", "offsets") else steps


def add_manifest_warning(steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Warn that topics get the settings of an outdated manifest."""
    if has_step(steps, "build"):
        return add_notes(
            steps, "build", "after", OUTDATED_MANIFEST, "The command says how to set them."
        )
    check = PlannedStep("repair", "Check the settings of all topics.").with_notes(
        "after",
        OUTDATED_MANIFEST,
        "A broker applies them at once, so take a backup and keep clients away before you start "
        "it. Then correct them with `cursus topic alter`.",
    )
    return _add_before_start(steps, check)


def add_application_notes(steps: Sequence[PlannedStep], notes: Sequence[str]) -> list[PlannedStep]:
    """Add what must be done before the applications continue. It needs a running broker."""
    if not notes:
        return list(steps)
    if not has_step(steps, "start", "applications"):  # it is running, or this is an archive
        action = "While the broker runs, prepare the applications before they continue."
        return [*steps, PlannedStep("applications", action).with_notes("after", *notes)]
    steps = _stop_applications(steps)
    if not has_step(steps, "stop"):  # they would connect as soon as the broker is back
        steps = add_notes(steps, "start", "before", "Make sure that the applications are stopped.")
    return add_notes(_add_application_start(steps), "applications", "before", *notes)


def add_decision(steps: Sequence[PlannedStep], decision: PlannedStep) -> list[PlannedStep]:
    """Let the operator decide before anything starts."""
    if has_step(steps, "start"):
        steps = _add_application_start(steps)
    return _add_before_start(steps, decision)


def add_searches(
    steps: Sequence[PlannedStep], searches: Sequence[PlannedStep]
) -> list[PlannedStep]:
    """Put the searches for missing data in front of the steps, but stop the broker first."""
    if _is_cutover(steps):
        return add_notes(steps, "build", "before", *map(compose_text, searches))
    index = find_step(steps, "stop") + 1 if has_step(steps, "stop") else 0
    return [*steps[:index], *searches, *steps[index:]]


def add_repair(repair: Sequence[PlannedStep], steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Put the steps of a ``repair`` in front of the ``steps`` that the repaired directory needs."""
    # A repair in place goes by the names on disk.
    repair = [*(item for item in steps if item.kind == "rename"), *repair]
    rest = [item for item in steps if item.kind not in {"stop", "rename"}]
    if all(item in {START, _RESTART_FAILED} for item in rest):
        return add_restart(repair)
    if _RESTART_FAILED in rest:
        return [_STOP_ONLY_BROKER, *repair, *rest]
    return add_start_steps([STOP, *repair, *rest])


def add_after_stop(step: PlannedStep, steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Put ``step``, which needs a stopped broker, in front of ``steps``."""
    rest = [item for item in _stop_applications(steps) if item.kind != "stop"]
    if not _is_cutover(rest):
        return add_start_steps([STOP, step, *rest])
    # A cutover is advised only if no broker is using the directory, so no script needs the command.
    stop = f"Stop the applications and the broker, for example with `{STOP.command}`."
    return [step.with_notes("before", stop), *rest]
