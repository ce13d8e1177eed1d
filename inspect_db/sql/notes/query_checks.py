"""Write the notes that say when the result of a named query is incomplete.

A named query is one of the inspector's built-in SQL queries, and a *note* is a sentence that is
shown with its result, such as "the result has only the first 20 of 340 rows". A result must have a
note whenever a limit or a known loss removes rows from it. So after each query, every front end
calls all of :data:`CHECKS` with the query and its parameter ``values``. Each check looks for one
cause, and returns nothing if that does not apply.

A new query is covered through its parameter ``limit``, and through the damage to the tables that it
reads. For compaction, retention and the like, list it in ``table_limits``. A note that only this
query needs goes into ``single_queries``, and gets an entry in the registry at the end of this
module. The checks themselves name no query.

A page that shows the rows of a query calls :func:`notes_on_missing_rows`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from cursus.console.terminal import format_quantity
from inspect_db.schema import SqlConnection
from inspect_db.sql import stuck_groups
from inspect_db.sql.catalogue import NamedQuery, named_queries
from inspect_db.sql.notes import causes, record_times, single_queries
from inspect_db.sql.notes.single_queries import Values
from inspect_db.sql.notes.table_limits import LIMITS, HistoryNote, IncompleteNote, Limit
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import read_query_scope
from inspect_db.syntax.structure import tables_of
from inspect_db.values import SIGNED_MAX

Check = Callable[[SqlConnection, NamedQuery, Values], tuple[str, ...]]

#: The rows after a limit are counted only this far, so that the count is cheaper than the query.
_MAX_COUNTED: Final = 10_000
_ORDER_AND_LIMIT: Final = re.compile(r"(\norder by [^\n]+)?\nlimit :limit\Z")


def notes_on_gaps(connection: SqlConnection, query: NamedQuery, values: Values) -> tuple[str, ...]:
    """The notes on data that the query would have read, but that is lost or unreadable."""
    return _GAPS_CHECK(connection, query, values)


def notes_on_missing_rows(connection: SqlConnection, query: str, values: Values) -> list[str]:
    """The notes on damage and on :data:`LIMITS`, for a page with the rows of a named query."""
    checks: tuple[Check, ...] = (notes_on_gaps, *_TABLE_LIMIT_CHECKS)
    return [note for check in checks for note in check(connection, named_queries()[query], values)]


# -- the checks that apply to any query --------------------------------------------


def _notes_on_row_limit(
    connection: SqlConnection,
    query: NamedQuery,
    values: Values,
    *,
    unlimited_sql: str | None = None,
    if_all_rows_fit: Callable[[SqlConnection, int], tuple[str, ...]] | None = None,
) -> tuple[str, ...]:
    """The note on rows that the parameter ``limit`` leaves out.

    ``unlimited_sql`` has one row for each row of the full result. By default, it is the query
    without its limit. If no row is left out, ``if_all_rows_fit`` gets the number of rows, and can
    return other notes.
    """
    limit = values.get("limit")
    if not isinstance(limit, int):
        return ()
    count_limit = min(limit + _MAX_COUNTED, SIGNED_MAX)
    unlimited_sql = unlimited_sql or _ORDER_AND_LIMIT.sub("", query.sql)
    sql = f"select count(*) from (select 1 from ({unlimited_sql}\n) limit :most)"
    ((total,),) = connection.execute(sql, {**values, "most": count_limit}).fetchall()
    if total <= limit:
        return if_all_rows_fit(connection, total) if if_all_rows_fit else ()
    total_text = format_quantity(total, "row")
    if total == count_limit:
        total_text = f"at least {total_text}"
    note = (
        f"the result has only the first {limit:,} of {total_text}. To get more, raise the "
        "parameter limit."
    )
    return (IncompleteNote(note),)


def _notes_on_damage(
    connection: SqlConnection,
    query: NamedQuery,
    values: Values,
    *,
    also_reads: Sequence[str] = (),
    has_note_on_losses: bool = False,
) -> tuple[str, ...]:
    """The notes on damage to the tables that the query's SQL names, and to those in ``also_reads``.

    If the query ``has_note_on_losses`` from another check, the lost offsets are not repeated.
    """
    scope = read_query_scope(values)
    tables_read = tables_of(named_queries().get(query.name, query).sql)
    tables_read.extend(("main", table) for table in also_reads)
    losses_already_noted = has_note_on_losses and causes.notes_on_losses(connection, scope.topic)
    tables_by_schema = {
        schema: frozenset(table for owner, table in tables_read if owner == schema)
        for schema, _ in tables_read
    }
    return causes.notes_on_damage(
        connection,
        tables_by_schema,
        scope,
        only_unreadable=bool(losses_already_noted),
    )


def _notes_on_table_limit(
    limit: Limit, connection: SqlConnection, query: NamedQuery, values: Values
) -> tuple[str, ...]:
    """The note on one entry of :data:`LIMITS`, if it affects this query."""
    if query.name not in limit.queries:
        return ()
    note = run_cached(limit.describe, connection, read_query_scope(values))
    if isinstance(note, HistoryNote) and query.if_commits_are_missing:
        misleads = query.name not in _PLAIN_LISTS
        note = note.add_consequence(f"{query.if_commits_are_missing}.", misleads=misleads)
    return (note,) if note else ()


# -- the registry: which query gets which check ------------------------------------


def _only_for(names: str, check: Callable[[SqlConnection, Values], tuple[str, ...]]) -> Check:
    """Return a check that applies only to the queries in ``names``, which spaces separate."""
    return lambda rows, query, values: check(rows, values) if query.name in names.split() else ()


def _choose_by_query(checks: Mapping[str, Check], *, otherwise: Check) -> Check:
    """Return a check that runs the entry of ``checks`` for the query's name, or ``otherwise``."""
    return lambda rows, query, values: checks.get(query.name, otherwise)(rows, query, values)


