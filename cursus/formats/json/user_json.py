"""Decode a JSON file that a user may have edited.

Unlike msgspec, ``json.loads`` reads UTF-16 and byte order marks, names the line of an error, and
shows repeated keys.
"""

import json
from typing import Any

import msgspec

from cursus.formats.utf8 import NOT_UTF8


def decode[Value](data: bytes, result_type: type[Value], description: str) -> Value:
    """Decode a JSON file, and convert it to the type ``result_type``.

    ``description`` describes the expected file: an error is a ``ValueError`` with the text
    "not ``description``" and the cause.
    """
    try:
        document = parse(data, object_pairs_hook=_build_object)
        return msgspec.convert(document, result_type, str_keys=True)
    except (ValueError, msgspec.MsgspecError) as error:
        raise ValueError(f"not {description}: {error}") from None


def parse(data: bytes, **hooks: Any) -> Any:
    """Call ``json.loads``. Raises ``ValueError``, whose message quotes nothing from the file."""
    try:
        return json.loads(data, **hooks)
    except json.JSONDecodeError as error:
        if not error.doc.strip():
            raise ValueError("the file is empty") from None
        if error.pos == len(error.doc):
            raise ValueError("the file ends too early") from None
        cause = error.msg.removesuffix(" at").removesuffix(" starting")
        raise ValueError(
            f"line {error.lineno}, column {error.colno}: not valid JSON: {cause}"
        ) from None
    except UnicodeDecodeError as error:
        if error.end == len(error.object):  # in the middle of a character
            raise ValueError("the file ends too early") from None
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line}: {NOT_UTF8}") from None
    except RecursionError:
        raise ValueError("the values are nested too deeply") from None


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object from its members. A key may be repeated only with the same value.

    Otherwise the last value would win in silence, and a wrong offset loses records.
    """
    values: dict[str, Any] = {}
    for key, value in members:
        if key in values and values[key] != value:
            raise ValueError(f"an object has two different values for {json.dumps(key)}")
        values[key] = value
    return values
