"""Record the responses that the simulated clients get, and check these invariants on them:

*there*     what was acknowledged is there, once, in order
*back*      nobody ever sees a value that goes back
*whole*     of a transaction everything is there, or nothing
*dead*      nothing of a topic or a group that is gone comes back

Every payload and every offset is the next number of one counter. So a number tells when it
was sent, and one from before a deletion proves that old data came back. The ledger is kept by
the clients alone: no expected value comes from the engine.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import count

from campaigns.crash.memory import Tree
from campaigns.crash.tails import list_false_alarms
from cursus.layout import MAX_OFFSET
from cursus.replay.plan import Plan


class InvariantError(AssertionError):
    """The engine has violated the invariant that the message names."""


def check_invariant(name: str, holds: bool, text: str) -> None:
    """Raise an error that names the invariant, unless ``holds`` is true."""
    if not holds:
        raise InvariantError(f"{name}: {text}")


def check_nothing_is_missing(plan: Plan, tree: Tree) -> None:
    """A crash alone must look like no loss, so the start leaves no gap either."""
    has_lost_end = any(item.hwm.is_ahead_of_log for item in plan.partitions.values())
    damaged = plan.verdict == "starts_with_damage" or has_lost_end
    check_invariant("there", not damaged, f"after a crash: {plan.first_cause}")
    alarms = list_false_alarms(plan, tree)
    check_invariant("there", not alarms, f"after a crash, the start reports {alarms}")


@dataclass
class TopicEpoch:
    """One epoch of a topic. ``sent`` has the partition and sender of each payload number.

    ``acknowledged`` and ``seen`` map offsets to the numbers that were acknowledged or read there.
    ``ending`` is set while a deletion or truncation is in flight, and ``late`` has the numbers sent
    meanwhile. ``thins`` is set if retention or compaction may remove records. ``promised`` has the
    partition and number of each record that the broker has confirmed as stored.
    """

    name: str
    partitions: int
    thins: bool = False
    sent: dict[int, tuple[int, str]] = field(default_factory=dict)
    acknowledged: dict[tuple[int, int], int] = field(default_factory=dict)
    seen: dict[tuple[int, int], int] = field(default_factory=dict)
    ending: str = ""
    epoch: int = 1
    late: dict[int, tuple[int, str]] = field(default_factory=dict)
    promised: set[tuple[int, int]] = field(default_factory=set)
    answered: dict[int, int] = field(default_factory=dict)
    shown: set[int] = field(default_factory=set)

    def next(self) -> TopicEpoch:
        """Return the epoch after a truncation, which may contain the records sent during it."""
        return TopicEpoch(
            self.name,
            self.partitions,
            self.thins,
            sent=dict(self.late),
            epoch=self.epoch + 1,
        )

    def in_order(self, partition: int, offsets: range) -> None:
        """Check that acknowledgements arrive in the order of the log."""
        last = self.answered.get(partition, -1)
        text = f"{self.name} {partition} answers {offsets} behind {last}"
        check_invariant("order", offsets.start > last, text)
        self.answered[partition] = offsets.start

    def acknowledge(self, partition: int, first: int, numbers: Iterable[int]) -> None:
        """Records were acknowledged at the offsets from ``first`` on."""
        for offset, number in enumerate(numbers, first):
            held = self.acknowledged.setdefault((partition, offset), number)
            text = f"offset {offset} of {self.name} {partition} was given to {held} and {number}"
            check_invariant("there", held == number, text)

    def look(self, partition: int, found: Mapping[int, int], offsets: range) -> None:
        """Check the payload numbers that a client has read, given the log's range of offsets."""
        where, last = f"{self.name} {partition}", dict[str, int]()
        self.shown.update(found.values())
        check_invariant(
            "there", len(set(found.values())) == len(found), f"{where} has a record twice"
        )
        for offset, number in found.items():
            check_invariant(
                "dead", number in self.sent, f"{where} has {number}, which nobody sent to it"
            )
            target, sender = self.sent[number]
            check_invariant("there", target == partition, f"{where} has {number}, sent to {target}")
            check_invariant(
                "there", number > last.get(sender, 0), f"{where} has {number} of {sender} late"
            )
            last[sender] = number
            for name, known in (("there", self.acknowledged), ("back", self.seen)):
                held = known.get((partition, offset), number)
                check_invariant(
                    name, held == number, f"{where} has {number} at {offset}, it was {held}"
                )
            self.seen[partition, offset] = number
        if offsets.stop >= MAX_OFFSET:  # after a start: nothing is on its way
            for at, number in self.promised:
                gone = at == partition and number not in found.values()
                check_invariant("there", not gone, f"{where} has lost {number}")
        if not self.thins:
            for name, known in (("there", self.acknowledged), ("back", self.seen)):
                for (at, offset), number in known.items():
                    gone = at == partition and offset in offsets and offset not in found
                    check_invariant(name, not gone, f"{where} has lost {number} at {offset}")


