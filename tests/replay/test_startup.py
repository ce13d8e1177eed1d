"""The plan as a whole: steps behind a refusal, order, actions, one scan for each segment."""

from __future__ import annotations

import errno
import json
import os
from collections import Counter
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest
from support.plan_help import plan_with_records

from cursus import layout
from cursus.catalogue.traits import ACTION_KINDS
from cursus.evidence.directory import LogDirectory
from cursus.findings import EFFECT_ORDER, finding
from cursus.formats import timestamps
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.replay.interfaces import RecordBatch, SegmentRef, SegmentScan
from cursus.replay.openings import Replace
from cursus.replay.plan import Plan
from cursus.replay.startup import plan
from cursus.replay.startup_config import StartupConfig
from inspect_db import fixtures

ROOT = Path(__file__).resolve().parents[2] / "fixtures"
AS_OF = timestamps.parse("2026-09-15T12:00:00Z")


def plan_startup(log_dir: Path, config: StartupConfig | None = None, as_of: int = AS_OF) -> Plan:
    with LogDirectory.at(str(log_dir)) as evidence:
        return plan(evidence, config, as_of)


@pytest.fixture
def storage(tmp_path: Path) -> Callable[[str], Path]:
    """A copy of a fixture's log directory, to be changed by the test."""

    def build(name: str) -> Path:
        return fixtures.materialise(fixtures.load(ROOT / name), tmp_path / name)

    (tmp_path / "zero-tail-of-three-bytes").mkdir()
    (tmp_path / "small-healthy").mkdir()
    return build


@pytest.fixture
def small(storage: Callable[[str], Path]) -> Path:
    """Orders with six records, one group, nothing wrong."""
    log_dir = storage("zero-tail-of-three-bytes")
    log = log_dir / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes()[:-3])
    return log_dir


def outcomes(found: Plan) -> list[str]:
    return [step.outcome for step in found.steps]


def test_a_lock_that_is_no_file_refuses_before_everything_else(small: Path) -> None:
    (small / ".cursus.lock").unlink(missing_ok=True)
    (small / ".cursus.lock").mkdir()
    found = plan_startup(small)
    assert found.verdict == "refuses"
    assert found.first_refusal is not None
    assert (found.first_refusal.code, found.first_refusal.step) == ("not_regular_file", 1)


def test_a_whole_directory_starts_clean_and_does_nothing(small: Path) -> None:
    found = plan_startup(small)
    assert found.verdict == "starts_clean"
    assert outcomes(found) == ["passed"] * 5
    assert found.actions == ()
    assert found.first_cause is None


def test_a_fresh_directory_starts_and_creates_the_internal_topic(tmp_path: Path) -> None:
    found = plan_startup(tmp_path)
    assert found.verdict == "starts_clean"
    assert [action.kind for action in found.actions] == ["create_internal_topic", "create_journal"]


def test_steps_behind_a_refusal_are_judged_and_not_reached(small: Path) -> None:
    (small / "__topic_metadata.json").write_bytes(b"")
    (small / "__transaction_state.journal").write_bytes(b"\0" * 9)
    found = plan_startup(small)
    assert outcomes(found) == ["refuses", *["not_reached"] * 4]
    assert [item.code for item in found.steps[3].findings] == ["journal_frame_length_invalid"]
    assert found.actions == (), "a start that refuses does nothing"


def test_a_repair_behind_a_refusal_does_not_soften_the_verdict(small: Path) -> None:
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes() + b"\0\0\0")
    (small / "__topic_metadata.json").write_bytes(b"{")
    found = plan_startup(small)
    assert found.verdict == "refuses"
    assert found.first_refusal is not None
    assert found.first_refusal.step == 1


def test_findings_stand_in_the_order_of_the_steps(storage: Callable[[str], Path]) -> None:
    log_dir = storage("small-healthy")
    (log_dir / "quotes" / "partition_0.hwm").write_bytes(b"x\n")
    (log_dir / "orders" / "partition_1.hwm").write_bytes(b"x\n")
    found = plan_startup(log_dir)
    steps = [item.step or 9 for item in found.findings]
    assert steps == sorted(steps)
    watermarks = [item.path for item in found.findings if item.code == "hwm_checkpoint_invalid"]
    assert watermarks == ["orders/partition_1.hwm", "quotes/partition_0.hwm"]


