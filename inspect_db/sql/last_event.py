"""Find the time of a store's last event, against which the silence of a group is measured.

An event is a commit, a registration or deletion of a group, or a change to a transaction. The
broker wrote its time into a file, so every copy of a store has the same last event.

Modification times of files do not count. A plain ``cp -r`` resets them, and a slow copy of a
running broker has newer segments than commits. Either would make every group look silent. The times
of records would too, so a store in which only producers were active ends with its last commit.
"""

from typing import Final

from inspect_db.schema import SqlConnection
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql.result_cache import run_cached

#: These tables have one row for each epoch of a group and for each transactional id, so the cost
#: does not grow with the number of commits or journal frames.
_TIME_COLUMNS: Final = {
    "group_lives": ("began", "ended", "last_commit"),
    "transactions": ("changed_at",),
}
#: Earlier times are placeholders: the zero time of Go in the year 1, or that of Unix.
_EARLIEST: Final = "1971"
#: A later time comes from a wrong clock. The day allows for the clocks of two hosts.
_LATEST: Final = """
select coalesce(strftime('%Y-%m-%dT%H:%M:%S', max(built_at, as_of), '+1 day'), '9999') from build
"""


def read_plausible_period(connection: SqlConnection) -> tuple[str, str]:
    """Return two texts between which the stored time of every real event sorts."""
    return _EARLIEST, connection.execute(_LATEST).fetchone()[0]


def read_last_event(connection: SqlConnection) -> str | None:
    """Return the stored time of the last event, or ``None`` if the database has no such time."""
    return run_cached(_find_last_event, connection)


def _find_last_event(connection: SqlConnection) -> str | None:
    coverage = coverage_of(connection)
    period = read_plausible_period(connection)
    times: list[str | None] = []
    for table, columns in _TIME_COLUMNS.items():
        if coverage is None or table in coverage.tables:
            latest = (f"max({name}) filter (where {name} between ?1 and ?2)" for name in columns)
            times += connection.execute(
                f"select {', '.join(latest)} from {table}", period
            ).fetchone()
    return max(filter(None, times), default=None)
