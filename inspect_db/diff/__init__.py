"""Compare two copies of a log directory, for ``inspect-db diff``: what changes if B replaces A?

For example, A is a broker's directory and B is yesterday's backup. ``sides`` loads each into an
SQLite database of the inspector. ``files`` compares the file digests, which decide whether the
copies are equal. If they are not, ``records`` and ``state`` say what the difference means:
"orders/0 loses 3 records", "group billing goes back from 9 to 6". ``histories`` tells them where
the same offset stands for another record.

Whatever cannot be compared, such as an unreadable file, adds a sentence to ``pair.notes``. A
comparison with such a note is never reported as equal.

docs/inspector-reference.md describes the rules for users.
"""

from inspect_db.diff import files, records, state
from inspect_db.diff.histories import Histories
from inspect_db.diff.result import SUBJECTS, Change, Comparison
from inspect_db.diff.sides import Server, open_pair

__all__ = ["Change", "Comparison", "Server", "compare"]


def compare(first: str, second: str, as_of: int, server: Server | None = None) -> Comparison:
    """Compare two paths, each a log directory, an archive, saved reports or a built database.

    The state of each copy is the one that a broker would have if it started at ``as_of``, in
    nanoseconds since 0001-01-01. ``server`` is set if a page shows the result. Raises
    :class:`inspect_db.failure.Failure`.
    """
    with open_pair(first, second, as_of, server) as pair:
        changes = list(files.find_changes(pair))
        # Rows are not comparable if an earlier release built one database, and decoded less of the
        # same files.
        if pair.are_rows_comparable:
            histories = Histories(pair)
            record_changes = list(records.find_changes(pair, histories))
            changes += record_changes
            # If all files and records are known to be equal, so is the state, and the databases
            # could differ only in how they were built.
            if changes or pair.notes:
                changes += state.find_changes(pair, record_changes, histories)
        changes.sort(key=lambda change: SUBJECTS.index(change.subject))
        # A copy without a manifest or topics may be a wrong path or an unmounted volume, so the
        # output points it out. A copy with paths that could not be read may only look empty.
        empty_sides = tuple(
            side.label
            for side in pair.sides
            if side.judgement.holds_nothing and not side.unknown_paths
        )
        return Comparison(pair.a.name, pair.b.name, tuple(changes), tuple(pair.notes), empty_sides)
