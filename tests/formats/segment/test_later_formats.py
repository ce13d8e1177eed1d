"""The decoders for the formats of later releases."""

import json
from pathlib import Path

import pytest
from support import later_storage as later

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats import record
from cursus.formats.consumer_offsets import later_records as later_consumer_records
from cursus.formats.metadata import checkpoints, later_manifest, later_snapshots
from cursus.formats.segment import later_records
from cursus.formats.segment.versions import decode_any
from inspect_db.pages.records.record_fields import fields_of

GOLDEN = Path(__file__).resolve().parents[3] / "fixtures/golden/later"
VECTORS = json.loads((GOLDEN / "vectors.json").read_bytes())["records"]
each_vector = pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])


def expect_format_error(decode, *arguments):
    with pytest.raises(FormatError) as caught:
        decode(*arguments)
    return caught.value


@each_vector
def test_a_vector_decodes_to_its_fields(vector):
    data = bytes.fromhex(vector["record_hex"])
    decoded = later_records.decode(data)
    wanted = {"record_format": vector["magic"]}
    for name, value in vector["fields"].items():
        wanted[name.removesuffix("_hex")] = bytes.fromhex(value) if "_hex" in name else value
    assert {name: getattr(decoded, name) for name in decoded.__struct_fields__} == wanted
    assert decode_any(data, b"", 0).extended_record == decoded
    assert f"{later_records.crc32c(data[:-4]):08x}" == vector["crc32c"]
    length = later_records.record_length(lambda at, n: data[at : at + n], 0, len(data))
    assert length == vector["length"]
    last = list(fields_of(len(data).to_bytes(4) + data))[-1]
    assert (last.name, last.value) == ("checksum", int(vector["crc32c"], 16))
    assert expect_format_error(record.decode, data).code == "unsupported_record_format"


@pytest.mark.slow
@each_vector
def test_no_changed_bit_and_no_cut_goes_unnoticed(vector):
    data = bytes.fromhex(vector["record_hex"])
    for bit in range(8 * len(data)):
        changed = (int.from_bytes(data) ^ 1 << bit).to_bytes(len(data))
        error = expect_format_error(decode_any, changed, b"", 0)
        codes = {"record_checksum_mismatch", "unsupported_record_format"}
        assert error.code in codes or changed.startswith(b"CDM2")
    for size in range(4, len(data)):
        assert (
            expect_format_error(later_records.decode, data[:size]).code
            == "record_checksum_mismatch"
        )


@pytest.mark.parametrize(
    ("members", "code"),
    [
        ({"time": 0}, "record_append_time_out_of_range"),
        ({"time": 2**63}, "record_append_time_out_of_range"),
        ({"leader_epoch": 2**63}, "record_epoch_out_of_range"),
        ({"epoch": 2**63}, "record_epoch_out_of_range"),
        ({"partition": 2**31}, "record_partition_out_of_range"),
    ],
)
def test_numbers_out_of_range_are_refused_despite_a_right_checksum(members, code):
    assert (
        expect_format_error(later_records.decode, later.frame(6, "t", 0, "v", **members)[4:]).code
        == code
    )


def test_fields_must_end_at_the_checksum():
    body = later.frame(5, "t", 0, "v")[4:-4]
    assert (
        expect_format_error(later_records.decode, later.with_crc(body + b"x")).code
        == "record_trailing_bytes"
    )
    assert (
        expect_format_error(later_records.decode, later.with_crc(body[:-1])).code
        == "record_field_truncated"
    )


@pytest.mark.parametrize("version", [3, 4])
def test_the_new_members_of_a_manifest_pass_under_both_versions(version):
    more = {"revision": 5, "lifecycle_epoch": 3, "truncate_revision": 4, "truncate_epoch": 3}
    topic = later.definition("t", event_sourcing=True, policy={"aggregate_replay": True}, **more)
    decoded = later_manifest.decode(later.manifest(topic, version=version))
    assert (decoded.version, decoded.retention_time) == (version, True)
    assert decoded.topics["t"].definition.revision == 5
    assert decoded.topics["t"].additions() == {
        "instance_id": later.INSTANCE,
        "truncate_revision": 4,
        "truncate_epoch": 3,
        "aggregate_replay": True,
    }


