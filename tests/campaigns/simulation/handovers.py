"""Simulate a group of real consumers whose members come, go and fail, in virtual time.

``campaign.py --handovers`` and ``test_handovers.py`` call :func:`simulate_handovers` for each seed.
The broker and the consumers have their default times. A third of the seeds are *gentle*: members
only join and leave, and the broker restarts. The others also kill members, let applications hang,
and lose responses. These invariants must hold:

*reader*    after each change, every partition has a reader within the stated time
*missed*    the group processes every record
*repeated*  in a gentle seed, it processes none twice or out of order, and no two members work on
            one partition at once
"""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

from campaigns.simulation import bank
from campaigns.simulation.host import FaultSchedule, SimulatedHost
from campaigns.simulation.ledger import InvariantError, check_invariant
from campaigns.simulation.run import Report
from cursus.broker.settings import UpkeepSettings
from cursus.client import Client, CommitFenced, Consumer, CursusError, Producer
from cursus.settings.load import load
from cursus.wire.frame import Command

CONFIG = load({"storage_min_free_bytes": "0", "storage_min_free_percent": "0"}).config
STORAGE = replace(bank.STORAGE, upkeep=UpkeepSettings())
#: The stated times: ``handover_timeout``, and the session timeout with its check.
HANDOVER, SESSION = 10.0, 15.0
#: For reconnecting, for the joins, and for the work on a few records.
SLACK = 4.0
LOST_COMMANDS = (Command.JOIN_GROUP, Command.SYNC_GROUP, Command.BATCH_COMMIT, Command.HEARTBEAT)


class Worker:
    """A process with one member, which commits automatically or after each batch."""

    def __init__(self, group: Group) -> None:
        self._group, rng = group, group.rng
        self.is_stopping = self.is_dead = False
        #: Set while the application hangs in its handler.
        self.hangs = False
        self.lost_responses: list[Command] = []
        self.has_started = asyncio.Event()
        self._links = []
        self._is_manual, self._push = rng.random() < 0.4, rng.random() < 0.3
        self.task = asyncio.ensure_future(self._work())

    async def _dial(self, address, make_link, seconds) -> None:
        def make_lossy_link():
            link = make_link()
            dispatch = link._dispatch_reply

            def receive(reply):
                if reply.command in self.lost_responses:
                    self.lost_responses.remove(reply.command)
                    link.abort()
                elif link._close_reason is None:
                    dispatch(reply)

            link._dispatch_reply = receive
            self._links.append(link)
            return link

        if self.is_dead:
            raise ConnectionRefusedError(111, "the process is dead")
        await self._group.machine.dial(address, make_lossy_link, seconds)

    def kill(self) -> None:
        self.is_dead = True
        for link in self._links:
            link.abort()
        self.task.cancel()

    async def _work(self) -> None:
        group, commit = self._group, None if self._is_manual else 5.0
        async with Client("broker", dial=self._dial, random=group.rng) as client:
            self.consumer = Consumer(client, "t", group="g", commit=commit, push=self._push)
            async with self.consumer:
                self.has_started.set()
                while not self.is_stopping:
                    try:
                        records = await self.consumer.get_many(0.5, max_records=5)
                    except TimeoutError:
                        continue
                    for record in records:
                        await group.process(self, record)
                    if self._is_manual:
                        await self._commit()

    async def _commit(self) -> None:
        try:
            await self.consumer.commit()
        except CommitFenced:
            check_invariant("repeated", not self._group.is_gentle, "a commit was fenced")


