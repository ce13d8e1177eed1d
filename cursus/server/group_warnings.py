"""Warn about groups that would miss records without noticing it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

from cursus.broker.storage import Storage
from cursus.console.display import safe_text
from cursus.console.terminal import counted
from cursus.server.logs import Rarely

log = logging.getLogger(__name__)

#: Maximum number of warnings about offsets at startup.
_MOST_AT_STARTUP = 10


class GroupWarnings:
    """Logs each problem of a group at most once in ten minutes."""

    def __init__(self, storage: Storage, clock: Callable[[], float]) -> None:
        self._storage = storage
        self._rarely = Rarely(clock, 600)

    def check_offset(self, group: str, topic: str, partition: int, offset: int) -> None:
        """Warn if a committed offset is beyond the end of its log."""
        end = self._end(topic, partition)
        if end is not None and offset > end and self._rarely.is_due((group, topic, partition)):
            log.warning(
                "group %s has committed offset %d for topic %s, partition %d, but the log ends at "
                "%d; the group will skip the next %s",
                safe_text(group),
                offset,
                topic,
                partition,
                end,
                counted(offset - end, "record"),
            )

    def check_all_offsets(self) -> None:
        """Warn about the offsets that were restored at startup."""
        beyond = list(self._beyond())
        for found in beyond[:_MOST_AT_STARTUP]:
            self.check_offset(*found)
        if len(beyond) > _MOST_AT_STARTUP:
            log.warning("%d committed offsets in all are beyond the end of their log", len(beyond))

    def _beyond(self) -> Iterator[tuple[str, str, int, int]]:
        for name, group in self._storage.groups.states.items():
            for topic, offsets in group.offsets.items():
                for partition, offset in offsets.items():
                    end = self._end(topic, partition)
                    if end is not None and offset > end:
                        yield name, topic, partition, offset

    def _end(self, topic: str, partition: int) -> int | None:
        topics = self._storage.topics
        definition = topics.definitions.get(topic)
        if definition is None or partition >= definition.partitions:
            return None
        return topics.offsets((topic, partition))[2]

    def grown(self, topic: str, partitions: int) -> None:
        """Warn about the groups that do not get the new partitions of a topic."""
        groups = self._storage.groups
        states = (groups.get(name) for name in sorted(groups.may_refer(topic)))
        names = [state.name for state in states if state and state.partition_count < partitions]
        if names:
            log.warning(
                "topic %s now has %d partitions, but a group keeps its number of partitions, so "
                "these groups do not read the new ones: %s",
                topic,
                partitions,
                safe_text(", ".join(names), 500),
            )
