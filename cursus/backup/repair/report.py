"""Format what ``cursus repair`` prints. The caller escapes each line."""

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus.backup.repair.run import Request, Result
from cursus.console.name_lists import join_first
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity, format_range
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.repair.originals import RecordRange
from cursus.evidence.repair.passed_records import warn_of_passed_records
from cursus.evidence.repair.plan import AFTER_BAD_BLOCKS
from cursus.replay.checks.repeated_records import RECORDS_REPEATED
from cursus.replay.verdict_text import format_location

_MAX_ROWS: Final = 20
_MAX_FINDINGS: Final = 3


def format_refusal(request: Request, result: Result) -> Iterator[str]:
    """Yield why no repair is possible, and where to go on."""
    repair = result.repair
    if repair.plan.release.age == "later":
        yield (
            f"NOT REPAIRED: a later release of Cursus wrote {request.log_dir} "
            f"({repair.plan.release.formats[0]}), and this command cannot check such formats."
        )
    elif unmatched := repair.originals.unmatched:
        yield (
            "NOT REPAIRED: the checksums may belong to other logs, so they prove nothing: "
            f"{join_first(unmatched)}."
        )
    else:
        yield f"NOT REPAIRED: {request.log_dir} would still be damaged."
        for item in repair.damage[:_MAX_FINDINGS]:
            yield f"  {format_location(item, length=False)}: {item.message.removesuffix('.')}."
        if (more := len(repair.damage) - _MAX_FINDINGS) > 0:
            yield f"  … and {more:,} more"
        if without_copy := repair.originals.without_copy:
            searched = format_quantity(len(result.copies), "copy", "copies")
            yield f"These records are in no copy ({searched} searched):"
            yield from _list_rows(without_copy)
            series = request.settings.get("backup_series_dir")
            if series and not any(is_inside(series, it) for it in request.sources):
                yield f"To search your series too, first add: --from {quote(series)}"
        elif any(item.code == RECORDS_REPEATED for item in repair.damage):
            yield "A repair keeps all offsets, so only a recovery can leave out repeated records."
        else:
            yield "A repair cures only records that have checksums, and no other files than logs."
    verdict = _format_verdict(request, result)
    yield f"Nothing was changed. For the steps of a recovery, run: {verdict}"


def format_result(request: Request, result: Result) -> Iterator[str]:
    """Yield what was repaired or would be, what stays missing, and what to do next."""
    repair, is_done = result.repair, request.execute
    logs = repair.originals.logs
    ranges = [item for log in logs for item in log.ranges]
    yield _format_headline(request, result, ranges)
    yield from _list_rows(ranges)
    if is_done and any(log.had_file for log in logs):
        yield f"The archive {request.archive} has the logs as they were."
    if result.accepted:
        yield f"These lost offsets {'now raise' if is_done else 'would raise'} no more alarms:"
        yield from _list_rows(result.accepted)
        yield "A backup may still have their records. To keep them, move it out of its series."
    if result.gaps:
        yield "These offsets stay missing:"
        yield from _list_rows(result.gaps)
        yield from _advise_on_gaps(request, result)
    elif request.sources and not (logs or result.accepted):
        yield f"To compare it with the copies, run: {_format_verdict(request, result)}"
    if not (logs or result.accepted):
        return
    for warning in repair.warn_of_unproven_ends():
        verdict = _format_verdict(request, result)
        yield f"{warning} A copy may have them, so before you start the broker, run: {verdict}"
    yield from warn_of_passed_records(result.passed)
    if unchecked := sum(repair.get_scan(log).unchecked_records for log in logs):
        yield (
            f"These logs also have {format_quantity(unchecked, 'record')} without a checksum, "
            "in which the same damage would go unnoticed. To compare them with the copies, run: "
            f"{_format_verdict(request, result)}"
        )
    for path in result.stuck_copies:
        yield (
            f"The live copy {path} has other bytes of a repaired log, so it cannot go on. "
            "Begin a new one in an empty directory, and keep the old one until then."
        )
    if result.lacks_reserve:
        yield (
            "The disk now has less free space than the broker needs to accept writes. "
            "Free up space, for example by moving the archive to another disk."
        )
    if result.has_bad_blocks:
        yield AFTER_BAD_BLOCKS
    yield _format_next_step(request, result)


def _advise_on_gaps(request: Request, result: Result) -> Iterator[str]:
    verdict = _format_verdict(request, result)
    if result.copy_for_recovery is None:
        yield (
            "A start can delete the checksums of missing records, so first try your other copies. "
            f"To see what the gaps mean, run: {verdict}"
        )
        return
    yield (
        f"The copy {result.copy_for_recovery} may have some of them. A repair needs all records of "
        f"a segment and its checksum file, but a recovery does not. For its steps, run: {verdict}"
    )
    if request.accept_loss:
        yield "So no loss is accepted. To accept it anyway, name no copy and no --config."


def _format_headline(request: Request, result: Result, ranges: Sequence[RecordRange]) -> str:
    repair = result.repair
    if not ranges:
        if result.accepted:
            headline = "LOSS ACCEPTED" if request.execute else "LOSS CAN BE ACCEPTED"
            return f"{headline}: no record comes back into {request.log_dir}, and all offsets stay."
        if repair.gaps:
            return f"NOT REPAIRED: a repair cannot bring back what {request.log_dir} is missing."
        return f"NOTHING TO REPAIR: the startup check finds no damage in {request.log_dir}."
    records = format_quantity(sum(item.records for item in ranges), "record")
    logs = format_quantity(len(repair.originals.logs), "log")
    what = f"{records} back into {logs} of {request.log_dir}"
    in_part = " IN PART" if repair.gaps else ""
    if request.execute:
        return f"REPAIRED{in_part}: put {what}. All offsets are as they were."
    return f"CAN BE REPAIRED{in_part}: a repair would put {what}. All offsets would stay."


def _format_next_step(request: Request, result: Result) -> str:
    if not request.execute:
        stop = "stop the broker, and " if result.repair.plan.in_use else ""
        options = (
            "--execute"
            if request.archive or not result.repair.originals.logs
            else "--archive NEW_DIR --execute"
        )
        return f"Nothing was changed. To do this, {stop}run the command again with {options}."
    start = "If you accept the gaps, start" if result.gaps else "Start"
    # A series goes on only after its records are back. A new one sets its backups aside.
    again = "once with --new-series" if result.accepted else "again"
    return f"{start} the broker. If a nightly backup has found the damage, then run it {again}."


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


def _format_verdict(request: Request, result: Result) -> str:
    options = [f"--config {quote(request.config_file)}"] if request.config_file else []
    options += (f"--fill-from {quote(os.path.abspath(path))}" for path in request.sources)
    return " ".join(["inspect-db verdict", quote(request.log_dir), *options])
