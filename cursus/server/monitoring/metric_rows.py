"""Format the metrics of each partition and each group for ``/metrics``: up to millions of lines.

The Prometheus library creates several objects for each line, and a thread that runs it competes
with the event loop. This module writes these gauges itself, in short steps on the event loop. Their
lines are the same in the text format and in OpenMetrics.

A *row* has the values for one set of labels, and a *table* is a list of rows with the same metrics.
*Markers* are the commit and abort records of transactions, which no consumer receives.

Source: docs/spec/broker.md, sections 5.2 and 5.3.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from cursus.broker.partition.partition import Key
from cursus.broker.storage import Storage
from cursus.formats import timestamps
from cursus.replay.checks.consumer_state import GroupState
from cursus.server.context.services import Services

#: The labels as text, followed by one value for each metric of a table.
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
    groups: list[Row] = field(default_factory=list)
    #: Two rows for each group, for the states ``stable`` and ``empty``. The current one has a 1.
    states: list[Row] = field(default_factory=list)
    #: The committed offset, the lag with and without markers, and 1 if it is outside the log.
    offsets: list[Row] = field(default_factory=list)
    #: Committed offsets for partitions that do not exist.
    offsets_without_partition: list[Row] = field(default_factory=list)
    #: Topic and name of the groups whose topic does not exist.
    without_topic: list[tuple[str, str]] = field(default_factory=list)

    def _gauges(self) -> Iterator[tuple[str, Sequence[Row], int]]:
        """Yield the name of each gauge, its rows and its column."""
        for column, name in enumerate(_PARTITION_GAUGES, 1):
            yield f"cursus_partition_{name}", self.partitions, column
        for column, name in enumerate(_GROUP_GAUGES, 1):
            yield f"cursus_consumer_group_{name}", self.groups, column
        yield "cursus_consumer_group_state", self.states, 1
        yield (
            "cursus_consumer_group_committed_offset",
            self.offsets + self.offsets_without_partition,
            1,
        )
        yield "cursus_consumer_group_lag", self.offsets, 2
        yield "cursus_consumer_group_record_lag", self.offsets, 3
        yield "cursus_consumer_group_offset_out_of_range", self.offsets, 4

    async def text(self, meanings: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Yield the lines in pieces.

        ``meanings`` has the help text of each metric.
        """
        yielder = LoopYielder()
        for name, rows, column in self._gauges():
            yield f"# HELP {name} {meanings[name]}\n# TYPE {name} gauge\n".encode()
            # Values are floats, as the library writes them. Only the times are no integers.
            end = "\n" if name.endswith("_seconds") else ".0\n"
            for start in range(0, len(rows), _STEP_LINES):
                # Each line is the name, the labels, the value and ``end``. The join adds the first
                # and last.
                lines = [f"{row[0]}{row[column]}" for row in rows[start : start + _STEP_LINES]]
                yield f"{name}{(end + name).join(lines)}{end}".encode(errors="replace")
                if yielder.should_pause:
                    await yielder.pause()


async def collect_rows(storage: Storage, services: Services | None) -> Rows:
    """Copy the current values. ``services`` is ``None`` until clients are served."""
    rows, yielder, topics = Rows(), LoopYielder(), storage.topics
    for definition in list(topics.definitions.values()):
        topic = definition.name
        for number in range(definition.partitions):
            labels = f'{{partition="{number}",topic="{topic}"}} '
            rows.partitions.append((labels, *topics.offsets((topic, number))))
        if yielder.should_pause:
            await yielder.pause()
    for group in storage.groups.states.values():
        _add_offsets(rows, storage, group)
        if services is not None and storage.groups.get(group.name) is group:
            _add_members(rows, services, group)
        if yielder.should_pause:
            await yielder.pause()
    return rows


def _add_offsets(rows: Rows, storage: Storage, group: GroupState) -> None:
    name, topics = _escape_label(group.name), storage.topics
    for topic, offsets in {group.topic: {}, **group.offsets}.items():
        definition, labels_end = (
            topics.definitions.get(topic),
            f'",topic="{_escape_label(topic)}"}} ',
        )
        partitions = definition.partitions if definition is not None else 0
        # A partition without a commit has a lag too, if it belongs to the group's own topic.
        by_partition = (
            dict.fromkeys(range(partitions), 0) | offsets if topic == group.topic else offsets
        )
        for number, offset in by_partition.items():
            labels = f'{{group="{name}",partition="{number}{labels_end}'
            if number < partitions:
                rows.offsets.append((labels, offset, *_lag(storage, (topic, number), offset)))
            else:
                rows.offsets_without_partition.append((labels, offset))


def _lag(storage: Storage, key: Key, offset: int) -> tuple[int, int, int]:
    """Return the lag with and without markers, and 1 if the offset is outside the log."""
    log_start, high_watermark, _ = storage.topics.offsets(key)
    start = min(max(offset, log_start), high_watermark)
    lag = high_watermark - start
    markers = lag and storage.topics.markers_between(key, start, high_watermark)
    return lag, lag - markers, int(start != offset)


def _add_members(rows: Rows, services: Services, group: GroupState) -> None:
    members = services.members.of(group)
    definition = services.storage.topics.definitions.get(group.topic)
    if definition is None and "*" not in group.topic and "?" not in group.topic:
        rows.without_topic.append((group.topic, group.name))
    name, topic, count = _escape_label(group.name), _escape_label(group.topic), len(members.by_id)
    # The labels, and then the values in the order of ``_GROUP_GAUGES``.
    rows.groups.append(
        (
            f'{{group="{name}",topic="{topic}"}} ',
            count,
            members.generation,
            members.partitions if count else 0,
            max(definition.partitions - group.partition_count, 0) if definition else 0,
            1,
            _unix_seconds(members.last_activity),
            _unix_seconds(members.rebalanced),
        )
    )
    rows.states.append((f'{{group="{name}",state="stable",topic="{topic}"}} ', int(count > 0)))
    rows.states.append((f'{{group="{name}",state="empty",topic="{topic}"}} ', int(not count)))


def _unix_seconds(timestamp: int) -> str:
    return repr((timestamp - _UNIX_EPOCH) / 1e9) if timestamp else "0.0"


def _escape_label(label: str) -> str:
    if "\\" not in label and "\n" not in label and '"' not in label:
        return label
    return label.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
