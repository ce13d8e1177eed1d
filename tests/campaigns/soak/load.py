"""The applications of the soak test, written with the real client.

::

    producers --> events --> followers, a group whose members come and go, a reader of old records
    a producer --> ticks --> a reader of old records, which retention overtakes
    topics that are created, filled, read and deleted
    the bank of the simulation: transactions, exactly-once transfers and event streams

Every application pauses between its steps and never catches up, so the load has an upper limit.
The client hides a restart from producers and consumers, so any error of theirs fails the run.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from support.broker_process import BrokerProcess

from campaigns.simulation import bank_audit
from campaigns.simulation.bank_clients import BankClients, open_bank
from campaigns.simulation.ledger import check_invariant
from campaigns.soak.ledger import SEGMENT_BYTES, Ledger
from cursus.client import (
    Client,
    Conflict,
    ConnectionFailed,
    Consumer,
    OutcomeUnknown,
    Producer,
    Unavailable,
)

GROUP = "readers"
#: Seconds after which a wait counts as a hang.
PATIENCE = 120.0


class Load:
    """The ledgers, and the applications that keep them."""

    def __init__(self, broker: BrokerProcess, rng: random.Random) -> None:
        self.broker = broker
        self.rng = rng
        self.events = Ledger("events", 4, 300, retention_bytes=2 << 20)
        self.ticks = Ledger("ticks", 1, 8000, retention_bytes=3 * SEGMENT_BYTES)
        self.book = bank_audit.BankLedger()
        self.counts = self.book.counts
        #: Increases when a restart begins and when it ends, so it is odd during a restart.
        self.phase = 0
        #: When this is True, the applications that write finish their step and return.
        self.over = False
        #: Held while a topic is created or deleted. A crash at that time can leave a directory
        #: that an operator must remove (docs/failures.md), so ``kill -9`` waits for this lock.
        self.changing_topics = asyncio.Lock()
        self.bank = _PacedStaff(self)
        self._serial = itertools.count()

    def client(self, compression: str = "none") -> Client:
        """Return a client that connects on first use."""
        broker = self.broker
        return Client(broker.address, tls=broker.tls, timeout=PATIENCE, compression=compression)

    async def pause(self, mean: float) -> None:
        """Sleep for about ``mean`` seconds."""
        await asyncio.sleep(mean * self.rng.uniform(0.5, 1.5))

    def restarted_since(self, phase: int) -> bool:
        """Was the broker down at any time since :attr:`phase` had this value?"""
        return self.phase != phase or phase % 2 == 1

    @contextmanager
    def excused_by_restart(self, *kinds: type[Exception]) -> Iterator[None]:
        """Ignore these errors, but only if the broker was restarted during the block."""
        before = self.phase
        try:
            yield
        except kinds:
            if not self.restarted_since(before):
                raise
            self.counts["interrupted by a restart"] += 1

    async def prepare(self) -> None:
        """Create the topics and the groups."""
        async with self.client() as client:
            await open_bank(client)
            for item in (self.events, self.ticks):
                await client.create_topic(
                    item.topic, item.partitions, retention_bytes=item.retention_bytes
                )
            await client.register_group(GROUP, self.events.topic)

    # -- writers ---------------------------------------------------------------------------

    async def produce(self, ledger: Ledger, steps: int, compression: str = "none") -> None:
        """Send a batch about three times a second, with one producer."""
        me = next(self._serial)
        async with (
            self.client(compression) as client,
            Producer(client, hold_commits=False) as producer,
        ):
            for _ in range(steps):
                if self.over:
                    break
                # The broker has another code path for large batches.
                large = ledger is self.events and self.rng.random() < 0.15
                await self._send(producer, me, ledger, 64 if large else self.rng.randint(1, 8))
                await self.pause(0.3)

    async def _send(self, producer: Producer, me: int, ledger: Ledger, count: int) -> None:
        partition, deliveries = self.rng.randrange(ledger.partitions), {}
        for _ in range(count):
            number, value = ledger.new_record(me, partition)
            deliveries[number] = await producer.put(ledger.topic, value, partition=partition)
        for number, delivery in deliveries.items():
            receipt = await delivery
            ledger.stored(number, receipt.partition, receipt.offset)
        self.counts["records acknowledged"] += count

    async def use_a_topic_once(self) -> None:
        """Create a topic, fill it, read it in a group, and delete it."""
        me = next(self._serial)
        ledger = Ledger(f"brief-{me}", 2, 100, retention_bytes=1 << 20)
        async with self.client() as client:
            async with self.changing_topics:
                await client.create_topic(ledger.topic, ledger.partitions)
            async with Producer(client, hold_commits=False) as producer:
                await self._send(producer, me, ledger, 5)
            async with Consumer(client, ledger.topic, group=ledger.topic) as consumer:
                for _ in range(5):
                    record = await consumer.get(PATIENCE)
                    ledger.read_in_group(record.partition, record.offset, record.value)
            ledger.close()
            async with self.changing_topics, asyncio.timeout(PATIENCE):
                while ledger.topic in await client.topics():
                    # If the member could not leave in time, it stays until its session expires.
                    try:
                        with self.excused_by_restart(OutcomeUnknown):
                            await client.delete_topic(ledger.topic, missing_ok=True)
                    except Conflict as error:
                        check_invariant("answer", error.code == "topic_delete_blocked", str(error))
                        await self.pause(0.5)
            check_invariant(
                "dead", ledger.topic not in await client.groups(), "a group outlives its topic"
            )
        self.counts["topics deleted"] += 1

    # -- readers ---------------------------------------------------------------------------

    async def follow(self, due: list[int], push: bool) -> None:
        """Read all events until cancelled. ``due`` has the next offset of each partition."""
        async with (
            self.client() as client,
            Consumer(client, self.events.topic, start=0, reset="error", push=push) as consumer,
        ):
            async for record in consumer:
                self.events.read(
                    record.partition, due[record.partition], record.offset, record.value
                )
                due[record.partition] += 1
                self.counts["records read"] += 1

    async def be_a_member(self, seconds: float | None) -> None:
        """Read events in the group for some time. Sometimes vanish without leaving it."""
        ledger = self.events

        def rebalanced(*_partitions: object) -> None:
            self.counts["rebalances"] += 1

        async with self.client() as client:
            consumer = Consumer(
                client, ledger.topic, group=GROUP, reset="error", commit=0.5, heartbeat=0.5,
                on_rebalance=rebalanced,
            )  # fmt: skip
            await consumer.start()
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    async for record in consumer:
                        ledger.read_in_group(record.partition, record.offset, record.value)
                        self.counts["records read in the group"] += 1
            for partition, status in consumer.status().items():
                ledger.committed(partition, status.committed)
            if self.rng.random() < 0.2:
                await consumer.close(timeout=0)
                self.counts["members that vanished"] += 1

    async def check_offsets(self, client: Client) -> None:
        """Ask for the ends of the partitions and for the committed offsets."""
        for ledger in (self.events, self.ticks):
            before = ledger.known()
            ledger.listed(await client.offsets(ledger.topic), before)
        for partition, marks in enumerate(self.events.known()):
            offset = await client.committed(GROUP, self.events.topic, partition)
            self.events.committed(partition, offset, at_least=marks.committed)
        self.counts["records removed by retention"] = sum(
            marks.start for marks in self.events.marks + self.ticks.marks
        )

    async def reread(self, client: Client, ledger: Ledger, partition: int, due: int) -> None:
        """Read from offset ``due`` to the end. Only retention may have removed records."""
        end = ledger.marks[partition].end
        while due < end:
            try:
                async with Consumer(
                    client, ledger.topic, partitions=[partition], start=due, until="end",
                    reset="error",
                ) as consumer:  # fmt: skip
                    async for record in consumer:
                        ledger.read(partition, due, record.offset, record.value)
                        due += 1
                        self.counts["records read again"] += 1
            except Conflict as error:
                await self.check_offsets(client)
                start = ledger.marks[partition].start
                check_invariant(
                    "there", error.code == "OFFSET_OUT_OF_RANGE" and due < start, str(error)
                )
                due = start
                self.counts["readers overtaken by retention"] += 1
            else:
                check_invariant(
                    "there", due >= end, f"{ledger.topic}/{partition} ends at {due}, not {end}"
                )

    async def read_old_records(self) -> None:
        """Read the last records of a partition. The oldest ticks are often gone already."""
        ledger, most = self.rng.choice([(self.events, 1000), (self.ticks, 100)])
        partition = self.rng.randrange(ledger.partitions)
        first = max(0, ledger.marks[partition].end - self.rng.randint(1, most))
        async with self.client() as client:
            await self.check_offsets(client)
            await self.reread(client, ledger, partition, first)

    async def audit(self) -> None:
        """Read all records that retention has kept."""
        async with self.client() as client:
            await self.check_offsets(client)
            for ledger in (self.events, self.ticks):
                for partition, marks in enumerate(ledger.marks):
                    await self.reread(client, ledger, partition, marks.start)


class _PacedStaff(BankClients):
    """The bank at a slower pace. Only a restart excuses a lost answer or connection."""

    def __init__(self, load: Load) -> None:
        super().__init__(load.client, load.rng, load.book.note)
        self._load = load

    async def _pause(self, mean: float) -> None:
        await self._load.pause(15 * mean)

    @contextmanager
    def _surviving(self) -> Iterator[None]:
        before = self._load.phase
        with super()._surviving():
            try:
                yield
            except (ConnectionFailed, OutcomeUnknown, Unavailable) as error:
                check_invariant(
                    "answer", self._load.restarted_since(before), f"{error!r} without a restart"
                )
                raise


async def until(condition: Callable[[], object], what: str) -> None:
    """Wait for a condition. ``what`` completes the sentence "waited in vain until"."""
    with suppress(TimeoutError):
        async with asyncio.timeout(PATIENCE):
            while not condition():
                await asyncio.sleep(0.1)
    check_invariant("answer", bool(condition()), f"waited in vain until {what}")
