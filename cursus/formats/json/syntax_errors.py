"""Give a JSON syntax error the same message and position on every version of Python.

The JSON readers of this package put both into findings, which databases and regression cases store.
The ``json`` module has changed them for two kinds of error. This module returns what Python 3.11
reports.
"""

import json
import re
from typing import NamedTuple

_UNICODE_ESCAPE = re.compile(r"\\u[0-9a-fA-F]{4}")


class JsonSyntaxError(NamedTuple):
    """A syntax error. ``position`` counts the characters of ``text``."""

    message: str
    text: str
    position: int

    @property
    def location(self) -> str:
        """The line and column of the error, for a message."""
        line = self.text.count("\n", 0, self.position) + 1
        column = self.position - self.text.rfind("\n", 0, self.position)
        return f"line {line}, column {column}"


def normalize_error(error: json.JSONDecodeError) -> JsonSyntaxError:
    """Return the message and position that Python 3.11 reports for ``error``."""
    text = error.doc
    if error.msg.startswith("Illegal trailing comma"):
        # Python 3.11 reports the closing bracket after the comma, not the comma itself.
        bracket = len(text) - len(text[error.pos + 1 :].lstrip(" \t\n\r"))
        expected = "value" if text[bracket] == "]" else "property name enclosed in double quotes"
        return JsonSyntaxError(f"Expecting {expected}", text, bracket)
    if error.msg.startswith("Unterminated string") and _ends_with_unicode_escape(text):
        return JsonSyntaxError("Invalid \\uXXXX escape", text, len(text) - len("uXXXX"))
    return JsonSyntaxError(error.msg, text, error.pos)


def _ends_with_unicode_escape(text: str) -> bool:
    before, escape = text[:-6], text[-6:]
    backslashes = len(before) - len(before.rstrip("\\"))
    # After an odd number of backslashes, the backslash of the escape is itself escaped.
    return backslashes % 2 == 0 and _UNICODE_ESCAPE.fullmatch(escape) is not None
