"""Below the minimum of free space, groups go on. On a full disk, they stop loudly."""

import shutil
import subprocess
import time

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.client import Unavailable
from cursus.client.sync import Client, Consumer, Producer
from cursus.formats.record import Record
from cursus.storage.errors import WriteRefusedError
from cursus.testing import Broker

MIB = 1 << 20


@pytest.fixture
def disk(tmp_path):
    """A file system of 32 MiB, which is less than the default minimum of free space."""
    place = tmp_path / "disk"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", place]
    if not shutil.which("mount") or subprocess.run(mount, check=False).returncode:
        pytest.skip("mounting is not permitted here")
    yield place
    subprocess.run(["umount", "--lazy", place], check=True)


def start(disk, leave_free):
    """Return a broker with three bills that needs 16 MiB free, and now has ``leave_free``."""
    broker = Broker(disk / "log")
    with broker, Client(broker.address) as client, Producer(client) as producer:
        client.create_topic("bills", 1)
        client.register_group("mail", "bills")
        for value in "abc":
            producer.send("bills", value)
    (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - leave_free))
    return Broker(disk / "log", storage_min_free_bytes=16 * MIB)


def retry(call):
    """The broker reads the free space once a second."""
    for _ in range(300):
        try:
            return call()
        except Unavailable:
            time.sleep(0.1)
    pytest.fail("the broker is still unavailable")


@pytest.mark.slow
def test_groups_may_use_the_reserve_but_records_may_not(disk):
    with start(disk, leave_free=8 * MIB) as broker, Client(broker.address) as client:
        with Consumer(client, "bills", group="new", commit=None) as bills:
            assert bills.get().value == b"a"
            bills.commit()
            assert client.committed("new", "bills", 0) == 1
            assert bills.get().value == b"b"
            with client.transaction("only-offsets", consumer=bills):
                pass
        assert client.committed("new", "bills", 0) == 2
        with pytest.raises(Unavailable), client.transaction("records") as transaction:
            transaction.put("bills", "d")


@pytest.mark.slow
def test_a_full_disk_refuses_commits_and_new_groups_until_it_has_space(disk):
    with start(disk, leave_free=MIB // 2) as broker, Client(broker.address) as client:
        with pytest.raises(Unavailable, match="too little free disk space"):
            client.register_group("new", "bills")
        with Consumer(client, "bills", group="mail", commit=None) as bills:
            bills.get()
            with pytest.raises(Unavailable, match="1048576 have to stay"):
                bills.commit()
            assert client.committed("mail", "bills", 0) == 0
            (disk / "filler").unlink()
            retry(bills.commit)
        assert client.committed("mail", "bills", 0) == 1


@pytest.mark.slow
def test_reads_fail_while_a_full_disk_refuses_automatic_commits(disk):
    with (
        start(disk, leave_free=MIB // 2) as broker,
        Client(broker.address) as client,
        Producer(client) as producer,
        Consumer(client, "bills", group="mail", commit=0.05) as bills,
    ):
        values = []

        def read_on():
            while True:
                values.append(bills.get(timeout=20).value)

        with pytest.raises(Unavailable, match="too little free disk space"):
            read_on()
        (disk / "filler").unlink()
        producer.send("bills", "d")
        while len(values) < 4:
            values.append(retry(bills.get).value)
        assert values == [b"a", b"b", b"c", b"d"]
        assert client.committed("mail", "bills", 0) >= 1


def test_the_engine_keeps_the_minimum_of_a_broker_free(disk):
    with BlockingRuntime.start(disk / "log") as runtime:
        runtime.storage.create_topic("bills", {"partitions": 1})
        with pytest.raises(WriteRefusedError, match="67108864 have to stay"):
            runtime.storage.publish("bills", 0, [Record(payload=b"a")])
