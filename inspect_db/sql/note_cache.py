"""Remember the notes of a statement or query, so that each page does not compute them again.

Finding the groups with compacted commits takes much longer than reading a page of a large table.
Only the server's connections have the ``file_signature`` that shows whether a file has changed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from inspect_db.schema import SqlConnection
from inspect_db.sql.scope import Scope

#: Its text is a statement, or the name of a table or a schema.
Check = Callable[[SqlConnection, str, Scope], tuple[str, ...]]
_Statements = list[tuple[str, Any]]
_MAX_ENTRIES: Final = 1024
_results: dict[tuple[object, Check, str, Scope], tuple[tuple[str, ...], _Statements]] = {}


@dataclass
class _RecordingConnection:
    connection: SqlConnection
    statements: _Statements = field(default_factory=list)

    def execute(self, sql: str, values: Any = (), /) -> Any:
        self.statements.append((sql, values))
        return self.connection.execute(sql, values)


def run_cached(check: Check, connection: SqlConnection, text: str, scope: Scope) -> tuple[str, ...]:
    """Return the notes of ``check``, which are computed once for each version of the file."""
    signature = getattr(connection, "file_signature", None)
    if signature is None:
        return check(connection, text, scope)
    key = signature, check, text, scope
    if cached := _results.get(key):
        notes, statements = cached
        # Permissions are checked for the tables that SQLite reports while it compiles a statement.
        for statement, values in statements:
            connection.execute(f"explain {statement}", values).close()
        return notes
    recording = _RecordingConnection(connection)
    notes = check(recording, text, scope)
    if len(_results) >= _MAX_ENTRIES:
        _results.clear()
    _results[key] = notes, recording.statements
    return notes
