"""Mixed load over TLS against a broker process. Run it in ``tests``::

    python -m campaigns.soak.campaign                  15 minutes
    python -m campaigns.soak.campaign --minutes 5 --restarts 0 --mutant leak

In the first third, the broker is restarted with SIGTERM and ``kill -9`` in turn. A restart would
hide a leak, so the rest is a steady phase, in which memory, descriptors and threads must stay flat.
A last ``kill -9`` ends it. After every restart, all records that retention has kept are read again.
"""

import argparse
import asyncio
import logging
import math
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from support.broker_process import BrokerProcess
from support.transports import tls_in

from campaigns.commands import format_failure
from campaigns.simulation import bank_audit
from campaigns.simulation.ledger import check_invariant
from campaigns.soak import mutants, usage
from campaigns.soak.ledger import SEGMENT_BYTES
from campaigns.soak.load import PATIENCE, Load, until
from campaigns.soak.slow_clients import INTERRUPTIONS, SlowClients

#: Short limits and intervals, so that the broker's regular work happens many times in one run.
SETTINGS = {
    "log_segment_bytes": SEGMENT_BYTES,
    "log_retention_check_interval_ms": 1000,
    "log_compaction_check_interval_ms": 10_000,
    "consumer_session_timeout_ms": 3000,
    "consumer_heartbeat_check_ms": 500,
    "transaction_timeout_ms": 3000,
    "transactional_id_expiration_ms": 30_000,
    "producer_state_ttl_ms": 120_000,
    "client_request_timeout_ms": 10_000,
}
#: Each broker process runs until all of these have happened in it.
IN_EVERY_LIFE = ("records acknowledged", "records read in the group", "transfers committed")
#: The last process runs until all of these have happened in the run.
IN_EVERY_RUN = (
    "rebalances",
    "records removed by retention",
    "topics deleted",
    "stalled clients",
    "requests sent byte by byte",
    "clients that read late or never",
    "streams that nobody read",
    "scrapes",
)
_ALARM = re.compile(r"^.*(?:\[ERROR\]|\[FATAL\]|Traceback).*$", re.MULTILINE)


@dataclass
class Result:
    """The counts of a successful run, and the resource samples of its steady phase."""

    counts: Counter[str]
    samples: list[usage.Usage]


