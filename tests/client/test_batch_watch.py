"""A transaction that does not match its batch is refused, and the advice balances the books.

A mistake that shows only after the offsets are committed gets a warning instead.
"""

import asyncio
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from client.help import Proxy, run
from cursus import client as aio
from cursus.client.sync import Client, Consumer
from cursus.testing import Broker

DEPOSITS = [(b"ann", 1), (b"bob", 10), (b"ann", 100), (b"bob", 1000)]
BALANCES = {b"ann": 101, b"bob": 1010}
RETRIED = "read from the consumer again"
UNFINISHED = "the whole loop inside one transaction"
SPLIT = "Use one transaction for each batch"
SKIP = "catch the record's error inside"
SHARED = "its own consumer"


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with Broker(tmp_path_factory.mktemp("broker")) as broker, Client(broker.address) as client:
        client.create_topic("status", 1)
        client.create_topic("deposits", 2)
        with client.transaction("input") as transaction:
            for key, amount in DEPOSITS:
                transaction.put("deposits", str(amount), key=key, partition=0)
        yield client


class Bank:
    """Books deposits. Its group, transactional ID and output topic have the same name."""

    def __init__(self, client, caplog):
        self.client, self.caplog, self.name = client, caplog, uuid.uuid4().hex
        client.create_topic(self.name, 1)

    def open(self, topic="deposits", until="end"):
        self.source = Consumer(self.client, topic, group=self.name, commit=None, until=until)
        return self.source

    def book(self, records, *, abort=False, topic=None):
        with self.client.transaction(self.name, consumer=self.source) as transaction:
            for record in records:
                transaction.put(topic or self.name, record.value, key=record.key)
            if abort:
                transaction.abort()

    def finish(self):
        while batch := self.source.get_many():
            self.book(batch)

    def check(self, balances, *advice):
        found = Counter()
        with Consumer(self.client, self.name, until="end") as bookings:
            for booking in bookings:
                found[booking.key] += int(booking.value)
        assert found == balances
        texts = [item.message for item in self.caplog.records if item.module == "batch_watch"]
        assert len(texts) == len(advice), "other warnings than expected"
        assert all(part in text for part, text in zip(advice, texts, strict=True))


@pytest.fixture
def bank(client, caplog):
    return Bank(client, caplog)


@contextmanager
def refused(advice):
    with pytest.raises(aio.InvalidRequest, match=advice) as caught:
        yield
    assert caught.value.code == "batch_mismatch"


def test_a_retry_after_an_abort_is_refused(bank):
    with bank.open() as source:
        batch = source.get_many(max_records=2)
        bank.book(batch, abort=True)
        for _ in range(2):
            with refused(RETRIED):
                bank.book(batch)
        bank.check({})
        bank.finish()
    bank.check(BALANCES)


def test_a_transaction_for_each_record_of_a_batch_is_refused(bank):
    with refused(UNFINISHED), bank.open() as source:
        for record in source.get_many():
            bank.book([record])
    bank.check({})
    with bank.open():
        bank.finish()
    bank.check(BALANCES)


@pytest.mark.parametrize(
    "read",
    [iter, lambda source: (record for _ in DEPOSITS for record in source.get_many(max_records=1))],
    ids=["loop", "batches of one"],
)
def test_a_transaction_for_each_record_that_is_read_singly(bank, read):
    with bank.open() as source:
        for record in read(source):
            bank.book([record])
    bank.check(BALANCES)


def test_zip_must_take_the_batch_first(bank):
    """Otherwise it stops without asking the batch for more, as a ``break`` does."""
    with bank.open() as source:
        batch = source.get_many()
        with refused(UNFINISHED):
            bank.book(record for _, record in zip(range(4), batch, strict=False))
        bank.check({})
        batch = source.get_many()
        bank.book(record for record, _ in zip(batch, range(4), strict=False))
    bank.check(BALANCES)


def test_a_search_after_a_complete_loop_is_no_mismatch(bank, client):
    with bank.open() as source:
        batch = source.get_many()
        with client.transaction(bank.name, consumer=source) as transaction:
            for record in batch:
                transaction.put(bank.name, record.value, key=record.key)
            assert any(record.key == b"ann" for record in batch)
    bank.check(BALANCES)


