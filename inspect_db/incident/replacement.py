"""Advise replacing the directory with a backup that has all of its records, and more.

For example, an operator has restored Monday's backup, and passes Tuesday's to ``inspect-db
verdict``. What only that backup has are its ``leftovers``. If :func:`can_replace` accepts the
backup, the advice takes one of two forms:

* :func:`assess_empty_directory` makes installing it the main recovery procedure, because an empty
  directory has nothing to lose.
* :func:`offer_replacement` makes it an optional step (``Offer``) for any other directory, because
  only the operator knows which of the two is right.

The directory and each backup have an ``evidence``, which reads their files, and a ``plan``, the
result of the broker's startup check on them.
"""

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.evidence.checksums import find_backup_change
from cursus.evidence.copies import find_undone, list_copies
from cursus.evidence.live_copy import NEW_COPY_ADVICE
from cursus.formats.recovery.incomplete_transactions import NOT_EXAMINED
from cursus.replay.finding_limits import format_names
from cursus.replay.losses import select_faults
from cursus.replay.plan import Plan
from inspect_db.bootstrap import cutover
from inspect_db.check.assessment import Assessment, Impact, Incident, Offer
from inspect_db.check.steps import PlannedStep
from inspect_db.incident import applications, impact, lost_and_found, output_folder, retention
from inspect_db.incident.losses import UNKNOWN, Count
from inspect_db.incident.way_out import ACCEPT_INCOMPLETE, RERUN_VERDICT, CommandContext
from inspect_db.salvage import Backup, DirectorySalvage
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.from_copies import sort_newest_first
from inspect_db.salvage.backups.leftovers import Leftover
from inspect_db.salvage.leftover_search import list_leftovers
from inspect_db.sources.file_types import detect_file_type

RERUN_FOR_COMMAND: Final = "Then run `inspect-db verdict` again to get the command."


def can_replace(comparison: Comparison, context: CommandContext) -> bool:
    """Would ``cursus replace`` accept the backup, and would a broker still serve every record?

    The backup must be a whole, healthy log directory. It must not be an earlier state of this
    directory, because then its additional data was deleted on purpose.
    """
    return (
        _can_install(comparison.backup, context)
        and not select_faults(comparison.backup.plan.findings)
        and not comparison.is_backup_an_ancestor
        and comparison.has_all_of_the_directory()
    )


def _can_install(backup: Backup, context: CommandContext) -> bool:
    source, plan = backup.source, backup.plan
    if source is None or source.kind != "directory" or context.is_copy:
        return False
    if context.is_for_upstream or plan.release.age == "later":
        return False  # the command judges by this project's broker
    # One command cannot unpack an archive inside an archive. In that case, the backup's path in the
    # outer archive differs from the path to which it was extracted.
    unpackable = source.location.path.endswith(_get_path_in_archive(backup))
    faulty = plan.verdict in {"refuses", "undetermined"} or find_backup_change(plan.findings)
    # The records of a partition that no broker opens would not be served: for example, a broker
    # deletes them when it finishes an interrupted truncation.
    serves_all_logs = all(
        item.is_opened_by_broker or not item.log.record_count for item in plan.partitions.values()
    )
    return unpackable and serves_all_logs and not (faulty or plan.in_use)


def has_only_journal(plan: Plan) -> bool:
    """Is an intact transaction journal all that is left of the directory?"""
    return any(item.code == "journal_without_manifest" for item in plan.findings)


