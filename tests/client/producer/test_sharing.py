"""Threads and tasks share a producer, and each hears the truth about its own records."""

import asyncio
import gc
import itertools
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from support.broker_process import BrokerProcess, frozen
from support.client_programs import python, read_records
from support.eager_tasks import also_with_eager_tasks
from support.transports import TCP

import cursus
from client.help import Proxy, everything, run
from client.mixing import disturb
from cursus.client import (
    Client,
    CommitFenced,
    Consumer,
    CursusError,
    NotFound,
    Producer,
    RecordsLost,
    sync,
)
from cursus.client.loop_thread import Portal
from cursus.client.producer import delivery_failures


@pytest.fixture
def transport():
    return TCP


@pytest.fixture
def client(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        yield client


def read_values(client, topic="t"):
    return [record.value.decode() for record in read_records(client, topic)]


# -- whatever a caller was told is stored is in the log -----------------------------------------


def official_config(address):
    return cursus.ProducerConfig(
        "t", [address], partitions=2, linger_ms=1, write_timeout_ms=0, max_retries=0
    )


class Ledger(SimpleNamespace):
    """``past`` counts the outages. A flush confirms the records since the caller's last report."""

    def __init__(self, seed, outages):
        super().__init__(seed=seed, outages=outages, past=0, confirmed=[], failures=0)

    def is_disturbed(self):
        return self.past <= self.outages or not self.failures

    def rounds(self, caller):
        rng, numbers = Random(f"{self.seed} {caller}"), itertools.count()
        # On a loaded machine, no call may succeed between the outages, so go on until one does.
        while self.is_disturbed() or not self.confirmed:
            records = [f"{caller}-{next(numbers)}" for _ in range(rng.choice([1, 1, 5]))]
            yield records, rng.choice([0, 0, 0.01, 0.4])  # another flush may see the loss first


async def disturb_then_heal(proxy, ledger):
    outages = asyncio.create_task(disturb(proxy, ledger, Random(ledger.seed), longest=1.0))
    while ledger.is_disturbed():
        await asyncio.sleep(0.05)
    outages.cancel()
    proxy.stalled, proxy.requests, proxy.answers = False, everything, everything
    proxy.cut_all()  # the last outage may have swallowed half a frame


def share_between_threads(kind, address, ledger):
    if kind == "sync":
        owner = sync.Client(address)
        producer = sync.Producer(owner, timeout=0.25, buffer_bytes=1000)
        put = lambda value: producer.put("t", value, key=value)  # noqa: E731
    else:
        owner = producer = cursus.Producer(official_config(address))
        put = producer.send

    def work(caller):
        for records, pause in ledger.rounds(caller):
            try:
                for value in records:
                    put(value)
                time.sleep(pause)
                producer.flush()
                ledger.confirmed += records
            except CursusError:
                ledger.failures += 1

    yield
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    with suppress(CursusError):
        owner.close()


def share_between_tasks(kind, address, ledger):
    with asyncio.Runner() as runner:
        if kind == "async":
            owner = Client(address)
            producer = Producer(owner, timeout=0.25, buffer_bytes=1000)
            put = lambda value: producer.put("t", value, key=value)  # noqa: E731
        else:
            owner = producer = cursus.AsyncProducer(official_config(address))
            runner.run(producer.start())
            put = producer.send

        async def work(caller):
            for records, pause in ledger.rounds(caller):
                try:
                    for value in records:
                        await put(value)
                    await asyncio.sleep(pause)
                    await (
                        asyncio.wait_for(producer.flush(), 60) if caller % 2 else producer.flush()
                    )
                    ledger.confirmed += records
                except CursusError:
                    ledger.failures += 1

        async def main():
            await asyncio.gather(*map(work, range(8)))
            with suppress(CursusError):
                await owner.close()

        yield
        runner.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sync", "official", "async", "official async"])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.full_size) for seed in range(1, 6))]
)
def test_whatever_a_caller_was_told_is_stored_is_in_the_log(served, client, kind, seed, size):
    client.alter_topic("t", 2)
    ledger, portal, proxy = Ledger(seed, size(2, 6)), Portal(), Proxy(served.port)
    portal.call(proxy.__aenter__())
    try:
        share = share_between_tasks if "async" in kind else share_between_threads
        for _connected in share(kind, proxy.address, ledger):
            portal.begin(disturb_then_heal(proxy, ledger))
    finally:
        portal.call(proxy.__aexit__())
        portal.close()
    assert ledger.confirmed
    assert ledger.failures
    assert set(ledger.confirmed) - set(read_values(client)) == set()


