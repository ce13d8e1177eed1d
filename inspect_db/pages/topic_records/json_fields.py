"""Read the top-level fields of a payload that is a JSON object.

The rules are those of SQLite's ``json_valid`` and ``json_extract``, so that a page agrees with its
SQL: ``NaN`` is not JSON, a string may have bytes that are not UTF-8, and the first of two fields
with the same name counts.
"""

from __future__ import annotations

import json
import re
from typing import Final, NoReturn

from inspect_db.values import from_name


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


#: Numbers are not converted, because Python rejects very long ones.
_DECODER: Final = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_reject_constant)
_SEPARATORS: Final = re.compile(r"[\s:,]*")


def list_field_names(payload: bytes) -> list[str] | None:
    """The names of the fields, or ``None`` if the payload is not JSON. An array has no fields."""
    try:
        value = _DECODER.decode(from_name(payload))
    except (ValueError, RecursionError):
        return None
    return list(value) if isinstance(value, dict) else []


def read_fields(payload: bytes) -> dict[str, str]:
    """The text of each field. A string is decoded, and any other value keeps its spelling."""
    fields: dict[str, str] = {}
    if not list_field_names(payload):
        return fields
    text = from_name(payload)
    position = _skip_separators(text, text.index("{") + 1)
    while text[position] != "}":
        name, end = _DECODER.raw_decode(text, position)
        start = _skip_separators(text, end)
        value, end = _DECODER.raw_decode(text, start)
        fields.setdefault(name, value if isinstance(value, str) else text[start:end])
        position = _skip_separators(text, end)
    return fields


def _skip_separators(text: str, position: int) -> int:
    match = _SEPARATORS.match(text, position)
    return match.end() if match else position
