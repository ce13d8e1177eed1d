"""The guide's worker and its pipeline lose and repeat nothing if SIGTERM stops them.

``make deployments`` runs the same programs in groups of several workers.
"""

import subprocess
import sys

import pytest
from server.running import RunningBroker
from support.manual_examples import find_example

from cursus.client import sync

#: Replaces the handlers. It sends the signal in the middle of the work on one record.
HANDLERS = """
import sys


def handle(bill):
    if bill.offset == int(sys.argv[1]):
        signal.raise_signal(signal.SIGTERM)
    print(bill.offset, file=sys.stderr)
    return bill.value


remind = handle
asyncio.run(main())
"""


@pytest.fixture
def client(tmp_path):
    with (
        RunningBroker(tmp_path / "logs") as broker,
        sync.Client(f"127.0.0.1:{broker.port}") as client,
    ):
        client.create_topic("bills", 1)
        with sync.Producer(client) as producer:
            for number in range(1001):
                producer.put("bills", str(number))
        yield client


def run_until_sigterm(client, word, offset):
    """Run the example that has this word, and return the offsets that it has processed."""
    program = find_example("client.md", word, str(client.inner.address))
    command = [sys.executable, "-c", program.replace("asyncio.run(main())", HANDLERS), str(offset)]
    ended = subprocess.run(command, capture_output=True, check=True, timeout=120)
    return [int(line) for line in ended.stderr.splitlines()]


def test_the_worker_continues_after_the_record_at_which_it_was_stopped(client):
    assert run_until_sigterm(client, "def handle(", 450) == [*range(451)]
    assert run_until_sigterm(client, "def handle(", 1000) == [*range(451, 1001)]
    assert client.committed("mail", "bills", 0) == 1001


def test_the_pipeline_stores_each_result_once(client):
    first = run_until_sigterm(client, "def remind(", 450)
    second = run_until_sigterm(client, "def remind(", 1000)
    assert first + second == [*range(1001)]
    assert client.committed("remind", "bills", 0) == 1001
    with sync.Consumer(client, "reminders", until="end") as reminders:
        assert sorted(int(reminder.value) for reminder in reminders) == [*range(1001)]
