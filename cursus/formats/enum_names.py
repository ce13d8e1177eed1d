"""The text for which a member of ``class Kind(str, Enum)`` stands.

``str()`` and format strings turn such a member into ``Kind.OPENED``, although it is equal to its
value. The engine and the clients use the value. Clients before 0.6.0 sent ``Kind.OPENED``, so a
topic, a group or a transactional ID can exist under this *old name*.
"""

from __future__ import annotations

from enum import Enum
from typing import TypeVar

T = TypeVar("T")


def plain_text(given: T) -> T:
    """Return the value of a member of a text enum, and anything else unchanged."""
    if isinstance(given, Enum) and isinstance(given, str):
        return str.__str__(given)
    return given


def old_name(given: object) -> str | None:
    """Return what earlier clients sent for a member of a text enum, unless that is its value."""
    if isinstance(given, Enum) and isinstance(given, str) and str(given) != plain_text(given):
        return str(given)
    return None


def old_name_warning(what: str, given: str) -> str:
    """Return the warning for a ``what``, such as "topic", that is used under its old name."""
    old, value = old_name(given), plain_text(given)
    return (
        f"the {what} {old!r} is used instead of {value!r}, because an earlier release stored it "
        f"under the name of the enum member; pass {old!r} as a plain text to end this warning"
    )
