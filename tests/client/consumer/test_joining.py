"""A join that lasts longer than a session, in virtual time."""

import asyncio

import pytest

from client import runners
from cursus.client import Client, Consumer, Producer
from cursus.settings.load import load

SESSION, ROUND_TRIP = 1.5, 0.4


@pytest.fixture
def runner(monkeypatch):
    session = {"consumer_session_timeout_ms": str(int(SESSION * 1000))}
    monkeypatch.setattr(runners, "_CONFIG", load(runners.SETTINGS | session).config)
    found = runners.Simulated()
    yield found
    assert not found.end()


def far_client(runner):
    """A client whose requests arrive late, and in their order."""

    async def dial(address, make_link, seconds):
        def slow_link():
            link = make_link()
            made = link.connection_made

            def connected(near):
                def write(data):
                    runner.loop.call_later(ROUND_TRIP, lambda: send(waiting.pop(0)))
                    waiting.append(bytes(data))

                waiting, send, near.write = [], near.write, write
                made(near)

            link.connection_made = connected
            return link

        await runner.machine.dial(address, slow_link, seconds)

    return Client("broker", dial=dial, random=runner.host.rng)


@pytest.mark.slow
def test_a_member_joins_1000_partitions_over_a_slow_link(runner):
    async def main():
        async with runner.client() as near, far_client(runner) as far:
            await near.create_topic("t", 1000)
            await near.register_group("g", "t")
            before, began = (await near.group("g")).generation, runner.loop.time()
            async with Consumer(far, "t", group="g", heartbeat=0.2) as consumer:
                assert 2 * SESSION < runner.loop.time() - began < 25 * ROUND_TRIP
                await asyncio.sleep(2 * SESSION)
                group = await near.group("g")
                assert (group.generation, group.member_count) == (before + 1, 1)
                assert len(consumer.assignment.partitions) == 1000

    runner.run(main())


def test_a_member_stays_if_the_group_changes_during_its_join(runner, monkeypatch):
    monkeypatch.setattr("cursus.client.network.requests._MAX_PIPELINED", 1)

    async def main():
        async with runner.client() as near, far_client(runner) as far, Producer(near) as producer:
            await near.create_topic("t", 16)
            await near.register_group("g", "t")
            before = (await near.group("g")).generation
            slow = Consumer(far, "t", group="g", heartbeat=0.2)
            starting = asyncio.create_task(slow.start())
            await asyncio.sleep(6 * ROUND_TRIP)
            async with Consumer(near, "t", group="g", heartbeat=0.2):
                await starting
                await asyncio.sleep(30 * ROUND_TRIP)
                group = await near.group("g")
                assert (group.generation, group.member_count) == (before + 2, 2)
                assert len(slow.status()) == 8
                await producer.send("t", "x", partition=slow.assignment.partitions[0])
                assert (await slow.get(60)).value == b"x"

    runner.run(main())
