"""Simulate an operator who runs a verdict's recovery commands exactly as they are printed.

``advice.py`` uses :class:`Operator` for this. It then continues the application on the recovered
directory, and compares the :class:`Outcome` with the ledger. An *offer* is an optional recovery
step.
"""

import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import tarfile
import time
from collections import Counter, defaultdict
from contextlib import chdir, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryFile

from server.running import free_port
from support.warm_commands import WarmProcess, warm_commands

from campaigns.incidents.application import AGGREGATES, GROUPS, Application, Entry
from campaigns.incidents.days import OFFSETS, Days, make_settings, run_days
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.invariants import MANIFEST
from campaigns.incidents.scenarios import FaultScenario
from campaigns.incidents.service import stop_broker, systemctl
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from inspect_db.incident.way_out import ACCEPT_INCOMPLETE

#: More records than any partition gets in three days.
NEW_RECORDS = 70
#: If root runs the campaign, the broker's directory can belong to this account.
NOBODY = 65534
#: The old files of each rebuild, in the archive that ``cursus repair`` chooses.
_REBUILT = "cursus-repairs/logs/rebuild-*/damaged"


def _without_lock(files):
    return {name: file for name, file in files.items() if name != layout.LOG_DIR_LOCK}


def changes_the_broker(command):
    """Does the command of an offer do more than to save records?"""
    return command.startswith(("cursus ", "inspect-db recover")) or "cursus replace" in command


