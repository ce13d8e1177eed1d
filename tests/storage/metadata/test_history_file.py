"""The writer of the history of operations never fails its caller, and changes no other file."""

import errno
import os
import stat
from datetime import UTC, datetime

import pytest
from support.sync_watch import SyncWatch

from cursus.formats import history
from cursus.formats.history import Operation
from cursus.storage.disk.durable import Durable
from cursus.storage.metadata.history_file import HistoryFile

NAME = "restores+history.jsonl"
DELETION = [Operation(datetime(2027, 1, 5, tzinfo=UTC), "topic_deleted", "orders")]
LINE = b'{"at":"2027-01-05T00:00:00Z","kind":"topic_deleted","topic":"orders"}\n'


@pytest.fixture
def writer(tmp_path):
    return HistoryFile(Durable(), str(tmp_path))


def test_a_deleted_history_begins_again_as_a_private_file(tmp_path, writer):
    writer.append(DELETION, is_durable=False)
    (tmp_path / NAME).unlink()
    writer.sync()
    writer.append(DELETION * 2)
    assert (tmp_path / NAME).read_bytes() == LINE + LINE
    assert stat.S_IMODE((tmp_path / NAME).stat().st_mode) == 0o600
    assert writer.problem is None


def test_a_line_does_not_continue_a_torn_tail(tmp_path, writer):
    (tmp_path / NAME).write_bytes(b'{"at":"20')
    writer.append(DELETION)
    assert (tmp_path / NAME).read_bytes() == b'{"at":"20\n' + LINE


def test_a_hard_linked_backup_does_not_change(tmp_path, writer):
    writer.append(DELETION, is_durable=False)
    os.link(tmp_path / NAME, tmp_path / "backup")
    writer.sync()
    writer.append(DELETION)
    assert (tmp_path / "backup").read_bytes() == LINE
    assert (tmp_path / NAME).read_bytes() == LINE + LINE


@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, lambda path: os.symlink("other", path)])
def test_something_else_with_that_name_causes_one_warning(tmp_path, writer, caplog, make):
    (tmp_path / "other").write_bytes(b"untouched\n")
    make(tmp_path / NAME)
    writer.append(DELETION)
    writer.append(DELETION)
    assert caplog.messages == [
        f"operations are not recorded in {tmp_path}/{NAME}: it is not a regular file"
    ]
    assert (tmp_path / "other").read_bytes() == b"untouched\n"


@pytest.mark.parametrize("kind", ["create", "write", "fsync"])
def test_the_writer_works_again_after_a_full_disk(tmp_path, kind):
    failing = {kind}

    def observe(operation):
        if operation.kind in failing:
            raise OSError(errno.ENOSPC, "No space left on device")

    writer = HistoryFile(Durable(observe), str(tmp_path))
    writer.append(DELETION)
    assert "No space left on device" in writer.problem
    failing.clear()
    writer.append(DELETION)
    assert writer.problem is None
    assert (tmp_path / NAME).read_bytes() == (LINE + LINE if kind == "fsync" else LINE)


def test_lines_are_synced_at_once_or_on_request(tmp_path, writer, monkeypatch):
    watch = SyncWatch(tmp_path, monkeypatch)
    writer.append(DELETION, is_durable=False)
    assert watch.unsynced() == {".", NAME}
    writer.sync()
    assert watch.unsynced() == set()
    (tmp_path / NAME).unlink()
    writer.append(DELETION)
    assert watch.unsynced() == set()


def test_a_full_history_is_replaced_atomically(tmp_path, writer, monkeypatch):
    long_line = b'{"at":"2026-01-01T00:00:00Z","kind":"topic_created"}'.ljust((1 << 20) - 1) + b"\n"
    (tmp_path / NAME).write_bytes(long_line * 8)
    (tmp_path / f"{NAME}.compacting").write_bytes(b"left by a crash")
    watch = SyncWatch(tmp_path, monkeypatch)
    writer.append(DELETION)
    kinds = [it.kind for _, it in history.decode((tmp_path / NAME).read_bytes())]
    assert kinds == ["forgotten", *["topic_created"] * 2, "topic_deleted"]
    # The directory looks unchanged if the new file gets the inode of the leftover.
    assert watch.unsynced_before("rename", NAME) - {"."} == set()
    assert (watch.unsynced(), os.listdir(tmp_path)) == (set(), [NAME])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_gives_a_new_history_to_the_owner_of_the_manifest(tmp_path, writer):
    (tmp_path / "__topic_metadata.json").touch()
    os.chown(tmp_path / "__topic_metadata.json", 1234, 5678)
    writer.append(DELETION)
    status = (tmp_path / NAME).stat()
    assert (status.st_uid, status.st_gid) == (1234, 5678)
