"""Programs written for the official client, run as they are."""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from server.running import RunningBroker

from cursus import AdminClient, AdminConfig, Consumer, ConsumerConfig, OffsetClient
from cursus import TopicDefinitionPatch as Patch

PROGRAMS = Path(__file__).parent / "programs"
#: Most programs name no broker; this one is there in place of localhost:9000.
PRELUDE = "import sys; from cursus.official.config import LOCAL; LOCAL[:] = [sys.argv[1]]; "


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    with RunningBroker(tmp_path / "logs") as broker:
        yield f"127.0.0.1:{broker.port}"


def start(name: str, address: str) -> subprocess.Popen[str]:
    source = (PROGRAMS / name).read_text().replace("localhost:9000", address)
    code = f"{PRELUDE}exec(compile({source!r}, {name!r}, 'exec'))"
    return subprocess.Popen(
        [sys.executable, "-u", "-c", code, address],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
def test_produce_then_consume_until_sigterm(address: str) -> None:
    output, errors = start("produce.py", address).communicate(timeout=60)
    assert (output, errors) == ("1000\n", "")
    offsets = OffsetClient([address]).list_offsets("bills")
    assert len(offsets) == 4
    assert sum(item.latest for item in offsets) == 1000

    process = start("consume.py", address)
    assert process.stdout is not None
    lines = [process.stdout.readline().split(" ", 3) for _ in range(1000)]
    assert {line[3] for line in lines} == {f"bill {n}\n" for n in range(1000)}
    assert all(int(line[3].split()[1]) % 50 == int(line[2].split("-")[1]) for line in lines)
    process.send_signal(signal.SIGTERM)
    assert process.communicate(timeout=60) == ("", "")
    assert process.returncode == 0
    again = start("consume.py", address)
    time.sleep(1.5)
    again.send_signal(signal.SIGTERM)
    assert again.communicate(timeout=60) == ("", ""), "everything was committed"


@pytest.mark.slow
def test_convert_with_asyncio(address: str) -> None:
    admin = AdminClient(AdminConfig([address]))
    for topic in ("celsius", "kelvin"):
        admin.create_topic(topic, Patch(partitions=1))
    from cursus import Producer, ProducerConfig

    with Producer(ProducerConfig("celsius", [address])) as producer:
        for degrees in (0, 20, 100):
            producer.send(str(degrees), key="oven")
    process = start("convert.py", address)
    try:
        consumer = Consumer(ConsumerConfig("kelvin", [address], "test"))
        found = []
        for reading in consumer:
            found.append((reading.key, float(reading.payload)))
            if len(found) == 3:
                consumer.close()
        assert found == [("oven", 273.15), ("oven", 293.15), ("oven", 373.15)]
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_events(address: str) -> None:
    event = '1 Opened {"cents":500}\n'
    assert start("events.py", address).communicate(timeout=60) == (event, "")
    output, errors = start("events.py", address).communicate(timeout=60)
    refusal, rest = output.split("\n", 1)
    assert refusal.startswith("refused: version_conflict")
    assert (rest, errors) == (event, "")


def test_transaction(address: str) -> None:
    output, errors = start("transaction.py", address).communicate(timeout=60)
    # Each key has its own partition, which gets the record and a commit marker.
    assert (output, errors) == ("committed\n0 2\n1 2\n", "")