@pytest.mark.parametrize(
    "members",
    [
        {"instance_id": "short"},
        {"instance_id": "with a space in the name"},
        {"truncate_revision": 2},
        {"truncate_revision": 2, "truncate_epoch": 2, "lifecycle_epoch": 2},
        {"truncate_revision": 2, "truncate_epoch": 2, "lifecycle_epoch": 3, "revision": 3},
        {"policy": {"aggregate_replay": True}},
        {"policy": {"read_acm": ["alice"]}},
        {"policy": {"partitioner": "fixed_hash_kez"}},
        {"policy": {"snapshot_retention": "state"}},
        {"event_sourcing": True, "policy": {"snapshot_retention": "stale"}},
        {"event_sourcing": True, "policy": {"retention_hours": -1}},
        {
            "event_sourcing": True,
            "policy": {"snapshot_retention": "state", "aggregate_replay": True},
        },
        {"revision": 0},
    ],
)
def test_a_manifest_that_breaks_a_rule_is_refused(members):
    expect_format_error(later_manifest.decode, later.manifest(later.definition("t", **members)))


def test_an_event_topic_of_a_later_manifest_keeps_its_limits_and_its_partitioner():
    policy = {"retention_hours": 2, "retention_bytes": 9, "partitioner": "fixed_hash_key"}
    topic = later.definition(
        "t", event_sourcing=True, policy=policy | {"snapshot_retention": "state"}
    )
    decoded = later_manifest.decode(later.manifest(topic)).topics["t"]
    assert {name: getattr(decoded.definition.policy, name) for name in policy} == policy
    assert decoded.snapshot_retention == "state"


def test_a_new_member_is_named_unless_it_replaces_one_that_is_always_written():
    data = later.manifest(later.definition("t", new=1, policy={"quota": 5}))
    assert later_manifest.decode(data).unknown_members == (("t", "new"), ("t", "quota"))
    error = expect_format_error(later_manifest.decode, data.replace(b"auth_policy", b"other"))
    assert error.message == 'topic "t": a policy has the field "other" instead of "auth_policy"'


def test_a_manifest_of_an_unknown_version_is_not_decoded():
    data = later.manifest(version=5)
    assert expect_format_error(later_manifest.decode, data).code == "manifest_version_unsupported"


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (b'{"version":2,"hwm":0}\n', 0),
        (b'{"version":2,"hwm":18446744073709551615}\n', 2**64 - 1),
        (b'{"version":3,"hwm":5}\n', None),
        (b'{"version":2,"hwm":-1}\n', None),
        (b'{"version":2}\n', None),
        (b'{"version":2,"hwm":5', None),
        (b"5\n", None),
    ],
)
def test_the_high_watermark_in_json(data, value):
    assert checkpoints.decode_later_hwm(data) == value


ONE, TWO = later.snapshot("a", 1, "one"), later.snapshot("a", 2, "two")
BAD = ONE.replace(b"one", b"onE")


@pytest.mark.parametrize(
    ("body", "wanted"),
    [
        (ONE + ONE + TWO, [b"one", b"one", b"two"]),
        (ONE + TWO[:-1], [b"one", "snapshot_record_torn"]),
        (BAD + TWO, ["snapshot_file_damaged", b"two"]),
        (TWO + ONE, [b"two", "snapshot_file_damaged"]),
        (ONE + later.snapshot("a", 1, "other"), [b"one", "snapshot_file_damaged"]),
        (ONE + bytes(10_000), [b"one", "snapshot_file_damaged", "snapshot_file_damaged"]),
        (bytes(10) + b"\xff" * 4, ["snapshot_file_damaged"]),
    ],
)
def test_the_new_snapshot_file(body, wanted):
    data = b"CRSSNP2\n" + body
    decoded = later_snapshots.read(lambda at, n: data[at : at + n], len(data))
    assert [it.code if isinstance(it, FormatError) else it.payload for it in decoded] == wanted


