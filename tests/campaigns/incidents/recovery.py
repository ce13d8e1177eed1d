"""Simulate an operator who runs a verdict's recovery commands exactly as they are printed.

``advice.py`` uses :class:`Operator` for this. It then continues the application on the recovered
directory, and compares the :class:`Outcome` with the ledger. An *offer* is an optional recovery
step.
"""

import json
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path

from server.running import free_port
from support.warm_commands import warm_commands

from campaigns.incidents.application import AGGREGATES, GROUPS, Application, Entry
from campaigns.incidents.days import OFFSETS, Days, make_settings, run_days
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.invariants import MANIFEST
from campaigns.incidents.scenarios import FaultScenario
from campaigns.incidents.service import systemctl
from cursus.broker.blocking import BlockingRuntime
from inspect_db.incident.way_out import ACCEPT_INCOMPLETE

#: More records than any partition gets in three days.
NEW_RECORDS = 70
#: If root runs the campaign, the broker's directory can belong to this account.
NOBODY = 65534


def changes_the_broker(command):
    """Does the command of an offer do more than to save records?"""
    return command.startswith(("cursus ", "inspect-db recover")) or "cursus replace" in command


class Operator:
    """The log directory, the backups and the configuration of one broker, below ``work``."""

    #: Has a backup changed after its checksums were written?
    has_rotten_backup = False
    #: A person takes the printed steps, whereas a released script takes those of ``way_out``.
    commits_offsets = False

    def __init__(self, work: Path, scenario, *, has_archives=True):
        self.work, self.logs = work, work / "logs"
        #: The command that is still to be killed, and how the operator reacts.
        self.victim, self.asks_again, self.delay = scenario.interruption
        self.killed, self.has_repaired = None, False
        #: What `recover` and `replace` have printed, if the recovery steps include them.
        self.recovered, self.plan_of_replace = None, ""
        self.set_times = partial(scenario.days.set_times, now=int(time.time()))
        self.ports = {name: free_port() for name in ("broker", "health_check", "exporter")}
        settings = {f"{name}_port": port for name, port in self.ports.items()}
        settings |= {"log_dir": str(self.logs), "host": "127.0.0.1"}
        settings |= {"log_index_size_bytes": 1 << 20}
        settings |= {"storage_min_free_bytes": 0, "storage_min_free_percent": 0}
        if not getattr(scenario.days, "checksums", True):
            settings["log_record_checksums"] = False
        #: Does the configuration name the backups, so that no command needs to?
        self.finds_backups = bool(getattr(scenario, "configured", None)) and has_archives
        if self.finds_backups:
            settings["backup_series_dir"] = str(work / "copies")
        self.settings = settings
        # To a broker, a disk is full when its reserve is all that is left.
        self.configure(storage_min_free_bytes=scenario.full << 60)
        self.environment = os.environ | {
            "PATH": f"{systemctl()}:{warm_commands()}:{os.environ['PATH']}",
            "WARM_BROKERS": "1",
            "SERVICE_CONFIG": str(work / "cursus.json"),
            "CURSUS_BROKER": f"127.0.0.1:{self.ports['broker']}",
        }
        # Beside an older directory, the copy is the other disk, which can go into service as it is.
        disk = bool(scenario.older.records) or not has_archives
        if self.finds_backups:
            self.backups = self._run_backups(scenario.configured, scenario.named)
        else:
            self.backups = [
                self._backup(at, it.files, disk) for at, it in enumerate(scenario.named)
            ]
        put(scenario.files, self.logs)
        self.set_times(scenario.files, self.logs)
        if scenario.forbidden:
            self._forbid(self.logs / scenario.forbidden)

    def _run_backups(self, option, stops):
        """Make a series or a live copy of healthy stops. Both lists begin with the newest."""
        (copies := self.work / "copies").mkdir()
        for stop in reversed(stops):
            put(stop.files, self.logs)
            if option == "--series":
                self.run("cursus backup --log-dir logs --series copies")
            else:
                update = "cursus backup --log-dir logs --update copies/live"
                (copies / "live").mkdir(exist_ok=True)
                self.take_all({"command": it} for it in ("systemctl start cursus", update))
            shutil.rmtree(self.logs)
        if option == "--update":
            return [copies / "live/current/backup"]
        return sorted(copies.glob("2*"), reverse=True)

    def configure(self, **changes):
        (self.work / "cursus.json").write_text(json.dumps(self.settings | changes))

    def _forbid(self, path):
        """As after a copy by root. Another account can only take away its own right."""
        if os.geteuid():
            path.chmod(path.stat().st_mode & ~0o222)
        else:
            for other in {self.logs, *self.logs.rglob("*")} - {path}:
                os.chown(other, NOBODY, NOBODY)

    def unwritable(self):
        """The paths that the owner of the directory cannot write."""
        owner = self.logs.stat().st_uid
        found = {path: path.stat() for path in self.logs.rglob("*")}
        return [path for path, it in found.items() if it.st_uid != owner or not it.st_mode & 0o200]

    def _backup(self, number, files, disk):
        """About half of the backups are archives."""
        path = self.work / f"backup {number}"
        put(files, path)
        self.set_times(files, path)
        if disk or (number + len(files)) % 2:
            return path
        with tarfile.open(f"{path}.tar.gz", "w:gz", compresslevel=1) as archive:
            archive.add(path, "logs")
        shutil.rmtree(path)
        return Path(f"{path}.tar.gz")

    def run(self, command, allowed=(0,)):
        assert "bootstrap-check" not in command, "it would wait for a second terminal"
        where = {"cwd": self.work, "env": self.environment, "stdin": subprocess.DEVNULL}
        done = subprocess.run(
            ["sh", "-c", command], capture_output=True, text=True, timeout=300, check=False, **where
        )
        output = (done.stdout + done.stderr)[-500:]
        assert done.returncode in allowed, f"{command[:40]} exits with {done.returncode}: {output}"
        return done.stdout

    @property
    def evidence(self):
        """The arguments that name the directory, the configuration and the backups."""
        copies = "".join(f" --fill-from '{path.name}'" for path in self.backups)
        return "logs --config cursus.json" + ("" if self.finds_backups else copies)

    def recovery(self, command, screen) -> Recovery:
        """The result of a command that has recovered a directory, and printed ``screen``."""
        words = shlex.split(command)
        new_dir = self.work / words[words.index("-o") + 1]
        report = json.loads(Path(f"{new_dir}-report.json").read_text())
        return Recovery(report, screen, definitions_in((new_dir / MANIFEST).read_bytes()))

    def verdict(self, options="--json"):
        before = copy_of(self.logs)
        text = self.run(f"inspect-db verdict {self.evidence} {options}", (0, 3, 4, 5))
        assert copy_of(self.logs) == before, "the verdict has changed the directory"
        # The verdict then calls every figure unknown, which no bound would contradict.
        assert "Because of a bug" not in text, "the assessment has raised an exception"
        return text

    def ask(self):
        """Return the verdict's JSON, with this operator's commands under the usual keys."""
        verdict = json.loads(self.verdict())
        if self.commits_offsets:
            verdict["way_out"] = verdict["way_out_with_offsets"] or verdict["way_out"]
            for offer in verdict["offers"]:
                offer["command"] = offer["command_with_offsets"] or offer["command"]
        return verdict

    def is_ready(self):
        """Does the directory pass as a backup, apart from having no checksum list?"""
        said = self.run(
            "cursus-storage backup validate --log-dir logs 2>&1 >/dev/null && echo yes; :"
        )
        return "yes" in said.splitlines() or "has no such list" in said

    def follow(self, steps) -> dict[bool, Path]:
        """Run the commands. Return the directory with the owner's step (True) and without it."""
        steps, results = [step for step in steps if step["command"]], {True: self.logs}
        try:
            while steps:
                step = steps.pop(0)
                if step["owner"]:
                    assert not steps, "a command follows the owner's step"
                    assert step["without"], "the owner's step does not say what happens without it"
                    # The broker is idle, so this copy is from one moment.
                    results[False] = self.work / "without"
                    self._copy_idle(results[False])
                if step["command"].startswith("cursus repair") and not self.has_repaired:
                    self.has_repaired, self.victim = True, self.victim and "cursus repair"
                    self.delay /= 100  # it is that much quicker
                if self.victim and step["command"].startswith(self.victim):
                    steps = self._interrupt(step, steps)
                else:
                    self._take(step["command"])
        finally:
            self.run("systemctl stop cursus")
        return results

    def _take(self, command):
        printed = self.run(command)
        if command.startswith("inspect-db recover"):
            self.recovered = self.recovery(command, printed)
        elif command.startswith("cursus replace"):
            self.plan_of_replace = printed

    def take_all(self, steps):
        """Run the commands without an interruption, and leave the broker stopped."""
        try:
            for command in filter(None, (step["command"] for step in steps)):
                self.run(command)
        finally:
            self.run("systemctl stop cursus")

    def accept(self, offers) -> Gains:
        """Run the offered commands, after the recovery steps."""
        before = set(self.work.glob("*/salvage.json"))
        try:
            for command in filter(None, (offer["command"] for offer in offers)):
                offline = "cursus replace" in command or command.startswith("inspect-db recover")
                if changes_the_broker(command):
                    self.run(f"systemctl {'stop' if offline else 'start'} cursus")
                # The salvage of a backup that differs from its checksums is never complete.
                doubtful = self.has_rotten_backup and command.startswith("inspect-db salvage")
                printed = self.run(command, (0, 3) if doubtful else (0,))
                if command.startswith("inspect-db recover"):
                    self.take_all(self.recovery(command, printed).report["steps"])
                elif offline and not command.endswith(" --execute"):
                    # The offer has named a risk, and asks the operator to read the plan first.
                    assert "add --execute" in printed, f"the offer shows no plan: {printed}"
                    self.run(f"{command} --execute")
        finally:
            self.run("systemctl stop cursus")
        gains = Gains(set(), [], set())
        for report in set(self.work.glob("*/salvage.json")) - before:
            saved = json.loads(report.read_text())
            topics = saved["topics"]
            gains.groups |= {item["group"] for item in saved["groups"]}
            gains.definitions += [item["definition"] for item in topics if item["definition"]]
            for file in report.parent.glob("*.jsonl"):
                gains.values |= {json.loads(it)["value"] for it in file.read_text().splitlines()}
        return gains

    def _interrupt(self, step, rest):
        """Kill a command some time after its first write. Return the steps that follow."""
        victim, self.victim = self.victim, None

        def names():
            return os.listdir(self.work), os.listdir(self.logs)

        before, quiet = names(), dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        # A warm command is only a messenger, whose death would stop nothing.
        command = f"exec {Path(sys.executable).parent}/{step['command']}"
        with subprocess.Popen(
            ["sh", "-c", command], cwd=self.work, env=self.environment, **quiet
        ) as process:
            while process.poll() is None and names() == before:
                time.sleep(0.001)
            with suppress(subprocess.TimeoutExpired):
                process.wait(self.delay)
            process.kill()
        finished = {0, 3} if step["command"].endswith(ACCEPT_INCOMPLETE) else {0}
        assert process.returncode in {*finished, -signal.SIGKILL}, f"{victim} has failed"
        self.killed = f"{victim} {'killed' if process.returncode < 0 else 'too quick to be killed'}"
        if not self.asks_again:
            return [step, *rest]
        verdict = self.ask()
        self.killed += f", then a verdict: {verdict['verdict']}"
        # If the new directory is in place, the verdict has nothing more to say.
        return [it for it in verdict["way_out"] if it["command"]] or rest

    def _copy_idle(self, copy):
        """An idle broker can still rename a checkpoint, and then ``cp`` fails."""
        for last in (False, False, False, True):
            if not subprocess.run(["cp", "-a", self.logs, copy], check=last).returncode:
                return
            shutil.rmtree(copy)


