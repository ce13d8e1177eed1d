"""Inject faults into a log directory for the salvage campaign (``campaign.py``).

Each *accident* is a method that changes the files and returns a description of the change.
"""

import os
import random

from campaigns.incidents.history import PLAIN, History


class Incident:
    """The files after one to three accidents, and the paths that are unreadable or have zeros."""

    def __init__(self, seed: int, history: History):
        self.rng = rng = random.Random(f"incident {seed}")
        self.history, self.files = history, dict(history.files)
        self.unreadable, self.zeroed = set(), set()
        # Accidents hide each other best when they hit the same topic.
        self.focus = rng.choice(["", "", "", "orders/partition_0", "clicks", "prices", "carts"])
        accidents = [self.lose, self.forbid, self.zero, self.cut, self.restore, self.flip_length]
        chosen = rng.choices(accidents, [3, 1, 3, 3, 3, 1], k=rng.randint(1, 3))
        self.story = [accident() for accident in chosen]
        if rng.random() < 0.2:
            self.story.append(self.spoil_start_record())

    def file(self, suffix=""):
        names = [name for name, (data, _) in self.files.items() if data and name.endswith(suffix)]
        names = [name for name in names if not name.endswith(".start")]
        names = [name for name in names if name.startswith(self.focus)] or names
        weights = [10 if "/" not in name else 4 if name.endswith(".log") else 1 for name in names]
        return self.rng.choices(names, weights)[0]

    def prefix(self):
        """The common start of the paths of a file, a segment, a partition or a folder."""
        name = self.file()
        wider = [name.partition(".")[0], name.partition("_segment")[0], os.path.dirname(name)]
        return self.rng.choice([name, name, *wider]) or name

    def lose(self, prefix=None):
        prefix = prefix or self.prefix()
        self.files = {key: file for key, file in self.files.items() if not key.startswith(prefix)}
        return f"lost {prefix}*"

    def restore(self):
        prefix, number = self.prefix(), self.rng.randrange(len(self.history.copies))
        replaces = self.rng.random() < 0.5
        if replaces:
            self.lose(prefix)
        older = self.history.copies[number]
        self.files |= {name: file for name, file in older.items() if name.startswith(prefix)}
        return f"{'replaced' if replaces else 'overwrote'} {prefix}* with copy {number}"

    def forbid(self):
        name = self.file()
        name = self.rng.choice([name, os.path.dirname(name)]) or name
        self.unreadable.add(name)
        return f"made {name} unreadable"

    def zero(self):
        name = self.file()
        data, size = self.files[name]
        start = self.rng.randrange(len(data))
        start = self.rng.choice([0, start, start // 512 * 512, start // 512 * 512])
        stop = min(len(data), start + self.rng.choice([512, 4096, size]))
        self.files[name] = (data[:start] + bytes(stop - start) + data[stop:], size)
        self.zeroed.add(name)
        return f"zeroed {name} from {start} to {stop}"

    def cut(self):
        name = self.file()
        data, _ = self.files[name]
        size = self.rng.choice([self.rng.randrange(len(data)), self.frame(data)])
        self.files[name] = (data[:size], size)
        return f"cut {name} at {size}"

    def flip_length(self):
        name = self.file(".log")
        data = bytearray(self.files[name][0])
        at = min(self.frame(data) + self.rng.randrange(4), len(data) - 1)
        data[at] ^= 1 << self.rng.randrange(8)
        self.files[name] = (bytes(data), len(data))
        return f"flipped a bit of {name} at {at}"

    def spoil_start_record(self):
        """This comes last, so that the seeds in tests keep their other accidents."""
        name = "{}/partition_{}.start".format(*self.rng.choice(PLAIN))
        data, _ = self.files.get(name, (b"?", 1))
        data = data[: self.rng.randrange(len(data))].ljust(self.rng.choice([0, len(data)]), b"\0")
        if name in self.files:
            self.files[name] = (data, len(data))
        return f"spoiled {name}"

    def frame(self, data):
        """The position of a frame of a log, or 0 for another file."""
        return max(data.rfind(b"CDM2", 0, self.rng.randrange(len(data))) - 4, 0)
