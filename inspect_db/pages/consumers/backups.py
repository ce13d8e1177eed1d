"""Describe what ``build --history`` has added from backups, for the overview and for single rows.

A record from a backup has a negative ``file_id``, and no page of its own.
"""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_int, fetch_one
from inspect_db.sql.backup_history import summarize_history

#: A user who may not view these tables gets the overview without its section on the history.
TABLES: Final = ("lifecycle_records", "_consumer_records", "_histories")
#: Number of gaps on the overview.
_MAX_GAPS: Final = 3
#: A gap that ends within the oldest backup is only older than the backups, so it does not count.
_GAPS_AFTER_A_BACKUP: Final = """
select count(*) from history_gaps
where not_after > (select min(last_record_at) from history_backups where outcome = 'used')
"""


def describe_history(connection: SqlConnection) -> JsonObject | None:
    """Return the summary with the latest gaps and unused backups, or ``None`` without backups."""
    if (summary := summarize_history(connection)) is None:
        return None
    return asdict(summary) | {
        "latest_gaps": fetch_all(
            connection,
            "select not_before, not_after, records from history_gaps "
            f"order by not_after desc nulls first limit {_MAX_GAPS}",
        ),
        "gaps_after_a_backup": fetch_int(connection, _GAPS_AFTER_A_BACKUP),
        "left_out_backups": fetch_all(
            connection,
            "select backup, outcome, reason from history_backups where outcome <> 'used' "
            f"order by backup desc limit {LIST_LIMIT}",
        ),
    }


def name_backups(connection: SqlConnection, records: Iterable[JsonObject]) -> None:
    """Set the ``backup`` of each record that is from one. This needs permission for ``files``."""
    sql = "select backup from _backup_files where file_id = ?"
    for record in records:
        if record["file_id"] < 0:
            record |= fetch_one(connection, sql, (record["file_id"],)) or {}