OWNER = {"transactional_id": "x", "producer_id": "p"}
RESERVED = OWNER | {"offsets": [{"topic": "t", "partition": 0, "offset": 1}]}


def lifecycle(version, revision, **members):
    life = {"topic": "t", "generation": 4, "members": None, "last_rebalance": later.TIME} | members
    return later.consumer(
        version, "group_lifecycle_snapshot", "g", revision=revision, lifecycle=life
    )


def reservations(*held, revision=1):
    kind = "transaction_offset_reservations"
    return later.consumer(5, kind, "g", revision=revision, reservations=held)


@pytest.mark.parametrize(
    ("valid", "written"),
    [
        (True, later.registration("g", "a", "b")),
        (False, later.registration("g", "a", "a")),
        (False, later.registration("g")),
        (False, later.registration("g", "a", initial_offsets=[{"topic": "b"}])),
        (True, later.commit("g", "t", 1, 2**64 - 1, version=2)),
        (False, later.commit("g", "t", 0, 5, version=2)),
        (True, later.consumer(2, "group_tombstone", "g")),
        (False, later.consumer(3, "group_tombstone", "g")),
        (True, later.commit("g", "t", 1, 5, version=3, producer_epoch=9, **OWNER)),
        (False, later.commit("g", "t", 1, 5, version=7, **OWNER)),
        (True, later.commit("g", "t", 1, 5, version=7, coordinator_epoch=1, **OWNER)),
        (True, lifecycle(4, 4)),
        (False, lifecycle(4, 5)),
        (False, lifecycle(4, 4, cooperative={"revision": 4})),
        (True, lifecycle(6, 9, cooperative={"revision": 9})),
        (False, lifecycle(6, 4)),
        (True, reservations(RESERVED)),
        (False, reservations(RESERVED, revision=0)),
        (False, reservations(RESERVED, RESERVED | {"transactional_id": "y"})),
    ],
)
def test_the_rules_of_consumer_metadata(valid, written):
    key, payload = written
    decoded = later_consumer_records.decode(payload.encode())
    assert (later_consumer_records.find_violated_rule(decoded, key.encode()) is None) == valid
    assert later_consumer_records.find_violated_rule(decoded, b"another key")


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("t/partition_3/partition_3_snapshots_v2.dat", "aggregate_snapshots_v2"),
        ("t/partition_3_snapshots_v2.dat", "aggregate_snapshots_v2"),
        ("t/partition_3/partition_4_snapshots_v2.dat", "unknown"),
        ("t/partition_3.bootstrap.pending", "bootstrap_pending"),
        ("t/partition_3.bootstrap.pending.tmp", "bootstrap"),
        ("t/partition_3.bootstrap.completed", "bootstrap"),
        ("t/partition_3.bootstrap-ab/", "bootstrap"),
        (f".recovery-metadata/.detached.bootstrap-{'a' * 32}/", "bootstrap"),
        ("t/partition_3.lineage", "lineage"),
        ("t/partition_3.cleanup-generation", "cleanup_generation"),
        (".consumer-replay-index.json.tmp", "consumer_cache"),
        (f".consumer-cleanup/{'0' * 64}.json", "consumer_cache"),
        (".consumer-cleanup/.cleanup-123", "consumer_cache"),
        (".consumer-cleanup/partition_0.hwm", "hwm"),
        (".cursus-raft-format", "raft_format"),
    ],
)
def test_the_new_file_names(path, kind):
    parts = tuple(path.rstrip("/").split("/"))
    assert layout.classify(parts, directory=path.endswith("/")).kind == kind
