"""Update a live copy between ordinary work, accidents and repairs, and compare it with a ledger.

A seed has two rounds of work, an accident, more work and a repair. It ends at its first violation:

refused    ordinary work, a stray file or a stray directory stops the updates
alarm      after ordinary work, the broker's alert fires or a verdict fails
silent     first segments are lost, but an update, the alert or a verdict passes
stale      after an update, the copy lacks an acknowledged record that was not deleted on purpose
lost       after an accident, the copy gives up a record that was not deleted on purpose
restore    `cursus replace` refuses the copy, or a broker on the result lacks what the copy had
stuck      the updates do not go on after a repair

``limits.py`` has the only exceptions. To see the steps of a seed, pass ``17 --show``.
"""

import argparse
import asyncio
import io
import json
import logging
import shutil
import sys
import tempfile
from contextlib import ExitStack, redirect_stderr, redirect_stdout, suppress
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import patch

from support.repairs import without_child

from campaigns.incidents.history import copy_of
from campaigns.incidents.scenarios import MANIFEST, NoFileError
from campaigns.incidents.seeds import Campaign
from campaigns.live_copy import accidents, limits
from campaigns.live_copy.broker import FAILURES, MINUTE, Broker, Clock, Fuse
from campaigns.live_copy.ledger import Ledger
from campaigns.live_copy.work import SETTINGS, NoStartError, Work
from cursus.backup.copy_files import BackupError
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.update import LiveCopy
from cursus.cli.main import run as run_cursus
from cursus.server.monitoring.lost_starts import count_lost_starts
from cursus.storage.disk.durable import Durable
from cursus.storage.metadata.aggregate_store import AggregateFiles
from inspect_db.cli.program import run as run_inspector
from inspect_db.incident.series_check import compute_surplus


class ViolationError(Exception):
    """An invariant is broken."""


class ExcusedError(Exception):
    """A limit has left a copy from which the seed cannot go on."""


class CopierKilled(BaseException):
    """No handler of the copier must catch this."""


