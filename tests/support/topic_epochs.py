"""Create and delete topics and groups at random on a real engine, and keep a ledger of it.

The tests of queries and pages compare the history that the inspector reconstructs with the ledger.
"""

import os
import shutil
from collections import defaultdict
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings
from support.store_help import files

SECOND = 10**9
BEGIN = 1_600_000_000 * SECOND
SETTINGS = Settings(
    log=LogSettings(
        log_segment_bytes=1024,
        log_index_size_bytes=4096,
        log_retention_hours=-1,
        log_min_cleanable_dirty_ratio=0.01,
    )
)


@dataclass
class Event:
    """``begin`` and ``end`` enclose the call. ``ended`` has the group epochs that it ended."""

    topic: str
    kind: str
    begin: str
    end: str
    ended: list


@dataclass
class GroupEpoch:
    """One life of a group, from ``first_epoch`` to ``epoch``. Each growth takes an epoch.

    ``steps`` has revision, partition, and the offsets before and after.
    """

    group: str
    topic: str
    first_epoch: int
    epoch: int
    partitions: int
    registered: Event
    ended: Event | None = None
    offsets: dict = field(default_factory=dict)
    got: dict = field(default_factory=lambda: defaultdict(set))
    steps: list = field(default_factory=list)
    growths_without_commits: list = field(default_factory=list)


class World:
    """Its clock also gives the files their times. ``pause`` seconds pass after each action.

    Until it is ``recorded``, it keeps no history of operations, so the inspector must infer them.
    """

    def __init__(self, directory, pause=60, *, recorded=False):
        self.recorded, self.operations_file = recorded, directory / layout.RESTORE_HISTORY
        self.directory, self.pause, self.now = directory, pause, BEGIN
        self.events, self.group_epochs, self.live = [], [], {}
        #: For each topic, the start and end of each partition.
        self.logs = {}
        machine = replace(this_machine(files(None)), now_ns=self._tick)
        self.runtime = BlockingRuntime.start(str(directory), SETTINGS, machine)
        self.storage = self.runtime.storage

    def _tick(self):
        self.now += 1000
        return self.now

    def _time(self):
        seconds, rest = divmod(self._tick(), SECOND)
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{rest:09}Z"

    def _do(self, topic, kind, call, ended=()):
        begin = self._time()
        call()
        if not self.recorded:
            self.operations_file.unlink(missing_ok=True)
        for entry in os.scandir(self.directory / topic) if topic in self.logs else ():
            if entry.stat().st_mtime_ns > self.now:
                os.utime(entry, ns=(self.now, self.now))
        event = Event(topic, kind, begin, self._time(), list(ended))
        self.events.append(event)
        for group_epoch in event.ended:
            group_epoch.ended = event
            del self.live[group_epoch.group]
        self.now += int(self.pause * SECOND)
        return event

    def _readers(self, topic):
        return [group_epoch for group_epoch in self.live.values() if group_epoch.topic == topic]

    def create(self, topic, partitions=1):
        """Create a topic, or give it and its groups this many partitions."""
        kind = "grown" if topic in self.logs else "created"
        logs = self.logs.setdefault(topic, [])
        logs += [[0, 0] for _ in range(partitions - len(logs))]
        given = {"partitions": partitions, "retention_bytes": 2500}
        define = self.storage.alter_topic if kind == "grown" else self.storage.create_topic
        event = self._do(topic, kind, lambda: define(topic, given))
        for life in self._readers(topic):
            if life.partitions < partitions:
                life.epoch, life.partitions = life.epoch + 1, partitions
                life.growths_without_commits += [] if life.offsets else [event]
        return event

    def truncate(self, topic):
        revision = self.storage.topics[topic].revision
        self.logs[topic] = [[0, 0] for _ in self.logs[topic]]
        call = lambda: self.storage.truncate_topic(topic, revision)  # noqa: E731
        return self._do(topic, "truncated", call, self._readers(topic))

    def delete(self, topic):
        del self.logs[topic]
        call = lambda: self.storage.delete_topic(topic)  # noqa: E731
        return self._do(topic, "deleted", call, self._readers(topic))

    def register(self, group, topic, partitions=None):
        """With fewer ``partitions`` than its topic, a group is as an earlier release left it."""
        count = partitions or len(self.logs[topic])
        event = self._do(topic, "joined", lambda: self.storage.register_group(group, topic, count))
        epoch = 2 + max((it.epoch for it in self.group_epochs if it.group == group), default=-1)
        self.live[group] = GroupEpoch(group, topic, epoch, epoch, count, event)
        self.group_epochs.append(self.live[group])
        return event

    def delete_group(self, group):
        group_epoch = self.live[group]
        return self._do(
            group_epoch.topic, "left", lambda: self.storage.delete_group(group), [group_epoch]
        )

    def send(self, topic, partition, count):
        self.logs[topic][partition][1] += count

        def publish():
            for done in range(0, count, 4):
                records = [Record(payload=b"x" * 100)] * min(4, count - done)
                self.storage.publish(topic, partition, records)

        self._do(topic, "sent", publish)

    def retain(self, topic, partition):
        self._do(topic, "retained", lambda: self.storage.retain(topic, partition))
        self.logs[topic][partition][0] = self.segments(topic, partition)[0][0]

    def segments(self, topic, partition):
        """The base offset and path of each segment."""
        paths = sorted((self.directory / topic).glob(f"partition_{partition}_segment_*.log"))
        return [(int(path.stem[-20:]), path) for path in paths]

    def read(self, group, partition, count, *, reset=False):
        """Receive records as a consumer does and commit, or commit without receiving them."""
        group_epoch = self.live[group]
        start, end = self.logs[group_epoch.topic][partition]
        before = group_epoch.offsets.get(partition, 0)
        first = max(before, start)
        after = min(first + count, end)
        if after > first:
            group_epoch.got[partition].update(() if reset else range(first, after))
            group_epoch.offsets[partition] = after
            group_epoch.steps.append((len(group_epoch.steps) + 1, partition, before, after))
            offsets = {partition: after}
            commit = partial(self.storage.commit_offsets, group, group_epoch.topic, offsets)
            self._do(group_epoch.topic, "committed", commit)

    def compact_offsets(self):
        for topic, partition in self.storage.partitions:
            if topic == layout.INTERNAL_TOPIC:
                self.storage.compact(topic, partition)

    def close(self, *, copied=False):
        """The log directory, or a copy whose files have lost their times."""
        self.runtime.close()
        if not copied:
            return self.directory
        target = self.directory.with_name("copy")
        return shutil.copytree(self.directory, target, copy_function=shutil.copy)


def run_random_actions(world, random, steps):
    """Do random things to two topics and five groups."""
    for _ in range(steps):
        topic = random.choice("ab")
        if topic not in world.logs:
            world.create(topic, random.randint(1, 2))
            continue
        group, count = f"g{random.randrange(5)}", len(world.logs[topic])
        group_epoch, rng = world.live.get(group), random.random()
        if rng < 0.025:
            world.truncate(topic)
        elif rng < 0.05:
            world.delete(topic)
        elif rng < 0.09:
            world.create(topic, count + 1)
        elif rng < 0.30:
            partition = random.randrange(min(count, 2))
            world.send(topic, partition, random.randint(1, 24))
            if random.random() < 0.6:
                world.retain(topic, partition)
        elif group_epoch is None:
            world.register(group, topic)
        elif rng < 0.34:
            world.delete_group(group)
        else:
            partition = random.randrange(min(group_epoch.partitions, 2))
            world.read(group, partition, 100 if rng < 0.4 else 3, reset=rng < 0.4)
