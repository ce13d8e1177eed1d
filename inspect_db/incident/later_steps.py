"""Write the steps that only the operator of a later upstream broker needs.

That broker takes some damage for unfinished work, and erases what follows from it. This project's
broker refuses to start instead, so its steps never have to protect data from a start.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding
from cursus.console.name_lists import join_first
from cursus.console.shell import quote
from cursus.replay.checks.aggregate_starts import START_MISSING
from cursus.replay.interfaces import Evidence
from cursus.replay.later_start import erases_records
from cursus.replay.plan import Plan
from inspect_db.check.steps import PlannedStep, add_notes, compose_text, has_step, split_sentences
from inspect_db.incident import output_folder, step_order
from inspect_db.incident.damage import Damage
from inspect_db.incident.way_out import CommandContext, add_optional_recovery
from inspect_db.salvage.metadata import later_release


def add_copy(
    steps: Sequence[PlannedStep], evidence: Evidence, plan: Plan, context: CommandContext
) -> Sequence[PlannedStep]:
    """Begin with a copy of the directory, if a start erases records, or nobody can tell."""
    if any(map(erases_records, plan.findings)):
        reason = "A start erases records here, so also prevent automatic restarts."
    elif context.is_for_upstream and plan.verdict == "undetermined":
        reason = "This release cannot tell what a start does to it."
    else:
        return steps
    if not has_step(steps, "start"):
        return steps
    copy = PlannedStep("save", "Copy the directory.").with_notes("after", reason)
    steps = add_notes(steps, "build", "before", *_ask_about_truncations(plan, context))
    with suppress(output_folder.NoOutputDirectory):
        need = output_folder.SpaceNeeded(written=output_folder.sum_file_sizes(evidence))
        target = context.choose_new_path("copy", need)
        copy = replace(copy, command=f"cp -a {context.quote_path('.')} {quote(target)}")
    return step_order.add_after_stop(copy, steps)


def _ask_about_truncations(plan: Plan, context: CommandContext) -> Iterator[str]:
    """Only the operator knows whether a lifecycle marker was lost, or was not yet written."""
    for topic in (it.path for it in plan.findings if it.code == "lifecycle_reset_pending"):
        marker = context.quote_path(layout.topic_file(topic, layout.LIFECYCLE_EPOCH))
        epoch = plan.manifest.by_name[topic].lifecycle_epoch
        yield (
            f'Decide whether the records of "{topic}" are newer than its last '
            "truncation. If so, only the marker is lost, and you keep all records and offsets "
            f"without a recovery: run `echo {epoch} > {marker}` as the broker's account, and then "
            "the verdict again. If a crash has interrupted the truncation, a start only finishes "
            "it. If you cannot tell, continue with the recovery, which keeps the records."
        )


def ask_for_snapshots(plan: Plan) -> Iterator[PlannedStep]:
    """Ask for each snapshot file that was the only trace of events which retention has removed."""
    for detail in (it.detail for it in plan.findings if it.code == START_MISSING):
        key = str(detail["topic"]), int(str(detail["partition"]))
        path = layout.aggregate_path(*key, layout.FileKind.AGGREGATE_SNAPSHOTS)
        wanted = path  # this broker removes no events, so the file of any backup is enough
        if plan.release.is_judged_by_writer:
            wanted = f"a fuller {layout.later_snapshot_paths(*key)[1]}"
        step = PlannedStep("search", f"If a backup has {wanted}, copy it there.")
        yield step.with_notes(
            "after",
            "Keep any file that it replaces, and run the verdict again.",
            "Without those snapshots, no broker can rebuild the aggregates.",
        )


def offer_recovery(context: CommandContext, damage: Damage, fault: Finding) -> PlannedStep:
    """Offer the recovery that cures ``fault``, but costs offsets or events that a start keeps."""
    consequence, *_ = split_sentences(FINDINGS[fault.code].action)
    step = PlannedStep("decide", f"Decide whether to keep the damage in {fault.path}.")
    step = step.with_notes("after", consequence, "After a recovery, groups may reprocess records.")
    blocked_events = damage.count_blocked_events()
    # The variant with `--commit-offsets` would promise that groups continue where they stopped.
    plain, *_ = add_optional_recovery(
        step, "remove the damage", context, damage.salvage.evidence, damage.plan, blocked_events
    )
    return replace(plain, commits_offsets=None)


def warn_of_left_out(steps: Sequence[PlannedStep], plan: Plan) -> list[PlannedStep]:
    """Say what a recovery leaves out, in each step that runs or mentions one."""
    if not (left_out := later_release.list_left_out(plan)):
        return list(steps)
    if has_step(steps, "build"):
        steps = add_notes(steps, "applications", "before", *later_release.ask_to_set_up(left_out))
    items = join_first(left_out, "; ", limit=10)
    note = f"Upstream Cursus starts on the result, but a recovery leaves out {items}."

    def is_about_recovery(step: PlannedStep) -> bool:
        return step.kind == "build" or "`inspect-db recover" in compose_text(step)

    return [it.with_notes("after", note) if is_about_recovery(it) else it for it in steps]


def has_journal_without_frame(plan: Plan) -> bool:
    """Does the journal end inside its first frame? Upstream starts only without such a file."""
    return plan.release.is_judged_by_writer and any(
        (it.code, it.position, it.effect) == ("journal_frame_truncated", 0, "refuses")
        for it in plan.findings
    )


def build_journal_step(context: CommandContext) -> PlannedStep:
    """Return the step that moves such a journal away."""
    step = PlannedStep("repair", f"Move {layout.JOURNAL} out of the log directory.")
    with suppress(output_folder.NoOutputDirectory):
        target = context.choose_new_path("journal", output_folder.SpaceNeeded())
        step = replace(step, command=f"mv {context.quote_path(layout.JOURNAL)} {quote(target)}")
    return step.with_notes("after", "It has no complete frame, and the broker creates a new one.")
