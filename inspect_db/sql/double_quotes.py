"""Refuse a name in double quotes that is no column, as SQLite's shell does.

The library would take it for a string, so that ``where "offset" >= 8`` is true for every row. It
has a switch against that, but the switch also breaks the stored views of users, and Datasette's own
statements. So only the statement itself is checked: it is compiled with each such name in
backticks, which never make a string.
"""

from inspect_db.schema import SqlConnection
from inspect_db.sql.checks import list_columns, suggest_columns
from inspect_db.sql.dry_run import find_error
from inspect_db.syntax.lexer import tokens_of


def explain_unknown_name(connection: SqlConnection, sql: str) -> str | None:
    """Return an error message if SQLite would take a name in ``sql`` for a string."""
    if '"' not in sql:
        return None
    names, parts, copied_until = [], [], 0
    for token in tokens_of(sql):
        # A qualified name is never a string. Datasette's filter "is blank" compares with "".
        if len(token[0]) > 2 and token[0][0] == '"' and sql[token.start() - 1] != ".":
            names.append(token[0][1:-1].replace('""', '"'))
            parts += [sql[copied_until : token.start()], " `", names[-1].replace("`", "``"), "` "]
            copied_until = token.end()
    error = find_error(connection, "".join(parts) + sql[copied_until:]) if names else None
    # SQLite has no code for this error. The real run reports any other.
    name = next((it for it in names if error == f"no such column: {it}"), None)
    if name is None:
        return None
    suggestion = suggest_columns(name, list_columns(sql, connection)) or "."
    name = name[:100]
    string = name.replace("'", "''")
    return f"no such column: \"{name}\"{suggestion} A string needs single quotes: '{string}'"
