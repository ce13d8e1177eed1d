"""A read can be retried after an outage, and notices what has happened to the log meanwhile."""

import asyncio
import socket
import ssl
from contextlib import ExitStack

import pytest
from cursus.consumer import Consumer as OfficialConsumer
from server.running import RunningBroker, free_port, wait_for

from client.help import run
from cursus import client as asyncio_client
from cursus.client import BrokerFailed, ConnectionFailed, CursusError, NotFound
from cursus.client.consumer import read_errors
from cursus.client.network.address import dial
from cursus.client.sync import Client, Consumer, Producer
from cursus.config import ConsumerConfig
from cursus.errors import ConnectionError as OfficialConnectionError


class Brokers:
    """Starts brokers on one directory. Consumers know only ``address``."""

    def __init__(self, log_dir):
        self.log_dir, self.port = log_dir, free_port()
        self.address = f"127.0.0.1:{self.port}"

    def serve(self, **settings):
        return RunningBroker(self.log_dir, broker_port=self.port, **settings)

    def write(self, values, *, partitions=1, truncate=None):
        """Give each partition these records, where no consumer sees it."""
        with (
            RunningBroker(self.log_dir) as broker,
            Client(f"127.0.0.1:{broker.port}") as client,
            Producer(client) as producer,
        ):
            revision = client.create_topic("t", partitions).revision
            if truncate:
                client.truncate_topic("t", revision)
            for partition in range(partitions):
                for value in values:
                    producer.put("t", value, partition=partition)


@pytest.fixture
def brokers(tmp_path, monkeypatch):
    monkeypatch.setattr(read_errors, "_PAUSE_SECONDS", 0.05)
    return Brokers(tmp_path)


def get_after_outage(consumer):
    for _ in range(100):
        try:
            return consumer.get(timeout=60)
        except ConnectionFailed:
            continue
    pytest.fail("the consumer repeats its error")


@pytest.mark.slow
@pytest.mark.parametrize(("partitions", "push"), [(1, False), (1, True), (40, False)])
def test_a_retry_continues_at_the_same_record(brokers, partitions, push):
    brokers.write(["before"], partitions=partitions)
    # The error must not wait for the timeout of the client's other requests.
    client = Client(brokers.address, timeout=3600, reconnect_timeout=0.05)
    with brokers.serve():
        consumer = Consumer(client.__enter__(), "t", push=push)
        consumer.start()
        assert {consumer.get(60).value for _ in range(partitions)} == {b"before"}
    try:
        for _ in range(2):
            with pytest.raises(ConnectionFailed):
                consumer.get(60)
        brokers.write(["after"], partitions=partitions)
        with brokers.serve():
            records = [get_after_outage(consumer) for _ in range(partitions)]
        assert sorted((it.partition, it.offset) for it in records) == [
            (partition, 1) for partition in range(partitions)
        ]
    finally:
        client.close()


def test_an_outage_of_many_partitions_is_one_error(brokers, monkeypatch):
    monkeypatch.setattr(read_errors, "_PAUSE_SECONDS", 3600)
    brokers.write([], partitions=20)
    with brokers.serve():
        client = Client(brokers.address, reconnect_timeout=0)
        consumer = Consumer(client, "t")
        consumer.start()
    try:
        with pytest.raises(ConnectionFailed):
            consumer.get(60)
        with pytest.raises(TimeoutError):
            consumer.get(0.2)
    finally:
        client.close()


@pytest.mark.slow
def test_a_retry_notices_a_truncation_and_then_gives_up_its_partitions(brokers):
    brokers.write(["old"])
    with brokers.serve():
        client = Client(brokers.address, reconnect_timeout=0)
        consumer = Consumer(client, "t", group="mail", heartbeat=0.05)
        consumer.start()
        consumer.get(60)
        consumer.commit()
    try:
        with pytest.raises(ConnectionFailed):
            consumer.get(60)
        brokers.write(["old", "new"], truncate=True)
        with brokers.serve():
            for _ in range(2):
                with pytest.raises(NotFound):
                    get_after_outage(consumer)
            wait_for(
                lambda: all(
                    task.done() for task in consumer.inner._core.group_assignment.membership._tasks
                )
            )
            assert consumer.close() == {}
    finally:
        client.close()


