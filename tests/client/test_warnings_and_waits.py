"""Calls whose effect can surprise: a full disk, new groups and time limits."""

import asyncio
from contextlib import closing

import pytest

import cursus
from client.help import Proxy, run
from cursus import client as aio
from cursus.cli.target import resolve_target
from cursus.client.errors import is_low_disk_refusal
from cursus.client.network.requests import pause_before_retry
from cursus.client.sync import Client, EventStore, Producer
from cursus.errors import BrokerError
from cursus.official.connecting import call_seconds, connect_arguments
from cursus.testing import Broker

SHORTAGE = "9 bytes would leave 1 free; 5 have to stay"


@pytest.fixture
def client(served):
    with Client(served.address, tls=served.tls) as client:
        yield client


def test_round_robin_keeps_the_order_of_a_key_and_warns_once(client, caplog):
    client.create_topic("jobs", 2, partitioner="round_robin")
    with Producer(client) as producer:
        assert [producer.send("jobs", "a", key="k").offset for _ in range(3)] == [0, 1, 2]
    assert ["round_robin" in text for text in caplog.messages] == [True]


def test_workers_that_create_a_group_together_start_at_latest(served, client):
    client.create_topic("bills", 6)
    with Producer(client) as producer:
        for partition in range(6):
            producer.put("bills", "old", partition=partition)

    async def main():
        async with aio.Client(served.address, tls=served.tls) as shared:
            workers = [
                aio.Consumer(shared, "bills", group="g", start="latest", heartbeat=0.02)
                for _ in range(4)
            ]
            await asyncio.gather(*(worker.start() for worker in workers))
            async with asyncio.timeout(20):
                while [await shared.committed("g", "bills", n) for n in range(6)] != [1] * 6:
                    await asyncio.sleep(0.01)
            assert {it.position for worker in workers for it in worker.status().values()} == {1}

    run(main())


@pytest.mark.slow
def test_a_request_above_the_largest_frame_names_the_limit(client):
    client.create_topic("films", 1, event_sourcing=True)
    client.create_topic("reels", 1)
    message, film = "too large, and was not sent: .* the limit is 64 MiB", bytes(64 * 2**20)
    with pytest.raises(aio.InvalidRequest, match=message):
        EventStore(client, "films").append("film", film, version=1)
    with pytest.raises(aio.InvalidRequest, match=message), client.transaction("cut") as transaction:
        transaction.send("reels", film)


@pytest.mark.slow
def test_low_disk_space_is_unavailable(tmp_path):
    with Broker(tmp_path) as broker, Client(broker.address) as client:
        client.create_topic("out", 1)
        client.create_topic("carts", 1, event_sourcing=True)
        staged = client.transaction("staged")
        staged.begin()
        staged.send("out", "a")
        official = cursus.TransactionalProducer("official", [broker.address])
        official.begin_transaction()
        official.publish("out", "a")
        broker.restart(storage_min_free_bytes=1 << 60)
        with closing(official), pytest.raises(BrokerError, match="disk space") as aborted:
            official.commit_transaction()
        assert not aborted.value.can_retry(idempotent=True), "the transaction is aborted"
        with pytest.raises(aio.Unavailable) as commit:
            staged.commit()
        with pytest.raises(aio.Unavailable) as put, client.transaction("new") as transaction:
            transaction.put("out", "a")
        with pytest.raises(aio.Unavailable) as append:
            EventStore(client, "carts").append("cart", "tea", version=1)
        for error in (commit.value, put.value, append.value):
            assert type(error) is aio.Unavailable
            assert "too little free disk space" in str(error)
        assert [client.offsets(topic)[0].leo for topic in ("out", "carts")] == [0, 0]


@pytest.mark.parametrize(
    "fields",
    [
        {"reason": "No space left on device"},
        {"reason": SHORTAGE, "state": "committing"},
        {"reason": f"transaction t is committing, and the commit is not finished: {SHORTAGE}"},
    ],
)
def test_a_failed_write_or_a_commit_under_way_is_no_low_disk_refusal(fields):
    assert not is_low_disk_refusal(aio.BrokerFailed("", fields=fields))


def test_a_pause_beyond_the_deadline_leaves_a_last_attempt():
    async def main():
        assert await pause_before_retry(60, asyncio.get_running_loop().time() + 0.35)

    run(main())


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, 5.7),
        ({"write_timeout_ms": 60_000}, 60.7),
        ({"max_retries": 900, "max_backoff_ms": 100}, 95),
    ],
)
def test_the_official_classes_wait_as_long_as_their_settings_say(options, seconds):
    assert connect_arguments(cursus.ProducerConfig("t", **options))[1]["timeout"] == seconds


def test_retry_delays_extend_the_timeout_of_an_official_call():
    assert [call_seconds(5000, retries, 100) for retries in (3, 80, None)] == [5, 8, 5]


def test_the_token_file_variable_overrides_a_profile(tmp_path):
    file, profiles = tmp_path / "token", tmp_path / "profiles"
    file.touch(0o600)
    file.write_text("file")
    profiles.write_text("main: {token: profile}")
    names = {
        "CURSUS_CONFIG": str(profiles),
        "CURSUS_TOKEN_FILE": str(file),
        "CURSUS_TOKEN": "",
    }
    assert resolve_target({}, "main", 1, names).token == "file"


def test_a_close_without_a_broker_says_why_offsets_are_not_committed(served, client, caplog):
    client.create_topic("bills", 1)
    with Producer(client) as producer:
        producer.send("bills", "a")

    async def main():
        async with (
            Proxy(served.port) as proxy,
            aio.Client(proxy.address, tls=served.tls) as own,
            aio.Consumer(own, "bills", group="g") as consumer,
        ):
            await consumer.get()
            proxy.stalled = True
            assert await consumer.close(0.05) == {0: 1}
            proxy.cut_all()
            assert f"not committed: {proxy.address} did not respond within 0.05 s" in caplog.text

    run(main())
