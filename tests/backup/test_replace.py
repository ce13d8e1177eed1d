"""``cursus replace`` and ``orphan archive --copy`` with real files, mounts and accounts.

``tests/campaigns/crash/test_replace.py`` interrupts them at every point.
"""

import errno
import gzip
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from contextlib import nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.replaced_directories import (
    LOCK,
    LOG,
    SETTINGS,
    WHOLE,
    files,
    here,
    made,
    publish,
    refused,
    replace,
)

from cursus import layout
from cursus.backup import retention_forecast, trees
from cursus.backup.guard import Guard
from cursus.backup.replace import replacement
from cursus.backup.staging import BackupError, back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.cli.main import main
from cursus.evidence.directory import LogDirectory
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.host import threads
from cursus.host.attributes import Attributes
from cursus.host.room import DiskSpace
from cursus.replay import startup
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.locks import StorageLockedError, lock_log_directory
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures

NOBODY = 65534


@pytest.fixture(params=["rename", "copy"])
def way(request, monkeypatch):
    if request.param == "copy":
        monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    return request.param


def interrupt(at, source="backup"):
    """Stop a run before the first operation on a path that contains ``at``."""

    def observe(operation):
        if at in operation.path:
            raise KeyboardInterrupt

    checked = replacement("log", source, "archive", disk=Durable(observe))
    with pytest.raises(KeyboardInterrupt), checked as found:
        found.execute()


def test_without_threads_nothing_is_changed(monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    old = files("log", without=[LOCK])
    with (  # noqa: PT012
        pytest.raises(trees.ReplaceError, match="limit of processes"),
        replacement("log", "backup", "archive") as found,
    ):
        monkeypatch.setattr(threading.Thread, "start", refuse)
        found.execute()
    assert (found.unfinished, os.path.exists("archive")) == (False, False)
    assert files("log", without=[LOCK]) == old


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [None, "full disk", "Ctrl-C"])
def test_many_files_are_copied_side_by_side(trouble, monkeypatch):
    monkeypatch.setattr(threads, "MANY_FILES", 2)
    old, copiers, meeting = files("log"), set(), threading.Barrier(2)

    def observe(operation):
        if operation.kind != "create" or f"/{layout.GUARD_COPYING}/" not in operation.path:
            return
        with lock:
            first = len(copiers) < 2 and threading.current_thread() not in copiers
            copiers.add(threading.current_thread())
        if first:
            meeting.wait(60)
        if trouble in errors and operation.path.endswith(LOG):
            raise errors[trouble]

    lock = threading.Lock()
    errors = {"full disk": OSError(errno.ENOSPC, "No space"), "Ctrl-C": KeyboardInterrupt()}
    expected = pytest.raises((trees.ReplaceError, KeyboardInterrupt))
    with (
        expected if trouble in errors else nullcontext(),
        replacement("log", "backup", "archive", disk=Durable(observe)) as found,
    ):
        found.execute()
    assert (len(copiers) > 1, found.unfinished) == (True, trouble in errors)
    assert {it for it in copiers if it.is_alive()} <= {threading.current_thread()}
    assert replace(*WHOLE)[0] == 0
    assert files("log", without=[LOCK, layout.RESTORE_HISTORY]) == files(
        "backup", without=[layout.CHECKSUM_LIST, layout.RESTORE_HISTORY]
    )
    assert files("archive") == old


def test_a_backup_goes_into_service_and_the_old_files_into_the_archive(way):
    old, backup, inode = files("log"), files("backup"), os.stat(f"log/{LOG}").st_ino
    os.rename("log", "volume")
    os.symlink("volume", "log")
    os.chmod("volume", 0o2770)
    kept = [(it.st_ino, it.st_mode) for it in map(os.stat, ("log", f"log/{LOCK}"))]
    assert replace(*WHOLE)[0] == 0
    assert (files("archive"), files("backup")) == (old, backup)
    assert files("volume", without=[LOCK, layout.RESTORE_HISTORY]) == files(
        "backup", without=[layout.CHECKSUM_LIST, layout.RESTORE_HISTORY]
    )
    assert [(it.st_ino, it.st_mode) for it in map(os.stat, ("log", f"log/{LOCK}"))] == kept
    assert (os.stat(f"archive/{LOG}").st_ino == inode) == (way == "rename")
    archived = (Path("archive"), *Path("archive").rglob("*"))
    assert {it.stat().st_mode & 0o777 for it in archived} == {0o400, 0o500}
    index = f"orders/{layout.segment_index(0, 2)}"
    assert os.stat(f"log/{index}").st_blocks <= os.stat(f"backup/{index}").st_blocks


