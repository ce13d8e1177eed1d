"""Find out which stored value a pasted key, name or payload means, before a query runs.

One text can have several *readings*. A backslash and an ``n`` are two characters in a script, but a
line break if they were copied from a table. The database decides: the first reading that it
contains is used. A note says so unless that is the text itself, and lists any other reading that
the database contains too. Most texts have only one reading, and need no lookup. Add no further
readings.

To test a reading, the functions run *lookups*: one statement such as ``select 1 from records where
key = ?`` for each column that the query mentions. The reading is bound in its *stored form*, which
is text, or bytes if it is not UTF-8 or contains NUL. The same lookups explain why a literal or a
comparison in a user's SQL matches nothing (``notes_on_…``).

The *stored form* of a name is text, or bytes if it is not UTF-8 or contains NUL. ``NumberText`` and
``CollectionText`` are the texts of a number and of a collection that a Python program has passed;
``original_text`` is the number as the program wrote it.
"""

import base64
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from cursus.console.display import cell_text, unescape_text
from inspect_db.schema import SqlConnection, quote_name, schema_objects
from inspect_db.schema.columns import column_kind
from inspect_db.schema.coverage import missing_evidence_message
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.python_values import CollectionText, NumberText
from inspect_db.syntax.lexer import words_of
from inspect_db.syntax.structure import tables_of
from inspect_db.values import SqlName, name_bytes, to_sql_name

_PYTHON_BYTES: Final = re.compile(r"""b(['"])(.*)\1""")
_QUOTED: Final = re.compile(r"""(['"])(.+)\1""", re.DOTALL)
_EQUALITY_OPERATORS: Final = frozenset({"=", "==", "in", "is"})
#: Queries search inside payloads, so a part of one counts as contained.
_PAYLOAD_CONTAINS: Final = "instr(cast(payload as blob), cast(? as blob))"


def to_stored_name(value: str | bytes) -> SqlName:
    """The stored form of a name, even if ``value`` spells valid UTF-8 byte by byte."""
    # The first call turns escaped bytes into bytes, and the second decodes them if they are UTF-8.
    return to_sql_name(to_sql_name(value))


def _decode_printed(text: str) -> Iterator[str | bytes]:
    """The values that a table, CSV, Python or JSON would print as ``text``."""
    yield unescape_text(text)
    # CSV output puts an apostrophe before a value that looks like a formula.
    if text.startswith("'") and cell_text(unescape_text(text[1:])) == text:
        yield unescape_text(text[1:])
    if match := _PYTHON_BYTES.fullmatch(text):
        yield unescape_text(re.sub(r"(\\\\)|\\(')", r"\1\2", match[2]))
    with suppress(ValueError):
        yield json.loads(f'"{text}"')
    with suppress(ValueError, RecursionError):
        match json.loads(text) if text.startswith("{") else None:
            case {"hex": str(digits), **others} if not others:
                yield bytes.fromhex(digits)
            case {"$base64": True, "encoded": str(encoded)} | {"base64": str(encoded)}:
                yield base64.b64decode(encoded)


def _without_quotes(text: str) -> Iterator[str | bytes]:
    if match := _QUOTED.fullmatch(text):
        yield from _decode_printed(match[2])
        yield from _decode_printed(match[2].replace(match[1] * 2, match[1]))
        yield match[2]


def all_readings(text: str) -> list[SqlName]:
    """Every value that a pasted text can mean. The one with our escapes is first."""
    return list(
        dict.fromkeys(map(to_stored_name, (*_decode_printed(text), text, *_without_quotes(text))))
    )


def build_lookups(sql: str) -> list[str]:
    """For each column of names or bytes that a statement reads, SQL that looks for a value."""
    lookups, words = [], words_of(sql)
    for schema, table in tables_of(sql):
        for column in schema_objects()[table].columns:
            if column in words and column_kind(column) in {"name", "bytes"}:
                start = f"select 1 from {quote_name(schema)}.{table} where"
                lookups.append(f"{start} {column} = ?")
                if column == "payload":
                    lookups.append(f"{start} {_PAYLOAD_CONTAINS}")
    return lookups


def contains_value(connection: SqlConnection, lookups: Iterable[str], value: SqlName) -> bool:
    """Does one of the ``lookups`` find ``value``?"""
    for sql in lookups:
        try:
            if value and connection.execute(f"{sql} limit 1", (value,)).fetchall():
                return True
        except Exception as error:  # of apsw or sqlite3
            # The statement itself reports a table that is absent or has no evidence.
            if not (missing_evidence_message(error) or "no such" in str(error)):
                raise
    return False


