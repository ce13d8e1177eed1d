"""The manifest against the directories: what a broker makes of both, at steps 1 and 2."""

import json
import os
import time
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from support.database_help import FIXTURES

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record, encode_frame
from cursus.replay import startup
from cursus.replay.survey.manifest import ManifestReplay, replay_manifest
from cursus.replay.survey.topics import TopicsReplay, check_topics
from inspect_db import fixtures

GOLDEN = Path(__file__).resolve().parents[2] / "fixtures" / "golden"
VECTORS: dict[str, Any] = json.loads((GOLDEN / "manifest" / "vectors.json").read_text("utf-8"))
OVERRIDES = {
    item["name"]: item["value"]
    for item in json.loads((GOLDEN / "overrides.json").read_text("utf-8"))["overrides"]
    if item["topic"] == "manifest" and item["list"] == "log_directories"
}
LOG = layout.segment_log(0, 0)


class Survey(NamedTuple):
    manifest: ManifestReplay
    topics: TopicsReplay
    findings: list[Finding]


def survey(log_dir: Path) -> Survey:
    with LogDirectory.at(str(log_dir)) as evidence:
        manifest = replay_manifest(evidence)
        topics = check_topics(evidence, manifest)
        return Survey(manifest, topics, [*manifest.findings, *topics.findings])


def list_refusals(findings: list[Finding]) -> list[tuple[str, str]]:
    return [(item.code, item.path) for item in findings if item.effect == "refuses"]


def write(log_dir: Path, *definitions: TopicDefinition, logs: bool = True) -> Path:
    """A log directory with these topics and an empty log for each of their partitions."""
    log_dir.mkdir(exist_ok=True)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode(definitions))
    if not logs:
        return log_dir
    for item in definitions:
        (log_dir / item.name).mkdir()
        for partition in range(item.partitions):
            (log_dir / item.name / layout.segment_log(partition, 0)).write_bytes(b"")
    return log_dir


def topic(name: str = "orders", partitions: int = 1, epoch: int = 1, revision: int = 1) -> Any:
    return TopicDefinition(name, revision, epoch, partitions, 1)


def records(name: str, count: int) -> bytes:
    return b"".join(
        encode_frame(Record(topic=name.encode(), partition=0, offset=n, payload=b"x"))
        for n in range(count)
    )


@pytest.fixture
def log_dir(tmp_path: Path) -> Path:
    return tmp_path / "logs"


# -- golden vectors ----------------------------------------------------------------


TREES = {vector["name"]: vector["tree"] for vector in VECTORS["log_directories"]}
EXPECTED = {
    vector["name"]: vector["broker_manifest_load"] | OVERRIDES.get(vector["name"], {})
    for vector in VECTORS["log_directories"]
    if vector["name"] != "manifest_symlink"  # has its own test
}


def survey_vector(name: str, log_dir: Path) -> Survey:
    log_dir.mkdir()
    for item in TREES[name]:
        path = log_dir / item["path"]
        path.parent.mkdir(parents=True, exist_ok=True)
        if item["type"] == "dir":
            path.mkdir(exist_ok=True)
        elif item["type"] == "symlink":
            path.symlink_to(item["target"])
        elif "blob" in item:
            path.write_bytes((GOLDEN / "manifest" / "blobs" / item["blob"]).read_bytes())
        else:
            path.write_text(item["text"], "utf-8")
    return survey(log_dir)


def test_manifest_that_is_a_symlink_has_an_unknown_effect(log_dir: Path) -> None:
    """Upstream follows the link, but the inspector never does."""
    (finding,) = survey_vector("manifest_symlink", log_dir).findings
    assert (finding.code, finding.effect) == ("manifest_not_regular_file", "unknown")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in EXPECTED if EXPECTED[name]["accepts"]])
