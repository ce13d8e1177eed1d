"""The examples of the guide are run in their order, against one broker."""

from __future__ import annotations

import contextlib
import io
import json
import re
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from server.running import RunningBroker
from support.broker_process import BrokerProcess

from cursus.client import Extras, sync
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


def test_the_examples_of_the_guide(tmp_path: Path) -> None:
    examples = EXAMPLE.findall(PAGE.read_text("utf-8"))
    assert len(examples) > 5
    with RunningBroker(tmp_path / "logs") as broker:
        for example, shown in examples:
            example = example.replace("localhost:9000", f"127.0.0.1:{broker.port}")
            if "SIGTERM" in example:
                assert until_stopped(example) == "EUR\n"
                continue
            if "Starlette" in example:  # two notices and a marker are there
                assert answer_of_web_application(example, tmp_path) == b'{"offset":3}'
                continue
            assert printed_by(example) == shown, example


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
            store, other = sync.EventStore(client, "accounts"), json.dumps({"cents": 9000})
            store.append("bob", json.dumps({"cents": 5}), version=2, metadata="trace 7")
            producer.send("accounts", "no version", key="bob")
            producer.send("accounts", other, key="bob", extras=Extras(aggregate_version=2))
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
def test_the_program_for_kafka_users_survives_a_failure_in_the_middle(tmp_path, failure, status):
    page = PAGE.with_name("coming-from-kafka.md").read_text("utf-8")
    (example,) = (text for text, _ in EXAMPLE.findall(page) if "labelling-1" in text)
    with Broker(tmp_path, consumer_session_timeout_ms=4000) as broker:
        example = example.replace("localhost:9000", broker.address)
        with sync.Client(broker.address) as client, sync.Producer(client) as producer:
            client.create_topic("orders", 1)
            for number in range(250):
                producer.put("orders", f"order {number}", key=str(number % 7))
        fail = rf"\g<0>\n\1if next(puts) == 150: transaction.flush(); {failure}"
        failing = "import itertools, os; puts = itertools.count()\n"
        failing += re.sub(r"( +)transaction\.put.*", fail, example)
        assert subprocess.call([sys.executable, "-c", failing], timeout=120) == status
        with sync.Client(broker.address) as client:
            assert client.committed("labelling", "orders", 0) == (100 if status else 250)
        assert printed_by(example) == f"{sorted(b'ORDER %d' % n for n in range(250))}\n"