@dataclass
class GroupEpoch:
    """A group until its deletion, with the acknowledged, requested and fetched offsets."""

    name: str
    epoch: int
    acknowledged: dict[int, int] = field(default_factory=dict)
    asked: dict[int, set[int]] = field(default_factory=dict)
    seen: dict[int, int] = field(default_factory=dict)
    ending: bool = False

    def ask(self, partition: int, offset: int) -> None:
        """Record that a client is about to commit this offset."""
        self.asked.setdefault(partition, set()).add(offset)

    def acknowledge(self, partition: int, offset: int) -> None:
        """Record that a commit was acknowledged."""
        self.acknowledged[partition] = max(offset, self.acknowledged.get(partition, 0))

    def look(self, found: Mapping[int, int]) -> None:
        """Check the committed offsets that a client has fetched."""
        for partition, offset in found.items():
            where = f"group {self.name} partition {partition}"
            known = offset in self.asked.get(partition, set())
            check_invariant(
                "dead", known, f"{where} is at {offset}, which nobody committed in this epoch"
            )
            text = f"{where} is at {offset} and was seen at {self.seen.get(partition)}"
            check_invariant("back", offset >= self.seen.get(partition, 0), text)
            self.seen[partition] = offset
        for partition, offset in self.acknowledged.items():
            text = f"group {self.name} partition {partition} is at {found.get(partition)}"
            check_invariant("there", found.get(partition, 0) >= offset, f"{text}, not {offset}")


@dataclass
class TrackedTransaction:
    """A transaction: what it stages, by topic and partition, and how far it came."""

    name: str
    epoch: int
    staged: dict[tuple[str, int], tuple[int, TopicEpoch]] = field(default_factory=dict)
    asked: bool = False
    decided: bool = False

    def look(self, topics: Mapping[str, TopicEpoch]) -> None:
        """Check after a restart that the transaction is atomic, ignoring deleted topics."""
        there = [
            number in tracked.shown
            for (topic, _), (number, tracked) in self.staged.items()
            if topics.get(topic) is tracked
        ]
        where = f"transaction {self.name} {self.epoch}"
        check_invariant("whole", self.asked or not any(there), f"{where} wrote before its decision")
        check_invariant("whole", len(set(there)) < 2, f"{where} is there in part: {there}")
        check_invariant(
            "there", all(there) or not self.decided, f"{where} was decided, and is not there"
        )


@dataclass
class Ledger:
    """Everything that the clients know, across all restarts.

    ``leftover``: deleted topics whose directory is still there, as the answer said. If the new
    manifest could not be synced either, a loss of power brings them back. ``late``: records that
    were sent to a topic name and not acknowledged. They can arrive in a new topic with this name.
    """

    topics: dict[str, TopicEpoch] = field(default_factory=dict)
    creating: set[str] = field(default_factory=set)
    leftover: dict[str, TopicEpoch] = field(default_factory=dict)
    late: defaultdict[str, dict[int, tuple[int, str]]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    groups: dict[str, GroupEpoch] = field(default_factory=dict)
    epochs: dict[str, int] = field(default_factory=dict)
    registering: set[str] = field(default_factory=set)
    deals: list[TrackedTransaction] = field(default_factory=list)
    versions: dict[bytes, int] = field(default_factory=dict)
    snapshots: dict[bytes, int] = field(default_factory=dict)
    numbers: count[int] = field(default_factory=lambda: count(1))

    def next(self) -> int:
        """The next number."""
        return next(self.numbers)

    def deleted(self, topic: str, *, gone: bool) -> None:
        """Record an acknowledged topic deletion, and whether its directory was removed."""
        tracked = self.topics.pop(topic)
        if not gone:
            self.leftover[topic] = tracked
