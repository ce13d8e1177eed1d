"""Write values into statements that users open in the SQL editor, or copy to any client."""

import re

from cursus.console.display import unescape_text
from inspect_db.values import SqlValue, name_bytes


def quote_value(value: SqlValue) -> str:
    """The SQL literal of a stored value."""
    if value is None:
        return "null"
    if isinstance(value, int | float):
        return str(value)
    if isinstance(value, str) and can_spell(value):
        return "'{}'".format(value.replace("'", "''"))
    blob = f"x'{name_bytes(value).hex()}'"
    return blob if isinstance(value, bytes) else f"cast({blob} as text)"


def can_spell(text: str) -> bool:
    """Can this text appear in a statement? Datasette rejects the word pragma, even in a string."""
    return text.isprintable() and unescape_text(text) == text and "pragma" not in text.lower()


def avoid_escapes(sql: str) -> str:
    """Spell the backslashes that begin a string of ``sql`` as ``char(92)``.

    The SQL page takes a string with an escape for a pasted name, and looks for it in all records.
    """

    def respell(string: re.Match[str]) -> str:
        backslashes = f"char({', '.join(['92'] * len(string[1]))})"
        return f"{backslashes} || '{string[2]}'" if string[2] else backslashes

    return re.sub(r"'(\\+)([^']*)'", respell, sql)
