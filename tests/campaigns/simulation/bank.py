"""Simulate a bank on the real client and the whole broker, on one loop in virtual time.

The bank (``bank_clients.py``) tests transactions and event streams. ``campaign.py --bank`` and
``test_bank.py`` call :func:`simulate_bank` for each seed.

Connections break at any byte, so requests and answers get lost. The broker is killed, its disk
fails, and the power goes at any operation of the disk, also during a start. The applications live
on. In the odd seeds, the topic of the orders grows four times, and its group with it.
After every start, an audit runs before the applications can connect again. At the end, SQL on
the built database must reach the same results.
"""

import asyncio
import errno
import gc
import os
import random
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from unittest.mock import patch

from campaigns.crash.harness import _without_undeclared_partitions, write_tree
from campaigns.crash.memory import ROOT, MemoryFileSystem, Tree
from campaigns.crash.operations import OUT_OF_RANGE
from campaigns.crash.tails import list_changed_records, list_refused_tails
from campaigns.simulation.applications import ClientEndpoint
from campaigns.simulation.bank_audit import (
    BankLedger,
    CommittedData,
    check_with_sql,
    read_committed_data,
)
from campaigns.simulation.bank_clients import BankClients, open_bank
from campaigns.simulation.host import FaultSchedule, PowerLossError, SimulatedHost
from campaigns.simulation.ledger import InvariantError, check_invariant, check_nothing_is_missing
from campaigns.simulation.network import SimulatedConnection
from campaigns.simulation.network_clients import SETTINGS
from campaigns.simulation.run import BUSY, Report
from cursus.broker.runtime import Runtime
from cursus.broker.settings import Settings, UpkeepSettings
from cursus.client import Client
from cursus.client.network.address import Address
from cursus.client.network.connection import BrokerConnection as ClientLink
from cursus.formats.metadata import journal as transaction_journal
from cursus.server.context.services import Services
from cursus.server.network.connection import Connection
from cursus.server.network.connections import Clients as Server
from cursus.settings.load import load
from cursus.storage.disk.durable import Operation
from cursus.storage.disk.executor import DoneCallback, Job

CONFIG = load(
    SETTINGS
    | {
        "consumer_session_timeout_ms": "400",
        "consumer_heartbeat_check_ms": "200",
    }
).config
STORAGE = replace(
    BUSY,
    log=replace(BUSY.log, log_segment_roll_ms=3_600_000),
    upkeep=UpkeepSettings(transaction_timeout_ms=500),
)
#: Virtual seconds after which no more accidents begin.
STORMY_SECONDS = 4.0
#: A killed broker leaves tasks behind.
_DEAD_TASK = "Task was destroyed but it is pending"


