"""Generate a long history of offset commits, with the same bytes every time.

Each group commits every five seconds, and each commit moves one partition. The payloads are
formatted directly, which writes half a million commits in a few seconds.
"""

from __future__ import annotations

import random
import struct
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.formats import record, timestamps
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.keys import REGISTRATION, group_key, offset_key, partition_of
from cursus.formats.metadata import manifest as topic_manifest

LOGS: Final = 4
_START: Final = timestamps.from_unix_ns(1_790_000_000 * timestamps.SECOND)
_INTERVAL: Final = 5 * timestamps.SECOND
_INDEX_INTERVAL: Final = 4096
_TOPIC: Final = layout.INTERNAL_TOPIC.encode()
_SNAPSHOT: Final = (
    b'{"version":1,"type":"offset_snapshot","group":"%s","topic":"events","epoch":1,'
    b'"revision":%d,"offsets":[%s],"timestamp":"%s"}'
)
_ITEM: Final = b'{"partition":%d,"offset":%d}'


@dataclass(frozen=True)
class Shape:
    """``groups`` groups commit ``revisions`` times, each time for all ``partitions``."""

    groups: int = 50
    revisions: int = 10_000
    partitions: int = 8


class _Log:
    """The end of one partition of the internal topic."""

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.offset = self.size = self.indexed = 0
        self.frames: list[bytes] = []
        self.entries: list[bytes] = []
        self._around: dict[bytes, tuple[bytes, bytes, bytes]] = {}

    def add(self, key: bytes, payload: bytes) -> None:
        around = self._around.get(key)
        if around is None:
            offset, filler = b"\x7f" * 8, b"<payload>"
            model = record.Record(
                _TOPIC, self.partition, int.from_bytes(offset), payload=filler, key=key
            )
            head, _, rest = record.encode_frame(model)[4:].partition(offset)
            middle, _, tail = rest.partition(len(filler).to_bytes(4) + filler)
            around = self._around[key] = (head, middle, tail)
        head, middle, tail = around
        size = len(payload).to_bytes(4)
        body = b"".join((head, self.offset.to_bytes(8), middle, size, payload, tail))
        if self.size - self.indexed >= _INDEX_INTERVAL:
            self.entries.append(struct.pack(">QQ", self.offset, self.size))
            self.indexed = self.size
        self.frames += (len(body).to_bytes(4), body)
        self.offset += 1
        self.size += 4 + len(body)


class History:
    """A log directory with a history of commits that can be continued."""

    def __init__(self, log_dir: Path, shape: Shape) -> None:
        self.log_dir = log_dir
        self._chance = random.Random(1)
        self._logs = [_Log(partition) for partition in range(LOGS)]
        self._revision = 0
        self._names = [f"group-{number:05d}" for number in range(shape.groups)]
        self._keys = [offset_key(name, "events").encode() for name in self._names]
        self._log_of = [self._logs[partition_of(key, LOGS)] for key in self._keys]
        self._offsets = [[1_000_000] * shape.partitions for _ in self._names]
        self._items = [[_ITEM % pair for pair in enumerate(each)] for each in self._offsets]
        (log_dir / layout.INTERNAL_TOPIC).mkdir(parents=True)
        policy = topic_manifest.INTERNAL_POLICY
        internal = topic_manifest.TopicDefinition(
            layout.INTERNAL_TOPIC, 1, 1, LOGS, 1, policy=policy
        )
        (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([internal]))
        for name in self._names:
            # A pattern, so that the missing topic is not reported for each group.
            first = consumer_metadata.ConsumerRecord(
                REGISTRATION, name, 1, "event*", shape.partitions, timestamp=_START
            )
            key = group_key(name).encode()
            self._logs[partition_of(key, LOGS)].add(key, consumer_metadata.encode(first))
        self.commit(shape.revisions)

    def commit(self, revisions: int) -> None:
        """Let every group commit ``revisions`` more times."""
        chance = self._chance.random
        with ExitStack() as stack:
            folder = self.log_dir / layout.INTERNAL_TOPIC
            files = [
                [
                    stack.enter_context((folder / name(log.partition, 0)).open("ab"))
                    for name in (layout.segment_log, layout.segment_index)
                ]
                for log in self._logs
            ]
            for _ in range(revisions):
                self._revision += 1
                for group, name in enumerate(self._names):
                    offsets, items = self._offsets[group], self._items[group]
                    moved = int(chance() * len(offsets))
                    offsets[moved] += 1 + int(chance() * 500)
                    items[moved] = _ITEM % (moved, offsets[moved])
                    moment = _START + self._revision * _INTERVAL + int(chance() * timestamps.SECOND)
                    time = timestamps.format_rfc3339(moment).encode()
                    payload = _SNAPSHOT % (name.encode(), self._revision, b",".join(items), time)
                    self._log_of[group].add(self._keys[group], payload)
                for log, (segment, index) in zip(self._logs, files, strict=True):
                    segment.writelines(log.frames)
                    index.writelines(log.entries)
                    log.frames, log.entries = [], []