def resolve_pasted_name(
    connection: SqlConnection,
    lookups: Sequence[str],
    label: str,
    text: str,
    *,
    escaped: bool = False,
) -> tuple[SqlName, list[str]]:
    """Return the stored value that ``text`` means, and the notes on this choice.

    ``label`` names the parameter in notes. The literal text is tried first, unless the front end
    passes ``escaped`` text.
    """
    if isinstance(text, NumberText):
        number_text, notes = resolve_number(connection, lookups, label, text)
        return number_text or str(text), notes
    # A program has passed a list or the like. That is a mistake, unless its printed form is stored.
    if isinstance(text, CollectionText) and not contains_value(
        connection, lookups, to_stored_name(str(text))
    ):
        raise QueryError(f"{label} needs one value, not a collection")

    def contains(value: SqlName, whole: bool) -> bool:
        usable = (sql for sql in lookups if not (whole and _PAYLOAD_CONTAINS in sql))
        return contains_value(connection, usable, value)

    return choose_reading(contains if lookups else None, label, str(text), escaped=escaped)


def resolve_number(
    connection: SqlConnection, lookups: Sequence[str], label: str, number: NumberText
) -> tuple[str | None, list[str]]:
    """The text of a number that the database contains, if any, and the notes on this choice.

    A DataFrame may turn the key 42 into the float 42.0. So the shortest text, ``42``, is tried
    first, and then ``number.original_text``, which is ``42.0``.
    """
    forms = dict.fromkeys((str(number), number.original_text))
    exact_lookups = [sql for sql in lookups if _PAYLOAD_CONTAINS not in sql]
    matches = [form for form in forms if contains_value(connection, exact_lookups, form)]
    if not matches or matches[0] == number.original_text:
        return next(iter(matches), None), []
    note = f"{label} was searched as {matches[0]}, not as {number.original_text}."
    if len(matches) > 1:
        note += f" The database also contains {number.original_text}; pass that as text."
    return matches[0], [note]


def choose_reading(
    contains: Callable[[SqlName, bool], bool] | None,
    label: str,
    text: str,
    *,
    escaped: bool,
    note_decoding: bool = True,
) -> tuple[SqlName, list[str]]:
    """Choose the first reading of ``text`` that the data contains, and return it with notes.

    ``contains`` tests a reading. If its second argument is true, a part of a payload is no match.
    """

    def with_notes(value: SqlName, *notes: str) -> tuple[SqlName, list[str]]:
        if value == to_stored_name(text) or not note_decoding:
            return value, list(notes)
        decoded = f"{label} was decoded as a printed value, instead of being used as it is."
        return value, [decoded, *notes]

    first = unescape_text(text) if escaped else text
    readings = list(dict.fromkeys(map(to_stored_name, (first, text, *_decode_printed(text)))))
    unquoted = [
        reading
        for reading in dict.fromkeys(map(to_stored_name, _without_quotes(text)))
        if reading not in readings
    ]
    is_ambiguous = len(readings) > 1 or unquoted or "…" in text
    if contains is None or not is_ambiguous:
        return with_notes(readings[0])
    if matches := [reading for reading in readings if contains(reading, False)]:
        ambiguity_note = (
            f"{label} can also mean another value in the database. To select that one, write "
        )
        return with_notes(
            matches[0], *(ambiguity_note + _hex_spelling(other) for other in matches[1:])
        )
    for value in unquoted:
        if contains(value, True):
            return value, [f"{label} was found only without its quotes, so they were removed."]
    if any(contains(value, False) for value in unquoted):
        note = f"{label} was searched with its quotes. Payloads contain it without them."
        return with_notes(readings[0], note)
    if "…" in text:
        return with_notes(
            readings[0], f"{label} looks shortened (…). --wide and JSON show whole values."
        )
    return with_notes(readings[0])


def _hex_spelling(value: SqlName) -> str:
    """A spelling without a backslash, which a message would escape again."""
    return json.dumps({"hex": name_bytes(value).hex()}, separators=(",", ":"))


def notes_on_literals(
    connection: SqlConnection, lookups: Sequence[str], literals: Iterable[str]
) -> Iterator[str]:
    """Notes on printed values that were pasted into SQL, which knows no escapes."""
    for text in literals:
        value = to_stored_name(unescape_text(text))
        if (
            value != text
            and not contains_value(connection, lookups, text)
            and contains_value(connection, lookups, value)
        ):
            blob = f"x'{name_bytes(value).hex()}'"
            yield (
                "SQL has no escapes, so a string literal in this statement does not match the "
                "value that is printed the same way. "
                f"Write {blob if isinstance(value, bytes) else f'cast({blob} as text)'}"
            )


def notes_on_comparisons(
    connection: SqlConnection, lookups: Sequence[str], words: Sequence[str]
) -> Iterator[str]:
    """Notes on comparisons that are always false in SQLite, because the two types differ."""
    words = [*words, "", "", ""]  # padding for the lookahead
    for index, word in enumerate(words[:-3]):
        operator = words[index + 1]
        operand = words[index + 3] if words[index + 2] == "(" else words[index + 2]
        column_lookups = [sql for sql in lookups if sql.endswith(f" {word} = ?")]
        if (
            column_lookups
            and operator in _EQUALITY_OPERATORS
            and operand.isdigit()
            and contains_value(connection, column_lookups, operand)
        ):
            yield f"{word} is text, so the number {operand} does not match. Write '{operand}'."
