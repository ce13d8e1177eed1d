"""``recover`` on the real directories of upstream, compared with their ledgers."""

import base64
import json

import pytest
from support.upstream_logs import read_truth, unpack_log_dir

import inspect_db
from cursus.client import BrokerFailed, Extras, VersionConflict, sync
from cursus.formats.recovery.event_order import EventOrder, find_start_versions
from cursus.testing import Broker
from inspect_db.cli.program import run

MANIFEST = "__topic_metadata.json"
RECLAIMED = "jan02-snapshot-retention"


def recover(logs, new_dir):
    """Return the details of each kind of loss."""
    assert run(["recover", str(logs), "-o", str(new_dir), "--commit-offsets"]) in {0, 3}
    report = json.loads(new_dir.with_name(f"{new_dir.name}-report.json").read_bytes())
    return {item["kind"]: item["details"] for item in report["missing"]}


def query(logs, statement):
    path = logs.with_suffix(".db")
    if not path.exists():
        inspect_db.build(logs, path, payload_bytes=100_000)
    with inspect_db.open(path) as database:
        return [tuple(row.values()) for row in database.sql(statement).dicts()]


def edit_manifest(logs, old, new):
    text = (logs / MANIFEST).read_text()
    assert old in text
    (logs / MANIFEST).write_text(text.replace(old, new))


def read_value(record):
    if "value" in record:
        return record["value"].encode()
    return base64.b64decode(record["value_base64"])


def assert_equals_ledger(new_dir, truth):
    """The records are the same, and each group continues at the same one."""
    served = truth["served_before_stop"]
    if "ledger/0" in served:  # upstream serves this record once it has aborted an open transaction
        served["ledger/0"].append({"value": "plain-behind-open"})
    saved = {name: [] for name in served}
    for name, value in query(
        new_dir,
        "select topic || '/' || partition, cast(payload as blob) from committed_records "
        "where topic != '__consumer_offsets' order by record_offset",
    ):
        saved.setdefault(name, []).append(value)
    assert {name: saved[name] for name in served} == {
        name: list(map(read_value, records)) for name, records in served.items()
    }
    expected = {
        (group, name, sum(record["offset"] < offset for record in served[name]))
        for group, offsets in truth["commits"].items()
        for name, offset in offsets.items()
        if group != "both"
    }
    offsets = (
        "select group_name, topic || '/' || partition, committed_offset from committed_offsets"
    )
    assert {row for row in query(new_dir, offsets) if row[2]} == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "left_out"),
    [
        ("jan02-event-retention", "retention_hours=8760 of the topic accounts"),
        ("jan02-clean", 'the group "both" with its offsets'),
        *(
            pytest.param(name, "event IDs", marks=pytest.mark.full_size)
            for name in ("jan02-roll", "jan02-timed", "py033-up-to-jan02")
        ),
    ],
)
def test_healthy_directory_keeps_all_but_what_is_named(name, left_out, tmp_path):
    missing = recover(unpack_log_dir(name, tmp_path), tmp_path / "new")
    assert missing.pop("later_release")[0].startswith(left_out)
    if name == "jan02-clean":
        (text,) = missing.pop("left_out")
        assert text.endswith("audit partition 0: 4, orders partition 0: 3, orders partition 2: 6")
    assert not missing
    assert_equals_ledger(tmp_path / "new", read_truth(name))


@pytest.mark.slow
def test_records_that_upstream_has_checksummed_keep_a_checksum(tmp_path):
    recover(unpack_log_dir("jan02-clean", tmp_path), new := tmp_path / "new")
    assert query(new, "select distinct checksum_state from records") == [("intact",)]


@pytest.mark.slow
def test_fixed_partitioner_and_unknown_setting_keep_offsets_and_access_lists(tmp_path):
    logs, truth = unpack_log_dir("jan02-acl", tmp_path), read_truth("jan02-acl")
    acl = '"partitioner": "hash_key",\n        "auth_policy": "acl",'
    edit_manifest(logs, acl, acl.replace("hash_key", "fixed_hash_key") + '"quota": 5,')
    missing = recover(logs, tmp_path / "new")
    assert "partitioner=fixed_hash_key of the topic secrets" in missing["later_release"]
    assert 'the unknown setting "quota" of the topic secrets' in missing["later_release"]
    assert_equals_ledger(tmp_path / "new", truth)
    topics = json.loads((tmp_path / "new" / MANIFEST).read_bytes())["topics"]
    policies = {it["name"]: it["policy"] for it in topics if it["name"] in truth["definitions"]}
    assert policies == {name: it["policy"] for name, it in truth["definitions"].items()}


