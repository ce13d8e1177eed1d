"""Kill the command that keeps a live copy of a busy broker, and restore it. Run it in ``tests``::

    python -m campaigns.busy.live_copy
    python -m campaigns.busy.live_copy --kills 20 --restore-with ../../older/.venv/bin

*no refusal*  beside the healthy broker, the copier prints no error, and never ends
*goes on*     after a stop or a kill of the broker, the same copier makes the next update
*intact*      after each kill of the copier, the copy has exactly the files of its checksum list
*dated*       the time of that list is from after the update before it
*complete*    a restored copy has all that was acknowledged before that time; see ``ledger``
*readable*    the commands that take a backup take the copy while it is updated

The seed draws the choices of the applications and the delays of the kills, but not the timing.
"""

import argparse
import hashlib
import json
import logging
import os
import random
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from support.broker_process import BrokerProcess
from support.warm_commands import WarmProcess

from campaigns.busy import ledger, load, readers
from campaigns.busy.campaign import start_broker
from campaigns.busy.readers import CONFIG, Alarm, Site, require
from campaigns.commands import format_failure
from cursus.client import CursusError
from cursus.client.sync import Client

BACKUP = "copy/current/backup"
CHECKSUMS = "SHA256SUMS+backup"
OWN_PROGRAMS = Path(sys.executable).parent
#: A reader can hold up the updates for as long as it runs.
PATIENCE_SECONDS = 300
#: ``BrokerProcess`` starts this Python, but another release needs its own.
_EXECUTE = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"


class Copier:
    """Starts, watches and kills ``cursus backup --update``, and knows it only by its files."""

    def __init__(self, site, counts):
        self.site, self.counts, self.copy = site, counts, site.root / "copy"
        self.copy.mkdir()
        (site.root / "nightly/live").symlink_to(self.copy)  # so that the configuration names it
        self._log, self._side = site.root / "copier.log", None
        #: How long the last finished update has written to its side.
        self.write_seconds = 0.5

    @contextmanager
    def running(self):
        """Kill the copier at the end of the block."""
        words = ["cursus", "backup", "--log-dir", str(self.site.log_dir)]
        words += ["--update", str(self.copy), "--every", "0.05"]
        self._started_at = self._looked_at = self._earliest_start = time.time()
        self._writes_since = None
        with open(os.devnull, "rb") as null, self._log.open("wb") as log:
            streams = [it.fileno() for it in (null, log, log)]
            self._process = WarmProcess(words, os.environ, streams)
        try:
            yield
            self._look()
        finally:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
        self._count_update()
        self._require_no_error()

    def read_update_time(self):
        return (self.site.root / BACKUP / CHECKSUMS).stat().st_mtime

    def is_writing(self):
        """Has the last process begun to change a side, and not finished it?"""
        return any(
            (side / "unfinished.json").exists() and side.stat().st_mtime > self._started_at
            for side in (self.copy / "a", self.copy / "b")
        )

    def wait_until(self, condition, what):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while self._look() or not condition():
            require(time.monotonic() < deadline, f"no {what}: {self._log.read_text()}")
            time.sleep(0.02)

    def wait_for_updates(self, number):
        goal = self.counts["updates"] + number
        self.wait_until(lambda: self.counts["updates"] >= goal, "update")

    def pause(self, seconds):
        end = time.monotonic() + seconds
        self.wait_until(lambda: time.monotonic() > end, "end")

    def _look(self):
        self._require_no_error()
        require(self._process.poll() is None, f"the copier has ended: {self._log.read_text()}")
        self._count_update()
        if self._writes_since is None and self.is_writing():
            self._writes_since = time.time()

    def _require_no_error(self):
        text = self._log.read_text()
        require("error:" not in text and "Traceback" not in text, f"the copier says: {text}")

    def _count_update(self):
        now, link = time.time(), self.copy / "current"
        if (side := os.readlink(link) if link.is_symlink() else None) != self._side:
            require(side, "the link to the current side is gone")
            began = self.read_update_time()
            require(self._earliest_start <= began <= time.time(), f"an update is dated {began}")
            self.counts["updates"] += 1
            if self._writes_since:
                self.write_seconds = min(now - self._writes_since, 2 * self.write_seconds)
            self._side, self._earliest_start, self._writes_since = side, self._looked_at, None
        self._looked_at = now