def test_accepted_log_directory_has_the_topics_of_the_vector(name: str, log_dir: Path) -> None:
    manifest, _, findings = survey_vector(name, log_dir)
    assert list_refusals(findings) == []
    assert sorted(manifest.by_name) == EXPECTED[name]["topics"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in EXPECTED if not EXPECTED[name]["accepts"]])
def test_refused_log_directory_has_the_code_of_the_vector(name: str, log_dir: Path) -> None:
    expected = EXPECTED[name]
    manifest, topics, findings = survey_vector(name, log_dir)
    code, _ = list_refusals(findings)[0]
    assert expected["code"] in {code, *FINDINGS[code].also_named}
    if expected.get("orphan_count") and manifest.present:
        assert len(topics.undeclared) == expected["orphan_count"]


# -- the manifest ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data", "code", "position"),
    [
        (b"", "manifest_json_invalid", 0),
        (b"\n\n", "manifest_json_invalid", 2),
        (b'{"version":3,"topics":[]}  x', "manifest_trailing_content", 27),
        (b'{"version":3,"topics":[]}{}', "manifest_trailing_content", 25),
        (b'{"version":3,"version":3}', "duplicate_key", 13),
        (b'{"version":3,"topics":[null,{"name":"a"}]}', "topic_revision_missing", None),
        (b'{"version":3,"topics":[{"name":"[{"},{"x":1}]}', "manifest_unknown_field", 37),
        (b'{"version":2,"topics":[{"name":"a"}]}', "manifest_version_unsupported", None),
    ],
)
def test_manifest_error_has_its_code_and_byte_position(
    data: bytes, code: str, position: int | None, log_dir: Path
) -> None:
    write(log_dir, topic())
    (log_dir / layout.MANIFEST).write_bytes(data)
    manifest, topics, findings = survey(log_dir)
    assert [(f.code, f.path, f.position, f.step) for f in findings] == [
        (code, layout.MANIFEST, position, 1)
    ]
    # Nobody can say that a directory is undeclared, and it is still worth a look.
    assert manifest.definitions is None
    assert topics.undeclared == ()
    assert topics.topics["orders"].state == "live"
    assert topics.topics["orders"].partitions[0].logs


def test_the_faulty_definition_is_named(log_dir: Path) -> None:
    data = topic_manifest.encode([topic("a"), topic("b"), topic("c")])
    place = data.index(b'"name": "b"')
    broken = data[:place] + data[place:].replace(b'"revision": 1', b'"revision": 0', 1)
    write(log_dir, logs=False)
    (log_dir / layout.MANIFEST).write_bytes(broken)
    _, _, (finding,) = survey(log_dir)
    assert finding.code == "topic_revision_missing"
    assert finding.position == data.rindex(b"{", 0, place)
    assert finding.message.startswith('topics[1]: topic "b"')


def test_an_older_manifest_still_names_its_topics(log_dir: Path) -> None:
    log_dir.mkdir()
    old = b'{"version":1,"topics":[{"name":"b","partitions":1},{"name":"a"},7,{"name":3}]}'
    (log_dir / layout.MANIFEST).write_bytes(old)
    manifest, _, findings = survey(log_dir)
    assert manifest.version == 1
    assert manifest.names_in_rejected_manifest == ("a", "b")
    assert list_refusals(findings) == [("manifest_json_invalid", layout.MANIFEST)]
    (log_dir / layout.MANIFEST).write_bytes(old.replace(b"7,", b"").replace(b":3}", b":null}"))
    manifest, _, findings = survey(log_dir)
    assert list_refusals(findings) == [("manifest_version_unsupported", layout.MANIFEST)]
    assert manifest.names_in_rejected_manifest == ("a", "b")


def test_empty_directory_has_no_manifest_topics_or_findings(log_dir: Path) -> None:
    log_dir.mkdir()
    manifest, topics, findings = survey(log_dir)
    assert (manifest.present, findings, topics.topics) == (False, [], {})


