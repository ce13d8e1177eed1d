"""The commands do not take the markers of transactions for records."""

import pytest

from cursus.client import sync


@pytest.fixture
def client(broker):
    """Partition 0 has a0 to a9, each followed by a marker. Partition 1 has b0, b1 and a marker."""
    with sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.create_topic("t", 3)
        for number in range(10):
            with client.transaction("one") as transaction:
                transaction.put("t", f"a{number}", partition=0)
        with client.transaction("two") as transaction:
            transaction.put("t", "b0", partition=1)
            transaction.put("t", "b1", partition=1)
        yield client


@pytest.mark.slow
def test_the_last_records_of_each_partition(client, cursus):
    for count in (0, 1, 2, 3, 9, 10, 11, 25, 10**30):
        expected = [f"a{n}" for n in range(10) if n >= 10 - count]
        expected += [f"b{n}" for n in range(2) if n >= 2 - count]
        for more in ([], ["--uncommitted"]):
            result = cursus("consume", "t", "--from", f"-{count}", "--until", "end", *more)
            assert sorted(result.out.decode().split()) == expected
    assert cursus("consume", "t", "--from", "-1", "--partition", "1", "--count", "1").out == b"b1\n"


def test_lags_and_losses(client, cursus):
    with sync.Consumer(client, "t", group="g", commit=None) as consumer:
        consumer.commit({0: 3, 1: 2})
    rows = cursus("group", "describe", "g", "--json").json["partitions"]
    assert [(row["lag"], row["record_lag"]) for row in rows] == [(17, 8), (1, 0), (0, 0)]
    assert "up to 12 records" in cursus("topic", "delete", "t").err
