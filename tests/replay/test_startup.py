"""The plan as a whole: steps behind a refusal, order, actions, one scan for each segment."""

import errno
import json
import os
from collections import Counter
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest
from support.plan_help import plan_with_records
from support.store_help import Topics

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.catalogue.findings import EFFECT_ORDER, finding
from cursus.catalogue.traits import ACTION_KINDS
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.metadata import journal, manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import compaction_marker, offset_index
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.replay.checks.transactions import replay_journal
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


def copy_fixture(name: str, directory: Path) -> Path:
    return fixtures.materialise(fixtures.load(ROOT / name), directory)


@pytest.fixture
def small(tmp_path: Path) -> Path:
    """Orders with six records, one group, nothing wrong."""
    log_dir = copy_fixture("zero-tail-of-three-bytes", tmp_path)
    log = log_dir / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes()[:-3])
    return log_dir


def outcomes(startup: Plan) -> list[str]:
    return [step.outcome for step in startup.steps]


def test_a_lock_that_is_no_file_refuses_before_everything_else(small: Path) -> None:
    (small / ".cursus.lock").unlink(missing_ok=True)
    (small / ".cursus.lock").mkdir()
    startup = plan_startup(small)
    assert startup.verdict == "refuses"
    assert startup.first_refusal is not None
    assert (startup.first_refusal.code, startup.first_refusal.step) == ("not_regular_file", 1)


def test_an_intact_directory_starts_clean_without_actions(small: Path) -> None:
    startup = plan_startup(small)
    assert startup.verdict == "starts_clean"
    assert outcomes(startup) == ["passed"] * 5
    assert startup.actions == ()
    assert startup.first_cause is None


def test_a_fresh_directory_starts_and_creates_the_internal_topic(tmp_path: Path) -> None:
    startup = plan_startup(tmp_path)
    assert startup.verdict == "starts_clean"
    assert [action.kind for action in startup.actions] == [
        "create_internal_topic",
        "create_journal",
    ]


def test_steps_behind_a_refusal_are_judged_and_not_reached(small: Path) -> None:
    (small / "__topic_metadata.json").write_bytes(b"")
    (small / "__transaction_state.journal").write_bytes(b"\0" * 9)
    startup = plan_startup(small)
    assert outcomes(startup) == ["refuses", *["not_reached"] * 4]
    assert [item.code for item in startup.steps[3].findings] == ["journal_frame_length_invalid"]
    assert startup.actions == (), "a start that refuses does nothing"


def test_a_repair_behind_a_refusal_does_not_soften_the_verdict(small: Path) -> None:
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes() + b"\0\0\0")
    (small / "__topic_metadata.json").write_bytes(b"{")
    startup = plan_startup(small)
    assert startup.verdict == "refuses"
    assert startup.first_refusal is not None
    assert startup.first_refusal.step == 1


def test_findings_stand_in_the_order_of_the_steps(tmp_path: Path) -> None:
    log_dir = copy_fixture("small-healthy", tmp_path)
    (log_dir / "quotes" / "partition_0.hwm").write_bytes(b"x\n")
    (log_dir / "orders" / "partition_1.hwm").write_bytes(b"x\n")
    startup = plan_startup(log_dir)
    steps = [item.step or 9 for item in startup.findings]
    assert steps == sorted(steps)
    watermarks = [item.path for item in startup.findings if item.code == "hwm_checkpoint_invalid"]
    assert watermarks == ["orders/partition_1.hwm", "quotes/partition_0.hwm"]


def test_a_watermark_above_the_log_is_lowered(small: Path) -> None:
    (small / "orders" / "partition_0.hwm").write_bytes(b"9\n")
    startup = plan_startup(small)
    (ahead,) = [item for item in startup.findings if item.code == "hwm_checkpoint_ahead_of_log"]
    assert startup.verdict == "starts_with_repairs"
    assert outcomes(startup) == ["passed"] * 4 + ["repairs"]
    assert ahead.lost is not None
    assert (ahead.lost.records, ahead.lost.first_offset, ahead.lost.last_offset) == (3, 6, 8)
    assert [action.kind for action in startup.actions] == ["lower_hwm"]


def test_a_watermark_above_a_torn_tail_is_no_second_repair(small: Path) -> None:
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes()[:-1])
    startup = plan_startup(small)
    (ahead,) = [item for item in startup.findings if item.code == "hwm_checkpoint_ahead_of_log"]
    assert (ahead.effect, ahead.severity) == ("recovers", "warning")
    assert outcomes(startup) == ["passed", "repairs", "passed", "passed", "passed"]
    assert startup.partitions["orders", 0].hwm.effective == 5


def test_a_watermark_above_the_internal_log_refuses_at_the_last_step(small: Path) -> None:
    (small / "__consumer_offsets" / "partition_1.hwm").write_bytes(b"5\n")
    startup = plan_startup(small)
    assert outcomes(startup) == ["passed"] * 4 + ["refuses"]
    assert startup.first_refusal is not None
    assert startup.first_refusal.code == "internal_metadata_tail_lost"


