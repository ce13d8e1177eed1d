"""Calculate the delays between connection attempts, and log outages.

All connections of a client share one :class:`Backoff`, so an outage is logged once and not once per
connection. During an outage, the client logs at most one warning every ten seconds. It also logs
when the outage ends.
"""

import logging
from collections.abc import Callable
from random import Random
from typing import Final

log = logging.getLogger("cursus.client")

_FIRST_DELAY: Final = 0.05
_BETWEEN_WARNINGS: Final = 10.0


class Backoff:
    """Delays that double from 50 ms up to ``max_delay`` seconds.

    Each delay is shortened by a random factor, so that not all clients reconnect at the same time.

    Only a successful request resets the delay. A new connection does not, because a broker can
    accept connections and then refuse every request. ``clock`` returns seconds.
    """

    def __init__(
        self, clock: Callable[[], float], max_delay: float = 1.0, random: Random | None = None
    ) -> None:
        self._clock = clock
        self._max_delay = max_delay
        self._next_delay = _FIRST_DELAY
        self._random = random or Random()
        self._outage_start: float | None = None
        self._last_warning = 0.0

    def record_success(self) -> None:
        """Reset the delay, because the broker has responded to a request."""
        self._next_delay = _FIRST_DELAY
        if self._outage_start is not None:
            log.info("the broker responds again after %.1f s", self._clock() - self._outage_start)
            self._outage_start = None

    def next_delay_after(self, error: BaseException) -> float:
        """Return the delay before the next attempt, in seconds, and log the error."""
        now = self._clock()
        if self._outage_start is None:
            self._outage_start = now
            self._last_warning = now - _BETWEEN_WARNINGS
        if now - self._last_warning >= _BETWEEN_WARNINGS:
            self._last_warning = now
            log.warning("%s; trying again", error)
        delay = self._next_delay * self._random.uniform(0.5, 1.0)
        self._next_delay = min(self._next_delay * 2, self._max_delay)
        return delay
