"""Quote and wrap the commands that we print for people to paste into a POSIX shell.

Many commands are printed inside a message, in which ``safe_text`` later escapes invisible
characters and backslashes. So :func:`quote` picks a form that means the same before and after
that::

    'a copy'                    has nothing that is escaped
    "CORP\\backups"             a shell reads one or two backslashes here as one
    "$(printf 'a\\302\\240b')"   ``safe_text`` leaves this form alone
"""

import os
import re
import shlex
from typing import Final

from cursus.console.display import safe_text

#: A word that is literal inside double quotes: no backslash precedes another one or the end.
_IN_DOUBLE_QUOTES: Final = re.compile(r'(?:\\?[^\\"$`!])+')
#: Expands to a newline, the third character of the default ``$IFS``. ``$(printf …)`` would strip a
#: trailing newline.
_LINE_FEED: Final = '"${IFS#??}"'
_PROGRAM: Final = r"(?:cursus|cursus-storage|inspect-db) [a-z]"
#: A command inside a message is in backticks, ends the message after a colon, or is the whole line.
#: Without backticks it has an option, changes permissions, or is a subshell with ``set -C``.
_COMMAND_IN_MESSAGE: Final = re.compile(
    rf"`(?:{_PROGRAM}|pytest )[^`]*`"
    rf"|(?:^|(?<=: ))(?:{_PROGRAM}\S* .*-|chmod |chown |\(set -C;).*"
)


def split_keeping_commands(text: str) -> list[str]:
    """Split a message at its spaces for wrapping, but keep each command in one piece."""
    words = [""]

    def add_prose(prose: str) -> None:
        rest_of_word, *new_words = prose.split(" ")
        words[-1] += rest_of_word
        words.extend(new_words)

    position = 0
    for command in _COMMAND_IN_MESSAGE.finditer(text):
        add_prose(text[position : command.start()])
        words[-1] += command[0]
        position = command.end()
    add_prose(text[position:])
    return words


def quote(word: str) -> str:
    """Quote a word for a shell, so that it also survives a terminal and the clipboard."""
    # A backtick would end a command that a message encloses in backticks.
    if "`" not in word and _needs_no_escapes(quoted := shlex.quote(word)):
        return quoted
    without_backslashes = word.replace("\\", "")
    if _IN_DOUBLE_QUOTES.fullmatch(word) and _needs_no_escapes(f'"{without_backslashes}"'):
        return f'"{word}"'
    body = word.rstrip("\n")
    escaped = re.sub(rb"[^A-Za-z0-9/._]", _escape_as_octal, os.fsencode(body)).decode()
    trailing_newlines = _LINE_FEED * (len(word) - len(body))
    return f"\"$(printf '{escaped}')\"{trailing_newlines}"


def quote_operands(*words: str) -> str:
    """Quote the last words of a command. Options can follow them, unless they need a ``--``."""
    separator = ["--"] if any(word.startswith("-") for word in words) else []
    return " ".join([*separator, *map(quote, words)])


def quote_option(flag: str, value: str) -> str:
    """Quote an option with its value. The ``=`` keeps a value from being taken for an option."""
    return f"{flag}{'=' if value.startswith('-') else ' '}{quote(value)}"


def _escape_as_octal(byte: re.Match[bytes]) -> bytes:
    return b"\\%03o" % ord(byte[0])


def _needs_no_escapes(text: str) -> bool:
    return safe_text(text) == text
