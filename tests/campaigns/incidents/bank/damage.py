"""Damage the bank's log directory, and tell what its files still show.

A frame is *intact* if the damage has changed none of its bytes. The inspector plays no part here.
"""

import json
import os
import random
from collections import defaultdict
from pathlib import Path

from campaigns.incidents.application import Entry
from campaigns.incidents.bank.application import TOPICS, Commit, to_entry
from campaigns.incidents.days import JOURNAL
from cursus.formats.record import decode

SECTOR = 512
_TOPIC_WEIGHTS = {"postings": 10, "receipts": 3, "accounts": 3, "limits": 2, "orders": 1}


def read_logs(root: Path) -> dict[Path, bytes]:
    """Read the journal and the segments of the bank's topics."""
    paths = [path for topic in TOPICS for path in sorted(root.glob(f"{topic}/*.log"))]
    return {path: path.read_bytes() for path in (*paths, *root.glob(JOURNAL))}


def find_lost_heads(before: dict[Path, bytes]) -> set[Entry]:
    """Return the records of the oldest segments that are gone with their indexes.

    Retention by size leaves the same files, and its limit need not be stored in the directory.
    """
    heads = {}
    for path in before.keys() - filter(Path.exists, before):
        partition, _, _ = path.name.partition("segment_")
        left = [it.stem for it in path.parent.glob(f"{partition}segment_*")]
        if left and path.stem < min(left):
            heads[path] = before[path]
    return set(IntactFrames(heads, heads).offsets)


class Damage:
    """Injects one to three faults. ``kinds`` has their methods, and ``story`` describes them.

    ``before_a_restart`` prefers the faults on which a broker starts.
    """

    def __init__(self, logs: Path, rng: random.Random, *, before_a_restart=False):
        self.logs, self.rng, self.story, self.topics = logs, rng, [], set()
        in_logs = [self.zero_sectors, self.lose_tail, self.lose_segment]
        weights = [7, 2, 1]
        if before_a_restart:
            in_logs, weights = [*in_logs, self.lose_last_segment], [1, 12, 2, 5]
        faults = rng.choices(in_logs, weights, k=rng.choice([1, 1, 1, 2]))
        if rng.random() < 0.35 and not before_a_restart:
            others = [self.zero_journal, self.cut_journal, self.lose_journal, self.zero_snapshots]
            faults = faults * (rng.random() < 0.75) + rng.choices(others, [2, 1, 2, 4])
        self.kinds = {fault.__name__ for fault in faults}
        for fault in faults:
            fault()

    def zero_sectors(self):
        self._zero(self.rng.choice(self._choose_log()), self.rng.choice([1, 1, 1, 2, 8]))

    def lose_tail(self):
        path = self._choose_log()[-1]
        data = path.read_bytes()
        size = self.rng.randrange(len(data))
        frame_start = max(data.rfind(b"CDM2", 0, size) - 4, 0)
        self._cut(path, self.rng.choice([size, frame_start]))

    def lose_segment(self):
        self._remove_segment(self.rng.choice(self._choose_log()))

    def lose_last_segment(self):
        self._remove_segment(self._choose_log()[-1])

    def _remove_segment(self, path):
        self._remove(path)
        if self.rng.random() < 0.5:
            self._remove(path.with_suffix(".index"))

    def zero_journal(self):
        self._zero(self.logs / JOURNAL, 1)

    def cut_journal(self):
        self._cut(self.logs / JOURNAL, self.rng.randrange((self.logs / JOURNAL).stat().st_size))

    def lose_journal(self):
        self._remove(self.logs / JOURNAL)

    def zero_snapshots(self):
        for path in self.logs.rglob("*_snapshots.dat"):
            self._zero(path, 1)

    def _choose_log(self):
        """Return the segments of one partition that have data."""
        while True:
            [topic] = self.rng.choices(list(_TOPIC_WEIGHTS), _TOPIC_WEIGHTS.values())
            number = self.rng.randrange(TOPICS[topic]["partitions"])
            paths = self.logs.glob(f"{topic}/partition_{number}_segment_*.log")
            if paths := sorted(path for path in paths if path.stat().st_size):
                self.topics.add(topic)
                return paths

    def _zero(self, path, sectors):
        data = path.read_bytes()
        start = self.rng.randrange(0, len(data) or 1, SECTOR)
        stop = min(len(data), start + sectors * SECTOR)
        self._rewrite(path, data[:start] + bytes(stop - start) + data[stop:])
        self.story.append(f"zeroed {path.relative_to(self.logs)} from {start} to {stop}")

    def _cut(self, path, size):
        self._rewrite(path, path.read_bytes()[:size])
        self.story.append(f"cut {path.relative_to(self.logs)} at {size}")

    def _remove(self, path):
        path.unlink(missing_ok=True)
        self.story.append(f"lost {path.relative_to(self.logs)}")

    def _rewrite(self, path, data):
        """A failing disk does not update the time of a file."""
        before = path.stat()
        path.chmod(0o600)
        path.write_bytes(data)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


class IntactFrames:
    """The frames that are equal in two results of :func:`read_logs`."""

    def __init__(self, before: dict[Path, bytes], after: dict[Path, bytes]):
        #: The offset of each intact record.
        self.offsets = {}
        #: The IDs and epochs that have a commit marker, and those with a ``committed`` frame.
        self.marked, self.in_journal = set(), set()
        #: The IDs and epochs of the records and markers in each partition.
        self.names = defaultdict(set)
        for path, data in before.items():
            is_journal, start = path.name == JOURNAL, 0
            while length := int.from_bytes(data[start : start + 4]):
                end = start + 4 + length + 4 * is_journal
                if end <= len(data) and after.get(path, b"")[start:end] == data[start:end]:
                    add = self._add_state if is_journal else self._add_record
                    add(data[start + 4 : start + 4 + length])
                start = end

    def _add_state(self, payload):
        state = json.loads(payload)["transaction"]
        if state["state"] == "committed":
            self.in_journal.add((state["id"], state["epoch"]))

    def _add_record(self, body):
        record = decode(body)
        name = (record.transactional_id.decode(), record.epoch)
        self.names[record.topic.decode(), record.partition].add(name)
        if record.is_control:
            self.marked.add(name)
        else:
            self.offsets[to_entry(record)] = record.offset

    def prove(self, commit: Commit) -> bool:
        return commit.name in self.marked or commit.name in self.in_journal

    def show_loss(self, commit: Commit, partition) -> bool:
        """Do the files connect a partly delivered commit with a partition in which it has a loss?

        They do if the journal has the commit, if the partition still has one of its frames, or if
        the partition has an earlier and a later epoch of its ID.
        """
        own_id, own_epoch = commit.name
        epochs = [epoch for name, epoch in self.names[partition] if name == own_id]
        is_enclosed = bool(epochs) and min(epochs) <= own_epoch <= max(epochs)
        return commit.name in self.in_journal or is_enclosed
