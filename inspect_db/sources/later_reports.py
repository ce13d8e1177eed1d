"""Make up for what the ``cursus-storage`` of later upstream releases gets wrong or leaves out.

That tool cannot decode a transaction marker in ``__consumer_offsets``, and lists it as a problem.
It also shows each later record with only the members of version 1. So a registration for several
topics has no topics, and the records about members and transactions have no IDs.

Source: docs/spec/later-generations.md, sections 3 and 10.
"""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from cursus import layout
from cursus.console.display import safe_text, shorten
from cursus.console.name_lists import join_first
from cursus.formats.consumer_offsets.keys import REGISTRATION
from cursus.formats.consumer_offsets.later_records import (
    LIFECYCLE,
    TRANSACTIONAL,
    GroupRecord,
    Lifecycle,
    Offset,
)
from cursus.replay.checks.consumer_state import GroupState
from inspect_db.sources.reports import Problem, Record, Reports

#: The ``record_type`` of the entries that stand for markers. No report has this type.
MARKER: Final = "transaction marker"
_MARKER_MESSAGE: Final = re.compile(
    "invalid consumer metadata payload at record offset ([0-9]{1,19}): "
    "invalid character '_' looking for beginning of value"
)
_COOPERATIVE_VERSION: Final = 6
#: A group and its epoch.
type _Life = tuple[str, int]


def find_markers(combined: Reports) -> dict[Problem, Record]:
    """Return the problems that are only healthy markers, each with an entry for its record.

    Any payload that begins with an underscore gets the same message. But a marker ends a
    transaction, which has written its offsets to the same log before. So each marker needs an
    earlier offset of its own that has such a record, or whose record compaction has removed.
    """
    suspects = {item: entry for item in combined.problems if (entry := _read_as_marker(item))}
    if combined.records is None or not suspects:
        return suspects
    with_transactions = set()
    other_offsets: dict[int, list[int]] = defaultdict(list)
    for entry in sorted(combined.records, key=lambda it: it.record_offset):
        if entry.record_type == TRANSACTIONAL:
            with_transactions.add(entry.log_partition)
        else:
            other_offsets[entry.log_partition].append(entry.record_offset)
    markers, counts = {}, Counter[int]()
    for problem, entry in sorted(suspects.items(), key=lambda it: it[1].record_offset):
        log, offset = entry.log_partition, entry.record_offset
        # Each earlier marker takes two offsets: its own, and one of its transaction.
        spare_offsets = offset - bisect_left(other_offsets[log], offset) - 2 * counts[log]
        if log in with_transactions and spare_offsets > 0:
            markers[problem] = entry
            counts[log] += 1
    return markers


def _read_as_marker(problem: Problem) -> Record | None:
    if (match := _MARKER_MESSAGE.fullmatch(problem.message)) is None:
        return None
    name = layout.classify(tuple(problem.path.split("/")), directory=False)
    if name.topic != layout.INTERNAL_TOPIC or name.partition is None or name.base is None:
        return None
    state: Final = "active" if name.kind is layout.FileKind.SEGMENT_LOG else "deleted"
    return Record(state, name.partition, name.base, int(match[1]), MARKER, version=0)


class Subscriptions:
    """What each group consumes. For a group on several topics, only its commits show that."""

    def __init__(self, combined: Reports) -> None:
        self._named: dict[_Life, str] = {}
        self._committed: dict[_Life, dict[str, set[int]]] = defaultdict(lambda: defaultdict(set))
        self._partitions: dict[str, set[int]] = defaultdict(set)
        for topic, partition in combined.partitions():
            self._partitions[topic].add(partition.id)
        for entry in combined.records or ():
            life = (entry.group, entry.lifecycle_epoch)
            if entry.record_type == REGISTRATION and entry.version == 1:
                self._named[life] = entry.topic
            initial = ((it.topic, it.offsets) for it in entry.initial_offsets or ())
            for topic, offsets in ((entry.topic, entry.offsets), *initial):
                if offsets:
                    self._committed[life][topic].update(it.partition for it in offsets)

    def complete(self, entry: Record) -> GroupRecord:
        """Return a valid record for a later entry. Its IDs are placeholders, and are not stored."""
        life = (entry.group, entry.lifecycle_epoch)
        # The empty name stands for the unknown topics of a group without commits.
        committed = self._committed.get(life) or {"": {0}}
        members = {
            "version": entry.version,
            "type": entry.record_type,
            "group": entry.group,
            "epoch": entry.lifecycle_epoch,
            "topic": entry.topic,
            "revision": entry.snapshot_revision,
            "offsets": entry.offsets or (),
            "initial_offsets": entry.initial_offsets or (),
        }
        if entry.record_type == REGISTRATION:
            members["topics"] = sorted(committed)
            members["topic_partitions"] = [
                Offset(topic, number)
                for topic, numbers in committed.items()
                for number in sorted(numbers | self._partitions[topic])
            ]
        elif entry.record_type == TRANSACTIONAL:
            members |= {"transactional_id": "?", "producer_id": "?", "coordinator_epoch": 1}
        elif entry.record_type == LIFECYCLE:
            is_cooperative = entry.version == _COOPERATIVE_VERSION
            members["lifecycle"] = Lifecycle(
                topic=self._named.get(life) or ",".join(sorted(committed)),
                generation=0 if is_cooperative else entry.snapshot_revision,
                cooperative={"revision": entry.snapshot_revision} if is_cooperative else None,
            )
        return msgspec.convert(msgspec.to_builtins(members), GroupRecord)


def list_limits(combined: Reports, groups: Mapping[str, GroupState]) -> Iterator[str]:
    """Yield a sentence for each kind of fact about the ``groups`` that the reports leave open."""
    without_topics, undecided = set(), set()
    for entry in combined.records or ():
        group = groups.get(entry.group)
        if group is None or group.epoch != entry.lifecycle_epoch:
            continue
        if entry.record_type == REGISTRATION and entry.version > 1:
            without_topics.add(group.name)
        elif entry.record_type == TRANSACTIONAL:
            committed = group.offsets.get(entry.topic, {})
            if any(it.offset > committed.get(it.partition, 0) for it in entry.offsets or ()):
                undecided.add(group.name)
    if without_topics:
        yield (
            "The reports do not name the topics of these groups, so their lag covers all "
            f"partitions of the topics with a commit, and no others: {_join(without_topics)}."
        )
    if undecided:
        yield (
            "A transaction has higher offsets than are shown for these groups, and the reports do "
            f"not say whether it has committed: {_join(undecided)}."
        )


def _join(names: set[str]) -> str:
    return join_first([safe_text(shorten(name)) for name in sorted(names)])