class Group:
    """One seeded run: the broker, a producer, the workers and their ledger."""

    def __init__(self, seed: int) -> None:
        self.rng, self.report = random.Random(seed), Report(seed)
        self.is_gentle = seed % 3 == 0
        self.host = SimulatedHost(self.rng, {}, 0.0, FaultSchedule())
        self.machine = bank.Machine(self.host, self.report, STORAGE)
        self.partitions = self.rng.choice([1, 2, 5, 8])
        self.workers: list[Worker] = []
        self._processed: dict[int, list[int]] = defaultdict(list)
        self._busy: dict[int, Worker] = {}
        #: Until when partitions may wait for a member that is gone.
        self._session_end = 0.0

    async def process(self, worker: Worker, record) -> None:
        other = self._busy.setdefault(record.partition, worker)
        check_invariant("repeated", other is worker or not self.is_gentle, f"two on {record}")
        try:
            await asyncio.sleep(self.rng.expovariate(20))
            while worker.hangs:
                await asyncio.sleep(0.1)
        finally:
            self._busy.pop(record.partition, None)
        if not worker.is_dead:
            self._processed[record.partition].append(record.offset)

    async def _restart_broker(self) -> None:
        self.machine.kill()
        await asyncio.sleep(self.rng.choice([0.1, 2]))
        await self.machine.start()
        self.machine.listens = True
        await asyncio.sleep(1.5)  # a new member that comes before all old ones cannot wait for them

    async def _change(self, *, is_settled: bool) -> None:
        """Make one change. ``is_settled`` says that no handover is running."""
        rng, kinds = self.rng, ["join", "join", "leave", "restart"]
        kind = rng.choice(kinds if self.is_gentle else [*kinds, "kill", "hang", "lose"])
        worker = rng.choice(self.workers)
        if len(self.workers) == 1 and kind in {"leave", "kill"}:
            kind = "join"
        self.machine.count(kind)
        if kind == "leave":
            worker.is_stopping, worker.hangs = True, False
            self.workers.remove(worker)
            await worker.task
            return
        if kind == "kill":
            worker.kill()
            self.workers.remove(worker)
            self._session_end = self.host.time + SESSION
            return
        if kind == "restart":
            await self._restart_broker()
            # A partition that was between two members stays reserved, because nobody claims it.
            if not is_settled:
                self._session_end = self.host.time + SESSION
            return
        if kind == "hang":
            worker.hangs = True
            await asyncio.sleep(1)
        elif kind == "lose":
            worker.lost_responses += rng.choices(LOST_COMMANDS, k=3)
        self.workers.append(Worker(self))
        await self.workers[-1].has_started.wait()

    async def _check_readers(self) -> None:
        """Wait until each partition is read by the member to which the broker assigns it."""
        deadline = max(self.host.time, self._session_end) + SLACK
        if any(worker.hangs for worker in self.workers):  # an expiry can begin a handover
            deadline += HANDOVER
        while True:
            readers = defaultdict(list)
            for worker in self.workers:
                if worker.task.done():
                    worker.task.result()
                for partition in worker.consumer.status():
                    readers[partition].append(partition in worker.consumer.assignment.partitions)
            generations = {worker.consumer.assignment.generation for worker in self.workers}
            if len(generations) == 1 and all(readers[n] == [True] for n in range(self.partitions)):
                return
            check_invariant("reader", self.host.time < deadline, f"readers: {dict(readers)}")
            await asyncio.sleep(0.1)

    async def _produce(self, client: Client) -> None:
        # It stands for another process, so the workers' commits must not wait for it.
        async with Producer(client, hold_commits=False) as producer:
            while self.workers:
                with suppress(CursusError):
                    await producer.send("t", "x", partition=self.rng.randrange(self.partitions))
                await asyncio.sleep(self.rng.expovariate(5))

    async def main(self) -> None:
        await self.machine.start()
        self.machine.listens = True
        async with Client("broker", dial=self.machine.dial, random=self.rng) as client:
            await client.create_topic("t", self.partitions)
            self.workers.append(Worker(self))
            await self.workers[0].has_started.wait()
            producing = asyncio.ensure_future(self._produce(client))
            for _ in range(4):
                for number in range(self.rng.randint(1, 3)):  # later ones hit running handovers
                    await asyncio.sleep(self.rng.expovariate(5))
                    await self._change(is_settled=number == 0)
                await self._check_readers()
                for worker in self.workers:
                    worker.hangs = False
                await asyncio.sleep(self.rng.expovariate(1))
            workers, self.workers = self.workers, []
            await producing
            await self._check_ledger([log.latest for log in await client.offsets("t")])
            for worker in workers:
                worker.is_stopping = True
            await asyncio.gather(*(worker.task for worker in workers))

    async def _check_ledger(self, ends: list[int]) -> None:
        deadline = self.host.time + 60
        for partition, end in enumerate(ends):
            while missed := set(range(end)).difference(self._processed[partition]):
                check_invariant("missed", self.host.time < deadline, f"{partition}: {missed}")
                await asyncio.sleep(0.5)
            found = self._processed[partition]
            is_exact = found == list(range(end))
            check_invariant("repeated", is_exact or not self.is_gentle, f"{partition}: {found}")
        self.report.requests = sum(ends)


def simulate_handovers(seed: int) -> Report:
    """Run one seed. The report contains the violation, if there is one."""
    group = Group(seed)
    try:
        with patch.object(bank, "CONFIG", CONFIG):
            group.host.loop.run(group.main())
    except InvariantError as error:
        group.report.violation = str(error)
    group.machine.kill()
    group.host.loop.run(bank.Bank._end_tasks())
    group.host.end()
    return group.report