def _always_return(*messages: str) -> Check:
    """Return a check that reads nothing, and gives these notes."""
    return lambda _rows, _query, _values: messages


#: The searches in the logs count the lost offsets in a note of their own.
_SEARCHES: Final = "records_of_key payload_search"
#: Missing commits only shorten these results. The other queries draw conclusions from commits.
_PLAIN_LISTS: Final = ("offset_history", "timeline")
_ROW_LIMIT_CHECK: Final = _choose_by_query(
    {
        "keys_with_most_versions": partial(
            _notes_on_row_limit, unlimited_sql=single_queries.ALL_KEYS_SQL
        ),
        "largest_records": partial(
            _notes_on_row_limit, if_all_rows_fit=single_queries.notes_on_unlisted_records
        ),
    },
    otherwise=_notes_on_row_limit,
)
_GAPS_CHECK: Final = _choose_by_query(
    {
        # A hidden table has the lags and the history of this query.
        "stalled_partitions": partial(_notes_on_damage, also_reads=["group_partitions"]),
        **dict.fromkeys(_SEARCHES.split(), partial(_notes_on_damage, has_note_on_losses=True)),
    },
    otherwise=_notes_on_damage,
)
_TABLE_LIMIT_CHECKS: Final = tuple(
    partial(_notes_on_table_limit, limit) for limit in LIMITS if limit.queries
)
_UNRECORDED_CHECK: Final = _choose_by_query(
    {
        "forward_steps": _always_return(single_queries.RESET_LOOKS_LIKE_PROGRESS),
        "never_received": _always_return(single_queries.RESET_MAY_HAVE_SKIPPED),
        "topic_history": _always_return(single_queries.DELETIONS_CAN_BE_MISSING),
    },
    otherwise=_always_return(),
)
#: The checks are separate so that a front end with permissions per table can run each on its own:
#: they read tables that the query itself does not.
CHECKS: Final[tuple[Check, ...]] = (
    _only_for(_SEARCHES, lambda rows, values: causes.notes_on_losses(rows, values.get("topic"))),
    _only_for(
        f"{_SEARCHES} orphan_contents orphan_directories copies",
        lambda rows, _: causes.notes_on_unread_folders(rows),
    ),
    _only_for("stalled_partitions", stuck_groups.notes_on_silent_groups),
    _only_for("timeline written_between", single_queries.notes_on_reversed_span),
    _ROW_LIMIT_CHECK,
    _GAPS_CHECK,
    *_TABLE_LIMIT_CHECKS,
    _only_for("payload_search", single_queries.notes_on_unsearched),
    _only_for(
        "written_between",
        lambda rows, values: record_times.notes_on_untimed(rows, values.get("topic")),
    ),
    _only_for("recovery_actions", single_queries.notes_on_unplanned_start),
    _only_for("unread", single_queries.notes_on_unassigned),
    _only_for("offsets_at", single_queries.notes_on_uncommitted),
    _only_for(
        "offset_losses",
        lambda rows, values: causes.notes_on_older_losses(rows, values.get("group")),
    ),
    _UNRECORDED_CHECK,
)
