"""Golden vectors of the transaction journal: replay, import, later releases, visibility.

``journal_compaction_trace`` is about writing: it runs in ``test_journal_store.py``.
"""

import json
import struct
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.journal_vectors import GOLDEN, JOURNALS, OVERRIDES, VECTORS
from support.sources import ByteSourceBase

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import FormatError
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.json import canonical as canonical_json
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.replay.batches import Batch
from cursus.replay.checks import journal_scan
from cursus.replay.checks import transaction_records as in_logs
from cursus.replay.checks import transactions as tx
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ScannedRecord

#: Refused by docs/spec/README.md, decisions 16 and 30 wherever they stand, so no reader of
#: ours accepts them.
STRICTER = {"payload_duplicate_member", "payload_key_case"}

JOURNAL_BY_NAME = {vector["name"]: vector for vector in JOURNALS}
SEGMENT = SegmentRef(
    path="t/log",
    topic="t",
    partition=0,
    base=0,
    size=0,
    active=True,
    deleted=False,
    gaps_allowed=True,
    internal=False,
)

each_journal = pytest.mark.parametrize("vector", JOURNALS, ids=lambda v: str(v["name"]))
each_accepted_journal = pytest.mark.parametrize(
    "vector", [v for v in JOURNALS if v["name"] not in STRICTER], ids=lambda v: str(v["name"])
)


class Bytes(ByteSourceBase):
    """A journal in memory."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.size = len(data)

    def pread(self, length: int, position: int) -> bytes:
        return self.data[position : position + length]


def journal_of(vector: dict[str, Any]) -> bytes:
    return Path(GOLDEN, "journal", str(vector["file"])).read_bytes()


def scan_of(vector: dict[str, Any], profile: journal_scan.Profile) -> journal_scan.JournalScan:
    data = journal_of(vector)
    return journal_scan.scan_journal(Bytes(data), len(data), profile)


def with_instants(value: Any) -> Any:
    """Times as instants, so that a zone does not matter."""
    if isinstance(value, dict):
        return {
            key: timestamps.parse(item)
            if key in {"created_at", "updated_at", "deadline"}
            else with_instants(item)
            for key, item in value.items()
        }
    if isinstance(value, list):
        return [with_instants(item) for item in value]
    return value


def states_of(scan: journal_scan.JournalScan, *, later: bool) -> Any:
    written = [tj.snapshot_members(scan.latest[name], later=later) for name in sorted(scan.latest)]
    return with_instants(json.loads(canonical_json.encode_compact(written)))


def outcome_of(scan: journal_scan.JournalScan, profile: journal_scan.Profile) -> dict[str, Any]:
    """The scan in the words of the vectors."""
    problem = scan.problem
    if problem is not None and not problem.repair:
        return {"outcome": "refused", "problem": problem.code, "offset": problem.position}
    if problem is not None and profile == "B" and problem.position == 0:
        return {"outcome": "refused", "problem": "journal_first_record_incomplete"}
    for name in sorted(scan.latest):
        wrong = journal_scan.find_transaction_problem(scan.latest[name], profile)
        if wrong is not None:
            return {"outcome": "refused", "problem": wrong[0]}
    if problem is not None:
        return {
            "outcome": "repaired",
            "truncated_to": problem.position,
            "discarded_bytes": scan.size - problem.position,
        }
    return {"outcome": "ok"}


@each_journal
def test_journal_startup_outcome_matches_the_version_1_vectors(vector: dict[str, Any]) -> None:
    scan = scan_of(vector, "A")
    expected = OVERRIDES.get(vector["name"], vector["v1_broker"])
    outcome = outcome_of(scan, "A")
    keys = {"outcome", "problem", "offset", "truncated_to", "discarded_bytes"}
    for key in keys & set(expected) & set(outcome):
        assert outcome[key] == expected[key], key
    assert outcome["outcome"] == expected["outcome"]
    if outcome["outcome"] == "refused":
        assert outcome["problem"] in FINDINGS
    if "state" in expected:
        assert states_of(scan, later=False) == with_instants(expected["state"])


@each_accepted_journal
def test_good_journal_frames_are_found_at_their_positions(vector: dict[str, Any]) -> None:
    """Every good frame of every version is found at its place."""
    scan = scan_of(vector, "B")
    scanned_frames = [(f.position, f.length, f.version, f.kind) for f in scan.frames]
    end = scan.problem.position if scan.problem else scan.size
    assert scanned_frames == [
        (frame["offset"], frame["next_offset"] - frame["offset"], frame["version"], frame["kind"])
        for frame in vector["frames"]
        if frame["offset"] < end
    ]


@each_accepted_journal
def test_journal_startup_outcome_matches_the_version_3_vectors(vector: dict[str, Any]) -> None:
    scan = scan_of(vector, "B")
    expected = vector["v3_broker"]
    outcome = outcome_of(scan, "B")
    for key in {"problem", "offset", "truncated_to"} & set(expected):
        assert outcome[key] == expected[key], key
    assert outcome["outcome"] == expected["outcome"]
    if "state" in expected:
        assert states_of(scan, later=True) == with_instants(expected["state"])
        assert scan.next_epoch == expected["next_producer_epoch"]
        assert (scan.watermark is not None) == expected["has_producer_epoch_watermark"]
        assert len(scan.frames) == expected["record_count"]


def each_scan(*, intact: bool) -> pytest.MarkDecorator:
    """What upstream's inspectors find, before any repair and without import validation."""
    cases = [
        pytest.param(vector, profile, vector[inspector], id=f"{profile}-{vector['name']}")
        for profile, inspector in [("A", "v1_inspector"), ("B", "v3_inspector")]
        for vector in JOURNALS
        if vector["name"] not in STRICTER and (vector[inspector]["outcome"] == "ok") is intact
    ]
    return pytest.mark.parametrize(("vector", "profile", "expected"), cases)


