"""Check one source for ``inspect-db fleet``, and produce its line of the status table.

That command checks the storage of many brokers, and can export it as Parquet. A *source* is one
broker's log directory, an archive of it, or an SQLite database that was built from it. The modules
``processes`` and ``cluster`` call :func:`examine` with a :class:`Task` for each source.

A line's status is normally the *verdict* of the startup check: whether a broker would start. But
``starts_clean`` becomes ``unconfirmed`` if the source is empty, in use, incomplete or
old. A ``Judgement`` holds the verdict and the problems that were found. Its
``first_cause`` is the first problem that leads to the verdict.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from cursus.console.terminal import format_quantity
from cursus.evidence.checksums import find_backup_change
from cursus.formats import timestamps
from cursus.replay.later_start import erases_records
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.release import WRITER, Release
from cursus.replay.verdicts import first_cause
from inspect_db import sources
from inspect_db.check.judgement import Judgement, judge
from inspect_db.failure import Failure
from inspect_db.fleet.exports import ExportResult, NotReplaced, export
from inspect_db.incident.verdict import EXIT_CODES, check_and_assess, finding_json
from inspect_db.load.options import BuildOptions

#: The exit code of each status, from the worst to the best. A source that was not examined comes
#: first, so that no other line hides it from a script.
STATUSES: Final = {
    "unreadable": 1,
    **{name: EXIT_CODES[name] for name in ("refuses", "undetermined", "starts_with_damage")},
    "unconfirmed": EXIT_CODES["undetermined"],
    **{name: EXIT_CODES[name] for name in ("starts_with_repairs", "starts_clean")},
}
_DAY: Final = 86_400 * timestamps.SECOND


@dataclass(frozen=True, slots=True)
class Task:
    """A request to check the absolute path ``source``, and to export it if ``folder`` is set.

    ``force`` lets an empty or partly unreadable source replace an earlier export.

    ``build_only_options`` names the user's options that have no effect on an existing database.
    """

    source: str
    options: BuildOptions
    folder: str | None = None
    force: bool = False
    build_only_options: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StatusLine:
    """The result for one source. Values that are not known are ``None``.

    ``verdict`` is what ``inspect-db verdict`` says. ``built_at`` is set if the source is a
    database.
    """

    source: str
    status: str
    reason: str
    verdict: str | None = None
    first_cause: dict[str, Any] | None = None
    in_use: bool | None = None
    built_at: str | None = None
    exported_rows: int | None = None


def make_unreadable_line(task: Task, reason: str) -> StatusLine:
    """Return the line for a source that could not be checked."""
    export_note = "; an earlier export of it may remain" if task.folder else ""
    return StatusLine(task.source, "unreadable", reason + export_note)


def sort_worst_first(lines: Iterable[StatusLine]) -> list[StatusLine]:
    """Sort lines by status, and then by source."""
    order = list(STATUSES)
    return sorted(lines, key=lambda line: (order.index(line.status), line.source))


def examine(task: Task) -> StatusLine:
    """Run a task in this process. Every error becomes a line with the status ``unreadable``."""
    try:
        with sources.open_source(task.source) as source:
            exported = None
            if task.folder is None:
                judgement = _judge(source, task.options)
            else:
                exported = export(source, task.folder, task.options, task.source, force=task.force)
                judgement = exported.judgement
            built_at = judgement.built_at if source.kind == "database" else None
            return _build_line(task, judgement, built_at, exported)
    except NotReplaced as error:
        # The export has refused to replace an earlier one, and the message says why.
        return StatusLine(task.source, "unreadable", str(error))
    except Failure as error:
        return make_unreadable_line(task, str(error))
    except OSError as error:
        name = f"{error.filename}: " if error.filename else ""
        return make_unreadable_line(task, f"{name}{error.strerror or error}")
    except Exception as error:  # a bug in one source's task must not lose the other results
        return make_unreadable_line(task, f"{type(error).__name__}: {error}")


def _judge(source: sources.Source, options: BuildOptions) -> Judgement:
    """Return the result of ``inspect-db verdict``, which does not accept a topic directory."""
    if source.kind == "topic":
        return judge(source, options.config, options.as_of, allow_topic_directory=True)
    return check_and_assess(source, options.config, options.as_of)


def _build_line(
    task: Task, judgement: Judgement, built_at: str | None, exported: ExportResult | None
) -> StatusLine:
    """Build the line from the verdict, and list the reasons to doubt it."""
    # Partial evidence leaves the verdict open, but can still show a reason to refuse.
    cause = first_cause("refuses", judgement.findings) or judgement.first_cause
    doubts = _list_doubts(task, judgement, built_at, exported)
    reasons = [f"{cause.code} in {cause.path or 'the log directory'}"] if cause else []
    if any(map(erases_records, judgement.findings)):
        reasons.insert(0, "DO NOT START: that erases records")
    release = Release.of(judgement.findings)
    if release.is_judged_by_writer:
        reasons.append(f"judged for {WRITER}")
    elif release.age != "current":
        reasons.append(f"{'an older' if release.age == 'older' else 'a later'} release wrote it")
    notes = []
    if built_at and task.build_only_options:
        notes.append(
            "note: a database is used as it was built, "
            f"without {' and '.join(task.build_only_options)}"
        )
    is_unconfirmed = doubts and judgement.verdict == "starts_clean"
    return StatusLine(
        source=task.source,
        status="unconfirmed" if is_unconfirmed else judgement.verdict,
        reason="; ".join([*reasons, *doubts, *notes]),
        verdict=judgement.verdict,
        first_cause=finding_json(cause) if cause else None,
        in_use=judgement.in_use,
        built_at=built_at,
        exported_rows=sum(exported.rows.values()) if exported else None,
    )


def _list_doubts(
    task: Task, judgement: Judgement, built_at: str | None, exported: ExportResult | None
) -> list[str]:
    """List the reasons not to rely on the verdict alone."""
    doubts = []
    backup_change = find_backup_change(judgement.findings)
    loss_findings = find_signs_of_loss(judgement.findings)
    # A backup that fails its own checksums is a sign of loss too, but gets its own text below.
    is_only_possible = judgement.verdict != judgement.startup_verdict
    if is_only_possible and loss_findings != [backup_change]:
        loss = next((finding for finding in loss_findings if finding is not backup_change), None)
        detail = f": {loss.code} in {loss.path}".removesuffix(" in ") if loss else ""
        doubts.append(f"data may be missing{detail}")
    if backup_change:
        doubts.append(f"the backup has changed: {backup_change.code} in {backup_change.path}")
    if judgement.first_cause is None and judgement.holds_nothing:
        doubts.append("empty: no manifest and no topics")
    if exported and exported.unreadable_reason:
        doubts.append(f"the export is incomplete: {exported.unreadable_reason}")
    if judgement.in_use:
        doubts.append("a broker was using it")
    if built_at and (days := (task.options.as_of - timestamps.parse(built_at)) // _DAY) > 0:
        doubts.append(f"judged {format_quantity(days, 'day')} ago")
    return doubts
