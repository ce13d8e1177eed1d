"""The verdict prints `cursus repair` with the user's backups, and says what it will do."""

import os
import shutil
from pathlib import Path

import pytest
from support.repairs import (
    ACTIVE,
    FIRST,
    SECOND,
    change,
    here,
    made,
    open_storage,
    overwrite,
    read_bytes,
    send,
    zero_block,
)
from support.rides import ONE_COMMAND, figures, follow, kinds, list_programs, verdict_document

from cursus.backup.staging import back_up
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures


@pytest.fixture
def show(capsys):
    def run_verdict(words):
        status = run(["verdict", *words.split()])
        return status, " ".join(capsys.readouterr().out.split()).replace(f"{os.getcwd()}/", "")

    return run_verdict


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "kind", "records", "status"),
    [
        (lambda: change(SECOND, 12), "damaged_bytes", 1, 4),
        (lambda: zero_block(SECOND), "damaged_bytes", 5, 5),
        (SECOND.unlink, "missing", 10, 4),
        (lambda: os.truncate(ACTIVE, 5000), "missing", 6, 4),
    ],
)
def test_the_steps_repair_and_let_applications_run(show, damage, kind, records, status):
    damage()
    document = verdict_document("log", "fresh")
    assert list_programs(document) == ONE_COMMAND
    assert set(kinds(document)) == {kind}
    assert figures(document) == {("orders", "recoverable"): ("exact", records)}
    found, text = show("log --fill-from old --fill-from fresh")
    assert (found, "applications that retry can keep running" in text) == (status, True)
    assert "cursus repair --log-dir log --from old --from fresh --execute" in text
    assert document["remedy"] == "in_place"


def test_a_changed_record_stays_among_the_differences(show):
    position = change(SECOND, 12)
    back_up("log", "suspect")  # it does not differ from the directory
    (difference,) = verdict_document("log", "fresh", "suspect")["differences"]
    assert difference == {
        **{"topic": "orders", "partition": 0, "offset": 12, "position": position},
        **{"path": str(SECOND.relative_to("log")), "copy": os.path.abspath("fresh")},
        **{"replaced": True, "reason": None},
    }
    assert "The repair takes the backup's record." in show("log --fill-from fresh")[1]


@pytest.mark.slow
def test_beside_a_running_broker_no_second_verdict_is_needed():
    with open_storage():
        zero_block(SECOND)
        document = verdict_document("log", "fresh")
        first_without_backup = verdict_document("log")["way_out"][0]
    assert list_programs(document) == ONE_COMMAND
    assert first_without_backup["text"].startswith("Look for a backup")


def test_a_backup_without_every_damaged_record_leads_to_a_rebuild():
    zero_block(SECOND)
    assert verdict_document("log", "old")["remedy"] == "rebuild"


def test_a_backup_with_records_that_the_checksums_lack_leads_to_a_rebuild():
    os.truncate(ACTIVE, 5000)
    os.truncate(ACTIVE.with_suffix(".crc"), 7 * 12)
    document = verdict_document("log", "fresh")
    assert document["remedy"] == "rebuild"
    assert figures(document)["orders", "recoverable"] == ("exact", 6)


def test_a_group_that_has_passed_the_damage_gets_a_figure_and_a_warning(show):
    with open_storage() as storage:
        storage.commit_offsets("billing", "orders", {0: 25})
    os.truncate(SECOND, 0)
    assert figures(verdict_document("log", "fresh"))["billing", "never_read"] == ("at_most", 10)
    assert '"billing" (offsets 10 to 19 of orders/0)' in show("log --fill-from fresh")[1]


def test_after_a_kill_a_repaired_end_is_not_called_whole(show):
    Path("log/orders/partition_0.hwm").write_text("22\n")
    os.truncate(ACTIVE, 5000)
    document = verdict_document("log", "fresh")
    assert figures(document)["orders", "possibly_missing"] == ("unknown", None)
    assert "the last records of orders/0 may be lost" in show("log --fill-from fresh")[1]


@pytest.mark.slow
def test_an_archive_needs_no_unpacking():
    before = SECOND.read_bytes()
    zero_block(SECOND)
    document = verdict_document("log", shutil.make_archive("fresh", "gztar", "fresh"))
    assert (document["remedy"], list_programs(document)) == ("rebuild", ONE_COMMAND)
    follow(document)
    assert SECOND.read_bytes() == before


def test_a_command_that_a_step_shows_is_not_offered_again(show):
    change(SECOND, 12)
    assert show("log --all")[1].count("cursus keep-record") == 1


def test_an_archive_of_the_damaged_directory_gets_no_repair_step():
    zero_block(SECOND)
    shutil.make_archive("log", "gztar", "log")
    assert list_programs(verdict_document("log.tar.gz", "fresh")) == []


def test_only_a_rebuild_corrects_an_unchecked_record():
    change(FIRST, 3)
    SECOND.with_suffix(".crc").unlink()
    change(SECOND, 12)
    assert verdict_document("log", "fresh")["remedy"] == "rebuild"


@pytest.mark.slow
def test_a_rename_is_undone_before_the_repair():
    before = read_bytes("log")
    zero_block(SECOND)
    FIRST.rename(f"{FIRST}.bak")
    document = verdict_document("log", "fresh")
    assert figures(document) == {("orders", "recoverable"): ("exact", 15)}
    follow(document)
    assert read_bytes("log") == before


@pytest.mark.slow
def test_a_gap_that_no_backup_can_close_is_rebuilt_by_the_same_command():
    with open_storage() as storage:
        storage.partition("orders", 0).roll()
        send(storage, [30])
    before = FIRST.read_bytes()
    change(FIRST, 3)
    ACTIVE.unlink()
    document = verdict_document("log", "old")
    assert figures(document)["orders", "destroyed"] == ("exact", 10)
    assert list_programs(document) == ONE_COMMAND
    follow(document)
    assert (FIRST.read_bytes(), verdict_document("log")["verdict"]) == (before, "starts_clean")


@pytest.mark.slow
def test_a_rotated_file_is_moved_away():
    before = read_bytes("log")
    rotated = ACTIVE.read_bytes()[:5000]
    Path(f"{ACTIVE}.1").write_bytes(rotated)
    overwrite(ACTIVE, 0, bytes(5000))  # the broker has gone on writing at its old position
    follow(verdict_document("log", "fresh"))
    assert read_bytes("log") == before
    assert Path("log-rotated/orders", f"{ACTIVE.name}.1").read_bytes() == rotated
