"""Decide which salvaged events of event-sourced aggregates a restore can send.

``cursus restore`` applies this rule, and the verdict uses it to predict what is left out.

With a single gap in its log, a broker refuses commands on all aggregates of a partition. So the
events after a missing version are held back.

An *aggregate* is the sequence of events with one key, numbered by version from 1. *Salvaged* events
are those read from damaged storage, and the *verdict* is the report of the startup check.
"""

from __future__ import annotations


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
