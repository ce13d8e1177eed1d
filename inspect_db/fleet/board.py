"""The task for one source of a fleet, and the line that it gives.

A line is *healthy* only if a broker would start without repairs, nothing points to a loss, and the
evidence is complete and recent.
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
    """Judge the absolute path ``source``, and export it if ``folder`` is set.

    ``force`` is as for an export. ``given`` has the user's options that apply only to a build.
    """

    source: str
    options: BuildOptions
    folder: str | None = None
    force: bool = False
    given: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Line:
    """The answer for one source. Values that are not known are ``None``.

    ``verdict`` is what ``inspect-db verdict`` says. ``built_at`` belongs to a database.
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
    """The line of a source that has no answer."""
    kept = "; an earlier export of it may remain" if task.folder else ""
    return Line(task.source, "unreadable", reason + kept)


def worst_first(lines: Iterable[Line]) -> list[Line]:
    """Sort lines by status, and then by source."""
    order = list(STATUSES)
    return sorted(lines, key=lambda line: (order.index(line.status), line.source))


def examine(task: Task) -> Line:
    """Carry out a task in this process. Every error becomes a line."""
    try:
        with sources.opened(task.source) as source:
            done = None
            if task.folder is None:
                judged = judge(source, task.options.config, task.options.as_of, topic=True)
            else:
                done = export(source, task.folder, task.options, task.source, force=task.force)
                judged = done.judged
            built_at = judged.built_at if source.kind == "database" else None
            return _line(task, judged, built_at, done)
    except NotReplaced as error:
        return Line(task.source, "unreadable", str(error))
    except Failure as error:
        return unreadable(task, str(error))
    except OSError as error:
        name = f"{error.filename}: " if error.filename else ""
        return unreadable(task, f"{name}{error.strerror or error}")
    except Exception as error:  # a bug in one source's task must not cost the other answers
        return unreadable(task, f"{type(error).__name__}: {error}")


def _line(task: Task, judged: Judgement, built_at: str | None, done: Exported | None) -> Line:
    cause = judged.first_cause
    doubts = []
    changed, signs = changed_backup(judged.findings), signs_of_loss(judged.findings)
    if cause is None and judged.data_may_be_missing and signs != [changed]:
        first = [f": {it.code} in {it.path}" for it in signs if it is not changed][:1]
        doubts.append("data may be missing" + "".join(first).removesuffix(" in "))
    if changed:
        doubts.append(f"the backup has changed: {changed.code} in {changed.path}")
    if cause is None and judged.holds_nothing:
        doubts.append("empty: no manifest and no topics")
    if done and done.unread:
        doubts.append(f"the export is incomplete: {done.unread}")
    if judged.in_use:
        doubts.append("a broker was using it")
    if built_at and (days := (task.options.as_of - timestamps.parse(built_at)) // _DAY) > 0:
        doubts.append(f"judged {counted(days, 'day')} ago")
    reasons = [f"{cause.code} in {cause.path or 'the log directory'}"] if cause else []
    if (age := Release.of(judged.findings).age) != "current":
        reasons.append(f"{'an older' if age == 'older' else 'a later'} release wrote it")
    notes = []
    if built_at and task.given:
        notes.append(
            f"note: a database is used as it was built, without {' and '.join(task.given)}"
        )
    return Line(
        task.source,
        "unconfirmed" if doubts and judged.verdict == "starts_clean" else judged.verdict,
        "; ".join([*reasons, *doubts, *notes]),
        judged.verdict,
        finding_json(cause) if cause else None,
        judged.in_use,
        built_at,
        sum(done.rows.values()) if done else None,
    )