class Run:
    """The applications and the restarts of one run."""

    def __init__(self, broker: BrokerProcess, seconds: float, restarts: int, seed: int) -> None:
        self.load = Load(broker, random.Random(seed))
        self.samples: list[usage.Usage] = []
        self._broker = broker
        self._seconds = seconds
        self._restarts = restarts
        #: The next offsets of a follower that polls, and of one with streams.
        self._followers = [[0] * self.load.events.partitions for _ in range(2)]

    async def run(self) -> None:
        """Raise the first error of any application."""
        # The default has too few threads for the slow clients.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))
        await self.load.prepare()
        try:
            async with asyncio.TaskGroup() as tasks:
                writers = [tasks.create_task(work) for work in self._ending_work()]
                readers = [tasks.create_task(work) for work in self._endless_work()]
                await self._lives()
                self.load.over = self.load.bank.calm = True
                await until(lambda: all(task.done() for task in writers), "the writers ended")
                await self._catch_up()
                for task in readers:
                    task.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from errors.exceptions[0].__cause__

    def _ending_work(self) -> list[Awaitable[None]]:
        load, bank = self.load, self.load.bank
        slow = SlowClients(load, min(2.0, self._seconds / 30))
        visits = (slow.stall, slow.stall, slow.trickle, slow.read_late, slow.ignore_a_stream)
        return [
            load.produce(load.events, sys.maxsize),
            load.produce(load.events, sys.maxsize, "lz4"),
            load.produce(load.ticks, sys.maxsize),
            self._repeat(partial(load.produce, load.events, 5), 0.2),
            self._repeat(partial(load.be_a_member, min(6.0, self._seconds / 6)), 2),
            self._repeat(load.read_old_records, 2),
            self._repeat(load.use_a_topic_once, 3),
            self._repeat(partial(bank.customer, "customer-1", 10), 0),
            self._repeat(partial(bank.customer, "customer-2", 10), 0),
            self._repeat(bank.sleeper, 5),
            self._repeat(partial(bank.writer, 10), 0),
            self._repeat(partial(bank.writer, 10), 0),
            *(self._repeat(visit, 3, *INTERRUPTIONS) for visit in (*visits, slow.monitor)),
        ]

    def _endless_work(self) -> list[Awaitable[None]]:
        load = self.load
        return [
            load.follow(self._followers[0], push=False),
            load.follow(self._followers[1], push=True),
            load.be_a_member(None),
            load.bank.teller("teller-1"),
            load.bank.teller("teller-2"),
            load.bank.reader(),
        ]

    async def _repeat(
        self, step: Callable[[], Awaitable[None]], pause: float, *excused: type[Exception]
    ) -> None:
        while not self.load.over:
            with self.load.excused_by_restart(*excused):
                await step()
            await self.load.pause(min(pause, self._seconds / 20))

    # -- the restarts of the broker --------------------------------------------------------

    async def _lives(self) -> None:
        counts, rng = self.load.counts, self.load.rng
        for number in range(self._restarts):
            await self._monitor_progress(self._seconds / 3 / self._restarts * rng.uniform(0.5, 1.3))
            await self._restart(signal.SIGKILL if number % 2 else signal.SIGTERM)
        await self._monitor_progress(self._seconds * 2 / 3 if self._restarts else self._seconds)
        await until(lambda: all(counts[name] for name in IN_EVERY_RUN), f"{IN_EVERY_RUN} happened")
        await self._restart(signal.SIGKILL)

    async def _monitor_progress(self, seconds: float) -> None:
        """Take a sample each second, and make sure each minute that the work goes on."""
        counts, steps = self.load.counts, math.ceil(seconds)
        self.samples = []
        while left := steps - len(self.samples):
            before = counts.copy()
            for _ in range(min(60, left)):
                await asyncio.sleep(seconds / steps)
                check_invariant(
                    "answer", self._broker.process.poll() is None, "the broker has ended"
                )
                self.samples.append(usage.usage_of(self._broker.process.pid))
            await until(
                lambda before=before: all(counts[name] > before[name] for name in IN_EVERY_LIFE),
                f"there were more {IN_EVERY_LIFE}",
            )

    async def _restart(self, how: signal.Signals) -> None:
        process = self._broker.process
        async with self.load.changing_topics if how == signal.SIGKILL else nullcontext():
            self.load.phase += 1
            # One job, so that the clients can close quickly if the run fails in the meantime.
            await asyncio.to_thread(lambda: (self._broker.kill(how), self._broker.start()))
        status = process.returncode
        check_invariant(
            "answer", status == (0 if how == signal.SIGTERM else -how), f"{how.name}: {status}"
        )
        self.load.phase += 1
        await self.load.audit()
        self.load.counts[f"restarts with {how.name}"] += 1

    async def _catch_up(self) -> None:
        """Wait until all readers have reached the end, and check the whole history."""
        load = self.load
        await load.audit()
        ends = [marks.end for marks in load.events.marks]
        readers = [*self._followers, load.events.received]
        await until(lambda: all(due == ends for due in readers), f"all readers reached {ends}")
        load.events.close()
        load.ticks.close()
        async with load.client() as client, asyncio.timeout(PATIENCE):
            while (await bank_audit.read_committed_data(client)).pending:
                await asyncio.sleep(0.5)
            # The first reading may have missed the last transfers.
            self.served = await bank_audit.read_committed_data(client)
        load.book.check(self.served)


