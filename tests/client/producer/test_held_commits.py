"""A consumer commits only after the broker has stored what the process has put until then."""

import asyncio
import gc
import threading
from contextlib import suppress

import pytest
from support.broker_process import BrokerProcess, frozen
from support.client_programs import python, read_records
from support.forks import Child
from support.transports import TCP

import cursus
from client.help import Proxy, run
from cursus.client import Client, Consumer, NotFound, Producer, RecordsLost, Unavailable, sync
from cursus.client.producer.delivery_failures import Loss

#: A linger time that no test waits for.
LONG = 20


@pytest.fixture
def transport():
    return TCP


@pytest.fixture
def client(served):
    with sync.Client(served.address) as client:
        client.create_topic("in", 1)
        client.create_topic("out", 1)
        with sync.Producer(client) as producer:
            for number in range(100):
                producer.put("in", str(number))
        yield client


def bills(client, kind=sync.Consumer, **options):
    return kind(client, "in", group="g", until="end", **options)


def committed(client):
    return client.committed("g", "in", 0)


def stored(client):
    return len(read_records(client, "out"))


def run_pipeline(client, topic, **options):
    with sync.Producer(client, **options) as producer, bills(client) as consumer:
        for bill in consumer:
            producer.put(topic, bill.value)


async def until(condition):
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.005)


# -- pipelines and bridges ----------------------------------------------------------------------


def test_a_pipeline_with_a_typo_in_its_output_topic_loses_nothing(client):
    with pytest.raises(RecordsLost) as caught:
        run_pipeline(client, "otu")
    assert (caught.value.refused, committed(client)) == (100, 0)
    run_pipeline(client, "out")
    assert (stored(client), committed(client)) == (100, 100)


def test_a_close_does_not_accept_the_loss_that_the_producer_has_just_raised(client):
    def pipeline():
        with bills(client) as consumer, sync.Producer(client) as producer:
            for bill in consumer:
                producer.put("otu", bill.value)

    with pytest.raises(RecordsLost, match="100 records were lost"):
        pipeline()
    assert committed(client) == 0


def test_a_read_raises_after_an_automatic_commit_has_found_a_loss(client):
    producer = sync.Producer(client)
    consumer = sync.Consumer(client, "in", group="g", commit=0.01)
    with suppress(RecordsLost), consumer:
        consumer.get_many()
        producer.put("otu", "x")
        with pytest.raises(RecordsLost, match="hold_commits=False") as caught:
            consumer.get_many(timeout=10)
    assert (caught.value.code, committed(client)) == ("results_lost", 0)
    with pytest.raises(RecordsLost, match="1 record was lost"):
        producer.close()


def test_a_new_consumer_is_not_held_back_by_an_earlier_loss(client):
    producer = sync.Producer(client)
    producer.put("otu", "x")
    with pytest.raises(RecordsLost):
        producer.flush()
    run_pipeline(client, "out")
    assert committed(client) == 100


@pytest.fixture(scope="module")
def other_broker(tmp_path_factory):
    with BrokerProcess(tmp_path_factory.mktemp("bridge") / "logs") as broker:
        yield broker


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["short", "long"])
def test_a_bridge_commits_only_what_the_other_broker_has_stored(client, other_broker, outage):
    async def main():
        async with Client(source) as near, Client(other_broker.address) as far:
            await far.create_topic(outage, 1)
            producer = Producer(far, timeout=30 if outage == "short" else 0.3)
            async with Consumer(near, "in", group="g", commit=0.01) as consumer:
                for bill in await consumer.get_many(max_records=40):
                    await producer.put(outage, bill.value)
                await consumer.commit()
                with frozen(other_broker.process.pid):
                    for bill in await consumer.get_many():
                        await producer.put(outage, bill.value)
                    with suppress(TimeoutError):
                        await consumer.get_many(timeout=0.3 if outage == "short" else 10)
                    assert committed(client) == 40

    source = str(client.inner.address)
    if outage == "short":
        run(main())
        with sync.Client(other_broker.address) as far:
            assert (committed(client), len(read_records(far, outage))) == (100, 100)
    else:
        with pytest.raises(RecordsLost):
            run(main())
        assert committed(client) == 40


