"""Read the fields of a payload that is JSON.

A *path* has the names or array indexes that lead to a field. Users spell it as a JSON Pointer
(RFC 6901), such as ``/to/city``.

The rules are those of SQLite's ``json_valid`` and ``json_extract``, so that a page agrees with its
SQL: ``NaN`` is not JSON, a string may have bytes that are not UTF-8, and the first of two fields
with the same name counts.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from functools import cache
from itertools import count
from typing import Final, NoReturn

from cursus.console.display import mark_payload
from inspect_db.pages.pagination import ParameterError
from inspect_db.values import from_name


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


#: Numbers are not converted, because Python rejects very long ones.
_DECODER: Final = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_reject_constant)
_SEPARATORS: Final = re.compile(r"[\s:,]*")
MAX_DEPTH: Final = 8
#: The fields below a longer name are not listed, because each pointer would repeat that name.
_MAX_PARENT_LENGTH: Final = 60

FieldPath = tuple[str, ...]


def parse_pointer(pointer: str) -> FieldPath:
    """Convert a JSON Pointer to a path. Raises :class:`ParameterError`."""
    if not pointer.startswith("/") or pointer.count("/") > MAX_DEPTH:
        raise ParameterError(
            f"a path has up to {MAX_DEPTH} names with a slash before each, as in /to/city"
        )
    return tuple(name.replace("~1", "/").replace("~0", "~") for name in pointer[1:].split("/"))


def format_pointer(path: FieldPath) -> str:
    """The inverse of :func:`parse_pointer`."""
    return "".join("/" + name.replace("~", "~0").replace("/", "~1") for name in path)


def list_field_paths(payload: bytes) -> list[FieldPath] | None:
    """The paths of the fields outside of arrays, or ``None`` if the payload is not JSON."""
    try:
        value = _DECODER.decode(from_name(payload))
    except (ValueError, RecursionError):
        return None
    paths = []
    objects: list[tuple[FieldPath, dict[str, object]]] = (
        [((), value)] if type(value) is dict else []
    )
    for parent, members in objects:
        for name, member in members.items():
            paths.append(path := (*parent, name))
            if type(member) is dict and len(path) < MAX_DEPTH and len(name) <= _MAX_PARENT_LENGTH:
                objects.append((path, member))
    return paths


def read_fields(payload: bytes, paths: Collection[FieldPath]) -> dict[FieldPath, str]:
    """The text of these fields. A string is decoded, and any other value keeps its spelling."""
    if list_field_paths(payload) is None:
        return {}

    @cache
    def read_members(path: FieldPath) -> dict[str, str]:
        text = read_members(path[:-1]).get(path[-1], "") if path else from_name(payload).lstrip()
        return dict(reversed(list(_iter_members(text))))

    return {
        path: _DECODER.decode(text) if text[0] == '"' else mark_payload(text)
        for path in paths
        if (text := read_members(path[:-1]).get(path[-1]))
    }


def _iter_members(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name or index, and the JSON text, of each member of an object or array."""
    position = _skip_separators(text, 1)
    for index in count() if text.startswith(("{", "[")) else ():
        if text[position] in "}]":
            return
        if text[0] == "{":
            key, end = _DECODER.raw_decode(text, position)
            position = _skip_separators(text, end)
        else:
            key = str(index)
        _, end = _DECODER.raw_decode(text, position)
        yield key, text[position:end]
        position = _skip_separators(text, end)


def _skip_separators(text: str, position: int) -> int:
    match = _SEPARATORS.match(text, position)
    return match.end() if match else position