@each_scan(intact=True)
def test_scan_of_an_intact_journal_counts_frames_and_transactions(
    vector: dict[str, Any], profile: journal_scan.Profile, expected: dict[str, Any]
) -> None:
    scan = scan_of(vector, profile)
    assert scan.problem is None
    assert len(scan.frames) == expected["record_count"]
    assert len(scan.latest) == expected["latest_transactions"]
    if "manifest" in expected:
        check_manifest(vector, scan, expected["manifest"])


@each_scan(intact=False)
def test_scan_of_a_damaged_journal_gives_the_problem_and_its_position(
    vector: dict[str, Any], profile: journal_scan.Profile, expected: dict[str, Any]
) -> None:
    problem = scan_of(vector, profile).problem
    assert problem is not None
    code = problem.code
    if vector["name"] in OVERRIDES and code == "journal_corrupt_non_tail":
        # Upstream takes this damage for a torn tail (docs/spec/README.md, decision 10).
        code = "journal_frame_truncated"
    assert (code, problem.position) == (expected["problem"], expected["offset"])


def check_manifest(
    vector: dict[str, Any], scan: journal_scan.JournalScan, expected: dict[str, Any]
) -> None:
    if "manifest_file" not in vector:
        assert expected["problem"] == "journal_manifest_missing"
        return
    data = (GOLDEN / "journal" / vector["manifest_file"]).read_bytes()
    if expected.get("problem") == "journal_manifest_json_invalid":
        with pytest.raises(FormatError) as error:
            tj.decode_manifest(data)
        assert error.value.code == expected["problem"]
        return
    manifest = tj.decode_manifest(data)
    assert tx.check_journal_manifest(manifest, scan) == expected.get("problem")
    if expected["outcome"] == "ok":
        assert manifest.state == expected["state"]


def test_version_1_frames_are_written_byte_for_byte() -> None:
    vector = JOURNAL_BY_NAME["v1_states"]
    data = journal_of(vector)
    position = 0
    while position < len(data):
        (length,) = struct.unpack_from(">I", data, position)
        envelope = tj.decode(data[position + 4 : position + 4 + length])
        assert envelope.transaction is not None
        frame = tj.encode_frame(envelope.transaction)
        assert frame == data[position : position + 8 + length]
        position += 8 + length