def test_logs_without_a_manifest_refuse_at_step_one(log_dir: Path) -> None:
    write(log_dir, topic("b"), topic("a"))
    (log_dir / layout.MANIFEST).unlink()
    manifest, topics, (finding,) = survey(log_dir)
    assert (finding.code, finding.path, finding.step) == (
        "manifest_missing_with_persisted_topics",
        layout.MANIFEST,
        1,
    )
    assert finding.detail["topics"] == ("a", "b")
    assert not manifest.present
    assert topics.undeclared == ()


def test_wrong_policy_of_the_internal_topic_warns_and_a_wrong_mode_refuses(log_dir: Path) -> None:
    internal = topic_manifest.encode(
        [TopicDefinition("__consumer_offsets", 1, 1, 1, 1, policy=topic_manifest.INTERNAL_POLICY)]
    )
    write(log_dir, logs=False)
    (log_dir / "__consumer_offsets").mkdir()
    (log_dir / "__consumer_offsets" / LOG).write_bytes(b"")
    manifest = log_dir / layout.MANIFEST
    # A policy is replaced in memory, a mode cannot be.
    manifest.write_bytes(internal.replace(b'"compact"', b'"delete"'))
    _, _, (finding,) = survey(log_dir)
    assert (finding.code, finding.effect, finding.severity) == (
        "internal_topic_contract_mismatch",
        "ignores",
        "warning",
    )
    manifest.write_bytes(internal.replace(b'"idempotent": false', b'"idempotent": true'))
    assert list_refusals(survey(log_dir).findings) == [
        ("internal_topic_contract_mismatch", layout.MANIFEST)
    ]


@pytest.mark.slow
def test_ten_thousand_missing_topics_take_linear_time(log_dir: Path) -> None:
    write(log_dir, *(topic(f"t{n:05}") for n in range(10_000)), logs=False)
    started = time.process_time()
    findings = survey(log_dir).findings
    assert time.process_time() - started < 10  # quadratic would be minutes
    assert len(findings) == 10_000
    assert findings[0].path == "t00000"
    assert {item.code for item in findings} == {"declared_topic_storage_missing"}


# -- directories -------------------------------------------------------------------


def test_undeclared_directories_come_first_and_sorted(log_dir: Path) -> None:
    write(log_dir, topic("a", partitions=2))
    (log_dir / "a" / layout.segment_log(1, 0)).unlink()
    for name in ("z", "Z", "raft", "..."):
        (log_dir / name).mkdir()
        (log_dir / name / LOG).write_bytes(b"")
    _, topics, findings = survey(log_dir)
    assert topics.undeclared == ("...", "Z", "raft", "z")
    assert list_refusals(findings) == [
        *(("undeclared_persisted_topic", name) for name in topics.undeclared),
        ("declared_topic_partition_missing", "a"),
    ]
    assert all(item.step == 2 for item in findings)


def survey_undeclared_file(name: str, log_dir: Path) -> Survey:
    write(log_dir)
    (log_dir / "x").mkdir()
    (log_dir / "x" / name).write_bytes(b"")
    return survey(log_dir)


@pytest.mark.parametrize(
    "name",
    [
        "partition_0_segment_00000000000000000000.log",
        "partition_00_segment_.log",
        "partition_+7_segment_x.log",
        "partition_-0_segment_x.log",
        "partition_9223372036854775807_segment_0.log",
    ],
)
def test_segment_name_makes_an_undeclared_directory_an_orphan(name: str, log_dir: Path) -> None:
    _, topics, findings = survey_undeclared_file(name, log_dir)
    assert topics.undeclared == ("x",)
    assert list_refusals(findings)[0] == ("undeclared_persisted_topic", "x")


