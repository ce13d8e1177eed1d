"""Write the steps that only the operator of a later upstream broker needs.

That broker takes some damage for unfinished work, and erases what follows from it. This project's
broker refuses to start instead, so its steps never have to protect data from a start. And a
recovery gives upstream's records new offsets, so its operator keeps a directory where that works.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding
from cursus.console.name_lists import join_first
from cursus.console.shell import quote, quote_operands, quote_option
from cursus.console.terminal import format_quantity
from cursus.formats.recovery import incomplete_transactions, positions
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.aggregate_starts import START_MISSING
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.later_start import erases_records
from cursus.replay.plan import Plan
from inspect_db.bootstrap import cutover
from inspect_db.check.steps import PlannedStep, add_notes, compose_text, has_step, split_sentences
from inspect_db.incident import output_folder, step_order
from inspect_db.incident.damage import Damage
from inspect_db.incident.way_out import ACCEPT_INCOMPLETE, CommandContext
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


def build_decision(context: CommandContext, damage: Damage, fault: Finding) -> PlannedStep:
    """Offer the recovery that cures ``fault``, but costs offsets or events that a start keeps."""
    consequence, *_ = split_sentences(FINDINGS[fault.code].action)
    step = PlannedStep("decide", f"Decide whether to keep the damage in {fault.path}.")
    step = step.with_notes("after", consequence, "After a recovery, groups may reprocess records.")
    if events := damage.count_blocked_events():
        return step.with_notes(
            "after",
            f"A recovery would leave out {format_quantity(events, 'intact event')} after the lost "
            'ones, unless you follow "Keep the events after a lost one" in docs/salvage.md.',
        )
    try:
        new_dir = context.choose_recovery_paths(damage.salvage.evidence).new_dir
    except output_folder.NoOutputDirectory:
        return step.with_notes("after", "To remove the damage, recover the directory.")
    step = replace(step, command=context.format_recover_command(new_dir), is_manual=True)
    return step.with_notes(
        "after", "A recovery renumbers the records, and does not bring the lost ones back."
    ).with_notes(
        "lead_in",
        "To remove the damage, stop the broker, run this command, and follow its steps instead of "
        "these:",
    )


def build_save_transactions_step(
    context: CommandContext, output: str, topic: str | None, copies: int, *, are_named: bool
) -> PlannedStep:
    """Return the step that salvages one topic or all to ``output``, before a broker starts.

    The journal has ``copies`` of lost records. ``are_named`` means that the salvage names
    incomplete transactions, and so writes a file with their records.
    """
    writes_file = f"writes {os.path.join(output, incomplete_transactions.FILE_NAME)}"
    if copies:
        action = (
            f"Save the transaction journal's copies of {format_quantity(copies, 'lost record')}."
        )
        note = (
            "A running broker soon removes them. Their place in the log is unknown, so the command "
            f"puts them into its directory doubtful/,{f' and {writes_file}' if are_named else ''}"
        )
    else:
        action = "Save the records of the incomplete transactions."
        note = f"The command {writes_file}"
    only_topic = f" {quote_option('--topic', topic)}" if topic else ""
    # With other backups or settings, the salvage would name other transactions than the verdict.
    options = context.format_input_options()
    return PlannedStep(
        "save",
        action,
        f"inspect-db salvage {quote(context.log_dir)}{only_topic} -o {quote(output)}{options} "
        + ACCEPT_INCOMPLETE,
    ).with_notes("after", f"{note} for the application's team.")


def build_new_group_step(groups: Sequence[str]) -> PlannedStep:
    """Return the step for groups whose offset is beyond the log end. No command can lower it."""
    return PlannedStep(
        "repair", f"Give the consumers of {format_names(groups)} a new group."
    ).with_notes(
        "after",
        "Otherwise they skip new records, "
        "because their committed offsets are beyond the end of a log. You can also use "
        "`inspect-db recover` instead of these steps, but then groups without verified offsets "
        "read from the beginning.",
    )


def build_offset_reset_step(
    context: CommandContext,
    moves: Mapping[str, Mapping[PartitionKey, int]],
    unregistered: Mapping[str, str],
    short_topics: Sequence[str],
    spared_records: int,
) -> PlannedStep:
    """Return the step that commits the offsets in ``moves``.

    The groups in ``unregistered`` are first registered with their topics. ``short_topics`` have a
    log that ends before the verified offset of a group. ``spared_records`` is the most records that
    groups would reprocess without this step.
    """
    broker = context.broker_option
    commands = []
    for group, offsets in moves.items():
        if topic := unregistered.get(group):
            commands.append(f"cursus group register{broker} {quote_operands(group, topic)}")
        commands += [
            f"cursus offset reset{broker} --topic={quote(topic)} --partition {partition} "
            f"--to {offset} --execute {quote_operands(group)}"
            for (topic, partition), offset in sorted(offsets.items())
        ]
    warnings = [
        f"The command moves {format_names(moves)} "
        "forward to the offsets that the files or a backup confirm."
    ]
    if short_topics:
        remedy = "leave out the topic's resets, and accept that consumers reprocess records"
        warnings.append(f"{positions.format_new_records_warning(short_topics, remedy)}.")
    return cutover.plan_offsets_step(
        commands, context.settings, cutover.describe_skipping(spared_records), warnings
    )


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
