"""The vectors of visibility, snapshots and the aggregate index, as a client sees them."""

import json

import pytest
from msgspec import structs
from wire.vectors import GOLDEN

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.wire.batch import decode_batch
from server.running import RunningBroker

VECTORS = json.loads((GOLDEN.parent / "journal" / "vectors.json").read_text("utf-8"))
EVENTS = VECTORS["event_sourcing"]


def build_record(item):
    record = Record(payload=b"x")
    if item["marker"]:
        key, value = control_record.encode_control_fields(item["marker"], item["coordinator_epoch"])
        marker = control_record.commit_marker(item["transactional_id"], item["epoch"], "t", 0)
        record = structs.replace(marker, control_key=key, control_value=value)
    return structs.replace(
        record,
        epoch=item["epoch"],
        transactional_id=item["transactional_id"].encode(),
        transaction_state=item["state"].encode(),
        transaction_marker=item["marker"].encode(),
        control_coordinator_epoch=item["coordinator_epoch"],
    )


@pytest.mark.slow
@pytest.mark.parametrize("vector", VECTORS["visibility"], ids=lambda vector: vector["name"])
def test_each_isolation_level_gets_its_records(vector, tmp_path, monkeypatch):
    first = vector["first_offset"]
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        storage.create_topic("t", {"partitions": 1, "retention_bytes": 1})
        log = storage.partition("t", 0)
        if first:
            storage.publish("t", 0, [Record(payload=b"old")] * first)
            log.roll()
        # A startup raises the high watermark to the end of the log, so the log ends there.
        log.append_batch(
            [build_record(r) for r in vector["records"] if r["offset"] < vector["hwm"]]
        )
        storage.retain("t", 0)
    # Some decisions exist only in the journals of later releases, so they are set directly.
    decisions = {
        (item["transactional_id"].encode(), item["epoch"]): (
            item["state"],
            item["coordinator_epoch"],
        )
        for item in vector["decisions"]
    }
    # A start keeps the transactions that its journal names, so it must know of these too.
    named = {name: {epoch for other, epoch in decisions if other == name} for name, _ in decisions}
    monkeypatch.setattr(
        "cursus.replay.judging.partition_data.list_journal_epochs", lambda _journal: named
    )
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        broker.storage.decision = lambda *key: decisions.get(key)
        for isolation, wanted in (
            ("read_committed", vector["read_committed_offsets"]),
            ("read_uncommitted", vector["below_hwm_offsets"]),
        ):
            fields = {"topic": "t", "partition": 0, "offset": first, "member": "m", "generation": 0}
            records = decode_batch(client.ask("CONSUME", **fields, isolation=isolation)).records
            assert [record.offset for record in records] == wanted


def append(client, key, version):
    client.ask("APPEND_STREAM", topic="t", key=key, version=version, message="event")


@pytest.mark.slow
@pytest.mark.parametrize("vector", EVENTS["snapshot_store"], ids=lambda vector: vector["name"])
def test_snapshots_of_the_original_broker_are_served(vector, tmp_path):
    snapshots = [item for item in vector.get("snapshots", ()) if item["key"]]
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1, "event_sourcing": True})
    file = tmp_path / "t/partition_0/partition_0_snapshots.dat"
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        for item in [*snapshots, {"key": "probe", "version": 1}]:
            for version in range(1, item["version"] + 1):
                append(client, item["key"], version)
    file.write_bytes(bytes.fromhex(vector["hex"]))
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        for item in snapshots:
            answer = client.ask("READ_SNAPSHOT", topic="t", key=item["key"])
            found = json.loads(answer.removeprefix(b"OK snapshot="))
            assert found == {"version": item["version"], "payload": item["payload"]}
        client.ask("SAVE_SNAPSHOT", topic="t", key="probe", version=1, message="p")
    # The original refuses one torn file by accident (docs/spec/journal.md, section 7.3).
    assert file.stat().st_size == vector.get("size_after_next_save_of_probe_1_p", 126)


def test_appends_write_the_index_of_the_original_broker(tmp_path):
    vector = next(item for item in EVENTS["stream_index"] if item["name"] == "good")
    keys = {bytes.fromhex(value): key for key, value in EVENTS["key_hash_fnv1a64"].items()}
    # The last entry of both files has an empty key, which no request can name.
    index, end = bytes.fromhex(vector["index_hex"])[:-32], 0
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        client.ask("CREATE", topic="t", partitions=1, event_sourcing="true")
        for at in range(0, len(index), 32):
            version, offset = (int.from_bytes(index[n : n + 8], "big") for n in (at + 8, at + 16))
            for _ in range(end, offset):
                client.ask("PUBLISH", topic="t", producerId="p", message="no event")
            append(client, keys[index[at : at + 8]], version)
            end = offset + 1
    directory = tmp_path / "t/partition_0"
    assert (directory / "partition_0_stream.idx").read_bytes() == index
    assert (directory / "partition_0_stream_keys.dat").read_bytes().hex() == vector["keys_hex"][
        :-20
    ]
