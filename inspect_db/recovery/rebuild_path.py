"""Recover storage in the current formats with its offsets, and without a broker.

``rebuild`` plans and writes the new directory. The *salvage* beside it has only what that directory
lacks: uncertain records, rejected versions, incomplete transactions, and the events that are *held
back* because an earlier event of their aggregate is lost.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import structs

from cursus.console.name_lists import format_names
from cursus.console.progress import stage
from cursus.evidence.repair.passed_records import warn_of_passed_records
from cursus.formats.recovery import positions, salvage_report
from cursus.formats.recovery.salvage_report import Report
from cursus.host.private_files import PRIVATE_DIRECTORY
from inspect_db.bootstrap import cutover
from inspect_db.check.assessment import Step
from inspect_db.failure import Failure
from inspect_db.incident import applications, offers
from inspect_db.incident.way_out import CommandContext
from inspect_db.recovery import finalise
from inspect_db.recovery.build import Build, review_definitions
from inspect_db.recovery.missing import list_missing_after_rebuild
from inspect_db.recovery.rebuild.store import Rebuild, plan_rebuild
from inspect_db.recovery.request import RecoveryRequest
from inspect_db.recovery.result import Missing
from inspect_db.recovery.settings import SettingsReview
from inspect_db.recovery.work_dir import StagingDirectory
from inspect_db.salvage.run import OpenSalvage
from inspect_db.salvage.writing.lines import write_records

_OFFSETS_STAY: Final = (
    "--no-commit-offsets is impossible, because this storage is in the current formats, so its "
    "groups keep their offsets. To read a topic again, give its consumers a new group name"
)


class _Planned(NamedTuple):
    report: Report
    rebuild: Rebuild
    settings: SettingsReview
    missing: tuple[Missing, ...]


class Preview(NamedTuple):
    """The fields of these names that the report of a rebuild would have."""

    missing: tuple[Missing, ...]
    stays_out: tuple[Step, ...]


def preview(request: RecoveryRequest, salvage: OpenSalvage) -> Preview:
    """Return what :func:`build` would leave out once the broker has stopped, and write nothing."""
    return Preview(
        _plan(request, salvage, target=None).missing, _list_staying_out(request, salvage)
    )


def build(request: RecoveryRequest, salvage: OpenSalvage, staging: StagingDirectory) -> Build:
    """Write the salvage and the new directory. Raises :class:`Failure`."""
    if not request.commits_offsets:
        raise Failure(_OFFSETS_STAY)
    with salvage.create_directory(staging.salvage) as target:
        report, rebuild, settings, missing = _plan(request, salvage, target)
        request.require_free_space(rebuild.size, runs_broker=False)
        _save_held_back(target, rebuild)
        salvage.finish(target, report)
    _write_offset_files(staging, report)
    with stage("writing the new directory"):
        os.mkdir(staging.log_dir, PRIVATE_DIRECTORY)
        rebuild.write(Path(staging.log_dir))
    with stage("validating the new directory"):
        finalise.copy_history(salvage.source, staging.log_dir)
        finalise.seal(staging.log_dir, with_checksums=not request.is_installed_at_once)
        startup_plan = finalise.verify(staging.log_dir)
        rebuild.verify(startup_plan)
    advice = list(_advise(request, salvage, report, rebuild))
    return Build(
        salvage_report=report,
        startup_plan=startup_plan,
        settings=settings,
        missing=missing,
        stays_out=_list_staying_out(request, salvage),
        advice=advice,
        list_steps=lambda old: cutover.list_rebuild_steps(
            old, request.paths, request.config, concerns_applications=bool(advice)
        ),
    )


def _plan(request: RecoveryRequest, salvage: OpenSalvage, target: Path | None) -> _Planned:
    """Decide everything. Only the left-out records are written, and only with a ``target``."""
    directory = salvage.directory
    report = salvage.build_report(directory.save_left_out(target))
    with stage("planning the new directory"):
        rebuild = plan_rebuild(directory, report.partitions, request.expected, request.settings)
    # Only the rebuild knows at which offsets the groups continue.
    passed = (*rebuild.passed_records, *salvage.find_passed_in_renamed())
    report = structs.replace(report, only_left_out=True, passed_records=passed)
    settings = review_definitions(request, directory, report, rebuild.definitions)
    given = request.expected.policies.keys() if request.expected else set()
    outdated = sorted({*directory.backup_definitions, *settings.outdated_topics} - given)
    # A log without any record left cannot show who wrote it.
    plain_logs = {
        key
        for key, log in rebuild.logs.items()
        if log.losses and log.records and not directory.commit_history.may_be_transactional(key)
    }
    missing = list_missing_after_rebuild(
        report, rebuild, settings.guessed_topics, outdated, plain_logs
    )
    return _Planned(report, rebuild, settings, tuple(missing))


def _list_staying_out(request: RecoveryRequest, salvage: OpenSalvage) -> tuple[Step, ...]:
    context = CommandContext(request.source, request.settings, request.fill_from)
    return offers.select_staying_out(offers.list_offers(salvage.directory, context, rebuilds=True))


def _save_held_back(target: Path, rebuild: Rebuild) -> None:
    """Save the events as lines that ``cursus produce --jsonl`` takes, and their snapshots."""
    for log in rebuild.logs.values():
        events = ((it, it.offset) for it in log.held_back_records)
        write_records(target, salvage_report.HELD_BACK, log.key, events)
        snapshots = ((it, None) for it in log.held_back_snapshots)
        write_records(target, salvage_report.HELD_BACK_SNAPSHOTS, log.key, snapshots)


def _write_offset_files(staging: StagingDirectory, report: Report) -> None:
    """Write the files for ``cursus offset reset --from``, which a script may run on both paths."""
    staging.add_to_salvage(positions.FILE_NAME, positions.NOTHING_TO_RESTORE)
    unproven = [
        positions.Position(group.group, *key, offset, old_offset=offset)
        for group in report.unproven_positions
        for key, offset in group.offsets_by_partition().items()
    ]
    if unproven:
        staging.add_to_salvage(positions.UNPROVEN_NAME, positions.encode(unproven, ()))


def _advise(
    request: RecoveryRequest, salvage: OpenSalvage, report: Report, rebuild: Rebuild
) -> Iterator[str]:
    """Yield what the owners of the applications must know or do."""
    salvage_dir = request.paths.salvage
    yield from applications.list_notes_from_report(salvage.directory, report, salvage_dir)
    if any(log.held_back for log in rebuild.logs.values()):
        yield (
            f"The held back events are in {os.path.join(salvage_dir, salvage_report.HELD_BACK)}. "
            'To put them back, follow "Keep the events after a lost one" in docs/salvage.md before '
            "any application appends to their aggregates."
        )
    if topics := rebuild.renewed_topics:
        yield (
            f"The records of {format_names(topics)} may be from before a truncation, so their "
            "offsets may have named other records since. Check the applications that store offsets."
        )
    yield from warn_of_passed_records(report.passed_records or ())
    if topics := report.topics_committed_past_end:
        yield (
            f"Groups had read beyond the end of {format_names(topics)}. If producers wrote there "
            "after the loss and before this recovery, these groups have skipped the new records."
        )
    if report.unproven_positions:
        file = os.path.join(salvage_dir, positions.UNPROVEN_NAME)
        yield (
            f"With `cursus offset reset --from` and {file}, groups repeat less, but that file "
            f"{positions.UNPROVEN_RISK}."
        )
