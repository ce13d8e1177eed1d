"""Use each public class from another thread, event loop or process, and print what it said.

Usage: ADDRESS WAY. A recipe opens an object. Its ``use`` writes or reads one numbered value.
"""

import asyncio
import inspect
import json
import logging
import os
import signal
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import cursus
from cursus import client as aio
from cursus.client import sync

RECIPES = {}
#: Each consumer finds these values in its topic.
WAITING = [f"waiting-{number}" for number in range(4)]


def recipe(*names):
    return lambda function: RECIPES.update(dict.fromkeys(names, function))


async def call(function, *words, **options):
    result = function(*words, **options)
    return await result if inspect.isawaitable(result) else result


def make_closer(*things):
    async def close():
        for thing in things:
            await call(thing.close)

    return close


def module_of(name):
    return sync if ".sync:" in name else aio


@recipe("cursus.client:Client", "cursus.client.sync:Client")
async def client_(name, address, topic):
    client = module_of(name).Client(address)
    return lambda value: call(client.create_topic, f"{topic}.{value}", 1), make_closer(client)


@recipe("cursus.client:Producer", "cursus.client.sync:Producer")
async def producer_(name, address, topic):
    client = module_of(name).Client(address)
    producer = module_of(name).Producer(client)

    async def use(value):
        await call(producer.put, topic, value)
        await call(producer.flush)

    return use, make_closer(producer, client)


@recipe("cursus.client:Delivery")
async def delivery_(_name, address, topic):
    client = aio.Client(address)
    producer = aio.Producer(client)
    return partial(producer.send, topic), make_closer(client)


@recipe("cursus.client:Consumer", "cursus.client.sync:Consumer")
async def consumer_(name, address, topic):
    client = module_of(name).Client(address)
    consumer = module_of(name).Consumer(client, topic, group=topic)
    await call(consumer.start)

    async def use(_value):
        record = await call(consumer.get, 30)
        await call(consumer.commit)
        return record.value.decode()

    return use, make_closer(consumer, client)


@recipe("cursus.client:Transaction", "cursus.client.sync:Transaction")
async def transaction_(name, address, topic):
    client = module_of(name).Client(address)
    transaction = client.transaction(topic)
    await call(transaction.begin)

    async def use(value):
        await call(transaction.send, topic, value)
        if value == "last":
            await call(transaction.commit)

    return use, make_closer(transaction, client)


@recipe("cursus.client:EventStore", "cursus.client.sync:EventStore")
async def store_(name, address, topic):
    client = module_of(name).Client(address)
    store = module_of(name).EventStore(client, topic)
    return lambda value: call(store.append, value, value, version=1), make_closer(client)


@recipe("cursus:Producer", "cursus:AsyncProducer")
async def official_producer(name, address, topic):
    producer = getattr(cursus, name[7:])(cursus.ProducerConfig(topic, [address], partitions=1))
    await call(getattr(producer, "start", list))

    async def use(value):
        await call(producer.send, value)
        await call(producer.flush)

    return use, make_closer(producer)


@recipe("cursus:Consumer", "cursus:AsyncConsumer")
async def official_consumer(name, address, topic):
    config = cursus.ConsumerConfig(brokers=[address], topic=topic, group_id=topic)
    consumer = getattr(cursus, name[7:])(config)
    if "Async" in name:
        await consumer.start()
    take = consumer.anext if "Async" in name else iter(consumer).__next__

    async def use(_value):
        return (await call(take)).payload

    return use, make_closer(consumer)


@recipe("cursus:EventStore", "cursus:AsyncEventStore")
async def official_store(name, address, topic):
    store = getattr(cursus, name[7:])(address, topic, "writer")

    def use(value):
        return call(store.append, value, 1, cursus.Event(type="Said", payload=value))

    return use, make_closer(store)


@recipe("cursus:TransactionalProducer")
async def official_transactions(_name, address, topic):
    producer = cursus.TransactionalProducer(topic, [address])

    async def use(value):
        with producer.transaction():
            producer.publish(topic, value)

    return use, make_closer(producer)


@recipe("cursus:AdminClient")
async def admin(_name, address, topic):
    client = cursus.AdminClient(cursus.AdminConfig([address]))
    patch = cursus.TopicDefinitionPatch(partitions=1)
    return lambda value: call(client.create_topic, f"{topic}.{value}", patch), make_closer()


@recipe("cursus:OffsetClient")
async def offsets(_name, address, topic):
    client = cursus.OffsetClient([address])
    return lambda _value: call(client.list_offsets, topic), make_closer()


async def capture_outcome(work):
    """Return ``["ok", text or None]``, or ``["refused", message]``."""
    try:
        result = await work()
    except cursus.CursusError as error:
        return ["refused", str(error)]
    return ["ok", result if isinstance(result, str) else None]


def run_in_child(work):
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            signal.alarm(60)
            os.write(writer, json.dumps(work()).encode())
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    os.close(writer)
    with open(reader) as pipe:
        answer = pipe.read()
    os.waitpid(child, 0)
    return json.loads(answer)


def visit(name, address, topic, way):
    """The owner uses the object first and last, and a visitor in between."""
    runner = asyncio.Runner()
    use, close = runner.run(RECIPES[name](name, address, topic))
    first, guest, last = (partial(use, value) for value in ("first", "guest", "last"))
    said = {"first": runner.run(capture_outcome(first))}
    if way == "thread":
        said["guest"] = runner.run(asyncio.to_thread(asyncio.run, capture_outcome(guest)))
    elif way == "idle loop":
        with ThreadPoolExecutor(1) as pool:
            said["guest"] = pool.submit(asyncio.run, capture_outcome(guest)).result()
    elif way == "closed loop":
        runner.close()
        runner = asyncio.Runner()
    elif way == "child":
        said["guest"] = run_in_child(lambda: asyncio.run(capture_outcome(guest)))
    elif way == "closing child":
        run_in_child(lambda: asyncio.run(capture_outcome(close)))
    elif way == "daemon":
        said["last"], _ = run_in_child(
            lambda: [runner.run(capture_outcome(work)) for work in (last, close)]
        )
        return said, (runner, use)
    said["last"] = runner.run(capture_outcome(last))
    with runner:
        runner.run(close())
    return said, None


def topic_for(name):
    return name.replace(":", ".")


def main(address, way):
    logging.getLogger("cursus.client").setLevel(logging.ERROR)
    visits = {name: visit(name, address, topic_for(name), way) for name in RECIPES}
    print(json.dumps({name: said for name, (said, _) in visits.items()}), flush=True)
    os._exit(0)  # as the parent of a daemon does


if __name__ == "__main__":
    main(*sys.argv[1:])
