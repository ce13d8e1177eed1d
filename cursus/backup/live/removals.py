"""Decide which segments of a live copy an earlier run of the broker can have removed.

A running broker knows which segments it still has. But no file says which ones it has removed
before its last start, so this module applies the rules of retention and compaction to the copy's
listing. The settings may have changed meanwhile, so all that the broker has had since then count.
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

from cursus import layout
from cursus.backup.channel import BrokerFacts, Limits
from cursus.backup.live.state import CopiedFile, State
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.retention_rules import Segment, count_expired
from cursus.settings.logs import COMPACT, LogSettings, topic_settings
from cursus.storage.disk.durable import FileStatus


def list_limits_since(old: State, facts: BrokerFacts) -> set[Limits]:
    """Return the known limits of the broker, from the last update until now.

    Those that neither the copy nor the broker remembers excuse nothing.
    """
    later_runs = takewhile(lambda run: run.run_id != old.run_id, reversed(facts.recent_runs))
    return {old.limits or facts.limits, facts.limits, *(it.limits for it in later_runs)}


def list_possible_settings(
    before: TopicDefinition, now: TopicDefinition, limits: Iterable[Limits]
) -> list[LogSettings]:
    """Return the settings that a topic can have had since the last update."""
    defaults = (
        LogSettings(log_retention_hours=it.retention_hours, log_retention_bytes=it.retention_bytes)
        for it in limits
    )
    settings = [topic_settings(it, topic) for it in defaults for topic in (before, now)]
    # Nothing is left of the revisions in between, such as a low limit that has purged the topic.
    if now.revision > before.revision + 1 and not now.event_sourcing:
        settings.append(LogSettings(log_retention_bytes=1, log_cleanup_policy="compact,delete"))
    return settings


@dataclass(frozen=True, slots=True)
class PartitionHistory:
    """The logs that a partition has in the copy (``copied``) and in the cut (``left``).

    Both are sorted from the oldest. ``old_files`` and ``files`` have their status.
    """

    topic: str
    settings: Sequence[LogSettings]
    copied: Sequence[str]
    left: Sequence[str]
    old_files: Mapping[str, CopiedFile]
    files: Mapping[str, FileStatus]

    def find_removable(self) -> Iterator[str]:
        """Yield the logs of the copy that a broker can have removed."""
        if not self.left:
            return
        oldest = [path for path in self.copied if path < self.left[0]]
        expired = max(self._count_expired(it, oldest) for it in self.settings)
        for number, path in enumerate(self.copied):
            # A broker removes only closed segments, and each together with its index.
            is_gone_whole = path < self.left[-1] and layout.index_of_log(path) not in self.files
            if is_gone_whole and (number < expired or self._may_be_emptied(path)):
                yield path

    @property
    def _is_compacted(self) -> bool:
        return any(COMPACT in it.policies for it in self.settings)

    def _count_expired(self, settings: LogSettings, oldest: Sequence[str]) -> int:
        """Count those of the ``oldest`` logs that can be gone after retention by now."""
        sizes = {path: self.old_files[path].stamp.size for path in self.copied}
        # Retention has seen the logs before compaction made them smaller.
        sizes |= {path: max(self.files[path].size, sizes.get(path, 0)) for path in self.left}
        segments = [Segment(sizes.pop(it), self.old_files[it].stamp.mtime_ns) for it in oldest]
        # What was written and removed again since the last update can have exceeded any limit.
        unseen = settings.log_retention_bytes + 1 if self._may_have_unseen_bytes() else 0
        segments.append(Segment(sum(sizes.values()) + max(unseen, 0), time.time_ns()))
        count = count_expired(settings, self.topic, segments, time.time_ns())
        # Compaction can have emptied the logs after an expired one.
        return len(oldest) if count and self._is_compacted else count

    def _may_have_unseen_bytes(self) -> bool:
        """Is the copy's active log gone, or has compaction rewritten it or a later one?"""
        active = self.copied[-1]
        return active not in self.files or any(
            self._has_marker(it) for it in self.left if it >= active
        )

    def _may_be_emptied(self, path: str) -> bool:
        """Compaction removes an emptied segment, but only behind a compacted one."""
        return self._is_compacted and any(self._has_marker(it) for it in self.left if it < path)

    def _has_marker(self, log: str) -> bool:
        return layout.compaction_marker(log, self.files[log].size) in self.files