@pytest.mark.parametrize(
    ("options", "offset"),
    [
        ({}, 0),
        ({"hold_commits": None}, 0),
        ({"hold_commits": ""}, 0),
        ({"hold_commits": False}, 100),
        ({"acks": "0"}, 100),
    ],
    ids=str,
)
def test_a_metrics_producer_holds_commits_unless_it_opts_out(client, options, offset):
    metrics = sync.Producer(client, **options)
    with suppress(RecordsLost), bills(client) as consumer:
        for _ in consumer:
            metrics.put("no-metrics", "1")
    assert committed(client) == offset
    with pytest.raises(RecordsLost):
        metrics.close()


@pytest.mark.slow
def test_an_error_that_a_send_or_a_delivery_has_raised_holds_nothing_back(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own) as producer:
            await producer.send("out", "x")
            await own.delete_topic("out")
            async with bills(own, Consumer) as consumer:
                await consumer.get_many()
                delivery = await producer.put("out", "x")
                await until(lambda: delivery.done)
                for failing in (delivery, producer.send("out", "x")):
                    with pytest.raises(NotFound):
                        await failing

    run(main())
    assert committed(client) == 100


@pytest.mark.slow
def test_an_automatic_commit_leaves_time_to_await_the_deliveries_of_a_batch(served, client):
    async def main():
        async with Client(served.address) as own, Producer(own) as producer:
            await producer.send("out", "x")
            await own.delete_topic("out")
            async with bills(own, Consumer, commit=0.01) as consumer:
                while await consumer.get_many(max_records=50):
                    delivery = await producer.put("out", "x")
                    await until(lambda: delivery.done)  # noqa: B023
                    await asyncio.sleep(0.2)
                    with pytest.raises(NotFound):
                        await delivery

    run(main())
    assert committed(client) == 100


def test_a_transaction_commits_no_offsets_past_a_lost_record_of_a_producer(client):
    with (
        suppress(RecordsLost),
        sync.Producer(client) as producer,
        bills(client, commit=None) as consumer,
        client.transaction("worker", consumer=consumer) as transaction,
    ):
        transaction.put("out", consumer.get().value)
        producer.put("otu", consumer.get().value)
    assert (committed(client), stored(client)) == (0, 0)


@pytest.mark.slow
def test_a_commit_that_overtakes_an_automatic_one_causes_no_warning(served, client, caplog):
    async def main():
        async with (
            Client(served.address) as own,
            Producer(own, linger=5) as producer,
            bills(own, Consumer, commit=0.001) as consumer,
        ):
            while await consumer.get_many(max_records=10):
                await consumer.get_many(max_records=10)
                await producer.put("out", "x")
                await asyncio.sleep(0.06)
                await producer.flush()
                await consumer.commit()

    run(main())
    assert (committed(client), caplog.messages) == (100, [])


@pytest.mark.slow
def test_the_timeout_of_a_close_also_limits_the_next_read_and_the_block(served, client):
    async def test(own, producer, proxy):
        async with asyncio.timeout(20), bills(own, Consumer) as consumer:
            async for _ in consumer:
                proxy.stalled = True
                await producer.put("out", "x")
                await consumer.close(timeout=0.1)

    with suppress(Unavailable):
        with_slow_link(served, test)
    assert committed(client) == 0


# -- manual commits -----------------------------------------------------------------------------


def test_commit_accepts_a_loss_only_after_a_flush_has_reported_it(client):
    with sync.Producer(client) as producer, bills(client, commit=None) as consumer:
        consumer.get_many()
        producer.put("otu", "x")
        with pytest.raises(RecordsLost, match="commits nothing"):
            consumer.commit()
        assert committed(client) == 0
        with pytest.raises(RecordsLost, match="1 record was lost"):
            producer.flush()
        consumer.commit()
        assert committed(client) == 100


def test_the_losses_do_not_pile_up_in_a_consumer_that_never_commits(client):
    first = Loss(KeyError(), False).creation_order
    with sync.Producer(client) as producer, bills(client, commit=None) as consumer:
        consumer.get_many()
        for _ in range(200):
            producer.put("in", "x", partition=-1)
            with pytest.raises(RecordsLost):
                producer.flush()
        gc.collect()
        kept = [it for it in gc.get_objects() if type(it) is Loss and it.creation_order > first]
        assert len(kept) < 100
        consumer.commit()
    assert committed(client) == 100


