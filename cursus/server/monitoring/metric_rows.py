"""Format the metrics of each partition and each group for ``/metrics``: up to millions of lines.

The Prometheus library creates several objects for each line, and a thread that runs it competes
with the event loop. This module writes these gauges itself, in short steps on the event loop. Their
lines are the same in the text format and in OpenMetrics.

:func:`collect_rows` copies the values, and :meth:`Rows.render` formats them.

Gauges with the same labels share a *row*, so that the labels are formatted only once. For example,
the partition row ``('{partition="0",topic="bills"} ', 0, 40, 42)`` becomes::

    cursus_partition_log_start_offset{partition="0",topic="bills"} 0.0
    cursus_partition_high_watermark{partition="0",topic="bills"} 40.0
    cursus_partition_log_end_offset{partition="0",topic="bills"} 42.0

Source: docs/spec/broker.md, sections 5.2 and 5.3.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from typing import Any, Final

from cursus.broker.partition.partition import Key
from cursus.broker.storage import Storage
from cursus.formats import timestamps
from cursus.formats.topic_pattern import is_pattern, topic_matches
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.checks.consumer_state import GroupState
from cursus.server.context.services import Services

#: One set of labels as text, followed by the value of each gauge that has these labels. Rows are
#: plain tuples, because there can be millions. The lists below give the order of their values.
Row = tuple[Any, ...]

_PARTITION_GAUGES: Final = ("log_start_offset", "high_watermark", "log_end_offset")
_GROUP_GAUGES: Final = (
    "members",
    "generation",
    "assigned_partitions",
    "unread_partitions",
    "coordinator_up",
    "last_activity_timestamp_seconds",
    "last_rebalance_timestamp_seconds",
)
_LAG_GAUGES: Final = ("lag", "record_lag", "offset_out_of_range")
_STEP_SECONDS: Final = 0.002
_STEP_LINES: Final = 2000
_UNIX_EPOCH: Final = timestamps.from_unix_ns(0)


class LoopYielder:
    """Splits long work on the event loop into short slices, so that clients are still served."""

    def __init__(self) -> None:
        self._end = time.monotonic() + _STEP_SECONDS

    @property
    def should_pause(self) -> bool:
        """Is it time for :meth:`pause`?"""
        return time.monotonic() > self._end

    async def pause(self) -> None:
        """Wait briefly. Unlike ``sleep(0)``, this also lets the threads of the storage run."""
        await asyncio.sleep(_STEP_SECONDS / 2)
        self._end = time.monotonic() + _STEP_SECONDS


@dataclass(slots=True)
class Rows:
    """A copy of the values of all partitions and groups."""

    partitions: list[Row] = field(default_factory=list)
    #: Only the partitions whose read-committed consumers are blocked.
    blocked: list[Row] = field(default_factory=list)
    #: Only the partitions with changed records.
    changed: list[Row] = field(default_factory=list)
    groups: list[Row] = field(default_factory=list)
    #: Two rows for each group, for the states ``stable`` and ``empty``. The current one has a 1.
    states: list[Row] = field(default_factory=list)
    #: The committed offset, followed by the values of ``_LAG_GAUGES``.
    offsets: list[Row] = field(default_factory=list)
    #: Committed offsets for partitions that do not exist.
    offsets_without_partition: list[Row] = field(default_factory=list)
    #: Topic and name of the groups whose topic does not exist.
    groups_without_topic: list[tuple[str, str]] = field(default_factory=list)

    def _list_gauges(self) -> Iterator[tuple[str, Sequence[Row], int]]:
        """Yield the name of each gauge, its rows and its column."""
        for column, name in enumerate(_PARTITION_GAUGES, 1):
            yield f"cursus_partition_{name}", self.partitions, column
        yield "cursus_partition_blocked", self.blocked, 1
        yield "cursus_partition_changed_records", self.changed, 1
        for column, name in enumerate(_GROUP_GAUGES, 1):
            yield f"cursus_consumer_group_{name}", self.groups, column
        yield "cursus_consumer_group_state", self.states, 1
        all_offsets = self.offsets + self.offsets_without_partition
        yield "cursus_consumer_group_committed_offset", all_offsets, 1
        for column, name in enumerate(_LAG_GAUGES, 2):
            yield f"cursus_consumer_group_{name}", self.offsets, column

    async def render(self, help_texts: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Yield the lines of all gauges, in chunks."""
        yielder = LoopYielder()
        for name, rows, column in self._list_gauges():
            yield f"# HELP {name} {help_texts[name]}\n# TYPE {name} gauge\n".encode()
            # The library writes all values as floats. Only the times have a fraction already.
            line_end = "\n" if name.endswith("_seconds") else ".0\n"
            separator = line_end + name  # ends one line and begins the next
            for start in range(0, len(rows), _STEP_LINES):
                chunk = rows[start : start + _STEP_LINES]
                labelled_values = [f"{row[0]}{row[column]}" for row in chunk]
                yield f"{name}{separator.join(labelled_values)}{line_end}".encode(errors="replace")
                if yielder.should_pause:
                    await yielder.pause()


