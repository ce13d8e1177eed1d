"""Suggest the name that a user probably meant, for a message about an unknown name."""

from collections.abc import Collection
from difflib import get_close_matches
from typing import Final

#: A longer name gets no suggestion, because a comparison takes quadratic time.
_MAX_LENGTH: Final = 255


def suggest_name(typed: str, known: Collection[str]) -> str:
    """Return the end of a message, such as ``; did you mean 'mail'?``, or ``""``.

    The suggestion is the most similar of the ``known`` names, whatever its letter case. A name that
    is known after all gets none.
    """
    if len(typed) > _MAX_LENGTH or typed in known:
        return ""
    by_lower_case = {name.lower(): name for name in known}
    similar = get_close_matches(typed.lower(), by_lower_case, n=1)
    return f"; did you mean {by_lower_case[similar[0]]!r}?" if similar else ""