def test_buffered_frames_of_a_stream_do_not_end_an_outage(brokers, caplog):
    async def main():
        async with asyncio_client.Client(brokers.address) as client:
            await client.create_topic("t", 2)
            async with asyncio_client.Consumer(client, "t", push=True) as consumer:
                async with asyncio_client.Producer(client) as producer:
                    for number in range(20):  # each record arrives in a frame of its own
                        await producer.send("t", str(number), partition=0)
                await asyncio.to_thread(stop_broker)
                for _ in range(15):
                    await consumer.get(60)
                    client.backoff.next_delay_after(OSError("another call fails meanwhile"))

    with ExitStack() as stack:
        stack.enter_context(brokers.serve())
        stop_broker = stack.close
        run(main())
    assert len([text for text in caplog.messages if "trying again" in text]) == 1


@pytest.mark.parametrize("error", [ssl.SSLCertVerificationError(), socket.gaierror()])
def test_a_read_waits_for_a_certificate_or_a_host_name_to_be_mended(brokers, error):
    brokers.write(["first"])
    failures = []

    async def dial_or_fail(*arguments):
        if failures:
            raise failures.pop()
        await dial(*arguments)

    async def main():
        async with asyncio_client.Client(brokers.address, dial=dial_or_fail) as client:
            failures.append(error)  # for the connection of the partition
            async with asyncio_client.Consumer(client, "t") as consumer:
                assert (await consumer.get(60)).value == b"first"
        assert failures == []

    with brokers.serve():
        run(main())


@pytest.mark.slow
def test_a_member_outlasts_a_host_name_that_is_gone(brokers):
    is_gone = False

    async def dial_unless_gone(*arguments):
        if is_gone:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        await dial(*arguments)

    async def main():
        nonlocal is_gone
        client = asyncio_client.Client(brokers.address, reconnect_timeout=0, dial=dial_unless_gone)
        consumer = asyncio_client.Consumer(client, "t", group="mail", heartbeat=0.01)
        with brokers.serve():
            await consumer.start()
            is_gone = True
        while not client.counters["cursus.consumer.heartbeat.failed"]:
            with pytest.raises(ConnectionFailed):
                await consumer.get(60)
        await asyncio.to_thread(brokers.write, ["after"])
        with brokers.serve():
            is_gone = False
            assert (await consumer.get(60)).value == b"after"
            await client.close()

    brokers.write([])
    run(main())


@pytest.mark.slow
def test_a_second_loop_over_the_official_consumer_continues(brokers):
    brokers.write(["before"])
    config = ConsumerConfig(brokers=[brokers.address], topic="t", group_id="mail")
    with OfficialConsumer(config) as consumer:
        with brokers.serve():
            records = iter(consumer)
            assert next(records).payload == "before"
            consumer._client.inner.reconnect_timeout = 0
        with pytest.raises(OfficialConnectionError):
            next(records)
        brokers.write(["after"])
        with brokers.serve():
            for record in consumer:
                assert record.payload == "after"
                consumer.close()


def test_an_error_that_has_ended_the_consumer_ends_a_retry_loop(brokers):
    brokers.write([])
    with brokers.serve(), Client(brokers.address) as client, Consumer(client, "t") as consumer:
        client.portal.loop.call_soon_threadsafe(
            consumer.inner._core.partitions.fetch_tasks[0].cancel
        )
        with pytest.raises(BrokerFailed):
            consumer.get(60)
        with pytest.raises(CursusError, match="the consumer has ended") as raised:
            consumer.get(60)
    assert type(raised.value) is CursusError
