"""Damage the log directory of a running or a stopped broker, and undo that again.

The accidents of the campaigns ``advice`` and ``salvage`` change a table of files, and
:meth:`Accident.apply` carries the difference to the disk.
"""

import os
import shutil
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

from campaigns.incidents.accidents import Incident
from campaigns.incidents.application import Ledger
from campaigns.incidents.days import JOURNAL, OFFSETS, CrashImage
from campaigns.incidents.history import Files, copy_of, put
from campaigns.incidents.scenarios import MANIFEST, FaultScenario, InjectedFault, NoFileError

#: These must not stop the updates.
STRAYS = {"copy_topic": 4, "leave_orphan": 2, "leave_stray": 2}
WEIGHTS = STRAYS | {
    "lose": 4,
    "lose_topic": 5,
    "lose_manifest": 1,
    "lose_offsets": 1,
    "lose_first_segments": 20,
    "mark_manifest": 0.5,
    "old_offsets": 1,
    "old_part": 3,
    "older_directory": 1,
    "empty_disk": 0.5,
    "copytruncate": 1,
    "zero_records": 4,
    "zero_commits": 1,
    "zero_events": 1,
    "zero_tail": 0.5,
    "zero_other": 1,
    "rename_log": 2,
    "rename_folder": 1,
    "rename_file": 1,
    "conflict_copies": 1,
    "cut_log": 4,
    "flip_length": 1,
    "spoil_file": 24,
}
#: A part of the name of each kind of file that ``spoil_file`` hits, with its weight.
KINDS = {".compacted-": 4, ".start": 3, "_epoch": 3, ".hwm": 3, JOURNAL: 2} | dict.fromkeys(
    (".index", ".crc", ".producers", ".dat", MANIFEST), 1
)


