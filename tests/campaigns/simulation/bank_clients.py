"""The applications of the simulated bank. They use the real client, and record each outcome.

::

    customers --transactions--> orders --tellers, with offsets--> ledger <-- a reader
    a manager --adds partitions--> orders
    writers   --competing appends and snapshots--> accounts

An order is ``NAME FROM TO AMOUNT``. Its transfer is two entries ``NAME ACCOUNT AMOUNT`` in the
ledger, whose sum is 0. An event is ``NAME PREVIOUS``, so a fork shows as a wrong previous name.

The same code runs in the simulation and in real processes::

    python -m campaigns.simulation.bank_clients ADDRESS SEED WORKER  prints its notes as JSON lines
"""

import asyncio
import itertools
import json
import logging
import os
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from campaigns.simulation.ledger import check_invariant
from cursus.client import (
    Client,
    ConnectionFailed,
    Consumer,
    EventStore,
    Fenced,
    NotAccepted,
    OutcomeUnknown,
    Transaction,
    TransactionAborted,
    Unavailable,
    VersionConflict,
)

GROUP = "tellers"
PARTITIONS = {"orders": 2, "ledger": 3, "accounts": 2}
ACCOUNTS = ("ann", "bob", "cy", "dee", "eve")
AGGREGATES = ("cart-1", "cart-2")
#: Errors that an application has to expect while the broker and the network fail.
EXPECTED = (ConnectionFailed, Fenced, OutcomeUnknown, TransactionAborted, Unavailable)

#: Takes a kind of note and its values; see :class:`campaigns.simulation.bank_audit.Book`.
Note = Callable[..., None]


async def open_bank(client: Client) -> None:
    """Create the topics and the group."""
    for topic, count in PARTITIONS.items():
        await client.create_topic(topic, count, event_sourcing=topic == "accounts")
    await client.register_group(GROUP, "orders")