@pytest.mark.parametrize(
    "name",
    [
        "partition_-1_segment_x.log",
        "partition_9223372036854775808_segment_0.log",
        "partition__segment_0.log",
        "partition_x_segment_0.log",
        "partition_\u0660_segment_0.log",
        "partition_0_segment_0.log.deleted",
        "partition_0.hwm",
        "other.log",
    ],
)
def test_other_file_name_does_not_make_a_directory_an_orphan(name: str, log_dir: Path) -> None:
    _, topics, findings = survey_undeclared_file(name, log_dir)
    assert topics.undeclared == ()
    assert list_refusals(findings) == []


@pytest.mark.parametrize("manifest", [True, False])
def test_startup_ignores_an_undeclared_directory_without_logs(
    manifest: bool, log_dir: Path
) -> None:
    """And cleans nothing up there: what stands there belongs to somebody else."""
    if manifest:
        write(log_dir)
    (log_dir / "x" / LOG).mkdir(parents=True)
    (log_dir / "x" / f"{layout.segment_log(1, 0)}.deleted").write_bytes(b"\0\0\0\0damage")
    (log_dir / "x" / f"{layout.segment_log(1, 0)}.compacting").write_bytes(b"")
    (log_dir / "x" / "partition_01.log.deleted").write_bytes(b"")
    with LogDirectory.at(str(log_dir)) as evidence:
        plan = startup.plan(evidence)
    assert plan.verdict == "starts_clean"
    assert [action for action in plan.actions if action.path.startswith("x")] == []
    assert plan.topics.topics["x"].state == "undeclared"
    assert "not_regular_file" in {item.code for item in plan.findings if item.severity == "warning"}


def test_bad_file_names_and_types_in_a_declared_topic_prevent_startup(log_dir: Path) -> None:
    write(log_dir, topic(partitions=3))
    orders = log_dir / "orders"
    for partition in (0, 1):
        (orders / layout.segment_log(partition, 0)).unlink()
    (orders / LOG).mkdir()
    os.mkfifo(orders / layout.segment_log(1, 0))
    (orders / layout.segment_log(3, 0)).write_bytes(b"")
    (orders / f"{layout.segment_log(4, 0)}.deleted").write_bytes(b"")
    (orders / "partition_2_segment_7.log").write_bytes(b"")
    (orders / "partition_2_segment_99999999999999999999.log").write_bytes(b"")
    (orders / "partition_x.txt").write_bytes(b"")
    assert list_refusals(survey(log_dir).findings) == [
        ("not_regular_file", f"orders/{LOG}"),
        ("not_regular_file", f"orders/{layout.segment_log(1, 0)}"),
        ("segment_name_not_canonical", "orders/partition_2_segment_7.log"),
        ("declared_topic_partition_out_of_range", f"orders/{layout.segment_log(3, 0)}"),
        ("segment_id_out_of_range", "orders/partition_2_segment_99999999999999999999.log"),
        ("declared_topic_partition_missing", "orders"),
        ("declared_topic_partition_missing", "orders"),
    ]


def test_symlink_prevents_startup_only_in_place_of_a_declared_topic(log_dir: Path) -> None:
    write(log_dir, topic("a"), logs=False)
    (log_dir / "elsewhere").mkdir()
    (log_dir / "elsewhere" / "partition_0.hwm").write_bytes(b"0\n")
    (log_dir / "a").symlink_to("elsewhere")
    (log_dir / "b").symlink_to("elsewhere")
    findings = survey(log_dir).findings
    assert [(item.code, item.path, item.effect) for item in findings] == [
        ("topic_entry_symlink", "b", "ignores"),
        ("declared_topic_storage_not_directory", "a", "refuses"),
    ]


