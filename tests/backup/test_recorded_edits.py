"""The commands that work on a stopped broker's files add to the history of operations."""

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.repairs import FIRST, SECOND, change, here, made, open_storage, repair
from support.rides import translating

from cursus import layout
from cursus.backup import replace_install
from cursus.backup.staging import back_up
from cursus.cli import storage
from cursus.cli.main import main
from cursus.formats import history
from cursus.formats.record import Record
from cursus.host.access import Account
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures

HISTORY = Path("log/restores+history.jsonl")
RESTORE = "replace --log-dir log --with fresh --archive before --execute"
ARCHIVE_ORPHAN = ["orphan", "archive", "--log-dir=log", "--archive-dir=orphans", "--topic=stray"]


@pytest.fixture(autouse=True)
def operator(monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ada")


def cursus(words):
    return CliRunner().invoke(main, words.split(), catch_exceptions=False).exit_code


def read_lines(*kinds):
    """Return these lines with relative paths, and without their time and actor."""
    text = HISTORY.read_text().replace(f"{os.getcwd()}/", "") if HISTORY.exists() else ""
    lines = [it for it in map(json.loads, text.splitlines()) if it["kind"] in kinds]
    for line in lines:
        assert line.pop("by") == {"account": Account.current().name, "sudo_user": "ada"}
        assert line.pop("at", None) or line.pop("restored_at")
    return lines


def read_details(kind):
    return [(it["topic"], it.get("partition"), it["details"]) for it in read_lines(kind)]


def make_orphan():
    with open_storage("other") as other:
        other.create_topic("stray", {"partitions": 1})
        other.publish("stray", 0, [Record(payload=b"1")])
    os.rename("other/stray", "log/stray")


@pytest.mark.slow
def test_a_repair_is_recorded_once_and_survives_a_rebuild():
    change(FIRST, 3)
    SECOND.unlink()
    assert repair("--log-dir log --from fresh")[0] == 0
    assert read_lines("repair") == []
    assert repair()[0] == repair()[0] == 0
    repairs = [
        ("orders", 0, {"records": 10, "source": "fresh", "offsets": [[10, 19]]}),
        ("orders", 0, {"records": 1, "source": "fresh", "archive": "archive", "offsets": [[3, 3]]}),
    ]
    assert read_details("repair") == repairs
    Path("log", layout.MANIFEST).write_text("{")
    assert repair("--log-dir log --from fresh --execute --accept-loss")[0] == 0
    assert read_details("repair") == repairs
    assert [it["moved_groups"] for it in read_lines("rebuild")] == [0]


@pytest.mark.parametrize(
    ("changed", "arguments", "details"),
    [
        ([3, 4, 7], "orders 0 3-9", {"records": 3, "offsets": [[3, 4], [7, 7]]}),
        (range(10), "--unmatched", {"records": 10, "offsets": [[0, 9]]}),
    ],
)
def test_kept_records_are_recorded_once(changed, arguments, details):
    for number in changed:
        change(FIRST, number)
    assert cursus(f"keep-record log {arguments}") == cursus(f"keep-record log {arguments}") == 0
    assert read_details("records_kept") == [("orders", 0, details)]


@pytest.mark.parametrize("options", [[], ["--copy"]])
def test_an_archived_orphan_is_recorded_in_a_file_of_the_broker(options):
    make_orphan()
    HISTORY.unlink(missing_ok=True)
    for path in Path("log").rglob("*"):
        os.chown(path, os.geteuid() or 4321, os.getegid() or 4322)
    assert storage.main([*ARCHIVE_ORPHAN, *options, "--dry-run"]) == 0
    assert not HISTORY.exists()
    assert [storage.main([*ARCHIVE_ORPHAN, *options]) for _ in range(2)] == [0, 1]
    assert read_details("orphan_archived") == [("stray", None, {"archive": "orphans/stray"})]
    ours, manifest = HISTORY.stat(), Path("log", layout.MANIFEST).stat()
    assert (ours.st_uid, ours.st_gid, ours.st_mode) == (manifest.st_uid, manifest.st_gid, 0o100600)


@pytest.mark.slow
@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda it: os.symlink("../nothing", it)])
def test_a_history_that_is_no_file_stops_nothing(make, caplog):
    HISTORY.unlink(missing_ok=True)
    make(HISTORY)
    change(FIRST, 3)
    assert repair()[0] == 0
    change(FIRST, 4)
    assert cursus("keep-record log orders 0 4") == 0
    make_orphan()
    assert storage.main(ARCHIVE_ORPHAN) == 0
    assert caplog.text.count("operations are not recorded") == 3
    assert cursus(RESTORE) == 0
    assert len(read_lines("restore")) == 1
    assert os.listdir("log/restores+unreadable-1") == [HISTORY.name]
    assert not os.path.exists("nothing")


