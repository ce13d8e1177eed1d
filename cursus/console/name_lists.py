"""Format a list of names, such as topics or groups, for a message. Long lists are shortened."""

from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import Final

from cursus.console.display import shorten

#: Maximum number of names in a message.
MAX_NAMES: Final = 5


def format_names(names: Collection[str], notes: Mapping[str, str] = frozendict()) -> str:
    """Format names for a message, for example ``"a", "b" and 3 more``.

    ``notes`` contains text to add after some names.
    """
    shown = ", ".join(
        f'"{shorten(name)}"{notes.get(name, "")}' for name in islice(names, MAX_NAMES)
    )
    more = len(names) - MAX_NAMES
    return f"{shown} and {more} more" if more > 0 else shown


def join_first(
    texts: Sequence[str], separator: str = ", ", limit: int = MAX_NAMES, *, total: int = 0
) -> str:
    """Join texts as they are, and count those beyond ``limit``: ``a, b and 3 more``.

    ``total`` is the number of all texts, if the caller has produced only the first ones.
    """
    more = max(total, len(texts)) - limit
    return separator.join(texts[:limit]) + (f" and {more:,} more" if more > 0 else "")


def join_with_and(texts: Sequence[str]) -> str:
    """Join all texts as a sentence does: ``a, b and c``."""
    return f"{', '.join(texts[:-1])} and {texts[-1]}" if len(texts) > 1 else "".join(texts)
