"""Write the steps in which the operator moves, renames or removes single files by hand.

An *orphan* is a topic directory that the manifest does not declare.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from cursus.catalogue.findings import Finding
from cursus.console.shell import quote_operands, quote_option
from cursus.console.terminal import format_quantity
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.checks.aggregate_starts import START_DAMAGED
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.finding_limits import format_names
from cursus.replay.survey.rescued import RESCUED
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.steps import find_unused_paths, quote
from inspect_db.check.renames import UNPACK_COMMANDS, Rename, locate_on_disk
from inspect_db.check.steps import PlannedStep
from inspect_db.incident import output_folder
from inspect_db.incident.output_folder import SpaceNeeded
from inspect_db.incident.way_out import ACCEPT_INCOMPLETE, CommandContext
from inspect_db.salvage.orphans import Orphan


def build_manual_fix_step(context: CommandContext, item: Finding) -> PlannedStep:
    """Return the step for a finding that needs a manual fix."""
    where = item.path or "the log directory"
    if item.code == RESCUED:
        return _build_set_aside_step(context, item)
    if "not_regular" in item.code or item.code.endswith("not_directory"):
        return PlannedStep("repair", f"Move {where} out of the log directory.").with_notes(
            "after",
            f"The reason: {item.message}.",
            "If you have the correct file from the same point in time, put it in its place.",
        )
    step = PlannedStep("repair", f"Solve the problem with {where}.")
    if item.code == START_DAMAGED:
        return step.with_notes(
            "after",
            item.action,
            "Only if that directory is gone too, give up all snapshots from the damage on with "
            f"`truncate -s {item.position} {context.quote_path(item.path)}`. An aggregate without "
            "later events then begins again at version 1. Your copy keeps their bytes.",
        )
    return step.with_notes("after", item.action)


def _build_set_aside_step(context: CommandContext, item: Finding) -> PlannedStep:
    """Return the step for a rescued file that cannot go back."""
    step = PlannedStep("repair", f"Move {item.path} out of the log directory, and keep it.")
    step = step.with_notes(
        "after",
        "It no longer fits the other files, so its data does not come back.",
        "Under its original name, `inspect-db dump` can read it.",
    )
    if context.is_from_archive:
        return step
    try:
        folder = context.choose_new_path(
            "rescued", SpaceNeeded(moved=int(str(item.detail["size"])))
        )
    except output_folder.NoOutputDirectory:
        return step
    target = os.path.join(folder, str(item.detail["original"]))
    move = f"mv -bT {context.quote_path(item.path)} {quote(target)}"
    return replace(step, command=f"mkdir -p {quote(os.path.dirname(target))} && {move}")


def build_remove_logs_step(context: CommandContext, paths: Sequence[str]) -> PlannedStep:
    """Return the step that removes the empty logs of partitions that were never declared."""
    return PlannedStep(
        "repair",
        "Remove the empty logs of the partitions that the broker had not finished adding.",
        f"find {' '.join(map(context.quote_path, paths))} -maxdepth 0 -type f -empty -delete",
    )


def build_rename_step(context: CommandContext, renames: Sequence[Rename]) -> PlannedStep:
    """Return the step that reverts renames. The files in a renamed directory come before it."""
    current_paths = {item.original: item.current_path for item in renames}
    inner, outer = [], []
    for item in renames:
        if os.path.dirname(item.original) in current_paths:
            inner.append(replace(item, original=locate_on_disk(item.original, current_paths)))
        else:
            outer.append(item)
    command = " && ".join(_format_moves(context, inner) + _format_moves(context, outer))
    if any(item.is_rescued for item in renames):
        return PlannedStep("rename", "Put back what the broker has saved.", command).with_notes(
            "before", "Make sure that no program deletes files in the log directory any more."
        )
    return PlannedStep("rename", "Undo the rename.", command)


def _format_moves(context: CommandContext, renames: Sequence[Rename]) -> list[str]:
    """Return the commands that revert renames. Files with swapped names are moved aside first."""
    swapped_names = {item.current_path for item in renames} & {item.original for item in renames}
    temp_suffix = ".renaming" if swapped_names else ""
    preparations, moves = [], []
    for item in renames:
        path = item.current_path
        if item.compression:
            preparations.append(f"{UNPACK_COMMANDS[item.compression]} {context.quote_path(path)}")
            path = os.path.splitext(path)[0]
        staged_path = context.quote_path(path + temp_suffix)
        if temp_suffix:
            preparations.append(f"mv -T {context.quote_path(path)} {staged_path}")
        if path + temp_suffix != item.original:
            moves.append(f"mv -T {staged_path} {context.quote_path(item.original)}")
    return preparations + moves


def build_orphan_steps(
    context: CommandContext, topic: str, records: int, size: int
) -> Iterator[PlannedStep]:
    """Yield the steps that save the records of an orphan and move its ``size`` bytes away."""
    output, _, move_command = _plan_archiving(context, topic, records, size)
    remedy = "run `cursus restore` on the saved directory after you start the broker"
    if context.is_for_upstream:
        remedy = "use `inspect-db recover` instead of these steps"
    if records:
        yield PlannedStep(
            "save",
            f'Save the {format_quantity(records, "record")} of "{topic}".',
            f"inspect-db salvage {quote(context.log_dir)} {quote_option('--topic', topic)} "
            f"-o {output} " + ACCEPT_INCOMPLETE,
        ).with_notes(
            "after",
            f"If nobody has deleted this topic, {remedy}. That brings the topic back.",
            "Its settings are unknown, so it admits nobody until you run the `cursus topic alter` "
            "that the command prints.",
        )
    yield PlannedStep("repair", f'Move "{topic}" out of the log directory.', move_command)


def build_delete_groups_steps(
    context: CommandContext, topic: str, groups: Iterable[GroupState]
) -> Iterator[PlannedStep]:
    """Yield the step that deletes the groups of an archived orphan, so that its name can be reused.

    The command has no ``--yes``, so it deletes nothing if it reaches a broker that has the topic.
    """
    readers = [group for group in groups if topic_matches(group.topic, topic)]
    names = sorted(group.name for group in readers if topic in {group.topic, *group.offsets})
    if not names or context.is_for_upstream:  # it is unknown whether that broker needs this
        return
    command = f"cursus topic delete{context.broker_option} {quote_operands(topic)}"
    reason = (
        "The broker cannot create or restore the topic while "
        f"it has the groups {format_names(names)}."
    )
    if patterns := sorted(group.name for group in readers if group.topic != topic):
        yield PlannedStep(
            "decide", f'Decide whether you need the topic "{topic}" again.'
        ).with_notes(
            "after",
            reason,
            f"If you need it, run `{command}` to delete them.",
            f"That can also delete the offsets of {format_names(patterns)} in other topics.",
            "To keep the topic and all offsets, use `inspect-db recover` instead of these steps.",
        )
    else:
        step = PlannedStep("repair", f'Delete the groups of "{topic}".', command).with_notes(
            "after",
            reason,
            "If you restore the topic, `cursus restore` registers them again, with their offsets.",
        )
        yield step.with_notes("connection", cutover.advise_on_connection(context.settings))


def build_topic_copy_steps(
    context: CommandContext, orphan: Orphan, size: int
) -> Iterator[PlannedStep]:
    """Yield the steps that move a stray copy of a topic away, and then save its records.

    The order is the reverse of :func:`build_orphan_steps`, because ``salvage`` trusts the topic
    name in the records only outside a log directory.
    """
    output, moved, move_command = _plan_archiving(
        context, orphan.folder, orphan.unshared_records, size
    )
    advice = "It is only a copy, so you may then delete it."
    if orphan.deletion_advice != "only a copy":
        advice = "Do not delete it."
    move = PlannedStep("repair", f'Move "{orphan.folder}" out of the log directory.', move_command)
    yield move.with_notes("after", advice)
    if orphan.unshared_records:
        command = f"inspect-db salvage {moved} -o {output} {ACCEPT_INCOMPLETE}"
        yield PlannedStep("save", "Save its records.", command).with_notes(
            "after",
            f'The topic "{orphan.topic}" is missing {orphan.unshared_records:,} of them, '
            "but they may have been removed on purpose. After you start the broker, send only "
            "those that you need, with `cursus produce --jsonl -f FILE`.",
        )


def _plan_archiving(
    context: CommandContext, topic: str, records: int, size: int
) -> tuple[str, str, str]:
    """Return the quoted paths of the saved records and the moved topic, and the move command."""
    real_log_dir = os.path.realpath(context.log_dir)
    need = SpaceNeeded(cutover.estimate_salvage_bytes(size) if records else 0, size)
    folder = context.choose_directory(
        need, prefer_parent=output_folder.can_rename(real_log_dir, os.path.dirname(real_log_dir))
    )
    copy_option = "" if output_folder.can_rename(context.log_dir, folder) else " --copy"
    output, target = find_unused_paths(real_log_dir, folder, (f"{topic[:100]}-saved", "orphans"))
    # Discard stdout, where the command's JSON can list a problem for each record. Errors still
    # appear, on stderr.
    move_command = (
        f"cursus-storage orphan archive --log-dir {quote(context.log_dir)} "
        f"--archive-dir {quote(target)} --topic={quote(topic)}{copy_option} >/dev/null"
    )
    if context.is_for_upstream:  # `cursus-storage` does not read its formats
        move_command = f"mkdir -p {quote(target)} && mv {context.quote_path(topic)} {quote(target)}"
    return quote(output), quote(os.path.join(target, topic)), move_command