@pytest.mark.slow
def test_no_restore_deletes_or_overwrites_an_unusable_history(capsys):
    for number in "12":
        HISTORY.unlink(missing_ok=True)
        HISTORY.symlink_to(number)
        assert not run(["query", "log", "--sql", "select count(*) from records"])
        assert "may be incomplete" not in capsys.readouterr().err
        assert cursus(RESTORE.replace("before", f"before-{number}")) == 0
    assert [os.readlink(f"log/restores+unreadable-{it}/{HISTORY.name}") for it in "12"] == [*"12"]
    back_up("log", "later")
    assert [it.name for it in Path("later").glob("restores*")] == [HISTORY.name]
    assert not run(["verdict", "log", "--strict"])


def move_groups():
    """Since the backup, "billing" has read on, "gone" was deleted, and "late" has begun."""
    with open_storage() as log:
        for group in ("gone", "idle"):
            log.register_group(group, "orders", 1)
            log.commit_offsets(group, "orders", {0: 2})
    back_up("log", "later")
    with open_storage() as log:
        log.delete_group("gone")
        log.register_group("late", "orders", 1)
        log.commit_offsets("late", "orders", {0: 5})
        log.commit_offsets("billing", "orders", {0: 25})


@pytest.mark.slow
@pytest.mark.parametrize("stop", [None, "copy_into_guard", "move_into_place"])
def test_a_restore_records_the_groups_that_it_moves_also_after_an_interruption(stop, monkeypatch):
    move_groups()
    command = RESTORE.replace("fresh", "later")
    if stop:
        with monkeypatch.context() as patch:
            patch.setattr(replace_install, stop, lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                cursus(command)
    assert cursus(command) == cursus(command) == 0
    assert [
        (it["group"], it["topic"], it["old"], it["new"]) for it in read_lines("group_moved")
    ] == [
        ("billing", "orders", {"0": 25}, {"0": 8}),
        ("gone", "orders", {"0": None}, {"0": 2}),
        ("late", "orders", {"0": 5}, {"0": None}),
    ]
    restore, *moves = map(json.loads, HISTORY.read_text().splitlines()[-4:])
    assert (restore["moved_groups"], {it["at"] for it in moves}) == (3, {restore["restored_at"]})


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["all", "directory", "log", "tail"])
def test_the_moves_are_unknown_if_commits_are_lost(loss):
    move_groups()
    commits = Path("log", layout.INTERNAL_TOPIC)
    log = next(it for it in commits.glob("*.log") if b'"offset":25' in it.read_bytes())
    match loss:
        case "all":
            shutil.rmtree("log")
            os.mkdir("log")
        case "directory":
            shutil.rmtree(commits)
        case "log":
            log.unlink()
        case "tail":
            os.truncate(log, log.stat().st_size - 10)
    assert cursus(RESTORE) == 0
    assert ["moved_groups" in it for it in read_lines("restore", "group_moved")] == [False]


@pytest.mark.slow
def test_a_full_history_keeps_the_restore_and_its_count_shows_the_cut(monkeypatch):
    def list_many(old, archive, new, at, by):
        names = (f"{number:05}".ljust(200, "x") for number in range(10_000))
        return [history.Operation(at, "group_moved", "orders", group=it, by=by) for it in names]

    monkeypatch.setattr("cursus.backup.restore_line.list_moved_groups", list_many)
    path = Path("fresh", HISTORY.name)
    path.unlink(missing_ok=True)
    path.write_bytes((b'{"kind":"other"}'.ljust(1023) + b"\n") * 7000)
    assert cursus(RESTORE) == 0
    assert [it["moved_groups"] for it in read_lines("restore")] == [10_000]
    assert 2_000 < len(read_lines("group_moved")) < 4_000


@pytest.mark.slow
@pytest.mark.parametrize("has_history", [True, False])
def test_a_translation_has_only_the_history_of_its_source(has_history):
    change(FIRST, 3)
    assert repair()[0] == 0
    if not has_history:
        HISTORY.unlink()
    with translating():
        assert not run(["recover", "log", "-o", "new"])
    copy = Path("new", HISTORY.name)
    assert copy.read_bytes() == HISTORY.read_bytes() if has_history else not copy.exists()
