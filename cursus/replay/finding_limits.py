"""Helpers for the checks that report findings: a limit on their number, and shared wording.

A damaged file can have a problem in each of millions of records, so the checks count their findings
with a :class:`FindingLimit`.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from cursus.console.name_lists import format_names as format_names

#: Maximum number of findings with the same code and path. One additional finding contains the
#: number of findings that were not reported.
MAX_FINDINGS: Final = 1000


class FindingLimit:
    """Counts findings by code and path.

    For each code and path, at most :data:`MAX_FINDINGS` findings are reported.
    """

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()

    def try_add(self, code: str, path: str = "", count: int = 1) -> bool:
        """Count ``count`` more findings. Returns True if all of them can be reported."""
        self._counts[code, path] += count
        return self._counts[code, path] <= MAX_FINDINGS

    def remaining_capacity(self, code: str, path: str = "") -> int:
        """Return the number of findings that can still be reported."""
        return max(MAX_FINDINGS - self._counts[code, path], 0)

    def list_omitted(self) -> Iterator[tuple[str, str, int]]:
        """Count the findings that were not reported, for each code and path."""
        for (code, path), count in self._counts.items():
            if count > MAX_FINDINGS:
                yield code, path, count - MAX_FINDINGS


_OTHER_TYPES: Final = {"symlink": "symbolic link", "fifo": "named pipe"}


def type_name(kind: str) -> str:
    """Return the type of an entry in words."""
    return _OTHER_TYPES.get(kind, kind)


def describe_wrong_type(what: str, kind: str) -> str:
    """Describe an entry of the wrong type: ``the journal is a directory, not a regular file``."""
    return f"{what} is a {type_name(kind)}, not a regular file"
