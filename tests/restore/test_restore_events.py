"""A restore of events that a broker refuses from other writers."""

from cursus.broker.blocking import BlockingRuntime
from cursus.client import sync
from cursus.formats.record import Record
from inspect_db.salvage import salvage


def test_a_log_with_half_of_a_stale_batch_is_restored(tmp_path, cursus, broker):
    stored = [(1, b"opened"), (2, b"closed"), (2, b"debited"), (3, b"fee")]
    with BlockingRuntime.start(str(tmp_path / "old")) as runtime:
        runtime.storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        events = [Record(key=b"a", aggregate_version=n, payload=value) for n, value in stored]
        runtime.storage.partition("carts", 0).append_batch(events)
    salvage(str(tmp_path / "old"), str(tmp_path / "saved"))
    found = cursus("restore", str(tmp_path / "saved"), "--execute")
    assert found.status == 0, found.err
    with (
        sync.Client(f"127.0.0.1:{broker.port}") as client,
        sync.Consumer(client, "carts", until="end") as consumer,
    ):
        assert [record.value for record in consumer] == [value for _, value in stored]