def test_good_frames_behind_damage_are_listed() -> None:
    vector = JOURNAL_BY_NAME["v1_middle_length_beyond_end"]
    scan = scan_of(vector, "A")
    positions = [frame.position for frame in scan.frames_after_damage]
    assert positions == [632, 1365, 2654, 4048, 4901, 5651, 5860]
    assert scan.problem is not None
    assert (scan.problem.code, scan.problem.position) == ("journal_corrupt_non_tail", 430)
    assert "byte 632" in scan.problem.message


@pytest.mark.parametrize("vector", VECTORS["visibility"], ids=lambda v: str(v["name"]))
def test_visibility_of_transactional_records_matches_the_vectors(vector: dict[str, Any]) -> None:
    index = in_logs.TransactionIndex("t", 0)
    records = [
        Record(
            b"t",
            0,
            item["offset"],
            epoch=item["epoch"],
            transactional_id=item["transactional_id"].encode(),
            transaction_state=item["state"].encode(),
            transaction_marker=item["marker"].encode(),
            control_coordinator_epoch=item["coordinator_epoch"],
        )
        for item in vector["records"]
    ]
    batch = [ScannedRecord(number, 1, record) for number, record in enumerate(records)]
    index.visit(Batch(SEGMENT, batch, reachable=True).to_rows())
    decisions = {
        (item["transactional_id"].encode(), item["epoch"]): (
            item["state"],
            item["coordinator_epoch"],
        )
        for item in vector["decisions"]
    }

    def decide(name: bytes, epoch: int) -> tuple[str, int] | None:
        return decisions.get((name, epoch)) if vector["resolver_present"] else None

    high = vector["hwm"]
    stable = in_logs.last_stable_offset(
        index, decide, first_offset=vector["first_offset"], high=high
    )
    assert stable == vector["last_stable_offset"]
    visible = [
        record.offset
        for record in records
        if record.offset < stable
        and in_logs.is_visible(
            index,
            decide,
            key=(record.transactional_id, record.epoch),
            state=record.transaction_state,
            marker=record.transaction_marker,
            offset=record.offset,
            high=high,
        )
    ]
    assert visible == vector["read_committed_offsets"]
    assert [r.offset for r in records if r.offset < high] == vector["below_hwm_offsets"]


@pytest.mark.parametrize("vector", VECTORS["marker_control_bytes"], ids=str)
def test_control_fields_of_a_marker_match_the_vectors(vector: dict[str, Any]) -> None:
    key, value = control_record.encode_control_fields(vector["marker"], vector["coordinator_epoch"])
    assert (key.hex(), value.hex()) == (vector["key_hex"], vector["value_hex"])


@pytest.mark.slow
def test_searching_behind_damage_takes_linear_time() -> None:
    """Millions of false beginnings cost a walk, not a read of the file for each of them."""

    class Counting(Bytes):
        bytes_read = 0

        def pread(self, length: int, position: int) -> bytes:
            data = super().pread(length, position)
            self.bytes_read += len(data)
            return data

    data = bytes(4) + b"x" + (struct.pack(">I", 11) + tj.PAYLOAD_START) * 200_000
    source = Counting(data)
    scan = journal_scan.scan_journal(source, len(data))
    assert (scan.searched_to_end, scan.frames_after_damage) == (True, [])
    assert source.bytes_read < 5 * len(data)


def test_a_tail_that_cannot_be_searched_through_is_not_cut() -> None:
    """Overlapping false frames use up the search: what was not proven is not repaired."""
    false = struct.pack(">I", 20_000_000) + tj.PAYLOAD_START
    data = struct.pack(">I", tj.MAX_PAYLOAD_BYTES) + tj.PAYLOAD_START + b"1" + false * 2_000_000
    scan = journal_scan.scan_journal(Bytes(data), len(data))
    assert scan.problem is not None
    assert (scan.searched_to_end, scan.problem.code) == (False, "journal_corrupt_non_tail")


