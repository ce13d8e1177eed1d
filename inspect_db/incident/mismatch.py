"""Write the steps for segments whose log and checksums may not belong together.

If a backup shows that the checksums belong to other logs, a step discards them. Otherwise either
way can cost every record of these segments, so no step has a command, and the operator chooses.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from cursus import layout
from cursus.console.shell import quote_operands
from cursus.console.terminal import format_quantity
from cursus.replay.unmatched_segments import UnmatchedSegment
from inspect_db.bootstrap.cutover import STOP
from inspect_db.check.assessment import Incident, Offer
from inspect_db.check.renames import Rename
from inspect_db.check.steps import PlannedStep, add_notes, find_step, has_step
from inspect_db.incident import file_steps, output_folder, step_order, way_out
from inspect_db.incident.changed_records import KEEPING_IS_FINAL, list_costs_of_omitting
from inspect_db.incident.damage import Damage
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage.backups.mismatch import Mismatch

_SEARCH: Final = PlannedStep(
    "search", "Look for the directory that the logs were copied from, or for an earlier backup."
).with_notes(
    "after",
    "Run `inspect-db verdict` again with `--fill-from BACKUP`, because a backup that matches the "
    "logs or the checksums decides. One from after the accident proves nothing.",
)


def add_incident(incidents: Sequence[Incident], mismatch: Mismatch) -> tuple[Incident, ...]:
    """Put the mismatch first, because it explains the changed records."""
    if not mismatch.segments:
        return tuple(incidents)
    first = (mismatch.undecided or list(mismatch.confirmed_checksums) or mismatch.segments)[0]
    return Incident("damaged_bytes", f"{mismatch.describe()}.", first.ref.path), *incidents


def add_discarding(
    steps: Sequence[PlannedStep], mismatch: Mismatch, context: CommandContext
) -> Sequence[PlannedStep]:
    """Add the step that discards foreign checksums to the ``steps`` for the remaining damage."""
    if not mismatch.has_foreign_checksums or has_step(steps, "build", "install", "rerun"):
        return steps  # a recovery ignores them by itself, and the next verdict has this step
    if context.is_read_only:
        return [way_out.WORK_ON_COPY]
    step = PlannedStep(
        "repair", "Discard these checksums.", _format_keep_command(mismatch, context)
    ).with_notes(
        "after",
        "The records and their offsets stay as they are.",
        "If you need the overwritten logs that the checksums describe, look for a backup of them.",
        *(f"{it}." for it in mismatch.warn_of_keeping()),
        KEEPING_IS_FINAL,
    )
    rest = [it for it in steps if it.kind != "stop"]
    index = find_step(rest, "start", "offsets", "applications")  # after any renames are undone
    return step_order.add_start_steps([STOP, *rest[:index], step, *rest[index:]])


def add_warning(steps: Sequence[PlannedStep], mismatch: Mismatch) -> Sequence[PlannedStep]:
    """Say what a recovery does with logs that a backup has shown to be wrong."""
    return add_notes(steps, "build", "after", *(f"{it}." for it in mismatch.warn_of_replacing()))


def build_choice(
    damage: Damage, context: CommandContext, renames: Sequence[Rename]
) -> tuple[Sequence[PlannedStep], tuple[Offer, ...]]:
    """Return the steps that let the operator decide, and the commands of both ways."""
    if context.is_read_only:
        return [_SEARCH, way_out.WORK_ON_COPY], ()
    if renames:  # `keep-record` goes by the names on disk
        return [STOP, file_steps.build_rename_step(context, renames), way_out.RERUN_VERDICT], ()
    mismatch = damage.salvage.mismatch
    keep = _format_keep_command(mismatch, context)
    try:
        new_dir = context.choose_recovery_paths(damage.salvage.evidence).new_dir
    except output_folder.NoOutputDirectory:
        new_dir = None
    recover = context.format_recover_command(new_dir or "NEW_DIR")
    keeping = (
        "The logs are right if somebody has copied them over other logs, whose .crc files stayed. "
        f"If you keep them, consumers get the records as they are. {KEEPING_IS_FINAL}"
    )
    recovering = " ".join(_describe_recovering(damage))
    decision = PlannedStep(
        "decide", "If no backup decides, find out which side is right, and run one of two commands."
    ).with_notes(
        "after",
        *_list_evidence(mismatch, context),
        keeping,
        f"To keep the logs, run `{keep}`, and then the verdict again.",
        recovering,
        f"To trust the checksums, run `{recover}`, and follow its steps.",
    )
    failed = sum(it.changed for it in mismatch.undecided)
    offers = [
        Offer("keep_record", f"{keeping} Run this, and then the verdict:", keep, records=failed),
        Offer("trust_checksums", f"{recovering} Run this, and follow its steps:", recover),
    ]
    return [STOP, _SEARCH, decision], tuple(offers if new_dir else offers[:1])


def _list_evidence(mismatch: Mismatch, context: CommandContext) -> Iterator[str]:
    """Yield what is known, and how to learn more."""
    segments = mismatch.undecided
    for side, confirmed in (
        ("log", mismatch.confirmed_logs),
        ("checksums", mismatch.confirmed_checksums),
    ):
        if names := [confirmed[it] for it in segments if it in confirmed]:
            yield f"A backup confirms the {side} of {len(names):,} of these segments: {names[0]}."
    if count := len(mismatch.confirmed_checksums.keys() - set(segments)):
        others = format_quantity(count, "other segment")
        yield f"A backup confirms the checksums of {others}, so the logs are probably wrong."
    if context.fill_from and not (mismatch.confirmed_logs or mismatch.confirmed_checksums):
        yield "No backup that you have passed confirms either side."
    if resized := sum(it.resized for it in segments):
        yield (
            f"An edit is unlikely, because the checksums state another length for "
            f"{format_quantity(resized, 'record')}."
        )
    largest = max(segments, key=lambda it: (it.ref.topic != layout.INTERNAL_TOPIC, it.changed))
    yield f"To see the records, run `inspect-db dump {context.quote_path(largest.ref.path)}`."


def _describe_recovering(damage: Damage) -> Iterator[str]:
    yield (
        "The checksums are right if a program has edited the logs, or if the logs do not belong "
        "here."
    )
    if count := damage.changed_without_copy.total():
        yield (
            f"A recovery then leaves out {format_quantity(count, 'record')}, and the expected "
            "result is for that choice."
        )
    else:
        yield "A recovery then replaces the records with copies that match the checksums."
    mismatch = damage.salvage.mismatch
    if kept := sum(
        it.without_slot + it.resized * (it not in mismatch.confirmed_checksums)
        for it in mismatch.undecided
    ):
        yield f"It keeps {format_quantity(kept, 'unchecked record')} of these segments."
    yield from list_costs_of_omitting(damage)


def _format_keep_command(mismatch: Mismatch, context: CommandContext) -> str:
    """Name single segments only if a recovery needs the checksums of the others."""
    segments = mismatch.undecided or mismatch.segments
    if len(segments) == len(mismatch.segments):
        return f"cursus keep-record --unmatched {quote_operands(context.log_dir)}"
    commands = (_format_range_command(it, context) for it in segments if it.changed)
    return " && ".join(commands)


def _format_range_command(segment: UnmatchedSegment, context: CommandContext) -> str:
    ref = segment.ref
    last = ref.following - 1 if ref.following else layout.MAX_OFFSET
    words = context.log_dir, ref.topic, str(ref.partition), f"{ref.base}-{last}"
    return f"cursus keep-record {quote_operands(*words)}"
