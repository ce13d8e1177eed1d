"""The application in the guest. It prints a line of the ledger after each acknowledgement.

    python -m campaigns.server.load HOST:PORT ROUND STEPS

Each of its tasks takes so many steps. Round 1 creates the topics.
"""

import asyncio
import os
import sys

from campaigns.server.ledger import BILLING_GROUP, LARGE_CART, format_snapshot, format_value
from cursus.client import Client, Consumer, EventStore, Producer

MAX_STEPS = 100_000
_ORDERS_PER_STEP = 5
_EVENTS_PER_CART = 20


def note(*words: object) -> None:
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


async def create_topics(client: Client) -> None:
    await client.create_topic("orders", 2)
    for topic in ("left", "right", "bills"):
        await client.create_topic(topic, 1)
    await client.create_topic("state", 1, cleanup_policy="compact")
    await client.create_topic("short", 1, retention_bytes=600_000)
    await client.create_topic("carts", 1, event_sourcing=True)


async def send_orders(client: Client, steps: range) -> None:
    async def send_order(number: int) -> None:
        sent = await producer.send("orders", format_value("orders", number), key=str(number))
        note("order", sent.partition, sent.offset, number)

    async with Producer(client, hold_commits=False) as producer:
        for step in steps:
            first = step * _ORDERS_PER_STEP
            await asyncio.gather(*map(send_order, range(first, first + _ORDERS_PER_STEP)))


async def overwrite_keys(client: Client, steps: range) -> None:
    async with Producer(client, hold_commits=False) as producer:
        for number in steps:
            # Some keys are written only once, so that every compaction must keep their values.
            key = number % 7 if number % 10 else number
            await producer.send("state", format_value("state", number), key=str(key))
            note("state", key, number)


async def send_expiring_records(client: Client, steps: range) -> None:
    async with Producer(client, hold_commits=False) as producer:
        for number in steps:
            await producer.send("short", format_value("short", number))
            note("short", number)


async def transfer_amounts(client: Client, steps: range) -> None:
    for number in steps:
        is_aborted = number % 5 == 1
        async with client.transaction("transfers") as transaction:
            for topic in ("left", "right"):
                await transaction.put(topic, format_value(topic, number))
            if is_aborted:
                await transaction.flush()
                await transaction.abort()
        note("abort" if is_aborted else "transaction", number)


async def bill_orders(client: Client, steps: range) -> None:
    async with Consumer(client, "orders", group=BILLING_GROUP, commit=None) as orders:
        for _ in steps:
            number = int((await anext(orders)).key)
            async with client.transaction("bills", consumer=orders) as transaction:
                await transaction.put("bills", format_value("bills", number))
            note("bill", number)


async def commit_offsets(client: Client, steps: range) -> None:
    async with Consumer(client, "orders", group="shipping", commit=None) as orders:
        for _ in steps:
            order = await anext(orders)
            await orders.commit()
            note("commit", "shipping", order.partition, order.offset + 1)


def format_cart_key(step: int) -> str:
    cart = step // _EVENTS_PER_CART
    return f"cart-{cart}" if cart % 2 else f"{LARGE_CART}-{cart}"


async def append_events(client: Client, steps: range) -> None:
    store = EventStore(client, "carts")
    for step in steps:
        key, version = format_cart_key(step), step % _EVENTS_PER_CART + 1
        value = format_value("carts", version)
        await store.append(key, value, version=version, event_type="Added")
        note("event", key, version)
        if version % 4 == 0:
            await store.save_snapshot(key, format_snapshot(key, version), version=version)
            note("snapshot", key, version)


async def run_round(address: str, number: int, count: int) -> None:
    steps = range(number * MAX_STEPS, number * MAX_STEPS + count)
    async with Client(address, timeout=300) as client:  # a busy host can stall the guest
        if number == 1:
            await create_topics(client)
        await asyncio.gather(
            send_orders(client, steps),
            overwrite_keys(client, steps),
            send_expiring_records(client, steps),
            transfer_amounts(client, steps),
            bill_orders(client, steps),
            commit_offsets(client, steps),
            append_events(client, steps),
        )


if __name__ == "__main__":
    asyncio.run(run_round(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