def require_checksums(backup):
    lines = (backup / CHECKSUMS).read_text().splitlines()
    listed = {(path, digest) for digest, path in (it.split("  ", 1) for it in lines)}
    found = set()
    for folder, _, names in os.walk(backup):
        for path in (f"{folder}/{it}" for it in names if it != CHECKSUMS):
            with open(path, "rb", buffering=0) as file:
                digest = hashlib.sha256(file.read()).hexdigest()
            found.add((path.removeprefix(f"{backup}/"), digest))
    require(found == listed, f"the copy differs from its list: {sorted(found ^ listed)}")


class Campaign:
    def __init__(self, site, broker, options):
        self.site, self.broker, self.options = site, broker, options
        self.rng, self.counts = random.Random(options.seed), Counter()
        self.ledger, self.copier = ledger.Ledger(), Copier(site, self.counts)
        #: A command that also reads the log directory would report a kill of the broker.
        self._broker_lock = threading.Lock()
        #: The time of the update that was last restored.
        self._last_restored = 0

    def run(self):
        with Client(self.broker.address) as client:
            client.create_topic(ledger.TRANSFERS, partitions=6)
        applications = self.ledger.list_applications()
        with (
            load.running_load(
                self.broker.address, self.options.seed, applications=applications, restarts=True
            ) as count_work,
            ThreadPoolExecutor(2) as pool,
        ):
            try:
                self._run_rounds(pool, count_work)
            finally:
                pool.shutdown(wait=False, cancel_futures=True)
            self.counts["restarts of applications"] = count_work()["restarts of applications"]
        idle = ledger.KINDS - {
            it.kind for it in self.ledger.entries if it.acknowledged_at < self._last_restored
        }
        require(not idle, f"no restored copy had to have any of {idle}")
        share = self.counts["kills in mid-update"] / self.counts["kills"]
        require(self.counts["kills"] < 50 or share > 0.5, "too few kills have hit an update")

    def _run_rounds(self, pool, count_work):
        """Each round ends with a kill. The first one kills the update that begins the copy."""
        options, copier, jobs = self.options, self.copier, []
        names = self.rng.sample(list(READERS), len(READERS))
        releases = options.restore_with or [OWN_PROGRAMS]

        def count_turns(total):
            """Spread turns evenly over the later rounds, so that the last round has one."""
            later = options.kills - 1
            return range(max(number - 1, 0) * total // later, number * total // later)

        for number in range(options.kills):
            with copier.running():
                # No two restores have the same state.
                is_stale = count_turns(options.restores) and self._is_restored()
                if number == 1 or is_stale:
                    copier.wait_for_updates(1)
                for turn in count_turns(options.restarts):
                    self._restart_broker(signal.SIGTERM if turn % 2 else signal.SIGKILL)
                for turn in count_turns(options.readers):
                    jobs.append(pool.submit(self._read_copy, names[turn % len(names)]))
                if number == options.kills - 1:
                    copier.wait_until(lambda: all(it.done() for it in jobs), "end of the readers")
                self._wait_for_kill(is_first=not number)
            self.counts["kills"] += 1
            self.counts["kills in mid-update"] += copier.is_writing()
            if self.counts["kills"] % 20 == 0:
                print(f"{time.strftime('%X')} {self.counts['kills']} kills", flush=True)
            if self.counts["updates"]:
                require_checksums(self.site.root / BACKUP)
            for turn in count_turns(options.restores):
                restored = self._install(releases[turn % len(releases)])
                jobs.append(pool.submit(self._audit, *restored))
                self.counts["restores after a kill"] += 1
            count_work()
            for job in jobs:
                if job.done() or number == options.kills - 1:
                    job.result()

    def _is_restored(self):
        return self.counts["updates"] and self.copier.read_update_time() == self._last_restored

    def _wait_for_kill(self, is_first):
        """Most kills hit the writes. A later update of a process has its checksums in memory."""
        copier, rng = self.copier, self.rng
        updates = rng.choice([0] * 7 + [1, 1, 2])
        share, is_aimed = rng.random(), rng.random() < 0.85
        copier.wait_for_updates(0 if is_first else updates)
        if is_aimed or is_first:
            copier.wait_until(copier.is_writing, "write")
        copier.pause(share * copier.write_seconds * (1.1 if is_aimed else 3))

    def _restart_broker(self, how):
        copier, share, seconds = self.copier, self.rng.random(), self.rng.random()
        copier.wait_until(lambda: self._broker_lock.acquire(blocking=False), "end of a reader")
        try:
            copier.wait_until(copier.is_writing, "write")
            copier.pause(share * copier.write_seconds / 2)  # the cut ends before the writes do
            self.broker.kill(how)
            try:
                copier.pause(seconds)
            finally:  # the applications would wait for it
                self.broker.start()
        finally:
            self._broker_lock.release()
        now = time.time()
        copier.wait_until(lambda: copier.read_update_time() > now, "update after a restart")
        self.counts[f"restarts of the broker after {how.name}"] += 1

    def _read_copy(self, name):
        with self.site.reserving_output() as site:
            before = self.counts["updates"]
            READERS[name](self, site)
        self.counts[f"beside the copier: {name}"] += 1
        self.counts["updates beside a reader"] += self.counts["updates"] - before

    def _install(self, programs):
        """Return the arguments of ``_audit``. Beside the copier, the update can be a later one."""
        self._last_restored = began = self.copier.read_update_time()
        folder = Path(tempfile.mkdtemp(dir=self.site.root))
        (folder / "data").mkdir()
        words = [programs / "cursus", "replace", "--log-dir", folder / "data", "--with", BACKUP]
        words += ["--archive", folder / "archive", "--execute"]
        self.site.run(shlex.join(map(str, words)))
        return programs, folder, began

    def _audit(self, programs, folder, began):
        broker = BrokerProcess(folder / "data", **load.SETTINGS)
        broker.program = ["-c", _EXECUTE, str(programs / "cursus")]
        with (log := folder / "broker.log").open("wb") as broker.log:
            try:
                with broker, Client(broker.address, timeout=120) as client:
                    entries = self.ledger.audit(client, began)
            except (AssertionError, CursusError) as error:
                raise Alarm(f"{programs}: {error!r} {log.read_text()[-1500:]}") from error
        shutil.rmtree(folder)
        self.counts[f"restores that match the ledger, with {programs}"] += 1
        print(f"{time.strftime('%X')} {programs} has restored {entries:,} entries.", flush=True)

    def restore(self, _site):
        self._audit(*self._install(OWN_PROGRAMS))

    def validate(self, site):
        result = site.read_json(f"cursus-storage backup validate --log-dir {BACKUP}")
        require(not result.get("problems"), result)

    def judge(self, site):
        verdict = site.read_json(f"inspect-db verdict {BACKUP} --json {CONFIG}", [0, 3])
        require(not verdict["data_may_be_missing"], verdict)

    def fill_from(self, site):
        with self._broker_lock:
            readers.require_no_loss(site, "data", f"{CONFIG} --fill-from {BACKUP}")

    def build_history(self, site):
        with self._broker_lock:
            site.run(f"inspect-db build data -o {site.out}.db --history {BACKUP}")
        readers.require_no_loss(site, f"{site.out}.db")

    def recover(self, site):
        site.run(f"inspect-db recover {BACKUP} -o {site.out}", [0, 3])
        report = site.root / f"{site.out}-salvage/salvage.json"
        readers.require_whole_salvage(json.loads(report.read_text()))


READERS = {
    "replace": Campaign.restore,
    "backup validate": Campaign.validate,
    "verdict": Campaign.judge,
    "verdict --fill-from": Campaign.fill_from,
    "build --history": Campaign.build_history,
    "recover": Campaign.recover,
}


def main(argv=None):
    parser = argparse.ArgumentParser(description=__doc__.partition(".")[0])
    parser.add_argument("--kills", type=int, default=200, help="of the copier; default: 200")
    parser.add_argument("--restarts", type=int, default=10, help="of the broker; default: 10")
    parser.add_argument("--restores", type=int, default=20, help="after a kill; default: 20")
    parser.add_argument("--readers", type=int, default=18, help="beside the copier; default: 18")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--restore-with",
        action="append",
        type=lambda path: Path(path).absolute(),
        metavar="BIN_DIR",
        help="the folder of the `cursus` that restores and serves; several take turns",
    )
    argv = sys.argv[1:] if argv is None else argv
    options = parser.parse_args(argv)
    if options.kills < 2 or options.restores < 1:
        parser.error("the campaign needs at least two kills and one restore")
    logging.disable()  # clients warn of lost connections, and of aborted transactions
    began, failed = time.monotonic(), False
    with tempfile.TemporaryDirectory(prefix="cursus-busy-") as folder:
        site = Site(Path(folder), OWN_PROGRAMS)
        with start_broker(site) as broker:
            campaign = Campaign(site, broker, options)
            try:
                campaign.run()
            except Alarm as alarm:
                failed = True
                print(f"After {campaign.counts['kills']} kills: {alarm}")
            finally:
                for name, number in sorted(campaign.counts.items()):
                    print(f"{number:>9,} {name}")
    print(f"{time.monotonic() - began:>9,.0f} seconds")
    if failed:
        print(format_failure(options.seed, shlex.join(["campaigns.busy.live_copy", *argv])))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
