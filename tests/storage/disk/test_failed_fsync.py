"""What a real file removes after a failed fsync, and what it keeps."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from support.failing_syncs import FailingSyncs

from cursus.storage.disk.durable import Durable, WriteUnavailableError
from cursus.storage.disk.failed_syncs import SyncFailedError


@pytest.fixture
def path(tmp_path):
    (tmp_path / "log").write_bytes(b"old")
    return tmp_path / "log"


def fail_fsync(disk: FailingSyncs, file, *also: str) -> SyncFailedError:
    disk.fail("log$", "fsync", *also)
    with pytest.raises(SyncFailedError, match="Input/output error") as raised:
        file.fsync()
    return raised.value


@pytest.mark.parametrize(
    ("calls", "left"),
    [
        ([], b"old"),
        ([("append", b"a"), ("append", b"b")], b"old"),
        ([("append", b"a"), ("fsync",), ("append", b"b")], b"olda"),
        ([("truncate", 1), ("append", b"abcd")], b"o"),
        ([("append", b"ab"), ("truncate", 4)], b"old"),
        ([("append", b"ab"), ("truncate", 1), ("append", b"c")], b"o"),
        ([("truncate", 5), ("overwrite", 3, b"a")], b"olda\0"),
        ([("append", b"a"), ("keep_appended",)], b"olda"),
    ],
)
def test_only_what_was_appended_since_the_last_good_fsync_is_removed(path, calls, left) -> None:
    disk = FailingSyncs()
    with Durable(disk).open(str(path)) as file:
        for name, *arguments in calls:
            getattr(file, name)(*arguments)
        error = fail_fsync(disk, file)
        assert (path.read_bytes(), file.size) == (left, len(left))
        assert (error.errno, error.is_unsafe) == (errno.EIO, False)
        with pytest.raises(WriteUnavailableError):
            file.fsync()


@pytest.mark.parametrize(("step", "left"), [("truncate", b"oldnew"), ("fsync", b"old")])
def test_a_file_is_unsafe_unless_the_removal_is_durable(path, step, left) -> None:
    disk = FailingSyncs()
    with Durable(disk).open(str(path)) as file:
        file.append(b"new")
        assert fail_fsync(disk, file, step).is_unsafe
    assert path.read_bytes() == left


def test_a_failed_sync_by_path_removes_nothing(path) -> None:
    disk = FailingSyncs()
    disk.fail("log$", "fsync")
    with pytest.raises(OSError, match="Input/output error"):
        Durable(disk).sync_file(str(path))
    assert path.read_bytes() == b"old"


# -- a thread that writes beside the fsync -------------------------------------------------


def test_a_good_fsync_does_not_cover_a_write_that_began_after_it(path, monkeypatch) -> None:
    disk = FailingSyncs()
    with Durable(disk).open(str(path)) as file, ThreadPoolExecutor(1) as writer:
        file.append(b"a")
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", lambda _: writer.submit(file.append, b"b").result(60))
            file.fsync()
        assert path.read_bytes() == b"oldab"
        fail_fsync(disk, file)
    assert path.read_bytes() == b"olda"


def test_a_write_that_the_removal_overtakes_is_refused(path) -> None:
    disk, has_begun, may_continue = FailingSyncs(), Event(), Event()

    def observe(operation) -> None:
        disk(operation)
        if operation.data == b"late":
            has_begun.set()
            may_continue.wait(60)

    with Durable(observe).open(str(path)) as file, ThreadPoolExecutor(1) as writer:
        file.append(b"a")
        write = writer.submit(file.append, b"late")
        assert has_begun.wait(60)
        fail_fsync(disk, file)
        may_continue.set()
        assert isinstance(write.exception(60), WriteUnavailableError)
    assert path.read_bytes() == b"old"


def test_the_removal_waits_for_a_write_that_is_in_the_kernel(path, monkeypatch) -> None:
    disk, has_begun, may_continue, pwrite = FailingSyncs(), Event(), Event(), os.pwrite

    def write_slowly(*arguments) -> int:
        has_begun.set()
        may_continue.wait(60)
        return pwrite(*arguments)

    class WatchedLock:
        """Lets the write continue as soon as another thread has to wait for it."""

        def __enter__(self) -> None:
            if lock.locked():
                may_continue.set()
            lock.acquire()

        def __exit__(self, *_exception: object) -> None:
            lock.release()

    with Durable(disk).open(str(path)) as file, ThreadPoolExecutor(1) as writer:
        file.append(b"a")
        lock, file._append_lock = file._append_lock, WatchedLock()
        monkeypatch.setattr(os, "pwrite", write_slowly)
        write = writer.submit(file.append, b"late")
        assert has_begun.wait(60)
        fail_fsync(disk, file)
        may_continue.set()
        assert write.result(60) == 4
    assert path.read_bytes() == b"old"
