"""A consumer gets every record before one that the broker cannot serve, and then the reason."""

import time

import pytest
from server.running import RunningBroker

from cursus.client import BrokerFailed
from cursus.client.sync import Client, Consumer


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
            with pytest.raises(BrokerFailed, match="offset 2 of topic t, partition 0, has changed"):
                consumer.get(timeout=10)
