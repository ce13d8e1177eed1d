"""Read a topic in every way, and print the records per second of each as JSON.

``bench.client`` runs this file with two versions of the client, so it imports nothing of ``bench``.
The arguments are the broker's address, the topic and its number of records.
"""

import asyncio
import json
import sys
import time
import uuid

from cursus.client import Client, Consumer, sync


async def read_with_asyncio(address: str, topic: str, group: str | None, *, batches: bool) -> int:
    """Read to the end, and return the number of records."""
    count = 0
    async with (
        Client(address) as client,
        Consumer(client, topic, group=group, until="end") as consumer,
    ):
        if batches:
            while records := await consumer.get_many(max_records=100):
                count += len(records)
        else:
            async for _ in consumer:
                count += 1
    return count


def read_blocking(address: str, topic: str, group: str | None, *, batches: bool) -> int:
    """Do the same without asyncio."""
    count = 0
    with (
        sync.Client(address) as client,
        sync.Consumer(client, topic, group=group, until="end") as consumer,
    ):
        if batches:
            while records := consumer.get_many(max_records=100):
                count += len(records)
        else:
            for _ in consumer:
                count += 1
    return count


def main(address: str, topic: str, expected: int) -> None:
    """Measure each client with and without a group, by record and in batches."""
    speeds = {}
    for kind in "asyncio", "blocking":
        for member in "member", "alone":
            for batches in False, True:
                group = uuid.uuid4().hex if member == "member" else None
                started = time.perf_counter()
                if kind == "asyncio":
                    count = asyncio.run(read_with_asyncio(address, topic, group, batches=batches))
                else:
                    count = read_blocking(address, topic, group, batches=batches)
                assert count == expected
                name = f"{kind}_{member}_{'batches' if batches else 'loop'}"
                speeds[name] = count / (time.perf_counter() - started)
    print(json.dumps(speeds))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