@pytest.mark.slow
def test_reclaimed_aggregates_continue_from_their_snapshots(tmp_path, capsys):
    first, second = tmp_path / "first", tmp_path / "second"
    assert list(recover(unpack_log_dir(RECLAIMED, tmp_path), first)) == ["later_release"]
    assert run(["verdict", str(first)]) == 0
    assert not recover(first, second)
    (first / "SHA256SUMS+backup").unlink()  # it shows a loss only until the first start
    snapshots = "accounts/partition_0/partition_0_snapshots.dat"
    (first / snapshots).unlink()
    assert run(["verdict", str(first)]) == 4
    advice = capsys.readouterr().out
    assert f"If a backup has {snapshots}" in advice
    assert "without an error" not in advice
    (first / snapshots).write_bytes((second / snapshots).read_bytes())
    assert run(["verdict", str(first)]) == 0
    # Upstream lets a key begin at its snapshot only if the first segment begins above 0.
    (segment,) = (second / "accounts").glob("*.log")
    assert segment.name == f"partition_0_segment_{1:020d}.log"
    for versions in ([4, 60, 2], [5, 61, 3]):  # the second time after a restart
        with Broker(second) as broker, sync.Client(broker.address) as client:
            store = sync.EventStore(client, "accounts")
            keys = ("acct-old", "acct-1", "acct-new")
            assert [store.version(key) for key in keys] == versions
            for item, version in zip(read_truth(RECLAIMED)["snapshots"], versions, strict=False):
                history = store.read(item["key"])
                assert (history.version, history.snapshot.value) == (
                    version,
                    item["value"].encode(),
                )
                later = range(item["version"] + 1, version + 1)
                assert [event.aggregate_version for event in history.events] == list(later)
                with pytest.raises(BrokerFailed) as partial_read:
                    store.read(item["key"], snapshot=False)
                assert partial_read.value.code == "events_unavailable"
                with pytest.raises(BrokerFailed, match="no longer has the events"):
                    store.save_snapshot(item["key"], b"outdated", version=2)
            assert store.read("acct-1", 41, snapshot=False).events[0].aggregate_version == 41
            with sync.Producer(client) as producer, pytest.raises(VersionConflict):
                producer.send("accounts", b"late", key="acct-9", extras=Extras(aggregate_version=7))
            for key, version in zip(keys, versions, strict=True):
                store.append(key, b"next", version=version + 1)


def test_reclaimed_events_do_not_count_as_missing_after_an_accident(tmp_path, capsys):
    logs = unpack_log_dir(RECLAIMED, tmp_path)
    segment = max((logs / "accounts").glob("*.log"))
    segment.write_bytes(segment.read_bytes()[:-5])
    assert run(["verdict", str(logs), "--json"]) == 4
    impact = json.loads(capsys.readouterr().out)["impact"]
    missing = [it for it in impact if it["measure"] == "missing_versions"]
    assert [(it["aggregate"], it["records"]) for it in missing] == [("acct-new", 1)]


@pytest.mark.slow
def test_reclaimed_aggregates_survive_a_damaged_manifest(tmp_path):
    logs = unpack_log_dir(RECLAIMED, tmp_path)
    # This superseded snapshot is too old for the log, so a broker would refuse it.
    old_file = logs / "accounts/partition_0/partition_0_snapshots.dat"
    old_file.write_bytes(b"\0\6acct-1" + (20).to_bytes(8) + b"\0\0\0\6twenty")
    edit_manifest(logs, "snapshot_retention", "snapshot_retentioo")
    assert "left_out" not in recover(logs, tmp_path / "new")
    versions = dict(query(tmp_path / "new", "select key, version from aggregates"))
    assert versions == {"acct-old": 4, "acct-1": 60, "acct-new": 2}


@pytest.mark.parametrize(
    ("versions", "admitted", "version"),
    [
        ([], [], 5),
        ([1, 2, 3, 4, 5, 6], [1, 2, 3, 4, 5, 6], 6),
        ([4, 5, 6], [4, 5, 6], 6),
        ([6, 7, 9], [6, 7], 7),
        ([7, 8], [], 5),
        ([2, 3, 5, 6], [5, 6], 6),
        ([2, 3], [], 5),
    ],
)
def test_an_aggregate_keeps_the_events_that_reach_its_snapshot(versions, admitted, version):
    order = EventOrder(find_start_versions(((b"a", it) for it in versions), {b"a": 5}))
    assert [it for it in versions if order.admit(b"a", it)] == admitted
    assert order.versions == {b"a": version}


@pytest.mark.parametrize(
    ("name", "exact", "fallback"),
    [
        ("journal-torn-first", {"billing"}, set()),
        ("lost-manifest", {"billing"}, set()),
        ("journal-flip", set(), {"billing", "both", "etl", "g-again", "g-reset", "web"}),
        ("torn-offsets", set(), {"billing"}),
    ],
)
def test_damage_elsewhere_does_not_drop_the_offsets(name, exact, fallback, tmp_path):
    logs = unpack_log_dir(f"damaged/{name}", tmp_path)
    run(["salvage", str(logs), "-o", str(tmp_path / "saved")])
    report = json.loads((tmp_path / "saved" / "salvage.json").read_bytes())
    earlier = [*(report["dated_positions"] or {}).get("groups", ()), *report["unproven_positions"]]
    assert {it["group"] for it in report["groups"] if it["offsets"]} == exact
    assert {it["group"] for it in earlier} == fallback
    commits = read_truth(read_truth(f"damaged/{name}")["made_from"])["commits"]
    for group in (it for it in (*report["groups"], *earlier) if it["offsets"]):
        offsets = group["offsets"].items()
        found = {f"{topic}/{n}": at for topic, by_number in offsets for n, at in by_number.items()}
        assert {key: at for key, at in found.items() if at} == commits[group["group"]]


def test_a_healthy_copy_has_the_offsets_of_a_lost_group(tmp_path):
    logs = unpack_log_dir("damaged/lost-registration", tmp_path / "damaged")
    copy = unpack_log_dir("jan02-clean", tmp_path / "copy")
    run(["salvage", str(logs), "-o", str(tmp_path / "saved"), "--fill-from", str(copy)])
    report = json.loads((tmp_path / "saved" / "salvage.json").read_bytes())
    offsets = {it["group"]: it["offsets"] for it in report["dated_positions"]["groups"]}
    assert offsets["g-again"] == {"again": {"0": 2}}