class Machine:
    """The broker's machine. ``down`` is set when the broker has died."""

    def __init__(self, host: SimulatedHost, report: Report, settings: Settings) -> None:
        self.host = host
        self.settings = settings
        self.report = report
        self.down = asyncio.Event()
        self.links: list[SimulatedConnection] = []
        #: Can the applications connect?
        self.listens = False
        #: Number of disk operations until the power goes, and until one fails.
        self.power = self.failure = -1
        #: Has the disk failed since the last loss of power, or ever?
        self.failed = self.ever_failed = False
        self._dark = False
        self._incarnation: object = None
        self.install({})

    def install(self, tree: Tree) -> None:
        """Give the machine a disk with these files."""
        host = self.host
        host.tree = tree
        host.disk = MemoryFileSystem(tree, self._observe, clock=host.now_ns())
        self._dark = self.failed = False

    @property
    def is_reboot_advised(self) -> bool:
        """Has the broker said that a restart is not enough? The operator then follows it."""
        return self.storage._unsafe_paths.count > 0

    def count(self, what: str) -> None:
        """Count an injected fault."""
        self.report.counts[what] += 1
        self.report.history.append(f"{self.host.time:.4f} {what}")

    def _observe(self, operation: Operation) -> None:
        if not self._dark and self.host.take_checksums(operation, may_fail=self.listens):
            return
        self.power -= 1
        self.failure -= 1
        if self.power == 0:
            self.cut_power()
        if self._dark:
            raise PowerLossError
        if self.failure == 0:
            self.failed = self.ever_failed = True
            self.count(f"failed {operation.kind}")
            self.report.history.append(operation.path)
            raise OSError(errno.EIO, os.strerror(errno.EIO), operation.path)

    def cut_power(self) -> None:
        """End the broker, and lose what was not synced."""
        self.count("power lost")
        self._dark = True
        self.kill()

    def kill(self) -> None:
        """End the broker. Its files stay as they are."""
        self._incarnation, self.listens = None, False
        for link in self.links:
            link.cut()
        self.links.clear()
        self.down.set()

    async def start(self) -> None:
        """Start a broker. After a loss of power, use a disk that this loss may have left."""
        trees: Iterator[Tree | None] = iter([None])
        if self._dark:
            trees = self.host.left_by_power_loss()
        for tree in trees:
            if tree is not None:
                self.install(tree)
            executor, found = self._new_life(), self.host.disk.tree()
            runtime = await Runtime.start(ROOT, self.settings, self.host.machine(), door=executor)
            if runtime.diagnostics is not None and runtime.diagnostics.code == OUT_OF_RANGE:
                self.count("empty logs of an interrupted growth removed")
                self.install(found := _without_undeclared_partitions(found))
                machine = self.host.machine()
                runtime = await Runtime.start(ROOT, self.settings, machine, door=executor)
            changed = list_changed_records(runtime.plan)
            check_invariant("starts", not changed, f"a false alarm: {changed}")
            if runtime.storage is not None:
                break
            assert runtime.diagnostics is not None
            excused = any(list_refused_tails(found, runtime.plan)) or self.ever_failed
            check_invariant("starts", excused, str(runtime.diagnostics))
        check_invariant(
            "starts", runtime.storage is not None, "no disk that the crash has left is accepted"
        )
        check_nothing_is_missing(runtime.plan, found)
        host, self.storage = self.host, runtime.storage
        self._server = Server(Services(CONFIG, runtime.storage, host.loop, executor, host.rng))
        await self.storage.lifecycle.grow_groups(self.storage.groups.states)  # as the server does

    def _new_life(self) -> Callable[[Job, DoneCallback], None]:
        incarnation = self._incarnation = object()

        def executor(job: Job, done: DoneCallback) -> None:
            """Run a file job, unless its broker has died."""

            def run() -> object:
                with suppress(PowerLossError):
                    return job() if self._incarnation is incarnation else None

            self.host.executor(
                run, lambda *result: done(*result) if self._incarnation is incarnation else None
            )

        return executor

    async def dial(self, _address: Address, make_link: Callable[[], ClientLink], _s: float) -> None:
        """Connect an application."""
        await asyncio.sleep(self.host.rng.expovariate(3000))
        if not self.listens:
            raise ConnectionRefusedError(111, "nobody listens")
        await self.dial_inside(_address, make_link, _s)

    async def dial_inside(
        self, _a: Address, make_link: Callable[[], ClientLink], _s: float
    ) -> None:
        """Connect the audit, which runs before the applications are admitted."""
        near, host = ClientEndpoint(make_link()), self.host
        near.link = SimulatedConnection(host.loop, host.rng, Connection(self._server), near.receive)
        self.links.append(near.link)
        near.protocol.connection_made(near)


