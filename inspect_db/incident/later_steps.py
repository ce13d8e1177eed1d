"""Write the steps that only the operator of a later upstream broker needs.

That broker takes some damage for unfinished work, and erases what follows from it. This project's
broker refuses to start instead, so its steps never have to protect data from a start.
"""

from collections.abc import Iterator, Sequence

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.console.shell import quote
from cursus.replay.interfaces import Evidence
from cursus.replay.later_start import erases_records
from cursus.replay.plan import Plan
from inspect_db.check.steps import PlannedStep, has_step
from inspect_db.incident import output_folder, step_order
from inspect_db.incident.way_out import CommandContext


def add_copy(
    steps: Sequence[PlannedStep], evidence: Evidence, plan: Plan, context: CommandContext
) -> Sequence[PlannedStep]:
    """Begin with a copy of the directory, if a start would erase records."""
    erasures = list(filter(erases_records, plan.findings))
    if not (erasures and has_step(steps, "install")):
        return steps
    size = output_folder.sum_file_sizes(evidence)
    copy = PlannedStep("save", "Copy the directory.").with_notes(
        "after",
        "No broker may start on it, not even by an automatic restart, because that erases records.",
    )
    try:
        target = context.choose_new_path("copy", output_folder.SpaceNeeded(written=size))
    except output_folder.NoOutputDirectory:
        return step_order.add_after_stop(copy, steps)
    command = f"cp -aT {quote(context.log_dir + '/.')} {quote(target)}"
    copy = PlannedStep(copy.kind, copy.action, command, copy.notes)
    notes = _offer_markers(erasures, plan, context)
    return step_order.add_after_stop(copy.with_notes("after", *notes), steps)


def _offer_markers(
    erasures: Sequence[Finding], plan: Plan, context: CommandContext
) -> Iterator[str]:
    """Only the operator knows whether a lifecycle marker was lost, or was not yet written."""
    for topic in (it.path for it in erasures if it.code == "lifecycle_reset_pending"):
        marker = context.quote_path(layout.topic_file(topic, layout.LIFECYCLE_EPOCH))
        yield (
            f'If the records of "{topic}" are from after its last truncation, you need no '
            f"recovery: after the copy, run `echo {plan.manifest.by_name[topic].lifecycle_epoch} "
            f"> {marker}` as the broker's account, and run the verdict again. If a crash has "
            "interrupted that truncation, a start only finishes it, and a recovery undoes it."
        )