def soak(
    folder: Path, seconds: float, restarts: int, seed: int, mutant: str | None = None
) -> Result:
    """Run the load for at least ``seconds``. Raises :class:`InvariantError` or a client's error."""
    broker = BrokerProcess(folder / "logs", tls_in(folder), **SETTINGS)
    # Memory is measured, so the broker must not share any with a process that forked it.
    broker.program = ["-m", "cursus.cli.main"] if mutant is None else [mutants.__file__, mutant]
    run = Run(broker, seconds, restarts, seed)
    with (folder / "broker.log").open("ab") as broker.log, broker:
        asyncio.run(run.run())
    alarms = _ALARM.findall((folder / "broker.log").read_text())
    check_invariant(
        "answer", not alarms, f"the broker has logged {len(alarms)} errors: {alarms[:3]}"
    )
    bank_audit.check_with_sql(run.served, broker.log_dir, folder / "bank.db")
    return Result(run.load.counts, run.samples)


def _row(name: str, values: Iterable[float]) -> None:
    print(f"{name:>12}" + "".join(f"{value:>14,.0f}" for value in values))


def _report(result: Result, seconds: float) -> None:
    for name, count in sorted(result.counts.items(), key=lambda item: item[0].lower()):
        print(f"{count:>12,}  {name}")
    samples = result.samples
    print(f"\nThe steady phase of the broker, in medians of {len(samples)} samples:\n")
    print(f"{'second':>12}{'memory, KiB':>14}{'descriptors':>14}{'threads':>14}")
    step = max(1, len(samples) // 10)
    for first in range(0, len(samples) - step + 1, step):
        _row(str(first), usage.medians(samples[first : first + step]))
    if len(samples) >= usage.FEWEST:
        early, late = usage.early_and_late(samples)
        _row("growth", [after - before for before, after in zip(early, late, strict=True)])
        _row("tolerance", usage.TOLERANCE)
    print(f"\nThe broker and its clients used {sum(os.times()[:4]) / seconds:.2f} cores.")


def main(argv: list[str] | None = None) -> int:
    """Run the campaign. Keep the files of a run that fails."""
    parser = argparse.ArgumentParser(description=__doc__.partition(".")[0])
    parser.add_argument("--minutes", type=float, default=15, help="default: 15")
    parser.add_argument("--restarts", type=int, default=10, help="before the steady phase")
    parser.add_argument("--seed", type=int, default=1, help="for the choices of the clients")
    parser.add_argument("--mutant", choices=mutants.FAULTS, help="a fault that must be noticed")
    options = parser.parse_args(argv)
    if not 0 < options.minutes < float("inf") or options.restarts < 0:
        parser.error("--minutes must be above 0, and --restarts at least 0")
    folder = Path(tempfile.mkdtemp(prefix="cursus-soak-"))
    logging.basicConfig(filename=folder / "clients.log", format="%(asctime)s %(message)s")
    print(f"Mixed load for {options.minutes:g} minutes in {folder}", flush=True)
    began = time.monotonic()
    try:
        result = soak(folder, options.minutes * 60, options.restarts, options.seed, options.mutant)
        _report(result, time.monotonic() - began)
        has_enough_samples = len(result.samples) >= usage.FEWEST
        leaks = usage.leaks(result.samples) if has_enough_samples else []
        check_invariant("flat", not leaks, "; ".join(leaks))
    except Exception:
        traceback.print_exc()
        print(f"The log directory and the logs remain in {folder}.")
        given = [f"--{name} {value}" for name, value in vars(options).items() if value is not None]
        print(format_failure(options.seed, f"campaigns.soak.campaign {' '.join(given)}"))
        return 1
    shutil.rmtree(folder)
    print("All answers agree with the ledger.")
    if has_enough_samples:
        print("Memory, descriptors and threads stayed flat.")
    else:
        print(f"Leaks were not checked, because the steady phase was under {usage.FEWEST} seconds.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
