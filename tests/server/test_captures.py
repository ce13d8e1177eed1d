"""A running broker serves what the original broker stored in the two shops."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from cursus.broker.machine import this_machine
from cursus.formats import timestamps
from cursus.wire.batch import decode_batch
from inspect_db import fixtures
from server.running import RunningBroker

FIXTURES = Path(__file__).resolve().parents[2] / "fixtures"


@pytest.fixture(scope="module", params=["shop-healthy", "shop-killed"])
def shop(request, tmp_path_factory):
    """A client of a broker whose clock stands at the end of the capture, and the expected state."""
    fixture = fixtures.load(FIXTURES / request.param)
    expected = json.loads((FIXTURES / request.param / "expected.json").read_text("utf-8"))
    log_dir = fixtures.materialise(fixture, tmp_path_factory.mktemp("shop") / "logs")
    machine = replace(this_machine(), now_ns=lambda: fixture.as_of - timestamps.from_unix_ns(0))
    settings = {"enable_sasl": "true", "sasl_users": "auditor:t:*", "transaction_timeout_ms": 10**9}
    with RunningBroker(log_dir, machine, **settings) as broker, broker.client() as client:
        client.ask("AUTH", principal="auditor", token="t")
        yield client, expected


def committed_records(client, topic, partition):
    found, offset = [], 0
    while True:
        place = {"topic": topic, "partition": partition, "offset": offset}
        page = decode_batch(client.ask("CONSUME", **place, group="new", member="m", generation=0))
        if not page.records:
            return found
        found += page.records
        offset = found[-1].offset + 1


@pytest.mark.slow
def test_transactions_have_their_states_and_only_committed_records_are_read(shop):
    client, expected = shop
    visible = {
        (topic, item["partition"]): committed_records(client, topic, item["partition"])
        for topic in ("orders", "payments")
        for item in expected["topics"][topic]["partitions"]
    }
    for name, wanted in expected["transactions"].items():
        if wanted["expired"]:
            assert client.refusal("TXN_STATUS", txn=name).code == "transaction_not_found"
            continue
        state = wanted["state"].replace("committing", "committed")  # the startup completes it
        messages, offsets = wanted["staged_messages"] or [], wanted["staged_offsets"] or []
        assert client.values("TXN_STATUS", transactional_id=name) == {
            "transactional_id": name,
            "state": state,
            "messages": str(len(messages)),
            "offsets": str(len(offsets)),
        }
        read = [
            (*place, record.sequence, record.key.decode())
            for place, records in visible.items()
            for record in records
            if (record.transactional_id.decode(), record.epoch) == (name, wanted["epoch"])
        ]
        staged = {(m["topic"], m["partition"], m["seq"], m["key"]) for m in messages}
        assert sorted(read) == (sorted(staged) if state == "committed" else []), name


@pytest.mark.slow
def test_aggregates_have_their_versions_events_and_snapshots(shop):
    client, expected = shop
    aggregates = [
        (topic, item, key, version)
        for topic, held in expected["topics"].items()
        for item in held["partitions"]
        for key, version in item.get("streams", {}).items()
    ]
    assert len(aggregates) > 50
    for topic, item, key, version in aggregates:
        assert client.values("STREAM_VERSION", topic=topic, key=key)["version"] == str(version)
        head = json.loads(client.ask("READ_STREAM", topic=topic, key=key))
        events = decode_batch(client.reply()).records
        saved = item["latest_snapshots"].get(key, {"version": 0, "payload_bytes": 0})
        snapshot = head.get("snapshot", {"version": 0, "payload": ""})
        assert (head["partition"], snapshot["version"]) == (item["partition"], saved["version"])
        assert len(snapshot["payload"].encode()) == saved["payload_bytes"]
        versions = [(event.key.decode(), event.aggregate_version) for event in events]
        assert versions == [(key, n) for n in range(saved["version"] + 1, version + 1)]


def test_topics_and_groups_have_their_definitions_and_offsets(shop):
    client, expected = shop
    unfinished = [t for t in expected["transactions"].values() if t["state"] == "committing"]
    completed = [item for t in unfinished for item in t["staged_offsets"] or ()]
    written = {m["topic"] for t in unfinished for m in t["staged_messages"]}
    for topic, held in expected["topics"].items():
        described = json.loads(client.ask("DESCRIBE", topic=topic))
        assert described["definition"] == {"name": topic, **held["definition"]}
        if topic not in written and topic != "__consumer_offsets":
            ends = [item["log_end"] for item in held["partitions"]]
            assert [item["hwm"] for item in described["partitions"]] == ends
    groups = {n: g for n, g in expected["consumer_groups"].items() if g["state"] == "live"}
    assert set(client.values("LIST_GROUPS")["groups"].split(",")) == set(groups)
    for name, group in groups.items():
        for topic, offsets in group["committed"].items():
            for partition, offset in offsets.items():
                place = {"group": name, "topic": topic, "partition": int(partition)}
                later = [item["offset"] for item in completed if place.items() <= item.items()]
                found = client.values("FETCH_OFFSET", **place)["offset"]
                assert int(found) == max([offset, *later]), place
