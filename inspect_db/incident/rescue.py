"""Plan the steps for files that another program has deleted under a broker.

A running broker may have the last copy of such a file open, so the usual first step, its stop, must
wait for a copy. The broker tries to make one itself, the *rescued* file, at the latest when it
stops. So no loss can be counted before that, and these steps end with a second verdict. That one
treats a rescued file as a renamed one (``check.renames``).

Only the broker knows whether a deleted file belongs to the present life of its topic. If it cannot
save such a file, it leaves a *placeholder*, and the operator's copy goes only where there is one.
"""

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.evidence.fs.deleted_files import DeletedFile, list_deleted_files
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.survey.rescued import OVERTAKEN, RESCUED, UNFINISHED
from inspect_db.bootstrap.cutover import STOP
from inspect_db.check.assessment import Incident
from inspect_db.check.steps import PlannedStep, add_notes
from inspect_db.incident import causes, step_order
from inspect_db.incident.output_folder import NoOutputDirectory, SpaceNeeded
from inspect_db.incident.way_out import RERUN_VERDICT, CommandContext, build_no_space_steps

_COPY_FIRST: Final = (
    "A running broker may have the last copy of a deleted file open, so first follow "
    '"Copy a deleted file before the stop" in docs/runbook.md.'
)


def plan_for_running_broker(
    evidence: Evidence, plan: Plan, context: CommandContext
) -> tuple[tuple[Incident, ...], list[PlannedStep]] | None:
    """Return the incidents and the steps, if files were deleted under the running broker."""
    if not plan.in_use:
        return None
    deleted = list_deleted_files(context.log_dir)
    rescued = [item for item in plan.findings if item.code in {RESCUED, OVERTAKEN}]
    if deleted:
        more = f" and {format_quantity(len(deleted) - 1, 'more file')}" if deleted[1:] else ""
        text = f"The broker still has {deleted[0].path}{more} open, which another program deleted"
        saved = {(item.detail["original"], item.detail["size"]) for item in rescued}
        unsaved = [it for it in deleted if it.size and (it.path, it.size) not in saved]
        steps = _list_copy_steps(evidence, plan, context, unsaved)
        return (causes.make_incident("missing", text),), steps
    if deleted is None and _lacks_appended_file(evidence, plan):
        steps = [STOP.with_notes("before", _COPY_FIRST)]
    elif any(item.detail["fits"] for item in rescued):
        steps = [STOP]
    else:
        return None
    return causes.find_incidents(plan, renames=()), [*steps, RERUN_VERDICT]


def add_advice(
    steps: Sequence[PlannedStep], evidence: Evidence, plan: Plan, context: CommandContext
) -> Sequence[PlannedStep]:
    """Add what the usual steps cannot know: a copy that the operator has, or can still make."""
    if not steps or context.is_copy:
        return steps
    if searches := list(_ask_for_copies(plan, context)):
        steps = step_order.add_searches(steps, searches)
    if plan.in_use is None and _lacks_appended_file(evidence, plan):
        steps = add_notes(steps, "stop", "before", _COPY_FIRST)
    return steps


def _ask_for_copies(plan: Plan, context: CommandContext) -> Iterator[PlannedStep]:
    for item in plan.findings:
        if item.code == UNFINISHED:
            command = _format_install("COPY", context.quote_path(item.path.removesuffix(".tmp")))
            yield PlannedStep(
                "search",
                f"If you copied {item.detail['original']} from /proc before the stop, run "
                f"`{command}`, and then the verdict again.",
            )


def _lacks_appended_file(evidence: Evidence, plan: Plan) -> bool:
    """Is the journal or the last log of a partition missing, without a rescued copy?"""
    expected = {layout.JOURNAL}
    for topic, definition in plan.manifest.by_name.items():
        last_bases: dict[int, int] = {}
        for entry in evidence.children(topic):
            if entry.kind in {FileKind.SEGMENT_LOG, FileKind.SEGMENT_INDEX}:
                number = entry.partition or 0
                last_bases[number] = max(last_bases.get(number, 0), entry.base or 0)
        if len(last_bases) < definition.partitions:
            return True
        expected |= {layout.topic_file(topic, layout.segment_log(*it)) for it in last_bases.items()}
    expected -= {item.detail["original"] for item in plan.findings if item.code == RESCUED}
    is_unfinished = any(item.code == UNFINISHED for item in plan.findings)
    return is_unfinished or not all(map(evidence.get, expected))


def _list_copy_steps(
    evidence: Evidence, plan: Plan, context: CommandContext, files: Sequence[DeletedFile]
) -> list[PlannedStep]:
    """Copy the files out of the broker, stop it, and add those that it has not saved itself."""
    if not files:
        return [STOP, RERUN_VERDICT]
    try:
        folder = context.choose_new_path("deleted", SpaceNeeded(sum(it.size for it in files)))
    except NoOutputDirectory as error:
        find_space, _ = build_no_space_steps(error)
        return [find_space.with_notes("after", "Do not stop the broker yet."), RERUN_VERDICT]
    copies = {file: os.path.join(folder, file.path) for file in files}
    folders = dict.fromkeys([folder, *map(os.path.dirname, copies.values())])
    commands = [f"mkdir -p -m 700 {' '.join(map(quote, folders))}"]
    commands += (f"cp -p {file.source} {quote(copy)}" for file, copy in copies.items())
    save = PlannedStep(
        "save",
        "Copy the deleted files while the broker has them open.",
        " && ".join([*commands, f"sync -f {quote(folder)}"]),
    ).with_notes(
        "after",
        "Its stop destroys those that it cannot save itself.",
        "Keep the copies until no record is missing.",
    )
    if evidence.get(layout.MANIFEST) is None:  # the broker then saves nothing
        return [save, STOP, _offer_to_refill(context, folder), RERUN_VERDICT]
    targets = []
    for file in files:
        definition = plan.manifest.by_name.get(file.path.partition("/")[0])
        epoch = definition.lifecycle_epoch if definition else None
        targets.append(
            layout.choose_rescued_name(file.path, epoch, lambda it: bool(evidence.get(it)))
        )
    install = _format_install(quote(folder) + '/"${name%.epoch-*}"', '"./$file"')
    command = (
        f"(cd {quote(context.log_dir)} && for file in {' '.join(map(quote, targets))}; do "
        f'[ -e "./$file".tmp ] || continue; name=${{file%.rescued*}}; {install} || exit; done)'
    )
    action = "Add your copy of each file that the broker could not save."
    return [save, STOP, PlannedStep("repair", action, command), RERUN_VERDICT]


def _offer_to_refill(context: CommandContext, folder: str) -> PlannedStep:
    """Return the step for a directory without a manifest, which may be a clean bootstrap."""
    manifest = context.quote_path(layout.MANIFEST)
    command = f"[ ! -e {manifest} ] && cp -r {quote(f'{folder}/.')} {quote(context.log_dir)}"
    return (
        PlannedStep("decide", "Decide whether you need the deleted data.", command, is_manual=True)
        .with_notes(
            "after",
            "The copies have only the newest segment of each busy partition, so pass --config and "
            "your backups in the next step.",
        )
        .with_notes("lead_in", "Unless you emptied the directory on purpose, put the copies back:")
    )


def _format_install(copy: str, target: str) -> str:
    """Fill a placeholder, which has the right owner, and rename it. Both paths are quoted.

    The file keeps the time of the copy, or an old journal could replace one that is newer.
    """
    return (
        f"dd if={copy} of={target}.tmp bs=1M conv=fsync status=none && "
        f"touch -r {copy} {target}.tmp && mv -T {target}.tmp {target}"
    )