@dataclass
class Recovery:
    """The JSON and the text of a result, and the topics in the manifest of the new directory."""

    report: dict
    screen: str
    definitions: list[dict]


@dataclass
class Gains:
    """The values of records, the definitions of topics and the groups that offers have saved."""

    values: set[str]
    definitions: list[dict]
    groups: set[str]


@dataclass
class Outcome:
    """What the application finds after the recovery steps, and what happens when it continues."""

    served: list[Entry]
    snapshots: dict[str, tuple[int, str]]
    #: The records that exist for the application: those of the ledger, and the new ones.
    published: set[Entry]
    received: dict[str, list[Entry]]
    #: The number of rides that were paid more than once.
    paid_twice: int
    #: The topics in the manifest and the groups, before the application creates what is missing.
    definitions: list[dict]
    groups: set[str]
    #: The records in ``served`` whose bytes are not those that were written.
    changed: frozenset[Entry] = frozenset()


def definitions_in(manifest: bytes) -> list[dict]:
    return [item for item in json.loads(manifest)["topics"] if item["name"] != OFFSETS]


def recover_and_run_days(seed: int, days: Days, work: Path) -> Days:
    """Three more days, after a recovery that follows the steps of its own result."""
    scenario = FaultScenario(seed, days, chosen=["mark_manifest"])
    scenario.interruption, scenario.named = (None, False, 0), []
    operator = Operator(work, scenario)
    result = operator.run(f"inspect-db recover {operator.evidence} -o new --allow-missing --json")
    operator.follow(json.loads(result)["steps"])
    for path in () if days.checksums else operator.logs.glob("*/*.crc"):
        path.unlink()
    # The new log has neither markers nor gaps.
    offsets = defaultdict(count)
    records = {entry: next(offsets[entry[:2]]) for entry in scenario.ledger.records}
    return run_days(
        seed, operator.logs, days.checksums, days.stops, replace(scenario.ledger, records=records)
    )


