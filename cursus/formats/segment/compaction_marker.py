"""The marker file of a compacted log: ``<log>.compacted-<size>``.

With this marker, a closed log of exactly ``<size>`` bytes can have gaps between its offsets. The
content is always the same::

    63 75 72 73 75 73 2d 63 6f 6d 70 61 63 74 69 6f 6e 2d 76 31 0a
    "cursus-compaction-v1\\n"                                  21 bytes

A marker for a different size is stale. It is from an earlier version of the log, or from a
compaction that was interrupted before it renamed the new log.

Source: docs/spec/segments.md, sections 2, 9 and 13.
"""

from typing import Final

CONTENT: Final = b"cursus-compaction-v1\n"
SIZE: Final = 21
assert len(CONTENT) == SIZE


def is_valid(data: bytes) -> bool:
    """Is ``data`` the content of a valid marker?"""
    return data == CONTENT


def encode() -> bytes:
    """Return the content of a marker."""
    return CONTENT


def is_valid_next_offset(last: int, offset: int, *, gaps_allowed: bool) -> bool:
    """Can ``offset`` be the next offset after ``last``, in one segment or between two segments?

    ``gaps_allowed`` is True if a marker permits gaps. For the first record of a segment, ``last``
    is the base offset minus 1.
    """
    return offset > last if gaps_allowed else offset == last + 1
