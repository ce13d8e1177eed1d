"""The engine in a program whose loop begins a task inside ``create_task()``."""

import asyncio

import pytest

from cursus.broker.runtime import Runtime
from cursus.formats.record import Record

pytestmark = pytest.mark.usefixtures("eager_tasks")
KEYS = [b"alice", b"bob", b"carol"]


def test_acknowledged_snapshots_exist_after_a_restart(tmp_path):
    async def save():
        async with await Runtime.start(tmp_path) as runtime:
            settings = {"partitions": 1, "event_sourcing": True}
            await runtime.storage.lifecycle.create_topic("accounts", settings)
            partition = runtime.storage.topics.partition("accounts", 0)
            for key in KEYS:
                event = Record(key=key, event_type=b"Opened", aggregate_version=1)
                await (await partition.append_event(event)).durable()
                await partition.aggregates.save_snapshot(key, 1, b"state of " + key)

    async def read():
        async with await Runtime.start(tmp_path) as runtime:
            aggregates = runtime.storage.topics.partition("accounts", 0).aggregates
            return [await aggregates.snapshot(key) for key in KEYS]

    asyncio.run(save())
    assert asyncio.run(read()) == [
        (1, b"state of alice"),
        (1, b"state of bob"),
        (1, b"state of carol"),
    ]
