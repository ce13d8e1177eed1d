"""Recover storage that cannot keep its offsets, by a clean bootstrap.

1. Export the readable records to a directory, the *salvage*. ``salvage_report`` says what was
   saved, lost, or taken from backups.
2. Start a temporary private broker on an empty log directory, send it these records, and commit the
   exact consumer offsets. ``restore_plan`` says what was sent.
3. Stop that broker, give the records their original times, and verify the directory.
4. Write the consumer offsets to files. Those that need a decision get a step for the operator.
"""

import asyncio
import os
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from cursus import restore
from cursus.console.display import safe_text
from cursus.console.name_lists import format_names
from cursus.console.progress import stage
from cursus.formats.metadata import access_risks
from cursus.formats.recovery import positions
from cursus.formats.recovery.salvage_report import Report
from cursus.host.private_files import PRIVATE_DIRECTORY
from inspect_db.bootstrap import cutover
from inspect_db.check.steps import PlannedStep, add_notes
from inspect_db.failure import Failure
from inspect_db.incident import applications
from inspect_db.recovery import finalise
from inspect_db.recovery.build import Build, review_definitions
from inspect_db.recovery.checksum_files import rewrite_slots
from inspect_db.recovery.missing import list_missing_after_translation
from inspect_db.recovery.private_broker import PrivateBroker
from inspect_db.recovery.request import RecoveryRequest
from inspect_db.recovery.restore_step import restore_salvage
from inspect_db.recovery.settings import add_undefined_topics
from inspect_db.recovery.work_dir import StagingDirectory
from inspect_db.salvage.backups.passed_records import read_passed_records
from inspect_db.salvage.metadata.later_release import ask_to_set_up
from inspect_db.salvage.run import OpenSalvage


def build(request: RecoveryRequest, salvage: OpenSalvage, staging: StagingDirectory) -> Build:
    """Write the salvage, and restore it into the new directory. Raises :class:`Failure`."""
    directory = salvage.directory
    request.require_free_space(cutover.estimate_recovery_bytes(directory.evidence.entries))
    staging.times_dir.mkdir(PRIVATE_DIRECTORY)
    directory.times_dir = staging.times_dir
    report = salvage.write(staging.salvage)
    advice = [
        *ask_to_set_up(report.later_omissions),
        *applications.list_notes_from_report(directory, report, request.paths.salvage),
    ]
    restore_plan = _restore(request, salvage, staging, report)
    with stage("validating the new directory"):
        rewrite_slots(staging.log_dir, restore_plan, staging.times_dir)
        finalise.copy_history(salvage.source, staging.log_dir)
        finalise.seal(staging.log_dir)
        startup_plan = finalise.verify(staging.log_dir, restore_plan)
    _write_offset_files(staging, report, restore_plan)
    definitions = [item.definition for item in restore_plan.topics]
    settings = review_definitions(request, directory, report, definitions)
    topics = finalise.count_topics(startup_plan)
    logins = _list_logins(restore_plan, access_risks.policies_by_topic(definitions))
    return Build(
        salvage_report=report,
        startup_plan=startup_plan,
        settings=settings,
        missing=list(
            list_missing_after_translation(report, restore_plan, topics, settings.guessed_topics)
        ),
        advice=advice,
        list_steps=partial(_list_steps, request, report, restore_plan, logins, advice),
        why_offsets_change=explain_new_offsets(salvage),
        notes=list(_list_notes(report, restore_plan)),
        positions_file=None if restore_plan.positions is None else request.paths.positions,
        logins=logins,
        committed_groups=tuple(
            sorted({item.group for item in restore_plan.committed_positions if item.offset})
        ),
        uncommitted_groups=_list_uncommitted_groups(restore_plan)
        if request.commits_offsets
        else (),
    )


def explain_new_offsets(salvage: OpenSalvage) -> str:
    """Say why this storage cannot keep its offsets, as a clause."""
    directory = salvage.directory
    if directory.plan.release.age == "later":
        return "a later release of upstream Cursus wrote this storage"
    if directory.plan.release.age == "older":
        return "this storage is from before the current formats"
    if salvage.source.kind == "topic":
        return "the source is only the directory of one topic"
    if not (directory.has_manifest or directory.backup_definitions):
        return "the manifest is lost, and no copy has it"
    return "some records are not in the current format"


def _restore(
    request: RecoveryRequest, salvage: OpenSalvage, staging: StagingDirectory, report: Report
) -> restore.Plan:
    """Send the salvage to the private broker."""
    # Backups and the journal can add any amount, which the first estimate does not know.
    files = (os.path.join(staging.salvage, it.file) for it in report.partitions if it.records)
    request.require_free_space(sum(map(os.path.getsize, files)))
    expected = add_undefined_topics(request.expected, salvage.source, report)
    os.mkdir(staging.log_dir, PRIVATE_DIRECTORY)
    try:
        saved = restore.Salvage(staging.salvage)
    except restore.RestoreError as error:
        raise Failure("; ".join(error.args)) from error
    broker = PrivateBroker(staging, request.broker_settings)
    return asyncio.run(
        restore_salvage(broker, saved, expected, commits_offsets=request.commits_offsets)
    )