@pytest.mark.parametrize("kind", ["blocking", "official"])
def test_commit_sends_the_lingering_records_of_another_client(served, client, kind):
    config = cursus.ProducerConfig("out", [served.address], partitions=1, linger_ms=LONG * 1000)
    with sync.Client(served.address) as other, cursus.Producer(config) as official:
        blocking = sync.Producer(other, linger=LONG)
        with bills(client, commit=None) as consumer:
            consumer.get_many()
            if kind == "blocking":
                blocking.put("out", "x")
            else:
                official.send("x")
            consumer.commit(timeout=10)
            assert (stored(client), committed(client)) == (1, 100)


def test_commit_sends_the_lingering_records_of_an_official_asyncio_producer(served, client):
    async def main():
        config = cursus.ProducerConfig("out", [served.address], partitions=1, linger_ms=LONG * 1000)
        async with cursus.AsyncProducer(config) as producer:
            await producer.send("x")
            await asyncio.to_thread(consumer.commit, {0: 7}, timeout=10)
            assert (stored(client), committed(client)) == (1, 7)

    with bills(client, commit=None) as consumer:
        run(main())


# -- what a commit waits for --------------------------------------------------------------------


def with_slow_link(served, test):
    """Run ``test`` with a client, and with a producer behind a proxy that it can stall."""

    async def main():
        async with (
            Proxy(served.port) as proxy,
            Client(served.address) as own,
            Client(proxy.address) as far,
            Producer(far) as producer,
        ):
            await producer.send("out", "x")
            try:
                await test(own, producer, proxy)
            finally:
                proxy.stalled = False

    run(main())


@pytest.mark.slow
def test_a_commit_or_a_close_with_a_timeout_gives_up_on_pending_results(served, client):
    async def test(own, producer, proxy):
        consumer = bills(own, Consumer)
        await consumer.start()
        await consumer.get_many()
        proxy.stalled = True
        await producer.put("out", "x")
        with pytest.raises(Unavailable) as caught:
            await consumer.commit(timeout=0.02)
        assert caught.value.code == "results_pending"
        assert await consumer.close(timeout=1) == {0: 100}

    with_slow_link(served, test)
    assert (committed(client), client.group("g").member_count) == (0, 0)


@pytest.mark.slow
def test_a_close_waits_for_results_before_its_own_time_begins(served, client, monkeypatch):
    async def test(own, producer, proxy):
        async with bills(own, Consumer) as consumer:
            await consumer.get_many()
            proxy.stalled = True
            await producer.put("out", "x")
            asyncio.get_running_loop().call_later(1, setattr, proxy, "stalled", False)
        assert (stored(client), committed(client)) == (2, 100)

    monkeypatch.setattr("cursus.client.consumer.core._CLOSE_SECONDS", 0.5)
    with_slow_link(served, test)


@pytest.mark.parametrize("call", ["commit", "close"])
def test_a_commit_does_not_wait_for_later_records(served, client, call):
    async def test(own, slow, proxy):
        async def put_later():
            proxy.stalled = True
            return await slow.put("out", "later")

        async with Producer(own) as producer, bills(own, Consumer) as consumer:
            await consumer.get_many()
            await producer.put("out", "earlier")
            # The earlier record is on its way, so the commit has begun to wait when this runs.
            producer.on_answer = lambda *_: later.append(asyncio.create_task(put_later()))
            if call == "commit":
                await consumer.commit()
            else:
                await consumer.close()
            assert (committed(client), (await later[0]).done) == (100, False)

    later = []
    with_slow_link(served, test)


