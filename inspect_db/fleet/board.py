"""Check one source for ``inspect-db fleet``, and produce its line of the status table.

A *source* is one broker's evidence or database. ``processes`` and ``cluster`` call :func:`examine`
with a :class:`Task` for each. A line has the status ``starts_clean`` only if a broker would start
without repairs, nothing points to a loss, and the evidence is complete and recent. A clean verdict
with doubts has the status ``unconfirmed``.

A ``Judgement`` is the result of the startup check, and its *first cause* is the first finding that
leads to the verdict.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from cursus.console.terminal import counted
from cursus.evidence.checksums import changed_backup
from cursus.formats import timestamps
from cursus.replay.losses import signs_of_loss
from cursus.replay.release import Release
from inspect_db import sources
from inspect_db.check.judgement import Judgement, judge
from inspect_db.failure import Failure
from inspect_db.fleet.exports import Exported, NotReplaced, export
from inspect_db.incident.verdict import EXIT_CODES, finding_json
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

    ``force`` is as for an export. ``given`` names the user's options that apply only to a build.
    """

    source: str
    options: BuildOptions
    folder: str | None = None
    force: bool = False
    given: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Line:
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


def unreadable(task: Task, reason: str) -> Line:
    """Return the line for a source that could not be checked."""
    export_note = "; an earlier export of it may remain" if task.folder else ""
    return Line(task.source, "unreadable", reason + export_note)


def worst_first(lines: Iterable[Line]) -> list[Line]:
    """Sort lines by status, and then by source."""
    order = list(STATUSES)
    return sorted(lines, key=lambda line: (order.index(line.status), line.source))


def examine(task: Task) -> Line:
    """Run a task in this process. Every error becomes a line with the status ``unreadable``."""
    try:
        with sources.open_source(task.source) as source:
            exported = None
            if task.folder is None:
                judgement = judge(source, task.options.config, task.options.as_of, topic=True)
            else:
                exported = export(source, task.folder, task.options, task.source, force=task.force)
                judgement = exported.judged
            built_at = judgement.built_at if source.kind == "database" else None
            return _build_line(task, judgement, built_at, exported)
    except NotReplaced as error:
        return Line(task.source, "unreadable", str(error))
    except Failure as error:
        return unreadable(task, str(error))
    except OSError as error:
        name = f"{error.filename}: " if error.filename else ""
        return unreadable(task, f"{name}{error.strerror or error}")
    except Exception as error:  # a bug in one source's task must not lose the other results
        return unreadable(task, f"{type(error).__name__}: {error}")


def _build_line(
    task: Task, judgement: Judgement, built_at: str | None, exported: Exported | None
) -> Line:
    """Build the line from the verdict, and list the reasons to doubt it."""
    cause = judgement.first_cause
    doubts = []
    # ``changed`` is the finding that a backup differs from its checksums, if there is one.
    # ``signs`` are the findings that point to lost data.
    changed, signs = changed_backup(judgement.findings), signs_of_loss(judgement.findings)
    if cause is None and judgement.data_may_be_missing and signs != [changed]:
        first = [f": {sign.code} in {sign.path}" for sign in signs if sign is not changed][:1]
        doubts.append("data may be missing" + "".join(first).removesuffix(" in "))
    if changed:
        doubts.append(f"the backup has changed: {changed.code} in {changed.path}")
    if cause is None and judgement.holds_nothing:
        doubts.append("empty: no manifest and no topics")
    if exported and exported.unread:
        doubts.append(f"the export is incomplete: {exported.unread}")
    if judgement.in_use:
        doubts.append("a broker was using it")
    if built_at and (days := (task.options.as_of - timestamps.parse(built_at)) // _DAY) > 0:
        doubts.append(f"judged {counted(days, 'day')} ago")
    reasons = [f"{cause.code} in {cause.path or 'the log directory'}"] if cause else []
    if (age := Release.of(judgement.findings).age) != "current":
        reasons.append(f"{'an older' if age == 'older' else 'a later'} release wrote it")
    notes = []
    if built_at and task.given:
        notes.append(
            f"note: a database is used as it was built, without {' and '.join(task.given)}"
        )
    return Line(
        task.source,
        "unconfirmed" if doubts and judgement.verdict == "starts_clean" else judgement.verdict,
        "; ".join([*reasons, *doubts, *notes]),
        judgement.verdict,
        finding_json(cause) if cause else None,
        judgement.in_use,
        built_at,
        sum(exported.rows.values()) if exported else None,
    )
