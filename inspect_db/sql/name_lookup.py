r"""Find out which stored value a pasted key, name or payload means.

One text can have several readings. ``a\n`` is a backslash and a letter in a script, but a line
break if it was copied from a table. The database decides: the first reading that it contains is
used. A note says so unless that is the text itself, and names any other that the database contains
too. Most texts have only one reading, and need no look into the database. Add no further readings.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from cursus.console.display import cell_text, unescaped
from inspect_db.schema import Rows, schema_objects
from inspect_db.schema.columns import kind
from inspect_db.schema.coverage import lacking
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.lexer import tables_of
from inspect_db.sql.python_values import Figure, Printed
from inspect_db.values import SqlName, name, name_bytes

_PYTHON: Final = re.compile(r"""b(['"])(.*)\1""")
_QUOTED: Final = re.compile(r"""(['"])(.+)\1""", re.DOTALL)
_EQUAL: Final = frozenset({"=", "==", "in", "is"})
_SAMPLE: Final = 10_000
_PATTERNS: Final = frozenset({"like", "glob"})
#: Queries search inside payloads, so a part of one counts as contained.
_INSIDE: Final = "instr(cast(payload as blob), cast(? as blob))"


def stored(value: str | bytes) -> SqlName:
    """The stored form of a name, even if ``value`` spells valid UTF-8 byte by byte."""
    return name(name(value))


def _printed(text: str) -> Iterator[str | bytes]:
    """The values that a table, CSV, Python or JSON would print as ``text``."""
    yield unescaped(text)
    if text.startswith("'") and cell_text(unescaped(text[1:])) == text:
        yield unescaped(text[1:])
    if found := _PYTHON.fullmatch(text):
        yield unescaped(re.sub(r"(\\\\)|\\(')", r"\1\2", found[2]))
    with suppress(ValueError):
        yield json.loads(f'"{text}"')
    with suppress(ValueError, RecursionError):
        match json.loads(text) if text.startswith("{") else None:
            case {"hex": str(digits), **others} if not others:
                yield bytes.fromhex(digits)
            case {"$base64": True, "encoded": str(encoded)} | {"base64": str(encoded)}:
                yield base64.b64decode(encoded)


def _without_quotes(text: str) -> Iterator[str | bytes]:
    if found := _QUOTED.fullmatch(text):
        yield from _printed(found[2])
        yield from _printed(found[2].replace(found[1] * 2, found[1]))
        yield found[2]


def all_readings(text: str) -> list[SqlName]:
    """Every value that a pasted text can mean. The one with our escapes is first."""
    return list(dict.fromkeys(map(stored, (*_printed(text), text, *_without_quotes(text)))))


def lookups_in(words: Sequence[str]) -> list[str]:
    """For each column of names or bytes that a statement reads, SQL that looks for a value."""
    found = []
    for schema, table in tables_of(words):
        for column in schema_objects()[table].columns:
            if column in words and kind(column) in {"name", "bytes"}:
                start = f'select 1 from "{schema}".{table} where'
                found += [f"{start} {column} = ?"] + [f"{start} {_INSIDE}"] * (column == "payload")
    return found


def _contains(rows: Rows, lookups: Iterable[str], value: SqlName) -> bool:
    for sql in lookups:
        try:
            if value and rows.execute(f"{sql} limit 1", (value,)).fetchall():
                return True
        except Exception as error:  # of apsw or sqlite3
            # The statement itself reports a table that is absent or has no evidence.
            if not (lacking(error) or "no such" in str(error)):
                raise
    return False


def meant(
    rows: Rows, lookups: Sequence[str], what: str, text: str, *, escaped: bool = False
) -> tuple[SqlName, list[str]]:
    """The stored value that ``text`` means, and the notes on this choice.

    The text as it is comes first, unless the front end asks for ``escaped`` text.
    """
    if isinstance(text, Figure):
        found, notes = of_number(rows, lookups, what, text)
        return found or str(text), notes
    if isinstance(text, Printed) and not _contains(rows, lookups, stored(str(text))):
        raise QueryError(f"{what} needs one value, not a collection")
    return _chosen(rows, lookups, what, str(text), escaped)


def of_number(
    rows: Rows, lookups: Sequence[str], what: str, figure: Figure
) -> tuple[str | None, list[str]]:
    """The text of a number that the database contains, if any, and the notes on this choice."""
    forms = dict.fromkeys((str(figure), figure.spelled))
    whole_values = [sql for sql in lookups if _INSIDE not in sql]
    found = [form for form in forms if _contains(rows, whole_values, form)]
    if not found or found[0] == figure.spelled:
        return next(iter(found), None), []
    also = f" The database also contains {figure.spelled}; pass that as text." * (len(found) > 1)
    return found[0], [f"{what} was searched as {found[0]}, not as {figure.spelled}.{also}"]


def _chosen(
    rows: Rows, lookups: Sequence[str], what: str, text: str, escaped: bool
) -> tuple[SqlName, list[str]]:
    def chosen(value: SqlName, *notes: str) -> tuple[SqlName, list[str]]:
        decoded = f"{what} was decoded as a printed value, instead of being used as it is."
        return value, [decoded] * (value != stored(text)) + list(notes)

    first = unescaped(text) if escaped else text
    plain = list(dict.fromkeys(map(stored, (first, text, *_printed(text)))))
    bare = [it for it in dict.fromkeys(map(stored, _without_quotes(text))) if it not in plain]
    if not lookups or (len(plain) == 1 and not bare and "…" not in text):
        return chosen(plain[0])
    if found := [it for it in plain if _contains(rows, lookups, it)]:
        also = f"{what} can also mean another value in the database. To ask for that one, write "
        return chosen(found[0], *(also + _unmistakable(other) for other in found[1:]))
    for value in bare:
        if _contains(rows, (sql for sql in lookups if _INSIDE not in sql), value):
            return value, [f"{what} was found only without its quotes, so they were removed."]
    if any(_contains(rows, lookups, value) for value in bare):
        note = f"{what} was searched with its quotes. Payloads contain it without them."
        return chosen(plain[0], note)
    if "…" in text:
        return chosen(plain[0], f"{what} looks shortened (…). --wide and JSON show whole values.")
    return chosen(plain[0])


def _unmistakable(value: SqlName) -> str:
    """A spelling without a backslash, which a message would escape again."""
    return json.dumps({"hex": name_bytes(value).hex()}, separators=(",", ":"))


def on_literals(rows: Rows, lookups: Sequence[str], literals: Iterable[str]) -> Iterator[str]:
    """Notes on printed values that were pasted into SQL, which knows no escapes."""
    for text in literals:
        value = stored(unescaped(text))
        if value != text and not _contains(rows, lookups, text) and _contains(rows, lookups, value):
            blob = f"x'{name_bytes(value).hex()}'"
            yield (
                "SQL has no escapes, so a text in this statement is not the value that we print "
                f"like it. Write {blob if isinstance(value, bytes) else f'cast({blob} as text)'}"
            )


def on_comparisons(rows: Rows, lookups: Sequence[str], words: Sequence[str]) -> Iterator[str]:
    """Notes on comparisons that SQLite answers with "no", because the two types differ."""
    words = [*words, "", "", ""]
    for at, word in enumerate(words[:-3]):
        operator, other = words[at + 1], words[at + 2 + (words[at + 2] == "(")]
        own = [sql for sql in lookups if sql.endswith(f" {word} = ?")]
        if own and operator in _EQUAL and other.isdigit() and _contains(rows, own, other):
            yield f"{word} is text, so the number {other} does not match. Write '{other}'."
        if own and operator in _PATTERNS and word in {"key", "payload"}:
            # A statement with a limit can be much cheaper than a look at all rows.
            tables = (sql.removeprefix("select 1 from ").partition(" ")[0] for sql in own)
            samples = (f"select {word} from {table} limit {_SAMPLE}" for table in tables)
            blobs = (f"select 1 from ({sample}) where typeof({word}) = ?" for sample in samples)
            if _contains(rows, blobs, "blob"):
                yield f"{operator} can miss a binary {word}. Use instr({word}, …) instead."
        if (word, operator) == ("payload", "(") and ")" in words[at:]:
            end = words.index(")", at)
            is_text = words[end + 2].startswith(("'", ":"))
            if words[end + 1] in _PATTERNS or (words[end + 1] in _EQUAL and is_text):
                yield "payload() returns bytes, which match no text. Use cast(payload(…) as text)."