def test_a_zip_with_the_results_of_an_earlier_loop_is_no_mismatch(bank, client):
    with bank.open() as source:
        batch = source.get_many()
        values = [record.value for record in batch]
        with client.transaction(bank.name, consumer=source) as transaction:
            for value, record in zip(values, batch, strict=False):
                transaction.put(bank.name, value, key=record.key)
    bank.check(BALANCES)


def test_a_batch_does_not_come_again_if_its_job_fails_after_the_transaction(bank):
    def job():
        bank.book(source.get_many(max_records=2))
        raise KeyError

    with bank.open() as source, ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(job).exception(), KeyError)
        bank.finish()
    bank.check(BALANCES)


def run_with_asyncio(bank, program):
    """Await ``program(source, transact)``, where ``transact()`` creates a transaction."""

    async def main():
        async with (
            aio.Client(str(bank.client.inner.address)) as own,
            aio.Consumer(own, "deposits", group=bank.name, commit=None) as source,
        ):
            await program(source, lambda name=bank.name: own.transaction(name, consumer=source))

    run(main())


async def transaction_for_each_record(source, transact):
    for record in await source.get_many():
        async with transact() as transaction:
            await transaction.put(source.group, record.value, key=record.key)


async def retry_after_an_abort(source, transact):
    batch = await source.get_many()
    for is_retry in (False, True):
        async with transact() as transaction:
            for record in batch:
                await transaction.put(source.group, record.value, key=record.key)
            if not is_retry:
                await transaction.abort()


async def overlapping_transactions(source, transact):
    async with transact("first"):
        await source.get()
        async with transact("second") as transaction:
            record = await source.get()
            await transaction.put(source.group, record.value, key=record.key)


async def cancellation_in_the_loop(source, transact):
    batch = await source.get_many()
    async with transact() as transaction, asyncio.TaskGroup() as group:
        for record in batch:
            await transaction.put(source.group, record.value, key=record.key)
            group.cancel()
            await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("program", "advice"),
    [
        (transaction_for_each_record, UNFINISHED),
        (retry_after_an_abort, RETRIED),
        (overlapping_transactions, SHARED),
        (cancellation_in_the_loop, UNFINISHED),
    ],
)
def test_the_asyncio_client_refuses_a_mismatch_and_stores_nothing(bank, program, advice):
    with refused(advice):
        run_with_asyncio(bank, program)
    bank.check({})
    with bank.open():
        bank.finish()
    bank.check(BALANCES)


@pytest.mark.parametrize("copy", [list, lambda batch: batch[:]], ids=["list", "slice"])
@pytest.mark.parametrize(("booked", "balances"), [(3, {b"ann": 101, b"bob": 10}), (4, BALANCES)])
def test_a_transaction_for_each_record_of_a_copy_only_gets_a_warning(bank, copy, booked, balances):
    """The first one has committed all offsets, so an error would lose the rest, as a crash does."""
    with bank.open() as source:
        for record in copy(source.get_many())[:booked]:
            bank.book([record])
    with bank.open():
        bank.finish()
    bank.check(balances, SPLIT)


def test_an_abort_of_the_second_transaction_of_a_batch(bank):
    with bank.open() as source:
        batch = source.get_many()
        bank.book(batch[:2])
        bank.book(batch[2:], abort=True)
        bank.finish()
    bank.check({b"ann": 1, b"bob": 10}, SPLIT)


@pytest.mark.parametrize("offsets", [None, {0: 2}])
def test_a_commit_after_an_abort_and_then_its_advice(bank, offsets):
    with bank.open() as source:
        bank.book(source.get_many(max_records=2), abort=True)
        source.commit(offsets)
        bank.book(record for record in source.get_many() if record.value != b"10")
    with bank.open():
        bank.finish()
    bank.check({b"ann": 101, b"bob": 1000}, SKIP)


def test_an_empty_transaction_after_an_abort_and_then_its_advice(bank):
    with bank.open() as source:
        for _ in range(2):
            bank.book(source.get_many(max_records=2), abort=True)
            bank.book([])
        bank.book(record for record in source.get_many() if record.value != b"10")
    bank.check({b"ann": 101, b"bob": 1000}, SKIP)


@pytest.mark.parametrize("same_id", [False, True])
def test_overlapping_transactions_of_two_threads_are_both_refused(bank, client, same_id):
    other_id = bank.name if same_id else f"{bank.name}-2"
    with bank.open() as source, ThreadPoolExecutor(1) as other_thread:
        source.get()
        first = client.transaction(other_id, consumer=source)
        first.begin()
        first.put(bank.name, "1", key="ann")
        with refused(SHARED):
            other_thread.submit(lambda: bank.book([source.get()])).result()
        with refused(SHARED):
            first.commit()  # which would also commit the record of the other thread
        bank.check({})
        bank.finish()
    bank.check(BALANCES)


