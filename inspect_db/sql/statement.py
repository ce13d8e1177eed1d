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
from inspect_db.sql import checks, parameters
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.notes import causes, payloads
from inspect_db.sql.notes.table_limits import fold_unrelated_notes
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import Scope, list_compared_names, read_statement_scope
from inspect_db.sql.user_tables import find_user_columns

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
        if shows_nothing and (names := list_compared_names(sql, self.values)):
            finders.append(partial(checks.notes_on_unknown_names, sql=sql, names=names))
        return finders + [partial(_run_check, it, sql, scope) for it in causes.STATEMENT_CHECKS]

    def find_notes(self, connection: SqlConnection, *, shows_nothing: bool) -> tuple[str, ...]:
        """All notes, for a front end without permissions."""
        finders = self.list_note_finders(shows_nothing=shows_nothing)
        found = [note for find in finders for note in find(connection)]
        return tuple(dict.fromkeys(fold_unrelated_notes([*self.adapted.notes, *found])))


def _run_check(
    check: causes.StatementCheck, sql: str, scope: Scope, connection: SqlConnection
) -> tuple[str, ...]:
    return run_cached(check, connection, sql, scope)


def prepare_statement(
    connection: SqlConnection,
    sql: str,
    arguments: Mapping[str, Any],
    *,
    entered_as_text: bool,
    is_generated: bool = False,
) -> PreparedStatement:
    """Check one statement, and adapt it to its values. Raises :class:`QueryError`.

    ``entered_as_text`` is true if a user has entered the values as text, and false if a program has
    passed them. The statements behind Datasette's page of a table are ``is_generated``.
    """
    if not is_generated and (refusal := checks.explain_unavailable_column(connection, sql)):
        raise QueryError(refusal)
    adapted, values = parameters.resolve_and_adapt(
        connection,
        sql,
        arguments,
        entered_as_text=entered_as_text,
        user_columns=find_user_columns(connection, sql),
    )
    notes = dict.fromkeys((*adapted.notes, *payloads.notes_on_escapes(sql, values)))
    return PreparedStatement(sql, replace(adapted, notes=tuple(notes)), values)
