"""Names that a program passes as members of ``class Kind(str, Enum)``.

Paths and producer IDs are built with format strings, which would turn a member into ``Kind.NAME``.
So a name becomes a plain text when it enters the engine.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from cursus.formats.enum_names import old_name, old_name_warning, plain_text

_logger = logging.getLogger("cursus.broker.names")


class Names:
    """Finds the stored names of one kind of thing, such as ``"topic"``."""

    def __init__(self, what: str, exists: Callable[[str], bool]) -> None:
        self._what, self._exists = what, exists
        self._warned: set[str] = set()

    def __call__(self, given: str) -> str:
        """Return the value of a member, or its old name if only that exists."""
        if type(given) is str:
            return given
        value, old = plain_text(given), old_name(given)
        # The engine has always used the value, so a program that wrote there must stay there.
        if old is None or self._exists(value) or not self._exists(old):
            return value
        if old not in self._warned:
            self._warned.add(old)
            _logger.warning("%s", old_name_warning(self._what, given))
        return old