def test_missing_partitions_are_not_counted_one_by_one(log_dir: Path) -> None:
    names = [f"t{n:02}" for n in range(30)]
    write(log_dir, *(topic(name, partitions=2**63 - 1) for name in names), logs=False)
    for name in names:
        (log_dir / name).mkdir()
        (log_dir / name / layout.segment_log(1, 0)).write_bytes(b"")
    started = time.process_time()
    findings = survey(log_dir).findings
    assert time.process_time() - started < 5
    assert len(findings) < 1200
    assert {item.path for item in findings} == set(names)
    first = findings[0]
    assert (first.path, first.detail["partition"], first.detail["missing"]) == (
        "t00",
        0,
        2**63 - 2,
    )
    assert findings[1].detail["partition"] == 2
    assert findings[99].message.endswith(f", and {2**63 - 2 - 100} more")
    assert findings[-1].message.endswith(f", and {2**63 - 2 - 1} more")


# -- unfinished truncations ----------------------------------------------------------


MARKER, TEMP = layout.LIFECYCLE_EPOCH, layout.LIFECYCLE_EPOCH_TEMP


#: Findings as (code, effect, path, position).
PENDING = ("lifecycle_reset_pending", "refuses", "orders", None)
RESUMABLE = ("truncation_resumable", "recovers", "orders", None)
AHEAD = ("lifecycle_marker_ahead", "refuses", f"orders/{MARKER}", None)
INVALID = ("lifecycle_marker_invalid", "refuses", f"orders/{MARKER}", 0)
TOO_LONG = ("lifecycle_marker_invalid", "refuses", f"orders/{MARKER}", 256)


@pytest.mark.parametrize(
    ("files", "state", "expected"),
    [
        ({MARKER: b"3\n"}, "live", []),
        ({MARKER: b" 3 "}, "live", []),
        ({MARKER: b"3\n", TEMP: b"4\n"}, "live", []),
        ({}, "reset_pending", [PENDING]),
        ({MARKER: b"2\n"}, "reset_pending", [PENDING]),
        ({MARKER: b"2\n", TEMP: b"3\n"}, "resumable", [RESUMABLE]),
        ({TEMP: b"3\n"}, "resumable", [RESUMABLE]),
        # What leads to deletion must be exact.
        ({TEMP: b"3"}, "reset_pending", [PENDING]),
        ({TEMP: b"2\n"}, "reset_pending", [PENDING]),
        ({TEMP: b"4\n"}, "reset_pending", [PENDING]),
        ({TEMP: b""}, "reset_pending", [PENDING]),
        ({MARKER: b"4\n"}, "live", [AHEAD]),
        ({MARKER: b"0\n", TEMP: b"3\n"}, "live", [INVALID]),
        ({MARKER: b"-3"}, "live", [INVALID]),
        ({MARKER: "\u0663".encode()}, "live", [INVALID]),
        ({MARKER: b"9" * 5000}, "live", [TOO_LONG]),
    ],
)
def test_lifecycle_marker_decides_whether_a_truncation_is_pending(
    files: dict[str, bytes], state: str, expected: list[tuple[object, ...]], log_dir: Path
) -> None:
    write(log_dir, topic(epoch=3, revision=5))
    for name, data in files.items():
        (log_dir / "orders" / name).write_bytes(data)
    _, topics, findings = survey(log_dir)
    assert [(item.code, item.effect, item.path, item.position) for item in findings] == expected
    assert topics.topics["orders"].state == state


def test_lifecycle_marker_is_ignored_in_epoch_1(log_dir: Path) -> None:
    write(log_dir, topic(epoch=1))
    (log_dir / "orders" / MARKER).write_bytes(b"junk")
    assert survey(log_dir).findings == []


@pytest.mark.parametrize(
    ("definition", "code"),
    [
        (topic(epoch=2, revision=1), "lifecycle_pending_revision_invalid"),
        (
            TopicDefinition(
                "__consumer_offsets", 2, 2, 1, 1, policy=topic_manifest.INTERNAL_POLICY
            ),
            "lifecycle_reset_pending",  # nobody can truncate the internal topic
        ),
    ],
)
def test_truncation_at_revision_1_or_of_the_internal_topic_is_not_resumed(
    definition: TopicDefinition, code: str, log_dir: Path
) -> None:
    write(log_dir, definition)
    (log_dir / definition.name / TEMP).write_bytes(b"2\n")
    _, topics, findings = survey(log_dir)
    assert list_refusals(findings) == [(code, definition.name)]
    assert topics.topics[definition.name].state == "reset_pending"


