"""The indexes of a recovery end after their entries, and a broker goes on with them."""

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record
from cursus.replay import startup
from inspect_db.recovery.finalise import seal


def test_a_broker_extends_the_indexes_of_a_sealed_directory(tmp_path):
    logs = tmp_path / "logs"
    # Each record but the first gets an entry. Some entries end in a zero byte.
    records = [Record(payload=bytes([1 + number % 200]) * 4113) for number in range(600)]
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 2})
        runtime.storage.publish("orders", 0, records[:300])
        runtime.storage.publish("orders", 1, records[299:300])
    indexes = [logs / "orders" / layout.segment_index(number, 0) for number in range(2)]
    entries = indexes[0].read_bytes()[: 299 * 16]
    seal(str(logs))
    assert [path.read_bytes() for path in indexes] == [entries, b""]

    with BlockingRuntime.start(str(logs)) as runtime:
        for number in range(2):
            runtime.storage.publish("orders", number, records[300:])
        stored = [list(runtime.storage.partition("orders", it).records()) for it in range(2)]
    payloads = [record.payload for record in records]
    assert [[it.payload for it in log] for log in stored] == [payloads, payloads[299:]]
    assert indexes[0].read_bytes().startswith(entries)
    (logs / layout.CHECKSUM_LIST).unlink()
    with LogDirectory.at(str(logs)) as evidence:
        plan = startup.plan(evidence)
    assert plan.verdict == "starts_clean"
    assert not [item for item in plan.findings if item.code.startswith("index_")]
