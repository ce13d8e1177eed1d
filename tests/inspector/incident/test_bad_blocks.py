"""A block that the disk cannot read costs only its records, and each command names the cause."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.bad_disks import BadDisk
from support.repairs import (
    FIRST,
    SECOND,
    forbid_links,
    here,
    made,
    make_value,
    read_data_files,
    repair,
)
from support.rides import figures, kinds, verdict_document

from cursus.backup import trees
from cursus.cli.main import main
from cursus.evidence.fs import bad_blocks
from inspect_db.cli.program import run
from inspect_db.salvage.run import salvage_with_report

__all__ = ["here", "made"]  # fixtures

#: These reads find the block. No later pass over the log tries it again.
MAX_FAILURES = 4


@pytest.fixture(params=[False, True], ids=["short reads", "failed reads"])
def disk(request, monkeypatch):
    """The orders 13 to 17 touch its bad block."""
    return BadDisk(monkeypatch, SECOND, 4096, whole=request.param)


def read_saved_numbers():
    lines = (line for it in Path("saved").glob("*.jsonl") for line in it.read_text().splitlines())
    numbers = {make_value(number).decode(): number for number in range(30)}
    return [numbers[json.loads(line)["value"]] for line in lines]


def test_the_verdict_counts_only_the_records_of_the_block(disk):
    document = verdict_document("log")
    assert (document["verdict"], kinds(document)) == ("refuses", ["damaged_bytes"])
    assert figures(document)["orders", "destroyed"] == ("exact", 5)
    (finding,) = [it for it in document["findings"] if it["code"] == "file_unreadable"]
    assert finding["message"].startswith("the disk cannot read 4,096 bytes, from byte 4096 on")
    for text in (finding["action"], document["incidents"][0]["text"]):
        assert "The disk is failing, and must be replaced" in text
        assert "`ddrescue`" in text
    assert disk.failures <= MAX_FAILURES


@pytest.mark.parametrize(("backups", "lost"), [([], range(13, 18)), (["old"], range(15, 18))])
def test_a_salvage_saves_the_records_after_the_block(disk, backups, lost):
    report = salvage_with_report("log", "saved", fill_from=backups)
    assert read_saved_numbers() == [number for number in range(30) if number not in lost]
    assert not report.complete
    assert "The disk is failing" in " ".join(report.notes)
    assert disk.failures <= MAX_FAILURES


@pytest.mark.parametrize("starts", [[0], [8192], [0, 4096, 8192], [0, 8192]])
def test_each_readable_record_is_saved_wherever_the_blocks_are(monkeypatch, starts):
    size = SECOND.stat().st_size // 10
    BadDisk(monkeypatch, SECOND, *starts)
    salvage_with_report("log", "saved")
    lost = {10 + n for n in range(10) for it in starts if it - size < n * size < it + 4096}
    assert read_saved_numbers() == [number for number in range(30) if number not in lost]


def test_past_the_limit_no_further_block_is_tried(monkeypatch):
    monkeypatch.setattr(bad_blocks, "MAX_BAD_BLOCKS", 1)
    BadDisk(monkeypatch, SECOND, 0, 4096)
    assert verdict_document("log")["verdict"] == "refuses"
    salvage_with_report("log", "saved")
    assert read_saved_numbers() == [*range(10), *range(20, 30)]


def test_a_database_has_the_records_after_the_block(disk, capsys):
    run(["build", "log", "-o", "log.db"])
    capsys.readouterr()
    run(
        [
            "query",
            "log.db",
            "--sql",
            "select count(*) n from records where topic = 'orders'",
            "--json",
        ]
    )
    assert json.loads(capsys.readouterr().out) == [{"n": 25}]


@pytest.mark.parametrize("can_link", [True, False])
def test_a_repair_replaces_the_block_and_says_what_to_do_with_the_disk(monkeypatch, can_link):
    before, original = read_data_files("log"), SECOND.read_bytes()
    disk = BadDisk(monkeypatch, SECOND, 4096)
    assert "move the broker to a new one" in verdict_document("log", "fresh")["way_out"][1]["text"]
    if not can_link:
        forbid_links(monkeypatch)
    disk.failures = 0
    status, said = repair()
    assert (status, read_data_files("log"), disk.failures <= MAX_FAILURES) == (0, before, True)
    assert "The disk is failing, and must be replaced" in said
    if not can_link:
        archived = Path("archive", SECOND.relative_to("log")).read_bytes()
        assert archived == original[:4096] + bytes(4096) + original[8192:]


@pytest.mark.parametrize(
    "words",
    ["backup --log-dir log -o copy", "replace --log-dir log --with old --archive a --execute"],
)
def test_a_command_that_copies_names_the_cause(monkeypatch, words):
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    BadDisk(monkeypatch, FIRST, 4096)
    result = CliRunner().invoke(main, words.split(), catch_exceptions=False)
    said = " ".join(result.output.split())
    assert result.exit_code == 1
    assert FIRST.name in said
    assert "in the block at byte 4096. The disk is failing, and must be replaced" in said
    assert "`ddrescue`" in said


def test_a_replacement_that_cannot_archive_the_block_goes_on_with_a_new_disk(monkeypatch):
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    BadDisk(monkeypatch, FIRST, 4096)
    assert "move the broker to a new one" in verdict_document("log")["way_out"][2]["text"]
    words = ["replace", "--log-dir", "log", "--with", "fresh", "--archive", "archive", "--execute"]
    assert "mount a new, empty one at" in " ".join(CliRunner().invoke(main, words).output.split())
    Path("log").rename("old disk")
    Path("log").mkdir()
    assert CliRunner().invoke(main, words).exit_code == 0
    assert verdict_document("log", "fresh")["verdict"] == "starts_clean"
