"""What a close commits, and what programs expect of the consumer's methods."""

import asyncio
import inspect
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import patch

import pytest
import uvloop

import cursus
from client.closings import PROGRAMS, Outcome, execute
from client.help import run
from cursus.broker.runtime import Runtime
from cursus.client import Client, Consumer, InvalidRequest, Producer, sync


@pytest.fixture
def address(jobs):
    return jobs.address


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_close_commits_only_finished_work(jobs, caplog, name):
    check_program(jobs, name, name, caplog)


def check_program(jobs, name, group, caplog):
    """Run a program of ``client.closings``, and check its outcome."""
    _, expected = PROGRAMS[name]
    error = None
    try:
        execute(name, jobs.address, group)
    except InvalidRequest as raised:
        error = raised.code
    assert jobs.observer.group(group).member_count == 0
    assert Outcome(jobs.observer.committed(group, "t", 0), len(caplog.messages), error) == expected


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("name", PROGRAMS)
def test_close_commits_only_finished_work_on_uvloop(jobs, caplog, monkeypatch, name):
    for module in (asyncio, asyncio.events):
        monkeypatch.setattr(module, "new_event_loop", uvloop.new_event_loop)
    check_program(jobs, name, f"uvloop-{name}", caplog)


@pytest.mark.slow
def test_close_commits_only_finished_work_in_greenlets(jobs):
    expected = {
        "in_the_main_greenlet": 1,
        "in_another_greenlet": 1,
        "the_work_fails": 0,
        "the_reader_has_ended": 0,
        "the_reader_is_killed_at_work": 0,
        "the_reader_comes_back": 1,
        "a_signal_handler_closes": 0,
        "a_signal_handler_interrupts_a_greenlet": 0,
        "a_job_of_a_pool_loops_over_its_batch": 1,
    }
    script = Path(__file__).parent.with_name("greenlet_closings.py")
    subprocess.run([sys.executable, script, jobs.address, *expected], check=True, timeout=120)
    assert {name: jobs.observer.committed(name, "t", 0) for name in expected} == expected


def test_a_consumer_that_does_not_commit_neither_warns_nor_raises(jobs, caplog):
    with sync.Consumer(jobs.observer, "t", group="manual", commit=None) as consumer:
        thread = threading.Thread(target=consumer.get)
        thread.start()
        thread.join()
    assert not caplog.messages


@pytest.mark.parametrize(
    "method",
    [
        Consumer.get,
        Consumer.get_many,
        Consumer.close,
        Consumer.__anext__,
        cursus.AsyncConsumer.anext,
        cursus.AsyncConsumer.close,
        cursus.AsyncConsumer.__anext__,
        Runtime.start,
    ],
)
def test_wrappers_recognise_a_coroutine_function(method):
    assert inspect.iscoroutinefunction(method)


def test_a_loop_obeys_a_patched_anext(address):
    plain = Consumer.__anext__

    async def offsets(self):
        return (await plain(self)).offset

    async def main():
        async with Client(address) as client, Consumer(client, "t", until="end") as consumer:
            with patch.object(Consumer, "__anext__", offsets):
                assert [offset async for offset in consumer] == [*range(10)]

    run(main())


def test_a_callback_cannot_wait_for_its_own_client(address):
    codes = []

    def changed(_revoked, _gained):
        for call in (consumer.commit, consumer.close, client.topics, client.close):
            with pytest.raises(InvalidRequest, match="own thread") as caught:
                call()
            codes.append(caught.value.code)

    client = sync.Client(address)
    consumer = sync.Consumer(client, "t", group="callback", on_rebalance=changed)
    thread = threading.Thread(target=consumer.start, daemon=True)
    thread.start()
    thread.join(60)
    assert codes == ["called_in_callback"] * 4
    assert consumer.get(60).offset == 0
    client.close()


def test_rebalance_with_uncommitted_records_logs_the_moved_partitions(address, caplog):
    async def main():
        async with Client(address) as client, Producer(client) as producer:
            await client.create_topic("two", 2)
            for partition in (0, 1):
                await producer.send("two", "x", partition=partition)
            async with Consumer(client, "two", group="m", commit=None, heartbeat=0.02) as first:
                records = [await first.get(), await first.get()]
                assert {record.partition for record in records} == {0, 1}
                async with Consumer(client, "two", group="m", commit=None) as second:
                    while len(first.status()) == 2:
                        await asyncio.sleep(0.01)
                    assert f"{list(second.assignment.partitions)} have moved" in caplog.text

    run(main())


def test_the_official_consumer_commits_a_close_with_a_time_limit(address):
    async def main():
        config = cursus.ConsumerConfig(topic="t", brokers=[address], group_id="official")
        consumer = cursus.AsyncConsumer(config)
        await consumer.start()
        await asyncio.wait_for(consumer.anext(), 60)
        await asyncio.wait_for(consumer.close(), 60)

    run(main())
    with sync.Client(address) as client:
        assert client.committed("official", "t", 0) == 1
