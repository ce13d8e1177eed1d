"""The examples of the guide are run in their order, against one broker."""

import base64
import contextlib
import io
import json
import re
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from server.running import RunningBroker
from support.broker_process import BrokerProcess
from support.manual_examples import find_example

from cursus.client import Extras, TransactionAborted, sync
from cursus.testing import Broker

PAGE = Path(__file__).resolve().parents[2] / "docs" / "client.md"
#: An example, and the output that the page shows after it.
EXAMPLE = re.compile(r"```python\n(.*?)```(?:\n\n```text\n(.*?)```)?", re.DOTALL)


def until_stopped(example: str) -> str:
    """The last word of the first line of a program that runs until it gets SIGTERM."""
    with subprocess.Popen([sys.executable, "-c", example], stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        word = program.stdout.readline().decode().split(" ")[-1]
        program.terminate()
        program.stdout.read()
    assert program.returncode == 0
    return word


def answer_of_web_application(example: str, folder: Path) -> bytes:
    """What it answers to one notice, under Uvicorn."""
    (folder / "shop.py").write_text(example)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        words = [sys.executable, "-m", "uvicorn", "shop:app", f"--fd={listener.fileno()}"]
        with subprocess.Popen(words, cwd=folder, pass_fds=[listener.fileno()]) as server:
            try:
                with contextlib.closing(HTTPConnection(*listener.getsockname(), 60)) as browser:
                    browser.request("POST", "/notices", b"carol: +7")
                    return browser.getresponse().read()
            finally:
                server.terminate()


def printed_by(example: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exec(example, {})
    return output.getvalue()


def test_the_examples_of_the_guide(tmp_path: Path, caplog) -> None:
    examples = EXAMPLE.findall(PAGE.read_text("utf-8"))
    assert len(examples) > 5
    with RunningBroker(tmp_path / "logs") as broker:
        for example, shown in examples:
            example = example.replace("localhost:9000", f"127.0.0.1:{broker.port}")
            if "SIGTERM" in example:
                assert until_stopped(example) == ("100\n" if "remind" in example else "EUR\n")
                continue
            if "Starlette" in example:  # two notices and a marker are there
                assert answer_of_web_application(example, tmp_path) == b'{"offset":3}'
                continue
            assert printed_by(example) == shown, example
    assert not [record for record in caplog.records if record.name == "cursus.client"]


def test_the_projection_continues_and_can_be_rebuilt(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with RunningBroker(tmp_path / "logs") as broker:
        address = f"127.0.0.1:{broker.port}"
        page = PAGE.with_name("events.md").read_text("utf-8").replace("localhost:9000", address)
        (first, events), (aggregate, booked), (projection, balances) = EXAMPLE.findall(page)
        assert printed_by(first) == events
        assert printed_by(aggregate) == booked
        assert printed_by(projection) == balances
        with sync.Client(address) as client, sync.Producer(client) as producer:
            store, event = sync.EventStore(client, "accounts"), json.dumps({"cents": 5})
            store.append("bob", event, version=2, metadata="trace 7")
            producer.send("accounts", "no version", key="bob")
            retry = Extras(aggregate_version=2, metadata=b"trace 7")
            producer.send("accounts", event, key="bob", extras=retry)
            assert [event.metadata for event in store.read("bob").events] == [b"", b"trace 7"]
        expected = "[('alice', 20, 13), ('bob', 75, 2)]\n"
        assert printed_by(projection) == expected
        (tmp_path / "balances.db").unlink()
        assert printed_by(projection) == expected


@pytest.mark.parametrize("line", ["try:", "for entry in entries:"])
def test_the_exactly_once_loop_survives_a_long_outage(tmp_path, monkeypatch, line) -> None:
    """The broker is killed before or within a transaction, for longer than every default limit."""
    (example,) = (text for text, _ in EXAMPLE.findall(PAGE.read_text()) if "notify-1" in text)
    example = re.sub(f"^( +){line}", r"\1interrupt()\n\g<0>", example, flags=re.MULTILINE)
    example = example[: example.index("    print(")]
    defaults = sync.async_client.Client.__init__.__kwdefaults__
    values, batches = [b"%d" % n for n in range(250)], []

    def restart():
        time.sleep(1.5)
        broker.start()
        # Enough for a loaded machine, now that the outage is over.
        scope["client"].inner.timeout = 30

    def interrupt():
        batches.append(None)
        if len(batches) == 2:
            scope["client"].inner.timeout = 0.3
            broker.kill()
            pool.submit(restart)

    scope = {"interrupt": interrupt}
    with BrokerProcess(tmp_path / "logs") as broker, ThreadPoolExecutor(1) as pool:
        with sync.Client(broker.address) as client, sync.Producer(client) as producer:
            client.create_topic("ledger", 1)
            for value in values:
                producer.put("ledger", value, key="k")
        monkeypatch.setitem(defaults, "reconnect_timeout", 0.3)
        exec(example.replace("localhost:9000", broker.address), scope)
        with (
            sync.Client(broker.address) as client,
            sync.Consumer(client, "notices", until="end") as notices,
        ):
            assert [notice.value for notice in notices] == [b"k: " + value for value in values]
    assert len(batches) > 3, "no batch was repeated"


@pytest.mark.parametrize(
    ("failure", "status"),
    [("raise ValueError", 1), ("os._exit(9)", 9), ("raise TransactionAborted('test')", 0)],
)
def test_the_exactly_once_loop_survives_a_failure_in_the_middle(tmp_path, failure, status):
    with Broker(tmp_path, consumer_session_timeout_ms=4000) as broker:
        example = find_example("client.md", "notify-1", broker.address)
        with sync.Client(broker.address) as client, sync.Producer(client) as producer:
            client.create_topic("ledger", 1)
            for number in range(250):
                producer.put("ledger", f"order {number}", key=str(number % 7))
        fail = rf"\g<0>\n\1if next(puts) == 150: transaction.flush(); {failure}"
        failing = "import itertools, os; puts = itertools.count()\n"
        failing += re.sub(r"( +)transaction\.put.*", fail, example)
        assert subprocess.call([sys.executable, "-c", failing], timeout=120) == status
        with sync.Client(broker.address) as client:
            assert client.committed("notify", "ledger", 0) == (100 if status else 250)
        notices = [b"%d: order %d" % (number % 7, number) for number in range(250)]
        assert printed_by(example) == f"250\n{notices}\n"


def read_all(client: sync.Client, topic: str) -> list:
    with sync.Consumer(client, topic, until="end") as records:
        return list(records)


def test_each_bad_record_becomes_one_dead_letter_although_the_worker_is_killed(tmp_path):
    bad = [b"\xff", b"", b" ", b"a pays b x", b"a pays b 1\n", b"a pays " + b"b" * 70_000 + b" 1"]
    balances, letters = Counter(), []
    with (
        Broker(tmp_path, consumer_session_timeout_ms=4000) as broker,
        sync.Client(broker.address) as client,
    ):
        for topic in ("transfers", "bookings", "dead-letters"):
            client.create_topic(topic, 1)
        with sync.Producer(client) as producer:
            for number in range(240):
                payer, payee = b"p%d" % (number % 3), b"p%d" % (number % 7)
                if number % 40 == 5:
                    value = bad.pop()
                    letters.append((b"transfers/0/%d" % number, b"\xfe k", value))
                else:
                    value = b"%s pays %s %d" % (payer, payee, number)
                    balances[payer] -= number
                    balances[payee] += number
                producer.put("transfers", value, key=b"\xfe k")
        example = find_example("client.md", "booking-1", broker.address)
        # The broker then has one committed batch, and a dead letter of the next.
        kill = r"\g<0>\n\1if transfer.offset == 126: transaction.flush(); os.kill(os.getpid(), 9)"
        killed = "import os\n" + re.sub(r"( +)transaction\.put.*", kill, example)
        assert subprocess.call([sys.executable, "-c", killed], timeout=120) == -9
        assert client.committed("booking", "transfers", 0) == 100
        printed_by(example)
        for booking in read_all(client, "bookings"):
            balances[booking.key] -= int(booking.value)
        assert not any(balances.values())
        assert letters == [
            (letter.key, *map(base64.b64decode, letter.value.split(b":")))
            for letter in read_all(client, "dead-letters")
        ]


@pytest.mark.parametrize(
    ("group", "source", "target", "count"),
    [
        ("notify", "ledger", "notices", 500),
        ("booking", "transfers", "bookings", 1000),
    ],
)
def test_the_loops_get_no_warning_about_their_batches(
    cursus_broker, caplog, group, source, target, count
):
    def disturb():
        turn = next(turns)
        if turn in (1, 2):
            raise TransactionAborted("test")
        if turn == 4:  # two rebalances
            with sync.Consumer(client, source, group=group, commit=None):
                pass

    turns = iter(range(100))
    example = find_example("client.md", f"{group}-1", cursus_broker.address)
    example = re.sub(r"( +)with client\.transaction.*", r"\g<0>\n\1    disturb()", example)
    with sync.Client(cursus_broker.address) as client:
        for topic in (source, target, "dead-letters"):
            client.create_topic(topic, 2 if topic == source else 1)
        with client.transaction("input") as transaction:  # which leaves trailing markers
            for number in range(500):
                transaction.put(source, f"a pays b {number}", key="k", partition=number % 2)
        exec(example.replace("sleep(1)", "sleep(0.01)"), {"disturb": disturb})
        values = [record.value for record in read_all(client, target)]
    assert len(values) == len(set(values)) == count
    assert not [record for record in caplog.records if record.module == "batch_watch"]
