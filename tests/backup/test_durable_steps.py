"""Each step of a backup, a replacement and the move of an orphan is durable before the next begins.

``tests/campaigns/crash/test_replace.py`` shows that this order survives every power failure.
"""

import os
import shutil
from pathlib import Path

import pytest
from support.replaced_directories import LOCK, LOG, here, publish
from support.sync_watch import SyncWatch

from cursus import layout
from cursus.backup import staging, trees
from cursus.backup.archive import Archive, move_by_copy
from cursus.backup.guard import Guard
from cursus.backup.replace import replacement
from cursus.cli import storage
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.host.attributes import Attributes
from cursus.storage.disk.durable import Durable

__all__ = ["here"]  # a fixture

LOG_GUARD, ARCHIVE_GUARD = f"log/{layout.GUARD}", f"archive/{layout.GUARD}"
SEGMENT = layout.GUARD_SEGMENT


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Few files, because the watch reads the status of each at every step."""
    root = tmp_path_factory.mktemp("made")
    publish(root / "log", "orders", 1, create=True)
    for path in (root / "log" / layout.INTERNAL_TOPIC).iterdir():
        if path.suffix != ".log":
            path.unlink()
    staging.back_up(str(root / "log"), str(root / "backup"))
    return root


@pytest.fixture
def watch(here, monkeypatch):
    return SyncWatch(here, monkeypatch)


class Killed(BaseException):
    pass


def killed_before_sync_of(path):
    """A disk on which the process dies at the first sync after ``path`` has appeared."""

    def observe(operation):
        if operation.kind == "sync_directory" and os.path.exists(path):
            raise Killed

    return Durable(observe)


def replace(disk=None):
    with replacement("log", "backup", "archive", disk=disk or Durable()) as checked:
        checked.execute()


def archive_orphan(archive_dir, *options):
    words = ["--log-dir", "log", "--archive-dir", archive_dir, "--topic", "orphan", *options]
    assert storage.main(["orphan", "archive", *words]) == 0


def test_a_backup_is_durable_before_it_gets_its_name(watch, monkeypatch):
    unsynced = []

    def rename(*arguments, real=staging.rename_exclusively):
        unsynced.append(watch.unsynced("*/copy*"))
        real(*arguments)

    monkeypatch.setattr(staging, "rename_exclusively", rename)
    monkeypatch.setattr(staging, "_remove_staging", lambda _: unsynced.append(watch.unsynced(".")))
    staging.back_up("log", "new")
    assert unsynced == [set(), set()]


def test_a_replacement_by_copy_makes_each_step_durable_before_the_next(watch, monkeypatch):
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    replace()
    before = watch.unsynced_before
    # 1: the archive and its guard
    assert before("mkdir", ARCHIVE_GUARD) == set()
    assert before("create", f"{ARCHIVE_GUARD}/{SEGMENT}") == set()
    assert before("mkdir", f"archive/{layout.INTERNAL_TOPIC}") == set()
    # 2: the copies, and the seal
    assert before("create", f"{ARCHIVE_GUARD}/copying") == set()
    assert before("rename", f"archive/{LOG}", "*/copying") == set()
    assert before("unlink", f"{ARCHIVE_GUARD}/{SEGMENT}") == set()
    assert before("unlink", f"{ARCHIVE_GUARD}/{layout.GUARD_RECORD}", ARCHIVE_GUARD) == set()
    # 3 and 4: the guard of the log directory, and the removal of the originals
    assert before("mkdir", LOG_GUARD) == set()
    assert before("unlink", "log/*") == set()
    assert before("rmdir", "log/*") == set()
    # 5 to 8: the new files
    assert before("mkdir", f"{LOG_GUARD}/copying") == set()
    assert before("rename", f"{LOG_GUARD}/new") == set()
    assert before("mkdir", f"log/{layout.INTERNAL_TOPIC}") == set()
    emptied = {f"{LOG_GUARD}/new{name}" for name in ("", "/orders", f"/{layout.INTERNAL_TOPIC}")}
    assert before("unlink", f"{LOG_GUARD}/{SEGMENT}") == emptied
    assert watch.unsynced() == set()


def test_a_rerun_syncs_the_guard_before_it_moves_the_first_file(watch):
    with pytest.raises(Killed):
        replace(killed_before_sync_of(f"{LOG_GUARD}/{SEGMENT}"))
    assert watch.unsynced() == {LOG_GUARD}
    replace()
    assert watch.unsynced_before("rename", "archive/*.log", LOG_GUARD) == set()


def test_a_resumed_archive_syncs_the_guard_that_it_finds(here, watch):
    def begin(disk):
        archive = Archive(disk, f"{here}/log", f"{here}/archive", {}, lambda _: True, resumed=True)
        archive.begin(Attributes(disk, None), rename=True)

    with pytest.raises(Killed):
        begin(killed_before_sync_of(f"{ARCHIVE_GUARD}/{SEGMENT}"))
    assert watch.unsynced() == {ARCHIVE_GUARD}
    begin(Durable())
    assert watch.unsynced() == set()


def test_the_new_arguments_of_a_guard_are_durable(watch):
    guard, attributes = Guard(Durable(), "log"), Attributes(Durable(), None)
    guard.arm(ReplaceRecord("copy", "/log", "/archive"), attributes)
    guard.rewrite(ReplaceRecord("copy", "/log", "/elsewhere"), attributes)
    assert watch.unsynced() == set()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_the_owner_of_a_new_lock_file_is_durable(here, watch):
    (here / "log" / LOCK).unlink()
    for path in ("log", *Path("log").rglob("*")):
        os.chown(path, 65534, 65534)
    here.chmod(0o755)
    replace()
    assert watch.unsynced_before("mkdir", "archive", f"log/{LOCK}*") == set()


def test_outdated_copies_are_durably_gone_before_their_guard_is_replaced(watch):
    paths = os.path.abspath("log/orders"), os.path.abspath("archive")
    with pytest.raises(Killed):
        move_by_copy(*paths, dry_run=False, disk=killed_before_sync_of("archive/partition_0.hwm"))
    watch.forget_steps()
    move_by_copy(*paths, dry_run=False)
    assert watch.unsynced_before("unlink", f"{ARCHIVE_GUARD}/{SEGMENT}", "archive") == set()


def test_the_copy_of_an_orphan_and_its_path_are_durable_before_it_is_deleted(here, monkeypatch):
    shutil.copytree("log/orders", "log/orphan")
    watch = SyncWatch(here, monkeypatch)
    archive_orphan("new/archive", "--copy")
    assert watch.unsynced_before("unlink", "log/orphan/*") == set()
    assert watch.unsynced() == set()


def test_the_path_to_a_new_archive_is_as_durable_as_the_move_of_an_orphan(here, monkeypatch):
    shutil.copytree("log/orders", "log/orphan")
    watch = SyncWatch(here, monkeypatch)
    archive_orphan("new/archive")
    assert watch.unsynced() == set()
