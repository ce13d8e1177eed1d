"""Permissions and free space: facts about this account and this machine, not about the files."""

import fcntl
import json
import os
import shlex
import shutil
import subprocess
import sys

import pytest
from support.rides import ACTIVE, FIRST, files, follow, verdict_document

from cursus import layout
from cursus.formats.recovery import replace_record
from cursus.host import access
from inspect_db.cli.program import run


def take_away(logs, *names):
    """As after a copy by root. Another account can only take away its own right."""
    if os.geteuid() == 0:
        for path in {logs, *logs.rglob("*")} - {logs / name for name in names}:
            os.chown(path, 65534, 65534)
    for name in names:
        (logs / name).chmod((logs / name).stat().st_mode & 0o555 | 0o044)


@pytest.mark.parametrize("names", [[layout.JOURNAL], [ACTIVE, "carts", "rides", ".cursus.lock"]])
def test_the_offered_command_gives_the_broker_its_files(logs, history, names, capsys):
    take_away(logs, *names)
    document = verdict_document(logs)
    assert (document["verdict"], document["way_out"]) == ("starts_clean", [])
    (offer,) = document["offers"]
    assert offer["kind"] == "permissions"
    assert run(["verdict", "--strict", str(logs)]) == 0
    assert offer["command"] in capsys.readouterr().out
    subprocess.run(["sh", "-c", offer["command"]], check=True)
    for found in ((logs / name).stat() for name in names):
        assert (found.st_uid, found.st_mode & 0o600) == (logs.stat().st_uid, 0o600)
    assert files(logs) == files(history / "new")
    assert verdict_document(logs)["offers"] == []


@pytest.mark.parametrize("running", [False, True])
def test_a_new_volume_that_belongs_to_root_gets_its_chown(logs, running):
    if os.geteuid():
        pytest.skip("only root can give the files and their directory to different accounts")
    logs.chmod(0o755)
    for path in logs.rglob("*"):
        os.chown(path, 54321, 54321)
    with (logs / layout.LOG_DIR_LOCK).open() as lock:
        if running:
            fcntl.flock(lock, fcntl.LOCK_EX)
        (offer,) = verdict_document(logs)["offers"]
    assert "cannot create topics" in offer["text"]
    assert shlex.split(offer["command"]) == ["chown", "54321", str(logs)]
    # With fsGroup, the directory still belongs to root.
    os.chown(logs, 0, 54321)
    logs.chmod(0o2775)
    assert verdict_document(logs)["offers"] == []


def test_files_from_another_machine_are_given_to_the_owner_of_the_directory(logs):
    if os.geteuid():
        pytest.skip("only root can give the files and their directory to different accounts")
    os.chown(logs, 54321, 54321)
    for path in logs.rglob("*"):
        os.chown(path, 999_999, 999_999)
    (offer,) = verdict_document(logs)["offers"]
    assert offer["command"].startswith("chown -R -h 54321 ")


def test_a_broker_need_not_write_a_closed_segment(logs):
    take_away(logs, FIRST, layout.MANIFEST)
    assert verdict_document(logs)["offers"] == []


def test_space_is_freed_before_the_start(logs, tmp_path, capsys):
    (logs / ACTIVE).write_bytes((logs / ACTIVE).read_bytes() + b"\0")
    (tmp_path / "c.json").write_text(json.dumps({"storage_min_free_bytes": 1 << 60}))
    assert run(["verdict", str(logs), "--config", "c.json"]) == 3
    text = " ".join(capsys.readouterr().out.split())
    assert text.index("Free space first") < text.index("systemctl start")


@pytest.mark.slow
def test_a_disk_that_is_really_full(tmp_path):
    unshare = ["unshare", "-m" if os.geteuid() == 0 else "-rm", "sh", "-c"]
    mount = f"mount -t tmpfs -o size=128k tmpfs {tmp_path}"
    if not shutil.which("unshare") or subprocess.run([*unshare, mount], check=False).returncode:
        pytest.skip("this account may not mount a file system")
    fill = f"head -c 200000 /dev/zero > {tmp_path}/.keep"
    ask = f"{sys.executable} -m inspect_db verdict {tmp_path} --json"
    done = subprocess.run([*unshare, f"{mount}; {fill}; {ask}"], capture_output=True, check=True)
    (offer,) = json.loads(done.stdout)["offers"]
    assert offer["kind"] == "space"
    assert offer["text"].startswith("The disk is full: it has 0 bytes free.")


def test_an_empty_volume_that_the_broker_cannot_write_is_said_to_stop_it(tmp_path):
    (volume := tmp_path / "volume").mkdir(0o555)
    text, _ = access.directory_warning(str(volume), access.Account(54321, 54321))
    assert text.endswith("so a broker under it does not start.")


@pytest.mark.slow
def test_a_replacement_that_was_interrupted_before_its_first_move_is_offered(logs, history):
    """Ctrl-C can come after the guard has its arguments, and before it has its segment."""
    archive = logs.parent / "archive"
    record = replace_record.ReplaceRecord("log_dir", str(logs), str(archive), str(history / "old"))
    (logs / layout.GUARD).mkdir()
    (logs / layout.GUARD / layout.GUARD_RECORD).write_bytes(replace_record.encode(record))
    (offer,) = verdict_document(logs)["offers"]
    assert offer["kind"] == "unfinished_replace"
    follow({"way_out": [offer]})
    assert (logs / FIRST).exists()
    assert ((logs / ACTIVE).exists(), (archive / ACTIVE).exists()) == (False, True)
    assert verdict_document(logs)["offers"] == []
