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
def test_a_close_commits_only_finished_work_and_is_not_silent(address, caplog, name):
    assert outcome_of(name, address, name, caplog) in PROGRAMS[name][1]


def outcome_of(name, address, group, caplog):
    execute(name, address, group)
    warnings = sum("commit()" in message for message in caplog.messages)
    with sync.Client(address) as client:
        assert client.group(group).member_count == 0
        return client.committed(group, "t", 0), warnings


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_rule_holds_on_uvloop(address, caplog, monkeypatch, name):
    for module in (asyncio, asyncio.events):
        monkeypatch.setattr(module, "new_event_loop", uvloop.new_event_loop)
    assert outcome_of(name, address, f"uvloop-{name}", caplog) in PROGRAMS[name][1]


@pytest.mark.slow
def test_the_rule_holds_for_greenlets(address):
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
        found = {name: (client.committed(name, "t", 0), warnings[name]) for name in expected}
    assert found == expected


@pytest.mark.parametrize("way", ["get", "get_many", "page"])
def test_the_search_for_a_waiting_thread_does_not_sleep_on_the_loop(address, monkeypatch, way):
    sleep, sleepers = time.sleep, []

    def noted(seconds):
        sleepers.append(asyncio._get_running_loop())
        sleep(seconds)

    def call(work):
        job = asyncio.run_coroutine_threadsafe(work, loop)
        futures.wait([job])  # which the client does not recognise
        return job.result()

    async def start():
        await consumer.start()
        return asyncio.get_running_loop()

    monkeypatch.setattr(time, "sleep", noted)
    monkeypatch.setattr("cursus.client.consumer.commit_on_close._SEARCH_SECONDS", 0.02)
    consumer = Consumer(Client(address), "t", group=f"awake-{way}")
    with a_portal() as waited:
        loop = waited(start())
        result = call(getattr(consumer, way)())
        assert (result if way == "get" else next(iter(result))).value == b"a"
        call(consumer.client.close())
    assert loop not in sleepers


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
    with sync.Client(address) as client, sync.Consumer(client, "t", group="g", commit=None) as c:
        PROGRAMS["sync_thread_that_has_ended"][0](c)
    assert not caplog.messages


@pytest.mark.parametrize(
    "method",
    [
        *(getattr(Consumer, name) for name in ("get", "get_many", "page", "close", "__anext__")),
        *(getattr(cursus.AsyncConsumer, name) for name in ("anext", "close", "__anext__")),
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


@pytest.mark.parametrize("way", ["get", "get_many", "page"])
def test_reading_on_after_a_failed_task_is_not_silent(address, caplog, way):
    async def main():
        async with Client(address) as client, Consumer(client, "t", group=f"on-{way}") as consumer:
            await asyncio.gather(consumer.get())
            await asyncio.gather(fail(consumer), return_exceptions=True)
            assert not caplog.messages
            await getattr(consumer, way)()

    run(main())
    assert ["count as processed" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize("together", [asyncio.gather, in_a_group])
def test_reading_on_after_a_dropped_result_is_not_silent(address, caplog, together):
    async def main():
        group = f"on-{together.__name__}"
        async with Client(address) as client, Consumer(client, "t", group=group) as consumer:
            await interrupted(together, consumer.get(), cancel=True)
            assert (await consumer.get()).value == b"b"

    run(main())
    assert ["count as processed" in message for message in caplog.messages] == [True]


def test_a_partition_that_moves_with_uncommitted_records_is_named(address, caplog):
    async def main():
        async with Client(address) as client, Producer(client) as producer:
            await client.create_topic("two", 2)
            for partition in (0, 1):
                await producer.send("two", "x", partition=partition)
            async with Consumer(client, "two", group="m", commit=None, heartbeat=0.02) as first:
                assert len([await first.get(), await first.get()]) == 2
                async with Consumer(client, "two", group="m", commit=None) as second:
                    while len(first.status()) == 2:
                        await asyncio.sleep(0.01)
                    assert f"{list(second.assignment.partitions)} have moved" in caplog.text

    run(main())


def test_a_callback_that_would_never_run_is_named(address, caplog):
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


@pytest.mark.parametrize("collected", [0, 1])
def test_the_official_consumer_commits_a_late_result_only_if_it_is_used(address, collected):
    async def main():
        config = cursus.ConsumerConfig(topic="t", brokers=[address], group_id=f"late-{collected}")
        async with cursus.AsyncConsumer(config) as consumer:
            task = await left(consumer.anext())
            if collected:
                assert (await task).payload == "a"

    run(main())
    with sync.Client(address) as client:
        assert client.committed(f"late-{collected}", "t", 0) == collected
