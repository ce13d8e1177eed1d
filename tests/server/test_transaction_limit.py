"""The limit on open transactions reaches the storage of a real broker process."""

import pytest

from cursus.client import CursusError
from cursus.client.sync import Client
from cursus.testing import Broker


def commit(client, size):
    with client.transaction("transfer") as transaction:
        transaction.put("ledger", b"x" * size)


def test_the_broker_applies_the_configured_limit(tmp_path):
    with (
        Broker(tmp_path / "logs", transaction_max_open_bytes=50_000) as broker,
        Client(broker.address) as client,
    ):
        client.create_topic("ledger", 1)
        with pytest.raises(CursusError, match="at most 50000 bytes"):
            commit(client, 60_000)
        commit(client, 1000)
        assert client.transaction_status("transfer").state == "committed"
