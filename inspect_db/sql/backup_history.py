"""Read what ``build --history`` has added to a database, and from when the history is complete."""

from dataclasses import dataclass
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.layout import INTERNAL_TOPIC
from inspect_db.schema import SqlConnection, expand
from inspect_db.schema.coverage import has_backup_history
from inspect_db.sql.restores import describe_restores, list_restores
from inspect_db.sql.scope import Scope

#: Consecutive offsets show no gap where the end of a log is lost.
_IS_END_DOUBTFUL: Final = f"""
select exists (select 1 from damage where topic = '{INTERNAL_TOPIC}')
    or not (select ready from consumer_recovery)
    or exists (select 1 from consumer_groups where doubt is not null)
"""
#: The time is rounded up, because it is shown in whole seconds and must stay true.
_GAPS: Final = """
select count(*), count(not_after),
    strftime('%Y-%m-%dT%H:%M:%S.000000000Z', substr(max(not_after), 1, 19), '+1 second')
from history_gaps
"""
_FIRST_RECORD: Final = expand("""
select min(at) from (
    select min(written_at) as at from lifecycle_records where @is_in_history(state)
    union all
    select min(first_committed_at) from snapshot_runs
)
""")


@dataclass(frozen=True, slots=True)
class HistorySummary:
    """How many ``records`` the ``used`` backups have added, and how many ``gaps`` remain.

    ``complete_since`` is a stored time, or ``None`` if damage leaves no proof for any span.
    ``undone`` says what restores and rollbacks have taken out of the history since then.
    """

    used: int
    left_out: int
    records: int
    gaps: int
    complete_since: str | None
    undone: str | None

    def describe(self) -> str:
        """Say what was added, and from when nothing is missing."""
        added = (
            f"Added {format_quantity(self.records, 'record')} of {INTERNAL_TOPIC} from "
            f"{format_quantity(self.used, 'backup')}."
        )
        added = added if self.used else "No backup could be used."
        if self.complete_since is None:
            return f"{added} The files do not prove that any part of the history is complete."
        earlier = "; the table history_gaps shows what is missing before" if self.gaps else ""
        undone = f" However, {self.undone}" if self.undone else ""
        since = f"{self.complete_since[:19]}Z"
        return f"{added} The history is complete since {since}{earlier}.{undone}"


def summarize_history(connection: SqlConnection) -> HistorySummary | None:
    """Return the summary, or ``None`` if the database was built without backups."""
    if not has_backup_history(connection):
        return None
    counts = connection.execute(
        "select sum(outcome = 'used'), sum(outcome <> 'used'), sum(records) from history_backups"
    ).fetchone()
    gaps, dated_gaps, since = connection.execute(_GAPS).fetchone()
    if dated_gaps < gaps or connection.execute(_IS_END_DOUBTFUL).fetchone()[0]:
        since = None
    elif not gaps:
        (since,) = connection.execute(_FIRST_RECORD).fetchone()
    used, left_out, records = counts
    # A translation begins a new history, and so takes nothing out of this one.
    restores = list_restores(connection, Scope(since=since)) if since else []
    undone = [it for it in restores if it.kind != "recovery"]
    return HistorySummary(used, left_out, records, gaps, since, describe_restores(undone))