def assess_empty_directory(
    directory: DirectorySalvage, context: CommandContext
) -> tuple[Backup, Assessment, list[PlannedStep]] | None:
    """For an empty directory, return the newest backup, the assessment, and the steps.

    A directory in which a broker has begun anew counts as empty, and its records are saved.
    """
    is_empty = directory.plan.holds_nothing and not directory.plan.in_use
    lost = [it for it in directory.backup_comparisons if is_empty or it.has_begun_anew]
    if not (comparison := _choose_backup(lost, context)):
        return None
    backup = comparison.backup
    leftovers = [
        item for item in list_leftovers(directory, after_filling=False) if item.backup is backup
    ]
    if not leftovers:
        return None
    risk = _describe_risk(directory.plan, comparison, context)
    try:
        unpack, replace_command = _build_commands(directory, backup, context, execute=True)
    except output_folder.NoOutputDirectory:
        return None  # the offer says what is needed
    warnings = [f"Afterwards {risk}, unless you raise it first."] if risk else []
    state = "is empty"
    if has_only_journal(directory.plan):
        state = "has only a transaction journal"
        warnings.append(
            "The journal may have commits that are newer than the backup. To save their records, "
            "run `inspect-db salvage` on the archive that this command creates. That also saves "
            "records which the backup has, so compare them before you send any."
        )
    saving = []
    if not is_empty:
        state = "was begun anew on an empty volume"
        try:
            saving = list(_save_new_records(directory, context))
        except output_folder.NoOutputDirectory:
            return None
    install = PlannedStep("install", "Install the backup in the log directory.", replace_command)
    resume = cutover.START_APPLICATIONS.with_notes("before", applications.REBUILD_PROJECTIONS)
    starting = [
        cutover.START,
        resume.with_notes("after", NEW_COPY_ADVICE, cutover.NEW_SERIES_ADVICE),
    ]
    steps = [
        cutover.STOP,
        *saving,
        lost_and_found.SEARCH,
        *([PlannedStep("install", "Unpack the backup.", unpack)] if unpack else []),
        install.with_notes("after", *warnings),
        # The newest backup has the most records, and the earlier ones may cure its damage.
        *([RERUN_VERDICT] if select_faults(backup.plan.findings) else starting),
    ]
    text = (
        f"Data is missing. The directory {state}, but {backup.label} has "
        f"{_describe_records(leftovers)}. "
        "Whatever was written after that backup is gone. "
        "If a volume is just not mounted, mount it instead of following the recovery steps."
    )
    # The expected result, as the verdict prints it: one row for each measure of loss or redelivery.
    rows: list[Impact] = []
    for item in leftovers:
        count = item.records or 0
        rows += impact.make_row("recoverable", Count.exactly(count), topic=item.topic)
    # Nothing shows what was written or committed after the backup was made.
    rows += impact.make_row("possibly_missing", UNKNOWN)
    rows += impact.make_row(
        "read_again", Count.at_most(sum(item.records or 0 for item in leftovers))
    )
    rows += impact.make_row("never_read", UNKNOWN)
    return backup, Assessment((Incident("missing", text),), tuple(rows), (), NOT_EXAMINED), steps


def _choose_backup(lost: Sequence[Comparison], context: CommandContext) -> Comparison | None:
    """Return the newest backup, if it can be installed. In a series, try the earlier ones too."""
    for comparison in sort_newest_first(lost):
        backup = comparison.backup
        is_intact = not _has_stale_checksums(backup)
        if not backup.is_of_series:
            return comparison if is_intact and can_replace(comparison, context) else None
        others = (it.backup for it in lost if it is not comparison)
        is_of_the_loss = any(
            Comparison(backup.evidence, backup.plan, it).has_begun_anew for it in others
        )
        if is_intact and _can_install(backup, context) and not is_of_the_loss:
            return comparison
    return None


def _save_new_records(
    directory: DirectorySalvage, context: CommandContext
) -> Iterator[PlannedStep]:
    """Yield the step that saves what was written to the wrong volume, before a mount hides it."""
    logs = [it.log for it in directory.plan.partitions.values() if not it.log.internal]
    if not (any(it.record_count for it in logs) or (logs and directory.plan.in_use)):
        return
    size = cutover.estimate_salvage_bytes(output_folder.sum_file_sizes(directory.evidence))
    output = context.choose_new_path("new-records", output_folder.SpaceNeeded(size))
    command = f"inspect-db salvage {quote(context.log_dir)} -o {quote(output)} --no-backups"
    step = PlannedStep("save", "Save the new records.", f"{command} {ACCEPT_INCOMPLETE}")
    yield step.with_notes(
        "after",
        "Do this also before you mount the right volume.",
        "At the end, send those that you need with `cursus produce --jsonl -f FILE`.",
    )


