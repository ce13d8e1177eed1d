"""Counters of the server. They are plain numbers, so updating them for every request is cheap.

``cursus.server.monitoring.metrics`` turns them into metrics. Apart from a few producer IDs, text
from clients never becomes the name of a counter, so the number of counters is limited.

Source: docs/spec/broker.md, section 5.4; docs/spec/README.md, decision 51.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Container
from typing import Final, get_args

from cursus.wire.error_codes import ERROR_CODES
from cursus.wire.errors import FailureReason
from cursus.wire.frame import Command

#: Upper limits of the histogram buckets, in seconds.
BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
#: Number of producer IDs that appear in labels. All later ones count as ``other``.
_MAX_PRODUCERS: Final = 100


class DurationHistogram:
    """A histogram of durations in seconds."""

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS) + 1)
        self.sum = 0.0

    def add(self, seconds: float) -> None:
        """Add a duration."""
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self.sum += seconds


class Counters:
    """All counters since startup."""

    def __init__(self) -> None:
        self.connections = 0
        #: Number of responses by command and error code. The code is ``""`` for a success.
        self.commands: Counter[tuple[Command, str]] = Counter()
        self.durations: defaultdict[Command, DurationHistogram] = defaultdict(DurationHistogram)
        #: The results of PUBLISH, by acks mode and "success" or "failure".
        self.publish_results: Counter[tuple[str, str]] = Counter()
        self.protocol_failures: Counter[str] = Counter(dict.fromkeys(get_args(FailureReason), 0))
        self.write_failures: Counter[str] = Counter(timeout=0, error=0)
        #: Clients that were disconnected for sending a request or reading a response too slowly.
        self.slow_disconnects: Counter[str] = Counter(request=0, answer=0)
        self.accepted_records = 0
        #: Repeated records by topic and partition, and sequence gaps by these and the producer.
        self.duplicates: Counter[tuple[str, int]] = Counter()
        self.sequence_gaps: Counter[tuple[str, int, str]] = Counter()
        self._labelled_producers: set[str] = set()

    def count_sequence_gap(self, topic: str, partition: int, producer: str) -> None:
        """Count a request that was refused, because it skipped a sequence number."""
        name = producer[:100].encode(errors="replace").decode()
        if len(self._labelled_producers) < _MAX_PRODUCERS:
            self._labelled_producers.add(name)
        self.sequence_gaps[
            topic, partition, name if name in self._labelled_producers else "other"
        ] += 1

    def drop_deleted_topics(self, existing_topics: Container[str]) -> None:
        """Drop the counters whose topic, the first part of their key, no longer exists."""
        self.sequence_gaps = Counter(
            {key: count for key, count in self.sequence_gaps.items() if key[0] in existing_topics}
        )
        self.duplicates = Counter(
            {key: count for key, count in self.duplicates.items() if key[0] in existing_topics}
        )

    def count_command(self, command: Command, code: str, seconds: float) -> None:
        """Count an answered command.

        Error codes that are not in the registry count as ``other``.
        """
        self.commands[command, code if not code or code in ERROR_CODES else "other"] += 1
        self.durations[command].add(seconds)
