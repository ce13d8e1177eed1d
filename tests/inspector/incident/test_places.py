"""The way out where brokers run: locks that cannot be seen, and few places that can be written."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile

import pytest
from support.rides import FIRST, copy, verdict_document, zero

from cursus import layout
from cursus.evidence.fs import lock_probe
from cursus.formats.recovery import replace_record
from cursus.host import mounts
from inspect_db.cli.program import run

#: Without its capabilities, root is denied access like any other owner.
UNPRIVILEGED = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] * (os.geteuid() == 0)


def get_commands(document):
    return [step["command"] for step in document["way_out"] if step["command"]]


def run_unprivileged(logs, *words, cwd=None):
    verdict = [sys.executable, "-m", "inspect_db", "verdict", logs, "--json", *words]
    done = subprocess.run([*UNPRIVILEGED, *verdict], capture_output=True, check=False, cwd=cwd)
    return json.loads(done.stdout)


def test_a_container_that_cannot_see_locks_gets_the_same_route(logs, monkeypatch):
    zero(logs / FIRST, 3, 4)
    outside = verdict_document(logs)
    monkeypatch.setattr(lock_probe, "_INITIAL_PID_NAMESPACE", 0)
    monkeypatch.setattr("cursus.evidence.confirm.RETRY_SECONDS", 0)
    inside = verdict_document(logs)
    assert inside["in_use"] is None
    assert inside["way_out"] == outside["way_out"]
    assert [it.split()[1] for it in get_commands(inside)[:3]] == ["stop", "repair", "start"]


@pytest.mark.slow
@pytest.mark.parametrize("where", ["memory", "log directory", "copy", "deleted"])
def test_the_folder_above_serves_if_the_working_directory_does_not(
    where, logs, history, tmp_path, monkeypatch
):
    if where == "memory" and mounts.find_shorter_lived_storage("/dev/shm", tmp_path) != "in memory":
        pytest.skip("this machine does not have both a disk and a tmpfs")
    conflict(logs)
    backup = copy(history / "old", tmp_path / "backup")
    gone = tempfile.mkdtemp(dir=tmp_path)
    folders = {"memory": "/dev/shm", "log directory": logs, "copy": backup, "deleted": gone}
    monkeypatch.chdir(folders[where])
    os.rmdir(gone)
    document = verdict_document(logs, backup)
    assert f" {tmp_path}/it_s_here-conflicts/" in get_commands(document)[1]


def test_a_disk_without_room_for_the_recovery_is_not_named(logs, tmp_path, capsys):
    recovery(logs)
    (tmp_path / "c.json").write_text(json.dumps({"storage_min_free_bytes": 1 << 50}))
    assert run(["verdict", str(logs), "--config", "c.json"]) == 5
    text = " ".join(capsys.readouterr().out.split())
    assert f"{tmp_path} has too little free space" in text
    assert re.search(r"that has 1,073,741,824\.\d MiB free, including the minimum free space", text)
    assert "inspect-db recover" not in text


def recovery(logs):
    (logs / layout.MANIFEST).unlink()


def orphan(logs):
    (logs / "parcels").mkdir()
    (logs / "parcels" / layout.segment_log(0, 0)).touch()


def conflict(logs):
    shutil.copy(logs / FIRST, logs / FIRST.replace(".log", " (conflicted copy).log"))


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("accident", [recovery, orphan, conflict])
def test_no_route_names_a_folder_that_cannot_be_written(accident, logs, tmp_path):
    accident(logs)
    tmp_path.chmod(0o500)
    try:
        document = run_unprivileged(logs)
    finally:
        tmp_path.chmod(0o700)
    *_, needed, again = (step["text"] for step in document["way_out"])
    assert get_commands(document) == []
    assert f"There is no place for new files now: {tmp_path} is not writable." in needed
    assert again == "Run `inspect-db verdict` again, with the same options."


@pytest.mark.slow
@pytest.mark.parametrize("closed", ["work/new-report.json", "work", "record"])
def test_the_offsets_are_not_forgotten_if_this_account_cannot_read_the_report(
    closed, logs, tmp_path
):
    new, guard = tmp_path / "work" / "new", logs / layout.GUARD
    record = replace_record.ReplaceRecord("log_dir", str(logs), f"{new}-archive", str(new))
    for path in (
        guard / layout.GUARD_SEGMENT,
        f"{new}-report.json",
        f"{new}-salvage/positions.json",
    ):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        (tmp_path / path).touch()
    (guard / layout.GUARD_RECORD).write_bytes(replace_record.encode(record))
    path = guard / layout.GUARD_RECORD if closed == "record" else tmp_path / closed
    path.chmod(0)
    try:
        *_, start, last = run_unprivileged(logs)["way_out"]
    finally:
        path.chmod(0o700)
    assert start["command"] == "systemctl start cursus"
    assert re.search("-report.txt.*may restore consumer offsets", last["text"])


@pytest.mark.parametrize("name", [".nfs00000000008ac03200000397", ".fuse_hidden0000000200000001"])
def test_the_hidden_name_of_a_deleted_file_changes_nothing(name, logs):
    zero(logs / FIRST, 3, 4)
    before = verdict_document(logs)
    for folder in (logs, logs / "rides"):
        shutil.copy(logs / FIRST, folder / name)
    after = verdict_document(logs)
    assert [after[key] for key in ("incidents", "impact", "way_out")] == [
        before[key] for key in ("incidents", "impact", "way_out")
    ]