def offer_replacement(
    directory: DirectorySalvage,
    comparison: Comparison,
    leftovers: Sequence[Leftover],
    context: CommandContext,
) -> Offer:
    """Return the optional step that installs a backup. ``leftovers`` is what only it has."""
    backup = comparison.backup
    command = None
    advice = (
        "The drawback: you give up this directory's offsets and settings for those of the backup. "
        "Run this command before a broker starts here:"
    )
    risk = _describe_risk(directory.plan, comparison, context)
    if find_undone(list_copies(backup.name), context.log_dir):
        risk = "a recorded restore or recovery has undone what only that backup has"
    if risk:
        advice = (
            f"But {risk}. Read the plan that this command prints, which says how to accept that:"
        )
    try:
        command = " && ".join(
            filter(None, _build_commands(directory, backup, context, execute=not risk))
        )
    except output_folder.NoOutputDirectory as error:
        advice = f"{error} {RERUN_FOR_COMMAND}"
    if _has_stale_checksums(backup):
        unpack = "unpack it, and " if backup.source and backup.source.archive else ""
        stale = f"{unpack}delete {layout.CHECKSUM_LIST} there if a broker has run on it"
        command = None
        advice = f"But it differs from its checksum list, so {stale}. {RERUN_FOR_COMMAND}"
    if directory.plan.in_use:
        command = None
        advice = f"The broker can add records at any time, so stop it. {RERUN_FOR_COMMAND}"
    return Offer(
        "newer_copy",
        "Replace the directory with a newer backup. "
        f"{backup.label} has all records of this directory, and more: "
        f"{_describe_records(leftovers)}. {advice}",
        command,
        backup_path=backup.name,
        records=sum(item.records or 0 for item in leftovers),
    )


def _describe_records(leftovers: Sequence[Leftover]) -> str:
    records = format_quantity(sum(item.records or 0 for item in leftovers), "record")
    return f"{records} of {format_names(sorted({item.topic for item in leftovers}))}"


def _has_stale_checksums(backup: Backup) -> bool:
    return any(item.code == "backup_checksum_mismatch" for item in backup.plan.findings)


def _get_path_in_archive(backup: Backup) -> str:
    """Return the backup's path inside its archive, with the leading slash."""
    archive = backup.source.archive if backup.source else None
    return backup.name.removeprefix(archive) if archive else ""


def _build_commands(
    directory: DirectorySalvage, backup: Backup, context: CommandContext, *, execute: bool
) -> tuple[str | None, str]:
    """Return the command that unpacks the backup (if needed), and the one that installs it.

    Raises :class:`output_folder.NoOutputDirectory`.
    """
    backup_archive = backup.source.archive if backup.source else None
    written = output_folder.sum_file_sizes(backup.evidence) if backup_archive else 0
    need = output_folder.SpaceNeeded(written, output_folder.sum_file_sizes(directory.evidence))
    unpack = None
    source = backup.name
    if backup_archive:
        folder = context.choose_new_path("unpacked", need)
        tool, target_option = (
            ("unzip -qo", "-d") if detect_file_type(backup_archive) == "zip" else ("tar -xf", "-C")
        )
        extract = f"{tool} {quote(backup_archive)} {target_option} {quote(folder)}"
        unpack = f"mkdir -p {quote(folder)} && {extract}"
        source = os.path.normpath(folder + _get_path_in_archive(backup))
    archive = context.choose_new_path("archive", need)
    return unpack, cutover.replace_command(
        context.log_dir, source, archive, context.config, execute=execute
    )


def _describe_risk(plan: Plan, comparison: Comparison, context: CommandContext) -> str | None:
    """Say why a broker on the backup may serve fewer records, deleted records, or more clients."""
    backup = comparison.backup
    own_topics, backup_topics = plan.manifest.by_name, backup.plan.manifest.by_name
    # Each truncation raises a topic's lifecycle epoch, and a ``newer`` topic has a higher one in
    # the backup. But recreating a topic resets its epoch, so the backup may still be the older
    # side, unless it is ahead in the log of another topic.
    newer = [
        topic
        for topic in own_topics
        if topic in backup_topics and comparison.find_relation(topic) == "newer"
    ]
    if newer and not comparison.is_backup_ahead:
        return (
            "it is unknown whether somebody has since deleted "
            f"and created {format_names(newer)} again"
        )
    if changed := [
        topic
        for topic in own_topics
        if topic in backup_topics and own_topics[topic].policy != backup_topics[topic].policy
    ]:
        return f"it has other settings for {format_names(changed)}"
    expiring = retention.find_expiring_topics(backup.evidence, backup.plan, context.settings)
    return f"retention may delete records of {format_names(expiring)}" if expiring else None