class Seed:
    def __init__(self, result, root: Path, clock: Clock):
        self.rng = rng = Random(f"live copy {result.seed}")
        self.root, self.logs, self.clock = root, root / "logs", clock
        self.counts, self.steps, self._numbers = result.counts, [], count()
        config = {name: rng.choice(values) for name, values in SETTINGS.items()}
        config["log_segment_bytes"] = rng.choice([1500, 1500, 3000, 7000])
        config["log_index_interval_bytes"] = 1024
        self.broker, self.ledger = Broker(self.logs, clock, config), Ledger()
        self.work = Work(rng, self.broker, self.ledger)
        #: The accidents that are not repaired, and whether anything was written since the first.
        self.accidents, self.has_worked = [], False
        self.note(f"use {config}")

    @property
    def is_damaged(self):
        return any(it.name not in accidents.STRAYS for it in self.accidents)

    @property
    def has_lost_start(self):
        """Is that the only accident? A second one can remove the start record too."""
        return bool(self.ledger.vanished) and len(self.accidents) == 1

    def note(self, step):
        self.steps.append(step)
        self.clock.advance(MINUTE, self.logs)

    def make_path(self, name) -> Path:
        return self.root / f"{name}-{next(self._numbers)}"

    def run(self):
        self.do("start")
        self.note(self.work.set_up())
        self.nights = [copy_of(self.logs)] * 2
        self.begin_copy()
        for is_first_round in (True, False):
            for is_night in (True, False, False):
                self.do_some(self.rng.randint(2, 8))
                if is_night:
                    self.nights[1] = copy_of(self.logs)
                self.update()
            self.do_some(self.rng.choice([0, 0, 3]))
            if is_first_round:  # a repair can leave other signs of its accident
                self.check_alarms(is_due=False)
            self.suffer_accidents()
            self.repair()
        self.do_some(3)
        self.update()
        self.check_restore()

    # -- ordinary work ---------------------------------------------------------------------

    def do(self, name, *arguments):
        """After an accident, a request or a start may fail."""
        if not (self.broker.storage or name == "start"):
            return
        self.has_worked |= name not in {"start", "restart"}
        storage = self.broker.storage
        try:
            self.note(getattr(self.work, name)(*arguments))
        except (NoStartError, *FAILURES) as error:
            self.note(f"{name} fails: {error}")
            if not self.accidents:
                raise
        for accident in self.accidents:
            accident.precedes_start |= accident.is_new and self.broker.storage is not storage

    def do_some(self, steps):
        for _ in range(steps):
            self.do(self.work.draw())

    # -- updates ---------------------------------------------------------------------------

    def begin_copy(self):
        self.folder = self.make_path("live")
        self.folder.mkdir()
        self.copy, self.backup = self.make_copier(), self.folder / "current/backup"
        #: The records that the copy has, and the commits and snapshots that it must have.
        self.held, self.positions = set(), {}
        #: The records whose loss the copy has refused. No later deletion makes that deliberate.
        self.guarded = set()
        self.note("begin a new copy")
        self.update()

    def make_copier(self, disk=None):
        return LiveCopy(str(self.logs), str(self.folder), disk)

    def update(self, violation="refused") -> bool:
        """Return whether the copy has followed."""
        if not self.broker.storage:
            return False
        chance = self.rng.random()
        if chance < 0.15:
            self.attempt_update(self.make_copier(Durable(Fuse(CopierKilled(), chance * 300))))
        if chance < 0.3:
            self.copy = self.make_copier()
            self.note("start a new copier")
        error = self.attempt_update(self.copy)
        if self.has_lost_start and not (error and (self.folder / "refusal.json").exists()):
            raise ViolationError(f"silent: the copy does not remember a loss: {error}")
        if self.is_damaged:
            return not error
        if error and limits.excuses_refusal(self, error):
            raise ExcusedError
        if error:
            raise ViolationError(f"{violation}: {error}")
        if missing := self.ledger.owed - self.held:
            raise ViolationError(f"stale: the copy lacks {self.ledger.describe(missing)}")
        self.positions = dict(self.ledger.positions)
        return True

    def attempt_update(self, copy):
        """Return the error of the update, if it has one."""
        error, outcome, ledger = None, "updates", self.ledger
        try:
            self.broker.storage.run(asyncio.to_thread(copy.update))  # the broker must answer
        except RefusedError as refusal:
            error, outcome = refusal, "updates refused"
        except BackupError as failure:
            error, outcome = failure, "updates failed"
        except CopierKilled as kill:
            error, outcome = kill, "updates killed"
        self.counts[outcome] += 1
        self.note(f"UPDATE{outcome.removeprefix('updates')} {error or ''}".strip())
        if self.accidents:
            absent = self.held - ledger.find_records(self.logs)
            self.guarded &= absent
            # With two accidents, the refusal may be for the other one.
            if isinstance(error, RefusedError) and len(self.accidents) == 1:
                self.guarded |= absent - ledger.deleted
        had, self.held = self.held, ledger.find_records(self.backup)
        for kept in self.folder.glob("kept-*"):  # a repair has given these up, but they are safe
            had -= ledger.find_records(kept)
        if lost := had - self.held - (ledger.deleted - self.guarded):
            if lost := limits.subtract_excused(self, lost):
                raise ViolationError(f"lost: the copy has given up {ledger.describe(lost)}")
            raise ExcusedError
        if not error:
            del self.work.id_periods[:-1]
            self.positions = {it: at for it, at in self.positions.items() if it in ledger.positions}
        if not error or isinstance(error, RefusedError):
            self.work.compacted.clear()
            for accident in self.accidents:
                accident.is_new = False
        return error

    def check_restore(self):
        """Restore the copy to a blank disk, and read everything from a broker there."""
        self.counts["restores checked"] += 1
        trial = Broker(self.make_path("trial"), self.clock, self.broker.config)
        trial.log_dir.mkdir()
        try:
            problem = self._find_restore_problem(trial)
        except FAILURES as error:
            problem = f"a read fails: {error}"
        finally:
            trial.stop(kill=True)
        if problem:
            self.fail_restore(problem)

    def fail_restore(self, problem):
        if limits.excuses_failed_restore(self, problem):
            raise ExcusedError
        raise ViolationError(f"restore: {problem}")

    def _replace_with_copy(self, log_dir):
        """After a long pause, unread records are due to expire, which needs consent."""
        words = ("replace", log_dir, "--with", self.backup)
        status, text = self.run_command(*words)
        if status and "retention deletes records that these groups have not read" in text:
            return self.run_command(*words, "--accept-loss")
        return status, text

    def _find_restore_problem(self, trial):
        status, text = self._replace_with_copy(trial.log_dir)
        if status:
            return f"replace says: {text}"
        if not trial.start():
            return f"the broker does not start: {trial.refusal}"
        logs = trial.storage.partitions.values()
        served = {record.payload for log in logs for record in log.records()}
        if missing := self.held - self.ledger.deleted - served:
            return f"the broker lacks {self.ledger.describe(missing)}"
        for key, position in self.positions.items():
            if key in self.ledger.positions and read_position(trial.storage, *key) < position:
                return f"the broker lacks {key} at {position}"
        return None

    def run_command(self, name, log_dir, *words):
        self.archive = self.make_path("archive")
        words = [name, "--log-dir", log_dir, *words, "--archive", self.archive, "--execute"]
        return run_in_process(lambda _: run_cursus(), *words)

    # -- alarms ----------------------------------------------------------------------------

    def check_alarms(self, is_due):
        """Ask the broker's alert, and the verdict with and without its configuration."""
        self.counts["alarms checked after a loss" if is_due else "alarms checked after work"] += 1
        series, config = self.make_path("series"), self.make_path("config").with_suffix(".json")
        series.mkdir()
        (series / "live").symlink_to(self.folder)
        paths = {"log_dir": str(self.logs), "backup_series_dir": str(series)}
        config.write_text(json.dumps(self.broker.config | paths))
        violation = "silent" if is_due else "alarm"
        storage = self.broker.storage
        if storage and bool(losses := storage.run(count_lost_starts(storage.inner))) != is_due:
            raise ViolationError(f"{violation}: the metric of the alert has {dict(losses)}")
        for options in ([], ["--config", config]):
            status, text = run_in_process(run_inspector, "verdict", self.logs, *options)
            if status not in ({3, 4} if is_due else {0}):
                raise ViolationError(
                    f"{violation}: the verdict {options} has {status}: {text:.900}"
                )

    # -- accidents -------------------------------------------------------------------------

    def suffer_accidents(self):
        rng, self.has_worked = self.rng, False
        if rng.random() < 0.4:
            self.broker.stop(kill := rng.random() < 0.3)
            self.note("kill" if kill else "stop")
        while len(self.accidents) < 1 + (rng.random() < 0.1):
            name = self.work.draw(accidents.WEIGHTS)
            if not (name == "zero_tail" and self.broker.storage):  # it stands for a power cut
                self.suffer(name)
        first, is_busy, checked = self.accidents[0], rng.random() < 0.6, None
        for number in range(rng.randint(1, 3)):
            if first.name == "lose_topic" and number == 1:
                self.replace_lost_topic(first.dropped[0].rstrip("/"))
            if not self.broker.storage:
                self.do("start")
            if is_busy:
                self.do_some(rng.choice([0, 1, 4]))
                if rng.random() < 0.4:
                    self.do(rng.choice(["retain", "compact", "pause", "purge_topic"]))
            if rng.random() < 0.2:
                self.do("restart")
            # The broker may soon write a damaged file again, so check each state of the copy.
            if self.update() and (copied := copy_of(self.backup)) != checked:
                self.check_restore()
                checked = copied
        if self.has_lost_start:
            self.check_alarms(is_due=True)

    def suffer(self, name, *arguments):
        with suppress(NoFileError):
            accident = accidents.Accident(self.rng, self.logs, self.nights, name, *arguments)
            had = self.ledger.find_records(self.logs)
            accident.apply(self.make_path("trash"))
            if name == "lose_first_segments":
                self.ledger.vanished |= had - self.ledger.find_records(self.logs)
            accident.copied = copy_of(self.backup)
            accident.copied_manifest_ns = (self.backup / MANIFEST).stat().st_mtime_ns
            self.accidents.append(accident)
            self.counts["accidents"] += 1
            self.counts[f"accidents: {name}"] += 1
            self.note(f"ACCIDENT {accident.story}")

    def replace_lost_topic(self, topic):
        """What an operator does to take orders again."""
        if self.rng.random() < 0.5:
            self.do("recreate_topic", topic)
        else:
            self.broker.stop()
            self.note("stop")
            self.suffer("put_back_topic", topic)
            self.do("start")
            self.do("alter_topic")

    # -- repairs ---------------------------------------------------------------------------

    def repair(self):
        """Try the cheap ways first. The last one always works."""
        self.broker.stop()
        self.note("stop")
        is_single = len(self.accidents) == 1
        if is_single and not self.is_damaged:
            self.accidents[0].undo()
            self.go_on("removal of a stray")
        elif is_single and not self.has_worked and self.rng.random() < 0.6 and self.put_back():
            self.go_on("files put back", put_back=self.accidents[0])
        elif self.has_lost_start and self.rng.random() < 0.5 and self.accept_loss():
            self.go_on("accepted loss")
        elif is_single and self.repair_from_copy():
            self.go_on("cursus repair")
        else:
            self.restore()

    def put_back(self) -> bool:
        """Is the broker whole again? A start on the damage may have changed other files."""
        accident, copied = self.accidents[0], copy_of(self.backup)
        for name in filter(lambda it: it.endswith((".log", ".journal", ".dat")), copied):
            original, _ = accident.before.get(name, (b"", 0))
            if copied[name] != accident.copied.get(name) and not original.startswith(
                copied[name][0]
            ):
                return False  # the copy has what the broker wrote since, so this is a rollback
        accident.undo()
        self.note("put the files back")
        self.do("start")
        return bool(self.broker.storage) and self.ledger.owed <= self.ledger.find_records(self.logs)

    def accept_loss(self) -> bool:
        self.broker.stop()
        status, text = self.run_command("repair", self.logs, "--from", self.folder, "--accept-loss")
        self.note(f"cursus repair --accept-loss exits with {status}: {text:.300}")
        if status == 0:
            self.ledger.deleted |= self.ledger.vanished - self.ledger.find_records(self.logs)
        return status == 0

    def repair_from_copy(self) -> bool:
        self.broker.stop()
        status, text = self.run_command("repair", self.logs, "--from", self.folder)
        self.note(f"cursus repair exits with {status}: {text:.300}")
        # Without an archive, it has found nothing to repair.
        return status == 0 and self.archive.exists()

    def go_on(self, how, put_back=None):
        self.counts[f"repairs: {how}"] += 1
        self.note(f"REPAIRED by {how}")
        if self.is_damaged:  # what was lost before it was copied stays lost
            self.ledger.deleted |= (
                self.ledger.owed - self.held - self.ledger.find_records(self.logs)
            )
        self.accidents, self.guarded, self.ledger.vanished = [], set(), set()
        if not self.broker.storage:
            self.do("start")
        if put_back:
            error = self.attempt_update(self.copy)
            if limits.excuses_lasting_refusal(put_back, error):
                raise ExcusedError
            # A start on the damage has deleted them. The command prints these steps.
            for marker in getattr(error, "markers", ()):
                shutil.copy2(self.backup / marker, self.logs / marker)
        self.update("stuck")

    def restore(self):
        """The restored directory is the new truth, and gets a new copy."""
        self.broker.stop()
        shutil.rmtree(self.logs)
        self.logs.mkdir()
        status, text = self._replace_with_copy(self.logs)
        if status:
            self.fail_restore(f"replace says: {text}")
        self.note("REPAIRED by a restore of the copy to a blank disk")
        self.counts["repairs: restore and new copy"] += 1
        ledger, self.accidents = self.ledger, []
        ledger.records = {it: at for it, at in ledger.records.items() if it in self.held}
        ledger.deleted, ledger.vanished, ledger.positions = set(), set(), {}
        self.do("start")
        shutil.rmtree(self.folder)
        self.begin_copy()