def test_a_repeated_command_never_replaces_twice():
    assert replace(*WHOLE)[0] == 0
    before = files(".")
    assert replace(*WHOLE) == (
        0,
        f"Nothing is left to do: {os.getcwd()}/log already is identical to {os.getcwd()}/backup.\n",
    )
    assert files(".") == before
    publish("log", "orders", 1)
    refused("If an earlier run has finished")


def test_a_new_volume_is_filled_once():
    shutil.rmtree("log")
    refused("Create it")
    os.makedirs("log/lost+found")
    assert replace(*WHOLE)[0] == 0
    publish("log", "orders", 1)
    refused("If an earlier run has finished")


def test_the_archive_can_go_back_into_service():
    old = files("log")
    assert replace(*WHOLE)[0] == 0
    assert replace("--log-dir=log", "--with=archive", "--archive=second", "--execute")[0] == 0
    assert files("log")[LOG] == old[LOG]
    assert all(it.stat().st_mode & 0o200 for it in Path("log").rglob("*"))


def test_the_plan_names_what_is_given_up_and_changes_nothing():
    os.utime(f"backup/{LOG}", (0, 0))
    os.unlink(f"log/{LOCK}")
    Path("broker.yaml").write_text("log_retention_hours: 168\n")
    before = files(".")
    status, said = replace(*WHOLE[:-1], "--config=broker.yaml")
    assert (status, files("."), os.path.exists("archive")) == (0, before, False)
    assert said.splitlines()[2:] == [
        "Readable records: 6 now, 3 afterwards. Topics: 2 now, 1 afterwards.",
        "  orders: 5 now, 3 afterwards",
        "  mails: 1 now, the topic will no longer exist",
        f"Any data that is not in {os.getcwd()}/backup will remain only in the archive.",
        "RETENTION DELETES 1 record within 5 minutes of the start, with this configuration:",
        "  orders: 1",
        retention_forecast.HOW_TO_KEEP,
        "Nothing was changed. To do this, add --execute.",
    ]


def test_the_execution_repeats_the_warnings_of_the_plan_but_not_its_command_line():
    planned = replace(*WHOLE[:-1])[1].splitlines()
    assert [line.split()[3] for line in planned[:2]] == ["move", "copy"]
    assert replace(*WHOLE)[1].splitlines() == [*planned[2:-1], "Done. Start the broker."]


def test_a_rebuilt_directory_needs_no_further_step_and_its_loss_records_are_no_records():
    os.truncate(f"log/{LOG}", 100)
    assert run(["recover", "log", "-o", "recovered"]) == 3
    words = ("--log-dir=log", "--with=recovered", "--archive=archive", "--execute")
    assert replace(*words)[1].splitlines() == [
        "Every offset stays: it names the same record as before, or nothing.",
        "Readable records: 5 now, 5 afterwards.",
        f"Any data that is not in {os.getcwd()}/recovered will remain only in the archive.",
        "Retention deletes nothing within 5 minutes of the start, with default settings "
        "(see --config).",
        "Done. Start the broker.",
    ]
    said = replace("--log-dir=log", "--with=backup", "--archive=second")[1]
    assert "  orders: 4 now, 3 afterwards\n" in said


@pytest.mark.parametrize(("committed", "unread"), [(0, "offsets 0 to 1"), (1, "offset 1"), (2, "")])
def test_expired_records_that_a_group_has_not_read_need_consent(committed, unread):
    os.unlink(f"backup/{layout.CHECKSUM_LIST}")
    with BlockingRuntime.start("backup", SETTINGS) as runtime:
        runtime.storage.register_group("billing", "orders", 1)
        runtime.storage.commit_offsets("billing", "orders", {0: committed})
    for base in (0, 1):
        os.utime(f"backup/orders/{layout.segment_log(0, base)}", (1e9, 1e9))
    Path("broker.yaml").write_text("log_retention_hours: 168\n")
    before = files(".")
    status, said = replace(*WHOLE, "--config=broker.yaml")
    if unread:
        assert (status, files(".")) == (3, before)
        assert f"  billing: {unread} of orders/0\n" in said
        status, said = replace(*shlex.split(said.rpartition("run: cursus replace")[2]))
    assert (status, said.endswith("Done. Start the broker.\n")) == (0, True)


