"""Count events per time interval, for the bar chart at the top of the timeline page.

:mod:`inspect_db.pages.events` adds the times. Each bar distinguishes *routine* events, such as
offset commits, from all others, which are *notable*.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from inspect_db.pages import JsonObject
from inspect_db.pages.event_scan import Times

_MAX_BARS: Final = 48
_DAY: Final = 86_400
#: The possible widths of a bar, in seconds.
_WIDTHS: Final = (
    *(unit * count for unit in (1, 60) for count in (1, 2, 5, 10, 15, 30)),
    *(3600 * hours for hours in (1, 2, 3, 6, 12)),
    *(_DAY * days for days in (1, 2, 7, 14, 30, 90, 365, 3650, 36_500, 365_000)),
)


class Histogram:
    """Collects times, and keeps only their number in each second."""

    def __init__(self) -> None:
        self.total = 0
        # For each call of add(): the distinct seconds, their counts, and the flag `routine`.
        self._seconds: list[tuple[NDArray[np.int64], NDArray[np.int64], bool]] = []

    def add(self, times: Times, *, routine: bool) -> None:
        """Count times that are in ascending order."""
        if not len(times):
            return
        # The first 19 characters are the time in whole seconds. Find where each second begins.
        texts = times.astype("S19")
        starts = np.flatnonzero(np.append(True, texts[1:] != texts[:-1]))
        seconds = texts[starts].astype("datetime64[s]").astype(np.int64)
        self._seconds.append((seconds, np.diff(starts, append=len(times)), routine))
        self.total += len(times)

    def document(self, since: str | None, until: str | None) -> JsonObject | None:
        """Return the bars, or ``None`` if there are no events.

        Each bar has the ``since`` and ``until`` that select its events, within the current filter.
        """
        if not self.total:
            return None
        first = min(int(seconds[0]) for seconds, _, _ in self._seconds)
        last = max(int(seconds[-1]) for seconds, _, _ in self._seconds)
        width = next(
            candidate for candidate in _WIDTHS if last // candidate - first // candidate < _MAX_BARS
        )
        starts = range(first - first % width, last + 1, width)
        # Row 0 counts the notable events of each bar, and row 1 the routine ones.
        counts = np.zeros((2, len(starts)), np.int64)
        for seconds, numbers, routine in self._seconds:
            np.add.at(counts[int(routine)], (seconds - starts[0]) // width, numbers)
        bars = []
        for start, notable, routine_count in zip(starts, *counts.tolist(), strict=True):
            low, high = (
                _format_second(max(start, first)),
                _format_second(min(start + width - 1, last)),
            )
            bars.append(
                {
                    "since": since if since and since > f"{low}.000000000Z" else f"{low}Z",
                    "until": until if until and until < f"{high}.999999999Z" else f"{high}Z",
                    "events": notable + routine_count,
                    "notable": notable,
                }
            )
        return {"seconds": width, "bars": bars}


def _format_second(second: int) -> str:
    return str(np.datetime64(second, "s"))
