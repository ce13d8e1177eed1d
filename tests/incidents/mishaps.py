"""One or two accidents to the directory of the application, and the backups that its owner has."""

import gzip
import random
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from incidents import traces
from incidents.days import JOURNAL, OFFSETS, Days
from incidents.laws import MANIFEST

#: The accidents of the first seeds, so that few seeds cover the common ones.
FIRST = [
    "old_offsets",
    "rename_folder",
    "zero_backed_up",
    "zero_commits",
    "kill_in_commit",
    "zero_events",
    "rename_log",
    "copy_while_running",
    "leave_orphan",
    "zero_records",
]
#: In the order in which they can follow each other, with their weights.
WEIGHTS = {
    "kill": 2,
    "kill_in_commit": 2,
    "copy_while_running": 3,
    "old_offsets": 2,
    "old_part": 2,
    "leave_orphan": 1,
    "lose": 3,
    "zero_backed_up": 3,
    "zero_records": 3,
    "zero_commits": 2,
    "zero_events": 2,
    "zero_other": 1,
    "rename_log": 2,
    "rename_folder": 2,
    "rename_file": 1,
}
ENDINGS = {"kill", "kill_in_commit", "copy_while_running"}


class Accident(NamedTuple):
    """``names`` has the kinds that are true of it, and the first is its proper name.

    ``trace`` tells from the files after all accidents whether they show this one. A ``harmless``
    accident must cost nothing.
    """

    story: str
    names: tuple[str, ...]
    trace: Callable[[traces.Traces], bool] = lambda _: True
    harmless: bool = False

    @property
    def bounded(self):
        """Do the files still show where each log ended?"""
        return self.names[0] in {"crash", "renamed", "orphan", "damaged_bytes"}


def interruption(rng):
    """The command that is killed, whether a new verdict follows, and the seconds that it gets."""
    victim, seconds = rng.choice([(None, 0), ("inspect-db recover", 2), ("cursus replace", 0.2)])
    return victim, rng.random() < 0.5, seconds * rng.random() ** 2


class NoFileError(Exception):
    """The first accident has left no file for the second."""