def test_the_plan_names_an_access_list_that_would_be_dropped():
    with BlockingRuntime.start("log", SETTINGS) as runtime:
        runtime.storage.alter_topic("orders", {"auth_policy": "acl", "read_acl": ["ann"]})
    assert replace(*WHOLE[:-1])[1].startswith('ACCESS WIDENS: "orders" will admit clients that')
    status, said = replace("--log-dir=backup", "--with=log", "--archive=archive")
    assert (status, "WIDENS" in said) == (0, False)
    assert 'Topics whose ACCESS CHANGES: "orders".' in said.splitlines()


def test_a_packed_backup_must_be_unpacked_first():
    Path("backup.tgz").write_bytes(gzip.compress(b"x"))
    status, said = replace(*(it.replace("backup", "backup.tgz") for it in WHOLE))
    assert (status, "unpack it first" in said) == (1, True)


@pytest.mark.slow
def test_a_rehearsed_recovery_does_not_replace_newer_records():
    assert run(["recover", "log", "-o", "new"]) == 0
    words = [it.replace("backup", "new") for it in WHOLE]
    publish("log", "orders", 0)  # a start alone changes no data
    assert replace(*words[:-1])[0] == 0
    publish("log", "orders", 1)
    before = files("log")
    status, said = replace(*words)
    assert (status, "Recover again" in said, files("log")) == (1, True, before)
    os.rename("new-report.json", "on-purpose.json")
    assert replace(*words)[0] == 0


def test_a_half_replaced_directory_is_not_backed_up():
    record = ReplaceRecord("log_dir", os.path.abspath("log"), os.path.abspath("archive"))
    Guard(Durable(), "log").arm(record, Attributes(Durable()))
    with pytest.raises(BackupError, match="has not finished"):
        back_up("log", "copy")


def test_only_an_identical_archive_lets_the_second_step_delete():
    os.unlink(f"log/{LOCK}")
    old, words = files("log"), ("--log-dir", "log", "--archive", "archive", "--execute")
    for _ in range(2):
        assert replace(*words, "--archive-only")[0] == 0
        assert files("log") == files("archive") == old
    os.chmod(f"log/{LOG}", 0o600)
    Path("log", LOG).write_bytes(old[LOG][0][:-1] + b"y")
    refused(f"{LOG} differs", *words)
    Path("log", LOG).write_bytes(old[LOG][0])
    for _ in range(2):
        assert replace(*words)[0] == 0
        assert (os.listdir("log"), files("archive")) == ([LOCK], old)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "text"),
    [
        ("echo a > log/orders/notes.txt", "orders/notes.txt is not recognised"),
        (f"cp log/{LOG} log/{LOG}.bak", "is not recognised"),
        ("ln -s /etc log/etc", "etc is a symbolic link"),
        ("touch log/.cursus-raft-format", "--delete-later-release"),
        (f"mkdir log/{layout.GUARD}; echo a > log/{layout.GUARD}/a", "needs this name"),
        (f"chmod u+w backup/{LOG}; echo >> backup/{LOG}", "differs from its checksum list"),
        (f"rm -r backup/orders backup/{layout.CHECKSUM_LIST}", "a broker would refuse"),
        ("rm -r backup/*", "holds no topics"),
        ("rm -r backup", "No such file"),
        ("mkdir archive; echo a > archive/a", "a is only in the archive"),
        ("cp -al log archive", "and not a copy"),
        ("touch archive", "is not a directory"),
        ("ln -s log/orders/x archive", "overlap"),
        ("ln -s backup archive", "overlap"),
        ("ln -s . archive", "overlap"),
    ],
)
def test_a_refusal_changes_nothing(shell, text):
    subprocess.run(shell, shell=True, check=True)
    refused(text)


@pytest.mark.parametrize("used", ["log", "backup"])
def test_it_refuses_while_a_broker_runs(used):
    with lock_log_directory(used):
        refused("Stop it first")


def test_no_broker_gets_the_lock_meanwhile():
    def observe(_operation):
        with pytest.raises(StorageLockedError):
            lock_log_directory("log")

    os.unlink(f"log/{LOCK}")
    with replacement("log", "backup", "archive", disk=Durable(observe)) as found:
        found.execute()


def test_it_refuses_if_space_is_short(way, monkeypatch):
    monkeypatch.setattr(DiskSpace, "measure", lambda _: DiskSpace(16_384, 1 << 30))
    refused("the new directory needs" if way == "rename" else "the archive needs")


