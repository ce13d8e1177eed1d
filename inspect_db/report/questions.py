"""Read a file of questions: statements, and the comments that become the text."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from inspect_db.failure import Failure
from inspect_db.fixtures.queries import QueryEntry
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.script import Splitter, has_only_comments, split_parameters
from inspect_db.syntax.lexer import literals_of, tokens_of, words_of

_COMMENT: Final = re.compile(r"--+(.*)|/\*+((?s:.*?))\*+/")
#: The decoration at the start of a line in a block comment.
_MARGIN: Final = re.compile(r"(?m)^[ \t]*\*(?!\S)")


@dataclass(frozen=True, slots=True)
class Question:
    """A ``statement`` that begins in a ``line`` of its file. It is SQL, or ``.query NAME …``."""

    line: int
    statement: str

    def to_entry(self) -> QueryEntry:
        """Return it in the form of a regression case. Raises :class:`Failure`."""
        for code in map(ord, self.statement):
            if not chr(code).isprintable() and chr(code) not in "\n\t":
                raise Failure(f"U+{code:04X} is invisible; replace it, or write char({code})")
        if self.statement.startswith("."):
            return _read_command(self.statement)
        _check_sql(self.statement)
        # Editors remove the spaces at the end of a line, which can be in the name of a column.
        return {"sql": "\n".join(map(str.rstrip, self.statement.split("\n")))}


def read_questions(text: str) -> Iterator[Question | str]:
    """Yield the statements, and each line of the comments around them. Raises :class:`Failure`."""
    splitter = Splitter()
    for number, line in enumerate(text.split("\n"), 1):
        for piece in splitter.add_line(line):
            yield from _read_piece(piece, number)
    yield from _read_piece(splitter.pending, number)  # the last semicolon is optional


def _read_piece(piece: str, last_line: int) -> Iterator[Question | str]:
    def find_line(position: int) -> int:
        return last_line - piece[position:].removesuffix("\n").count("\n")

    tokens = [it for it in tokens_of(piece) if it[0] != ";"]
    start, end = (tokens[0].start(), tokens[-1].end()) if tokens else (0, 0)
    if piece.startswith("."):
        yield Question(find_line(0), piece)
    elif not piece.strip():
        yield ""
    elif not has_only_comments(piece[end:].replace(";", "")):
        raise Failure(f"line {find_line(piece.index('/*', end))}: the comment has no end; add */")
    else:
        yield from _read_comments(piece[:start])
        yield from [Question(find_line(start), f"{piece[start:end]};")] if tokens else ()
        yield from _read_comments(piece[end:])


def _read_comments(text: str) -> Iterator[str]:
    for comment in _COMMENT.finditer(text):
        yield from (comment[1] or _MARGIN.sub("", comment[2] or "")).split("\n")


def _read_command(line: str) -> QueryEntry:
    command, *words = line.split()
    if command != ".query" or not words or "\n" in line:
        raise Failure("the only command that a report can have is `.query NAME name=value`")
    query = named_queries().get(words[0])
    if query and query.databases:
        raise Failure(f"{query.name} opens another database, which a report cannot vouch for")
    parameters: dict[str, str] = {}
    doubts: list[str] = []
    for word in split_parameters(line, doubts.append):
        name, equals, value = word.partition("=")
        if not equals or parameters.setdefault(name, value) != value:
            raise Failure(f"write each parameter once, as name=value, not '{word}'")
    if doubts:
        raise Failure(f"{doubts[0]}; remove it, or write SQL")
    return {"query": words[0], "parameters": parameters}


def _check_sql(sql: str) -> None:
    words = words_of(sql)
    # The connection is read-only, but a pragma could change that, and the later results.
    if words[:1] not in (["select"], ["with"], ["values"]) or ";" in words[:-1]:
        raise Failure("a report has only single statements that begin with select, with or values")
    if any(re.search(r"[ \t]\n", it) for it in literals_of(sql)):
        raise Failure("a line ends with a space inside a text, which editors remove; use char(10)")
