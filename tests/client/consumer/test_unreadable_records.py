"""A consumer gets every record before one that the broker cannot serve, and then the reason."""

import time
from collections import Counter

import pytest
from server.running import RunningBroker, wait_for
from support.lost_data import cut
from support.manual_examples import find_example

from cursus.client import BrokerFailed
from cursus.client.consumer import read_errors
from cursus.client.sync import Client, Consumer, Producer
from cursus.wire.frame import Command


def fill(client, partitions, count=3):
    client.create_topic("t", partitions=partitions)
    with Producer(client) as producer:
        for partition in range(partitions):
            for number in range(count):
                producer.put("t", f"value-{partition}-{number}", partition=partition)


def change(log_dir, partition, old, new):
    (path,) = log_dir.glob(f"t/partition_{partition}_*.log")
    data = path.read_bytes()
    assert old in data
    with path.open("r+b") as file:
        file.write(data.replace(old, new))


def place_of(error):
    return [error.fields[name] for name in ("cause", "topic", "partition", "offset")]


def read_until_error(consumer):
    values = []
    while True:
        try:
            values.append(consumer.get(timeout=30).value.decode())
        except BrokerFailed as error:
            return values, error


@pytest.fixture
def client(tmp_path):
    with RunningBroker(tmp_path) as broker, Client(f"127.0.0.1:{broker.port}") as client:
        yield client


