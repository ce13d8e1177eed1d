"""Say which value counts if a user has given several for one option or parameter.

The last one wins, because scripts rely on that to override their own defaults.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from cursus.console.shell import quote

_SECRET_OPTIONS: Final = frozenset({"--token"})


def describe_repeated_values(given: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield a warning for each name that has different values among these (name, value)."""
    values_by_name: dict[str, list[str]] = {}
    for name, value in given:
        values_by_name.setdefault(name, []).append(value)
    for name, values in values_by_name.items():
        if len(set(values)) > 1:
            shown = "" if name in _SECRET_OPTIONS else f": {quote(values[-1])}"
            yield f"{name} takes one value, so only the last one is used{shown}"