def test_renamed_and_compressed_storage_is_archived_and_litter_stays(way):
    os.rename("log/mails", "log/mails (old)")
    os.rename(f"log/{layout.MANIFEST}", f"log/{layout.MANIFEST}.orig")
    Path("log/orders/first.gz").write_bytes(gzip.compress(Path("log", LOG).read_bytes()))
    os.unlink(f"log/{LOG}")
    old = files("log")
    Path("log/mails (old)/.DS_Store").touch()
    assert replace(*WHOLE)[0] == 0
    assert files("archive") == old
    assert replace("--log-dir=log", "--archive=second", "--execute")[0] == 0
    assert set(files("log")) == {LOCK, "mails (old)/.DS_Store"}


def test_a_file_that_the_source_shares_keeps_its_mode():
    os.unlink(f"log/{LOG}")
    os.link(f"backup/{LOG}", f"log/{LOG}")
    os.chmod(f"backup/{LOG}", 0o640)
    assert replace(*WHOLE)[0] == 0
    assert os.stat(f"backup/{LOG}").st_mode & 0o777 == 0o640


@pytest.mark.parametrize("way", ["copy"], indirect=True)
def test_an_unfinished_copy_begins_again_after_a_broker_has_run(way, capsys):
    interrupt(f"archive/{LOG}")
    assert run(["salvage", "archive", "-o", "saved"]) == 1
    assert "is unfinished" in capsys.readouterr().err
    publish("log", "orders", 1)
    old = files("log")
    assert replace(*WHOLE)[0] == 0
    assert files("archive") == old


@pytest.mark.slow
def test_every_reader_knows_the_guard_and_its_command_finishes(capsys):
    source, old = "it's $(a) \udcff\x1b", files("log")
    os.rename("backup", source)
    interrupt(f"log/{LOG}", source)
    with LogDirectory.at("log") as evidence:
        command = startup.plan(evidence).first_refusal.detail["command"]
    for words in (
        ["verdict", "log"],
        ["salvage", "log", "-o", "saved"],
        ["salvage", source, "--fill-from", "log", "-o", "saved"],
        ["recover", "log", "-o", "new"],
        ["bootstrap-plan", "log"],
    ):
        assert run(words) in {1, 5}
        assert "cursus replace --log-dir" in " ".join("".join(capsys.readouterr()).split()), words
    words = ["orphan", "archive", "--log-dir=log", "--archive-dir=away", "--topic", layout.GUARD]
    assert storage.main(words) == 1
    assert "cursus replace --log-dir" in capsys.readouterr().err
    refused("Finish it with", "--log-dir=log", "--archive=archive", "--execute")
    refused("Finish it with", "--log-dir=log", "--with", source, "--archive=other", "--execute")
    program = shlex.quote(str(Path(sys.executable).with_name("cursus")))
    subprocess.run(program + command.removeprefix("cursus"), shell=True, check=True)
    assert files("archive") == old


def test_a_second_run_needs_the_archive_and_deletes_nothing_new():
    old = files("log")
    interrupt(f"log/{LOG}")
    os.rename("archive", "unmounted")
    refused("Mount its disk again")
    os.rename("unmounted", "archive")
    Path("log/notes.txt").touch()
    refused("notes.txt has appeared meanwhile")
    os.unlink("log/notes.txt")
    os.rename("backup", "another")
    assert replace("--log-dir=log", "--with=another", "--archive=archive", "--execute")[0] == 0
    assert files("archive") == old


@pytest.mark.slow
@pytest.mark.parametrize(
    "record",
    [b"", b"[1]", b"[" * 100_000, b'{"role":"log_dir","log_dir":"/a","archive":"--x"}'],
    ids=["empty", "list", "deep", "relative"],
)
def test_a_damaged_record_gives_no_command_and_stops_no_second_run(record):
    old = files("log")
    interrupt(f"log/{LOG}")
    Path("log", layout.GUARD, layout.GUARD_RECORD).write_bytes(record)
    with LogDirectory.at("log") as evidence:
        assert startup.plan(evidence).first_refusal.detail["command"] is None
    assert replace(*WHOLE)[0] == 0
    assert files("archive") == old


def test_an_orphan_is_copied_only_to_a_place_of_its_own(capsys):
    shutil.copytree("log/orders", "log/parcels")
    orphan = files("log/parcels")
    words = ["orphan", "archive", "--log-dir=log", "--archive-dir=a/b", "--topic=parcels", "--copy"]
    assert storage.main([*words, "--dry-run"]) == 0
    assert not os.path.exists("a")
    shutil.copytree("log/mails", "a/b/parcels")
    assert storage.main(words) == 1
    assert files("log/parcels") == orphan
    shutil.rmtree("a")
    capsys.readouterr()
    assert storage.main(words) == 0
    assert json.loads(capsys.readouterr().out)["committed"]
    assert (files("a/b/parcels"), os.path.exists("log/parcels")) == (orphan, False)


