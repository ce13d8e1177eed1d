"""The rule that decides which saved events a restore can send.

With a single gap in its log, a broker refuses commands on all aggregates of a partition. So the
events after a missing version are held back.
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
        """Can the next record be sent? Without a key or a version, it is no event, and can."""
        if key and version:
            due = self.versions.get(key, 0) + 1
            if version > due:
                self.held_back[key] = self.held_back.get(key, (0, 0))[0] + 1, due
                return False
            self.versions[key] = max(version, due - 1)
        return True
