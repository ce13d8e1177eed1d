"""Calls that succeed raise no error counter of the broker."""

import subprocess
import sys
from enum import Enum
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from cursus.client import NotFound
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.testing import Broker

Name = Enum("Name", {"BILLS": "bills", "MAIL": "mail", "WORKER": "worker"}, type=str)


@pytest.mark.slow
def test_only_a_failed_call_counts_as_an_error(tmp_path):
    with Broker(tmp_path / "logs") as broker, Client(broker.address) as client:
        client.create_topic(Name.BILLS, 2)
        client.create_topic("events", 1, event_sourcing=True)
        with Producer(client) as producer:
            producer.send(Name.BILLS, "a")
        with (
            Consumer(client, Name.BILLS, group=Name.MAIL, commit=None, start="earliest") as bills,
            client.transaction(Name.WORKER, consumer=bills) as transaction,
        ):
            transaction.put("bills", bills.get().value)
        with Consumer(client, "bills", group="late", start="latest", until="end") as bills:
            assert list(bills) == []
        store = EventStore(client, "events")
        assert (store.read("a").version, store.snapshot("a")) == (0, None)
        store.append("a", "opened", version=1)
        client.fence("unused")
        client.delete_topic("missing", missing_ok=True)
        command = ["topic", "create", "parcels", "--broker", broker.address]
        subprocess.run([Path(sys.executable).with_name("cursus"), *command], check=True)
        with pytest.raises(NotFound):
            client.topic("missing")
        with build_opener(ProxyHandler({})).open(broker.metrics_url, timeout=20) as response:
            lines = response.read().decode().splitlines()
    assert [line for line in lines if line.startswith("cursus_broker_command_errors_total")] == [
        'cursus_broker_command_errors_total{code="topic_not_found",command="METADATA"} 1.0'
    ]
