"""Simulate producers and consumers that use the real client while the broker is restarted.

``test_applications.py`` calls :func:`simulate` for each seed.

Everything runs on one loop in virtual time: the broker on its disk in memory, the client of
``cursus.client`` over connections in memory that break at any byte. A killed broker leaves its
files as they are, as a process does. Its successor opens them.

What the client said is compared with the log at the end::

    receipt          the record is there, at this offset
    NotAccepted      it is not there
    OutcomeUnknown   it is there once or not at all
    idempotent       every record is there once
    a group          has got every record
    every call       has ended within its deadline
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from campaigns.simulation.host import FaultSchedule, SimulatedHost
from campaigns.simulation.ledger import check_invariant, check_nothing_is_missing
from campaigns.simulation.network import SimulatedConnection
from campaigns.simulation.network_clients import SETTINGS
from campaigns.simulation.run import BUSY, ROOT
from cursus.broker.runtime import Runtime
from cursus.client import Client, Consumer, NotAccepted, OutcomeUnknown, Producer
from cursus.client.network.address import Address
from cursus.client.network.connection import BrokerConnection as ClientLink
from cursus.server.context.services import Services
from cursus.server.network.connection import Connection
from cursus.server.network.connections import Clients as Server
from cursus.settings.load import load
from cursus.storage.disk.executor import DoneCallback, Job

PARTITIONS = 3
TIMEOUT = 4.0


class Broker:
    """A process that can be killed; its successor opens the same files."""

    def __init__(self, host: SimulatedHost) -> None:
        self.host = host
        self.links: dict[SimulatedConnection, None] = {}
        self._is_alive: list[bool] = [False]
        #: Can somebody connect? Not while it starts, or they would meet its predecessor.
        self.listens = False

    async def start(self) -> None:
        """Start on the files that are there."""
        self._is_alive[0] = False  # of a start that was cancelled
        is_alive = self._is_alive = [True]

        def executor(job: Job, done: DoneCallback) -> None:
            """Run a file job, unless its process has been killed."""
            if is_alive[0]:
                self.host.executor(
                    lambda: job() if is_alive[0] else None,
                    lambda result, error: done(result, error) if is_alive[0] else None,
                )

        machine, found = self.host.machine(), self.host.disk.tree()
        runtime = await Runtime.start(ROOT, BUSY, machine, door=executor)
        check_invariant("starts", runtime.storage is not None, str(runtime.plan.first_cause))
        assert runtime.storage is not None
        check_nothing_is_missing(runtime.plan, found)
        config, loop = load(SETTINGS).config, self.host.loop
        services = Services(config, runtime.storage, loop, executor, self.host.rng)
        self._server = Server(services)
        self._runtime = runtime
        self.listens = True

    def kill(self) -> None:
        """End the process between two of its steps."""
        self._is_alive[0] = self.listens = False
        self.cut(self.links)

    def cut(self, links: Iterable[SimulatedConnection]) -> None:
        """Break connections."""
        for link in list(links):
            link.cut()
            self.links.pop(link, None)

    async def dial(self, _address: Address, make_link: Callable[[], ClientLink], _s: float) -> None:
        """Connect a client, as ``loop.create_connection`` does."""
        await asyncio.sleep(self.host.rng.expovariate(3000))
        if not self.listens:
            raise ConnectionRefusedError(111, "nobody listens")
        near = ClientEndpoint(make_link())
        link = near.link = SimulatedConnection(
            self.host.loop, self.host.rng, Connection(self._server), near.receive
        )
        self.links[link] = None
        near.protocol.connection_made(near)


class ClientEndpoint(asyncio.Transport):
    """The client's end of a connection in memory."""

    def __init__(self, protocol: ClientLink) -> None:
        super().__init__()
        self.protocol = protocol
        self.link: SimulatedConnection
        self._over = False

    def receive(self, data: bytes) -> None:
        """Receive bytes from the broker. An empty value means that the connection has ended."""
        if self._over:
            return
        if not data:
            self.protocol.eof_received()
            self._end()
        while data and not self._over:
            room = self.protocol.get_buffer(-1)
            count = min(len(room), len(data))
            room[:count], data = data[:count], data[count:]
            self.protocol.buffer_updated(count)

    def write(self, data: Any) -> None:
        """The client sends something."""
        if not self._over:
            self.link.send(bytes(data))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because this transport has no write buffer."""

    def pause_reading(self) -> None:
        """The client keeps the frames of a stream that arrive early."""

    resume_reading = pause_reading

    def is_closing(self) -> bool:
        """Has the connection ended?"""
        return self._over

    def abort(self) -> None:
        """The client breaks the connection."""
        if not self._over:
            self.link.cut()
            self._end()

    close = abort

    def _end(self) -> None:
        if not self._over:
            self._over = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)


class Applications:
    """Producers and a consumer group, with the results that they have received."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.host = SimulatedHost(self.rng, {}, 0.0, FaultSchedule())
        self.broker = Broker(self.host)
        self.counts: Counter[str] = Counter()
        #: By topic and value: an offset, "not there" or "unknown".
        self.reported: dict[tuple[str, bytes], tuple[int, int] | str] = {}
        self.read: defaultdict[int, list[int]] = defaultdict(list)
        self.over = False

    def run(self) -> Counter[str]:
        """Run one seed; raises :class:`campaigns.simulation.ledger.InvariantError`."""
        self.host.loop.run(self._main())
        check_invariant("answer", not self.host.errors, "; ".join(self.host.errors))
        self.host.end()
        return self.counts

    def client(self) -> Client:
        """A client of the simulated broker."""
        return Client("broker:9000", timeout=TIMEOUT, dial=self.broker.dial, random=self.rng)

    async def _main(self) -> None:
        await self.broker.start()
        async with self.client() as client:
            for topic in ("once", "plain"):
                await client.create_topic(topic, PARTITIONS)
        members = [asyncio.ensure_future(self._member()) for _ in range(self.rng.randint(1, 4))]
        accidents = asyncio.ensure_future(self._accidents())
        senders = [self._send("once", "all"), self._send("once", "all"), self._send("plain", "1")]
        await asyncio.gather(*senders)
        accidents.cancel()
        await asyncio.wait([accidents])
        if not self.broker.listens:
            await self.broker.start()
        await self._compare(members)

    async def _accidents(self) -> None:
        """Connections break, and the broker is killed and comes back."""
        while True:
            await asyncio.sleep(self.rng.expovariate(20))
            if self.rng.random() < 0.8 and self.broker.links:
                links = list(self.broker.links)
                self.broker.cut([links[self.rng.randrange(len(links))]])
                self.counts["cuts"] += 1
            else:
                self.broker.kill()
                self.counts["kills"] += 1
                await asyncio.sleep(self.rng.uniform(0.01, TIMEOUT / 2 - 0.5))
                await self.broker.start()

    async def _send(self, topic: str, acks: Any) -> None:
        loop, name = asyncio.get_running_loop(), self.rng.getrandbits(32)
        client = self.client()  # connects with the first record
        # It stands for another process, so the members' commits must not wait for it.
        async with Producer(client, acks=acks, hold_commits=False) as producer:
            for number in range(self.rng.randint(20, 60)):
                value = f"{name} {number}".encode()
                started = loop.time()
                reported: tuple[int, int] | str
                try:
                    receipt = await producer.send(topic, value, key=str(number % 7))
                    assert receipt.offset is not None
                    reported = (receipt.partition, receipt.offset)
                except OutcomeUnknown:
                    reported = "unknown"
                except NotAccepted:
                    reported = "not there"
                self.reported[topic, value] = reported
                self.counts[reported if isinstance(reported, str) else "there"] += 1
                check_invariant(
                    "answer", loop.time() - started <= TIMEOUT + 0.2, f"{topic}: a call is late"
                )
                await asyncio.sleep(self.rng.expovariate(60))
        await client.close()

    async def _member(self) -> None:
        """Run a consumer that either stays in the group throughout, or leaves and rejoins."""
        client = self.client()
        while not self.over:
            consumer = Consumer(client, "once", group="g", heartbeat=0.05, commit=0.05)
            try:
                async with consumer:
                    await self._read(consumer, self.rng.choice([10, 100, 10**6]))
            except NotAccepted, OutcomeUnknown:
                self.counts["gave up"] += 1  # the broker was away for most of the deadline
        await client.close()

    async def _read(self, consumer: Consumer, count: int) -> None:
        while count and not self.over:
            try:
                record = await consumer.get(0.5)
            except TimeoutError:
                continue
            self.read[record.partition].append(record.offset)
            count -= 1

    async def _compare(self, members: list[asyncio.Future[None]]) -> None:
        found: defaultdict[tuple[str, bytes], list[tuple[int, int]]] = defaultdict(list)
        everything: dict[int, int] = {}
        async with self.client() as client:
            for topic in ("once", "plain"):
                async with Consumer(client, topic, until="end") as log:
                    async for record in log:
                        found[topic, record.value].append((record.partition, record.offset))
            everything = {item.partition: item.latest for item in await client.offsets("once")}
        for (topic, value), reported in self.reported.items():
            there = found[topic, value]
            text = f"{topic} {value!r}: the client said {reported}, the log has {there}"
            if isinstance(reported, tuple):
                check_invariant("there", there == [reported], text)
            elif reported == "not there":
                check_invariant("there", not there, text)
            check_invariant("once", len(there) <= 1, text)
        until = asyncio.get_running_loop().time() + 60
        while any(set(range(end)) - set(self.read[part]) for part, end in everything.items()):
            check_invariant(
                "delivered", asyncio.get_running_loop().time() < until, "records are not delivered"
            )
            await asyncio.sleep(0.1)
        self.over = True
        await asyncio.gather(*members)


def simulate(seed: int) -> Counter[str]:
    """Run one seed."""
    return Applications(seed).run()
