"""Word what ``cursus repair`` prints. The caller escapes each line.

The lines about what a rebuild loses come from the inspector, which also writes them to its report.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cursus.backup import replace_plan
from cursus.backup.repair.in_place import PutBack
from cursus.backup.repair.places import RebuildFolder
from cursus.backup.repair.request import Request
from cursus.backup.replace import Replacement
from cursus.console.name_lists import join_with_and
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity, format_range
from cursus.evidence import recovery_report
from cursus.evidence.repair.originals import RecordRange
from cursus.evidence.repair.passed_records import warn_of_passed_records
from cursus.evidence.repair.plan import AFTER_BAD_BLOCKS
from cursus.evidence.repair_messages import Decision
from cursus.evidence.restores import read_restore_history
from cursus.formats.recovery import restore_history
from cursus.host import mounts
from cursus.replay.record_counts import count_without_markers

_MAX_ROWS: Final = 20


# -- no repair ---------------------------------------------------------------------------


def describe_healthy(request: Request, decision: Decision) -> Iterator[str]:
    """Yield the result for a directory that needs no command."""
    yield f"NOTHING TO REPAIR: the startup check finds no damage in {request.log_dir}."
    # A run that was killed just before its end has not printed its result.
    for _, last in list(restore_history.decode(read_restore_history(request.log_dir)))[-1:]:
        if last.kind == "rebuild" and last.source:
            path = recovery_report.text_report_path(last.source)
            yield f"The report of its last rebuild is {path}."
    yield from _mention_copies(decision)


def describe_empty(request: Request) -> Iterator[str]:
    """Yield the result for a directory without data, which an unmounted volume looks like too."""
    yield f"NOT REPAIRED: {request.log_dir} has no topics, so nothing shows that it is intact."
    yield (
        "Start the broker only if it is new. Otherwise check the path, mount its volume, or pass "
        "a backup with --from."
    )


def describe_refusal(request: Request, decision: Decision) -> Iterator[str]:
    """Yield the headline for a directory that this command cannot cure."""
    if decision.remedy == "recover":
        yield (
            f"NOT REPAIRED: the offsets of {request.log_dir} cannot be kept, because it has the "
            "formats of another release, or no copy has its manifest. Use `inspect-db recover`, "
            "which gives the records new offsets."
        )
    else:
        yield f"NOT REPAIRED: {request.log_dir} needs steps that this command does not take."


def refer_to_verdict(decision: Decision) -> Iterator[str]:
    """Yield the last line of a refusal."""
    yield f"Nothing was changed. For the whole verdict, run `{decision.verdict_command}`."


def describe_unfinished(request: Request) -> Iterator[str]:
    """Yield the plan for a directory in which an earlier run was interrupted."""
    yield f"CAN BE REPAIRED: an earlier run has begun to install the rebuilt {request.log_dir}."
    yield f"No broker starts until you finish it: {request.format_command(accept_loss=False)}"


# -- a loss ------------------------------------------------------------------------------


def announce_loss(request: Request) -> Iterator[str]:
    """Yield the headline of a run that stops because of a loss."""
    yield f"NEEDS --accept-loss: a repair of {request.log_dir} would lose what is listed below."


def ask_for_consent(request: Request, decision: Decision, plan: Iterable[str]) -> Iterator[str]:
    """Yield the operator's choices, below the list of losses."""
    yield from plan
    yield "Nothing was changed. If you have another copy, add it with --from."
    if not (request.series or request.no_backups):
        yield "With --config, the setting backup_series_dir names your backups and live copy."
    stop = "stop the broker, and " if decision.plan.in_use else ""
    yield f"To accept the loss, {stop}run: {request.format_command(accept_loss=True)}"


# -- a repair in place -------------------------------------------------------------------


def announce_put_back(request: Request, found: PutBack) -> Iterator[str]:
    """Yield the headline and the records, for a run that has not stopped."""
    if request.execute:
        yield f"REPAIRED: put {_count_put_back(request, found)}. All offsets are as they were."
    else:
        what = _count_put_back(request, found)
        yield f"CAN BE REPAIRED: a repair would put {what}. All offsets would stay."
    yield from _list_rows(_list_ranges(found))


def describe_put_back(request: Request, found: PutBack) -> Iterator[str]:
    """Yield what a run that stops would have done."""
    yield f"The repair would put {_count_put_back(request, found)}:"
    yield from _list_rows(_list_ranges(found))


def advise_on_put_back(
    request: Request, decision: Decision, found: PutBack, archive: str
) -> Iterator[str]:
    """Yield where the damaged logs are, and the warnings."""
    repair, verdict = found.repair, f"`{decision.verdict_command}`"
    if found.archives_logs:
        yield f"The archive {archive} {'has' if request.execute else 'would get'} the damaged logs."
        yield from _warn_of_volatile_disk(archive, request.log_dir)
    for warning in repair.warn_of_unproven_ends():
        yield f"{warning} A copy may have them, so before you start the broker, run {verdict}."
    yield from warn_of_passed_records(found.passed)
    if unchecked := sum(repair.get_scan(log).unchecked_records for log in repair.originals.logs):
        yield (
            f"These logs also have {format_quantity(unchecked, 'record')} without a checksum, in "
            f"which the same damage would go unnoticed. To compare them with copies, run {verdict}."
        )


