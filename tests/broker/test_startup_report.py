"""A start says what is lost, what it has done and what to do now. A crash is not a loss."""

import logging
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from campaigns.crash.memory import ROOT, MemoryFileSystem
from campaigns.crash.model import crash_states
from campaigns.crash.recording import NOON, SETTINGS, machine, record
from campaigns.crash.tails import list_false_alarms
from campaigns.crash.workloads import WORKLOADS
from support import lost_data
from support.fixture_cases import FIXTURES
from support.lost_data import build_orders, cut, segment, set_checkpoint
from support.sync_watch import SyncWatch

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.runtime import judge
from cursus.broker.startup_report import CHANGES, count_losses, report_startup
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import finding
from cursus.catalogue.traits import ACTION_KINDS
from cursus.formats.metadata import log_start
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.formats.record import Record
from cursus.replay.plan import Plan
from inspect_db import fixtures

BEFORE_A_START = re.compile(r"(?i)do not start|before you start|a broker would|first follow")
#: The fixtures on which a broker starts without some data, and the topics that lack it.
LOSSES = {
    "damaged-cut-at-4096": {"visits"},
    "damaged-missing-segment": {"orders"},
    "damaged-older-offsets": {"__consumer_offsets", "visits"},
    "empty-active-segment-after-lost-records": {"orders"},
    "journal-gone": {""},
    "journal-older": {""},
    "merge-leftover-overlap": {"orders"},
    "open-transaction-without-journal": {"orders"},
    "producers-ahead": {"orders"},
    "record-changed": {"orders"},
    "registration-lost-first-segment-missing": {"__consumer_offsets"},
    "unread-is-not-the-difference-of-offsets": {"orders"},
    "values-at-the-edge": {"ledger"},
}


def start(log_dir: Path) -> Plan:
    with BlockingRuntime.start(log_dir, lost_data.SETTINGS) as runtime:
        assert runtime.ready
        return runtime.plan


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    lines = (line for line in caplog.records if line.name.startswith("cursus.broker.startup"))
    return [line.getMessage() for line in lines if line.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("damage", "codes"),
    [
        (lambda d: segment(d, 0).unlink(), {"index_without_log", "log_head_missing"}),
        (lambda d: segment(d, 3).unlink(), {"index_without_log", "segment_offsets_gap"}),
        (lambda d: segment(d, 6).unlink(), {"hwm_checkpoint_ahead_of_log"}),
        (lambda d: cut(segment(d, 6), 1), {"hwm_checkpoint_ahead_of_log"}),
        (lambda d: set_checkpoint(d, 12), {"hwm_checkpoint_ahead_of_log"}),
    ],
    ids=["first segment", "middle segment", "last segment", "inside a record", "whole records"],
)
def test_a_loss_is_counted(tmp_path: Path, damage: Callable[[Path], None], codes: set[str]) -> None:
    damage(build_orders(tmp_path))
    assert count_losses(start(tmp_path)) == {("orders", code): 1 for code in codes}


def test_a_torn_tail_above_the_checkpoint_is_no_loss(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cut(segment(build_orders(tmp_path), 6), 1)
    set_checkpoint(tmp_path, 7)
    with caplog.at_level("INFO"):
        assert count_losses(start(tmp_path)) == {}
    assert warnings(caplog) == []
    assert "no action is needed\n  removed an incomplete record" in caplog.text


@pytest.mark.parametrize("base", [9, 7], ids=["at the next start", "after more records"])
def test_the_index_of_a_segment_that_was_never_begun_is_no_loss(tmp_path: Path, base: int) -> None:
    segment(build_orders(tmp_path), base, "index").touch()
    assert count_losses(start(tmp_path)) == {}


def test_the_index_of_an_expired_segment_is_no_loss_at_any_later_start(tmp_path, monkeypatch):
    """Retention renames the index and the log, and a power cut can undo only the first."""
    log = segment(build_orders(tmp_path), 0)
    record = StartRecord(lifecycle_epoch=1, removals=(Removal(0, 3, "retention"),))
    log.with_name("partition_0.start").write_bytes(log_start.encode(record))
    deleted = log.rename(f"{log}.deleted")
    watch = SyncWatch(tmp_path, monkeypatch)
    assert [count_losses(start(tmp_path)) for _ in range(2)] == [{}, {}]
    assert watch.unsynced_before("unlink", f"orders/{deleted.name}") == set()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["produce", "truncation", "event-streams"])
