"""A call from another thread, event loop or process works, or is refused before it sends."""

import asyncio
import dataclasses
import enum
import json
import typing
from inspect import getmembers, isclass
from pkgutil import resolve_name

import msgspec
import pytest
from support.broker_process import BrokerProcess
from support.client_programs import python, read_records
from support.forks import FROM_C

import cursus
import cursus.client as aio
from client.help import run
from client.visiting import RECIPES, WAITING, topic_for
from cursus.client import Client, Consumer, InvalidRequest, Producer, sync

ASYNC = {name for name in RECIPES if "Async" in name or name.startswith("cursus.client:")}
#: Their state would be lost with their connections.
STATEFUL = {"cursus.client:Consumer", "cursus:AsyncConsumer", "cursus.client:Transaction"}
#: These connect for each call, or again in a child.
CONNECTING = {
    f"cursus:{name}"
    for name in ("AdminClient", "OffsetClient", "EventStore", "TransactionalProducer")
}
THREADED = set(RECIPES) - ASYNC - CONNECTING
CONSUMERS = {name for name in RECIPES if "Consumer" in name}
TOPIC_CREATORS = {"cursus.client:Client", "cursus.client.sync:Client", "cursus:AdminClient"}
TRANSACTIONS = {"cursus.client:Transaction", "cursus.client.sync:Transaction"}
WRITERS = set(RECIPES) - CONSUMERS - TOPIC_CREATORS - TRANSACTIONS - {"cursus:OffsetClient"}


class Calls(typing.NamedTuple):
    """The outcome of the calls that ``client.visiting`` makes on one object."""

    accepted: list[str]
    refused: list[str]
    committed: list[str]  # if the object is a transaction, which the call "last" commits


GUEST_ACCEPTED = Calls(["first", "guest", "last"], [], ["first", "guest", "last"])
GUEST_REFUSED = Calls(["first", "last"], ["guest"], ["first", "last"])
LAST_ACCEPTED = Calls(["first", "last"], [], ["first", "last"])
LAST_REFUSED = Calls(["first"], ["last"], [])
#: For each way to visit an object: the usual outcome, and the classes with another one.
EXPECTED_CALLS = {
    "thread": (GUEST_ACCEPTED, dict.fromkeys(ASYNC, GUEST_REFUSED)),
    "idle loop": (GUEST_ACCEPTED, dict.fromkeys(ASYNC, GUEST_REFUSED)),
    "closed loop": (LAST_ACCEPTED, dict.fromkeys(STATEFUL, LAST_REFUSED)),
    "child": (GUEST_ACCEPTED, dict.fromkeys(STATEFUL | THREADED, GUEST_REFUSED)),
    "closing child": (LAST_ACCEPTED, {}),
    "daemon": (LAST_ACCEPTED, dict.fromkeys(THREADED, LAST_REFUSED)),
}
both_forks = pytest.mark.parametrize("fork", ["", FROM_C], ids=["Python", "C"])


@pytest.fixture
def served(tmp_path):
    """Members that have not left their groups would keep the next test from deleting topics."""
    with BrokerProcess(tmp_path / "logs") as broker:
        yield broker


def is_value(kind):
    values = (BaseException, enum.Enum, tuple, msgspec.Struct)
    return issubclass(kind, values) or dataclasses.is_dataclass(kind) or typing.is_typeddict(kind)


def test_every_public_class_of_the_clients_has_a_recipe():
    exported = [getattr(module, name) for module in (cursus, aio) for name in module.__all__]
    classes = {item for item in exported if isinstance(item, type)}
    classes |= {item for _, item in getmembers(sync, isclass) if item.__module__ == sync.__name__}
    missing = {kind for kind in classes if not is_value(kind)} - set(map(resolve_name, RECIPES))
    assert missing == {cursus.ClientMetrics}  # it has only counters


VISIT = "import runpy; runpy.run_module('client.visiting', run_name='__main__')"


def select_calls(outcomes, wanted):
    """Map each call with the ``wanted`` outcome to its result or error message."""
    return {call: text for call, (outcome, text) in outcomes.items() if outcome == wanted}


def read_values(client, name):
    return [record.value.decode() for record in read_records(client, topic_for(name))]


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("way", "fork"),
    [
        *(pytest.param(way, "", id=way) for way in EXPECTED_CALLS),
        pytest.param("child", FROM_C, id="child from C"),
        pytest.param("closing child", FROM_C, id="closing child from C"),
        pytest.param("daemon", FROM_C, id="daemon from C"),
    ],
)
def test_a_visitor_is_served_or_refused_and_the_owner_goes_on(served, way, fork):
    usual, exceptions = EXPECTED_CALLS[way]
    expected = dict.fromkeys(RECIPES, usual) | exceptions
    with sync.Client(served.address) as client, sync.Producer(client) as producer:
        for name in RECIPES:
            client.create_topic(topic_for(name), 1, event_sourcing="EventStore" in name)
        for name in CONSUMERS:
            for value in WAITING:
                producer.put(topic_for(name), value)
        producer.flush()

        done = python("-W", "ignore", "-c", fork + VISIT, served.address, way)
        assert (done.returncode, done.stderr) == (0, "")
        outcomes, topics = json.loads(done.stdout), client.topics()

        for name in RECIPES:
            assert list(select_calls(outcomes[name], "ok")) == expected[name].accepted, name
            refusals = select_calls(outcomes[name], "refused")
            assert list(refusals) == expected[name].refused, name
            assert all("; create a " in message for message in refusals.values()), name
        for name in CONSUMERS:
            received = list(select_calls(outcomes[name], "ok").values())
            assert received == WAITING[: len(expected[name].accepted)], name
        for name in TOPIC_CREATORS:
            created = [call for call in outcomes[name] if f"{topic_for(name)}.{call}" in topics]
            assert created == expected[name].accepted, name
        for name in WRITERS:
            assert read_values(client, name) == expected[name].accepted, name
        for name in TRANSACTIONS:
            assert read_values(client, name) == expected[name].committed, name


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
def test_forked_workers_get_their_own_producer_and_member_ids(served):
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
        if os.getpid() != parent:
            os._exit(0)  # asyncio cannot end a task in a forked child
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
