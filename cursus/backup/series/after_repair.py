"""Let a series go on after a repair that may have given up records.

The first run that finds the repaired directory intact measures the ``surplus`` of each backup that
can have such records: the last good one, and those that never were good. An older good backup has
nothing that the last one lacks. ::

    The backup has                       The run      The backup
    nothing more                         passes       is deleted in its turn
    records that a repair can put back   fails        stays; the run names that repair
    data that no repair can put back     passes       is set aside, and never deleted
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cursus.backup import surplus
from cursus.backup.series import checks
from cursus.backup.series.decisions import Check, Outcome
from cursus.backup.series.request import Request
from cursus.backup.staging import Backup
from cursus.formats.recovery.series_names import Grade, Member


class Review(NamedTuple):
    """A check for each backup from before the repair, and the backups that must be ``kept``."""

    checks: Sequence[Check] = ()
    kept: Sequence[Member] = ()


def list_unreviewed(
    request: Request, new: Backup, earlier: Sequence[Member], references: Sequence[Member]
) -> list[Member]:
    """Return the backups from before a repair that no good run has compared with its result."""

    def predates_repair(member: Member) -> bool:
        return surplus.was_rebuilt_since(Path(request.folder, member.name), Path(new.path))

    if request.new_series or not all(map(predates_repair, references[:1])):
        return []
    candidates = (it for it in earlier if it in references or it.grade is not Grade.GOOD)
    return [it for it in candidates if not it.is_foreign and predates_repair(it)]


def review_backups(
    request: Request,
    settings: Mapping[str, Any],
    new: Backup,
    members: Sequence[Member],
    references: Sequence[Member],
) -> Review:
    """Compare each of these ``members`` with the ``new`` backup, which is intact."""
    results, kept = [], []
    for member in members:
        path = Path(request.folder, member.name)
        found = surplus.measure_surplus(path, Path(new.path))
        if found.kind == "restorable":
            # The new backup is not suspect, so the series also goes on if these records expire.
            text = (
                f"{member.name} has records that the log directory lacks. To put them back, stop "
                f"the broker, and run `{request.format_repair_command()}`. To do without them, run "
                f"`{request.format_new_series_command()}`"
            )
            results.append(Check(Outcome.NO_RESULT, (text,)))
        elif found.kind == "other_store" and member in references:
            results.append(checks.check_backup(settings, new, [path])[0])
        elif found.kind == "unknown" and member.grade is Grade.GOOD:
            text = f"{member.name} could not be compared: {found.error}"
            results.append(Check(Outcome.NO_RESULT, (text,)))
        else:
            if member in references[:1]:
                removed = found.removed_topics if found.kind == "none" else ()
                results.append(
                    Check(Outcome.PASSED, compared=found.compared, removed_topics=removed)
                )
            if found.kind != "none":
                kept.append(member)
    return Review(results, kept)