def transactional(offset: int, marker: bytes = b"") -> ScannedRecord:
    state = b"committed" if marker else b"open"
    return ScannedRecord(
        100 * offset,
        100,
        Record(
            b"t",
            0,
            offset,
            epoch=1,
            transactional_id=b"tx",
            transaction_state=state,
            transaction_marker=marker,
        ),
    )


def journal_with(state: str | None) -> tx.JournalReplay:
    states = {} if state is None else {"tx": tj.Transaction(id="tx", epoch=1, state=state)}
    return tx.JournalReplay(True, True, 0, (), (), states, (), None)


#: Findings as (code, position, offset): one for each record, or one for the marker.
UNRESOLVED = [("txn_record_unresolved", 0, 0), ("txn_record_unresolved", 100, 1)]
CONFLICT = [("txn_marker_decision_conflict", 200, None)]


@pytest.mark.parametrize(
    ("marker", "state", "expected"),
    [
        ("", None, UNRESOLVED),
        ("", "open", []),
        ("", "committing", []),
        ("", "committed", UNRESOLVED),
        ("", "aborted", UNRESOLVED),
        ("commit", None, []),
        ("commit", "committing", []),
        ("commit", "committed", []),
        ("commit", "open", CONFLICT),
        ("commit", "aborted", CONFLICT),
        ("abort", "aborted", []),
        ("abort", "committed", CONFLICT),
        ("abort", "committing", CONFLICT),
    ],
)
def test_marker_that_is_missing_or_contradicts_the_journal_is_reported(
    marker: str, state: str | None, expected: list[tuple[str, int, int]]
) -> None:
    """docs/spec/journal.md, section 4: what the inspector reports and never repairs."""
    index = in_logs.TransactionIndex("t", 0)
    records = [transactional(0), transactional(1)]
    if marker:
        records.append(transactional(2, marker.encode()))
    index.visit(Batch(SEGMENT, records, reachable=True).to_rows())
    findings = list(index.findings(journal_with(state)))
    assert [(item.code, item.position, item.detail.get("offset")) for item in findings] == expected


def test_unresolved_record_is_only_info_while_a_broker_runs() -> None:
    """The logs are read before the journal: in a live directory this is no alarm."""
    index = in_logs.TransactionIndex("t", 0)
    index.visit(Batch(SEGMENT, [transactional(0)], reachable=True).to_rows())
    (finding,) = index.findings(replace(journal_with("committed"), broker_running=True))
    assert (finding.code, finding.severity) == ("txn_record_unresolved", "info")


def test_a_frame_that_is_being_written_is_not_torn(tmp_path: Path) -> None:
    whole = journal_of(JOURNAL_BY_NAME["v1_states"])
    (tmp_path / layout.JOURNAL).write_bytes(whole[:-3])
    with LogDirectory.at(str(tmp_path)) as evidence:
        still = tx.replay_journal(evidence)
    with LogDirectory.at(str(tmp_path)) as evidence:
        evidence.in_use = True
        live = tx.replay_journal(evidence)
    torn = next(item for item in still.findings if item.code == "journal_frame_truncated")
    writing = next(item for item in live.findings if item.code == "write_in_progress")
    assert (torn.effect, writing.effect, writing.step) == ("repairs", "ignores", 4)
    assert (torn.position, torn.length) == (writing.position, writing.length)
    assert still.torn_tail == (torn.position, torn.length)
    assert live.torn_tail is None


def test_records_of_a_decided_transaction_are_not_kept() -> None:
    index = in_logs.TransactionIndex("t", 0)
    records = [transactional(offset) for offset in range(1500)]
    index.visit(Batch(SEGMENT, records, reachable=True).to_rows())
    (held,) = index.data_records.values()
    assert (held.count, len(held.addresses)) == (1500, in_logs.MAX_ADDRESSES)
    assert list(index.findings(journal_with(None)))[-1].detail["repeated"] == 500
    index.visit(Batch(SEGMENT, [transactional(1500, b"commit")], reachable=True).to_rows())
    assert (held.count, held.addresses) == (1500, [])
