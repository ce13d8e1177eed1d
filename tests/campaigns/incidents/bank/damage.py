"""Damage the bank's log directory."""

import os
import random
import re
import subprocess
from pathlib import Path

from campaigns.incidents.bank.application import TOPICS
from campaigns.incidents.days import JOURNAL

SECTOR = 512
TOPIC_WEIGHTS = {"postings": 10, "receipts": 3, "accounts": 3, "limits": 2, "orders": 1}
#: A last snapshot whose key, version and length are intact, and whose state ends with a zero.
_ZEROED_STATE = re.compile(rb"([a-z]+)\0{6}..\0\0\0\x30.{47}\0\Z", re.DOTALL)


def copy_directory(source, target):
    """Unlike ``shutil``, ``cp`` keeps the offset indexes sparse."""
    subprocess.run(["cp", "-a", source, target], check=True)


class Damage:
    """The faults of one incident. ``kinds`` has their methods, and ``story`` describes them."""

    def __init__(self, logs: Path, rng: random.Random):
        self.logs, self.rng, self.weights = logs, rng, TOPIC_WEIGHTS
        self.kinds, self.story, self.topics = set(), [], set()
        #: The records that are lost although their logs look whole.
        self.without_hole = set()
        #: The aggregates whose snapshot is still valid, because zeros have hit only its state.
        self.zeroed_states = set()
        #: Further names for the totals of the campaign.
        self.cases = []

    def inject_faults(self, *, before_a_restart=False):
        """Inject one to three. ``before_a_restart`` prefers faults on which a broker starts."""
        rng = self.rng
        in_logs = [self.zero_sectors, self.lose_tail, self.lose_segment]
        weights = [7, 2, 1]
        if before_a_restart:
            in_logs, weights = [*in_logs, self.lose_last_segment], [1, 12, 2, 5]
        faults = rng.choices(in_logs, weights, k=rng.choice([1, 1, 1, 2]))
        if rng.random() < 0.35 and not before_a_restart:
            others = [self.zero_journal, self.cut_journal, self.lose_journal, self.zero_snapshots]
            faults = faults * (rng.random() < 0.75) + rng.choices(others, [2, 1, 2, 4])
        self.kinds |= {fault.__name__ for fault in faults}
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
            path.with_suffix(".crc").unlink(missing_ok=True)

    def zero_journal(self):
        self._zero(self.logs / JOURNAL, 1)

    def cut_journal(self):
        self._cut(self.logs / JOURNAL, self.rng.randrange((self.logs / JOURNAL).stat().st_size))

    def lose_journal(self):
        self._remove(self.logs / JOURNAL)

    def zero_snapshots(self):
        for path in self.logs.rglob("*_snapshots.dat"):
            self._zero(path, 1)
            self.zeroed_states.update(map(bytes.decode, _ZEROED_STATE.findall(path.read_bytes())))

    def _choose_log(self):
        """Return the segments of one partition that have data."""
        while True:
            [topic] = self.rng.choices(list(self.weights), self.weights.values())
            number = self.rng.randrange(TOPICS[topic]["partitions"])
            paths = self.logs.glob(f"{topic}/partition_{number}_segment_*.log")
            if paths := sorted(path for path in paths if path.stat().st_size):
                self.topics.add(topic)
                return paths

    def _zero(self, path, sectors):
        size = path.stat().st_size
        start = self.rng.randrange(0, size or 1, SECTOR)
        self._zero_bytes(path, start, min(size, start + sectors * SECTOR))

    def _zero_bytes(self, path, start, stop):
        data = path.read_bytes()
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
