"""Decide whether a new epoch of a group is a *growth*, or the beginning of a new *life*.

When its topic gets more partitions, a group is registered again, with the next epoch and with its
offsets. It has lost nothing, so both epochs belong to one life. A deletion ends a life::

    epoch 1   registration, 2 partitions                        life 1
              snapshots, revisions 1 to 7
    epoch 2   registration, 4 partitions, carries revision 7    life 1, a growth
              snapshots, revisions 8 to 9
    epoch 3   tombstone
    epoch 4   registration, 4 partitions, starts at revision 0  life 4
              snapshots, revisions 1 to 5

The ``initial_offsets`` of a registration *carry* commits if their revision is above 0. With
revision 0, they are the starting point of a new group, as for ``start="latest"``.

Compaction and damage can remove any of these records, so the rule compares each epoch with the
previous one that has left a trace. It rests on these facts:

* A tombstone takes an epoch, so no deletion lies between two consecutive epochs.
* A growth keeps the topic, and adds at least one partition.
* Within a life, neither a revision nor an offset goes back.

A group whose registration was lost also gets the next epoch, but without its offsets. That is a new
life, and so is a growth that carries less than the group had committed.

Source: docs/spec/consumer-metadata.md, sections 2 and 5.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from cursus.formats.consumer_offsets.keys import TOMBSTONE
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.replay.checks.consumer_history import History, HistoryKey


class Link(Enum):
    """How an epoch relates to an earlier one of its group."""

    SAME_LIFE = auto()
    #: All fits several growths, but the missing epochs in between have room for a deletion.
    POSSIBLY_SAME_LIFE = auto()
    NEW_LIFE = auto()


class Position(NamedTuple):
    """The offsets of a group in one topic, by partition, and their revision."""

    revision: int
    offsets: Mapping[int, int]

    def has_reached(self, earlier: Position) -> bool:
        """Is neither the revision nor any offset lower than in ``earlier``?"""
        return self.revision >= earlier.revision and all(
            self.offsets.get(partition, 0) >= offset
            for partition, offset in earlier.offsets.items()
        )


@dataclass(slots=True)
class Epoch:
    """What is known of one epoch of a group. Without its registration, ``partitions`` is 0.

    ``first`` and ``last`` have its earliest and its latest known position in each topic.
    """

    number: int
    is_deletion: bool = False
    topic: str = ""
    partitions: int = 0
    first: dict[str, Position] = field(default_factory=dict)
    last: dict[str, Position] = field(default_factory=dict)

    @property
    def carries_commits(self) -> bool:
        """Does its registration prove that the group already existed in the previous epoch?"""
        return bool(self.partitions) and any(it.revision for it in self.first.values())


class GroupLives:
    """The lives of all groups. A group is examined only when somebody asks about it."""

    def __init__(
        self, lifecycle_records: Iterable[ConsumerRecord], histories: Mapping[HistoryKey, History]
    ) -> None:
        self._lifecycle_records = tuple(lifecycle_records)
        self._histories = histories
        self._epochs: dict[str, list[Epoch]] = {}

    def find_growths(self, group: str) -> dict[int, int]:
        """Map each epoch that began with a growth to the earliest known epoch of its life.

        A possible growth counts, because the files show no loss there.
        """
        growths: dict[int, int] = {}
        if max(self._sources.get(group, ()), default=1) == 1:
            return growths
        # Every group begins with epoch 1, even if that has left no trace.
        for earlier, later in pairwise([Epoch(1), *self._list_epochs(group)]):
            if later.number == earlier.number:
                continue
            link = _link(earlier, later)
            has_trace = earlier.number in self._sources[group]
            first_epoch = growths.get(earlier.number, earlier.number)
            if link is Link.SAME_LIFE or (link is Link.POSSIBLY_SAME_LIFE and has_trace):
                growths[later.number] = first_epoch
            elif later.is_deletion:
                # A tombstone proves the epoch before it, which here has no room for a deletion.
                if not earlier.is_deletion and later.number == earlier.number + 2:
                    growths[later.number - 1] = first_epoch
            elif later.carries_commits and later.number - 1 > earlier.number:
                growths[later.number] = later.number - 1
        return growths

    def find_first_epoch(self, group: str, epoch: int) -> int:
        """Return the earliest epoch that provably belongs to the same life as ``epoch``."""
        if epoch == 1:
            return epoch
        known = [Epoch(1), *(it for it in self._list_epochs(group) if it.number <= epoch)]
        for earlier, later in reversed(list(pairwise(known))):
            if later.number != epoch or earlier.number == epoch:
                break
            if _link(earlier, later) is not Link.SAME_LIFE:
                break
            epoch = earlier.number
        return epoch

    def list_epochs_of_life(self, group: str, epoch: int) -> list[int]:
        """List the epochs up to ``epoch`` that have records, and provably belong to its life."""
        first = self.find_first_epoch(group, epoch)
        return sorted(it for it in self._sources.get(group, ()) if first <= it <= epoch)

    def find_start(self, group: str, epoch: int, topic: str, partition: int) -> int:
        """Return the offset at which a group was registered to start its life, or else 0."""
        first = self.find_first_epoch(group, epoch)
        epochs = (it for it in self._list_epochs(group) if first <= it.number <= epoch)
        positions = (it.first[topic] for it in epochs if topic in it.first)
        return next((it.offsets.get(partition, 0) for it in positions if not it.revision), 0)

    def link_to_latest(self, group: str, earlier: Epoch) -> Link:
        """Relate the latest epoch of a group to an ``earlier`` one, such as that in a backup."""
        epochs = self._list_epochs(group)
        # The group may have gone on committing in that epoch.
        own = (it.last for it in epochs if it.number == earlier.number)
        further = {
            topic: position
            for topic, position in next(own, {}).items()
            if topic not in earlier.last or position.has_reached(earlier.last[topic])
        }
        later = (it for it in epochs if it.number > earlier.number)
        chain = [replace(earlier, last=earlier.last | further), *later]
        links = {_link(*pair) for pair in pairwise(chain)}
        if Link.NEW_LIFE in links:
            return Link.NEW_LIFE
        return Link.POSSIBLY_SAME_LIFE if Link.POSSIBLY_SAME_LIFE in links else Link.SAME_LIFE

    @cached_property
    def _sources(self) -> dict[str, dict[int, list[ConsumerRecord | HistoryKey]]]:
        """The lifecycle records and then the histories of each group, by epoch."""
        sources: dict[str, dict[int, list[ConsumerRecord | HistoryKey]]] = {}
        for record in self._lifecycle_records:
            sources.setdefault(record.group, {}).setdefault(record.epoch, []).append(record)
        for key in self._histories:
            group, _, epoch = key
            sources.setdefault(group, {}).setdefault(epoch, []).append(key)
        return sources

    def _list_epochs(self, group: str) -> list[Epoch]:
        """List the epochs that have left a trace outside deleted segments, in ascending order."""
        if group not in self._epochs:
            sources = sorted(self._sources.get(group, {}).items())
            epochs = (self._describe_epoch(*item) for item in sources)
            self._epochs[group] = [
                it for it in epochs if it.is_deletion or it.partitions or it.last
            ]
        return self._epochs[group]

    def _describe_epoch(self, number: int, sources: Iterable[ConsumerRecord | HistoryKey]) -> Epoch:
        epoch = Epoch(number)
        for source in sources:
            if not isinstance(source, ConsumerRecord):
                _add_history(epoch, source[1], self._histories[source])
            elif source.type == TOMBSTONE:
                epoch.is_deletion = True
            else:
                epoch.topic, epoch.partitions = source.topic, source.partition_count
                for item in source.initial_offsets:
                    offsets = {it.partition: it.offset for it in item.offsets}
                    epoch.first[item.topic] = Position(item.revision, offsets)
                epoch.last = dict(epoch.first)
        return epoch


def _add_history(epoch: Epoch, topic: str, history: History) -> None:
    """Add the ends of a history. A registration shows better where the epoch began."""
    runs = [stored.run for stored in history if stored.state != "deleted"]
    if not runs:
        return
    last = max(runs, key=lambda run: run.last_revision)
    offsets = dict(zip(last.partitions, last.last, strict=True))
    epoch.last[topic] = Position(last.last_revision, offsets)
    if not epoch.partitions:
        first = min(runs, key=lambda run: run.revision)
        offsets = dict(zip(first.partitions, first.first, strict=True))
        epoch.first[topic] = Position(first.revision, offsets)


def _link(earlier: Epoch, later: Epoch) -> Link:
    """Relate two epochs between which no other one has left a trace."""
    if earlier.is_deletion or later.is_deletion:
        return Link.NEW_LIFE
    if later.partitions:
        return _link_by_registration(earlier, later)
    return _link_by_snapshots(earlier, later)


def _link_by_registration(earlier: Epoch, later: Epoch) -> Link:
    distance = later.number - earlier.number
    has_grown = later.topic == earlier.topic and later.partitions - earlier.partitions >= distance
    has_kept_offsets = all(
        topic in later.first and later.first[topic].has_reached(position)
        for topic, position in earlier.last.items()
    )
    if (earlier.partitions and not has_grown) or not has_kept_offsets:
        return Link.NEW_LIFE
    if not later.carries_commits:
        # A group without commits has little to carry, so only its partitions show a growth.
        if not has_grown or not earlier.partitions:
            return Link.NEW_LIFE
        return Link.SAME_LIFE if distance == 1 else Link.POSSIBLY_SAME_LIFE
    # The epoch before ``later`` is no deletion, so a deletion needs a distance of 3.
    is_proven = distance < 3 or later.first == earlier.last
    return Link.SAME_LIFE if is_proven else Link.POSSIBLY_SAME_LIFE


def _link_by_snapshots(earlier: Epoch, later: Epoch) -> Link:
    """Without its registration, a growth shows in revisions that go on instead of restarting."""
    pairs = [(earlier.last[it], later.first[it]) for it in earlier.last.keys() & later.first.keys()]
    goes_on = all(new.revision > old.revision and new.has_reached(old) for old, new in pairs)
    is_next = later.number == earlier.number + 1
    if not goes_on:
        return Link.NEW_LIFE
    if not any(old.revision for old, _ in pairs):
        had_nothing_to_lose = earlier.partitions and not any(
            it.revision for it in earlier.last.values()
        )
        return Link.SAME_LIFE if is_next and had_nothing_to_lose else Link.NEW_LIFE
    is_seamless = all(new.revision == old.revision + 1 for old, new in pairs)
    return Link.SAME_LIFE if is_next or is_seamless else Link.POSSIBLY_SAME_LIFE