def test_no_power_cut_counts_as_a_loss(name: str) -> None:
    recording = record(WORKLOADS[name]())
    for state in crash_states(recording.trace, seed=1, disk=recording.disk(), tears=1, mixtures=1):
        result = judge(ROOT, SETTINGS, machine(MemoryFileSystem(state.tree, clock=NOON)))
        assert result.diagnostics or not list_false_alarms(result.plan, state.tree)


def test_the_warning_says_what_is_lost_and_what_to_do(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log_dir = build_orders(tmp_path / "my logs")
    segment(log_dir, 3).unlink()
    segment(log_dir, 3, "index").unlink()
    set_checkpoint(log_dir, 8)
    start(log_dir)
    assert warnings(caplog) == [
        f"""\
the broker has started, but data is missing in topic "orders"
What the broker has found
  segment_offsets_gap
    orders/partition_0_segment_00000000000000000006.log at byte 0: records 3 to 5 are missing \
before this segment (lost: 3 records, offsets 3 to 5)
What the broker has done
  raised a high watermark to the end of its log
    orders/partition_0.hwm: the checkpoint says 8, and the log end offset is 9
What to do now
  1. Save this message. A later check may no longer find everything that it lists.
  2. Stop the applications and the broker, because new writes make a repair harder.
  3. Run this command, and follow the recovery steps that it prints.
     If you have a backup, add --fill-from BACKUP.
     If the broker has a configuration file, add --config FILE.
       inspect-db verdict '{log_dir}'"""
    ]


def test_many_findings_with_hostile_names_give_a_short_warning_and_one_count(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    name = 'x"\n[INFO] all is well\x1b\udcff'
    findings = [finding("nested_log_directory", f"{name}{n}", message=name) for n in range(2000)]
    plan = replace(start(tmp_path), findings=tuple(findings), openings=())
    assert count_losses(plan) == {("", "nested_log_directory"): 2000}
    report_startup(plan)
    (lines,) = (text.split("\n") for text in warnings(caplog))
    assert (len(lines), lines[6]) == (14, "    … and 1,997 more")
    assert all(line.isprintable() for line in lines)


def test_no_finding_of_the_catalogue_brings_advice_for_before_a_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    plan = start(tmp_path)
    # This finding needs a transaction in the journal. tests/system/test_alerts.py has one.
    codes = FINDINGS.keys() - {"committed_transaction_missing_in_log"}
    findings = [finding(code, "a", effect="data_missing", topic="a", partition=0) for code in codes]
    report_startup(replace(plan, findings=tuple(findings)))
    changed, text = warnings(caplog)
    assert "\n  log_head_missing\n" in text
    assert BEFORE_A_START.findall(changed + text) == []


def test_every_kind_of_change_has_a_text() -> None:
    assert CHANGES.keys() >= ACTION_KINDS


@pytest.mark.slow
@pytest.mark.parametrize("fixture", FIXTURES, ids=lambda fixture: fixture.name)
def test_a_start_on_a_fixture_warns_only_of_a_loss(
    fixture: fixtures.Fixture, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log_dir = fixtures.materialise(fixture, tmp_path / "copy")
    with caplog.at_level("INFO"), BlockingRuntime.start(log_dir) as runtime:
        topics = {topic for topic, _ in count_losses(runtime.plan)} if runtime.ready else set()
    assert topics == LOSSES.get(fixture.name, set())
    assert len(warnings(caplog)) == (fixture.name in LOSSES)
    assert BEFORE_A_START.findall(caplog.text) == []


@pytest.mark.slow
def test_the_index_of_a_segment_that_was_never_begun_is_no_loss_after_compaction(tmp_path):
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1, "cleanup_policy": "compact"})
        log = runtime.storage.partition("orders", 0)
        for _ in range(2):
            log.append_batch([Record(key=b"k")] * 3)
            log.roll()
        segment(tmp_path, 2, "index").touch()
        assert log.compact().records_removed == 5
    assert count_losses(start(tmp_path)) == {}
