"""``cursus restore`` takes the salvage of a later release."""

import json

from support import later_storage as later
from support.upstream_logs import unpack_log_dir

from cursus.client import sync
from inspect_db.cli.program import run as inspect
from inspect_db.salvage import salvage


def test_records_and_snapshots_arrive_and_the_rest_is_named(cursus, broker, tmp_path):
    saved = tmp_path / "saved"
    salvage(str(later.write_upgraded_directory(tmp_path / "old")), str(saved))
    found = cursus("restore", str(saved), "--execute")
    assert found.status == 3, found.err
    said = " ".join(found.err.split())
    assert "13 records, 3 snapshots" in said
    assert "A restore leaves out" in said
    assert "group audit on ledger,parcels, because a group of this broker cannot list" in said
    assert "COMPLETELY" not in said
    with (
        sync.Client(f"127.0.0.1:{broker.port}") as client,
        sync.Consumer(client, "parcels", until="end") as consumer,
    ):
        assert [record.value for record in consumer] == [b"parcel %d" % at for at in range(10)]
    (position,) = json.loads((saved / "positions.json").read_bytes())["positions"]
    assert (position["group"], position["offset"]) == ("billing", 4)


def test_aggregates_that_begin_at_a_snapshot_lead_to_recover(cursus, broker, tmp_path):
    logs = unpack_log_dir("jan02-snapshot-retention", tmp_path / "old")
    salvage(str(logs), str(tmp_path / "saved"))
    found = cursus("restore", str(tmp_path / "saved"), "--execute")
    said = " ".join(found.err.split())
    assert found.status == 3
    assert "2 aggregates whose first events a snapshot has replaced. Only `inspect-db rec" in said
    assert "leaves out retention_bytes=3000 and snapshot_retention=state of the topic" in said


def test_events_never_go_into_a_plain_topic(cursus, broker, tmp_path):
    logs, expected = later.write_upgraded_directory(tmp_path / "old"), tmp_path / "expected.json"
    salvage(str(logs), str(tmp_path / "saved"))
    inspect(["bootstrap-plan", str(logs), "--delete-later-release", "--expect", str(expected)])
    text = expected.read_text()
    assert '"event_sourcing": true' in text
    expected.write_text(text.replace('"event_sourcing": true', '"event_sourcing": false'))
    found = cursus("restore", str(tmp_path / "saved"), "--expect", str(expected), "--execute")
    assert found.status == 1
    assert "ledger holds events, but would not use event sourcing" in found.err
