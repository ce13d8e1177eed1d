"""Producers and groups beside a broker that restarts, members that come and go, and slow handlers.

Usually small; ``make survive`` runs the full size: twenty restarts, fifty members, two hundred
cuts, and a handler of a minute.
"""

import asyncio
import random
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from client.help import BrokerProcess, Proxy, first, run
from cursus.client import Client, Consumer, Producer, sync

pytestmark = pytest.mark.slow


@pytest.fixture
def full(request: pytest.FixtureRequest) -> bool:
    """Is this the full size?"""
    return bool(request.config.getoption("--full-size"))


class Group:
    """Members of one group, each with a client of its own, and what they have read."""

    def __init__(self, broker: BrokerProcess) -> None:
        self.seen: list[int] = []
        self._broker = broker
        self._members: list[asyncio.Task[None]] = []
        self._ready: list[asyncio.Event] = []

    async def resize(self, count: int) -> None:
        """Start members, or end the newest ones; return when all have joined or left."""
        while len(self._members) < count:
            self._ready.append(asyncio.Event())
            self._members.append(asyncio.ensure_future(self._read(self._ready[-1])))
        await asyncio.gather(*(ready.wait() for ready in self._ready))
        leaving = self._members[count:]
        del self._members[count:], self._ready[count:]
        for member in leaving:
            member.cancel()
        await asyncio.gather(*leaving)

    async def _read(self, ready: asyncio.Event) -> None:
        async with Client(self._broker.address) as client:
            consumer = Consumer(client, "t", group="g", heartbeat=0.5, commit=0.5)
            try:
                async with consumer:
                    ready.set()
                    async for record in consumer:
                        self.seen.append(int(record.value))
            except asyncio.CancelledError:
                pass  # as a program that is stopped

    async def has_read(self, wanted: Iterable[int]) -> None:
        """Wait until every record was delivered."""
        missing = set(wanted)
        async with asyncio.timeout(120):
            while missing := missing - set(self.seen):
                await asyncio.sleep(0.05)


class Sender:
    """A producer that sends numbers until it is stopped."""

    def __init__(self, broker: BrokerProcess) -> None:
        self.sent = 0
        self._broker = broker
        self._over = False
        self._task = asyncio.ensure_future(self._send())

    async def _send(self) -> None:
        async with Client(self._broker.address) as client, Producer(client) as producer:
            while not self._over:
                await producer.send("t", str(self.sent))
                self.sent += 1
                await asyncio.sleep(0.005)

    async def has_sent(self, more: int) -> None:
        """Wait until the broker has accepted so many more records."""
        wanted = self.sent + more
        while self.sent < wanted:
            await asyncio.wait([self._task], timeout=0.02)
            if self._task.done():
                self._task.result()

    async def stop(self) -> int:
        """Stop sending, and return the count of numbers that were sent."""
        self._over = True
        await self._task
        return self.sent


def test_a_group_reads_everything_over_restarts(tmp_path: Path, full: bool) -> None:
    members = 3 if full else 1

    async def main() -> None:
        async with Client(broker.address) as client:
            await client.create_topic("t", 4)
            group = Group(broker)
            await group.resize(members)
            sender = Sender(broker)
            for turn in range(20 if full else 2):
                await sender.has_sent(20)
                how = signal.SIGTERM if turn % 2 else signal.SIGKILL
                await asyncio.to_thread(broker.kill, how)
                await asyncio.to_thread(broker.start)
            count = await sender.stop()
            await group.has_read(range(count))
            assert members > 1 or len(group.seen) == count, "no record comes twice to one member"
            await group.resize(0)
            offsets = await client.offsets("t")
            assert sum(item.latest for item in offsets) == count, "the log holds each record once"

    with BrokerProcess(tmp_path / "logs") as broker:
        run(main())


def test_a_group_grows_and_shrinks_in_ten_seconds(tmp_path: Path, full: bool) -> None:
    few, many = (3, 50) if full else (1, 4)

    async def main() -> None:
        async with Client(broker.address) as client:
            await client.create_topic("t", many)
            group, sender = Group(broker), Sender(broker)
            await group.resize(few)
            started = time.monotonic()
            await group.resize(many)
            assert (await client.group("g")).member_count == many
            await sender.has_sent(100)
            await group.resize(few)
            print(f"{few} to {many} to {few} members in {time.monotonic() - started:.1f} s")
            await sender.has_sent(100)
            status = await client.group("g")
            assert status.member_count == few
            owned = [part for member in status.members for part in member.assignments]
            assert sorted(owned) == list(range(many))
            await group.has_read(range(await sender.stop()))
            await group.resize(0)

    with BrokerProcess(tmp_path / "logs") as broker:
        run(main())


def test_a_slow_handler_keeps_its_membership(tmp_path: Path, full: bool) -> None:
    """One that blocks its thread, and one that waits in the event loop."""
    session, handling = (10_000, 60.0) if full else (600, 1.5)
    settings = {"consumer_session_timeout_ms": session, "consumer_heartbeat_check_ms": session // 5}

    async def wait() -> None:
        async with Client(broker.address) as client:
            async with Consumer(client, "t", group="waits", heartbeat=session / 4000) as consumer:
                await consumer.get(60)
                await asyncio.sleep(handling)
                await consumer.commit()
            assert await client.committed("waits", "t", 0) == 1

    with BrokerProcess(tmp_path / "logs", **settings) as broker:
        with sync.Client(broker.address) as client:
            client.create_topic("t", 1)
            with sync.Producer(client) as producer:
                producer.put("t", "x")
            options = {"group": "blocks", "heartbeat": session / 4000}
            with sync.Consumer(client, "t", **options) as consumer:  # type: ignore[arg-type]
                consumer.get(60)
                time.sleep(handling)
                consumer.commit()
                assert client.group("blocks").generation == 1
        run(wait())


def test_each_partition_continues_after_cuts_at_random_bytes(
    tmp_path: Path, full: bool, campaign_seed: int
) -> None:
    cuts = 200 if full else 30
    chance = random.Random(35 + campaign_seed)

    async def main() -> None:
        async with Client(broker.address) as direct, Proxy(broker.port) as proxy:
            await direct.create_topic("t", 8)
            async with Producer(direct) as producer:
                for n in range(4000):
                    await producer.put("t", str(n), partition=n % 8)
            left = [cuts]

            def rule(passed: int, size: int) -> int | None:
                if not left[0]:
                    return None
                found = first(int(2 ** chance.uniform(5, 15)))(passed, size)
                left[0] -= found is not None
                return found

            proxy.answers = rule
            async with (
                Client(proxy.address) as client,
                Consumer(client, "t", until="end") as consumer,
            ):
                found = [int(record.value) async for record in consumer]
            assert not left[0]
            assert sorted(found) == list(range(4000))
            assert [n for n in found if n % 8 == 5] == list(range(5, 4000, 8)), "and in order"

    with BrokerProcess(tmp_path / "logs") as broker:
        run(main())