def test_a_marker_that_is_a_link_is_not_followed(log_dir: Path) -> None:
    write(log_dir, topic(epoch=2, revision=2))
    (log_dir / "two").write_bytes(b"2\n")
    (log_dir / "orders" / MARKER).symlink_to("../two")
    assert list_refusals(survey(log_dir).findings) == [
        ("lifecycle_marker_invalid", f"orders/{MARKER}")
    ]
    (log_dir / "orders" / MARKER).unlink()
    (log_dir / "orders" / TEMP).symlink_to("../two")
    assert list_refusals(survey(log_dir).findings) == [("lifecycle_reset_pending", "orders")]


def test_what_a_truncation_would_empty_is_counted(log_dir: Path) -> None:
    write(log_dir, topic(epoch=2, revision=2))
    data = records("orders", 5)
    (log_dir / "orders" / LOG).write_bytes(data)
    with LogDirectory.at(str(log_dir)) as evidence:
        plan = startup.plan(evidence)
    assert plan.verdict == "refuses"
    refusal = plan.first_refusal
    assert refusal is not None
    assert refusal.code == "lifecycle_reset_pending"
    assert refusal.lost is not None
    assert (refusal.lost.records, refusal.lost.bytes) == (5, len(data))
    assert (refusal.lost.first_offset, refusal.lost.last_offset) == (0, 4)


def test_a_decided_truncation_is_resumed_whatever_stands_there(log_dir: Path) -> None:
    """It is to be emptied, so damage and missing files do not matter."""
    write(log_dir, topic(epoch=2, revision=2, partitions=3))
    (log_dir / "orders" / TEMP).write_bytes(b"2\n")
    (log_dir / "orders" / LOG).write_bytes(b"\0\0\0\0 damage")
    (log_dir / "orders" / layout.segment_log(1, 0)).unlink()
    with LogDirectory.at(str(log_dir)) as evidence:
        plan = startup.plan(evidence)
    assert plan.verdict == "starts_clean"
    assert [(a.kind, a.path) for a in plan.actions if a.path.startswith("orders")] == [
        ("resume_truncation", "orders")
    ]


def test_a_directory_that_cannot_be_listed_is_not_said_to_be_empty(
    log_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(log_dir, topic(epoch=2, revision=2))
    real = os.listdir

    def listdir(path: Any) -> Any:
        if isinstance(path, int) and os.readlink(f"/proc/self/fd/{path}").endswith("/orders"):
            raise PermissionError(13, "Permission denied")
        return real(path)

    monkeypatch.setattr(os, "listdir", listdir)
    with LogDirectory.at(str(log_dir)) as evidence:
        plan = startup.plan(evidence)
    assert plan.verdict == "undetermined"
    error_codes = [item.code for item in plan.findings if item.severity == "error"]
    assert error_codes == ["file_unreadable"]


def test_damage_in_an_orphan_is_no_reason_to_empty_the_log_directory(tmp_path: Path) -> None:
    log_dir = fixtures.materialise(FIXTURES["orphan-with-a-checkpoint"], tmp_path)
    for topic in ("orders", "refunds"):
        (log_dir / topic / "partition_0_segment_7.log").write_bytes(b"no record")
    with LogDirectory.at(str(log_dir)) as evidence:
        grave = [item for item in startup.plan(evidence).findings if item.severity != "info"]
    inside = [item.action for item in grave if item.path.startswith("refunds/")]
    assert inside
    assert all("(an orphan)" in text for text in inside)
    assert not any("orphan" in item.action for item in grave if item.path.startswith("orders/"))