@pytest.fixture
def short_pause(monkeypatch):
    monkeypatch.setattr(read_errors, "_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(read_errors, "_SPACING_SECONDS", 0.01)


@pytest.mark.parametrize("options", [{}, {"push": True}, {"committed_only": False}])
def test_a_slow_consumer_gets_its_buffered_records_before_the_error(tmp_path, options):
    with (
        RunningBroker(tmp_path) as broker,
        Client(f"127.0.0.1:{broker.port}", reconnect_timeout=1) as client,
    ):
        client.create_topic("t", partitions=1)
        with client.transaction("pay") as transaction:
            for value in ("one", "two", "three"):
                transaction.put("t", value)
        (path,) = tmp_path.glob("t/*.log")
        with path.open("r+b") as file:
            file.write(path.read_bytes().replace(b"three", b"threw"))
        with Consumer(client, "t", **options) as consumer:
            assert consumer.get(timeout=10).value == b"one"
            time.sleep(0.1)  # the next fetch fails meanwhile
            assert consumer.get(timeout=10).value == b"two"
            with pytest.raises(BrokerFailed, match="offset 2 of topic t, partition 0, is corrupt"):
                consumer.get(timeout=10)


@pytest.mark.parametrize("push", [False, True])
@pytest.mark.parametrize(
    ("checksums", "new", "cause"),
    [
        (True, b"\x09value-1-X", "record_changed"),
        (True, b"\xffvalue-1-1", "record_unreadable"),
        (False, b"\xffvalue-1-1", "record_unreadable"),
    ],
)
def test_the_error_names_the_record_and_a_retry_gets_it_after_the_repair(
    tmp_path, short_pause, checksums, new, cause, push
):
    with (
        RunningBroker(tmp_path, log_record_checksums=checksums) as broker,
        Client(f"127.0.0.1:{broker.port}") as client,
    ):
        fill(client, partitions=2)
        change(tmp_path, 1, b"\x09value-1-1", new)
        with Consumer(client, "t", partitions=[1], push=push) as consumer:
            values, error = read_until_error(consumer)
            assert (type(error), error.code) == (BrokerFailed, "command_failed")
            assert place_of(error) == [cause, "t", "1", "1"]
            assert place_of(read_until_error(consumer)[1]) == [cause, "t", "1", "1"]
            change(tmp_path, 1, new, b"\x09value-1-1")
            while len(values) < 3:
                values.append(consumer.get(timeout=30).value.decode())
        assert values == ["value-1-0", "value-1-1", "value-1-2"]


def test_an_error_is_not_raised_if_its_cause_ends_while_records_are_buffered(
    client, tmp_path, caplog
):
    fill(client, partitions=1)
    change(tmp_path, 0, b"value-0-2", b"value-0-X")
    with Consumer(client, "t") as consumer:
        wait_for(lambda: "offset 2 of topic t" in caplog.text)  # the second fetch has failed
        time.sleep(0.05)
        change(tmp_path, 0, b"value-0-X", b"value-0-2")
        assert [consumer.get(timeout=30).offset for _ in range(3)] == [0, 1, 2]


def test_a_retry_without_a_pause_of_its_own_waits(client, tmp_path, monkeypatch):
    monkeypatch.setattr(read_errors, "_PAUSE_SECONDS", 3600)
    fill(client, partitions=1)
    change(tmp_path, 0, b"value-0-0", b"value-0-X")
    with Consumer(client, "t") as consumer:
        read_until_error(consumer)
        with pytest.raises(TimeoutError):
            consumer.get(timeout=0.2)


@pytest.mark.parametrize("options", [{}, {"until": "end"}])
def test_the_other_partitions_come_before_the_first_error(client, tmp_path, options):
    fill(client, partitions=40, count=1)
    change(tmp_path, 0, b"value-0-0", b"value-0-X")
    with Consumer(client, "t", **options) as consumer:
        values, _ = read_until_error(consumer)
    assert sorted(values) == sorted(f"value-{partition}-0" for partition in range(1, 40))


def test_each_error_arrives_while_another_partition_is_busy(client, tmp_path, short_pause):
    fill(client, partitions=3, count=1)
    change(tmp_path, 0, b"value-0-0", b"value-0-X")
    change(tmp_path, 1, b"value-1-0", b"value-1-X")
    turns = Counter()
    with Consumer(client, "t") as consumer, Producer(client) as producer:
        busy = consumer.inner._core.partitions.states[2]
        for _ in range(1000):
            producer.send("t", "more", partition=2)
            wait_for(lambda: busy.has_pages)
            try:
                turns[consumer.get_many(timeout=30)[0].partition] += 1
            except BrokerFailed as error:
                turns[int(error.fields["partition"])] += 1
            if min(turns[partition] for partition in range(3)) >= 2:
                return
    pytest.fail(f"a partition has starved: {turns}")


def test_the_example_of_the_reference_skips_only_the_changed_records(client, tmp_path, capsys):
    fill(client, partitions=2)
    change(tmp_path, 0, b"value-0-1", b"value-0-X")
    change(tmp_path, 1, b"value-1-2", b"value-1-X")
    scope, records = {}, []
    exec(find_example("client-reference.md", "read_past_changed_records", ""), scope)
    scope["read_past_changed_records"](client, "t", "mail", records.append)
    assert sorted((it.partition, it.offset) for it in records) == [(0, 0), (0, 2), (1, 0), (1, 1)]
    assert sorted(capsys.readouterr().out.splitlines()) == [
        "skipping offset 1 of partition 0",
        "skipping offset 2 of partition 1",
    ]


def write_transaction(log_dir):
    """Partition 0 gets a record, a transaction and its marker. Partition 1 gets a record."""
    with RunningBroker(log_dir) as broker, Client(f"127.0.0.1:{broker.port}") as client:
        fill(client, partitions=2, count=1)
        with client.transaction("pay") as transaction:
            transaction.put("t", "paid", partition=0)


def test_a_lost_marker_fails_a_read_to_the_end_and_lets_other_consumers_wait(tmp_path, caplog):
    write_transaction(tmp_path)
    cut(next(tmp_path.glob("t/partition_0_*.log")), 10)
    with RunningBroker(tmp_path) as broker, Client(f"127.0.0.1:{broker.port}") as client:
        with Consumer(client, "t", until="end") as consumer:
            values, error = read_until_error(consumer)
        assert sorted(values) == ["value-0-0", "value-1-0"]
        assert place_of(error) == ["marker_lost", "t", "0", "1"]
        for push in (False, True):
            caplog.clear()
            with Consumer(client, "t", partitions=[0], push=push) as consumer:
                assert consumer.get(timeout=30).value == b"value-0-0"
                wait_for(lambda: "partition 0, cannot be read from offset 1" in caplog.text)
                with pytest.raises(TimeoutError):
                    consumer.get(timeout=0.05)
            assert caplog.text.count("the consumer waits there") == 1
        # The request of a released client, which an error would end.
        fields = {"topic": "t", "partition": 0, "offset": 1, "member": "m"}
        assert client.portal.call(client.inner.ask(Command.CONSUME, fields)).startswith(b"CBV2")


def test_a_changed_marker_is_no_record_to_skip(tmp_path):
    write_transaction(tmp_path)
    change(tmp_path, 0, b"commit", b"bommit")
    with (
        RunningBroker(tmp_path) as broker,
        Client(f"127.0.0.1:{broker.port}") as client,
        Consumer(client, "t") as consumer,
    ):
        assert place_of(read_until_error(consumer)[1]) == ["marker_damaged", "t", "0", "2"]
