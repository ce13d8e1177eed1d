"""Decode a JSON file that a user may have edited, and explain syntax errors in simple terms."""

import json
import re
from typing import Any, Final

import msgspec

from cursus.formats.json.syntax_errors import JsonSyntaxError, normalize_error
from cursus.formats.user_text import TOO_LITTLE_MEMORY, decode_user_text

#: A trailing comma at the end of a line. It cannot be inside a string, which has no line ends.
_TRAILING_COMMA: Final = re.compile(r",(?=[ \t]*+\n\s*+[]}])")


def decode[Value](
    data: bytes, result_type: type[Value], description: str, *, allow_trailing_comma: bool = False
) -> Value:
    """Decode a JSON file in any common encoding, and convert it to the type ``result_type``.

    ``allow_trailing_comma`` allows a comma after the last item. It is for a file with one item per
    line, from which a user may delete the last line. ``description`` describes the expected file:
    an error is a ``ValueError`` with the text "not ``description``" and the cause.
    """
    try:
        text = decode_user_text(data)
        if allow_trailing_comma:
            text = _TRAILING_COMMA.sub(" ", text)
        # Unlike msgspec, the json module names the line of an error and shows repeated keys.
        document = json.loads(text, object_pairs_hook=_build_object)
        return msgspec.convert(document, result_type, str_keys=True)
    except json.JSONDecodeError as error:
        syntax_error = normalize_error(error)
        cause = f"{syntax_error.location}: {_explain_syntax_error(syntax_error)}"
    except MemoryError:
        raise ValueError(TOO_LITTLE_MEMORY) from None
    except RecursionError:
        cause = "its values are nested too deeply"
    except (ValueError, msgspec.MsgspecError) as error:
        cause = str(error)
    raise ValueError(f"not {description}: {cause}")


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object from its members. A key may be repeated only with the same value."""
    values: dict[str, Any] = {}
    for key, value in members:
        if key in values and values[key] != value:
            raise ValueError(f"an object has two different values for {json.dumps(key)}")
        values[key] = value
    return values


def _explain_syntax_error(error: JsonSyntaxError) -> str:
    """Explain a syntax error, with a special text for the usual mistakes of editing by hand."""
    before = error.text[: error.position].rstrip()
    rest = error.text[error.position :]
    if not rest:
        return "the file ends too early" if before else "the file is empty"
    if rest.startswith(("//", "/*", "#")):
        return "JSON does not allow comments"
    if rest[0] in "'\u2018\u2019\u201c\u201d\u201e":
        return 'JSON needs straight double quotes (")'
    if rest[0] in "]}" and before.endswith(","):
        return "JSON does not allow a comma after the last item"
    return error.message
