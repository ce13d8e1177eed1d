"""Counters and latencies with the API of the official client (``cursus-client``).

The producers and consumers of this package update them, and the application reads them.
"""

import threading
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from cursus.official.errors import BrokerError, ConnectionError, ProtocolError


@dataclass
class MetricsSnapshot:
    """The values of all counters, and the number and duration of requests."""

    counters: dict[str, int] = field(default_factory=dict)
    latency_count: int = 0
    latency_total_s: float = 0.0
    latency_max_s: float = 0.0


class ClientMetrics:
    """Metrics of producers and consumers. Several threads can use the same object."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._counters: dict[str, int] = defaultdict(int)
        self._latency = MetricsSnapshot()
        self._watched: list[Counter[str]] = []

    def watch(self, counters: Counter[str]) -> None:
        """Include the counters of another object in every snapshot."""
        self._watched.append(counters)

    def increment(self, name: str, count: int = 1) -> None:
        """Increase a counter by ``count``."""
        # Without the lock: a signal handler may interrupt its holder and wait for the caller.
        self._counters[name] += count

    def observe(self, name: str, duration_s: float) -> None:
        """Record the duration of a request."""
        with self._lock:
            self._counters[name] += 1
            latency = self._latency
            latency.latency_count += 1
            latency.latency_total_s += duration_s
            latency.latency_max_s = max(latency.latency_max_s, duration_s)

    def snapshot(self) -> MetricsSnapshot:
        """Return the current values."""
        with self._lock:
            latency = self._latency
            totals = sum(self._watched, start=Counter(dict(self._counters)))
            return MetricsSnapshot(
                dict(totals),
                latency.latency_count,
                latency.latency_total_s,
                latency.latency_max_s,
            )


def classify_error(error: BaseException) -> str:
    """Return a metric label for an error: the error code of the broker, or the type of error."""
    if isinstance(error, BrokerError) and not isinstance(error, ConnectionError):
        return error.code
    if isinstance(error, ProtocolError):
        return "protocol"
    if isinstance(error, TimeoutError):
        return "timeout"
    if isinstance(error, ConnectionError | OSError):
        return "connection"
    return "unknown"
