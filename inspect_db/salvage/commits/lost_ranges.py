"""Find the ranges of offsets in which a log may have lost records of transactions."""

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Final, NamedTuple

from cursus import layout
from inspect_db.salvage.reading.log import Log

#: The ``stop`` of a range at the end of a log. Checkpoints lag, so they do not prove its size.
OPEN_END: Final = layout.MAX_OFFSET + 1


class LostRange(NamedTuple):
    """The offsets from ``start`` up to ``stop``."""

    start: int
    stop: int


class LostRanges:
    """The lost ranges of a log, in ascending order.

    ``may_be_short`` means that other files suggest a lost end, which the log itself does not show.
    """

    def __init__(self, log: Log, *, may_be_short: bool = False) -> None:
        self.ranges: list[LostRange] = []
        for gap in log.gaps:
            if gap.is_loss:
                self._add(gap.first, OPEN_END if gap.last + 1 == log.end else gap.last + 1)
        if may_be_short or _has_lost_end(log):
            self._add(log.end, OPEN_END)
        #: The ranges that earlier rebuilds have given up. Their reports have named what they held.
        self.given_up = log.given_up
        #: Retention has, or may have, removed offsets below this one.
        self.expired_below = log.first_restorable

    def _add(self, start: int, stop: int) -> None:
        if self.ranges and self.ranges[-1].stop >= start:
            start = self.ranges.pop().start
        self.ranges.append(LostRange(start, stop))

    def select(self, start: int, stop: int) -> list[LostRange]:
        """Return the ranges that have an offset from ``start`` up to ``stop``."""
        first = bisect_right(self.ranges, start, key=attrgetter("stop"))
        return self.ranges[first : bisect_left(self.ranges, stop, key=attrgetter("start"))]


def _has_lost_end(log: Log) -> bool:
    """Are records gone after the last known offset? A torn tail was never acknowledged."""
    if not (log.own_segments or log.hwm):
        return True
    is_damaged = any(
        it.ref.active and it.scan.end in {"damaged", "unreadable"} for it in log.own_segments
    )
    # Only the index of the last segment may be left.
    has_lost_segment = log.end in log.gap_classifier.vanished_bases
    implied = log.find_implied_end()
    was_longer = implied.synced and implied.offset > log.end
    return (is_damaged and log.has_unfilled_tail()) or has_lost_segment or was_longer
