"""A marker without its log shows a loss that compaction would otherwise explain."""

import os
from dataclasses import replace

import pytest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import compaction_marker
from cursus.replay import startup
from cursus.replay.losses import find_signs_of_loss
from cursus.storage.log.compaction import compact_copies
from inspect_db.salvage import salvage_with_report


@pytest.fixture
def logs(tmp_path):
    """Compacted segments at the offsets 0 and 10, and the active one at 20."""
    logs = tmp_path / "logs"
    (logs / "t").mkdir(parents=True)
    policy = manifest.Policy(cleanup_policy="delete,compact")
    topic = manifest.TopicDefinition("t", 1, 1, 1, 1, policy=policy)
    (logs / layout.MANIFEST).write_bytes(manifest.encode([topic]))
    for base in (0, 10, 20):
        size = locate_log(logs, base).write_bytes(
            encode_frame(Record(b"t", offset=base, key=b"k", payload=b"v"))
        )
    for base in (0, 10):
        write_marker(logs, base, size)
    return logs


def locate_log(logs, base):
    return logs / "t" / layout.segment_log(0, base)


def write_marker(logs, base, size):
    marker = layout.compaction_marker(layout.segment_log(0, base), size)
    (logs / "t" / marker).write_bytes(compaction_marker.CONTENT)


def list_signs(logs):
    with LogDirectory.at(str(logs)) as evidence:
        return [item.code for item in find_signs_of_loss(startup.plan(evidence).findings)]


def restart(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        assert runtime.ready


@pytest.mark.parametrize(
    ("base", "was_emptied", "signs"),
    [(0, False, []), (10, True, []), (10, False, ["compacted_log_missing"])],
)
def test_a_start_keeps_only_the_marker_that_no_crash_explains(base, was_emptied, signs, logs):
    locate_log(logs, base).unlink()
    if was_emptied:
        write_marker(logs, base, 0)
    for moment in ("before", "after"):
        report = salvage_with_report(str(logs), str(logs.parent / moment))
        assert (list_signs(logs), report.complete) == (signs, not signs), moment
        restart(logs)
    assert any(logs.glob(f"t/{layout.segment_log(0, base)}.*")) == bool(signs)


def test_the_marker_outlasts_a_compaction_and_the_loss_outlasts_retention(logs):
    locate_log(logs, 10).unlink()
    machine = replace(this_machine(), compact=compact_copies)  # spares a process
    settings = Settings.from_settings({"log_retention_hours": 168})
    with BlockingRuntime.start(str(logs), settings, machine) as runtime:
        runtime.storage.partition("t", 0).roll()
        assert runtime.storage.compact("t", 0).segments_rewritten == 1
        assert list_signs(logs) == ["compacted_log_missing"]
        os.utime(locate_log(logs, 0), (0, 0))
        assert runtime.storage.retain("t", 0).removed == (0,)
    assert list_signs(logs) == ["log_head_missing"]
    restart(logs)
    assert list(logs.glob("t/*.compacted-*")) == []


def test_no_marker_stays_at_offsets_that_new_records_will_get(logs):
    for base in (10, 20):
        locate_log(logs, base).unlink()
    assert list_signs(logs) == ["compacted_log_missing", "newest_segment_missing"]
    restart(logs)
    assert list_signs(logs) == ["newest_segment_missing"]