def test_an_automatic_commit_lets_a_batch_linger(served, client):
    async def main():
        async with (
            Client(served.address) as own,
            Producer(own, linger=LONG) as producer,
            Consumer(own, "in", group="g", commit=0.005) as consumer,
        ):
            await consumer.get_many()
            await producer.put("out", "x")
            with pytest.raises(TimeoutError):
                await consumer.get_many(timeout=0.15)
            assert (stored(client), committed(client)) == (0, 0)
            await producer.flush()
            await until(lambda: committed(client) == 100)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("results", "expected"), [("slow", (True, 3)), ("stuck", (False, 0)), ("lost", (False, 0))]
)
def test_a_handover_never_commits_past_its_results(served, client, results, expected):
    async def test(own, producer, proxy):
        await own.create_topic("two", 2)
        for partition in (0, 0, 0, 1, 1, 1):
            await producer.send("two", "x", partition=partition)
        options = {"group": "pair", "commit": 600, "heartbeat": 0.05}
        patience = 0.2 if results == "stuck" else 60
        async with Consumer(own, "two", handover_timeout=patience, **options) as first:
            assert [len(await first.get_many()) for _ in range(2)] == [3, 3]
            proxy.stalled = True
            with suppress(TimeoutError):
                await first.get_many(timeout=0)
            if results == "lost":
                await own.delete_topic("out")
            delivery = await producer.put("out", "x")
            if results != "stuck":
                asyncio.get_running_loop().call_later(0.3, setattr, proxy, "stalled", False)
            async with Consumer(own, "two", **options) as second:
                await until(second.status)
                (taken,) = second.status()
                seen.append((delivery.accepted, await own.committed("pair", "two", taken)))
            proxy.stalled = False

    seen = []
    with suppress(RecordsLost):
        with_slow_link(served, test)
    assert seen == [expected]


# -- other loops and processes ------------------------------------------------------------------


@pytest.mark.parametrize("has_flushed", [False, True])
def test_a_blocking_close_raises_if_it_blocks_the_loop_of_a_producer(served, client, has_flushed):
    async def pipeline(producer):
        with bills(client) as consumer:
            for bill in consumer:
                await producer.put("out", bill.value)
            await producer.put("out", "last")
            if has_flushed:
                await producer.flush()

    async def main():
        async with Client(served.address) as own:
            producer = Producer(own, timeout=30 if has_flushed else 0.2)
            try:
                await pipeline(producer)
            except Unavailable as error:
                codes.append(error.code)
            with suppress(RecordsLost):
                await producer.close()

    codes = []
    run(main())
    assert (codes, committed(client)) == (([], 100) if has_flushed else (["results_pending"], 0))


def test_a_commit_waits_for_a_producer_in_the_loop_of_another_thread(served, client):
    async def serve():
        async with Client(served.address) as own, Producer(own, linger=LONG) as producer:
            await producer.put("out", "x")
            has_put.set()
            await asyncio.to_thread(may_end.wait)

    has_put, may_end = threading.Event(), threading.Event()
    thread = threading.Thread(target=run, args=(serve(),))
    thread.start()
    try:
        with bills(client) as consumer:
            consumer.get_many()
            assert has_put.wait(10)
        assert (stored(client), committed(client)) == (1, 100)
    finally:
        may_end.set()
        thread.join()


STRANDED = """
import asyncio, gc, sys
from cursus.client import Client, Producer, RecordsLost, sync
address, ending = sys.argv[1:]

def strand():
    producer = Producer(Client(address), linger=20)
    if ending == "run":
        asyncio.run(producer.put("out", "x"))
    else:
        loop = asyncio.new_event_loop()
        loop.run_until_complete(producer.put("out", "x"))
        loop.close()
    return None if ending == "dropped" else producer

if ending == "before the start":
    kept = strand()
with sync.Client(address) as client, sync.Consumer(client, "in", group="g", commit=None) as bills:
    bills.get_many()
    if ending != "before the start":
        kept = strand()
    gc.collect()
    try:
        bills.commit()
    except RecordsLost as error:
        print(error.code)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "printed", "offset"),
    [
        ("run", "results_lost\n", 0),
        ("closed", "results_lost\n", 0),
        ("dropped", "results_lost\n", 0),
        ("before the start", "", 100),
    ],
)
def test_the_records_of_an_ended_loop_count_as_lost(served, client, ending, printed, offset):
    done = python("-c", STRANDED, served.address, ending)
    assert (done.stdout, committed(client)) == (printed, offset), done.stderr


def test_a_forked_child_does_not_wait_for_the_records_of_its_parent(served, client):
    def consume():
        with sync.Client(served.address) as own, bills(own) as consumer:
            return len(list(consumer))

    with sync.Producer(client, linger=LONG) as producer:
        producer.put("out", "x")
        with Child(consume) as child:
            assert child(0) == 100
        assert (stored(client), committed(client)) == (0, 100)
