"""Read a database of schema 10 without a copy.

Schema 11 only adds columns to two tables. SQLite looks for a name in the schema ``temp`` first, so
temporary views with the names of these tables supply the columns, and keep those of a user.

The new values are computed once, because a view that read other tables would need permission for
them in Datasette. Only the unusual rows are stored, so SQLite normally opens no temporary file.
"""

from __future__ import annotations

from typing import Final

from inspect_db.schema import SqlConnection, expand
from inspect_db.schema.coverage import missing_evidence_message

IN_PLACE_VERSION: Final = 10
#: The primary keys of the tables that a view hides, and for which SQLite then reports none.
HIDDEN_KEYS: Final = {
    "offset_losses": (
        *("group_name", "topic", "partition"),
        *("epoch_before", "offset_before", "epoch_after"),
    ),
    "_group_totals": ("group_name",),
}
_LOSS_KEY: Final = ", ".join(HIDDEN_KEYS["offset_losses"])
_STATEMENTS: Final = (
    f"create temp table _skipping_losses ({_LOSS_KEY}, primary key ({_LOSS_KEY})) without rowid",
    "create temp table _skipping_groups (group_name primary key, skipped) without rowid",
    "create temp table _groups_without_offsets (group_name primary key) without rowid",
    "insert or ignore into _skipping_losses @include(load, skipping_losses.sql)",
    """
    insert into _skipping_groups
    select group_name, count(*) from _skipping_losses join consumer_groups using (group_name)
    where epoch_after = epoch
    group by group_name
    """,
    """
    insert into _groups_without_offsets
    select group_name from consumer_groups as g
    where not exists (select 1 from committed_offsets where group_name = g.group_name)
    """,
    f"""
    create temp view offset_losses as
    select *, iif(({_LOSS_KEY}) in _skipping_losses, offset_after, null) as possibly_skipped
    from main.offset_losses
    """,
    """
    create temp view _group_totals as
    select *,
        coalesce((select skipped from _skipping_groups where group_name = t.group_name), 0)
            as skipped,
        group_name not in _groups_without_offsets as has_offsets
    from main._group_totals as t
    """,
)


def add_missing_columns(connection: SqlConnection) -> None:
    """Prepare a new connection to any database, before it is restricted to reading."""
    if connection.execute("pragma user_version").fetchall()[0][0] != IN_PLACE_VERSION:
        return
    for statement in _STATEMENTS:
        try:
            connection.execute(expand(statement))
        except Exception as error:  # sqlite3 and apsw have no common error class
            if missing_evidence_message(error) is None:  # partial evidence has no such rows
                raise
        finally:
            if getattr(connection, "in_transaction", False):  # sqlite3 begins one for an insert
                connection.execute("commit")
