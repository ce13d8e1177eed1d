"""Warn when SQLite takes an unknown name in double quotes for a text.

``where "offset" >= 8`` is true for every row, because no column has that name. The rule cannot be
turned off, since ``topic = "orders"`` relies on it. So the neighbours of such a token say whether
a column was probably meant. SQLite then says whether there is one: the statement is compiled with
the name in backticks, which never make a text.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final
lazy from difflib import get_close_matches

from inspect_db.schema import SqlConnection, schema_objects
from inspect_db.schema.columns import NUMBERS, column_kind
from inspect_db.sql.checks import list_columns, suggest_columns
from inspect_db.sql.lexer import sources_of, tokens_of, words_of

_NAME: Final = re.compile(r'"[^\W\d][^%`"]{0,100}"')
#: Such a name is never a text. SQLAlchemy writes one into most statements.
_QUALIFIED: Final = re.compile(r'\."\w+"')
_COMPARISONS: Final = frozenset(("=", "==", "<>", "!=", "<", "<=", ">", ">=", "is", "between"))
_ARITHMETIC: Final = frozenset("+-*/%&|")
_CLAUSES: Final = frozenset(("select", "from", "on", "where", "by", "having", "values"))
#: What follows these is a pattern or a path, or else a name that SQLite never takes for a text.
_BEFORE_NO_COLUMN: Final = frozenset(("like", "glob", "match", "escape", "->", "->>", ".", "as"))
#: Functions whose later arguments are texts.
_TEXT_FUNCTIONS: Final = frozenset(("instr", "replace", "trim", "ltrim", "rtrim", "json_object"))
#: Names that people expect here, and quote because they are keywords.
_KEYWORDS: Final = frozenset(("offset", "group"))
#: Each further text costs a few compilations.
_MAX_TEXTS: Final = 16


class QuotedNameNote(str):
    """A note on the statement itself, which a regression case shows too."""

    __slots__ = ()


def notes_on_quoted_names(connection: SqlConnection, sql: str) -> tuple[str, ...]:
    """Return a note for each name in one statement that became a text. The statement is not run."""
    if '"' not in sql or '"' not in _QUALIFIED.sub("", sql):
        return ()
    tokens, words = list(tokens_of(sql)), words_of(sql)
    quoted = {index for index, token in enumerate(tokens) if _NAME.fullmatch(token[0])}
    sources = sources_of(words)
    if words.count("select") == 1:  # as in the filters of a table page, which must stay cheap
        tables = (schema_objects().get(name) for schema, name in sources if schema == "main")
        known = {column for table in tables if table for column in table.columns}
        quoted = {index for index in quoted if words[index] not in known}
    if not (quoted and sources and "select" in words):
        return ()
    columns = list_columns(words, connection)
    # The quotes stay, so that "group" is no keyword. Empty words are the neighbours at both ends.
    spelt = [token[0].lower() for token in tokens] + [""] * 4
    suspects = [
        tokens[index]
        for index, place in enumerate(_list_places(spelt))
        if index in quoted and _may_mean_column(spelt, index, place, columns)
    ]
    texts = islice(_find_texts(connection, sql, suspects), _MAX_TEXTS)
    return tuple(
        QuotedNameNote(
            f"there is no column {text}, so SQLite took it for a string, and the result can be "
            f"wrong{suggest_columns(text[1:-1], columns) or '.'} Write strings in single quotes."
        )
        for text in dict.fromkeys(texts)
    )


def _list_places(words: Sequence[str]) -> Iterator[str]:
    """Yield for each word its clause, or else the function or operator before its bracket."""
    places = [""]
    for index, word in enumerate(words):
        if word == "(":
            is_compared = not _COMPARISONS.isdisjoint((words[index - 1], words[index - 2]))
            places.append(
                "values" if is_compared or places[-1] in {"in", "values"} else words[index - 1]
            )
        elif word == ")" and len(places) > 1:
            places.pop()
        elif word in _CLAUSES and words[index - 1] != "distinct":
            places[-1] = word
        yield places[-1]


def _may_mean_column(words: Sequence[str], index: int, place: str, columns: Sequence[str]) -> bool:
    """Does this word stand where a column must, or where one can if it also looks like one?"""
    name, before, after = words[index][1:-1], words[index - 1], words[index + 1]
    if before in _BEFORE_NO_COLUMN or after == "." or name == "now":
        return False
    if before in _ARITHMETIC or after in _ARITHMETIC:
        return True
    if (left := _find_left_operand(words, index)) is not None:
        if _needs_column(left):
            return True
        # A topic or a key can have any name, so only a join leaves a doubt.
        is_value = column_kind(left.strip('"')) and place != "on"
        return not is_value and _resembles(name, columns)
    if after in _COMPARISONS and before != "||":
        right = words[index + 4] if words[index + 3] == "." else words[index + 2]
        other = right.strip('"')
        is_reversed = other in columns or other in _KEYWORDS
        return not is_reversed or place == "on" or _needs_column(right) or _resembles(name, columns)
    if place in {"in", "json_object"} or (before == "," and place in _TEXT_FUNCTIONS):
        return False
    can_be_text = (
        before in {"then", "else", "||"}
        or after in {"then", "||"}
        or place == "values"
        or (place == "select" and (after == "as" or "union" in words))
        or (before == "," and place not in {"select", "by", "strftime", "min", "max"})
    )
    return not can_be_text or _resembles(name, columns)


def _find_left_operand(words: Sequence[str], index: int) -> str | None:
    """The last word of what the word at ``index`` is compared with, if it is on the right."""
    if words[index - 1] == "and" and words[index - 3] == "between":
        index -= 2
    while words[index - 1] in {"not", "distinct", "from"}:
        index -= 1
    if words[index - 1] not in _COMPARISONS:
        return None
    # A literal after such an operator is only a part of the operand.
    return ")" if words[index - 3] in {"->", "->>", "||"} else words[index - 2]


def _needs_column(operand: str) -> bool:
    """Is it pointless to compare this with a fixed word, as for a literal, a number or a time?"""
    return operand.startswith(tuple("'0123456789")) or column_kind(operand.strip('"')) in {
        *NUMBERS,
        "time",
    }


def _resembles(name: str, columns: Sequence[str]) -> bool:
    """Is this nearly a column? ``committed`` and ``topic1`` are likely values, so they are not."""
    as_long = [it for it in columns if "_" in name or abs(len(it) - len(name)) < 2]
    is_word = name.replace("_", "").isalpha()
    return name in _KEYWORDS or (is_word and bool(get_close_matches(name, as_long, cutoff=0.8)))


def _find_texts(
    connection: SqlConnection, sql: str, tokens: Sequence[re.Match[str]]
) -> Iterator[str]:
    """Yield the tokens that name no column. If all name one, a single compilation shows it."""
    if not tokens:
        return
    strict = list(sql)
    for token in tokens:
        strict[token.start()] = strict[token.end() - 1] = "`"
    try:
        connection.execute(f"explain {''.join(strict)}").close()
    except Exception as error:  # of apsw or sqlite3, which miss parameters only after compiling
        # SQLite has no code for this error.
        if not any(str(error).endswith(f"no such column: {it[0][1:-1]}") for it in tokens):
            return
        if middle := len(tokens) // 2:
            yield from _find_texts(connection, sql, tokens[:middle])
            yield from _find_texts(connection, sql, tokens[middle:])
        else:
            yield tokens[0][0]
