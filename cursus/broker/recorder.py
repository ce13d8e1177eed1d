"""Describe the work of lifecycle steps for the history of operations.

A step records its operation right after the point of no return, when it still knows who has asked
and what is about to go. So a request or a startup that continues the operation adds no line.

Source: docs/spec/segments.md, section 27.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any, Final

from cursus import layout
from cursus.formats.history import Actor, Kind, Operation
from cursus.formats.metadata.manifest import DEFAULT_REPLICATION_FACTOR, TopicDefinition
from cursus.formats.metadata.topic_changes import settings_of
from cursus.formats.timestamps import UnixClock
from cursus.host.actor import find_actor
from cursus.replay.checks.consumer_state import GroupState
from cursus.storage.metadata.history_file import HistoryFile

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_DEFAULTS: Final = settings_of(TopicDefinition(replication_factor=DEFAULT_REPLICATION_FACTOR))
#: Programs create topics by the thousand. A deletion must first remove the logs, because a crash
#: before that prevents a startup.
_SYNCED_LATER: Final = frozenset({"topic_created", "topic_deleted"})


class Recorder:
    """Writes the lines of an engine. Call its methods only in the file jobs of steps.

    Without ``by``, a line names the account of this process.
    """

    def __init__(self, file: HistoryFile, clock: UnixClock) -> None:
        self.file = file
        self._clock = clock

    def record_definition(
        self, old: TopicDefinition | None, new: TopicDefinition, by: Actor | None
    ) -> None:
        """Record a creation or a change."""
        if new.name == layout.INTERNAL_TOPIC:
            return
        if old is None:
            self._record_topic("topic_created", new, by, new=_list_own_settings(new))
            return
        before, after = settings_of(old), settings_of(new)
        if names := [it for it in before | after if before.get(it) != after.get(it)]:
            before, after = ({it: values.get(it) for it in names} for values in (before, after))
            self._record_topic("topic_changed", new, by, old=before, new=after)

    def record_truncation(
        self, topic: TopicDefinition, details: dict[str, Any], by: Actor | None
    ) -> None:
        """Record the truncation that has led to ``topic``."""
        self._record_topic("topic_truncated", topic, by, details=details)

    def record_deletion(
        self, topic: TopicDefinition, details: dict[str, Any], by: Actor | None
    ) -> None:
        """Record the deletion of a topic. The caller syncs the line later."""
        old = _list_own_settings(topic)
        self._record_topic("topic_deleted", topic, by, old=old, details=details)

    def record_group_deletion(self, group: GroupState, by: Actor | None) -> None:
        """Record the end of a group, once for each topic in which it had offsets."""
        for topic, offsets in (group.offsets or {group.topic: {}}).items():
            old = {str(it): offsets[it] for it in sorted(offsets)}
            self._record("group_deleted", topic, by, group=group.name, epoch=group.epoch, old=old)

    def record_reset(
        self,
        group: GroupState,
        topic: str,
        revision: int,
        old: Mapping[int, int],
        new: Mapping[int, int],
        by: Actor | None,
        is_restored: bool,
    ) -> None:
        """Record the commit ``revision``, which has changed some of the offsets."""
        moved = [it for it in sorted(new) if old.get(it) != new[it]]
        before, after = ({str(it): offsets.get(it) for it in moved} for offsets in (old, new))
        commit = {"group": group.name, "epoch": group.epoch, "revision": revision}
        details = {"restored": True} if is_restored else None
        self._record("offsets_reset", topic, by, old=before, new=after, details=details, **commit)

    def _record_topic(
        self, kind: Kind, topic: TopicDefinition, by: Actor | None, **members: Any
    ) -> None:
        epoch, revision = topic.lifecycle_epoch, topic.revision
        self._record(kind, topic.name, by, epoch=epoch, revision=revision, **members)

    def _record(self, kind: Kind, topic: str, by: Actor | None, **members: Any) -> None:
        now = _UNIX_EPOCH + timedelta(microseconds=self._clock() // 1000)
        operation = Operation(now, kind, topic, by=by or self._own_account, **members)
        self.file.append([operation], is_durable=kind not in _SYNCED_LATER)

    @cached_property
    def _own_account(self) -> Actor:
        return find_actor()


def _list_own_settings(topic: TopicDefinition) -> dict[str, Any]:
    """Return the partitions, and the settings that differ from the defaults of the manifest."""
    return {name: it for name, it in settings_of(topic).items() if it != _DEFAULTS.get(name)}
