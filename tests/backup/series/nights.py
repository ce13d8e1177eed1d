"""Run a series night by night, in this process and with a clock of its own."""

import os
import re
import subprocess

from support.repairs import repair
from support.warm_commands import warm_commands

from cursus.backup import surplus
from cursus.backup.series import checks
from cursus.backup.series.request import Request
from cursus.backup.series.run import run_series
from inspect_db.incident.series_check import compute_surplus, compute_verdict

DAY = 86400
#: 2029-12-31T03:00Z, so that day 1 is the first of January.
DAY_ZERO = 1893380400


def expand(name):
    """The tests write ``3.suspect`` for the backup ``2030-01-03T030000Z.suspect``."""
    return re.sub(r"^\d+", lambda day: f"2030-01-{int(day[0]):02}T030000Z", name)


def shorten(text):
    return re.sub(r"2030-01-0?(\d+)T030000Z", r"\1", text)


def run_printed(command):
    words = ["sh", "-c", f"{warm_commands()}/{command}"]
    return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=False).stdout


def spare_processes(monkeypatch):
    """Run the inspector's part of the checks in this process."""
    monkeypatch.setattr(checks, "request_verdict", compute_verdict)
    monkeypatch.setattr(surplus, "ask_inspector", lambda _, request: compute_surplus(**request))


class Nights:
    """``options`` are passed to ``run_series``."""

    def __init__(self, root, **options):
        self.root, self.log_dir, self.folder = root, root / "data", root / "backups"
        self.folder.mkdir(parents=True)
        self.day, self.lines, self.options = 0, [], options

    def run(self, day=None, keep=2, **arguments):
        self.day, self.lines = self.day + 1 if day is None else day, []
        request = Request(str(self.log_dir), str(self.folder), keep, **arguments)
        return run_series(request, self.lines.append, now=DAY_ZERO + self.day * DAY, **self.options)

    @property
    def output(self):
        return shorten("\n".join(self.lines).replace(str(self.root), ""))

    def names(self, below=""):
        names = sorted(os.listdir(self.folder / below))
        return shorten(" ".join(it for it in names if not it.endswith((".json", ".tmp"))))

    def list_commands(self):
        return re.findall(r": (inspect-db verdict .*)", "\n".join(self.lines))

    def repair(self, options=""):
        """Run the printed `cursus repair`."""
        words = re.search(r"cursus repair (.*? --execute)", "\n".join(self.lines))[1]
        status, said = repair(f"{words} {options}")
        assert status == 0, said
        return said

    def age_files(self):
        """Make all segments a day older, which is all that retention knows of time."""
        for path in self.root.rglob("*.log"):
            earlier = path.stat().st_mtime_ns - DAY * 10**9
            os.utime(path, ns=(earlier, earlier))