class Bank:
    """One seeded run of the bank: its applications, the broker's restarts, and the audits."""

    settings = STORAGE

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.report = Report(seed)
        self.book = BankLedger(counts=self.report.counts)
        self.host = SimulatedHost(self.rng, {}, 0.0, FaultSchedule())
        self.machine = Machine(self.host, self.report, self.settings)
        self._calm = False

    def run(self) -> Report:
        """Run the seed. The report contains the violation, if there is one."""
        host, report = self.host, self.report
        try:
            found = host.loop.run(self._main())
            errors = [text for text in host.errors if not text.startswith(_DEAD_TASK)]
            check_invariant("answer", not errors, "; ".join(errors))
            self._check_database(found)
            report.requests = len(self.book.orders) + len(self.book.events)
            report.trace = repr((host.time, found))
        except InvariantError as error:
            report.violation = str(error)
        except Exception as error:  # whatever else is raised here is also a violation
            report.violation = f"answer: {type(error).__name__}: {error}"
        self.machine.kill()
        host.loop.run(self._end_tasks())
        host.end()
        return report

    def _check_database(self, found: CommittedData) -> None:
        with tempfile.TemporaryDirectory(prefix="bank-") as folder:
            log_dir = Path(folder, "logs")
            log_dir.mkdir()
            write_tree(self.host.disk.tree(), log_dir)
            check_with_sql(found, log_dir, Path(folder, "bank.db"))

    @staticmethod
    async def _end_tasks() -> None:
        """Let the tasks that a violation has left run their ``finally`` blocks."""
        for _ in range(10):
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.sleep(0.01)

    def _client(self) -> Client:
        # With the short time limit, calls give up while the broker is away.
        timeout = self.rng.choice([0.3, 4.0])
        return Client("bank:9000", timeout=timeout, dial=self.machine.dial, random=self.rng)

    def _inside(self) -> Client:
        return Client("bank:9000", dial=self.machine.dial_inside, random=self.rng)

    async def _main(self) -> CommittedData:
        rng, machine = self.rng, self.machine
        await machine.start()
        async with self._inside() as client:
            await open_bank(client)
        machine.listens = True
        staff = BankClients(self._client, rng, self.book.note, lambda: machine.ever_failed)
        # Now and then two tellers have the same ID, like a worker and its replacement.
        tellers = [staff.teller(f"teller-{rng.randrange(6)}") for _ in range(rng.randint(1, 2))]
        endless = [asyncio.ensure_future(work) for work in (*tellers, staff.teller("last"))]
        reader, accidents = map(asyncio.ensure_future, (staff.reader(), self._accidents()))
        customers = [staff.customer(f"customer-{rng.randrange(4)}", 4) for _ in range(3)]
        if rng.random() < 0.25:  # a time-out needs a broker that lives for a second
            customers.append(staff.sleeper())
        if self.report.seed % 2:
            customers.append(staff.manager(most=6))
        work = asyncio.gather(*customers, *(staff.writer(6) for _ in range(3)))
        await self._until(work, *endless, reader, accidents)
        staff.calm = self._calm = True
        await self._until(accidents, *endless, reader)
        await self._cancel(*endless[:-1])
        await self._until(asyncio.ensure_future(self._drained()), endless[-1], reader)
        await self._cancel(endless[-1], reader)
        machine.cut_power()
        return await self._recover()

    @staticmethod
    async def _until(wanted: asyncio.Future[object], *others: asyncio.Future[object]) -> None:
        """Wait for ``wanted``, and raise the error of any task."""
        tasks = [wanted, *others]
        done, _ = await asyncio.wait(tasks, timeout=120, return_when=asyncio.FIRST_COMPLETED)
        for task in filter(done.__contains__, tasks):
            task.result()
        check_invariant("answer", wanted.done(), "the work is not done after two minutes")

    @staticmethod
    async def _cancel(*tasks: asyncio.Future[object]) -> None:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    async def _drained(self) -> None:
        async with self._inside() as client:
            while (await read_committed_data(client)).pending:
                await asyncio.sleep(0.5)

    # -- accidents -------------------------------------------------------------------------

    async def _accidents(self) -> None:
        """Crash and restart the broker repeatedly, until the work is done or the time is up."""
        rng, machine = self.rng, self.machine
        while not self._calm and self.host.time < STORMY_SECONDS:
            machine.power = rng.randrange(1, 250) if rng.random() < 0.7 else -1
            machine.failure = rng.randrange(1, 150) if rng.random() < 0.2 else -1
            end = self.host.time + rng.choice([0.1, 0.4, 1.5]) * rng.uniform(0.5, 1)
            while self.host.time < end and not machine.down.is_set():
                machine.links[:] = [link for link in machine.links if not link.is_closing()]
                if machine.links:
                    rng.choice(machine.links).cut()
                    self.report.counts["connections cut"] += 1
                with suppress(TimeoutError):
                    await asyncio.wait_for(machine.down.wait(), rng.expovariate(50))
            machine.failure = -1
            if machine.down.is_set():
                pass
            elif machine.is_reboot_advised or rng.random() < 0.4:
                machine.cut_power()
            else:
                machine.count("killed after a disk error" if machine.failed else "killed")
                machine.kill()
            await asyncio.sleep(rng.uniform(0.01, 0.3))
            machine.power = rng.randrange(1, 40) if rng.random() < 0.2 else -1
            await self._recover()
            machine.listens = True
        while not self._calm:
            await asyncio.sleep(0.1)

    async def _recover(self) -> CommittedData:
        """Start the broker until it survives its start, and audit it."""
        machine = self.machine
        while True:
            machine.down.clear()
            starting, down = map(asyncio.ensure_future, (machine.start(), machine.down.wait()))
            await asyncio.wait([starting, down], return_when=asyncio.FIRST_COMPLETED)
            down.cancel()
            if not machine.down.is_set():
                starting.result()
                break
            starting.cancel()
            machine.count("power lost during a start")
        machine.power = -1
        async with self._inside() as client:
            found = await read_committed_data(client)
        self.book.check(found)
        return found


def simulate_bank(seed: int) -> Report:
    """Run one seed."""
    return run_seed(Bank(seed))


def run_seed(bank: Bank) -> Report:
    """Run a bank so that its seed decides everything."""
    # Every start reads the same frames again, which would take half of the time.
    remembering = lru_cache(None)(transaction_journal.decode)
    # The collector would end the tasks of dead brokers at moments that the seed does not decide.
    gc.disable()
    try:
        with patch.object(transaction_journal, "decode", remembering):
            return bank.run()
    finally:
        gc.enable()