async def collect_rows(storage: Storage, services: Services | None) -> Rows:
    """Copy the current values. ``services`` is ``None`` until clients are served."""
    rows = Rows()
    yielder = LoopYielder()
    topics = storage.topics
    for definition in list(topics.definitions.values()):
        topic = definition.name
        for partition in range(definition.partitions):
            labels = f'{{partition="{partition}",topic="{topic}"}} '
            key = (topic, partition)
            rows.partitions.append((labels, *topics.offsets(key)))
            if topics.is_blocked(key, storage.decision):
                rows.blocked.append((labels, 1))
            if changed := topics.count_changed_records(key):
                rows.changed.append((labels, changed))
        if yielder.should_pause:
            await yielder.pause()
    match_topics = _create_matcher(tuple(topics.definitions))
    for group in storage.groups.states.values():
        subscribed = match_topics(group.topic) if is_pattern(group.topic) else [group.topic]
        for topic in dict.fromkeys([*subscribed, *group.offsets]):
            _add_offset_rows(rows, storage, group, topic)
            if yielder.should_pause:
                await yielder.pause()
        # The group may have been deleted during a pause.
        if services is not None and storage.groups.get(group.name) is group:
            _add_group_rows(rows, services, group, subscribed)
        if yielder.should_pause:
            await yielder.pause()
    return rows


@lru_cache(maxsize=1)
def _create_matcher(topics: tuple[str, ...]) -> Callable[[str], list[str]]:
    """Return :func:`_match_topics` with a cache, which lasts until a topic is added or deleted."""
    return cache(partial(_match_topics, topics))


def _match_topics(topics: Sequence[str], pattern: str) -> list[str]:
    """Return the topics that a group on this pattern reads."""
    # There can be thousands of patterns and of topics, and ``in`` is much faster than a match.
    literal = max(pattern.replace("?", "*").split("*"), key=len)
    return [
        topic
        for topic in topics
        if literal in topic and topic != INTERNAL_TOPIC and topic_matches(pattern, topic)
    ]


def _add_offset_rows(rows: Rows, storage: Storage, group: GroupState, topic: str) -> None:
    """Add a row with a group's committed offset and lag for each partition of a topic."""
    name = _escape_label(group.name)
    topic_label = _escape_label(topic)
    definition = storage.topics.definitions.get(topic)
    partition_count = definition.partitions if definition is not None else 0
    # A partition without a commit has a lag too.
    offsets = dict.fromkeys(range(partition_count), 0) | group.offsets.get(topic, {})
    for partition, offset in offsets.items():
        labels = f'{{group="{name}",partition="{partition}",topic="{topic_label}"}} '
        if partition < partition_count:
            rows.offsets.append(
                (labels, offset, *_measure_lag(storage, (topic, partition), offset))
            )
        else:
            rows.offsets_without_partition.append((labels, offset))


def _measure_lag(storage: Storage, key: Key, offset: int) -> tuple[int, int, int]:
    """Return the lag with and without transaction markers, and 1 if the offset is out of range."""
    log_start, high_watermark, _ = storage.topics.offsets(key)
    start = min(max(offset, log_start), high_watermark)
    span = high_watermark - start
    lost = storage.topics.count_lost(key, start, high_watermark) if span else 0
    without_record = storage.topics.markers_between(key, start, high_watermark) if span else 0
    return span - lost, span - without_record, int(start != offset)


def _add_group_rows(
    rows: Rows, services: Services, group: GroupState, subscribed: Sequence[str]
) -> None:
    """Add the rows about a group's members and state, and note if its topic is missing."""
    members = services.members.members_of(group)
    definitions = services.storage.topics.definitions
    if group.topic not in definitions and not is_pattern(group.topic):
        rows.groups_without_topic.append((group.topic, group.name))
    name = _escape_label(group.name)
    topic = _escape_label(group.topic)
    member_count = len(members.by_id)
    assigned_partitions = group.partition_count if member_count else 0
    unread_partitions = 0
    for definition in map(definitions.get, subscribed):
        if definition is not None and definition.partitions > group.partition_count:
            unread_partitions += definition.partitions - group.partition_count
    # The labels, and then the values in the order of ``_GROUP_GAUGES``.
    rows.groups.append(
        (
            f'{{group="{name}",topic="{topic}"}} ',
            member_count,
            members.generation,
            assigned_partitions,
            unread_partitions,
            1,  # coordinator_up
            _unix_seconds(members.last_activity),
            _unix_seconds(members.rebalanced),
        )
    )
    rows.states.append(
        (f'{{group="{name}",state="stable",topic="{topic}"}} ', int(member_count > 0))
    )
    rows.states.append(
        (f'{{group="{name}",state="empty",topic="{topic}"}} ', int(not member_count))
    )


def _unix_seconds(timestamp: int) -> str:
    return repr((timestamp - _UNIX_EPOCH) / 1e9) if timestamp else "0.0"


def _escape_label(label: str) -> str:
    if "\\" not in label and "\n" not in label and '"' not in label:
        return label
    return label.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
