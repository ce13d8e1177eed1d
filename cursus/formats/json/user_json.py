"""A JSON document that a person may have edited."""

from __future__ import annotations

import json
import re
from typing import Any, Final, TypeVar

import msgspec

from cursus.formats.json.syntax_errors import Mistake, mistake
from cursus.formats.user_text import TOO_LITTLE_MEMORY, decode_typed

_Value = TypeVar("_Value")
#: No string of JSON has a line end, so this comma is never in one.
_LAST_COMMA: Final = re.compile(r",(?=[ \t]*+\n\s*+[]}])")


def decode(data: bytes, kind: type[_Value], what: str, *, by_lines: bool = False) -> _Value:
    """Decode a file as editors and Windows save it.

    ``by_lines`` is for a file with one item per line, from which a person may delete the last.
    Raises ``ValueError`` with the text "not ``what``" and the cause.
    """
    try:
        text = _LAST_COMMA.sub(" ", decode_typed(data)) if by_lines else decode_typed(data)
        # Unlike msgspec, the json module names the line of an error and shows repeated keys.
        document = json.loads(text, object_pairs_hook=_without_contradiction)
        return msgspec.convert(document, kind, str_keys=True)
    except json.JSONDecodeError as error:
        found = mistake(error)
        cause = f"{found.place}: {_cause(found)}"
    except MemoryError:
        raise ValueError(TOO_LITTLE_MEMORY) from None
    except RecursionError:
        cause = "its values are nested too deeply"
    except (ValueError, msgspec.MsgspecError) as error:
        cause = str(error)
    raise ValueError(f"not {what}: {cause}")


def _without_contradiction(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in members:
        if key in found and found[key] != value:
            raise ValueError(f"an object has two different values for {json.dumps(key)}")
        found[key] = value
    return found


def _cause(found: Mistake) -> str:
    before, rest = found.text[: found.position].rstrip(), found.text[found.position :]
    if not rest:
        return "the file ends too early" if before else "the file is empty"
    if rest.startswith(("//", "/*", "#")):
        return "JSON does not allow comments"
    if rest[0] in "'\u2018\u2019\u201c\u201d\u201e":
        return 'JSON needs straight double quotes (")'
    if rest[0] in "]}" and before.endswith(","):
        return "JSON does not allow a comma after the last item"
    return found.message
