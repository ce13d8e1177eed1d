"""Network shares, the files that desktops leave on them, and wrong files in place of small ones."""

import ctypes
import errno
import fcntl
import json
import os
import shutil
import stat
from types import SimpleNamespace

import click
import pytest
from support import database_help as help_
from support.sent_evidence import run_inspector

from cursus.cli import storage
from cursus.cli.files import read_file
from cursus.formats.recovery import expectations
from cursus.host import user_files
from cursus.storage.disk.durable import Durable


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(help_.log_dir("damaged-cut-at-4096"), tmp_path / "data")


def fail_to_sync_directories(monkeypatch, number):
    real = os.fsync

    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(number, os.strerror(number))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.slow
def test_tools_write_to_a_share_that_cannot_sync_directories(data, monkeypatch, capsys):
    fail_to_sync_directories(monkeypatch, errno.EINVAL)
    run_inspector(capsys, "salvage", data, "--topic", "visits", "-o", "saved")
    assert json.loads((data.parent / "saved/salvage.json").read_text())["only_topic"] == "visits"
    assert run_inspector(capsys, "build", data, "-o", "logs.db")[0] == 0
    os.mkdir("out")
    (data.parent / "out/.DS_Store").touch()
    assert run_inspector(capsys, "export", "logs.db", "-o", "out")[0] == 0
    for name in (
        "exports/.DS_Store",
        "exports/.nfs0001",
        "exports/._a.parquet",
        "topics/._a.parquet",
    ):
        (data.parent / "out" / name).write_bytes(b"\0\5\x16\7")
    sql = "select count(distinct broker) as n from topics"
    code, out, _ = run_inspector(capsys, "fleet", "query", "out", "--sql", sql, "--json")
    assert (code, json.loads(out)) == (0, [{"n": 1}])
    with pytest.raises(OSError, match="Invalid argument"):
        Durable().sync_directory(str(data))


def test_a_failing_disk_is_still_an_error(tmp_path, monkeypatch):
    fail_to_sync_directories(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        user_files.sync_folder(tmp_path)


def test_an_orphan_is_archived_on_nfs(data, monkeypatch):
    real = fcntl.flock

    def flock(descriptor, how):
        if how & fcntl.LOCK_EX and not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        real(descriptor, how)

    def renameat2(*_):
        ctypes.set_errno(errno.EINVAL)
        return -1

    monkeypatch.setattr(fcntl, "flock", flock)
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(renameat2=renameat2))
    fail_to_sync_directories(monkeypatch, errno.EINVAL)
    (data / ".cursus.lock").touch()
    shutil.copytree(data / "visits", data / "old")
    words = "orphan archive --log-dir data --archive-dir moved --topic old"
    assert storage.main(words.split()) == 0
    assert not (data / "old").exists()
    assert sorted(os.listdir("moved/old")) == sorted(os.listdir("data/visits"))


def test_a_report_in_a_folder_is_read_or_named(data, capsys, caplog):
    reports = {}
    for kind in ("manifest", "consumer-metadata", "orphan"):
        storage.main([kind, "inspect", "--log-dir", "data"])
        reports[kind] = capsys.readouterr().out
    os.mkdir("sent")
    for name, text in {
        "inventory.out": reports["manifest"],
        "orphans": reports["orphan"],
        "cut.json": reports["consumer-metadata"][:-20],
        "after-a-prompt.txt": "$ cursus-storage orphan inspect\n" + reports["orphan"],
        "broker.log": "started\n",
    }.items():
        (data.parent / "sent" / name).write_text(text)
    assert run_inspector(capsys, "build", "sent", "-o", "sent.db")[0] == 0
    assert ("visits",) in help_.rows("sent.db", "select topic from topics")
    named = [os.path.basename(item.message.split(": ")[2]) for item in caplog.records]
    assert named == ["after-a-prompt.txt", "cut.json"]


def test_a_large_wrong_file_is_refused_unread(tmp_path):
    with open(tmp_path / "segment", "wb") as file:
        file.truncate(2 << 30)
    with pytest.raises(click.UsageError, match="segment: the file is larger than 1 GiB"):
        read_file(str(tmp_path / "segment"), lambda _: pytest.fail("the file was read"))


def test_a_pipe_has_the_same_limit():
    with (
        os.popen("yes 2> /dev/null") as pipe,
        pytest.raises(ValueError, match="larger than 1 MiB"),
    ):
        user_files.read_limited(f"/dev/fd/{pipe.fileno()}", user_files.SETTINGS_BYTES)


def test_the_expectations_of_ten_thousand_topics_open(tmp_path):
    topics = tuple(expectations.ExpectedTopic(f"{n:0249}", 4) for n in range(10_000))
    text = expectations.encode(expectations.Expectations(topics)).decode()
    (tmp_path / "expect.json").write_text(text, "utf-16")
    assert read_file(str(tmp_path / "expect.json"), expectations.decode).topics == topics
