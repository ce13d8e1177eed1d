"""Every log directory of the segment vectors: what is read, reported, and whether a start refuses.

What the vectors say about writing (appends, compaction, truncation, retention,
the files after opening) is the matter of the engine's tests; :data:`WRITING`
names those members, and a member that nobody names fails here.
"""

import hashlib
from dataclasses import dataclass, field
from typing import Any

import pytest
from support.plan_help import scanned_log
from support.segment_vectors import LOGS, OVERRIDES, SEGMENTS, WRITING

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding
from cursus.evidence.directory import LogDirectory
from cursus.formats.segment import offset_index
from cursus.layout import FileKind
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import RecordBatch, SegmentScan
from cursus.replay.rows.records import ScannedRecord
from cursus.replay.survey.manifest import list_topics_with_logs, replay_manifest
from cursus.replay.survey.topics import check_topics

#: Members of a case that this file reads.
READING = {
    "name",
    "description",
    "dir",
    "topic",
    "partition",
    "files_before",
    "inspect",
    "broker_open",
    "recommended_open",
    "recommended_inspect_codes",
}

#: Codes that the reference inspector has too (docs/spec/segments.md, section 18, last
#: column "yes").
REFERENCE_CODES = {
    "topic_entry_symlink",
    "segment_name_not_canonical",
    "not_regular_file",
    "segment_id_out_of_range",
    "record_length_invalid",
    "torn_record_length",
    "torn_record_body",
    "unsupported_record_format",
    "record_field_truncated",
    "record_partition_out_of_range",
    "record_epoch_out_of_range",
    "record_trailing_bytes",
    "record_identity_mismatch",
    "segment_first_offset_mismatch",
    "record_offset_not_contiguous",
    "segment_offsets_overlap",
    "segment_offsets_gap",
    "compaction_marker_invalid",
}

#: What is reported beyond the reference, by the descriptions of the cases and
#: docs/spec/segments.md, section 18.
BEYOND_THE_REFERENCE: dict[str, set[str]] = {
    "sidecar_stale": {"compaction_marker_stale"},
    "crash_before_log_replace": {"compaction_marker_stale", "compaction_temp_leftover"},
    "crash_before_index_replace": {
        "compaction_temp_leftover",
        "index_entry_mismatch",
        "index_entry_beyond_log",
    },
    "leftovers": {"compaction_temp_leftover", "deleted_segment_leftover"},
    "internal_torn_tail": {"internal_metadata_tail_truncated"},
    "internal_deleted_leftover": {"internal_deleted_segment"},
    "flip_length_beyond_end": {"corrupt_non_tail"},
    "index_missing": {"index_missing"},
    "index_stray_entry": {"index_stray_entry"},
    "index_not_increasing": {"index_entry_not_increasing"},
    "index_beyond_log": {"index_entry_beyond_log"},
    "index_wrong_position": {"index_entry_mismatch"},
    "index_partial_entry": {"index_size_unaligned"},
    "index_larger_than_config": {"index_size_unaligned"},
    # Written directly with the record codec, without an index beside the log.
    "legacy_unversioned_log": {"index_missing"},
    "first_offset_active": {"index_missing"},
    "gap_closed_no_sidecar": {"index_missing"},
    "missing_middle_segment": {"index_missing"},
    "overlapping_segments": {"index_missing"},
    "starts_above_zero": {"index_missing"},
    "wrong_topic": {"index_missing"},
    "wrong_partition": {"index_missing"},
    "name_not_numeric": {"index_missing"},
    "truncate_before_start": {"index_missing"},
}


#: What the reference reports beside the finding that names the cause: one fault is one finding.
ALREADY_REPORTED: dict[str, set[str]] = {
    "internal_torn_tail": {"torn_record_body"},  # internal_metadata_tail_truncated
    "flip_length_beyond_end": {"torn_record_body"},  # corrupt_non_tail
    "flip_closed_segment": {"segment_offsets_gap"},  # unsupported_record_format
}