# -- which flush raises a loss ------------------------------------------------------------------


def lost_by(flush):
    try:
        flush()
    except RecordsLost as lost:
        return lost.refused + lost.unknown, lost.repeated
    return None


def test_a_thread_hears_once_of_its_loss_that_another_has_reported(client):
    producer = sync.Producer(client)
    with ThreadPoolExecutor(1) as other, ThreadPoolExecutor(1) as innocent:
        other.submit(producer.put, "missing", "x").result()
        assert lost_by(producer.flush) == (1, 0)
        assert innocent.submit(lost_by, producer.flush).result() is None
        assert other.submit(lost_by, producer.flush).result() == (1, 1)
        assert other.submit(lost_by, producer.flush).result() is None


def test_every_flush_that_waits_for_a_lost_record_fails(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own, timeout=0.2) as producer:
            await producer.send("t", "x")
            with frozen(served.process.pid):
                await producer.put("t", "x")
                errors = await asyncio.gather(
                    *(producer.flush() for _ in range(3)), return_exceptions=True
                )
            assert [(error.unknown, error.repeated) for error in errors] == [(1, 0), (1, 1), (1, 1)]
            await producer.flush()  # this task has got the errors

    run(main())


async def lost_in(flush):
    try:
        await flush
    except RecordsLost as lost:
        return lost.refused + lost.unknown, lost.repeated
    return None


async def in_group(call):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(call)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


WRAPPERS = {
    "plain": lambda call: call,
    "shield": asyncio.shield,
    "gather": lambda call: asyncio.gather(call, asyncio.sleep(0)),
    "wait_for": lambda call: asyncio.wait_for(call, 60),
    "both": lambda call: asyncio.wait_for(asyncio.shield(call), 60),
    "group": in_group,
}


async def blocking(function, *args):
    function(*args)


async def in_executor(function, *args):
    await asyncio.get_running_loop().run_in_executor(None, function, *args)


async def check_that_the_caller_hears_once(put, flush, others_flush):
    """Another task reports the loss first. The caller must hear of it too, and nobody else."""
    was_put, was_reported = asyncio.Event(), asyncio.Event()

    async def request():
        await put()
        was_put.set()
        await was_reported.wait()
        return [await lost_in(flush()), await lost_in(flush()), await lost_in(others_flush())]

    caller = asyncio.create_task(request())
    await was_put.wait()
    assert await lost_in(others_flush()) == (1, 0)
    assert await lost_in(flush()) is None
    was_reported.set()
    assert await caller == [(1, 1), None, None]


@pytest.mark.slow
@also_with_eager_tasks
@pytest.mark.parametrize("official", [False, True])
def test_a_wrapped_put_or_flush_belongs_to_the_task_that_awaits_it(served, client, official):
    async def main():
        async with Client(served.address) as own:
            if official:
                outer = cursus.AsyncProducer(official_config(served.address))
                await outer.start()
                producer, put = outer._producer, partial(outer.send, "x")
            else:
                outer = producer = Producer(own)
                put = partial(producer.put, "t", "x")
            async with outer:
                await put()
                await producer.flush()
                await own.delete_topic("t")
                wrappers = list(WRAPPERS.values())
                for first, second in zip(wrappers, reversed(wrappers), strict=True):
                    await check_that_the_caller_hears_once(
                        lambda wrap=first: wrap(put()),
                        lambda wrap=second: wrap(producer.flush()),
                        producer.flush,
                    )

    run(main())


@pytest.mark.parametrize("putting", [blocking, asyncio.to_thread, in_executor])
@pytest.mark.parametrize("flushing", [blocking, asyncio.to_thread, in_executor])
def test_tasks_share_a_sync_producer(client, putting, flushing):
    async def main():
        for name in WRAPPERS if putting is flushing is asyncio.to_thread else ["plain"]:
            wrap = WRAPPERS[name]
            await check_that_the_caller_hears_once(
                lambda wrap=wrap: wrap(putting(producer.put, "missing", "x")),
                lambda wrap=wrap: wrap(flushing(producer.flush)),
                lambda: blocking(producer.flush),
            )

    with sync.Producer(client) as producer:
        producer.send("t", "before the loop")
        asyncio.run(main())


