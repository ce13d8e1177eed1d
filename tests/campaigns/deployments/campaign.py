"""``make deployments``: scale, deploy and restart a group of the guide's workers.

    python -m campaigns.deployments.campaign                     all 16 setups
    python -m campaigns.deployments.campaign --only 12-asyncio   those whose names have this text
    python -m campaigns.deployments.campaign --python PATH       with the release of that Python

The broker and the workers have their default settings. Two thirds of the workers are pipelines,
which ``put()`` a result for each record. Half of these commit each batch themselves, and all other
workers commit automatically. In each setup, the group grows and shrinks, is deployed with the new
workers first and then with the old ones stopped first, and lives through a restart of the broker.
These counts must be 0:

*repeated*     records that were processed more than once
*missed*       unprocessed records; with a backlog, only those below the commits of the group
*disordered*   records that were processed after a later one of their key
*overlapping*  records on whose partition another worker was working
*unstored*     results of a pipeline that the broker does not have
*failed*       workers that did not end properly after SIGTERM

A *pause* is the time from the sending of a record to its processing. With ``BASELINE_PYTHON``, each
setup without a backlog also runs with that release. The longest pause may be 1.5 times its longest
one, plus a second. The restart is compared apart, because its downtime would hide the other pauses.
"""

import argparse
import itertools
import logging
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from server.running import accepts_clients, free_port, wait_for

from campaigns.commands import format_failure
from campaigns.deployments.workers import KINDS, Work, read_ledgers, write_program
from cursus.client.sync import Client, Consumer, Producer

RECORDS_PER_SECOND = 200
KEYS = 3000
#: More than two cores can process during a run.
BACKLOG = 400_000
#: On a busy machine, the broker needs longer than the producer's timeout for the whole backlog.
BACKLOG_PER_FLUSH = 40_000


class Setup(NamedTuple):
    partitions: int
    members: int
    is_blocking: bool
    push: bool
    has_backlog: bool

    def __str__(self) -> str:
        client = "blocking" if self.is_blocking else "asyncio"
        load = "backlog" if self.has_backlog else "current"
        return f"{self.partitions}-{client}-{'stream' if self.push else 'poll'}-{load}"


SETUPS = [
    Setup(*size, *flags)
    for size in ((12, 3), (150, 10))
    for flags in itertools.product((False, True), repeat=3)
]


class Outcome(NamedTuple):
    records: int
    faults: Counter[str]
    #: The longest pause during the deployments, and after the broker was stopped.
    pauses: tuple[float, float]


