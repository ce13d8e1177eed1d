"""Resolve names of topics, groups and transactions that a program passes as enum members.

Paths and producer IDs are built with format strings, which would turn a member of ``class Kind(str,
Enum)`` into ``Kind.NAME``. So the engine converts each name to a ``str`` when it receives it.
Earlier releases of the client stored data under ``Kind.NAME``, which is called the *old name* here.
"""

import logging
from collections.abc import Callable

from cursus.formats.enum_names import enum_text, old_name, old_name_warning

_logger = logging.getLogger("cursus.broker.names")


class NameResolver:
    """A function that returns the stored name of a topic, group or transactional ID.

    ``kind`` is the word for warnings, such as ``"topic"``. ``exists`` says whether a name is in
    use.
    """

    def __init__(self, kind: str, exists: Callable[[str], bool]) -> None:
        self._kind, self._exists = kind, exists
        self._warned: set[str] = set()

    def __call__(self, name: str) -> str:
        """Return the value of a member, or its old name if only that exists."""
        if type(name) is str:
            return name
        value = enum_text(name)
        old = old_name(name)
        # The engine has always used the value, so a program that wrote there must stay there.
        if old is None or self._exists(value) or not self._exists(old):
            return value
        if old not in self._warned:
            self._warned.add(old)
            _logger.warning("%s", old_name_warning(self._kind, name))
        return old