class Mishap:
    """``files`` is the directory afterwards, and ``ledger`` is what it should hold."""

    def __init__(self, seed: int, days: Days):
        self.rng = rng = random.Random(f"mishap {seed}")
        self.days, self.accidents = days, []
        while not self.accidents:
            self.touched, self.moves = set(), []
            self.ledger, self.files = days.stops[-1].ledger, dict(days.stops[-1].files)
            self.backups = [days.stops[n].files for n in rng.choice([[], [], [0], [1], [1, 0]])]
            chosen = [FIRST[seed]] if seed < len(FIRST) else self.choose()
            with suppress(NoFileError):
                self.accidents = [self.happen(name) for name in chosen]
        self.interruption = interruption(random.Random(f"interruption {seed}"))
        self.traces = traces.Traces(self.files, self.ledger)
        self.unmoved, self.frames = dict(self.files), traces.frames_by_value(days.stops[-1].files)
        for old, new in self.moves:
            self.move(old, new)

    def happen(self, name):
        """A later accident can remove a trace of this one, but it cannot add one."""
        accident = getattr(self, name)()
        if accident.trace(traces.Traces(self.files, self.ledger)):
            return accident
        return accident._replace(trace=lambda _: False)

    def choose(self):
        while True:
            drawn = self.rng.choices([*WEIGHTS], [*WEIGHTS.values()], k=self.rng.randint(1, 2))
            if len(ENDINGS.intersection(drawn)) < 2:
                return [name for name in WEIGHTS if name in drawn]

    def pick(self, names):
        """One of ``names`` that is untouched, because a second accident would hide the first."""
        free = [
            name
            for name in sorted(names)
            if not any(name.startswith(other) or other.startswith(name) for other in self.touched)
        ]
        if not free:
            raise NoFileError
        name = self.rng.choice(free)
        self.touched.add(name)
        return name

    def logs(self, *topics, least=1):
        return [
            name
            for name, (data, _) in self.files.items()
            if name.startswith(topics) and name.endswith(".log") and len(data) >= least
        ]

    # -- how the last day ends -------------------------------------------------------------

    def kill(self, moments=None):
        moment = self.rng.choice(moments or self.days.moments)
        self.ledger, self.files = moment.ledger, dict(moment.files)
        story = "killed inside a commit" if moment.in_commit else "killed"
        torn = moment.write and moment.write[0] in self.files and self.rng.random() < 0.5
        if torn:
            name, data = moment.write
            content = self.files[name][0] + data[: self.rng.randint(1, 30)]
            self.files[name] = (content, len(content))
            self.touched.add(name)
            story += f" while writing {name}"
        return Accident(story, ("crash",), lambda seen: bool(torn) or seen.unfinished(), True)

    def kill_in_commit(self):
        return self.kill([moment for moment in self.days.moments if moment.in_commit])

    def copy_while_running(self):
        """``cp`` or ``rsync`` reads the files one by one, each folder in any order."""
        span = self.rng.choice([20, 60, 120])
        first = self.rng.randrange(len(self.days.moments) - span)
        moments = self.days.moments[first : first + span]
        names = self.rng.sample(sorted(moments[0].files), len(moments[0].files))
        folders = sorted({name.partition("/")[0] for name in names})
        self.rng.shuffle(folders)
        names.sort(key=lambda name: folders.index(name.partition("/")[0]))
        self.files = {}
        for number, name in enumerate(names):
            moment = moments[number * span // len(names)]
            if name in moment.files:
                self.files[name] = moment.files[name]
        self.ledger = moment.ledger
        story = f"copied from moment {first} to {first + span} in the order {' '.join(folders)}"
        # The copy has the unfinished work of a broker that never shut down, as after a crash.
        return Accident(story, ("different_times", "crash"), traces.Traces.disagree)

    # -- parts from a backup ---------------------------------------------------------------

    def replace(self, part, day):
        self.files = {name: file for name, file in self.files.items() if not name.startswith(part)}
        older = self.days.stops[day].files
        self.files |= {name: file for name, file in older.items() if name.startswith(part)}
        return f"took {part} from backup {day}"

    def old_offsets(self):
        story = self.replace(self.pick([f"{OFFSETS}/"]), self.rng.randrange(2))
        return Accident(story, ("different_times",), traces.Traces.offsets_behind_journal)

    def old_part(self):
        part = self.pick(["rides/", "payments/", "trips/", JOURNAL, MANIFEST])
        # The manifest has not changed since the second backup.
        story = self.replace(part, 0 if part == MANIFEST else self.rng.randrange(2))
        if part == MANIFEST:
            return Accident(story, ("different_times",))
        if part == JOURNAL:
            return Accident(story, ("different_times",), traces.Traces.journal_behind_logs)
        return Accident(story, ("different_times",), lambda seen: seen.shows_loss(part[:-1]))

    def leave_orphan(self):
        """The deletion of a topic has stopped after the manifest."""
        self.replace(self.pick(["trial/"]), 0)
        return Accident(
            "left the folder trial", ("orphan",), lambda seen: not seen.declares("trial")
        )

    # -- lost files ------------------------------------------------------------------------

    def lose(self):
        log = self.rng.choice(self.logs("rides", "payments", "trips", "offers", OFFSETS))
        segment, partition = log.removesuffix("log"), log.partition("_segment")[0]
        parts = [log, segment, partition, log.partition("/")[0] + "/", JOURNAL, MANIFEST]
        part = self.pick(parts)
        self.files = {name: file for name, file in self.files.items() if not name.startswith(part)}
        if part in {log, segment}:
            return Accident(f"lost {part}*", ("missing",), lambda seen: seen.misses_segment(log))
        return Accident(f"lost {part}*", ("missing",))

    # -- bad sectors -----------------------------------------------------------------------

    def zero(self, name, within=None, blocks=1):
        """Zero sectors of 512 bytes that begin in the first ``within`` bytes."""
        data, size = self.files[name]
        within = min(within or size, size)
        # The last 150 bytes can be a value alone, and nothing checks values.
        sectors = range(0, max(within - 150, 1), 512)
        starts = sorted(self.rng.sample(sectors, min(blocks, len(sectors))))
        hit = bytearray(data)
        for start in starts:
            hit[start : start + 512] = bytes(len(data[start : start + 512]))
        self.files[name] = (bytes(hit), size)
        stop = traces.end_of_frame(data, starts[-1] + 512) if name.endswith(".log") else size
        covered = any(copy.get(name, [b""])[0][:stop] == data[:stop] for copy in self.backups)
        story = f"zeroed {name} at {starts}" + ", which a backup covers" * covered
        return Accident(story, ("damaged_bytes",), harmless=covered)

    def zero_backed_up(self):
        backup = self.days.stops[1].files
        self.backups = [backup]
        logs = self.logs("rides", "payments")
        name = self.pick(name for name in logs if len(backup.get(name, [b""])[0]) > 1024)
        return self.zero(name, backup[name][1] - 512, blocks=2)

    def zero_records(self):
        name = self.pick(self.logs("rides", "payments", "offers", "clicks"))
        return self.zero(name, blocks=self.rng.randint(1, 2))

    def zero_commits(self):
        return self.zero(self.pick(self.logs(OFFSETS)))

    def zero_events(self):
        return self.zero(self.pick(self.logs("trips")))

    def zero_other(self):
        return self.zero(self.pick({JOURNAL, MANIFEST} & self.files.keys()))

    # -- renames, which come last, because they hide no trace ------------------------------

    def rename(self, old, new):
        self.moves.append((old, new))
        return Accident(f"renamed {old} to {new}", ("renamed",), harmless=True)

    def rename_log(self):
        name = self.pick(self.logs("rides", "payments", "trips", OFFSETS))
        return self.rename(name, name + self.rng.choice([".1", ".1", ".gz", ".bak"]))

    def rename_folder(self):
        folders = {name.partition("/")[0] for name in self.logs("rides", "pay", "trips", OFFSETS)}
        name = self.rng.choice(sorted(folders))
        return self.rename(f"{name}/", name + self.rng.choice([".old/", "-backup/"]))

    def rename_file(self):
        name = self.pick({JOURNAL, MANIFEST} & self.files.keys())
        return self.rename(name, f"{name}.bak")

    def move(self, old, new):
        for name in list(self.files):
            if name == old or (old.endswith("/") and name.startswith(old)):
                data, _ = file = self.files.pop(name)
                if new.endswith(".gz"):
                    data = gzip.compress(data, mtime=0)
                    file = (data, len(data))
                self.files[new + name.removeprefix(old)] = file
