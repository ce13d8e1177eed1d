"""Compare two copies of a log directory, for ``inspect-db diff``: what changes if B replaces A?

Both copies are read as databases (``sides``). The digests of the files decide whether the copies
are equal. If files differ, ``state`` and ``records`` say what the difference means. Whatever cannot
be compared is recorded as a *note*, and a comparison with a note is never reported as equal.

docs/fleet.md describes the rules for users.
"""

from __future__ import annotations

from inspect_db.diff import files, records, state
from inspect_db.diff.result import SUBJECTS, Change, Comparison
from inspect_db.diff.sides import open_pair

__all__ = ["Change", "Comparison", "compare"]


def compare(first: str, second: str, as_of: int) -> Comparison:
    """Compare any evidence or databases. Raises :class:`inspect_db.failure.Failure`.

    ``as_of`` is the assumed startup time, in nanoseconds since 0001-01-01.
    """
    with open_pair(first, second, as_of) as pair:
        changes = list(files.find_changes(pair))
        # Everything else follows from the files. Only the options and the release of a build could
        # still cause a difference.
        if (changes or pair.notes) and pair.are_rows_comparable:
            record_changes = list(records.find_changes(pair))
            changes += [*record_changes, *state.find_changes(pair, record_changes)]
        changes.sort(key=lambda change: SUBJECTS.index(change.subject))
        empty_sides = tuple(
            side.label
            for side in pair.sides
            if side.judgement.holds_nothing and not side.unknown_paths
        )
        return Comparison(pair.a.name, pair.b.name, tuple(changes), tuple(pair.notes), empty_sides)
