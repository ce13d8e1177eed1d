"""The names that are most similar to a name which the database does not have."""

from __future__ import annotations

from difflib import SequenceMatcher
from typing import Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import if_known
from inspect_db.values import SqlName, from_name, name

#: For each kind of name, the table that has it as its key.
_KEYS: Final = {
    "group": ("consumer_groups", "group_name"),
    "topic": ("topics", "topic"),
    "transaction": ("transactions", "transactional_id"),
    "code": ("finding_codes", "code"),
    "path": ("files", "path"),
}
_OFFERED: Final = 5
#: Only the beginnings of long names are compared, because a comparison takes quadratic time.
_COMPARED: Final = 80
_CANDIDATES: Final = 100


def nearest(rows: Rows, kind: str, wanted: SqlName) -> list[str]:
    """At most five names of this kind, the most similar first."""
    if kind not in _KEYS:
        return []
    text = from_name(wanted)[:_COMPARED].lower()
    likeness = {
        found: SequenceMatcher(None, text, found[:_COMPARED].lower()).ratio()
        + (text in found.lower())
        for found in if_known(lambda: _candidates(rows, *_KEYS[kind], wanted, text)) or ()
    }
    best = sorted(likeness, key=lambda found: (-likeness[found], found))[:_OFFERED]
    return [found for found in best if likeness[found] >= 0.5]


def _candidates(rows: Rows, table: str, column: str, wanted: SqlName, text: str) -> list[str]:
    """The neighbours in sort order, and the names that contain either half of the text."""
    half = len(text) // 2
    searches = [
        (f"{column} >= ? order by {column}", wanted),
        (f"{column} < ? order by {column} desc", wanted),
        *((f"instr(lower({column}), ?)", name(part)) for part in (text, text[:half], text[half:])),
    ]
    return [
        from_name(found)
        for where, value in searches
        for (found,) in rows.execute(
            f"select {column} from {table} where {where} limit {_CANDIDATES}", (value,)
        ).fetchall()
    ]
