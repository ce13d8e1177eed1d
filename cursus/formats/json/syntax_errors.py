"""Keep the byte positions of JSON syntax errors that stored regression cases have.

A case compares the position of each finding. For two errors, the stored position is not the one
that the ``json`` module reports.
"""

import json
import re
from typing import Final

#: After an odd number of backslashes, the backslash of the escape would itself be escaped.
_FINAL_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*+\\(u[0-9a-fA-F]{4})\Z")


def locate(error: json.JSONDecodeError) -> tuple[str, int]:
    """Return the message for ``error``, and its position in the characters of the document."""
    text = error.doc
    if error.msg.startswith("Illegal trailing comma"):
        # Cases have the closing bracket, not the comma.
        bracket = len(text) - len(text[error.pos + 1 :].lstrip(" \t\n\r"))
        expected = "value" if text[bracket] == "]" else "property name enclosed in double quotes"
        return f"Expecting {expected}", bracket
    if error.msg.startswith("Unterminated string") and (escape := _FINAL_ESCAPE.search(text)):
        # If a file is cut right after an escape, cases have the escape, not the opening quote.
        return "Invalid \\uXXXX escape", escape.start(1)
    return error.msg, error.pos
