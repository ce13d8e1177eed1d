"""A call from another thread, event loop or process works, or is refused before it sends."""

import asyncio
import dataclasses
import enum
import json
import sys
import typing
from pathlib import Path
from pkgutil import resolve_name

import msgspec
import pytest
from record_interface import read
from support.broker_process import BrokerProcess
from support.forks import FROM_C

from client.help import run
from client.producer.test_producers import python, read_records
from client.visiting import RECIPES, WAITING, topic_for
from cursus.client import Client, Consumer, InvalidRequest, Producer, sync

RELEASED = Path(__file__).parent.parent / "released"
ASYNC = {name for name in RECIPES if "Async" in name or name.startswith("cursus.client:")}
#: Their state would be lost with their connections.
STAYING = {"cursus.client:Consumer", "cursus:AsyncConsumer", "cursus.client:Transaction"}
#: These connect for each call, or again in a child.
CONNECTING = {
    f"cursus:{name}"
    for name in ("AdminClient", "OffsetClient", "EventStore", "TransactionalProducer")
}
THREADED = set(RECIPES) - ASYNC - CONNECTING
REFUSING = {
    "thread": ASYNC,
    "idle loop": ASYNC,
    "closed loop": STAYING,
    "child": STAYING | THREADED,
    "closing child": set(),
    "daemon": THREADED,
}
REFUSING |= {f"{way} from C": REFUSING[way] for way in ("child", "closing child", "daemon")}
both_forks = pytest.mark.parametrize("fork", ["", FROM_C], ids=["Python", "C"])


@pytest.fixture
def served(tmp_path):
    """Members that have not left their groups would keep the next test from deleting topics."""
    with BrokerProcess(tmp_path / "logs") as broker:
        yield broker


def is_value(kind):
    values = (BaseException, enum.Enum, tuple, msgspec.Struct)
    return issubclass(kind, values) or dataclasses.is_dataclass(kind) or typing.is_typeddict(kind)


def test_every_released_class_of_the_clients_has_a_recipe():
    subjects = {subject for path in RELEASED.glob("*/interface.txt") for subject in read(path)}
    places = ("class cursus:", "class cursus.client:", "class cursus.client.sync:")
    classes = {resolve_name(item[6:]) for item in subjects if item.startswith(places)}
    missing = {kind for kind in classes if not is_value(kind)} - set(map(resolve_name, RECIPES))
    # The first has only counters, and the second is the thread of each client without asyncio.
    assert {kind.__name__ for kind in missing} == {"ClientMetrics", "Portal"}


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("way", REFUSING)
def test_a_visitor_is_served_or_refused_and_the_owner_goes_on(served, way):
    with sync.Client(served.address) as client, sync.Producer(client) as producer:
        for name in RECIPES:
            client.create_topic(topic_for(name), 1, event_sourcing="EventStore" in name)
            for value in WAITING if "Consumer" in name else ():
                producer.put(topic_for(name), value)
        producer.flush()
        way, from_c, _ = way.partition(" from C")
        program = "import runpy; runpy.run_module('client.visiting', run_name='__main__')"
        done = python("-W", "ignore", "-c", FROM_C * bool(from_c) + program, served.address, way)
        assert (done.returncode, done.stderr) == (0, "")
        topics, refusing = client.topics(), set()
        for name, said in json.loads(done.stdout).items():
            topic = topic_for(name)
            worked = [value for value, (outcome, _) in said.items() if outcome == "ok"]
            for value in said.keys() - worked:
                refusing.add(name)
                assert value == ("last" if way in {"closed loop", "daemon"} else "guest"), name
                assert "; create a " in said[value][1], name
            if "Consumer" in name:
                assert [said[value][1] for value in worked] == WAITING[: len(worked)], name
            elif name.endswith((":Client", "AdminClient")):
                assert [value for value in said if f"{topic}.{value}" in topics] == worked, name
            elif "Offset" not in name:
                if name.endswith(":Transaction") and "last" not in worked:
                    worked = []
                assert [
                    record.value.decode() for record in read_records(client, topic)
                ] == worked, name
        assert refusing == REFUSING[way]


