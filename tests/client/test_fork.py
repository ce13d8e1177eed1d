"""The client without asyncio refuses work that its thread would never do."""

import pytest
from support.client_programs import python
from support.forks import BY_PROCESS_ID, FROM_C

from cursus.client import ClientClosed, sync

FORKING = """
import os, signal, sys
from cursus.client import ClientClosed, sync

with sync.Client(sys.argv[1]) as client, sync.Producer(client) as producer:
    client.create_topic("t", 1)
    producer.put("t", "before")
    producer.put("t", "before")
    producer.flush()
    with sync.Consumer(client, "t", group="g") as consumer:
        records = iter(consumer)
        next(records)
        if os.fork() == 0:
            signal.alarm(60)
            for call in (
                lambda: producer.put("t", "lost"),
                client.topics,
                lambda: producer.send("t", "lost"),
                producer.flush,
                lambda: next(records),
                consumer.get,
                consumer.commit_soon,
                client.transaction("id").begin,
            ):
                try:
                    call()
                except ClientClosed as error:
                    print(error.code)
            with sync.Client(sys.argv[1]) as own, sync.Producer(own) as new:
                new.put("t", "child")
            sys.exit(0)  # leaves the blocks of the parent
        print(os.wait()[1])
        producer.send("t", "parent")
        print(*(next(records).value.decode() for _ in range(3)), client.group("g").generation)
"""


@pytest.fixture
def transport():
    from support.transports import TCP

    return TCP


@pytest.mark.slow
@pytest.mark.parametrize("fork", ["", FROM_C, BY_PROCESS_ID + FROM_C], ids=["Python", "C", "by ID"])
def test_a_forked_process_gets_an_error_and_leaves_its_parent_alone(served, fork):
    done = python("-W", "ignore::DeprecationWarning", "-c", fork + FORKING, served.address)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [*["forked"] * 8, "0", "before child parent 1"]


def test_put_raises_each_time_after_a_close(served):
    with sync.Client(served.address) as client:
        closed, forgotten = sync.Producer(client), sync.Producer(client)
        closed.close()
        with pytest.raises(ClientClosed):
            closed.put("t", "x")
    for _ in range(2):
        with pytest.raises(ClientClosed):
            forgotten.put("t", "x")


def test_closing_the_client_sends_what_its_producers_have_queued(served):
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        producer = sync.Producer(client)
        for _ in range(1000):
            producer.put("t", "x")
    with sync.Client(served.address) as client:
        assert client.offsets("t")[0].latest == 1000
