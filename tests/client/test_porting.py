"""What a program from Kafka or from an earlier release expects, and what it is told instead."""

import _thread
import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from client.help import run
from cursus import client as aio
from cursus.client import BrokerFailed, CursusError, Extras, InvalidRequest, NotFound, loop_thread
from cursus.client.sync import Client, Consumer, Producer
from cursus.testing import Broker

ADVICE = "use one consumer and one group for each topic"


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with Broker(tmp_path_factory.mktemp("broker")) as broker, Client(broker.address) as client:
        for topic in ("bills", "quiet"):
            client.create_topic(topic, 1)
        with Producer(client) as producer:
            for value in "abc":
                producer.put("bills", value)
        yield client


@pytest.mark.parametrize(("group", "pattern"), [("a", "b*"), ("b,c", "bill?")])
def test_a_group_on_a_pattern_is_refused_without_a_rebalance(client, group, pattern):
    client.register_group(group, pattern, partition_count=1)
    before = client.group(group)
    with pytest.raises(InvalidRequest, match=ADVICE) as refusal:
        Consumer(client, "bills", group=group).start()
    assert refusal.value.code == "group_on_pattern"
    assert client.group(group) == before


@pytest.mark.parametrize("start", [4, {0: 4}])
def test_a_start_beyond_the_end_is_refused(client, start):
    with pytest.raises(InvalidRequest, match="bills partition 0: offset 4 is beyond the end 3"):
        Consumer(client, "bills", start=start).start()
    with Consumer(client, "bills", start=3, until="end") as bills:
        assert list(bills) == []


def test_a_start_for_a_partition_that_does_not_exist_is_refused(client):
    with pytest.raises(NotFound, match="bills has no partition 2"):
        Consumer(client, "bills", start={2: 0}).start()


def test_a_coroutine_from_on_rebalance_is_an_error(client):
    consumer = Consumer(client, "bills", group="f", on_rebalance=lambda *_: asyncio.sleep(0))
    with pytest.raises(ValueError, match="on_rebalance has returned a coroutine"):
        consumer.start()


def test_a_pattern_of_other_topics_gets_no_advice_to_copy_its_offsets(client):
    client.register_group("d", "q*", partition_count=1)
    with pytest.raises(CursusError, match='the group reads "q\\*"'):
        Consumer(client, "bills", group="d").start()


@pytest.mark.parametrize("topic", ["bills-*", "^bills-.+", "bills|quiet"])
@pytest.mark.parametrize("group", [None, "unborn"])
def test_several_topics_as_the_topic_get_the_same_advice(client, topic, group):
    with pytest.raises(NotFound, match=ADVICE):
        Consumer(client, topic, group=group).start()


def test_a_commit_warns_once_and_only_inside_a_transaction_of_its_own_thread(client, caplog):
    with Consumer(client, "bills", group="e", commit=None) as bills, ThreadPoolExecutor(1) as pool:
        with pool.submit(client.transaction, "other-thread").result():
            bills.commit({0: 1})
        with client.transaction("ended") as ended:
            pass
        bills.commit({0: 1})
        assert (ended.inner.state, caplog.messages) == ("committed", [])
        with client.transaction("open"):
            bills.commit({0: 2})
            bills.commit({0: 3})
    assert ["not part of the open transaction open" in it for it in caplog.messages] == [True]
    assert client.committed("e", "bills", 0) == 3


@pytest.mark.parametrize(
    ("passed", "advice"),
    [(None, "pass consumer="), ("bills", "commits them too"), ("quiet", "takes one consumer")],
)
def test_the_advice_on_a_commit_fits_the_consumer_of_the_transaction(
    client, caplog, passed, advice
):
    with (
        Consumer(client, "bills", group=f"f{passed}", commit=None) as bills,
        Consumer(client, "quiet", group=f"g{passed}", commit=None) as quiet,
        client.transaction("mixed", consumer={"bills": bills, "quiet": quiet}.get(passed)),
    ):
        bills.commit({0: 0})
    assert [advice in text for text in caplog.messages] == [True]


def test_a_timeout_says_what_did_not_happen(client):
    with Consumer(client, "quiet") as quiet, Producer(client, linger=60) as producer:
        for poll in (quiet.get, quiet.get_many):
            with pytest.raises(TimeoutError, match="no record of quiet"):
                poll(timeout=0)
        producer.put("bills", "d")
        with pytest.raises(TimeoutError, match="continues to send"):
            producer.flush(timeout=0)


@pytest.mark.parametrize(
    ("call", "is_invalid"),
    [
        (lambda client: client.register_group("g" * 1025, "bills"), True),
        (lambda client: client.register_group("g\0", "b*", partition_count=1), True),
        (lambda client: client.register_group("g", "b*", partition_count=1025), True),
        (lambda client: client.register_group("g", "*" * 257, partition_count=1), True),
        (lambda client: Consumer(client, "bills", group="g" * 1025).start(), True),
        (lambda client: client.create_topic("__topic_metadata.json"), True),
        (lambda client: client.create_topic("wide", 1025), True),
        (lambda client: client.alter_topic("__consumer_offsets", 1), False),
    ],
)
def test_a_bad_name_or_size_is_invalid(client, call, is_invalid):
    with pytest.raises(aio.NotAccepted) as raised:
        call(client)
    assert type(raised.value) is (InvalidRequest if is_invalid else BrokerFailed)
    assert "invalid true" not in str(raised.value)


def test_put_and_send_refuse_unusable_extras(client):
    async def main():
        async with aio.Client(str(client.inner.address)) as own, aio.Producer(own) as producer:
            for call in (producer.put, producer.send):
                with pytest.raises(InvalidRequest, match="metadata must be") as raised:
                    await call("bills", "f", extras=Extras(metadata={"a": 1}))
                assert type(raised.value) is InvalidRequest

    run(main())


@pytest.mark.slow
def test_ctrl_c_ends_a_wait_that_no_signal_wakes(client, monkeypatch):
    """Like Ctrl-C on Windows, ``interrupt_main()`` only sets a flag."""

    async def wait():
        await asyncio.sleep(0.1)
        _thread.interrupt_main()
        await asyncio.sleep(20)
        waited.set()

    monkeypatch.setattr(loop_thread, "UNIX", False)
    waited, handler = threading.Event(), signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            client.portal.call(wait())
    finally:
        signal.signal(signal.SIGINT, handler)
    assert not waited.is_set()