@pytest.mark.slow
def test_tasks_whose_coroutine_is_called_put_have_their_own_losses(served, client):
    async def main():
        async def put(earlier):
            await producer.put("t", "x")
            await asyncio.sleep(0)
            for other in earlier:
                await other.wait()
            try:
                return await lost_in(producer.flush())
            finally:
                flushed.set()

        flushed = asyncio.Event()
        async with Client(served.address) as own, Producer(own) as producer:
            await producer.send("t", "x")
            await own.delete_topic("t")
            assert await asyncio.gather(put([]), put([flushed])) == [(2, 0), (1, 1)]

    run(main())


def test_a_loss_that_a_task_has_got_from_another_thread_is_not_raised_in_its_own(client):
    async def main():
        producer.put("missing", "x")
        assert await lost_in(asyncio.to_thread(producer.flush)) == (1, 0)

    with sync.Producer(client) as producer:
        asyncio.run(main())


def test_a_thread_hears_of_the_loss_of_its_ended_task(client):
    with sync.Producer(client) as producer, ThreadPoolExecutor(1) as other:
        asyncio.run(blocking(producer.put, "missing", "x"))
        assert other.submit(lost_by, producer.flush).result() == (1, 0)
        assert lost_by(producer.flush) == (1, 1)


@pytest.mark.slow
def test_one_of_several_helpers_raises_a_loss_but_does_not_take_it_from_its_task(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own) as producer:
            await producer.send("t", "x")
            await own.delete_topic("t")
            await producer.put("t", "x")
            other = asyncio.create_task(lost_in(producer.flush()))
            while not other.done():
                await asyncio.sleep(0.001)
            helpers = (lost_in(producer.flush()) for _ in range(2))
            assert (other.result(), await asyncio.gather(*helpers)) == ((1, 0), [(1, 1), None])
            assert await lost_in(producer.flush()) == (1, 1)

    run(main())


def test_the_end_of_a_loop_says_when_to_flush(served, client):
    own = Client(served.address)
    producer = Producer(own, linger=20)
    asyncio.run(producer.put("t", "x"))
    with pytest.raises(RecordsLost, match=r"await flush\(\) before the event loop ends"):
        asyncio.run(own.close())


@pytest.mark.slow
def test_an_error_of_a_delivery_is_not_raised_again(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own) as producer:
            await producer.send("t", "x")
            await own.delete_topic("t")
            deliveries = [await producer.put("t", "x") for _ in range(3)]
            for delivery in (deliveries[0], deliveries[2], deliveries[2]):  # before and after
                with pytest.raises(NotFound):
                    await delivery
            with pytest.raises(RecordsLost) as caught:
                await producer.flush()
            assert caught.value.refused == 1

    run(main())


def test_a_flush_does_not_wait_for_a_later_record(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own, linger=20) as producer:
            await own.create_topic("later", 1)
            await producer.put("later", "0")
            await producer.flush()
            await producer.put("t", "x")
            flush = asyncio.ensure_future(producer.flush())
            await asyncio.sleep(0)
            later = await producer.put("later", "1")
            await flush
            assert not later.done

    run(main())
    assert (read_values(client), read_values(client, "later")) == (["x"], ["0", "1"])


def test_the_losses_of_ended_threads_and_of_one_that_never_flushes_do_not_pile_up(client):
    # Other tests may have left some losses.
    first = delivery_failures.Loss(KeyError(), False).creation_order
    producer = sync.Producer(client)
    with ThreadPoolExecutor(1) as silent:
        for _ in range(150):
            thread = threading.Thread(
                target=producer.put, args=("t", "x"), kwargs={"partition": -1}
            )
            thread.start()
            thread.join()
            silent.submit(producer.put, "t", "x", partition=-1).result()
            with pytest.raises(RecordsLost):
                producer.flush()
        gc.collect()
        kept = [item for item in gc.get_objects() if type(item) is delivery_failures.Loss]
        assert sum(loss.creation_order > first for loss in kept) < 100


@pytest.mark.slow
def test_a_service_that_only_puts_is_warned_at_intervals(client, caplog, monkeypatch):
    monkeypatch.setattr(delivery_failures, "_BETWEEN_WARNINGS", 0.5)
    caplog.set_level(logging.WARNING, "cursus.client")
    producer = sync.Producer(client)
    for warnings, records in enumerate([1, 4], 1):
        for _ in range(records):
            producer.put("missing", "x")
        deadline = time.monotonic() + 30
        while len(caplog.messages) < warnings and time.monotonic() < deadline:
            time.sleep(0.01)
    assert [text.partition("has lost ")[2] for text in caplog.messages] == [
        f'{what} in all that no flush() has reported; cause: topic not found: "missing"'
        for what in ("1 record, and 1", "4 records, and 5")
    ]
    assert lost_by(producer.close) == (5, 0)


