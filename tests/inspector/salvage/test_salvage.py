"""Every record that can be read is saved, and every other offset is accounted for."""

import errno
import glob
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.database_help import log_dir

from cursus import layout
from cursus.formats.record import Record, encode_frame
from cursus.formats.recovery.jsonl import decode, from_json_data
from inspect_db.bootstrap import plan
from inspect_db.cli.bootstrap_check import Checks, check_ready
from inspect_db.cli.program import run
from inspect_db.failure import Failure
from inspect_db.salvage import Salvaged, salvage

FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"


def count_accounted_offsets(item: Salvaged) -> int:
    return (
        item.records
        + item.undecided
        + item.markers
        - item.from_journal
        + sum(gap.last - gap.first + 1 for gap in item.gaps)
    )


@pytest.mark.slow
def test_records_of_older_builds_are_all_there(tmp_path: Path) -> None:
    found = salvage(str(log_dir("legacy-august")), str(tmp_path / "saved"))
    truth = json.loads((FIXTURES / "legacy-august" / "expected.json").read_bytes())
    assert {
        f"{item.topic}/{item.partition}": item.records + item.undecided + item.markers
        for item in found
    } == truth["records_on_disk"]
    stock = next(item for item in found if item.topic == "stock")
    assert [gap.reason for gap in stock.gaps] == ["compacted"] * len(stock.gaps)
    assert (
        count_accounted_offsets(stock) - stock.records
        == truth["stock_compaction"]["records_removed"]
    )
    assert all(item.complete for item in found)
    for item in found:
        lines = (tmp_path / "saved" / item.file).read_bytes().splitlines()
        offsets = [decode(line).offset for line in lines]
        assert len(offsets) == item.records
        assert offsets == sorted(offsets, key=lambda offset: offset or 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "reasons"),
    [
        ("damaged-missing-segment", {"missing"}),
        ("damaged-zero-sector", {"damaged"}),
        ("damaged-cut-at-4096", {"damaged", "missing"}),
        ("shop-healthy", set()),
    ],
)
def test_what_is_left_out_is_said(
    name: str, reasons: set[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    status = run(["salvage", str(log_dir(name)), "-o", str(tmp_path / "saved"), "--json"])
    output = capsys.readouterr()
    found: list[dict[str, Any]] = json.loads(output.out)
    # Upstream's broker has not recorded that its retention removed the first segments.
    seen = {gap["reason"] for item in found for gap in item["gaps"]} - {"compacted", "unknown"}
    assert seen <= reasons
    assert bool(seen or any(item["unread_bytes"] for item in found)) == bool(reasons)
    assert status == (3 if reasons else 0)
    assert ("SAVED COMPLETELY" in output.err) == (not reasons)


def test_records_of_undecided_transactions_are_kept_apart(tmp_path: Path) -> None:
    found = salvage(str(log_dir("open-transaction-without-journal")), str(tmp_path / "saved"))
    undecided = [item for item in found if item.undecided]
    assert undecided
    for item in undecided:
        assert item.undecided_file is not None
        lines = (tmp_path / "saved" / item.undecided_file).read_bytes().splitlines()
        assert len(lines) == item.undecided
        assert all(from_json_data(decode(line).value) for line in lines)


@pytest.mark.slow
def test_nothing_is_written_into_the_evidence_or_over_files(tmp_path: Path) -> None:
    evidence = log_dir("shop-healthy")
    with pytest.raises(Failure, match="is inside the log directory"):
        salvage(str(evidence), str(evidence / "saved"))
    (tmp_path / "file").touch()
    with pytest.raises(Failure, match="not empty"):
        salvage(str(evidence), str(tmp_path))
    with pytest.raises(Failure, match="no records of missing"):
        salvage(str(evidence), str(tmp_path / "saved"), "missing")


def _segment(
    directory: Path, partition: int, base: int, *payloads: bytes, deleted: bool = False
) -> None:
    name = layout.segment_log(partition, base)
    records = [
        Record(b"t", partition, base + at, payload=payload, event_type=b"\xff")
        for at, payload in enumerate(payloads)
    ]
    path = directory / "t" / (layout.deleted_file_name(name) if deleted else name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"".join(map(encode_frame, records)))


def test_different_records_with_one_offset_are_all_saved(tmp_path: Path) -> None:
    logs, saved = tmp_path / "logs", tmp_path / "saved"
    _segment(logs, 0, 0, b"same", b"now")
    _segment(logs, 0, 0, b"same", b"before", b"more", deleted=True)
    (found,) = salvage(str(logs), str(saved))
    assert (found.records, found.conflicting, found.lost) == (3, 1, ())
    lines = [decode(line) for line in (saved / found.file).read_bytes().splitlines()]
    assert [line.value for line in lines] == ["same", "now", "more"]
    assert {from_json_data(line.event_type) for line in lines} == {b"\xff"}
    assert found.conflicting_file is not None
    assert decode((saved / found.conflicting_file).read_bytes()).value == "before"


@pytest.mark.slow
def test_a_partition_may_have_more_segments_than_a_process_can_open(tmp_path: Path) -> None:
    for base in range(100):
        _segment(tmp_path / "logs", 0, base, b"one")
    limited = ["sh", "-c", 'ulimit -n 64 && exec "$@"', "sh"]
    words = [sys.executable, "-m", "inspect_db", "salvage", "logs", "-o", "saved"]
    done = subprocess.run([*limited, *words], cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 3, done.stderr  # the directory has no manifest
    lines = (tmp_path / "saved" / "t-0.jsonl").read_bytes().splitlines()
    assert [decode(line).offset for line in lines] == list(range(100))


@pytest.mark.parametrize("deleted", [False, True])
def test_the_next_marker_decides_also_in_a_deleted_segment(tmp_path: Path, deleted: bool) -> None:
    """A transactional ID can get the same epoch again, for example after its journal is lost."""
    topic = tmp_path / "logs" / "t"
    topic.mkdir(parents=True)
    for base, marker in ((0, b"abort"), (2, b"commit")):
        record = Record(b"t", 0, base, payload=marker, transactional_id=b"id")
        end = Record(b"t", 0, base + 1, transactional_id=b"id", transaction_marker=marker)
        (topic / layout.segment_log(0, base)).write_bytes(encode_frame(record) + encode_frame(end))
    if deleted:
        first = layout.segment_log(0, 0)
        (topic / first).rename(topic / layout.deleted_file_name(first))
    (found,) = salvage(str(topic.parent), str(tmp_path / "saved"))
    assert (found.records, found.undecided) == (1, 1)
    assert decode((tmp_path / "saved" / found.file).read_bytes()).value == "commit"


def test_a_segment_that_is_a_link_or_a_directory_is_not_complete(tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    _segment(logs, 0, 0, b"one")
    (logs / "t" / layout.segment_log(0, 1)).symlink_to("/elsewhere")
    (logs / "t" / layout.segment_log(1, 0)).mkdir()
    found = salvage(str(logs), str(tmp_path / "saved"))
    assert [(len(item.skipped), item.complete) for item in found] == [(1, False), (1, False)]


@pytest.mark.parametrize("topic", ["x" * 249, ".hidden"])
def test_every_topic_name_gives_a_file_that_a_shell_finds(tmp_path: Path, topic: str) -> None:
    (tmp_path / "logs" / topic).mkdir(parents=True)
    frame = encode_frame(Record(topic.encode(), payload=b"one"))
    (tmp_path / "logs" / topic / layout.segment_log(0, 0)).write_bytes(frame)
    salvage(str(tmp_path / "logs"), str(tmp_path / "saved"))
    (file,) = glob.glob(str(tmp_path / "saved" / "*.jsonl"))
    assert decode(Path(file).read_bytes()).topic == topic


def test_an_interrupted_run_leaves_no_file_that_looks_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _segment(tmp_path / "logs", 0, 0, b"one")

    def full(descriptor: int) -> None:
        if not os.path.isdir(descriptor):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        salvage(str(tmp_path / "logs"), str(tmp_path / "saved"))
    assert sorted(os.listdir(tmp_path / "saved")) == ["salvage.unfinished", "t-0.jsonl.unfinished"]


@pytest.mark.parametrize(
    "manifest",
    [
        b"[" * 200_000,
        b"",
        b'{"topics":{}}',
        b'{"topics":[{"name":"t","partitions":"x"}]}',
        b'{"topics":[{"name":"t","partitions":' + b"9" * 5000 + b"}]}",
        b'{"topics":[{"name":"\\ud800","partitions":1}]}',
    ],
)
def test_the_plan_names_topics_of_a_manifest_that_cannot_be_read(
    tmp_path: Path, manifest: bytes
) -> None:
    _segment(tmp_path, 1, 0, b"one")
    (tmp_path / layout.MANIFEST).write_bytes(manifest)
    found = plan(str(tmp_path))
    (topic,) = found.expectations.topics
    assert (topic.topic, topic.partitions) == ("t", 2)
    assert found.doubts == (
        "the manifest has no valid settings for t; such a topic admits nobody and deletes nothing",
    )


def test_the_plan_reads_a_manifest_with_extra_text() -> None:
    """A short manifest was written over a longer one."""
    found = plan(str(log_dir("manifest-stale-tail")))
    assert [(item.topic, item.partitions) for item in found.expectations.topics] == [("orders", 1)]
    (doubt,) = found.doubts
    assert "extra text after its end" in doubt


@pytest.mark.slow
def test_the_topic_of_the_default_group_is_first() -> None:
    """The broker registers this group for the first topic that is created."""
    found = plan(str(log_dir("shop-healthy")))
    assert [item.topic for item in found.expectations.topics][:2] == ["orders", "audit-trail"]
    assert found.doubts == ()


def test_the_plan_does_not_replace_an_edited_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _segment(tmp_path / "logs", 0, 0, b"one")
    target = tmp_path / "expected.json"
    words = ["bootstrap-plan", str(tmp_path / "logs"), "--expect", str(target)]
    assert [run(words), run(words)] == [0, 0]
    target.write_text("edited")
    assert run(words) == 1
    assert "other content" in capsys.readouterr().err
    assert target.read_text() == "edited"


def test_the_plan_refuses_an_empty_path() -> None:
    with pytest.raises(Failure, match="variable"):
        plan("")


@pytest.mark.parametrize("url", ["file:///etc/hostname", "http://[", "http://local host/"])
def test_a_wrong_address_of_a_page_is_not_ready(url: str) -> None:
    checks = Checks()
    check_ready(checks, url)
    assert checks.exit_code == 1
