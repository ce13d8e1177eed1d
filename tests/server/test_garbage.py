"""An answered request is freed at once.

The broker collects reference cycles only after 50,000 new objects. So a cycle that includes a
request would keep thousands of payloads in memory.
"""

import gc
from pathlib import Path

from cursus.client import sync
from cursus.wire.command import CommandPayload
from server.running import RunningBroker


def test_the_records_of_finished_transactions_are_freed(tmp_path: Path) -> None:
    gc.disable()
    try:
        with (
            RunningBroker(tmp_path / "logs") as broker,
            sync.Client(f"127.0.0.1:{broker.port}") as client,
        ):
            client.create_topic("t", 1)
            for _ in range(5):
                with client.transaction("a") as transaction:
                    transaction.put("t", "not needed again")
            payloads = [item for item in gc.get_objects() if type(item) is CommandPayload]
    finally:
        gc.enable()
    assert not [item for item in payloads if item.fields.get("message") == "not needed again"]
