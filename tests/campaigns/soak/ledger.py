"""Track the records of one topic in the soak test, and check each response as it arrives.

*there*      an offset always has the same record, and an acknowledged record can be read
*once*       a record has only one offset
*order*      a reader skips no offset, and the records of a producer keep their order
*back*       neither end of a partition and no committed offset goes back
*retention*  only records beyond the size limit are removed
*group*      a group commits only the offsets of records that a member has received

Answers on different connections can overtake each other. So an answer is compared with what was
known when its request was sent, which the caller gets from :meth:`Ledger.known`.
"""

import hashlib
import itertools
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from campaigns.simulation.ledger import check_invariant
from cursus.client import PartitionOffsets

SEGMENT_BYTES = 128 << 10
#: Upper limit for the bytes that a stored record has besides its value.
_OVERHEAD = 200


@dataclass
class Marks:
    """The highest log start, log end and committed offset that any client has seen."""

    start: int = 0
    end: int = 0
    committed: int = 0


class Ledger:
    """One topic. Records are numbered as they are sent, and the number determines the value."""

    def __init__(self, topic: str, partitions: int, value_bytes: int, retention_bytes: int) -> None:
        self.topic = topic
        self.partitions = partitions
        self.retention_bytes = retention_bytes
        self.marks = [Marks() for _ in range(partitions)]
        #: For each partition, the first offset that no member of the group has received.
        self.received = [0] * partitions
        self._value_bytes = value_bytes
        #: The producer and the partition of each number.
        self._sent: list[tuple[int, int]] = []
        self._offsets: dict[int, int] = {}
        self._numbers: list[dict[int, int]] = [{} for _ in range(partitions)]

    def known(self) -> list[Marks]:
        """Return a copy of the marks."""
        return [replace(marks) for marks in self.marks]

    def new_record(self, producer: int, partition: int) -> tuple[int, bytes]:
        """Return the number and the value of a record that is about to be sent."""
        self._sent.append((producer, partition))
        return len(self._sent) - 1, self._value(len(self._sent) - 1)

    def _value(self, number: int) -> bytes:
        noise = hashlib.shake_128(f"{self.topic} {number}".encode()).digest(self._value_bytes - 8)
        return number.to_bytes(8) + noise

    def stored(self, number: int, partition: int, offset: int) -> None:
        """The broker has acknowledged or returned a record at this place."""
        place = f"offset {offset} of {self.topic}/{partition}"
        check_invariant(
            "there", self._sent[number][1] == partition, f"{place} belongs to another partition"
        )
        other = self._numbers[partition].setdefault(offset, number)
        check_invariant(
            "there", other == number, f"{place} had record {other}, and now has record {number}"
        )
        first = self._offsets.setdefault(number, offset)
        check_invariant(
            "once", first == offset, f"record {number} is at offset {first} and at {place}"
        )
        marks = self.marks[partition]
        marks.end = max(marks.end, offset + 1)

    def read(self, partition: int, due: int, offset: int, value: bytes) -> None:
        """A reader has received a record. ``due`` is the offset that it had to receive."""
        place = f"offset {offset} of {self.topic}/{partition}"
        check_invariant("order", offset == due, f"a reader got {place} instead of offset {due}")
        number = int.from_bytes(value[:8])
        sent = number < len(self._sent) and value == self._value(number)
        check_invariant("there", sent, f"nobody has sent the value at {place}")
        self.stored(number, partition, offset)

    def read_in_group(self, partition: int, offset: int, value: bytes) -> None:
        """A member has received a record. After a rebalance, a record can come again."""
        self.read(partition, min(offset, self.received[partition]), offset, value)
        self.received[partition] = max(self.received[partition], offset + 1)

    def committed(self, partition: int, offset: int, at_least: int = 0) -> None:
        """The broker has acknowledged or returned a committed offset of the group."""
        text = f"the committed offset of {self.topic}/{partition} is {offset}"
        check_invariant("back", offset >= at_least, f"{text}, and was {at_least}")
        received = self.received[partition]
        check_invariant(
            "group", offset <= received, f"{text}, but no member has received offset {received}"
        )
        marks = self.marks[partition]
        marks.committed = max(marks.committed, offset)

    def listed(self, found: Sequence[PartitionOffsets], before: Sequence[Marks]) -> None:
        """The broker has returned the ends of all partitions."""
        fewest = (self.retention_bytes - 2 * SEGMENT_BYTES) // (self._value_bytes + _OVERHEAD)
        check_invariant(
            "there", len(found) == self.partitions, f"{self.topic} has the partitions {found}"
        )
        for item, old, marks in zip(found, before, self.marks, strict=True):
            text = f"{self.topic} has {item}"
            check_invariant(
                "there", item.latest >= old.end, f"{text}, but had records below {old.end}"
            )
            check_invariant("back", item.earliest >= old.start, f"{text}, but began at {old.start}")
            check_invariant(
                "retention", not item.earliest or item.latest - item.earliest >= fewest, text
            )
            marks.start, marks.end = max(marks.start, item.earliest), max(marks.end, item.latest)

    def close(self) -> None:
        """Check the whole history, when all producers have their answers."""
        missing = len(self._sent) - len(self._offsets)
        check_invariant("there", not missing, f"{missing} records of {self.topic} have no offset")
        for partition, numbers in enumerate(self._numbers):
            text = f"{self.topic}/{partition} has offsets whose records nobody knows"
            check_invariant("once", len(numbers) == self.marks[partition].end, text)
            by_producer = defaultdict(list)
            for _, number in sorted(numbers.items()):
                by_producer[self._sent[number][0]].append(number)
            for own in by_producer.values():
                for earlier, later in itertools.pairwise(own):
                    check_invariant(
                        "order", earlier < later, f"record {later} follows record {earlier}"
                    )
