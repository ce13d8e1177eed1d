"""Words of the commands that people copy into a POSIX shell.

Many commands are printed inside a message, which passes through ``safe_text``. So a quoted word
means the same before and after that function::

    'a copy'                    has nothing that is escaped
    "CORP\\backups"             a shell reads one or two backslashes here as one
    "$(printf 'a\\302\\240b')"   ``safe_text`` leaves this form alone
"""

from __future__ import annotations

import os
import re
import shlex
from typing import Final

from cursus.console.display import safe_text

#: Double quotes keep such a word, as long as no backslash precedes another one or the end.
_IN_DOUBLE_QUOTES: Final = re.compile(r'(?:\\?[^\\"$`!])+')
#: The third character of this variable. Command substitution would drop a line feed at the end.
_LINE_FEED: Final = '"${IFS#??}"'
_PROGRAM: Final = r"(?:cursus|cursus-storage|inspect-db) [a-z]"
#: A command inside a message is in backticks, or ends the message after a colon.
_COMMAND: Final = re.compile(rf"`{_PROGRAM}[^`]*`|(?<=: )(?:{_PROGRAM}\S* .*-|\(set -C;).*")


def unbroken_words(text: str) -> list[str]:
    """Split a message at its spaces, but not inside a command, which a line break would end."""
    words, at = [""], 0
    for found in (*_COMMAND.finditer(text), None):
        first, *rest = text[at : found.start() if found else None].split(" ")
        words[-1] += first
        words += rest
        if found:
            words[-1] += found[0]
            at = found.end()
    return words


def quote(word: str) -> str:
    """Quote a word for a shell, so that it also survives a terminal and the clipboard."""
    if _is_shown(quoted := shlex.quote(word)):
        return quoted
    if _IN_DOUBLE_QUOTES.fullmatch(word) and _is_shown('"{}"'.format(word.replace("\\", ""))):
        return f'"{word}"'
    body = word.rstrip("\n")
    escaped = re.sub(rb"[^A-Za-z0-9/._]", lambda at: b"\\%03o" % at[0][0], os.fsencode(body))
    return f"\"$(printf '{escaped.decode()}')\"{_LINE_FEED * (len(word) - len(body))}"


def _is_shown(text: str) -> bool:
    return safe_text(text) == text