ON_A_VOLUME = """
import os, subprocess, sys
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.cli import replace
from cursus.formats.record import Record

mount, broker, operator = sys.argv[1], *map(int, sys.argv[2:])
script = f"mkdir volume real && mount {mount} volume && cp -a log/. volume"
if broker:
    script += f" && chown -R {broker}:{broker} . && chown -R {operator} backup"
subprocess.run(script, shell=True, check=True)
with BlockingRuntime.start("warm") as runtime:  # the account may not read the Python library
    runtime.storage.create_topic("a", {"partitions": 1})
if operator:
    os.setuid(operator)
words = "replace --log-dir volume --with backup --archive archive --execute"
main(words.split(), standalone_mode=False)
if broker:
    os.setuid(broker)
with BlockingRuntime.start("volume") as runtime:
    runtime.storage.publish("orders", 0, [Record(payload=b"one more")])
main("replace --log-dir volume --archive second".split())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mount", "operator"),
    [("-t tmpfs tmpfs", NOBODY), ("--bind real", 0)],
    ids=["the broker's account on a disk", "root on a bind mount"],
)
def test_it_works_on_a_mount_point_and_the_broker_can_write(mount, operator):
    root = os.geteuid() == 0
    unshare = ["unshare", "-m" if root else "-rm"]
    trial = shlex.join([*unshare, "mount", "-t", "tmpfs", "tmpfs", "log"])
    if subprocess.run(trial, shell=True, capture_output=True, check=False).returncode:
        pytest.skip("this account may not mount a file system")
    with tempfile.TemporaryDirectory() as work:  # another account cannot reach tmp_path
        subprocess.run(["cp", "-a", "log", "backup", work], check=True)
        words = [sys.executable, "-c", ON_A_VOLUME, mount, str(NOBODY * root), str(operator * root)]
        done = subprocess.run(
            [*unshare, *words], cwd=work, capture_output=True, text=True, check=False
        )
        assert (done.returncode, done.stderr) == (0, "")
        assert "Readable records: 4 now, 0 afterwards." in done.stdout
        assert files(f"{work}/archive") == files("log")


@pytest.mark.parametrize("name", ["CORP\\backups", "no-break\u00a0space\\"])
def test_the_printed_commands_can_be_pasted(name):
    def words_of(command):
        found = subprocess.check_output(["sh", "-c", f"printf '%s\\0' {command}"])
        return os.fsdecode(found).split("\0")

    said = CliRunner().invoke(main, ["backup", "--log-dir", "log", "-o", name]).output
    assert os.path.samefile(words_of(said.partition("Check the backup with: ")[2])[-2], name)
    interrupt(layout.GUARD_COPYING, name)
    said = replace("--log-dir=log", "--archive=other")[1]
    command = said.partition("Finish it with: ")[2].splitlines()[0]
    assert replace(*words_of(command)[2:-1])[0] == 0


@pytest.mark.parametrize("made_copy", [False, True])
def test_an_interrupted_backup_says_what_is_left(monkeypatch, made_copy):
    def interrupted(*words):
        if made_copy:
            back_up(*words)
        raise KeyboardInterrupt

    monkeypatch.setattr("cursus.cli.backup.back_up", interrupted)
    said = CliRunner().invoke(main, ["backup", "--log-dir", "log", "-o", "copy"]).output
    assert ("after the backup was made" if made_copy else "no backup was made") in said


def test_every_command_that_finishes_the_job_keeps_the_configuration(here, monkeypatch, capsys):
    def fail(*_):
        raise OSError(errno.EIO, "the disk has failed")

    Path("broker.yaml").write_text("log_retention_hours: -1\n")
    monkeypatch.setattr("cursus.backup.replace_install.move_into_place", fail)
    command = (
        f"cursus replace --log-dir {here}/log --with {here}/backup --archive {here}/archive "
        f"--config {here}/broker.yaml --execute"
    )
    assert command in replace(*WHOLE, "--config=broker.yaml")[1]
    assert command in replace("--log-dir=log", "--archive=other", "--config=broker.yaml")[1]
    run(["verdict", f"{here}/log", "--json", f"--config={here}/broker.yaml"])
    assert command in [step["command"] for step in json.loads(capsys.readouterr().out)["way_out"]]
