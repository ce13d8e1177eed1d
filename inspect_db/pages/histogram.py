"""How many events each stretch of time has."""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from inspect_db.pages import Object
from inspect_db.pages.event_scan import Times

_BARS: Final = 48
_DAY: Final = 86_400
#: The seconds that a bar can cover.
_WIDTHS: Final = (
    *(unit * count for unit in (1, 60) for count in (1, 2, 5, 10, 15, 30)),
    *(3600 * hours for hours in (1, 2, 3, 6, 12)),
    *(_DAY * days for days in (1, 2, 7, 14, 30, 90, 365, 3650, 36_500, 365_000)),
)


class Histogram:
    """Collects times, and keeps only their number in each second."""

    def __init__(self) -> None:
        self.total = 0
        self._seconds: list[tuple[NDArray[np.int64], NDArray[np.int64], bool]] = []

    def add(self, times: Times, *, routine: bool) -> None:
        """Count times that are in ascending order."""
        if not len(times):
            return
        texts = times.astype("S19")
        starts = np.flatnonzero(np.append(True, texts[1:] != texts[:-1]))
        seconds = texts[starts].astype("datetime64[s]").astype(np.int64)
        self._seconds.append((seconds, np.diff(starts, append=len(times)), routine))
        self.total += len(times)

    def document(self, since: str | None, until: str | None) -> Object | None:
        """The bars, each with a span that selects its events. ``notable`` are not routine."""
        if not self.total:
            return None
        first = min(int(seconds[0]) for seconds, _, _ in self._seconds)
        last = max(int(seconds[-1]) for seconds, _, _ in self._seconds)
        width = next(it for it in _WIDTHS if last // it - first // it < _BARS)
        starts = range(first - first % width, last + 1, width)
        counts = np.zeros((2, len(starts)), np.int64)
        for seconds, numbers, routine in self._seconds:
            np.add.at(counts[int(routine)], (seconds - starts[0]) // width, numbers)
        bars = []
        for start, notable, others in zip(starts, *counts.tolist(), strict=True):
            low, high = _text(max(start, first)), _text(min(start + width - 1, last))
            bars.append(
                {
                    "since": since if since and since > f"{low}.000000000Z" else f"{low}Z",
                    "until": until if until and until < f"{high}.999999999Z" else f"{high}Z",
                    "events": notable + others,
                    "notable": notable,
                }
            )
        return {"seconds": width, "bars": bars}


def _text(second: int) -> str:
    return str(np.datetime64(second, "s"))