class Deployment:
    """A broker, a feeder and the workers of one setup. ``python`` runs the broker and workers."""

    def __init__(self, setup: Setup, python: str, directory: Path, rng: random.Random) -> None:
        self._setup, self._python, self._directory, self._rng = setup, python, directory, rng
        self._ports = free_port(), free_port(), free_port()
        self._address = f"127.0.0.1:{self._ports[0]}"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._workers: list[subprocess.Popen[bytes]] = []
        self._sent: list[float] = []
        self._faults: Counter[str] = Counter()

    def _spawn(self, *arguments: str) -> subprocess.Popen[bytes]:
        with open(self._directory / f"{len(self._processes)}.log", "wb") as log:
            words = [self._python, "-P", *arguments]
            process = subprocess.Popen(words, cwd=self._directory, stdout=log, stderr=log)
        self._processes.append(process)
        return process

    def _start_broker(self) -> None:
        names = "--port", "--health-port", "--exporter-port"
        ports = [f"{name}={port}" for name, port in zip(names, self._ports, strict=True)]
        self._broker = self._spawn(
            "-m", "cursus.cli.main", "serve", "--host=127.0.0.1", "--log-dir=logs", *ports
        )
        wait_for(lambda: accepts_clients(self._ports[0]))

    def _list_members(self) -> set[str]:
        return {member.member_id for member in self._client.group("mail").members}

    def _start_worker(self) -> None:
        number, setup, before = len(self._processes), self._setup, self._list_members()
        kind = KINDS[number % len(KINDS)]
        program = write_program(self._address, kind, is_blocking=setup.is_blocking, push=setup.push)
        ledger = f"{kind}-{number}.ledger"
        self._workers.append(self._spawn("-c", program, ledger))
        deadline = time.monotonic() + 120
        while not self._list_members() - before:
            assert self._workers[-1].poll() is None, "a worker has ended at its start"
            assert time.monotonic() < deadline, "a worker has not joined"
            time.sleep(0.1)
        self._wait_a_while()

    def _stop_workers(self, count: int = 1) -> None:
        stopping, self._workers = self._workers[:count], self._workers[count:]
        for worker in stopping:
            worker.terminate()
        for worker in stopping:
            with suppress(subprocess.TimeoutExpired):
                worker.wait(30)  # as long as Kubernetes waits
            if worker.returncode != 0:
                self._faults["failed"] += 1
                log = (self._directory / f"{self._processes.index(worker)}.log").read_text()
                print(f"a worker has the exit code {worker.returncode}:\n{log[-2000:]}", flush=True)
            worker.kill()
        self._wait_a_while()

    def _wait_a_while(self) -> None:
        """Sometimes the next change comes during the handovers of the last one."""
        time.sleep(self._rng.uniform(0, 1.2))

    def _put(self, producer: Producer) -> None:
        number = len(self._sent)
        self._sent.append(time.monotonic())
        producer.put("bills", str(number), key=str(number % KEYS))

    def _feed(self, producer: Producer, stop: threading.Event) -> None:
        while not stop.wait(4 / RECORDS_PER_SECOND):
            for _ in range(4):
                self._put(producer)

    def _change_the_group(self) -> None:
        members = self._setup.members
        self._start_worker()
        self._start_worker()
        self._stop_workers()
        for _ in range(members):
            self._start_worker()
            self._stop_workers()
        for _ in range(members):
            self._stop_workers()
            self._start_worker()
        time.sleep(4)

    def _restart_broker(self) -> None:
        self._broker.send_signal(signal.SIGTERM)
        assert self._broker.wait(120) == 0
        self._start_broker()
        time.sleep(6)

    def run(self) -> Outcome:
        """Make all changes under load, and compare the ledgers with what was sent."""
        with ExitStack() as stack:
            stack.callback(self._kill_all)
            self._start_broker()
            client = self._client = stack.enter_context(Client(self._address))
            producer = stack.enter_context(Producer(client))
            client.create_topic("bills", self._setup.partitions)
            client.create_topic("reminders")
            client.register_group("mail", "bills")
            for _ in range(self._setup.members - 1):
                self._start_worker()
            time.sleep(4)
            while self._setup.has_backlog and len(self._sent) < BACKLOG:
                for _ in range(BACKLOG_PER_FLUSH):
                    self._put(producer)
                producer.flush()
            stop = threading.Event()
            feeder = threading.Thread(target=self._feed, args=(producer, stop))
            feeder.start()
            stack.callback(feeder.join)
            stack.callback(stop.set)
            time.sleep(2)
            self._change_the_group()
            restart_time = time.monotonic()
            self._restart_broker()
            stop.set()
            feeder.join()
            producer.flush()
            deadline = time.monotonic() + (0 if self._setup.has_backlog else 30)
            while time.monotonic() < deadline and self._count_processed() < len(self._sent):
                time.sleep(0.5)
            self._stop_workers(len(self._workers))
            return self._judge(read_ledgers(self._directory), restart_time)

    def _kill_all(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def _count_processed(self) -> int:
        return len({work.number for work in read_ledgers(self._directory)})

    def _judge(self, ledger: list[Work], restart_time: float) -> Outcome:
        client, faults, pauses = self._client, self._faults, [0.0, 0.0]
        places, newest = set(), defaultdict(int)
        ends: dict[int, dict[str, float]] = defaultdict(dict)
        for work in ledger:
            if (work.partition, work.offset) in places:
                faults["repeated"] += 1
            else:
                phase = int(work.began >= restart_time)
                pauses[phase] = max(pauses[phase], work.began - self._sent[work.number])
            places.add((work.partition, work.offset))
            faults["disordered"] += work.number < newest[work.key]
            newest[work.key] = max(newest[work.key], work.number)
            others = (end for name, end in ends[work.partition].items() if name != work.worker)
            faults["overlapping"] += any(end > work.began for end in others)
            ends[work.partition][work.worker] = work.ended
        for log in client.offsets("bills"):
            committed = client.committed("mail", "bills", log.partition)
            end = committed if self._setup.has_backlog else log.latest
            faults["missed"] += sum((log.partition, offset) not in places for offset in range(end))
        with Consumer(client, "reminders", until="end") as results:
            stored = Counter(int(result.value) for result in results)
        made = Counter(work.number for work in ledger if work.worker.startswith("pipeline"))
        faults["unstored"] += (made - stored).total()
        assert made, "no pipeline has worked"
        assert not self._setup.has_backlog or len(places) < BACKLOG, "the backlog was too small"
        return Outcome(len(places), +faults, (pauses[0], pauses[1]))


def deploy(setup: Setup, python: str, seed: int) -> Outcome:
    with tempfile.TemporaryDirectory(prefix="deployment-") as directory:
        return Deployment(setup, python, Path(directory), random.Random(f"{setup} {seed}")).run()


def check_setup(setup: Setup, python: str, seed: int) -> bool:
    """Run one setup, print its line, and return whether it has passed."""
    outcome = deploy(setup, python, seed)
    line = f"{setup!s:<28} {outcome.records:>7} records"
    if not setup.has_backlog:
        line += ", longest pause {:.1f} s, at the restart {:.1f} s".format(*outcome.pauses)
        if baseline := os.environ.get("BASELINE_PYTHON"):
            old = deploy(setup, baseline, seed)
            line += " (baseline: {:.1f} s, {:.1f} s, {})".format(*old.pauses, dict(old.faults))
            pairs = zip(outcome.pauses, old.pauses, strict=True)
            outcome.faults["long pauses"] = sum(ours > 1.5 * theirs + 1 for ours, theirs in pairs)
    print(line, dict(+outcome.faults) or "no fault", flush=True)
    return not +outcome.faults


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make deployments")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sample", type=int, help="draw so many setups")
    parser.add_argument("--only", default="")
    parser.add_argument("--python", default=sys.executable)
    given = parser.parse_args(argv)
    logging.disable()  # the feeder warns of each restart
    setups = [setup for setup in SETUPS if given.only in str(setup)]
    if not setups:
        parser.error(f"no setup has {given.only!r} in its name")
    if given.sample:
        setups = random.Random(given.seed).sample(setups, min(given.sample, len(setups)))
    failed = [setup for setup in setups if not check_setup(setup, given.python, given.seed)]
    for setup in failed:
        options = f"--seed {given.seed} --only {setup}"
        print(format_failure(given.seed, f"campaigns.deployments.campaign {options}"))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
