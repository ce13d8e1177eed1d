"""Generate a long history of offset commits, with the same bytes every time.

Each group commits every five seconds, and each commit moves one partition. The payloads are
formatted directly, which writes half a million commits in a few seconds.
"""

import random
import shutil
import struct
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup.staging import back_up
from cursus.formats import record, timestamps
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.keys import REGISTRATION, group_key, offset_key, partition_of
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.recovery.series_names import format_time
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.disk.durable import real_file_system
from cursus.storage.log_settings import LogSettings

LOGS: Final = 4
_HALF_DAYS: Final = 33
_FIRST_NIGHT: Final = 1_790_000_000
_START: Final = timestamps.from_unix_ns(_FIRST_NIGHT * timestamps.SECOND)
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


class _Groups:
    """Makes the records of the groups, as (partition of the internal topic, key, payload)."""

    def __init__(self, shape: Shape) -> None:
        self._chance = random.Random(1)
        self._revision = 0
        self._partitions = shape.partitions
        self._names = [f"group-{number:05d}" for number in range(shape.groups)]
        self._keys = [offset_key(name, "events").encode() for name in self._names]
        self._log_of = [partition_of(key, LOGS) for key in self._keys]
        self._offsets = [[1_000_000] * shape.partitions for _ in self._names]
        self._items = [[_ITEM % pair for pair in enumerate(each)] for each in self._offsets]

    def register(self) -> Iterator[tuple[int, bytes, bytes]]:
        for name in self._names:
            # A pattern, so that the missing topic is not reported for each group.
            first = consumer_metadata.ConsumerRecord(
                REGISTRATION, name, 1, "event*", self._partitions, timestamp=_START
            )
            key = group_key(name).encode()
            yield partition_of(key, LOGS), key, consumer_metadata.encode(first)

    def commit(self) -> Iterator[tuple[int, bytes, bytes]]:
        chance = self._chance.random
        self._revision += 1
        for group, name in enumerate(self._names):
            offsets, items = self._offsets[group], self._items[group]
            moved = int(chance() * len(offsets))
            offsets[moved] += 1 + int(chance() * 500)
            items[moved] = _ITEM % (moved, offsets[moved])
            moment = _START + self._revision * _INTERVAL + int(chance() * timestamps.SECOND)
            time = timestamps.format_rfc3339(moment).encode()
            payload = _SNAPSHOT % (name.encode(), self._revision, b",".join(items), time)
            yield self._log_of[group], self._keys[group], payload


def _create_directory(log_dir: Path) -> None:
    (log_dir / layout.INTERNAL_TOPIC).mkdir(parents=True)
    policy = topic_manifest.INTERNAL_POLICY
    internal = topic_manifest.TopicDefinition(layout.INTERNAL_TOPIC, 1, 1, LOGS, 1, policy=policy)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([internal]))


class History:
    """A log directory with a history of commits that can be continued."""

    def __init__(self, log_dir: Path, shape: Shape) -> None:
        self.log_dir = log_dir
        self._groups = _Groups(shape)
        self._logs = [_Log(partition) for partition in range(LOGS)]
        _create_directory(log_dir)
        for partition, key, payload in self._groups.register():
            self._logs[partition].add(key, payload)
        self.commit(shape.revisions)

    def commit(self, revisions: int) -> None:
        """Let every group commit ``revisions`` more times."""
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
                for partition, key, payload in self._groups.commit():
                    self._logs[partition].add(key, payload)
                for log, (segment, index) in zip(self._logs, files, strict=True):
                    segment.writelines(log.frames)
                    index.writelines(log.entries)
                    log.frames, log.entries = [], []


def write_nights(log_dir: Path, series: Path, uncompacted: Path, shape: Shape) -> None:
    """Write the commits of 16.5 days, with a backup after each of the days 3 to 16.

    A segment rolls after seven days and is compacted two days later, so a commit is in up to nine
    backups. The engine's logs write the files, with their checksums. ``uncompacted`` gets the same
    segments as ``log_dir``, as they were before compaction.
    """
    groups, settings = _Groups(shape), LogSettings(log_cleanup_policy="compact")
    _create_directory(log_dir)
    _create_directory(uncompacted)
    series.mkdir()
    with ExitStack() as stack:
        open_log = partial(BlockingLog.open, real_file_system(), log_dir, layout.INTERNAL_TOPIC)
        logs = [
            stack.enter_context(open_log(it, settings=settings, lock=None)) for it in range(LOGS)
        ]

        def append(rounds: Iterable[Iterator[tuple[int, bytes, bytes]]]) -> None:
            for partition, key, payload in chain.from_iterable(rounds):
                logs[partition].enqueue([record.Record(key=key, payload=payload)])
            for log in logs:
                log.flush()

        def keep_segment(index: int) -> None:
            for partition, log in enumerate(logs):
                stem = Path(layout.segment_log(partition, log.segments[index])).stem
                for path in (log_dir / layout.INTERNAL_TOPIC).glob(f"{stem}.*"):
                    shutil.copy(path, uncompacted / layout.INTERNAL_TOPIC)

        append([groups.register()])
        for half_day in range(1, _HALF_DAYS + 1):
            append(groups.commit() for _ in range(shape.revisions // _HALF_DAYS))
            day = half_day / 2
            if day in range(3, 17):
                back_up(str(log_dir), str(series / format_time(_FIRST_NIGHT + int(day) * 86_400)))
            if day in {7, 14}:
                for log in logs:
                    log.roll()
                keep_segment(-2)
            if day in {9, 16}:
                for log in logs:
                    log.compact()
        keep_segment(-1)