def run_in_process(run, *words):
    """Run a command in this process, which has the seed's clock. Return status and output."""
    output, words = io.TextIOWrapper(io.BytesIO(), write_through=True), [*map(str, words)]
    arguments = patch.object(sys, "argv", ["cursus", *words])
    with arguments, redirect_stdout(output), redirect_stderr(output):
        try:
            status = run(words)
        except SystemExit as end:
            status = end.code
    return status, " ".join(output.buffer.getvalue().decode().split())


def read_position(storage, kind, topic, partition, owner) -> int:
    if kind == "commit":
        return storage.inner.groups.committed(owner, topic, partition) or 0
    version, _ = storage.aggregates(topic, partition).snapshot(owner) or (0, b"")
    return version


def check_seed(result, show=False):
    """Return the violation of a seed, if it has one."""
    clock, violations = Clock(), []
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(patch("time.time_ns", lambda: clock.now))
        stack.enter_context(patch("time.time", lambda: clock.now / 1e9))
        # A few snapshots are enough for a rewrite of their file, instead of a megabyte.
        stack.enter_context(patch.object(AggregateFiles.__init__, "__defaults__", (1, None, None)))
        # A kill keeps the page cache, so syncs would only take time.
        stack.enter_context(patch("os.fsync", lambda _: None))
        # The inspector must have the seed's clock too.
        stack.enter_context(without_child())
        stack.enter_context(
            patch("cursus.backup.surplus.ask_inspector", lambda _, it: compute_surplus(**it))
        )
        logging.disable()
        stack.callback(logging.disable, logging.NOTSET)
        seed = Seed(result, root, clock)
        stack.callback(seed.broker.stop, kill=True)
        try:
            seed.run()
        except ViolationError as violation:
            violations.append(str(violation).replace(f"{root}/", ""))
        except ExcusedError:
            seed.note("a limit applies, and ends the seed")
        finally:
            result.story.append("\n      ".join(["steps:", *seed.steps]).replace(f"{root}/", ""))
    if show and not violations:
        print(result.describe())
    result.counts.update(f"violations: {it.partition(':')[0]}" for it in violations)
    return violations


CAMPAIGN = Campaign("campaigns.live_copy.campaign", check_seed, [*limits.Limit], default_count=1000)

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--show", action="store_true", help="print the steps of each seed")
    raise SystemExit(CAMPAIGN.main(parser))
