"""What the broker has acknowledged, and what it has deleted on purpose.

Each record has a unique value, by which the ledger finds it in the bytes of a log. Nothing here
asks the live copy or its rules.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

VALUE = re.compile(rb"<\d+ x*>")
LOG = re.compile(r"(?P<topic>[^/]+)/partition_(?P<partition>\d+)_segment_\d{20}\.log")


class Place(NamedTuple):
    topic: str
    partition: int
    offset: int
    key: bytes


@dataclass
class Ledger:
    records: dict[bytes, Place] = field(default_factory=dict)
    #: By retention, by compaction, or with their topic.
    deleted: set[bytes] = field(default_factory=set)
    #: In first segments that an accident has removed. Later retention does not excuse that.
    vanished: set[bytes] = field(default_factory=set)
    #: The offset of each commit and the version of each snapshot, by kind, topic and owner.
    positions: dict[tuple, int] = field(default_factory=dict)

    @property
    def owed(self) -> set[bytes]:
        return self.records.keys() - self.deleted

    def find_records(self, log_dir: Path) -> set[bytes]:
        """Return the acknowledged records that the logs of their topics have."""
        found = set()
        for path in log_dir.glob("*/*.log"):
            if log := LOG.fullmatch(f"{path.parent.name}/{path.name}"):
                values = self.records.keys() & VALUE.findall(path.read_bytes())
                found.update(it for it in values if self.records[it].topic == log["topic"])
        return found

    def delete_topic(self, topic):
        self.deleted.update(value for value, at in self.records.items() if at.topic == topic)
        self.vanished = {it for it in self.vanished if self.records[it].topic != topic}
        self.positions = {key: it for key, it in self.positions.items() if key[1] != topic}

    def delete_below(self, topic, partition, start):
        for value, at in self.records.items():
            if (at.topic, at.partition) == (topic, partition) and at.offset < start:
                self.deleted.add(value)

    def delete_superseded(self, topic, left: set[bytes]):
        """Note a compaction, after which the logs have the records in ``left``."""
        places = {value: at for value, at in self.records.items() if at.topic == topic}
        latest = {(at.partition, at.key): value for value, at in places.items()}
        self.deleted |= places.keys() - latest.values() - left

    def describe(self, values) -> str:
        topic, partition, offset, _ = min(map(self.records.get, values))
        return f"{len(values)} records, such as offset {offset} of {topic}/{partition}"