def test_overlaps_with_a_consumer_each_or_with_none_get_no_warning(bank, client):
    with (
        bank.open(),
        Consumer(client, "deposits", group=bank.name, commit=None) as other,
        client.transaction(f"{bank.name}-2", consumer=other) as first,
        client.transaction(f"{bank.name}-3"),
    ):
        bank.book([])
        first.abort()
    bank.check({})


def test_a_transaction_that_is_over_does_not_overlap(bank, client):
    async def main():
        async with (
            Proxy(client.inner.address.port) as proxy,
            aio.Client(proxy.address) as own,
            aio.Consumer(own, "deposits", group=bank.name, commit=None) as source,
        ):
            async with own.transaction(bank.name, consumer=source):
                pass
            unclosed = own.transaction(bank.name, consumer=source)
            await unclosed.begin()
            proxy.stalled = True
            with pytest.raises(aio.OutcomeUnknown):
                await unclosed.commit(timeout=0.05)
            proxy.stalled = False
            async with own.transaction(bank.name, consumer=source):
                pass

    run(main())
    bank.check({})


def test_the_fencing_error_names_concurrent_tasks(bank, client):
    with client.transaction(bank.name) as first:
        with client.transaction(bank.name):
            pass
        with pytest.raises(aio.Fenced, match="concurrent task or thread of this client"):
            first.commit()
        first.abort()


def test_the_offset_of_a_trailing_marker_hides_nothing(bank, client):
    topic = f"{bank.name}-in"
    client.create_topic(topic, 2)
    with client.transaction("input") as transaction:
        for partition in (0, 1):
            transaction.put(topic, "1", key="ann", partition=partition)
    with bank.open(topic) as source:
        source.commit({1: 1})  # only the marker is left there
    with bank.open(topic) as source:
        bank.book(batch := source.get_many(), abort=True)
        while source.inner.status()[1].position < 2:
            time.sleep(0.01)
        with refused(RETRIED):
            bank.book(batch)
        source.commit()
    assert [client.committed(bank.name, topic, partition) for partition in (0, 1)] == [0, 2]
    bank.check({}, SKIP)


def test_reports_idle_polls_and_empty_transactions_get_no_warning(bank):
    report = [aio.Record("", 0, 0, b"0", b"ann")]
    with bank.open(until=None) as source:
        bank.book(report, abort=True)
        bank.book(report)
        bank.book(source.get_many())
        bank.book([])
        bank.book(report, topic="status")
        source.commit()
        with pytest.raises(TimeoutError):
            source.get_many(timeout=0)
        bank.book(report)
        bank.book(report)
    bank.check(BALANCES)


def test_skips_that_work_get_no_warning(bank):
    with bank.open() as source:
        bank.book([source.get()], abort=True)
        source.get()
        source.commit()
        source.commit()
        bank.book([source.get()], abort=True)
        source.commit({0: 2})
    with bank.open():
        bank.finish()
    bank.check({b"ann": 100, b"bob": 1000})


def test_asyncio_gets_the_warnings_but_a_timer_does_not(bank):
    async def book(source, *values):
        async with source.client.transaction(bank.name, consumer=source) as transaction:
            for value in values:
                await transaction.put(bank.name, value, key="ann")

    async def main():
        async with aio.Client(str(bank.client.inner.address)) as own:
            async with aio.Consumer(own, "deposits", group=f"{bank.name}-t", commit=None) as source:
                await source.get_many()
                reader = asyncio.ensure_future(source.get_many())
                await book(source, "1")
                await book(source, "1")
            await reader
            async with aio.Consumer(own, "deposits", group=bank.name, commit=None) as source:
                await source.get_many()
                with suppress(TypeError):
                    await book(source, "1", None)
                await source.commit()
                await source.get_many()
                await book(source)
                await book(source, "1")

    run(main())
    bank.check({b"ann": 3}, SKIP, SPLIT)


def test_a_transaction_that_has_not_begun_names_begin(client):
    transaction = client.transaction("early")
    with pytest.raises(aio.ClientClosed, match=r"is new, not open; .* begin\(\)"):
        transaction.put("status", "up")
    transaction.begin()
    transaction.put("status", "up")
    transaction.commit()
