"""Prepare a statement that is no named query. Every front end calls :func:`prepare_statement`.

So the command, the shell, Python, SQLAlchemy and the browser refuse the same statements, convert
the same values, and give the same *notes*, which say why a result may be incomplete. A front end
only runs the prepared SQL, and shows the notes in its own way.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from inspect_db.schema import SqlConnection
from inspect_db.schema.coverage import missing_evidence_message
from inspect_db.sql import (
    binary_values,
    checks,
    double_quotes,
    functions,
    parameters,
    stored_payloads,
)
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.notes import causes, payloads
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import StatementScope, list_compared_names, read_statement_scope
from inspect_db.sql.user_tables import find_user_columns
from inspect_db.syntax import digests

#: Looks for one cause of notes in the database.
NoteFinder = Callable[[SqlConnection], tuple[str, ...]]


@dataclass(frozen=True, slots=True)
class PreparedStatement:
    """Run ``adapted.sql`` with ``values``. ``written`` is the SQL as it was passed."""

    written: str
    adapted: parameters.AdaptedStatement
    values: dict[str, Any]

    def list_note_finders(self, *, shows_nothing: bool) -> list[NoteFinder]:
        """The searches for notes beyond ``adapted.notes``. Each can need other permissions.

        ``shows_nothing`` is what :func:`checks.shows_nothing` says about the result.
        """
        sql, scope = self.written, read_statement_scope(self.written, self.values)
        finders: list[NoteFinder] = []
        if shows_nothing:
            finders.append(self.find_unknown_names)
        return finders + [partial(_run_check, it, sql, scope) for it in causes.STATEMENT_CHECKS]

    def find_unknown_names(self, connection: SqlConnection) -> tuple[str, ...]:
        """The notes on the topics and groups that the statement names, but the database lacks."""
        names = list_compared_names(self.written, self.values)
        return checks.notes_on_unknown_names(connection, self.written, names) if names else ()

    def find_notes(self, connection: SqlConnection, *, shows_nothing: bool) -> tuple[str, ...]:
        """All notes, for a front end without permissions."""
        scope = read_statement_scope(self.written, self.values)
        notes = (
            *self.adapted.notes,
            *(self.find_unknown_names(connection) if shows_nothing else ()),
            *run_cached(
                causes.notes_on_statement, connection, self.written, scope, is_permitted=True
            ),
        )
        return tuple(dict.fromkeys(notes))


def _run_check(
    check: causes.StatementCheck, sql: str, scope: StatementScope, connection: SqlConnection
) -> tuple[str, ...]:
    return run_cached(check, connection, sql, scope)


def prepare_statement(
    connection: SqlConnection,
    sql: str,
    arguments: Mapping[str, Any],
    *,
    entered_as_text: bool,
    is_generated: bool = False,
    is_main_query: bool = True,
    may_read_files: bool = True,
) -> PreparedStatement:
    """Check one statement, and adapt it to its values. Raises :class:`QueryError`.

    ``entered_as_text`` is true if a user has entered the values as text, and false if a program has
    passed them. The statements behind Datasette's page of a table are ``is_generated``: they list
    the columns to show, where a user would write ``*``. Those that count or sample, and have
    strings in double quotes, are not the ``is_main_query``. Without ``may_read_files``, the column
    ``payload`` is never read from the log directory.

    Pass the errors of the real run to :func:`explain_error`.
    """
    if refusal := (
        (is_main_query and double_quotes.explain_unknown_name(connection, sql))
        or digests.explain_blob_use(sql)
        or functions.explain_misuse(sql)
        or (not is_generated and checks.explain_unavailable_column(connection, sql))
    ):
        raise QueryError(refusal)
    adapted, values = parameters.resolve_and_adapt(
        connection,
        sql,
        arguments,
        entered_as_text=entered_as_text,
        user_columns=find_user_columns(connection, sql),
    )
    adapted = stored_payloads.require_whole_payloads(
        connection,
        binary_values.compare_as_text(adapted),
        values,
        may_read_files=may_read_files,
        is_generated=is_generated,
    )
    notes = dict.fromkeys((*adapted.notes, *payloads.notes_on_escapes(sql, values)))
    return PreparedStatement(sql, replace(adapted, notes=tuple(notes)), values)


def explain_error(error: Exception) -> str | None:
    """Return the cause if a statement has failed because the database lacks data."""
    return missing_evidence_message(error) or stored_payloads.explain_error(error)
