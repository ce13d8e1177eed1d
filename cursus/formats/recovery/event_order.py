"""Decide which events that were saved from damaged storage can be sent to a new broker.

In an event-sourcing topic, the events with one key form an *aggregate*, and have the versions 1,
2, 3 and so on. If one aggregate skips a version, a broker refuses commands on all aggregates of
the partition. So if the versions 1, 2, 4 and 5 of a key have survived, only 1 and 2 are sent, and
``held_back[key]`` is ``(2, 3)``: two events are left out because version 3 is missing.

``cursus restore`` applies this rule. The report of the startup check uses it to predict what a
restore would leave out.
"""

from typing import Final

#: A broker lets a producer with such an ID copy the events that their aggregates ignore.
COPY_PRODUCER_PREFIX: Final = "cursus-copy-"
#: What to do if saved events and those of the broker have the same versions.
MERGE_EVENTS_ADVICE: Final = (
    "If the topic was deleted or truncated, and has got new events since, follow "
    '"Merge saved and new events" in docs/rare-repairs.md'
)


class EventOrder:
    """Follows the events of one partition, in the order of its log."""

    def __init__(self) -> None:
        #: The version that each aggregate has after the events that were admitted.
        self.versions: dict[bytes, int] = {}
        #: The number of events that follow a missing version, and that version, by aggregate.
        self.held_back: dict[bytes, tuple[int, int]] = {}

    def admit(self, key: bytes, version: int) -> bool:
        """Count the next record, and return whether it can be sent.

        A record without a key or a version is not an event, and can always be sent.
        """
        if key and version:
            current_version = self.versions.get(key, 0)
            next_version = current_version + 1
            if version > next_version:
                event_count, _ = self.held_back.get(key, (0, 0))
                self.held_back[key] = event_count + 1, next_version
                return False
            # A repeated older event does not lower the version.
            self.versions[key] = max(version, current_version)
        return True