@pytest.mark.slow
def test_a_record_that_comes_late_gets_half_of_its_time(served, client):
    async def main():
        async def seconds_until_failure(delay):
            await asyncio.sleep(delay)
            began = time.monotonic()
            with pytest.raises(CursusError):
                await producer.send("t", "x")
            return time.monotonic() - began

        async with Client(served.address) as own, Producer(own, timeout=0.6) as producer:
            await producer.send("t", "x")
            with frozen(served.process.pid):
                delays = [number / 20 for number in range(12)]
                assert min(await asyncio.gather(*map(seconds_until_failure, delays))) >= 0.3

    run(main())


# -- subclasses, pools and commits --------------------------------------------------------------


@pytest.mark.parametrize("ending", ["block", "exception", "client", "call in the block"])
def test_the_end_calls_close_and_flush_of_a_subclass(served, client, ending):
    class Collecting(Producer):
        async def close(self):
            await self.put("t", "from close")
            await super().close()

        async def flush(self):
            await super().flush()
            flushed.append(self.acknowledged)

    async def main():
        async with Client(served.address) as own:
            producer = Collecting(own)
            if ending != "client":
                with suppress(KeyError):
                    async with producer:
                        if ending == "exception":
                            raise KeyError
                        if ending == "call in the block":
                            await producer.close()

    flushed = []
    run(main())
    assert (read_values(client), flushed[0]) == (["from close"], 1)


class WithoutFlush(Producer):
    async def flush(self):
        pass


class FailingFlush(Producer):
    async def flush(self):
        raise KeyError


class FailingClose(Producer):
    async def close(self):
        raise KeyError


@pytest.mark.parametrize("kind", [WithoutFlush, FailingFlush, FailingClose])
def test_the_end_sends_the_buffer_whatever_a_subclass_does(served, client, kind):
    async def main():
        async with Client(served.address) as own:
            with nullcontext() if kind is WithoutFlush else pytest.raises(KeyError):
                async with kind(own) as producer:
                    await producer.put("t", "buffered")

    run(main())
    assert read_values(client) == ["buffered"]


POOL = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
from cursus.client.sync import Client, Producer

def connect():
    global producer
    producer = Producer(Client(sys.argv[1]), linger=20)

def work(rows):
    for row in rows:
        producer.put("t", row)

if __name__ == "__main__":
    with ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[2]), connect) as pool:
        list(pool.map(work, ["abc", "de"]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    ["fork", *(pytest.param(it, marks=pytest.mark.full_size) for it in ("forkserver", "spawn"))],
)
def test_a_worker_of_a_pool_flushes_when_it_ends(served, client, tmp_path, method):
    (program := tmp_path / "pool.py").write_text(POOL)
    assert python(program, served.address, method).stderr == ""
    assert read_values(client) == list("abcde")


@pytest.mark.slow
def test_commit_joins_again_and_commits_what_the_member_still_owns(tmp_path):
    async def main():
        async with Client(broker.address) as own, Producer(own) as producer:
            await own.create_topic("t", 2)
            for partition in (0, 0, 1, 1):
                await producer.send("t", "x", partition=partition)
            async with Consumer(own, "t", group="g", commit=None, heartbeat=600) as consumer:
                broker.kill()
                broker.start()
                await consumer.commit({0: 1, 1: 1})
                assert [await own.committed("g", "t", n) for n in (0, 1)] == [1, 1]
                async with Consumer(own, "t", group="g", commit=None) as rival:
                    (taken,) = rival.assignment.partitions
                    with pytest.raises(CommitFenced) as caught:
                        await consumer.commit({0: 2, 1: 2})
                    assert caught.value.offsets == {taken: 2}
                    assert [await own.committed("g", "t", n) for n in (taken, 1 - taken)] == [1, 2]
            with pytest.raises(CommitFenced):  # a closed consumer does not join
                await consumer.commit({taken: 2})
            assert (await own.group("g")).member_count == 0

    with BrokerProcess(tmp_path / "logs") as broker:
        run(main())