def _list_ranges(found: PutBack) -> list[RecordRange]:
    return [item for log in found.repair.originals.logs if not log.marker for item in log.ranges]


def _count_put_back(request: Request, found: PutBack) -> str:
    ranges, plan = _list_ranges(found), found.repair.plan
    records = sum(
        count_without_markers(plan, it.key, it.first, it.last, it.records) for it in ranges
    )
    counts = {
        "record": records,
        "transaction marker": sum(it.records for it in ranges) - records,
        "compaction marker": sum(bool(log.marker) for log in found.repair.originals.logs),
    }
    amounts = [format_quantity(count, noun) for noun, count in counts.items() if count]
    what = join_with_and(amounts) if amounts else "the original bytes"
    logs = format_quantity(len(found.repair.originals.logs), "log")
    return f"{what} back into {logs} of {request.log_dir}"


def _list_rows(ranges: Sequence[RecordRange]) -> Iterator[str]:
    ranges = sorted(ranges, key=lambda it: (it.key, it.first))
    for item in ranges[:_MAX_ROWS]:
        origin = f", from {item.copy.log_dir}" if item.copy else ""
        offsets = format_range("offset", item.first, item.last)
        yield f"  {item.key[0]}/{item.key[1]}: {offsets}{origin}"
    if len(ranges) > _MAX_ROWS:
        others = dict.fromkeys(item.copy.log_dir for item in ranges[_MAX_ROWS:] if item.copy)
        origins = f", from {', '.join(others)}" if others else ""
        yield f"  … and {len(ranges) - _MAX_ROWS:,} more{origins}"


# -- a rebuild ---------------------------------------------------------------------------


def announce_rebuild(request: Request, *, has_losses: bool) -> Iterator[str]:
    """Yield the headline, for a run that has not stopped."""
    headline = "REPAIRED" if request.execute else "CAN BE REPAIRED"
    verb = "is" if request.execute else "would be"
    loss = "apart from the loss below" if has_losses else "and no new loss was found"
    yield f"{headline}: {request.log_dir} {verb} rebuilt. Every offset stays, {loss}."


def describe_rebuild(request: Request, folder: RebuildFolder) -> Iterator[str]:
    """Yield what a rebuild would do with the old files."""
    yield f"The rebuild would keep the old files in the archive {folder.damaged}."
    yield from _warn_of_volatile_disk(folder.path, request.log_dir)


def locate_old_files(folder: RebuildFolder, job: Replacement) -> Iterator[str]:
    """Yield where the archive is, and the warnings about the owners and modes of the files."""
    log_dir = job.paths.log_dir
    yield f"The archive {folder.damaged} has the old files."
    yield f"The report is {recovery_report.text_report_path(folder.new_dir)}."
    if os.path.isdir(folder.salvage):
        yield f"Any readable records that were left out are in {folder.salvage}."
    yield from _warn_of_volatile_disk(folder.path, log_dir)
    warnings = (
        *job.archive_attributes.warnings(folder.damaged),
        *job.new_attributes.warnings(log_dir),
    )
    yield from (f"WARNING: {text}." for text in warnings)
    yield from replace_plan.describe_directory_fix(job)


# -- the end -----------------------------------------------------------------------------


def describe_next_step(
    request: Request,
    decision: Decision | None,
    *,
    has_losses: bool,
    lacks_reserve: bool,
    concerns_applications: bool,
) -> Iterator[str]:
    """Yield the last lines of a repair that is done or possible."""
    if decision and decision.has_bad_blocks:
        yield AFTER_BAD_BLOCKS
    if not request.execute:
        stop = "stop the broker, and " if decision and decision.plan.in_use else ""
        command = request.format_command(accept_loss=has_losses)
        yield f"Nothing was changed. To do this, {stop}run: {command}"
        return
    if lacks_reserve:
        yield (
            "The disk now has less free space than the broker needs to accept writes. "
            "Free up space, for example by moving the archive to another disk."
        )
    yield replace_plan.STOP_APPLICATIONS if concerns_applications else "Start the broker."


def _mention_copies(decision: Decision) -> Iterator[str]:
    if decision.is_behind_copy:
        yield f"A copy may have data that it lacks. To see which, run `{decision.verdict_command}`."
    if decision.offers:
        yield (
            "No repair puts back what was removed on purpose, or what later writes contradict, "
            "such as events whose versions were used again. You can still save it from the copy:"
        )


def _warn_of_volatile_disk(archive: str, log_dir: str) -> Iterator[str]:
    if warning := mounts.archive_warning(archive, log_dir):
        yield f"WARNING: {warning}. Keep {quote(archive)} on a persistent disk."
