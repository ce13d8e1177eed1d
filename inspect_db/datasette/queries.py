"""Give Datasette's statements the checks, parameters and notes of :mod:`inspect_db.sql`.

Pages show the notes above the result. JSON has them in the key ``notes`` if its shape has room for
it, and every download has them in the header ``Cursus-Note``.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import partial
from typing import Any, Final

from cursus.console.display import safe_text, strict_json
from inspect_db.datasette import metadata
from inspect_db.datasette.csv_files import Send
from inspect_db.datasette.urls import QUERY
from inspect_db.db.database import reading
from inspect_db.schema import Rows
from inspect_db.schema.coverage import coverage_of, statement_refusal
from inspect_db.sql import checks, functions, limit_notes, notes, search
from inspect_db.sql.catalogue import NamedQuery, QueryError, deprecated_queries, named_queries
from inspect_db.sql.parameters import Adapted, prepared
from inspect_db.values import SqlValue

_CUT: Final = "only the first {:,} rows are included. `inspect-db query` prints all rows."
#: A search uses this share of the time limit. It needs the rest to end its last step, and to sort.
_SEARCHING: Final = 0.7


@dataclass
class Remarks:
    """What a response says besides its rows.

    ``named`` is true for a named query, and ``lack`` is why the database cannot answer it.
    ``cut`` is the number of rows in a download that lacks the remaining rows. ``asked`` is the
    named query that has run, with its parameters as typed, and ``values`` has their stored forms.
    """

    notes: list[str] = field(default_factory=list)
    named: bool = False
    lack: str | None = None
    cut: int | None = None
    asked: tuple[NamedQuery, dict[str, str]] | None = None
    values: Mapping[str, SqlValue] = field(default_factory=dict)


def named(
    rows: Rows,
    table: str,
    sql: str,
    form: Mapping[str, str],
    remarks: Remarks,
    *,
    export: bool,
    most: int | None,
    seconds: float,
    evidence: bool,
) -> tuple[Adapted, Mapping[str, Any]] | search.Found | None:
    """The statement and values for a named query, or ``None`` if ``sql`` is something else.

    For a search, the result is the answer itself, with at ``most`` so many rows, in less than
    ``seconds``. It reads the files only if the user may view the ``evidence``.
    Raises :class:`QueryError`.
    """
    name = table.removeprefix(QUERY)
    forms = [it for it in (named_queries().get(name), deprecated_queries().get(name)) if it]
    if not table.startswith(QUERY) or not forms:
        return None
    reader = functions.reader_of(rows) if evidence else None
    if (lack := checks.lack(rows, forms[0])) and sql == metadata.message_sql(lack):
        if checks.lack(rows, search.with_evidence(forms[0], reader)):
            remarks.named, remarks.lack = True, lack
            return Adapted(sql, {}), {}
        sql = metadata.form_sql(forms[0])
    # The configuration of Datasette can give the same name to another query.
    query = next((it for it in forms if sql == metadata.form_sql(it)), None)
    if query is None:
        return None
    remarks.named = True
    given = _given(forms, form, remarks)
    blank = [item.name for item in query.parameters if item.required and item.name not in given]
    if blank and not export:  # the reader has only opened the form
        remarks.notes.append(f"enter {' and '.join(blank)} to get an answer.")
        return Adapted(f"select * from ({query.sql}\n) limit 0", {}), _nulls(query)
    remarks.asked = query, given
    if search.is_search(query, given):
        found = search.answer(
            rows, reader, query, given, most=most, seconds=seconds * _SEARCHING, escaped=True
        )
        remarks.notes += found.notes
        return found
    query, values, said = checks.checked(rows, query, given, escaped=True)
    remarks.notes += [*said, *notes.on_query(rows, query, values)]
    remarks.values = values
    return Adapted(query.sql, {}), values


def further_notes(
    sql: str, remarks: Remarks, seconds: float, evidence: bool
) -> list[Callable[[Rows], tuple[str, ...]]]:
    """The functions for notes that need other tables than the answer. Each can be forbidden."""
    if not remarks.named:
        return [partial(_on_sql, note, sql) for note in (notes.on_statement, notes.on_committed)]
    if remarks.asked is None:
        return []
    query, given = remarks.asked
    return [
        partial(_on_journal, query, given, seconds, evidence),
        *(
            partial(search.on_logs, note=note, query=query, given=given, escaped=True)
            for note in search.ON_LOGS
        ),
        *(partial(_on_cuts, check, query, remarks) for check in limit_notes.CHECKS),
    ]


def _on_cuts(
    check: limit_notes.Check, query: NamedQuery, remarks: Remarks, rows: Rows
) -> tuple[str, ...]:
    try:
        return check(rows, query, remarks.values)
    except sqlite3.OperationalError as error:
        if error.args != ("interrupted",):
            raise
        return (notes.Cut("there was no time to check whether the answer is complete."),)


def _on_journal(
    query: NamedQuery, given: Mapping[str, str], seconds: float, evidence: bool, rows: Rows
) -> tuple[str, ...]:
    """The notes on what the journal has besides the answer of a named query."""
    reader = functions.reader_of(rows) if evidence else None
    try:
        return search.on_journal(
            rows, reader, query, given, seconds=seconds * _SEARCHING, escaped=True
        )
    except sqlite3.OperationalError as error:
        if error.args != ("interrupted",):
            raise
        return ("there was no time to look in the journal. The query journal_records does so.",)


def _nulls(query: NamedQuery) -> dict[str, int | None]:
    return {item.name: 0 if item.kind == "integer" else None for item in query.parameters}


def _given(forms: list[NamedQuery], form: Mapping[str, str], remarks: Remarks) -> dict[str, str]:
    """The fields that the reader has filled in.

    A URL can have parameters for other purposes, so only those that look misspelt cause an error.
    """
    known = {item.name for query in forms for item in query.parameters}
    given = {}
    for key, text in form.items():
        if key.startswith("_") or not text:
            continue
        if key in known or get_close_matches(key[:80].lower(), known):
            given[key] = text
        else:
            remarks.notes.append(f"query {forms[0].name} has no parameter {key[:80]!r}")
    return given


def statement(rows: Rows, sql: str, values: Any, *, typed: bool) -> tuple[Adapted, Any]:
    """Any other statement and its values."""
    if isinstance(values, Mapping) and (values or typed):
        adapted, values = prepared(rows, sql, dict(values.items()), typed=typed)
        said = dict.fromkeys((*adapted.notes, *notes.on_escapes(sql, values)))
        return replace(adapted, notes=tuple(said)), values
    return Adapted(sql, {}), {} if values is None else values


def require_known(rows: Rows, path: str, sql: str) -> None:
    """Raise :class:`QueryError` if a statement names a column for which there was no evidence.

    The statement must have passed the authorizer, because it is compiled again without one.
    """
    if _is_ours(rows) and coverage_of(rows) is not None:
        with reading(path) as connection:
            if refusal := statement_refusal(connection, sql):
                raise QueryError(refusal)


def _on_sql(note: Callable[[Rows, str], tuple[str, ...]], sql: str, rows: Rows) -> tuple[str, ...]:
    return note(rows, sql) if _is_ours(rows) else ()


def _is_ours(rows: Rows) -> bool:
    try:
        coverage_of(rows)
    except sqlite3.Error:  # another file has replaced the database
        return False
    return True


def remarking(send: Send, remarks: Remarks, *, in_body: bool, csv: bool) -> Send:
    """Wrap the ASGI function ``send``, so that it adds the remarks to a download."""

    async def sent(message: Any) -> None:
        nonlocal in_body
        if message["type"] == "http.response.start":
            in_body = in_body and message["status"] == 200 and bool(remarks.notes or remarks.lack)
            kept = [it for it in message["headers"] if not in_body or it[0] != b"content-length"]
            texts = [safe_text(text, 1000) for text in remarks.notes[:8]]
            if remarks.cut is not None:
                texts.append(_CUT.format(remarks.cut))
            if csv and (file := _incomplete_file(remarks)):
                # People see no headers, and another line would break the programs that read CSV.
                name = f'attachment; filename="{file}"'.encode()
                kept = [it for it in kept if it[0].lower() != b"content-disposition"]
                kept.append((b"content-disposition", name))
            added = [(b"cursus-note", it.encode("ascii", "backslashreplace")) for it in texts]
            message = {**message, "headers": [*kept, *added]}
        elif in_body and not message.get("more_body"):
            message = {**message, "body": _with_remarks(message["body"], remarks)}
        await send(message)

    return sent


def _incomplete_file(remarks: Remarks) -> str | None:
    """The name of a CSV file that lacks rows."""
    if remarks.cut is not None:
        return f"incomplete-first-{remarks.cut}-rows.csv"
    if remarks.asked and any(isinstance(note, notes.Cut) for note in remarks.notes):
        return f"incomplete-{remarks.asked[0].name}.csv"
    return None


def _with_remarks(body: bytes, remarks: Remarks) -> bytes:
    try:
        document = json.loads(body)
    except ValueError:  # another plugin has rendered the response
        return body
    if not isinstance(document, dict):
        return body
    # Released programs get the message of a lack as the only row, with the status 200.
    lack = {"ok": False, "error": remarks.lack} if remarks.lack else {"notes": remarks.notes}
    return strict_json(document | lack).encode()