def resume_application(logs: Path, ledger) -> Outcome:
    with BlockingRuntime.start(str(logs), make_settings(checksums=True)) as runtime:
        assert runtime.storage, f"the broker refuses after the way out: {runtime.diagnostics}"
        app = Application(runtime.storage, random.Random(0), ledger, serial=10_000)
        places = [where for where in app.storage.partitions if where[0] != OFFSETS]
        served = [entry for where in sorted(places) for entry, _ in app.served(*where)]
        definitions, groups = definitions_in((logs / MANIFEST).read_bytes()), {*app.storage.groups}
        app.set_up()
        snapshots = {}
        for key in AGGREGATES:
            if found := app.aggregate(key)[1].snapshot(key.encode()):
                snapshots[key] = (found[0], found[1].decode())
            app.append(key)
        for where in (("rides", 0), ("rides", 1), ("offers", 0)):
            # A group that is too far ahead must be able to skip all that it would.
            had = sum(entry[:2] == where for entry in ledger.records)
            app.publish(*where, max(NEW_RECORDS, had + 1))
        app.bill()
        for group in GROUPS.keys() - {"billing"}:
            app.read(group)
    paid = Counter(entry.key for entry in app.ledger.records if entry.topic == "payments")
    twice = sum(times > 1 for times in paid.values())
    published = set(app.ledger.records)
    return Outcome(served, snapshots, published, app.received, twice, definitions, groups)