def _write_offset_files(
    staging: StagingDirectory, salvage_report: Report, restore_plan: restore.Plan
) -> None:
    """Write one file for each kind of consumer offsets (*positions*).

    The new broker numbers the records from 0, so the plan has translated the offsets. Its
    ``positions`` are exact. The ``unreliable_groups`` have lost theirs, and have two substitutes:
    ``fallback_positions`` come from earlier commits and only redeliver records, whereas
    ``unproven_positions`` may skip some. Each file also has a digest of the last record of each
    partition, which identifies the log that the offsets belong to.
    """
    exact, earlier = restore_plan.positions, restore_plan.fallback_positions
    last_records = restore_plan.last_records
    if exact is not None:
        content = positions.encode(exact, last_records, restore_plan.unreliable_groups)
        staging.add_to_salvage(positions.FILE_NAME, content)
    if earlier:
        content = positions.encode(earlier, last_records)
        staging.add_to_salvage(restore_plan.dated_file_name, content)
    # If groups of both kinds exist, one file lets the operator restore them in one step.
    steps_use_combined_file = (
        _summarize_offsets(salvage_report, restore_plan).file_name == positions.ALL_NAME
    )
    if steps_use_combined_file:
        combined = [*(exact or ()), *earlier]
        names = {item.group for item in combined}
        groups_without_offsets = {
            name: why for name, why in restore_plan.unreliable_groups.items() if name not in names
        }
        content = positions.encode(combined, last_records, groups_without_offsets)
        staging.add_to_salvage(positions.ALL_NAME, content)
    if restore_plan.unproven_positions:
        content = positions.encode(restore_plan.unproven_positions, last_records)
        staging.add_to_salvage(positions.UNPROVEN_NAME, content)


def _list_uncommitted_groups(restore_plan: restore.Plan) -> tuple[str, ...]:
    """Return the groups with saved offsets above 0 that the recovery has not committed."""
    saved = {
        *(restore_plan.positions or ()),
        *restore_plan.fallback_positions,
        *restore_plan.unproven_positions,
    }
    rest = saved.difference(restore_plan.committed_positions)
    return tuple(sorted({item.group for item in rest if item.offset}))


def _list_logins(
    restore_plan: restore.Plan, policies: access_risks.Policies
) -> dict[str, tuple[str, ...]]:
    """Return who may read each protected topic. Only they can restore its consumer offsets."""
    exact = set(restore_plan.positions or ())
    if not any(item.offset for item in exact.difference(restore_plan.committed_positions)):
        exact.difference_update(restore_plan.committed_positions)  # no step uses their file
    topics = sorted({item.topic for item in (*exact, *restore_plan.fallback_positions)})
    readers = {topic: access_risks.allowed_readers(policies[topic]) for topic in topics}
    return {topic: names for topic, names in readers.items() if names is not None}


def _list_notes(salvage_report: Report, restore_plan: restore.Plan) -> Iterator[str]:
    """Yield those notes of the restore that repeat nothing of the salvage, and no listed loss."""
    reported = {
        *salvage_report.notes,
        *salvage_report.old_format_limits,
        *restore_plan.missing_data_notes,
    }
    # A note that ends with the directory of possibly corrupt records repeats a listed loss.
    files = (item.doubtful_file for item in salvage_report.partitions if item.doubtful_file)
    doubtful_suffixes = tuple(f"/{os.path.dirname(file)}" for file in files)
    yield from (
        text
        for text in restore_plan.notes
        if not (text in reported or text.endswith(doubtful_suffixes))
    )


def _list_steps(
    request: RecoveryRequest,
    salvage_report: Report,
    restore_plan: restore.Plan,
    logins: Mapping[str, tuple[str, ...]],
    advice: Sequence[str],
    log_dir: str,
) -> list[PlannedStep]:
    steps = cutover.list_steps(
        log_dir,
        request.paths,
        request.settings,
        _summarize_offsets(salvage_report, restore_plan),
        config=request.config,
        older_release=bool(salvage_report.older_release),
        later_release=bool(salvage_report.later_release),
    )
    if logins:  # only a finished recovery knows them
        note = f"These topics need a login: {safe_text(access_risks.describe_logins(logins))}."
        steps = add_notes(steps, "offsets", "connection", note)
    if closed := [topic for topic, readers in logins.items() if not readers]:
        note = f"First admit a reader to {format_names(closed)} with `cursus topic alter`."
        steps = add_notes(steps, "offsets", "connection", safe_text(note))
    return add_notes(steps, "applications", "before", *map(safe_text, advice))


def _summarize_offsets(
    salvage_report: Report, restore_plan: restore.Plan
) -> cutover.RestorableOffsets:
    """Count the records that restoring the consumer offsets saves the groups from reprocessing."""
    # New logs begin at 0, so an offset is also the number of records that a group skips.
    exact = sum(item.offset for item in restore_plan.positions or ())
    earlier = sum(item.offset for item in restore_plan.fallback_positions)
    return cutover.RestorableOffsets(
        exact,
        earlier,
        salvage_report.fallback_positions,
        salvage_report.topics_committed_past_end,
        read_passed_records(salvage_report),
        spared_by_commits=sum(item.offset for item in restore_plan.committed_positions),
        exact_groups=salvage_report.groups,
    )
