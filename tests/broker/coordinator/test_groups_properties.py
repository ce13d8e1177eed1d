"""Whatever is asked of consumer groups and however appends fail, every later start accepts it."""

from collections.abc import Coroutine, Iterator, Sequence
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from support.consumer_vectors import as_vector, start_replay
from support.store_help import NOW

from cursus.broker.coordinator.group_offsets import Groups
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.record import Record
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.storage.errors import (
    StoreError,
    UnwritableError,
    WriteFailedError,
    WriteRefusedError,
)


class Topic:
    """``__consumer_offsets`` in memory; an append that fails leaves its record, or does not."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []
        self.partitions = 4
        self.broken: set[int] = set()
        self.next = "works"
        #: Groups of appends that failed and whose record is there all the same.
        self.doubtful: set[str] = set()
        self.groups = self.start()

    def start(self) -> Groups:
        self.broken.clear()
        self.doubtful.clear()
        place = cast(Any, lambda partition: SimpleNamespace(log=Log(self, partition)))
        found = self.replayed()
        return Groups(found.groups, found.highest_epochs, place, self.partitions, lambda: NOW)

    def replayed(self) -> ConsumerResult:
        return start_replay(self.records, self.partitions).finish()


class Log:
    """One partition, of which every record is durable at once, or never."""

    def __init__(self, topic: Topic, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        self.failure = None  # :meth:`add` reports failures

    @property
    def writable(self) -> bool:
        return self.partition not in self.topic.broken

    @property
    def next(self) -> int:
        return sum(item["partition"] == self.partition for item in self.topic.records)

    using_reserve = staticmethod(nullcontext)

    def add(self, records: Sequence[Record], *, batch: bool = False) -> int:
        topic = self.topic
        outcome, topic.next = topic.next, "works"
        if not self.writable:
            raise UnwritableError("partition_write_unavailable")
        if not records:
            return self.next
        if outcome == "refused":
            raise WriteRefusedError("record_too_large")
        if outcome != "lost":
            found = {"partition": self.partition, "offset": self.next}
            found |= {"key": records[0].key.decode(), "payload": records[0].payload.decode()}
            topic.records.append(found)
        if outcome != "works":
            topic.broken.add(self.partition)
        return self.next

    def when_durable(self, end: int, told: Any) -> None:
        told(None if self.writable else WriteFailedError("partition_write_unavailable"))

    async def until_durable(self, end: int) -> None:
        if not self.writable:
            raise WriteFailedError("partition_write_unavailable")


GROUPS, TOPICS = ("a", "b"), ("t", "u1", "u2", "u*")
#: Operations, as often as they should come.
WEIGHTS = {
    "register": 4,
    "delete": 1,
    "commit": 12,
    "batch": 5,
    "prepared": 4,
    "forget": 1,
    "grow": 1,
    "restart": 3,
    "fail": 3,
}


def steps(seed: int) -> Iterator[tuple[Any, ...]]:
    """Sixty operations of one life of a broker or several."""
    random = Random(seed)
    kinds = random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=60)
    for kind in kinds:
        group, topic = random.choice(GROUPS), random.choice(TOPICS)
        partition, offset = random.randrange(3), random.randrange(40)
        pairs = [(random.randrange(3), random.randrange(40)) for _ in range(random.randrange(4))]
        match kind:
            case "register":
                yield kind, group, random.choice(("t", "t", "u*")), random.choice((2, 3))
            case "delete":
                yield kind, group
            case "commit":
                yield kind, group, topic, partition, offset
            case "batch":
                yield kind, group, topic, pairs
            case "prepared":
                yield kind, group, topic, dict(pairs), random.randrange(1, 4)
            case "forget":
                yield kind, topic
            case "fail":
                yield kind, random.choice(("lost", "kept", "kept", "refused"))
            case _:
                yield (kind,)


def run(topic: Topic, step: tuple[Any, ...]) -> None:
    groups, args = topic.groups, step[1:]
    match step[0]:
        case "register":
            live(groups, groups.build_registration(args[1], args[0], args[2]))
        case "delete":
            groups.refuse_if_marked(args[0])
            live(groups, groups.build_tombstone(*args))
        case "commit":
            now(groups.commit(args[0], args[1], [args[2:]]).durable())
        case "batch":
            now(groups.commit(*args).durable())
        case "prepared":
            now(groups.commit_prepared(*args).durable())
        case "forget":
            found = groups.find_groups_using(*args)
            groups.require_writable(found)
            for group in found:
                live(groups, groups.build_tombstone(group))
        case "grow":
            if not topic.broken:
                topic.partitions = groups.partitions = groups.partitions + 1
        case "restart":
            topic.groups = topic.start()
        case "fail":
            topic.next = args[0]


def live(groups: Groups, record: ConsumerRecord | None) -> None:
    if record is not None:
        now(groups.write_lifecycle_record(record))


def now(work: Coroutine[Any, Any, object]) -> None:
    """Run something that never has to wait."""
    with pytest.raises(StopIteration):
        work.send(None)


@pytest.mark.slow
@pytest.mark.sample(every=8)
@pytest.mark.parametrize("block", range(8))
def test_every_start_accepts_what_was_written(block: int) -> None:
    written = doubtful = 0
    for seed in range(40 * block, 40 * block + 40):
        topic = Topic()
        for step in steps(seed):
            before = len(topic.records)
            failed = False
            try:
                run(topic, step)
            except StoreError:
                failed = True
            if failed and len(topic.records) > before:
                topic.doubtful |= {str(step[1])} if step[0] != "forget" else set(GROUPS)
                doubtful += 1
            check(topic)
        written += len(topic.records)
    assert written > 180  # a group in doubt takes nothing until the next restart
    assert doubtful > 20


def check(topic: Topic) -> None:
    """A start finds no fault, and every acknowledged operation."""
    found = topic.replayed()
    assert found.failure is None, found.failure
    assert not [item for item in found.findings if item.effect == "refuses"]
    memory = {name: as_vector(group) for name, group in topic.groups.states.items()}
    disk = {name: as_vector(group) for name, group in found.groups.items()}
    for name in set(GROUPS) - topic.doubtful:
        assert memory.get(name) == disk.get(name)
    for name in topic.doubtful & memory.keys() & disk.keys():
        if memory[name]["epoch"] == disk[name]["epoch"]:
            for where, offsets in memory[name]["offsets"].items():
                for partition, offset in offsets.items():
                    assert disk[name]["offsets"][where][partition] >= offset