def test_a_watermark_above_the_log_is_lowered(small: Path) -> None:
    (small / "orders" / "partition_0.hwm").write_bytes(b"9\n")
    found = plan_startup(small)
    (told,) = [item for item in found.findings if item.code == "hwm_checkpoint_ahead_of_log"]
    assert found.verdict == "starts_with_repairs"
    assert outcomes(found) == ["passed"] * 4 + ["repairs"]
    assert told.lost is not None
    assert (told.lost.records, told.lost.first_offset, told.lost.last_offset) == (3, 6, 8)
    assert [action.kind for action in found.actions] == ["lower_hwm"]


def test_a_watermark_above_a_cut_follows_from_the_cut(small: Path) -> None:
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes()[:-1])
    found = plan_startup(small)
    (told,) = [item for item in found.findings if item.code == "hwm_checkpoint_ahead_of_log"]
    assert (told.effect, told.severity) == ("recovers", "warning")
    assert outcomes(found) == ["passed", "repairs", "passed", "passed", "passed"]
    assert found.partitions["orders", 0].hwm.effective == 5


def test_a_watermark_above_the_internal_log_refuses_at_the_last_step(small: Path) -> None:
    (small / "__consumer_offsets" / "partition_1.hwm").write_bytes(b"5\n")
    found = plan_startup(small)
    assert outcomes(found) == ["passed"] * 4 + ["refuses"]
    assert found.first_refusal is not None
    assert found.first_refusal.code == "internal_metadata_tail_lost"


def test_no_watermark_is_compared_with_a_log_that_does_not_open(small: Path) -> None:
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(b"\0" * 99 + log.read_bytes()[99:])
    found = plan_startup(small)
    assert found.verdict == "refuses"
    assert found.partitions["orders", 0].hwm.stored == 6
    assert found.partitions["orders", 0].hwm.effective is None
    assert found.steps[4].findings == ()


@pytest.mark.parametrize("what", ["directory", "link"])
def test_a_checkpoint_that_is_not_a_file_refuses(small: Path, what: str) -> None:
    path = small / "orders" / "partition_0.hwm"
    path.unlink()
    if what == "directory":
        path.mkdir()
    else:
        path.symlink_to("partition_0.lock")
    found = plan_startup(small)
    assert found.first_refusal is not None
    assert (found.first_refusal.code, found.first_refusal.step) == ("checkpoint_not_regular", 5)


def test_a_truncation_that_was_cut_off_is_resumed(small: Path) -> None:
    manifest = small / "__topic_metadata.json"
    document = json.loads(manifest.read_text())
    (orders,) = [topic for topic in document["topics"] if topic["name"] == "orders"]
    orders["lifecycle_epoch"], orders["revision"] = 2, 2
    manifest.write_text(json.dumps(document))
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(b"\0" * 8)
    assert plan_startup(small).verdict == "refuses"
    (small / "orders" / ".cursus_lifecycle_epoch.tmp").write_bytes(b"2\n")
    found = plan_startup(small)
    assert found.verdict == "starts_clean", "what will be emptied cannot stop a start"
    assert "resume_truncation" in [action.kind for action in found.actions]


def test_limits_refuse_only_where_the_configuration_sets_them(small: Path) -> None:
    assert plan_startup(small).verdict == "starts_clean"
    found = plan_startup(small, StartupConfig(max_topics=1))
    assert found.first_refusal is not None
    assert (found.first_refusal.code, found.first_refusal.step) == ("topic_capacity_exceeded", 1)


def test_settings_are_picked_out_of_a_whole_configuration() -> None:
    config = StartupConfig.from_settings(
        {"max.topics": 7, "max_partitions": True, "transactional_id_expiration_ms": "x"}
    )
    assert config == StartupConfig(max_topics=7)


def test_every_segment_is_scanned_once(storage: Callable[[str], Path]) -> None:
    class Counting(LogDirectory):
        def scan(
            self,
            segment: SegmentRef,
            visit: Callable[[RecordBatch], None] | None = None,
            index: IndexPrefix | None = None,
            *,
            resume_from: SegmentScan | None = None,
        ) -> SegmentScan:
            scans[segment.path] += 1
            return super().scan(segment, visit, index, resume_from=resume_from)

    scans: Counter[str] = Counter()
    handed: Counter[str] = Counter()
    log_dir = storage("small-healthy")

    def sink(batch: RecordBatch) -> None:
        handed[batch.segment.path] += len(batch)

    with Counting.at(str(log_dir)) as evidence:
        found = plan_with_records(evidence, AS_OF, sink)
    assert set(scans.values()) == {1}
    assert len(scans) == len(list(log_dir.rglob("*.log")))
    assert sum(handed.values()) == sum(item.log.record_count for item in found.partitions.values())