def test_no_watermark_is_compared_with_a_log_that_does_not_open(small: Path) -> None:
    log = small / "orders" / "partition_0_segment_00000000000000000000.log"
    log.write_bytes(b"\0" * 99 + log.read_bytes()[99:])
    startup = plan_startup(small)
    assert startup.verdict == "refuses"
    assert startup.partitions["orders", 0].hwm.stored == 6
    assert startup.partitions["orders", 0].hwm.effective is None
    assert startup.steps[4].findings == ()


@pytest.mark.parametrize(
    "create",
    [Path.mkdir, lambda path: path.symlink_to("partition_0.lock")],
    ids=["directory", "link"],
)
def test_a_checkpoint_that_is_not_a_file_refuses(
    small: Path, create: Callable[[Path], None]
) -> None:
    path = small / "orders" / "partition_0.hwm"
    path.unlink()
    create(path)
    startup = plan_startup(small)
    assert startup.first_refusal is not None
    assert (startup.first_refusal.code, startup.first_refusal.step) == ("checkpoint_not_regular", 5)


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
    startup = plan_startup(small)
    assert startup.verdict == "starts_clean", "what will be emptied cannot stop a start"
    assert "resume_truncation" in [action.kind for action in startup.actions]


def test_limits_refuse_only_where_the_configuration_sets_them(small: Path) -> None:
    assert plan_startup(small).verdict == "starts_clean"
    startup = plan_startup(small, StartupConfig(max_topics=1))
    assert startup.first_refusal is not None
    assert (startup.first_refusal.code, startup.first_refusal.step) == (
        "topic_capacity_exceeded",
        1,
    )


def test_settings_are_picked_out_of_a_whole_configuration() -> None:
    config = StartupConfig.from_settings({"max_topics": 7, "log_dir": "logs"})
    assert config == StartupConfig(max_topics=7)


def test_every_segment_is_scanned_once(tmp_path: Path) -> None:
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
    records_by_segment: Counter[str] = Counter()
    log_dir = copy_fixture("small-healthy", tmp_path)

    def sink(batch: RecordBatch) -> None:
        records_by_segment[batch.segment.path] += len(batch)

    with Counting.at(str(log_dir)) as evidence:
        startup = plan_with_records(evidence, AS_OF, sink)
    assert set(scans.values()) == {1}
    assert len(scans) == len(list(log_dir.rglob("*.log")))
    assert sum(records_by_segment.values()) == sum(
        item.log.record_count for item in startup.partitions.values()
    )


def test_records_of_a_topic_that_nobody_declares_are_evidence_only(small: Path) -> None:
    (small / "strange").mkdir()
    record = Record(
        b"strange", 0, 0, producer_id=b"p", sequence=1, payload=b"x", transactional_id=b"t"
    )
    name = "partition_0_segment_00000000000000000000.log"
    (small / "strange" / name).write_bytes(encode_frame(record))
    startup = plan_startup(small)
    assert startup.first_refusal is not None
    assert startup.first_refusal.code == "undeclared_persisted_topic"
    assert startup.partitions["strange", 0].log.record_count == 1
    assert not startup.partitions["strange", 0].is_opened_by_broker


def test_unreadable_lost_and_found_does_not_change_the_verdict(small: Path) -> None:
    class Closed(LogDirectory):
        @property
        def walk_findings(self) -> tuple[object, ...]:  # type: ignore[override]
            unreadable = finding("file_unreadable", "lost+found", effect="unknown")
            return (*super().walk_findings, unreadable)

    with Closed.at(str(small)) as evidence:
        startup = plan(evidence, None, AS_OF)
    assert startup.verdict == "starts_clean"


def test_the_plan_is_the_same_each_time(tmp_path: Path) -> None:
    log_dir = copy_fixture("small-healthy", tmp_path)
    one, other = plan_startup(log_dir), plan_startup(log_dir)
    assert [(item.code, item.path, item.position) for item in one.findings] == [
        (item.code, item.path, item.position) for item in other.findings
    ]
    assert one.actions == other.actions


def test_refuses_is_the_worst_effect_and_cut_log_is_an_action() -> None:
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
def test_transactions_of_a_refused_journal_get_their_findings(
    vector: str, code: str, expected: list[str], tmp_path: Path
) -> None:
    data = (ROOT / "golden" / "journal" / f"{vector}.journal").read_bytes()
    (tmp_path / "__transaction_state.journal").write_bytes(data)
    (tmp_path / "__topic_metadata.json").write_text('{"version": 3, "topics": []}')
    startup = plan_startup(tmp_path, as_of=timestamps.parse("2026-10-01T00:00:00Z"))
    details = [item.detail for item in startup.findings if item.code == code]
    ids = [item.get("ids") or [item["transactional_id"]] for item in details]
    assert [name for each in ids for name in each] == expected


