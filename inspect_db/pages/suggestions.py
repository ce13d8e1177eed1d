"""Suggest similar names, for the error page that says that a group, topic or file is unknown."""

from difflib import SequenceMatcher
from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import read_if_available
from inspect_db.values import SqlName, from_name, to_sql_name

#: For each kind of name, the table and its key column.
_KEYS: Final = {
    "group": ("consumer_groups", "group_name"),
    "topic": ("topics", "topic"),
    "transaction": ("transactions", "transactional_id"),
    "code": ("finding_codes", "code"),
    "path": ("files", "path"),
}
_MAX_SUGGESTIONS: Final = 5
#: Only the beginnings of long names are compared, because a comparison takes quadratic time.
_COMPARED_LENGTH: Final = 80
_CANDIDATES: Final = 100


def find_similar_names(connection: SqlConnection, kind: str, unknown_name: SqlName) -> list[str]:
    """At most five names of this kind, the most similar first."""
    if kind not in _KEYS:
        return []
    text = from_name(unknown_name)[:_COMPARED_LENGTH].lower()
    # A ratio from 0 to 1, plus 1 if the candidate contains the whole text.
    similarity = {
        candidate: SequenceMatcher(None, text, candidate[:_COMPARED_LENGTH].lower()).ratio()
        + (text in candidate.lower())
        for candidate in read_if_available(
            lambda: _find_candidates(connection, *_KEYS[kind], unknown_name, text)
        )
        or ()
    }
    best = sorted(similarity, key=lambda candidate: (-similarity[candidate], candidate))[
        :_MAX_SUGGESTIONS
    ]
    return [candidate for candidate in best if similarity[candidate] >= 0.5]


def _find_candidates(
    connection: SqlConnection, table: str, column: str, unknown_name: SqlName, text: str
) -> list[str]:
    """The neighbours in sort order, and the names that contain either half of the text."""
    half = len(text) // 2
    searches = [
        (f"{column} >= ? order by {column}", unknown_name),
        (f"{column} < ? order by {column} desc", unknown_name),
        *(
            (f"instr(lower({column}), ?)", to_sql_name(part))
            for part in (text, text[:half], text[half:])
        ),
    ]
    return [
        from_name(candidate)
        for where, value in searches
        for (candidate,) in connection.execute(
            f"select {column} from {table} where {where} limit {_CANDIDATES}", (value,)
        ).fetchall()
    ]
