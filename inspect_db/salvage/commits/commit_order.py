"""Find the transactions that were committed while a log wrote a range that it has since lost.

Logs store no times, but the commits of one ID are ordered by their epochs. If the broker writes
one commit at a time, all partitions also have their commits in the same order::

    damaged partition   a:4   b:7   (lost)        a:6
    another partition   a:4   b:7   c:2   a:5     a:6   c:3

Here c:2 and a:5 can have had records in the lost range. c:3 cannot, because it follows a:6.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from cursus.formats.segment.text_column import Int64s
from cursus.replay.rows.completed_transactions import EPOCH_BITS

#: Each round carries the order one partition further. Stopping early only leaves more candidates.
_MAX_ROUNDS: Final = 16


def find_commits_between(
    before: Int64s, after: Int64s, others: Sequence[Int64s], id_count: int, *, is_serial: bool
) -> list[Int64s]:
    """For each of the ``others``, return the transactions that may lie between the two groups.

    Each array has the transaction numbers of a log, in its order. ``before`` and ``after`` are the
    two sides of the lost range.
    """
    # For each ID, the last transaction that is known to be earlier, and the first later one.
    last_before = np.full(id_count, -1, np.int64)
    first_after = np.full(id_count, np.iinfo(np.int64).max, np.int64)

    def add_bounds(earlier: Int64s, later: Int64s) -> None:
        np.maximum.at(last_before, earlier >> EPOCH_BITS, earlier)
        np.minimum.at(first_after, later >> EPOCH_BITS, later)

    def narrow(window: Int64s) -> Int64s:
        ids = window >> EPOCH_BITS
        is_earlier, is_later = window <= last_before[ids], window >= first_after[ids]
        if not is_serial:
            return np.compress(~(is_earlier | is_later), window)
        start = np.flatnonzero(is_earlier).max(initial=-1) + 1
        stop = np.flatnonzero(is_later).min(initial=len(window))
        add_bounds(window[:start], window[stop:])
        return window[start:stop]

    add_bounds(before, after)
    windows = list(others)
    for _ in range(_MAX_ROUNDS):
        count = sum(map(len, windows))
        windows = list(map(narrow, windows))
        if sum(map(len, windows)) == count:
            break
    return windows