class BankClients:
    """The applications of one process. ``disk_failed`` says whether other errors are excused."""

    def __init__(
        self,
        connect: Callable[[], Client],
        rng: random.Random,
        note: Note,
        disk_failed: Callable[[], bool] = lambda: False,
    ) -> None:
        self.rng = rng
        self.note = note
        #: While this is True, the tellers behave, so that all orders get done.
        self.calm = False
        self._connect = connect
        self._disk_failed = disk_failed
        prefix = f"{rng.getrandbits(32):08x}"
        self._names = (f"{prefix}-{number}" for number in itertools.count())

    @contextmanager
    def _surviving(self) -> Iterator[None]:
        try:
            yield
        except (NotAccepted, OutcomeUnknown) as error:
            expected = isinstance(error, EXPECTED) or self._disk_failed()
            check_invariant("answer", expected, f"{type(error).__name__}: {error}")
            self.note("count", type(error).__name__)

    async def _pause(self, mean: float) -> None:
        await asyncio.sleep(self.rng.expovariate(1 / mean))

    # -- customers -------------------------------------------------------------------------

    async def customer(self, name: str, rounds: int) -> None:
        """Place orders. Two customers with the same name fence each other."""
        client = self._connect()
        try:
            for _ in range(rounds):
                fate = self.rng.choices(["commit", "abort", "fence"], [8, 1, 1])[0]
                with self._surviving():
                    await self._order(client, name, fate)
                await self._pause(0.04)
        finally:
            await client.close()

    async def sleeper(self) -> None:
        """Leave a transaction open until the broker aborts it."""
        client = self._connect()
        try:
            with self._surviving():
                await self._order(client, f"sleeper-{next(self._names)}", "time out")
        finally:
            await client.close()

    async def _order(self, client: Client, name: str, fate: str) -> None:
        rng = self.rng
        orders = [
            f"{next(self._names)} {' '.join(rng.sample(ACCOUNTS, 2))} {rng.randint(1, 99)}"
            for _ in range(rng.randint(1, 4))
        ]
        self.note("orders", orders, "unknown" if fate == "commit" else "no")
        try:
            async with client.transaction(name) as transaction:
                for order in orders:
                    await rng.choice([transaction.put, transaction.send])("orders", order)
                if fate != "commit":
                    await transaction.flush()
                    await self._spoil(client, transaction, fate)
        except NotAccepted:
            self.note("orders", orders, "no")
            raise
        if fate == "commit":
            self.note("orders", orders, "yes")
        else:
            check_invariant("fenced", fate == "abort", f"{name} has committed after its {fate}")

    async def _spoil(self, client: Client, transaction: Transaction, fate: str) -> None:
        """Make sure that the transaction must not commit."""
        name = transaction.transactional_id
        if fate == "abort":
            await transaction.abort()
        elif fate == "fence":
            # The new transaction stays open, so only the epoch tells the two producers apart.
            await client.transaction(name).begin()
        else:
            for _ in range(70):
                await asyncio.sleep(0.3)
                if (await client.transaction_status(name)).state == "aborted":
                    break
            else:
                check_invariant("time-out", False, f"{name} is still open after 20 s")
        self.note("count", fate)

    async def manager(self, most: int) -> None:
        """Add partitions to the orders one by one, and thereby to the group of the tellers."""
        client = self._connect()
        try:
            count = PARTITIONS["orders"]
            while count < most:
                await self._pause(0.08)
                with self._surviving():
                    wanted = min((await client.topic("orders")).partitions + 1, most)
                    count = (await client.alter_topic("orders", partitions=wanted)).partitions
                    self.note("count", "groups grown")
        finally:
            await client.close()

    # -- tellers ---------------------------------------------------------------------------

    async def teller(self, name: str) -> None:
        """Turn orders into transfers until cancelled. Leave the group now and then."""
        client = self._connect()
        try:
            while True:
                with self._surviving():
                    orders = Consumer(client, "orders", group=GROUP, commit=None, heartbeat=0.1)
                    async with orders:
                        while self.calm or self.rng.random() < 0.85:
                            await self._transfer(client, name, orders)
                await self._pause(0.02)
        finally:
            await client.close()

    async def _transfer(self, client: Client, name: str, orders: Consumer) -> None:
        records = await orders.get_many() if self.rng.random() < 0.5 else [await orders.get()]
        with self._surviving():
            async with client.transaction(name, consumer=orders) as transaction:
                for record in records:
                    order, source, target, amount = record.value.decode().split()
                    await transaction.put("ledger", f"{order} {source} -{amount}", key=source)
                    await transaction.put("ledger", f"{order} {target} {amount}", key=target)
                await self._pause(0.01)
                if not self.calm and self.rng.random() < 0.1:
                    await transaction.abort()
                    return
            self.note("done", records[-1].partition, records[-1].offset + 1)

    async def reader(self) -> None:
        """Follow the ledger until cancelled."""
        client = self._connect()
        try:
            while True:
                with self._surviving():
                    async with Consumer(client, "ledger") as entries:
                        async for entry in entries:
                            self.note("seen", entry.partition, entry.offset, entry.value.decode())
                await self._pause(0.05)
        finally:
            await client.close()

    # -- aggregates ------------------------------------------------------------------------

    async def writer(self, rounds: int) -> None:
        """Read an aggregate and append to it, in competition with the other writers."""
        client = self._connect()
        try:
            for _ in range(rounds):
                with self._surviving():
                    await self._append(EventStore(client, "accounts"), self.rng.choice(AGGREGATES))
                await self._pause(0.02)
        finally:
            await client.close()

    async def _append(self, store: EventStore, key: str) -> None:
        history, previous = await store.read(key), "-"
        if history.snapshot is not None:
            previous = history.snapshot.value.decode()
            self.note("event", key, history.snapshot.version, previous, "yes")
        for event in history.events:
            previous = event.value.decode().split()[0]
            self.note("event", key, event.aggregate_version, previous, "yes")
        await self._pause(0.005)
        name, version = next(self._names), history.version + 1
        self.note("event", key, version, name, "unknown")
        try:
            await store.append(key, f"{name} {previous}", version=version, unique=True)
        except NotAccepted as error:
            self.note("event", key, version, name, "no")
            if not isinstance(error, VersionConflict):
                raise
            check_invariant(
                "back", error.current >= version, f"{key} was at {version - 1}: {error}"
            )
            self.note("count", "VersionConflict")
            return
        self.note("event", key, version, name, "yes")
        if self.rng.random() < 0.2:
            await store.save_snapshot(key, name, version=version)
            self.note("snapshot", key)


async def _work(address: str, seed: int, worker: str) -> None:
    def note(*values: Any) -> None:
        os.write(1, json.dumps(values).encode() + b"\n")

    staff = BankClients(lambda: Client(address, timeout=5.0), random.Random(seed), note)
    await asyncio.gather(
        staff.customer("customer", sys.maxsize),
        staff.sleeper(),
        staff.teller(f"teller-{worker}"),
        staff.reader(),
        staff.writer(sys.maxsize),
    )


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(_work(sys.argv[1], int(sys.argv[2]), sys.argv[3]))
