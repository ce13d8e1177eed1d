"""A log directory with two backups, for the tests of `cursus repair`.

``log`` has 30 orders in three segments, of which the group "billing" has read 8. The backup
``fresh`` has all of them, and ``old`` the first 15.
"""

import errno
import os
import shlex
import subprocess
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.backup.repair import inspector
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log_settings import LogSettings
from inspect_db.recovery.repair_child import open_inspector

FIRST, SECOND, ACTIVE = (Path("log/orders", layout.segment_log(0, base)) for base in (0, 10, 20))
WHOLE = "--log-dir log --from fresh --archive archive --execute"


@contextmanager
def open_storage(log_dir="log", now_ns=time.time_ns, **settings):
    log = LogSettings(log_index_size_bytes=512, log_min_cleanable_dirty_ratio=0.01, **settings)
    machine = replace(this_machine(), compact=compact_copies, now_ns=now_ns)
    with BlockingRuntime.start(str(log_dir), Settings(log=log), machine) as runtime:
        yield runtime.storage


def make_value(number):
    return (b"order-%02d" % number).ljust(1000, b".")


def send(storage, numbers):
    for number in numbers:
        if number in {10, 20}:
            storage.partition("orders", 0).roll()
        storage.publish("orders", 0, [Record(payload=make_value(number))])


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    root = tmp_path_factory.mktemp("made")
    with open_storage(root / "log") as storage:
        storage.create_topic("orders", {"partitions": 1})
        storage.register_group("billing", "orders", 1)
        storage.commit_offsets("billing", "orders", {0: 8})
        send(storage, range(15))
    back_up(str(root / "log"), str(root / "old"))
    with open_storage(root / "log") as storage:
        send(storage, range(15, 30))
    back_up(str(root / "log"), str(root / "fresh"))
    return root


@pytest.fixture(autouse=True)
def here(made, tmp_path, monkeypatch):
    subprocess.run(["cp", "-aT", made, tmp_path], check=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    yield tmp_path
    subprocess.run(["chmod", "-R", "u+rwX", tmp_path], check=True)


def overwrite(path, position, data):
    """Change bytes as a disk does, so the file keeps its time and mode."""
    status = path.stat()
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)
    path.chmod(status.st_mode)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def change(path, number):
    """Change one byte in the value of an order, and return its position."""
    position = path.read_bytes().index(make_value(number)) + 50
    overwrite(path, position, b"!")
    return position


def zero_block(path):
    """In a segment of ten orders, this hits the fourth to the eighth."""
    overwrite(path, 4096, bytes(4096))


def forbid_links(monkeypatch):
    """As if the archive were on another file system."""

    def fail(*_, **__):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    monkeypatch.setattr(os, "link", fail)


def read_files(root):
    """Return the content, time and mode of each file but the lock, which a command may create."""
    paths = (it for it in Path(root).rglob("*") if it.is_file() and it.name != layout.LOG_DIR_LOCK)
    return {
        str(it.relative_to(root)): (it.read_bytes(), it.stat().st_mtime_ns, it.stat().st_mode)
        for it in paths
    }


def read_data_files(root):
    """Return the files that a repair must restore, so without the history that it extends."""
    return {name: it for name, it in read_files(root).items() if name != layout.RESTORE_HISTORY}


def read_bytes(root):
    return {name: content for name, (content, _, _) in read_data_files(root).items()}


def without_child():
    """Run the inspector in this process, which saves its start and lets patches reach it."""
    return patch.object(inspector, "start_inspector", open_inspector)


def repair(words=WHOLE):
    """Return the exit code, and the output on one line with relative paths."""
    with without_child():
        result = CliRunner().invoke(main, ["repair", *shlex.split(words)], catch_exceptions=False)
    return result.exit_code, " ".join(result.output.split()).replace(f"{os.getcwd()}/", "")


def assert_refused(text, words=WHOLE, status=1):
    before = read_files("."), sorted(os.listdir())
    found, said = repair(words)
    assert (found, text in said) == (status, True), said
    assert (read_files("."), sorted(os.listdir())) == before
