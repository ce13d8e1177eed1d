"""Decide which events that were saved from damaged storage can be sent to a new broker.

In an event-sourcing topic, the events with one key form an *aggregate*, and have the versions 1,
2, 3 and so on. If one aggregate skips a version, a broker refuses commands on all aggregates of
the partition. So if the versions 1, 2, 4 and 5 of a key have survived, only 1 and 2 are sent, and
``held_back[key]`` is ``(2, 3)``: two events are left out because version 3 is missing.

Upstream's retention can remove the events that a snapshot covers. In a log that begins above offset
0, an aggregate may therefore begin at any version up to the one after its snapshot, or have no
events at all. :func:`find_start_versions` says where.

``cursus restore`` applies this rule. The report of the startup check uses it to predict what a
restore would leave out.
"""

from collections.abc import Iterable, Mapping
from typing import Final

#: A broker lets a producer with such an ID copy the events that their aggregates ignore.
COPY_PRODUCER_PREFIX: Final = "cursus-copy-"
#: What to do if saved events and those of the broker have the same versions.
MERGE_EVENTS_ADVICE: Final = (
    "If the topic was deleted or truncated, and has got new events since, follow "
    '"Merge saved and new events" in docs/rare-repairs.md'
)


def find_start_versions(
    events: Iterable[tuple[bytes, int]], snapshots: Mapping[bytes, int]
) -> dict[bytes, int]:
    """Return the version of each aggregate before the first event to send, if that is not 0.

    ``events`` are keys and versions, and ``snapshots`` has the version of each key's last snapshot.
    Where a gap lies below a snapshot, the events before the gap give way to those after it.
    """
    starts: dict[bytes, int] = {}
    last_versions: dict[bytes, int] = {}
    for key, version in events:
        last = last_versions.get(key, 0)
        if key in snapshots and last < version <= snapshots[key] + 1:
            if version > last + 1:
                starts[key] = version - 1
            last_versions[key] = version
    starts |= {key: it for key, it in snapshots.items() if last_versions.get(key, 0) < it}
    return starts


class EventOrder:
    """Follows the events of one partition, in the order of its log."""

    def __init__(self, start_versions: Mapping[bytes, int] = frozendict()) -> None:
        self._start_versions = start_versions
        #: The version that each aggregate has after the events that were admitted.
        self.versions = dict(start_versions)
        #: The number of events that follow a missing version, and that version, by aggregate.
        self.held_back: dict[bytes, tuple[int, int]] = {}

    def admit(self, key: bytes, version: int) -> bool:
        """Count the next record, and return whether it can be sent.

        A record without a key or a version is not an event, and can always be sent.
        """
        if key and version:
            current_version = self.versions.get(key, 0)
            next_version = current_version + 1
            start = self._start_versions.get(key, 0)
            if not start < version <= next_version:
                event_count, _ = self.held_back.get(key, (0, 0))
                self.held_back[key] = event_count + 1, start if version <= start else next_version
                return False
            # A repeated older event does not lower the version.
            self.versions[key] = max(version, current_version)
        return True
