"""Read the fields of a payload that is JSON.

A *path* has the names or array indexes that lead to a field. Users spell it as a JSON Pointer
(RFC 6901), such as ``/to/city``.

The rules are those of SQLite's ``json_valid`` and ``json_extract``, so that a page agrees with its
SQL: ``NaN`` is not JSON, a string may have bytes that are not UTF-8, and the first of two fields
with the same name counts.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from itertools import count
from typing import Final, NamedTuple, NoReturn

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
_TYPES: Final[dict[type, str]] = {
    str: "string",
    int: "number",
    bool: "boolean",
    type(None): "null",
    dict: "object",
    list: "array",
}
#: A string that looks like another value or like a cell without one, or whose ends are invisible.
_AMBIGUOUS: Final = re.compile(
    r'|true|false|null|–|unknown|[-+]?\d+(\.\d*)?([eE][-+]?\d+)?|[\s"\[{].*|.*\s', re.DOTALL
)

FieldPath = tuple[str, ...]


class Field(NamedTuple):
    """The value of a field. A string is decoded, and any other value keeps its spelling."""

    text: str
    is_string: bool

    @property
    def label(self) -> str:
        """The text, in quotes if it would not be recognised as a string."""
        return f'"{self.text}"' if self.is_string and _AMBIGUOUS.fullmatch(self.text) else self.text

    def is_spelt(self, typed: str) -> bool:
        """Is this exactly what the user has typed?"""
        return typed == self.text or (self.is_string and typed == f'"{self.text}"')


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


def count_types(payloads: Iterable[bytes]) -> dict[FieldPath, Counter[str]]:
    """Count the types of each field outside of arrays. The empty path counts the JSON payloads."""
    # Most objects are alike, so it is faster to count whole layouts first.
    layouts: Counter[tuple[FieldPath, tuple[str, ...], tuple[type, ...]]] = Counter()
    counts: dict[FieldPath, Counter[str]] = defaultdict(Counter)
    for payload in payloads:
        try:
            value = _DECODER.decode(from_name(payload))
        except ValueError, RecursionError:
            continue
        counts[()][_TYPES[type(value)]] += 1
        objects: list[tuple[FieldPath, dict[str, object]]] = (
            [((), value)] if type(value) is dict else []
        )
        for parent, members in objects:
            types = tuple(map(type, members.values()))
            layouts[parent, tuple(members), types] += 1
            for name, member in members.items() if dict in types else ():
                if (
                    type(member) is dict
                    and len(parent) + 1 < MAX_DEPTH
                    and len(name) <= _MAX_PARENT_LENGTH
                ):
                    objects.append(((*parent, name), member))
    for (parent, names, types), number in layouts.items():
        for name, kind in zip(names, types, strict=True):
            counts[*parent, name][_TYPES[kind]] += number
    return dict(counts)


def is_counted(path: FieldPath) -> bool:
    """Does :func:`count_types` find this field in every payload that has it?"""
    return not any(name.isdigit() or len(name) > _MAX_PARENT_LENGTH for name in path)


def read_fields(payload: bytes, paths: Collection[FieldPath]) -> dict[FieldPath, Field]:
    """Those of these fields that the payload has."""
    try:
        _DECODER.decode(from_name(payload))
    except ValueError, RecursionError:
        return {}

    @cache
    def read_members(path: FieldPath) -> dict[str, str]:
        text = read_members(path[:-1]).get(path[-1], "") if path else from_name(payload).lstrip()
        return dict(reversed(list(_iter_members(text))))

    return {
        path: Field(_DECODER.decode(text) if text[0] == '"' else mark_payload(text), text[0] == '"')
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