@dataclass
class CheckedDirectory:
    """One directory as the replay sees it."""

    candidates: set[str]
    names: tuple[Finding, ...]
    logs: dict[int, CheckedLog] = field(default_factory=dict)
    reachable: dict[str, list[ScannedRecord]] = field(default_factory=dict)
    unreachable: dict[str, list[ScannedRecord]] = field(default_factory=dict)

    @property
    def findings(self) -> list[Finding]:
        return [*self.names, *(item for log in self.logs.values() for item in log.findings)]


def check_directory(case: dict[str, Any]) -> CheckedDirectory:
    directory = SEGMENTS / case["dir"]
    with LogDirectory.at(str(directory)) as evidence:
        topics = check_topics(evidence, replay_manifest(evidence))
        checked = CheckedDirectory(set(list_topics_with_logs(evidence)), topics.findings)

        def visit(batch: RecordBatch) -> None:
            where = checked.reachable if batch.reachable else checked.unreachable
            where.setdefault(batch.segment.path, []).extend(batch)

        storage = topics.topics.get(case["topic"])
        if storage is None:
            return checked
        for partition, files in sorted(storage.partitions.items()):
            # The reference stops at an older record, and so does the scan of cursus-storage.
            older = case["name"] == "legacy_unversioned_log"
            checked.logs[partition] = scanned_log(
                evidence, case["topic"], partition, files, visit, other_releases=not older
            )
    return checked


@pytest.fixture(params=[pytest.param(case, id=case["name"]) for case in LOGS], scope="module")
def case(request: pytest.FixtureRequest) -> dict[str, Any]:
    return dict(request.param)


@pytest.fixture(scope="module")
def checked(case: dict[str, Any]) -> CheckedDirectory:
    return check_directory(case)


def test_every_field_of_a_vector_has_a_test(case: dict[str, Any]) -> None:
    assert set(case) <= READING | set(WRITING)
    assert all(reason.startswith("writing") for reason in WRITING.values())


def test_fixture_files_have_the_size_and_sha256_of_the_vectors(case: dict[str, Any]) -> None:
    for item in case["files_before"]:
        data = (SEGMENTS / case["dir"] / item["path"]).read_bytes()
        assert len(data) == item["size"]
        assert hashlib.sha256(data).hexdigest() == item["sha256"]


# -- reading -------------------------------------------------------------------------------


@pytest.mark.slow
def test_frames_behind_a_bad_frame_are_unreachable(
    case: dict[str, Any], checked: CheckedDirectory
) -> None:
    """Good frames up to the first bad one; those behind it are found, but as unreachable."""
    for item in case["files_before"]:
        if "frames" not in item:
            continue
        frames = item["frames"]
        if kind_of(item["path"]) is FileKind.NONCANONICAL_LOG:
            assert item["path"] not in checked.reachable  # reported by its name only
            continue
        bad = [at for at, frame in enumerate(frames) if "offset" not in frame]
        end = bad[0] if bad else len(frames)
        before = checked.reachable.get(item["path"], [])
        assert [actual_fields(record) for record in before] == [
            expected_fields(frame) for frame in frames[:end]
        ]
        behind = [actual_fields(record) for record in checked.unreachable.get(item["path"], [])]
        for frame in frames[end:]:
            if "offset" in frame:
                assert expected_fields(frame) in behind
        scan = scan_of(checked, item["path"])
        assert scan.end_position == sum(4 + frame["length"] for frame in frames[:end])
        if bad and "error_code" in frames[end]:
            first = next(
                finding for finding in scan.findings if finding.position == scan.end_position
            )
            assert first.code == frames[end]["error_code"]
            for name, value in frames[end].get("detail", {}).items():
                assert first.detail[name] == value


def kind_of(path: str) -> FileKind:
    return layout.classify(tuple(path.split("/")), directory=False).kind


def expected_fields(frame: dict[str, Any]) -> dict[str, Any]:
    assert frame["complete"]
    empty = dict.fromkeys(
        ("transactional_id", "transaction_state", "transaction_marker", "control_type"), ""
    )
    return empty | frame