def test_records_of_a_topic_that_nobody_declares_are_evidence_only(small: Path) -> None:
    (small / "strange").mkdir()
    record = Record(b"strange", 0, 0, b"p", 1, 0, b"x", transactional_id=b"t")
    name = "partition_0_segment_00000000000000000000.log"
    (small / "strange" / name).write_bytes(encode_frame(record))
    found = plan_startup(small)
    assert found.first_refusal is not None
    assert found.first_refusal.code == "undeclared_persisted_topic"
    assert found.partitions["strange", 0].log.record_count == 1
    assert not found.partitions["strange", 0].is_opened_by_broker


def test_an_unknown_directory_that_is_closed_to_us_decides_nothing(small: Path) -> None:
    class Closed(LogDirectory):
        @property
        def walk_findings(self) -> tuple[object, ...]:  # type: ignore[override]
            told = finding("file_unreadable", "lost+found", effect="unknown")
            return (*super().walk_findings, told)

    with Closed.at(str(small)) as evidence:
        found = plan(evidence, None, AS_OF)
    assert found.verdict == "starts_clean"


def test_the_plan_is_the_same_each_time(storage: Callable[[str], Path]) -> None:
    log_dir = storage("small-healthy")
    one, other = plan_startup(log_dir), plan_startup(log_dir)
    assert [(item.code, item.path, item.position) for item in one.findings] == [
        (item.code, item.path, item.position) for item in other.findings
    ]
    assert one.actions == other.actions


def test_effects_and_actions_know_every_word() -> None:
    assert EFFECT_ORDER[0] == "refuses"
    assert "cut_log" in ACTION_KINDS


@pytest.mark.parametrize(
    ("vector", "code", "expected"),
    [
        # A prepared transaction never expires; "x" is one (docs/spec/journal.md, section 2.5).
        ("state_prepare_commit_in_v1", "txn_expiry_due", ["tx-a"]),
        ("state_unknown", "txn_expiry_due", ["tx-a"]),
        # No start expires anything in a journal of a later release, but what the journal
        # refers to is judged (docs/spec/journal.md, section 4).
        ("mixed_v1_v2_v3", "txn_expiry_due", []),
        ("mixed_v1_v2_v3", "txn_reference_missing", ["tx-committing", "tx-open"]),
        ("mixed_v1_v2_v3", "txn_recovery_pending", []),
    ],
)
def test_a_journal_that_stops_the_start(
    vector: str, code: str, expected: list[str], tmp_path: Path
) -> None:
    data = (ROOT / "golden" / "journal" / f"{vector}.journal").read_bytes()
    (tmp_path / "__transaction_state.journal").write_bytes(data)
    (tmp_path / "__topic_metadata.json").write_text('{"version": 3, "topics": []}')
    found = plan_startup(tmp_path, as_of=timestamps.parse("2026-10-01T00:00:00Z"))
    told = [item.detail for item in found.findings if item.code == code]
    ids = [item.get("ids") or [item["transactional_id"]] for item in told]
    assert [name for each in ids for name in each] == expected


def test_the_watermark_behind_the_last_of_all_offsets_is_written_once(small: Path) -> None:
    last = 2**64 - 1
    for name in ("log", "index"):
        (small / "orders" / f"partition_0_segment_{0:020d}.{name}").unlink(missing_ok=True)
    log = small / "orders" / f"partition_0_segment_{last:020d}.log"
    log.write_bytes(encode_frame(Record(b"orders", 0, last)))
    written = b"%d\n" % last
    checkpoint = "orders/partition_0.hwm"
    changes = [change for item in plan_startup(small).openings for change in item.changes]
    assert [c.data for c in changes if c.path == checkpoint and isinstance(c, Replace)] == [written]
    (small / checkpoint).write_bytes(written)
    assert checkpoint not in {action.path for action in plan_startup(small).actions}


@pytest.mark.parametrize("good_reads", [0, 1])
def test_a_disk_error_in_an_offset_index_is_a_finding(
    small: Path, monkeypatch: pytest.MonkeyPatch, good_reads: int
) -> None:
    index = small / "orders" / layout.segment_index(0, 0)
    index.write_bytes(bytes(31) + b"x" + bytes(16))  # an index with a stray entry is read twice
    real, reads = os.pread, count()

    def failing(fd: int, length: int, position: int) -> bytes:
        if os.path.samestat(os.fstat(fd), index.stat()) and next(reads) >= good_reads:
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, length, position)

    monkeypatch.setattr(os, "pread", failing)
    (found,) = [item for item in plan_startup(small).findings if small / item.path == index]
    assert (found.code, found.effect, found.step) == ("file_unreadable", "recovers", 2)
