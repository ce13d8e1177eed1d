"""Transactions that do not match their batches get a warning, and its advice balances the books."""

import asyncio
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from client.help import Proxy, run
from cursus import client as aio
from cursus.client.sync import Client, Consumer
from cursus.testing import Broker

DEPOSITS = [(b"ann", 1), (b"bob", 10), (b"ann", 100), (b"bob", 1000)]
BALANCES = {b"ann": 101, b"bob": 1010}
RETRIED = "drop the batch and read from the consumer again"
SPLIT = "Use one transaction for each batch"
SKIP = "catch the record's error inside"
SHARED = "is still open"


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


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_retry_after_an_abort(bank, follows_advice):
    with bank.open() as source:
        batch = source.get_many(max_records=2)
        bank.book(batch, abort=True)
        if not follows_advice:
            bank.book(batch, abort=True)
            bank.book(batch)
        bank.finish()
    bank.check(*([BALANCES] if follows_advice else [{b"ann": 102, b"bob": 1020}, RETRIED]))


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_transaction_for_each_record_and_then_a_crash(bank, follows_advice):
    with bank.open() as source:
        batch = [] if follows_advice else source.get_many()
        for index in range(3):
            bank.book([source.get() if follows_advice else batch[index]])
    with bank.open():
        bank.finish()
    bank.check(*([BALANCES] if follows_advice else [{b"ann": 101, b"bob": 10}, SPLIT]))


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
def test_threads_whose_transactions_overlap_get_one_warning(bank, client, same_id):
    other_id = bank.name if same_id else f"{bank.name}-2"
    with bank.open() as source, ThreadPoolExecutor(1) as other_thread:
        for _ in range(2):
            source.get()
            with client.transaction(other_id, consumer=source) as transaction:
                other_thread.submit(lambda: bank.book([source.get()])).result()
                with suppress(aio.Fenced):
                    transaction.abort()
    bank.check({b"bob": 1010}, SHARED)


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
            async with own.transaction(bank.name, consumer=source) as transaction:
                await transaction.send_offsets(*await source.progress())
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


@pytest.mark.parametrize("mistake", [RETRIED, SKIP])
def test_the_offset_of_a_trailing_marker_hides_nothing(bank, client, mistake):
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
        source.commit() if mistake == SKIP else bank.book(batch)
    assert [client.committed(bank.name, topic, partition) for partition in (0, 1)] == [0, 2]
    bank.check({} if mistake == SKIP else {b"ann": 1}, mistake)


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


def test_asyncio_and_subclasses_get_the_warnings_but_a_timer_does_not(bank):
    class Source(aio.Consumer):
        async def progress(self):
            return await super().progress()

    async def book(source, *values):
        async with source.client.transaction(bank.name, consumer=source) as transaction:
            for value in values:
                await transaction.put(bank.name, value, key="ann")

    async def main():
        async with aio.Client(str(bank.client.inner.address)) as own:
            async with Source(own, "deposits", group=f"{bank.name}-t", commit=None) as source:
                await source.get_many()
                reader = asyncio.ensure_future(source.get_many())
                await book(source, "1")
                await book(source, "1")
            await reader
            async with Source(own, "deposits", group=bank.name, commit=None) as source:
                await source.get_many()
                with suppress(TypeError):
                    await book(source, "1", None)
                await source.commit()
                await book(source, "1")
                await source.get_many()
                await book(source)
                await book(source, "1")

    run(main())
    bank.check({b"ann": 4}, SKIP, RETRIED, SPLIT)


def test_a_transaction_that_has_not_begun_names_begin(client):
    transaction = client.transaction("early")
    with pytest.raises(aio.ClientClosed, match=r"is new, not open; .* begin\(\)"):
        transaction.put("status", "up")
    transaction.begin()
    transaction.put("status", "up")
    transaction.commit()
