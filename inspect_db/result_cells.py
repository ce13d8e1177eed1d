"""Format a value of a query result for a table: in a terminal, a notebook or the browser."""

import re
from functools import lru_cache

from cursus.console.display import CutText, mark_payload, safe_bytes, safe_text
from inspect_db.values import from_name, name_bytes
lazy from inspect_db.schema.columns import column_kind


def format_cell(value: object, limit: int | None, column: str = "") -> str:
    """Convert a value to one line of visible text, shortened to ``limit`` characters."""
    if isinstance(value, str | bytes) and column and _is_payload(column, from_name(value[:1])):
        return safe_text(mark_payload(value), limit)
    if isinstance(value, bytes):
        # A character has at most four bytes.
        return safe_bytes(value if limit is None else value[: 4 * limit + 4], limit)
    return safe_text(str(value), limit)


def mark_cut_payload(payload: object, size: object) -> object:
    """Mark a payload of which the database has fewer bytes than its ``size``."""
    if isinstance(payload, str | bytes) and isinstance(size, int):
        return CutText(from_name(payload)) if len(name_bytes(payload)) < size else payload
    return payload


@lru_cache(maxsize=1024)
def _is_payload(column: str, first_character: str) -> bool:
    """Does a column have payloads? Under an alias, only an object or an array is taken for one."""
    words = re.findall(r"\w+", column.lower())
    if "payload" in words or "record_json" in words:
        return True
    return first_character in {"{", "["} and not any(map(column_kind, words))
