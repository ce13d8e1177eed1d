"""Split the input of ``inspect-db shell``, or the questions of ``inspect-db report``.

Such a script has SQL statements, comments, and commands that begin with a dot and take one line.
"""

import re
from collections.abc import Callable, Iterator
from difflib import get_close_matches
from typing import Final

import apsw

from inspect_db.schema import schema_objects
from inspect_db.sql.catalogue import FILTERED_COLUMNS, named_queries
from inspect_db.syntax.lexer import end_comments

#: White space and comments.
_NO_STATEMENT: Final = re.compile(r"(?>\s|--[^\r\n]*|/\*.*?\*/)*", re.DOTALL)
#: The start of a parameter of ``.query``.
_PARAMETER: Final = re.compile(r"(?<!\s)\s+(?P<flag>-p\s+)?(?P<name>\w+)=")
_AFTER_SEMICOLON: Final = re.compile(r"(?<=;)")


class Splitter:
    """Collects lines. ``pending`` is the statement or comment that has not ended yet."""

    def __init__(self) -> None:
        self.pending = ""

    def add_line(self, line: str) -> Iterator[str]:
        """Yield each command, statement, comment or blank line that ends in ``line``."""
        if not self.pending and line.lstrip().startswith("."):
            yield line.strip()
            return
        for part in _AFTER_SEMICOLON.split(line if line.endswith("\r") else f"{line}\n"):
            self.pending += part
            try:
                complete = apsw.complete(end_comments(self.pending))
            except UnicodeEncodeError:
                complete = True  # the error is reported when the statement runs
            if complete:
                yield self.pending
                self.pending = ""
        # Blank lines and comments begin no statement, so a command can follow them.
        if has_only_comments(self.pending):
            yield self.pending
            self.pending = ""


def has_only_comments(text: str) -> bool:
    """Is there nothing but white space and whole comments?"""
    return bool(_NO_STATEMENT.fullmatch(text))


def split_parameters(line: str, warn: Callable[[str], None]) -> list[str]:
    """Return each ``name=value`` of the line ``.query NAME …``. A value can contain spaces.

    For example, ``group=night shift topic=bills`` has the values ``night shift`` and ``bills``. A
    value ends before the next ``name=`` that resembles a parameter of the query. A ``-p`` before a
    parameter is ignored, because users copy it from the description of a query.
    """
    _, query, *rest = line.split(maxsplit=2)
    names = None  # a report can name a query that has been deleted since
    if query in named_queries():
        names = [item.name for item in named_queries()[query].parameters]
    elif query in schema_objects():
        names = [*schema_objects()[query].columns, *FILTERED_COLUMNS]
    words: list[str] = []
    text = " ".join(["", *rest])  # the pattern needs a space before the first parameter too
    start = 0
    for match in _PARAMETER.finditer(text):
        name = match["name"][:80]
        is_first = match.start() == 0
        if is_first or match["flag"] or names is None or get_close_matches(name, names):
            words.append(text[start : match.start()])
            start = match.start("name")
        else:
            warn(f"there is no parameter {name}, so it is part of the previous value")
    return [word.lstrip() for word in (*words, text[start:]) if word]
