"""Read a topic in one way, and print the seconds and the CPU seconds that it took, as JSON.

``bench.client`` runs this file with two versions of the client, so it imports nothing of ``bench``.
The arguments are the broker's address, the topic, its number of records, and the case, such as
``asyncio_member_loop``. A pipeline puts its results into the topic ``results``.
"""

import asyncio
import json
import sys
import time
import uuid
from contextlib import suppress

from cursus.client import Client, ClientClosed, Consumer, Producer, sync


async def read_with_asyncio(address: str, topic: str, group: str | None, way: str) -> int:
    """Read to the end, and return the number of records."""
    count = 0
    async with (
        Client(address) as client,
        Producer(client) as producer,
        Consumer(client, topic, group=group, until="end") as consumer,
    ):
        match way:
            case "loop":
                async for _ in consumer:
                    count += 1
            case "batches":
                while records := await consumer.get_many(max_records=100):
                    for _ in records:
                        count += 1
            case "get":
                with suppress(ClientClosed):
                    while True:
                        await consumer.get()
                        count += 1
            case "pipeline":
                async for record in consumer:
                    await producer.put("results", record.value)
                    count += 1
    return count


def read_blocking(address: str, topic: str, group: str | None, way: str) -> int:
    """Do the same without asyncio."""
    count = 0
    with (
        sync.Client(address) as client,
        sync.Producer(client) as producer,
        sync.Consumer(client, topic, group=group, until="end") as consumer,
    ):
        match way:
            case "loop":
                for _ in consumer:
                    count += 1
            case "batches":
                while records := consumer.get_many(max_records=100):
                    for _ in records:
                        count += 1
            case "get":
                with suppress(ClientClosed):
                    while True:
                        consumer.get()
                        count += 1
            case "pipeline":
                for record in consumer:
                    producer.put("results", record.value)
                    count += 1
    return count


def main(address: str, topic: str, expected: int, case: str) -> None:
    """Measure one client, with or without a group, in one way to read."""
    kind, member, way = case.split("_")
    group = uuid.uuid4().hex if member == "member" else None
    started, cpu_started = time.perf_counter(), time.process_time()
    if kind == "asyncio":
        count = asyncio.run(read_with_asyncio(address, topic, group, way))
    else:
        count = read_blocking(address, topic, group, way)
    assert count == expected
    print(json.dumps([time.perf_counter() - started, time.process_time() - cpu_started]))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4])