class Accident(FaultScenario):
    """``before`` and ``files`` are the directory without and with the accident ``name``.

    ``nights`` are earlier states of the directory. Raises :class:`NoFileError`.
    """

    #: Has no update seen it yet, and has the broker started before one did?
    is_new, precedes_start = True, False
    #: The files of the live copy at the time of the accident, and the time of its manifest.
    copied: Files
    copied_manifest_ns: int

    def __init__(self, rng, log_dir: Path, nights: list[Files], name, *arguments):
        self.rng, self.log_dir, self.name = rng, log_dir, name
        self.before = copy_of(log_dir)
        self.files, self.ledger, self.copies = dict(self.before), Ledger(), []
        self.days = SimpleNamespace(stops=[CrashImage(it, Ledger()) for it in nights])
        self.touched, self.moves, self.conflicts, self.earlier = set(), [], None, []
        #: The beginnings of the paths that are removed, even if a file takes their place.
        self.dropped = []
        try:
            self.accidents = [getattr(self, name)(*arguments)]
            self._finish()
        except (IndexError, ValueError, KeyError) as error:  # nothing to choose from
            raise NoFileError from error
        if self.files == self.before:
            raise NoFileError

    def drop(self, part):
        self.dropped.append(part)
        return super().drop(part)

    def apply(self, trash: Path):
        """Lost files go to ``trash``. Changed ones are overwritten in place."""
        self.trash, dropped = trash, tuple(self.dropped)
        self.ages = {it: (self.log_dir / it).stat().st_mtime_ns for it in self.before}
        gone = {it for it in self.before if it not in self.files or it.startswith(dropped)}
        folders = _list_folders(self.before) - _list_folders(self.before.keys() - gone)
        self.gone = sorted(folders | {it for it in gone if it.partition("/")[0] not in folders})
        for name in self.gone:
            (trash / name).parent.mkdir(parents=True, exist_ok=True)
            (self.log_dir / name).rename(trash / name)
        changed = {it for it, file in self.files.items() if self.before.get(it) != file}
        self.written = changed | gone & self.files.keys()
        self._write({it: self.files[it] for it in self.written}, self.rng.random() < 0.3)

    def undo(self):
        """Put the files back, with ``mv`` or ``cp``, and remove the new ones."""
        for name in _list_folders(self.files) - _list_folders(self.before) | {*self.gone}:
            _remove(self.log_dir / name)
        for name in self.written - self.before.keys():
            _remove(self.log_dir / name)
        copied = self.written & self.before.keys()
        for name in self.gone:
            # A copy of the internal topic is a restore, after which a new live copy is due.
            if name.startswith(OFFSETS) or self.rng.random() < 0.5:
                (self.trash / name).rename(self.log_dir / name)
            else:
                copied |= {it for it in self.before if f"{it}/".startswith(f"{name}/")}
        self._write({it: self.before[it] for it in copied}, self.rng.random() < 0.5)

    def _write(self, files, keeps_times):
        for name in files:
            if (path := self.log_dir / name).exists():
                path.chmod(0o600)
        put(files, self.log_dir)
        for name in files.keys() & self.ages.keys() if keeps_times else ():
            os.utime(self.log_dir / name, ns=(self.ages[name],) * 2)

    # -- the accidents that ``advice`` lacks, or has only between two runs of the broker ----

    def copy_topic(self):
        topic = self.pick(_list_folders(self.files) - {OFFSETS})
        for name, file in self.before.items():
            if name.startswith(f"{topic}/"):
                self.files[name.replace("/", ".bak/", 1)] = file
        return _describe(f"cp -a {topic} {topic}.bak")

    def leave_orphan(self):
        if "trial" in _list_folders(self.files) or b'"trial"' in self.files[MANIFEST][0]:
            raise NoFileError
        return super().leave_orphan()

    def leave_stray(self):
        name = self.rng.choice(["notes.txt", "rides/notes.txt", "lost+found/#12", "old/notes.txt"])
        self.files[name] = (b"note", 4)
        return _describe(f"left {name}")

    def put_back_topic(self, topic):
        return _describe(self.replace(f"{topic}/", 1))

    def older_directory(self):
        return _describe(self.replace("", 1).replace("took", "took everything"))

    def empty_disk(self):
        self.drop("")
        return _describe("emptied the directory")

    def lose_first_segments(self):
        """Somebody frees space, with or without the other files of the segments."""
        logs = sorted(self.logs("rides", "payments", "offers", "trial", least=0))
        partitions = groupby(logs, lambda it: it.partition("_segment")[0])
        closed = self.rng.choice([it for _, group in partitions if (it := [*group][:-1])])
        lost, is_whole = closed[: self.rng.choice([1, 1, 2, 9])], self.rng.random() < 0.8
        for log in lost:
            self.drop(log.removesuffix("log") if is_whole else log)
        return _describe(f"deleted {'the segments' if is_whole else 'only'} {', '.join(lost)}")

    def cut_log(self):
        name = self.pick(self.logs(""))
        data, _ = self.files[name]
        size = self.rng.choice([0, self.rng.randrange(len(data)), self.frame(data)])
        self.files[name] = (data[:size], size)
        return _describe(f"cut {name} at {size} of {len(data)}")

    def flip_length(self):
        return _describe(Incident.flip_length(self))

    def file(self, _suffix):
        return self.pick(self.logs(""))

    frame = Incident.frame

    def spoil_file(self):
        (kind,) = self.rng.choices([*KINDS], [*KINDS.values()])
        name = self.pick(it for it in self.files if kind in it)
        data, size = self.files.pop(name)
        how = self.rng.choice(["lost", "emptied", "zeroed"])
        if how != "lost":
            self.files[name] = (b"", 0) if how == "emptied" else (bytes(len(data)), size)
        return _describe(f"{how} {name}")


def _describe(story):
    return InjectedFault(story, ())


def _list_folders(names) -> set[str]:
    return {name.partition("/")[0] for name in names if "/" in name}


def _remove(path: Path):
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