def actual_fields(item: ScannedRecord) -> dict[str, Any]:
    record = item.record
    return {
        "complete": True,
        "position": item.position,
        "length": item.length - 4,
        "topic": record.topic.decode(),
        "partition": record.partition,
        "offset": record.offset,
        "producer_id": record.producer_id.decode(),
        "payload_sha256": hashlib.sha256(record.payload).hexdigest(),
        "key_hex": record.key.hex(),
        "transactional_id": record.transactional_id.decode(),
        "transaction_state": record.transaction_state.decode(),
        "transaction_marker": record.transaction_marker.decode(),
        "control_type": record.control_type.decode(),
    }


def scan_of(checked: CheckedDirectory, path: str) -> SegmentScan:
    for log in checked.logs.values():
        for scan in (*log.segments, *log.deleted):
            if scan.segment.path == path:
                return scan
    raise AssertionError(f"{path} was not scanned")


def test_offset_index_entries_match_the_vectors(case: dict[str, Any]) -> None:
    """``leading_entries`` go up to the first entry that is all zero."""
    for item in case["files_before"]:
        if "leading_entries" not in item:
            continue
        entries = [tuple(entry) for entry in item["leading_entries"]]
        data = (SEGMENTS / case["dir"] / item["path"]).read_bytes()
        assert data.startswith(offset_index.encode(entries))
        prefix = offset_index.decode_valid_prefix(data)
        usable = list(zip(prefix.offsets, prefix.positions, strict=True))
        assert usable == entries[: len(usable)]
        if len(usable) < len(entries):
            assert prefix.disorder_position == len(usable) * offset_index.ENTRY_BYTES


# -- the inspector ---------------------------------------------------------------------------


def test_problem_codes_and_paths_match_the_vectors(
    case: dict[str, Any], checked: CheckedDirectory
) -> None:
    reported = ALREADY_REPORTED.get(case["name"], set())
    problems = [item for item in case["inspect"]["problems"] if item["code"] not in reported]
    assert len(problems) + len(reported) == len(case["inspect"]["problems"])
    expected = {(item["code"], item["path"]) for item in problems}
    if "recommended_inspect_codes" in case:
        paths = {item["path"] for item in case["inspect"]["problems"]}
        assert len(paths) == 1
        expected = {(code, path) for code in case["recommended_inspect_codes"] for path in paths}
    codes_and_paths = {
        # The reference names the log that a compaction marker stands beside.
        (item.code, item.path.partition(".compacted-")[0])
        for item in checked.findings
        if item.code in REFERENCE_CODES
    }
    assert codes_and_paths == expected
    if "recommended_inspect_codes" in case:
        return
    for problem in problems:
        item = next(
            item
            for item in checked.findings
            if item.code == problem["code"] and item.path.startswith(problem["path"])
        )
        assert facts(item, problem.get("detail", {})) == problem.get("detail", {})


def facts(item: Finding, names: dict[str, Any]) -> dict[str, Any]:
    """Our facts under the names of the vectors: ``got``, ``expected``, ``field``, ``position``."""
    known: dict[str, Any] = dict(item.detail) | {"position": item.position}
    known["got"] = known.get("found", known.get("found_length"))
    known.setdefault("expected", known.get("base"))
    return {name: known[name] for name in names}


def test_findings_that_upstream_lacks_are_those_of_the_table(
    case: dict[str, Any], checked: CheckedDirectory
) -> None:
    beyond = {item.code for item in checked.findings} - REFERENCE_CODES
    assert beyond == BEYOND_THE_REFERENCE.get(case["name"], set())
    for item in checked.findings:
        if item.code.startswith("index_"):
            assert item.severity == "info", "an index can never make data invalid"


def test_partition_summaries_match_the_vectors(
    case: dict[str, Any], checked: CheckedDirectory
) -> None:
    inspect = case["inspect"]
    assert (case["topic"] in checked.candidates) == inspect["is_topic_candidate"]
    partitions = []
    for partition, log in checked.logs.items():
        start = log.log_start if log.first_offset is None else log.first_offset
        partitions.append(
            {
                "id": partition,
                "log_start": start,
                "log_end": log.log_end,
                "segments": [segment(scan) for scan in log.segments],
                "deleted_segments": [segment(scan) for scan in log.deleted],
            }
        )
    assert partitions == inspect["partitions"]


