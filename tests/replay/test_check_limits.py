"""A check that reaches one of its limits says so, and does not take it for the end of the data."""

import gzip
import os
import struct

import pytest
from support.older_storage import unpack_log_dir

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.console.name_lists import join_first
from cursus.evidence.directory import LogDirectory
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files, journal
from cursus.formats.record import Record
from cursus.formats.segment.columns import record_prefix
from cursus.replay import index_check, startup
from cursus.replay.checks import older_offsets
from cursus.replay.survey import strays
from inspect_db.check import aggregate_gaps, renames

LOG = f"orders/{layout.segment_log(0, 0)}"
INDEX = f"orders/{layout.segment_index(0, 0)}"


@pytest.fixture
def logs(tmp_path):
    """Four aggregates with one event each. The offset index has three entries."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1, "event_sourcing": True})
        for key in (b"a", b"b", b"c", b"d"):
            event = Record(key=key, payload=b"x" * 5000, aggregate_version=1)
            runtime.storage.append_event("orders", 0, event)
    return tmp_path


def find_reached_limits(log_dir):
    with LogDirectory.at(str(log_dir)) as evidence:
        findings = startup.plan(evidence).findings
    return {item.path: item.message for item in findings if item.code == "check_limit_reached"}


@pytest.mark.parametrize(("limit", "paths"), [(32, [INDEX]), (64, [])])
def test_unread_entries_of_an_index_are_reported(logs, monkeypatch, limit, paths):
    monkeypatch.setattr(index_check, "MAX_INDEX_BYTES", limit)
    assert list(find_reached_limits(logs)) == paths


def test_a_reached_limit_has_the_startup_step_of_its_check(logs, monkeypatch):
    monkeypatch.setattr(index_check, "MAX_INDEX_BYTES", 32)
    with LogDirectory.at(str(logs)) as evidence:
        findings = startup.plan(evidence).findings
    assert [item.step for item in findings if item.code == "check_limit_reached"] == [2]


@pytest.mark.parametrize(("limit", "paths"), [(2, ["c"]), (3, [])])
def test_unlisted_log_directories_are_reported(logs, monkeypatch, limit, paths):
    monkeypatch.setattr(strays, "_MAX_DIRECTORIES", limit)
    for name in "abc":
        (logs / name / "orders").mkdir(parents=True)
        (logs / name / LOG).write_bytes((logs / LOG).read_bytes())
    assert list(find_reached_limits(logs)) == paths


def test_unlisted_overlaps_of_an_older_release_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(older_offsets, "MAX_FINDINGS", 1)
    log_dir = unpack_log_dir("aug18-clean", tmp_path)
    segment = log_dir / LOG
    segment.write_bytes(segment.read_bytes() * 4)
    assert "only 1 of 3 gaps and overlaps" in find_reached_limits(log_dir)[LOG]


@pytest.mark.parametrize(("count", "paths"), [(1, []), (20, [LOG])])
def test_an_unfinished_search_of_a_segment_is_reported(logs, count, paths):
    false_frame = struct.pack(">I", 1000) + b"CDM5" + record_prefix(b"orders", 0)[4:]
    (logs / LOG).write_bytes(bytes(8) + false_frame * count + b"x" * 1000)
    assert list(find_reached_limits(logs)) == paths


@pytest.mark.parametrize(("count", "paths"), [(1, []), (20, [layout.JOURNAL])])
def test_an_unfinished_search_of_the_journal_is_reported(logs, monkeypatch, count, paths):
    monkeypatch.setattr(journal, "MAX_PAYLOAD_BYTES", 1000)
    false_frame = struct.pack(">I", 1000) + journal.PAYLOAD_START
    (logs / layout.JOURNAL).write_bytes(bytes(8) + false_frame * count + b"x" * 1000)
    assert list(find_reached_limits(logs)) == paths


@pytest.mark.parametrize(
    ("limit", "view_count", "note"),
    [("_MAX_ROTATIONS", 1, 'end in ".2.gz"'), ("_MAX_UNPACKED_BYTES", 0, ".2.gz is not read")],
)
def test_unread_rotated_logs_are_named(logs, monkeypatch, caplog, limit, view_count, note):
    monkeypatch.setattr(renames, limit, 1)
    for suffix in (".1.gz", ".2.gz"):
        (logs / (LOG + suffix)).write_bytes(gzip.compress((logs / LOG).read_bytes()))
    (logs / LOG).write_bytes(bytes(100))
    with (
        LogDirectory.at(str(logs)) as evidence,
        renames.with_rotated_logs(evidence, startup.plan(evidence)) as views,
    ):
        assert len(views) == view_count
    assert note in caplog.text


@pytest.mark.slow
def test_lost_aggregates_are_found_in_a_huge_key_file_and_after_zeros_in_the_index(logs):
    keys, index = (
        logs / layout.aggregate_path("orders", 0, kind)
        for kind in (layout.FileKind.AGGREGATE_KEYS, layout.FileKind.AGGREGATE_INDEX)
    )
    # The last of these keys crosses the end of the first chunk.
    filler = aggregate_files.encode_key(b"k" * 65_535) * 16
    keys.parent.mkdir(exist_ok=True)
    keys.write_bytes(filler + aggregate_files.encode_key(b"a"))
    index.write_bytes(bytes(1 << 20) + aggregate_files.INDEX_ENTRY.pack(fnv1a64(b"a"), 1, 0, 0))
    (logs / LOG).write_bytes(bytes(100))
    with LogDirectory.at(str(logs)) as evidence:
        plan = startup.plan(evidence)
    os.truncate(keys, 1 << 30)
    with LogDirectory.at(str(logs)) as evidence:
        (result,) = aggregate_gaps.find_gaps(evidence, plan)
    assert result.gaps == (aggregate_gaps.Gap(b"a", 1, 1),)


@pytest.mark.parametrize(("texts", "joined"), [("ab", "a, b"), ("abc", "a, b and 1 more")])
def test_a_shortened_list_counts_the_rest(texts, joined):
    assert join_first(list(texts), limit=2) == joined
