"""The client without asyncio: the same results, and threads that end."""

import inspect
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from server.running import RunningBroker, free_port
from support.broker_process import BrokerProcess

import cursus.client as core
from cursus.client import ConnectionFailed, RecordsLost, sync


def test_produce_and_consume(served: BrokerProcess) -> None:
    before = set(threading.enumerate())
    with (
        sync.Client(served.address, tls=served.tls) as client,
    ):
        client.create_topic("t", 2)
        with sync.Producer(client) as producer:
            for n in range(1000):
                producer.put("t", str(n), partition=n % 2)
            producer.flush()
            assert producer.send("t", "last", partition=0).offset == 500
        with sync.Consumer(client, "t", partitions=[1], until="end") as consumer:
            assert [int(r.value) for r in consumer] == list(range(1, 1000, 2))
        with sync.Consumer(client, "t", group="g") as consumer:
            for record in consumer:
                if record.partition == 0 and record.offset == 7:
                    break
            consumer.commit()
        assert client.committed("g", "t", 0) == 8
    assert set(threading.enumerate()) <= before


def test_the_counts_of_the_asyncio_classes_exist(served: BrokerProcess) -> None:
    with sync.Client(served.address, tls=served.tls) as client:
        client.create_topic("counted", 2)
        with sync.Producer(client) as producer:
            for value in "abc":
                producer.put("counted", value)
        assert producer.acknowledged == 3
        with (
            sync.Consumer(client, "counted", group="counting"),
            sync.Consumer(client, "counted", group="counting") as second,
        ):
            assert len(second.held_by_others) == 1


def test_a_transaction_shows_the_epoch_by_which_a_verdict_names_it(served: BrokerProcess) -> None:
    with sync.Client(served.address, tls=served.tls) as client:
        client.create_topic("epochs", 1)
        epochs = []
        for value in "ab":
            with client.transaction("shows-its-epoch") as transaction:
                transaction.put("epochs", value)
            epochs.append(transaction.epoch)
        with sync.Consumer(client, "epochs", until="end") as records:
            assert [record.epoch for record in records] == epochs == [0, 1]


def test_what_was_lost_is_raised(served: BrokerProcess) -> None:
    with (
        sync.Client(served.address, tls=served.tls) as client,
    ):
        producer = sync.Producer(client)
        producer.put("missing", "x")
        with pytest.raises(RecordsLost, match="topic not found"):
            producer.flush()
        with pytest.raises(TypeError):
            producer.put("missing", None)  # type: ignore[arg-type]
        producer.close()
    client = sync.Client(f"127.0.0.1:{free_port()}", timeout=0.2)
    with pytest.raises(ConnectionFailed), client:
        pass
    assert RecordsLost.__mro__[1] is core.CursusError


def test_closing_in_another_thread_ends_the_loop(served: BrokerProcess) -> None:
    with (
        sync.Client(served.address, tls=served.tls) as client,
    ):
        client.create_topic("t", 1)
        consumer = sync.Consumer(client, "t")
        consumer.start()
        threading.Timer(0.1, consumer.close).start()
        assert not list(consumer)


#: A shell starts background jobs with SIGINT ignored, and the tests may run in one.
SCRIPT = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
from cursus.client.sync import Client, Consumer
client = Client(sys.argv[1])
client.create_topic("t", 1)
consumer = Consumer(client, "t", group="g")
consumer.start()
print("ready", flush=True)
"""


@pytest.mark.slow
def test_ctrl_c_ends_a_waiting_call(tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs") as broker:
        script = SCRIPT + "consumer.get()\n"
        command = [sys.executable, "-c", script, f"127.0.0.1:{broker.port}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
            time.sleep(0.1)
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=20)
            assert b"KeyboardInterrupt" in errors


@pytest.mark.slow
def test_a_script_that_forgets_to_close_ends(tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs") as broker:
        command = [sys.executable, "-W", "always", "-c", SCRIPT, f"127.0.0.1:{broker.port}"]
        found = subprocess.run(command, capture_output=True, timeout=60, check=True)
        assert found.stderr.count(b"ResourceWarning") == 1, found.stderr


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (core.Client, sync.ClientOptions),
        (core.Producer, sync.ProducerOptions),
        (core.Consumer, sync.ConsumerOptions),
    ],
)
def test_options_are_the_same(kind: type, options: type) -> None:
    wanted = {
        name
        for name, parameter in inspect.signature(kind).parameters.items()
        if parameter.kind is parameter.KEYWORD_ONLY and name not in {"dial", "random"}
    }
    assert set(options.__annotations__) == wanted
