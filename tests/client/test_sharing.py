"""Threads and tasks share a producer, and each hears the truth about its own records."""

import asyncio
import gc
import itertools
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
from support.broker_process import BrokerProcess
from support.transports import TCP

import cursus
from client.help import Proxy, run
from client.mixing import disturb
from client.test_producers import frozen, python, stored
from cursus.client import (
    Client,
    CommitFenced,
    Consumer,
    CursusError,
    NotFound,
    Producer,
    RecordsLost,
    losses,
    sync,
)
from cursus.client.portal import Portal


@pytest.fixture
def transport():
    return TCP


@pytest.fixture
def client(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        yield client


def values(client, topic="t"):
    return [record.value.decode() for record in stored(client, topic)]


# -- whatever a caller was told is stored is in the log -----------------------------------------


def official_config(address):
    return cursus.ProducerConfig(
        "t", [address], partitions=2, linger_ms=1, write_timeout_ms=0, max_retries=0
    )


class Ledger(SimpleNamespace):
    """``past`` counts the outages. A flush confirms the records since the caller's last report."""

    def __init__(self, seed, outages):
        super().__init__(seed=seed, outages=outages, past=0, confirmed=[], failures=0)

    def rounds(self, caller):
        dice, numbers = Random(f"{self.seed} {caller}"), itertools.count()
        while self.past <= self.outages:
            records = [f"{caller}-{next(numbers)}" for _ in range(dice.choice([1, 1, 5]))]
            yield records, dice.choice([0, 0, 0.01, 0.4])  # another flush may see the loss first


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


@pytest.mark.parametrize("kind", ["sync", "official", "async", "official async"])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.full_size) for seed in range(1, 6))]
)
def test_whatever_a_caller_was_told_is_stored_is_in_the_log(served, client, kind, seed, size):
    client.create_topic("t", 2)
    ledger, portal, proxy = Ledger(seed, size(2, 6)), Portal(), Proxy(served.port)
    portal.call(proxy.__aenter__())
    try:
        share = share_between_tasks if "async" in kind else share_between_threads
        for _connected in share(kind, proxy.address, ledger):
            portal.begin(disturb(proxy, ledger, Random(seed), longest=1.0))
    finally:
        portal.call(proxy.__aexit__())
        portal.close()
    assert ledger.confirmed
    assert ledger.failures
    assert set(ledger.confirmed) - set(values(client)) == set()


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
            with frozen(served):
                await producer.put("t", "x")
                errors = await asyncio.gather(
                    *(producer.flush() for _ in range(3)), return_exceptions=True
                )
            assert [(error.unknown, error.repeated) for error in errors] == [(1, 0), (1, 1), (1, 1)]
            with pytest.raises(RecordsLost):  # the record is this task's
                await producer.flush()

    run(main())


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
    assert (values(client), values(client, "later")) == (["x"], ["0", "1"])


def test_the_losses_of_ended_threads_and_of_one_that_never_flushes_do_not_pile_up(client):
    producer = sync.Producer(client)
    with ThreadPoolExecutor(1) as silent:
        for _ in range(150):
            thread = threading.Thread(target=producer.put, args=("t", None))
            thread.start()
            thread.join()
            silent.submit(producer.put, "t", None).result()
            with pytest.raises(TypeError):
                producer.flush()
        gc.collect()
        assert sum(isinstance(item, losses.Loss) for item in gc.get_objects()) < 100


def test_a_service_that_only_puts_is_warned_at_intervals(client, caplog, monkeypatch):
    monkeypatch.setattr(losses, "_BETWEEN_WARNINGS", 0.5)
    caplog.set_level(logging.WARNING, "cursus.client")
    producer = sync.Producer(client)
    for warnings, records in enumerate([1, 4], 1):
        for _ in range(records):
            producer.put("missing", "x")
        deadline = time.monotonic() + 30
        while len(caplog.messages) < warnings and time.monotonic() < deadline:
            time.sleep(0.01)
    assert [text.partition("has lost ")[2] for text in caplog.messages] == [
        f"{what} in all that no flush() has reported; cause: topic not found topic=missing"
        for what in ("1 record, and 1", "4 records, and 5")
    ]
    assert lost_by(producer.close) == (5, 0)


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
            with frozen(served):
                delays = [number / 20 for number in range(12)]
                assert min(await asyncio.gather(*map(seconds_until_failure, delays))) >= 0.3

    run(main())


# -- subclasses, pools and commits --------------------------------------------------------------


@pytest.mark.parametrize("ending", ["block", "exception", "client"])
def test_the_end_calls_close_and_flush_of_a_subclass(served, client, ending):
    class Collecting(Producer):
        async def close(self):
            await self.put("t", "from close")
            await super().close()

        async def flush(self):
            await self.put("t", "from flush", partition=0)
            await super().flush()

    async def main():
        async with Client(served.address) as own:
            producer = Collecting(own)
            if ending != "client":
                with suppress(KeyError):
                    async with producer:
                        if ending == "exception":
                            raise KeyError

    run(main())
    assert values(client) == ["from close", "from flush"]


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
    if sys.argv[3] == "flush":
        producer.flush()

if __name__ == "__main__":
    with ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[2]), connect) as pool:
        list(pool.map(work, ["abc", "de"]))
"""


@pytest.mark.parametrize(
    "method",
    ["fork", *(pytest.param(it, marks=pytest.mark.full_size) for it in ("forkserver", "spawn"))],
)
def test_a_worker_of_a_pool_warns_unless_its_jobs_flush(served, client, tmp_path, method):
    (program := tmp_path / "pool.py").write_text(POOL)
    said = python(program, served.address, method, "forget").stderr
    assert said.count("a producer ends with 5 records") == 1, said
    assert python(program, served.address, method, "flush").stderr == ""
    assert values(client) == list("abcde")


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