def segment(scan: SegmentScan) -> dict[str, Any]:
    ref = scan.segment
    return {
        "active": ref.active,
        "base_offset": ref.base,
        "first_offset": scan.first_offset or 0,
        "last_offset": scan.last_offset or 0,
        "path": ref.path,
        "record_count": scan.record_count,
        "size": ref.size,
        "state": "deleted" if ref.deleted else "active",
    }


# -- the broker --------------------------------------------------------------------------------


def expected_opening(case: dict[str, Any]) -> dict[str, Any]:
    """Our override wins over the vector's recommendation, and that over upstream's behaviour."""
    recommended = case.get("recommended_open", case["broker_open"])
    return OVERRIDES.get((case["name"], "broker_open"), recommended)


OPENING = [case for case in LOGS if expected_opening(case)["opens"]]
REFUSED = [case for case in LOGS if not expected_opening(case)["opens"]]


def list_refusals(checked: CheckedDirectory, partition: int) -> list[Finding]:
    findings = list(checked.names)
    if partition in checked.logs:
        findings += checked.logs[partition].findings
    return [item for item in findings if item.effect == "refuses"]


@pytest.mark.parametrize("case", REFUSED, ids=lambda case: case["name"])
def test_log_that_prevents_startup_has_the_error_of_the_vector(case: dict[str, Any]) -> None:
    expected = expected_opening(case)
    first = list_refusals(check_directory(case), case["partition"])[0]
    assert expected["error_code"] in {first.code, *FINDINGS[first.code].also_named}
    assert first.severity == "error"
    assert first.step == (3 if case["topic"] == layout.INTERNAL_TOPIC else 2)
    detail = expected.get("detail", {})
    assert facts(first, detail) == detail
    read = case["broker_open"].get("read_all_from_first", {})
    if "error_code" in read:
        # Where the reference refuses the read only, the cause is the same.
        assert read["error_code"] == first.code
        assert facts(first, read.get("detail", {})) == read.get("detail", {})


@pytest.mark.parametrize("case", OPENING, ids=lambda case: case["name"])
def test_log_that_opens_has_the_segments_and_offsets_of_the_vector(case: dict[str, Any]) -> None:
    checked, reference = check_directory(case), case["broker_open"]
    assert list_refusals(checked, case["partition"]) == []
    log = checked.logs.get(case["partition"])
    if log is None:  # a partition that a start would create
        assert (reference["segments"], reference["next_offset"]) == ([0], 0)
        assert case["inspect"]["partitions"] == []
        return
    active = log.segments[-1]
    assert {
        "opens": True,
        "active_bytes": log.torn_tail[1] if log.torn_tail else active.segment.size,
        "active_segment": active.segment.base,
        "first_offset": log.log_start,
        "next_offset": log.next_offset,
        "segments": [scan.segment.base for scan in log.segments],
        "read_all_from_first": {"offsets": read_forward(checked, log)},
    } == reference


def read_forward(checked: CheckedDirectory, log: CheckedLog) -> list[int]:
    """Offsets that a reader gets: it asks for the next one and skips what lies below it."""
    offsets: list[int] = []
    for scan in log.segments:
        for item in checked.reachable.get(scan.segment.path, []):
            if not offsets or item.record.offset > offsets[-1]:
                offsets.append(item.record.offset)
    return offsets


def test_a_torn_tail_is_cut_where_the_good_frames_end(
    case: dict[str, Any], checked: CheckedDirectory
) -> None:
    for log in checked.logs.values():
        torn = [item for item in log.findings if item.effect == "repairs"]
        assert (log.torn_tail is not None) == bool(torn)
        if log.torn_tail is not None:
            path, position, length = log.torn_tail
            assert position + length == scan_of(checked, path).segment.size
            assert [(item.path, item.position, item.length) for item in torn] == [log.torn_tail]


def test_overrides_and_tables_name_existing_cases() -> None:
    names = {case["name"] for case in LOGS}
    assert {name for name, _ in OVERRIDES} <= names
    assert set(BEYOND_THE_REFERENCE) <= names
    assert {name for _, name in OVERRIDES} == {"broker_open"}