def test_watermark_at_the_maximum_offset_is_written_once(small: Path) -> None:
    last = 2**64 - 1
    for name in ("log", "index"):
        (small / "orders" / f"partition_0_segment_{0:020d}.{name}").unlink(missing_ok=True)
    log = small / "orders" / f"partition_0_segment_{last:020d}.log"
    log.write_bytes(encode_frame(Record(b"orders", 0, last)))
    written = b"18446744073709551615\n"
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
    (index_finding,) = [item for item in plan_startup(small).findings if small / item.path == index]
    assert (index_finding.code, index_finding.effect, index_finding.step) == (
        "file_unreadable",
        "recovers",
        2,
    )


def write_journal(log_dir: Path, state: str, **staged: object) -> None:
    """Write a journal with one transaction."""
    times = {"created_at": AS_OF, "updated_at": AS_OF}
    transaction = journal.Transaction(
        id="pay", producer="pay", revision=1, state=state, **times, **staged
    )
    (log_dir / layout.JOURNAL).write_bytes(journal.encode_frame(transaction))


@pytest.mark.parametrize(("base", "is_reported"), [(0, True), (2, False)])
def test_a_commit_is_missing_only_from_a_log_that_retention_has_not_shortened(
    base: int, is_reported: bool, tmp_path: Path
) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / layout.MANIFEST).write_bytes(
        manifest.encode([manifest.TopicDefinition("t", 1, 1, 1, 1)])
    )
    plain = encode_frame(Record(b"t", offset=base))
    (tmp_path / "t" / layout.segment_log(0, base)).write_bytes(plain)
    message = journal.Message(producer_id="pay", sequence=1, transactional_id="pay")
    write_journal(tmp_path, "committed", messages=[journal.StagedRecord("t", 0, message)])
    codes = {it.code for it in plan_startup(tmp_path).findings}
    assert ("committed_transaction_missing_in_log" in codes) == is_reported


@pytest.mark.parametrize(("state", "is_blocked"), [("committing", True), ("open", False)])
def test_only_a_decided_commit_to_one_of_its_groups_blocks_the_truncation_of_a_topic(
    state: str, is_blocked: bool, tmp_path: Path
) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        for topic in ("t1", "t2"):
            runtime.storage.create_topic(topic, {"partitions": 1})
        runtime.storage.register_group("g", "t*", 1)
        runtime.storage.commit_offsets("g", "t1", {0: 0})
    Topics.opened(tmp_path).decide_truncation("t1", 1)
    offset = journal.StagedOffset(
        topic="t2", group="g", member="m", generation=1, partition=0, offset=0, registration_epoch=1
    )
    write_journal(tmp_path, state, offsets=[offset])
    codes = {it.code for it in plan_startup(tmp_path).findings}
    assert ("truncation_blocked_by_transaction" in codes) == is_blocked


def test_a_group_that_only_the_migration_file_of_an_older_build_registers_exists(
    tmp_path: Path,
) -> None:
    registration = consumer_records.ConsumerRecord(
        "group_registration", group="billing", epoch=1, topic="orders", partition_count=1
    )
    (tmp_path / layout.MANIFEST).write_bytes(b'{"version":1,"topics":[]}')
    (tmp_path / "__consumer_metadata_migration.json").write_bytes(
        b'{"records":[%s]}' % consumer_records.encode(registration)
    )
    assert list(plan_startup(tmp_path).consumers.groups) == ["billing"]


def test_a_marker_for_the_size_of_a_torn_active_log_is_removed_with_the_tail(small: Path) -> None:
    log = small / "orders" / layout.segment_log(0, 0)
    log.write_bytes(log.read_bytes() + bytes(3))
    marker = log.with_name(f"{log.name}.compacted-{log.stat().st_size}")
    marker.write_bytes(compaction_marker.encode())
    assert [it.kind for it in plan_startup(small).actions] == ["cut_log", "remove_stale_marker"]


def test_a_repair_of_an_index_keeps_the_entries_before_the_wrong_one(small: Path) -> None:
    log = small / "orders" / layout.segment_log(0, 0)
    second_position = 4 + int.from_bytes(log.read_bytes()[:4])
    log.with_suffix(".index").write_bytes(offset_index.encode([(1, second_position), (9, 10**6)]))
    [action] = plan_startup(small).actions
    assert (action.kind, action.files[0].keeps) == ("truncate_index", 16)


@pytest.mark.parametrize(("in_use", "names"), [(True, ["pay"]), (False, [])])
def test_only_the_journal_of_a_running_broker_is_read_beyond_its_listed_size(
    in_use: bool, names: list[str], small: Path
) -> None:
    (small / layout.JOURNAL).write_bytes(b"")
    with LogDirectory.at(str(small)) as evidence:
        evidence.in_use = in_use
        assert evidence.get(layout.JOURNAL).size == 0
        write_journal(small, "aborted")
        assert list(replay_journal(evidence).transactions) == names
