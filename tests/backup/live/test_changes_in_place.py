"""A broker or a command that changes a live copy warns first, and never runs beside an update."""

import json
import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from backup.live.conftest import read_numbers
from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live import directory
from cursus.broker import machine
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.evidence import live_copy
from cursus.evidence.fs.directory_lock import lock_folder
from cursus.storage.disk.locks import StorageLockedError

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(live_copy, "UPDATE_WAIT_SECONDS", 0)
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)


def start_and_get_warning(path, caplog):
    caplog.clear()
    with BlockingRuntime.start(str(path)) as runtime:
        assert runtime.ready
    (warning,) = [it.message for it in caplog.records if it.levelname == "WARNING"]
    assert f"{path} is a live copy" in warning
    return warning


def test_a_broker_starts_with_a_warning_whose_command_restores_the_other_side(shop, caplog):
    shop.stop(signal.SIGKILL)
    (command,) = re.findall("`(.*)`", start_and_get_warning(shop.backup, caplog))
    assert f"--with {shop.folder}/a/backup " in command
    shop.run(f"mkdir LOG_DIR; {command}; {command} --execute")
    assert read_numbers(shop.root / "LOG_DIR") == shop.sent["orders"]
    # The first side is no longer one to fall back on.
    assert "no other side" in start_and_get_warning(shop.folder / "a/backup", caplog)


def test_a_half_updated_side_is_not_named(shop, caplog):
    (shop.folder / "a" / live_copy.STATE).unlink()
    warning = start_and_get_warning(shop.backup, caplog)
    assert "a/backup" not in warning
    assert "`cursus replace`" in warning


@pytest.mark.parametrize("is_first", [False, True])
def test_a_broker_is_refused_while_an_update_runs(is_first, shop, monkeypatch):
    if is_first:
        (shop.root / "new").mkdir()
        shop.copy = type(shop.copy)(str(shop.logs), str(shop.root / "new"))
    switch_to = directory.CopyDirectory.switch_to

    def start_and_switch(self, side):
        with pytest.raises(StorageLockedError, match="an update is running"):
            BlockingRuntime.start(str(side / "backup" if is_first else shop.backup))
        switch_to(self, side)

    monkeypatch.setattr(directory.CopyDirectory, "switch_to", start_and_switch)
    shop.copy.update()
    monkeypatch.undo()
    shop.copy.update()


def test_no_update_runs_once_a_start_has_begun(shop, monkeypatch, caplog):
    lock_log_directory, side = machine.lock_log_directory, shop.backup.resolve()

    def update_and_lock(log_dir):
        assert "is a live copy" in caplog.text
        with pytest.raises(directory.CopyInUseError):
            shop.copy.update()
        return lock_log_directory(log_dir)

    monkeypatch.setattr(machine, "lock_log_directory", update_and_lock)
    with BlockingRuntime.start(str(shop.backup)), pytest.raises(BackupError, match="has used"):
        shop.copy.update()
    assert shop.backup.resolve() == side


def test_a_start_waits_for_an_update_that_ends_soon(shop, monkeypatch, caplog):
    monkeypatch.setattr(live_copy, "UPDATE_WAIT_SECONDS", 60)
    (update := lock_folder(shop.folder)).__enter__()

    def finish_update(_seconds):
        monkeypatch.undo()
        shop.copy.directory.switch_to(shop.folder / "a")
        update.__exit__(None, None, None)

    monkeypatch.setattr(live_copy.time, "sleep", finish_update)
    assert "/b/backup" in start_and_get_warning(shop.backup, caplog)


def test_the_orphan_archive_warns_beside_its_usual_report(shop, capsys):
    shutil.copytree(shop.backup / "prices", shop.backup / "old")
    words = ["orphan", "archive", "--log-dir", str(shop.backup), "--topic", "old"]
    words += ["--archive-dir", str(shop.root / "archive")]
    with lock_folder(shop.folder):
        assert storage.main([*words, "--dry-run"]) == 0
        assert f"warning: {shop.backup} is a live copy" in capsys.readouterr().err
        assert storage.main(words) == 1
        assert "an update is running" in capsys.readouterr().err
    assert storage.main(words) == 0
    output = capsys.readouterr()
    assert list(json.loads(output.out)) == ["changed", "committed", "source", "destination"]
    assert f"--with {shop.folder}/a/backup " in output.err


def test_keep_record_warns_on_a_copy_that_it_does_not_refuse(shop):
    command = "cursus keep-record live/current/backup --unmatched"
    assert "warning" not in shop.run(command, allowed=[1])
    (shop.backup / layout.LOG_DIR_LOCK).touch()
    assert "warning: live/current/backup is a live copy" in shop.run(command)


def test_the_updates_go_on_after_hard_links_were_separated(shop):
    shop.stop()
    shop.run("cp -al logs linked; cursus-storage links separate --log-dir logs")
    assert not os.path.samefile(shop.logs / layout.JOURNAL, shop.root / "linked" / layout.JOURNAL)
    shop.start()
    shop.send("orders", 2)
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_no_update_overwrites_the_side_of_a_first_update_that_a_broker_has_used(shop):
    shop.run(f"rm -rf live/current live/b; touch live/a/backup/{layout.LOG_DIR_LOCK}")
    assert "a broker or a repair has used" in shop.run(
        "cursus backup --log-dir logs --update live", [1]
    )


def test_the_manual_moves_a_used_copy_with_its_later_records(shop, caplog):
    shop.stop()
    own_dir, shop.logs = shop.logs, shop.backup
    shop.start()
    shop.send("orders", 2)
    shop.stop()
    warning = start_and_get_warning(shop.backup, caplog)
    assert ("a/backup" in warning, "has already run on it" in warning) == (False, True)
    manual = Path(__file__).parents[3].joinpath("docs/rare-repairs.md").read_text()
    section = manual.partition("## A broker has started on a live copy")[2].partition("\n## ")[0]
    commands = "\n".join(re.findall("^    (.*)", section, re.MULTILINE))
    (shop.backup / layout.CHECKSUM_LIST).unlink()
    shop.run(f"rm -rf {own_dir}; mkdir logs; copy=live dir=logs\n{commands}")
    assert read_numbers(own_dir) == shop.sent["orders"]
