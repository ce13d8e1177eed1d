"""Counters of the server. They are plain numbers, so updating them for every request is cheap.

``cursus.server.metrics`` turns them into metrics. Text from clients never becomes the name of a
counter, so the number of counters is limited.

Source: docs/spec/broker.md, section 5.4; docs/spec/README.md, decision 51.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from typing import Final

from cursus.wire.error_codes import ERROR_CODES
from cursus.wire.frame import Command

#: Upper limits of the histogram buckets, in seconds.
BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Durations:
    """A histogram of durations in seconds."""

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS) + 1)
        self.sum = 0.0

    def add(self, seconds: float) -> None:
        """Add a duration."""
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self.sum += seconds


class Tally:
    """All counters since startup."""

    def __init__(self) -> None:
        self.connections = 0
        #: Number of answers by command and error code. The code is ``""`` for a success.
        self.commands: Counter[tuple[Command, str]] = Counter()
        self.durations: defaultdict[Command, Durations] = defaultdict(Durations)
        self.acknowledged: Counter[tuple[str, str]] = Counter()
        self.protocol_failures: Counter[str] = Counter()
        self.write_failures: Counter[str] = Counter()
        self.records = 0

    def command(self, command: Command, code: str, seconds: float) -> None:
        """Count an answered command.

        Error codes that are not in the registry count as ``other``.
        """
        self.commands[command, code if not code or code in ERROR_CODES else "other"] += 1
        self.durations[command].add(seconds)