PRELOADED = """
import asyncio, os, random, sys
from cursus.client import Client, Consumer, Producer

client = Client(sys.argv[1], random=random.Random(1))
producer, consumer = Producer(client), Consumer(client, "t", group="g")

async def work(number):
    await producer.send("t", str(number))
    await consumer.start()

for number in range(3):
    if os.fork() == 0:
        asyncio.run(work(number))
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
def test_workers_of_a_preloaded_application_have_their_own_names(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        assert python("-c", PRELOADED, served.address).stderr == ""
        assert [record.value for record in read_records(client)] == [b"0", b"1", b"2"]
        assert client.group("g").member_count == 3


LEAVING = """
import asyncio, os, sys
from cursus.client import Client, Consumer, Producer

async def main():
    async with (
        Client(sys.argv[1]) as client,
        Producer(client, linger=20) as producer,
        Consumer(client, "t", group="g") as consumer,
        client.transaction("id") as transaction,
    ):
        await consumer.get()
        await producer.put("t", "put")
        await transaction.send("t", "staged")
        if os.fork() == 0:
            sys.exit(0)
        status = os.wait()[1]
        group = await client.group("g")
        print(status, group.generation, group.member_count, await client.committed("g", "t", 0))
        await producer.flush()

async def until_left(parent):
    try:
        await main()
    except SystemExit:
        if os.getpid() != parent and sys.version_info >= (3, 14):
            os._exit(0)  # asyncio itself hangs if a task ends in a forked child
        raise

asyncio.run(until_left(os.getpid()))
"""


@pytest.mark.slow
@both_forks
def test_a_child_that_leaves_the_blocks_of_its_parent_changes_nothing(served, fork):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        sync.Producer(client).send("t", "old")
        done = python("-W", "ignore", "-c", fork + LEAVING, served.address)
        assert (done.stdout, done.stderr) == ("0 1 1 0\n", "")
        assert [record.value for record in read_records(client)] == [b"old", b"put", b"staged"]


IN_A_BATCH = """
import asyncio, os, sys
from cursus.client import Client, ClientClosed, Producer

async def main():
    async with Client(sys.argv[1]) as client, Producer(client, linger=20) as producer:
        for value in "abc":
            await producer.put("t", value)
        if os.fork() == 0:
            try:
                await producer.put("t", "child")
            except ClientClosed as error:
                print(error.code, flush=True)
            os._exit(0)
        os.wait()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="the child keeps the loop, as a daemon")
def test_a_fork_from_c_inside_a_task_adds_nothing_to_the_batch_of_its_parent(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        done = python("-c", FROM_C + IN_A_BATCH, served.address)
        assert (done.stdout, done.stderr) == ("forked\n", "")
        assert [record.value for record in read_records(client)] == [b"a", b"b", b"c"]


DAEMON = """
import asyncio, os, sys
from cursus.client import Client, Producer

runner = asyncio.Runner()
client = Client(sys.argv[1])
producer = Producer(client, linger=20)
runner.run(producer.put("t", "before"))
if os.fork():
    os._exit(0)
if sys.argv[2] == "put":
    runner.run(producer.put("t", "after"))
runner.run(client.close())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("first", "values"), [("put", ["before", "after"]), ("close", ["before"])])
@both_forks
def test_a_daemon_sends_what_its_parent_has_put(served, first, values, fork):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        assert python("-W", "ignore", "-c", fork + DAEMON, served.address, first).stderr == ""
        assert [record.value.decode() for record in read_records(client)] == values


def test_another_thread_is_refused_while_the_owner_is_in_the_middle_of_a_batch(served):
    async def guest(work):
        with pytest.raises(InvalidRequest, match="another event loop"):
            await work

    async def main():
        async with Client(served.address) as client, Producer(client, linger=20) as producer:
            await client.create_topic("t", 1)
            consumer = Consumer(client, "t")
            await consumer.start()
            await producer.put("t", "0")
            delivery = await producer.put("t", "1")
            closes = [thing.close() for thing in (producer, consumer, client)]
            for work in (producer.put("t", "guest"), delivery, *closes):
                with sync.Client(served.address) as other:  # blocks, so the task stays running
                    other.portal.call(guest(work))
            assert (await asyncio.to_thread(consumer.status))[0].position == 0
            await producer.flush()
            assert [record.value for record in await consumer.get_many()] == [b"0", b"1"]

    run(main())