class Operator:
    """The log directory, the backups and the configuration of one broker, below ``work``."""

    #: Has a backup changed after its checksums were written?
    has_rotten_backup = False

    def __init__(self, work: Path, scenario, *, has_archives=True):
        self.work, self.logs = work, work / "logs"
        #: The command that is still to be killed, and how the operator reacts.
        self.victim, self.asks_again, self.delay = scenario.interruption
        self.killed, self.has_repaired = None, False
        #: The remedy of the last verdict, and the text with which `cursus repair` has named a loss.
        self.remedy = self.refusal = None
        #: The result of a rebuild or translation, and what `replace` has printed.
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
            self.back_up_to_copies(option)
            shutil.rmtree(self.logs)
        if option == "--update":
            return [copies / "live/current/backup"]
        return sorted(copies.glob("2*"), reverse=True)

    def back_up_to_copies(self, option):
        """Run the nightly backup, or update the live copy. Either must succeed."""
        if option == "--series":
            self.run("cursus backup --log-dir logs --series copies")
        else:
            update = "cursus backup --log-dir logs --update copies/live"
            (self.work / "copies/live").mkdir(exist_ok=True)
            self.take_all({"command": it} for it in ("systemctl start cursus", update))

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
        output = (done.stdout + done.stderr)[-800:]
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
        """Return the verdict's JSON."""
        verdict = json.loads(self.verdict())
        self.remedy = verdict["remedy"]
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
                if step["command"].startswith("cursus repair"):
                    steps = self._repair(step["command"], steps)
                elif self.victim and step["command"].startswith(self.victim):
                    self._interrupt(step["command"])
                    steps = self._resume(step["command"], steps)
                else:
                    self._take(step["command"])
        finally:
            stop_broker()
        return results

    def _take(self, command):
        printed = self.run(command)
        if command.startswith("inspect-db recover"):
            self.recovered = self.recovery(command, printed)
        elif command.startswith("cursus replace"):
            self.plan_of_replace = printed

    def _repair(self, command, rest):
        """Run ``cursus repair``. Return the next steps, which accept a loss that it lists."""
        before, self.has_repaired = _without_lock(copy_of(self.logs)), True
        earlier = set(self.work.glob(_REBUILT))
        if self.victim:
            status, screen = self._interrupt(command)
        else:
            screen, _, status = self.run(f"{command} 2>&1; echo $?").rstrip().rpartition("\n")
            status = int(status)
        assert status in {0, 3, -signal.SIGKILL}, f"the repair exits with {status}: {screen[-500:]}"
        if status == 3:
            assert "--accept-loss" not in command, f"the repair asks again: {screen}"
            after = _without_lock(copy_of(self.logs))
            changed = sorted(it for it in before | after if before.get(it) != after.get(it))
            if self.killed:  # each run first removes the unarmed guard that a killed one has left
                changed = [it for it in changed if it in after or not it.startswith(layout.GUARD)]
            assert not changed, f"a refusal has changed {changed}, after {self.killed}"
            self.refusal = screen
            (accepting,) = re.findall(r"cursus repair .*--accept-loss.*", screen)
            return [{"command": accepting, "owner": False}, *rest]
        # A killed run can have finished its work, and then the next one only names the report.
        for folder in (it.parent for it in set(self.work.glob(_REBUILT)) - earlier):
            report = json.loads((folder / "new-report.json").read_text())
            self.recovered = Recovery(report, (folder / "new-report.txt").read_text(), [])
        if self.recovered and "is rebuilt" in screen:
            self.recovered.screen = screen
        if self.recovered:
            with suppress(OSError, ValueError):  # a killed run may not have installed it yet
                self.recovered.definitions = definitions_in((self.logs / MANIFEST).read_bytes())
        return self._resume(command, rest) if status else rest

    def take_all(self, steps):
        """Run the commands without an interruption, and leave the broker stopped."""
        steps, victim, self.victim = [it for it in steps if it["command"]], self.victim, None
        try:
            while steps:
                if (command := steps.pop(0)["command"]).startswith("cursus repair"):
                    steps = self._repair(command, steps)
                else:
                    self.run(command)
        finally:
            self.victim = victim
            stop_broker()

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
            stop_broker()
        gains = Gains(set(), [], set())
        for report in set(self.work.glob("*/salvage.json")) - before:
            saved = json.loads(report.read_text())
            topics = saved["topics"]
            gains.groups |= {item["group"] for item in saved["groups"]}
            gains.definitions += [item["definition"] for item in topics if item["definition"]]
            for file in report.parent.glob("*.jsonl"):
                gains.values |= {json.loads(it)["value"] for it in file.read_text().splitlines()}
        return gains

    def _interrupt(self, command):
        """Kill a command some time after its first write. Return its status and its output."""
        is_repair, watched, delay = command.startswith("cursus repair"), self.work, self.delay
        if is_repair and self.remedy != "rebuild":
            delay /= 100  # a repair in place is that much quicker
        elif is_repair:  # it does the work of both other victims
            watched, delay = self.logs if self.victim == "cursus replace" else watched, delay / 4

        def names():
            return {*os.listdir(watched), *os.listdir(self.logs)} - {layout.LOG_DIR_LOCK}

        before, words = names(), shlex.split(command.removesuffix(ACCEPT_INCOMPLETE))
        with TemporaryFile("w+") as output, open(os.devnull) as nothing, chdir(self.work):
            streams = [nothing.fileno(), output.fileno(), output.fileno()]
            process = WarmProcess(words, self.environment, streams)
            while process.poll() is None and names() == before:
                time.sleep(0.001)
            with suppress(subprocess.TimeoutExpired):
                process.wait(delay)
            process.send_signal(signal.SIGKILL)
            status = process.wait()
            output.seek(0)
            screen = output.read()
        may_lose = is_repair or command.endswith(ACCEPT_INCOMPLETE)
        allowed = {0, 3 * may_lose, -signal.SIGKILL}
        assert status in allowed, f"{command[:40]} exits with {status}: {screen[-500:]}"
        if not (is_repair and status == 3):  # or else the run that accepts the loss is the victim
            outcome = "killed" if status < 0 else "too quick to be killed"
            self.victim, self.killed = None, f"{' '.join(words[:2])} {outcome}"
        return status, screen

    def _resume(self, command, rest):
        """Return the steps after an interruption: the same command, or those of a new verdict."""
        if not self.asks_again:
            return [{"command": command, "owner": False}, *rest]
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

    @property
    def keeps_offsets(self):
        return self.report["keeps_offsets"]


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
    #: The offset of each record in ``served``, and the next offset of each partition.
    offsets: dict[Entry, int] = field(default_factory=dict)
    ends: dict[tuple[str, int], int] = field(default_factory=dict)


def definitions_in(manifest: bytes) -> list[dict]:
    return [item for item in json.loads(manifest)["topics"] if item["name"] != OFFSETS]


def recover_and_run_days(seed: int, days: Days, work: Path) -> Days:
    """Three more days, after a translation, which a store without any manifest needs."""
    scenario = FaultScenario(seed, days, chosen=["lose_manifest"])
    scenario.interruption, scenario.named = (None, False, 0), []
    operator = Operator(work, scenario)
    topics = [{"topic": name, **it} for name, it in scenario.ledger.settings.items()]
    (work / "topics.json").write_text(json.dumps({"topics": topics}))
    options = "-o new --expect topics.json --allow-missing --json"
    result = operator.run(f"inspect-db recover {operator.evidence} {options}")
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
        found_at = [item for where in sorted(places) for item in app.served(*where)]
        ends = {where: app.storage.partition(*where).hwm for where in places}
        definitions, groups = definitions_in((logs / MANIFEST).read_bytes()), {*app.storage.groups}
        app.set_up()
        # A broker does this when it starts, but the embedded engine does not.
        app.storage.run(app.storage.inner.lifecycle.grow_groups(GROUPS))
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
    served = [entry for entry, _ in found_at]
    outcome = Outcome(served, snapshots, published, app.received, twice, definitions, groups)
    return replace(outcome, offsets=dict(found_at), ends=ends)
