"""Remember what a function has read from a database, so that each page need not read it again.

Finding the groups that are stuck, or those with compacted commits, takes much longer than reading a
page of a large table. Only the connections of the server and of SQLAlchemy have the
``file_signature`` that shows whether a file has changed, so nothing is remembered for the others.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from inspect_db.schema import SqlConnection

#: Each different statement, with the values of one of its executions.
_Statements = dict[str, Any]
_MAX_ENTRIES: Final = 1024
_results: dict[tuple[object, ...], tuple[Any, _Statements]] = {}


@dataclass
class _RecordingConnection:
    connection: SqlConnection
    statements: _Statements = field(default_factory=dict)

    def execute(self, sql: str, values: Any = (), /) -> Any:
        self.statements[sql] = values
        return self.connection.execute(sql, values)


def run_cached[*Arguments, Result](
    read: Callable[[SqlConnection, *Arguments], Result],
    connection: SqlConnection,
    *arguments: *Arguments,
    keep: int | None = None,
    is_permitted: bool = False,
) -> Result:
    """Return ``read(connection, *arguments)``, which runs once for each version of the file.

    The arguments must be hashable, and nobody may change the result. If results are large, ``keep``
    limits how many of them are remembered. With ``is_permitted``, the caller has checked that the
    user may view all tables that are read, which saves compiling large statements again.
    """
    signature = getattr(connection, "file_signature", None)
    if signature is None:
        return read(connection, *arguments)
    key = signature, read, *arguments
    result: Result
    if cached := _results.get(key):
        result, statements = cached
        # Permissions are checked for the tables that SQLite reports while it compiles a statement.
        for statement, values in () if is_permitted else statements.items():
            connection.execute(f"explain {statement}", values).close()
        return result
    recording = _RecordingConnection(connection)
    result = read(recording, *arguments)
    if keep is not None:
        for old in [other for other in list(_results) if other[1] is read][::-1][keep - 1 :]:
            _results.pop(old, None)
    if len(_results) >= _MAX_ENTRIES:
        _results.clear()
    _results[key] = result, recording.statements
    return result
