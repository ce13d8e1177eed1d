"""What a close commits, and what programs expect of the consumer's methods."""

import asyncio
import inspect
import json
import subprocess
import sys
import threading
import time
from concurrent import futures
from pathlib import Path
from unittest.mock import patch

import pytest
import uvloop
from server.running import RunningBroker

import cursus
from client.closings import (
    COMMITTED,
    PROGRAMS,
    REPEATED,
    WARNED,
    a_portal,
    execute,
    fail,
    in_a_group,
    interrupted,
    left,
)
from client.help import run
from cursus.broker.runtime import Runtime
from cursus.client import Client, Consumer, InvalidRequest, Producer, sync


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with RunningBroker(tmp_path_factory.mktemp("closing") / "logs") as broker:
        with sync.Client(f"127.0.0.1:{broker.port}") as client, sync.Producer(client) as producer:
            client.create_topic("t", 1)
            for value in "abc":
                producer.put("t", value)
        yield f"127.0.0.1:{broker.port}"


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_close_commits_only_finished_work_and_warns_if_in_doubt(address, caplog, name):
    check_program(name, address, name, caplog)


def check_program(name, address, group, caplog):
    """Run a program of ``client.closings``, and check its committed offset and its warnings."""
    _, allowed_outcomes = PROGRAMS[name]
    execute(name, address, group)
    warnings = sum("commit()" in message for message in caplog.messages)
    with sync.Client(address) as client:
        assert client.group(group).member_count == 0
        assert (client.committed(group, "t", 0), warnings) in allowed_outcomes


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("name", PROGRAMS)
def test_close_commits_only_finished_work_on_uvloop(address, caplog, monkeypatch, name):
    for module in (asyncio, asyncio.events):
        monkeypatch.setattr(module, "new_event_loop", uvloop.new_event_loop)
    check_program(name, address, f"uvloop-{name}", caplog)


@pytest.mark.slow
def test_close_commits_only_finished_work_in_greenlets(address):
    expected = {
        "in_the_main_greenlet": COMMITTED,
        "in_another_greenlet": COMMITTED,
        "the_work_fails": REPEATED,
        "the_reader_has_ended": WARNED,
        "the_reader_is_killed_at_work": WARNED,
        "the_reader_comes_back": COMMITTED,
        "a_signal_handler_closes": REPEATED,
        "a_signal_handler_interrupts_a_greenlet": REPEATED,
        "a_result_of_a_pool_is_used": COMMITTED,
    }
    command = [
        sys.executable,
        Path(__file__).parent.with_name("greenlet_closings.py"),
        address,
        *expected,
    ]
    warnings = json.loads(subprocess.check_output(command, timeout=120))
    with sync.Client(address) as client:
        commits_and_warnings = {
            name: (client.committed(name, "t", 0), warnings[name]) for name in expected
        }
    assert commits_and_warnings == expected


@pytest.mark.parametrize(
    ("way", "take_first"),
    [
        ("get", lambda record: record),
        ("get_many", lambda records: records[0]),
    ],
)
def test_the_search_for_a_waiting_thread_does_not_sleep_on_the_loop(
    address, monkeypatch, way, take_first
):
    sleep, sleeping_loops = time.sleep, []

    def record_sleep(seconds):
        sleeping_loops.append(asyncio._get_running_loop())
        sleep(seconds)

    def call(work):
        job = asyncio.run_coroutine_threadsafe(work, loop)
        futures.wait([job])  # which the client does not recognise
        return job.result()

    async def start():
        await consumer.start()
        return asyncio.get_running_loop()

    monkeypatch.setattr(time, "sleep", record_sleep)
    monkeypatch.setattr("cursus.client.consumer.commit_on_close._SEARCH_SECONDS", 0.02)
    consumer = Consumer(Client(address), "t", group=f"awake-{way}")
    with a_portal() as call_on_loop:
        loop = call_on_loop(start())
        result = call(getattr(consumer, way)())
        assert take_first(result).value == b"a"
        call(consumer.client.close())
    assert loop not in sleeping_loops


def test_a_short_time_limit_survives_the_search_for_a_waiting_thread(address):
    async def worker():
        async with Client(address) as client, Consumer(client, "t", group="limit") as consumer:
            await consumer.ready()
            return (await consumer.get(0)).value

    async def running():
        return asyncio.get_running_loop()

    with a_portal() as call:
        job = asyncio.run_coroutine_threadsafe(worker(), call(running()))
        futures.wait([job])
    assert job.result() == b"a"
    with sync.Client(address) as client:
        assert client.committed("limit", "t", 0) == 1


def test_a_late_result_commits_in_a_job_that_an_except_block_has_started(address):
    async def job():
        async with Client(address) as client:
            consumer = Consumer(client, "t", group="fallback")
            await consumer.start()
            assert (await (await left(consumer.get()))).value == b"a"
            await consumer.close()
            assert await client.committed("fallback", "t", 0) == 1

    async def main():
        try:
            raise FileNotFoundError
        except FileNotFoundError:
            await job()

    run(main())


def test_a_consumer_that_does_not_commit_does_not_warn(address, caplog):
    program, _ = PROGRAMS["sync_thread_that_has_ended"]
    with (
        sync.Client(address) as client,
        sync.Consumer(client, "t", group="g", commit=None) as consumer,
    ):
        program(consumer)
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

    async def values(self):
        return (await plain(self)).value

    async def main():
        async with Client(address) as client, Consumer(client, "t", until="end") as consumer:
            with patch.object(Consumer, "__anext__", values):
                assert [value async for value in consumer] == [b"a", b"b", b"c"]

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
    assert consumer.get(60).value == b"a"
    client.close()


@pytest.mark.parametrize("way", ["get", "get_many"])
def test_reading_after_a_failed_task_logs_a_warning(address, caplog, way):
    async def main():
        async with Client(address) as client, Consumer(client, "t", group=f"on-{way}") as consumer:
            await asyncio.gather(consumer.get())
            await asyncio.gather(fail(consumer), return_exceptions=True)
            assert not caplog.messages
            await getattr(consumer, way)()

    run(main())
    (warning,) = caplog.messages
    assert "count as processed" in warning


@pytest.mark.parametrize("together", [asyncio.gather, in_a_group])
def test_reading_after_a_dropped_result_logs_a_warning(address, caplog, together):
    async def main():
        group = f"on-{together.__name__}"
        async with Client(address) as client, Consumer(client, "t", group=group) as consumer:
            await interrupted(together, consumer.get(), cancel=True)
            assert (await consumer.get()).value == b"b"

    run(main())
    (warning,) = caplog.messages
    assert "count as processed" in warning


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


def test_async_on_rebalance_callback_logs_a_warning(address, caplog):
    async def changed(_revoked, _gained):
        raise AssertionError

    async def main():
        async with Client(address) as client:
            await Consumer(client, "t", group="never", on_rebalance=changed).start()

    run(main())
    assert "must be a plain function" in caplog.text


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


@pytest.mark.parametrize(("collected", "committed"), [(False, 0), (True, 1)])
def test_the_official_consumer_commits_a_late_result_only_if_it_is_used(
    address, collected, committed
):
    async def main():
        config = cursus.ConsumerConfig(topic="t", brokers=[address], group_id=f"late-{collected}")
        async with cursus.AsyncConsumer(config) as consumer:
            task = await left(consumer.anext())
            if collected:
                assert (await task).payload == "a"

    run(main())
    with sync.Client(address) as client:
        assert client.committed(f"late-{collected}", "t", 0) == committed
