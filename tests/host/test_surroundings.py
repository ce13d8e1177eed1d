"""``backup``, ``replace`` and ``orphan archive`` on shares, volumes and under other accounts."""

import errno
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.replaced_directories import (
    LOCK,
    LOG,
    WHOLE,
    files,
    here,
    made,
    publish,
    refused,
    replace,
)

from cursus import layout
from cursus.backup import trees
from cursus.backup.staging import BackupError, back_up
from cursus.cli import storage
from cursus.host import mounts
from cursus.host.access import Account, find_log_owner, guess_broker_account
from cursus.host.room import DiskSpace, shares_free_space

__all__ = ["here", "made"]

BROKER, FORMER, GROUP = 54321, 10001, 2000
MIB = 1 << 20
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs other accounts")


def shell(script, *words):
    subprocess.run(["sh", "-ec", script, "-", *map(str, words)], check=True)


@pytest.fixture
def memory():
    if subprocess.getoutput("stat -f -c %T /dev/shm .").split().count("tmpfs") != 1:
        pytest.skip("needs one folder in memory and one on a disk")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield folder
        shell('chmod -R u+w "$1"', folder)


def test_plan_and_result_begin_with_the_warning_for_an_archive_in_memory(memory):
    words = ["--log-dir=log", "--with=backup", f"--archive={memory}/old"]
    warning = f"WARNING: {memory}/old is in memory"
    assert replace(*words)[1].startswith(warning)
    first, *_, before_last, last = replace(*words, "--execute")[1].splitlines()
    assert (first.startswith(warning), before_last.startswith(warning)) == (True, True)
    assert last.startswith("Done.")
    assert replace(*words, "--execute")[1].startswith(warning)
    os.mkdir(f"{memory}/log")
    assert "WARNING" not in replace(f"--log-dir={memory}/log", f"--archive={memory}/other")[1]


def test_a_backup_goes_into_memory_only_with_a_warning(memory):
    (warning,) = back_up("backup", f"{memory}/copy").warnings
    assert warning.startswith(f"{memory}/copy is in memory, so the copied files are lost when")
    assert back_up(f"{memory}/copy", f"{memory}/second").warnings == ()


@pytest.mark.parametrize("switches", [["--dry-run"], ["--copy"]])
def test_an_orphan_goes_into_memory_only_with_a_warning(memory, capsys, switches):
    shutil.copytree("log/orders", "log/parcels")
    words = ["orphan", "archive", "--log-dir=log", f"--archive-dir={memory}/a/b", "--topic=parcels"]
    assert storage.main([*words, *switches]) == 0
    assert capsys.readouterr().err.startswith(f"warning: {memory}/a/b is in memory")


def test_only_an_overlay_at_the_root_is_the_layer_of_a_container():
    shell("mkdir lower upper work 'the root'")
    mount = [
        "mount",
        "-t",
        "overlay",
        "-o",
        "lowerdir=lower,upperdir=upper,workdir=work",
        "overlay",
    ]
    program = f"""
import os, subprocess
from cursus.host.mounts import is_mount_point, find_volatile_storage
subprocess.run({[*mount, "the root"]}, check=True)
subprocess.run("cd the*; mkdir proc; mount --rbind /proc proc", shell=True, check=True)
print(is_mount_point("the root"), find_volatile_storage("the root"))
os.chroot("the root")
print(find_volatile_storage("/srv/archive"))
"""
    if not shutil.which("unshare") or subprocess.call(["unshare", "-rm", *mount, "the root"]):
        pytest.skip("this account may not mount an overlay")
    said = subprocess.check_output(["unshare", "-rm", sys.executable, "-c", program], text=True)
    assert said == "True None\nin the container's own layer\n"
    assert not mounts.is_mount_point("the root")


@pytest.mark.slow
@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOTSUP, None], ids=str)
def test_refused_or_ignored_times_and_modes_cost_only_warnings(monkeypatch, number):
    def refuse(*_words, **_options):
        if number:
            raise OSError(number, os.strerror(number))

    shell("chmod 700 log; touch -d yesterday log/*/*.log backup/*/*.log")
    old, umask = files("log")[LOG][0], os.umask(0o022)
    with monkeypatch.context() as share:
        share.setattr(os, "utime", refuse)
        share.setattr(os, "chmod", refuse)
        share.setattr(trees, "can_rename", lambda *_: False)
        warnings, (status, said) = back_up("log", "copy").warnings, replace(*WHOLE)
    os.umask(umask)
    assert ["more accounts can read" in warnings[0], "retention" in warnings[1]] == [True, True]
    assert (status, files("copy")[LOG][0], files("archive")[LOG][0]) == (0, old, old)
    assert f"more accounts can read {os.getcwd()}/archive" in said
    assert f"the times of the files in {os.getcwd()}/log" in said


def test_a_failing_disk_is_not_taken_for_a_share(monkeypatch):
    def fail(*_words, **_options):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "utime", fail)
    with pytest.raises(BackupError, match="Input/output error"):
        back_up("log", "copy")


@as_root
def test_owners_that_a_user_namespace_lacks_cost_only_a_warning(monkeypatch):
    def unmapped(*_words, **_options):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    shell(f"chown -R {BROKER} log")
    monkeypatch.setattr(os, "chown", unmapped)
    assert f"the broker's account {BROKER}" in back_up("log", "copy").warnings[0]
    status, said = replace(*WHOLE)
    assert (status, "you can start" in said, f"account {BROKER}" in said) == (0, False, True)


def test_filled_holes_need_no_room(monkeypatch):
    index = f"orders/{layout.segment_index(0, 2)}"
    os.unlink(f"backup/{layout.CHECKSUM_LIST}")
    with open(f"backup/{index}", "ab") as file:
        file.write(bytes(8 * MIB))
    monkeypatch.setattr(DiskSpace, "measure", lambda _: DiskSpace(MIB, 1 << 30))
    assert replace(*WHOLE)[0] == 0
    monkeypatch.setattr(
        DiskSpace, "measure", lambda _: DiskSpace(73 * MIB, 1 << 30)
    )  # 72 MiB must stay free
    back_up("backup", "again")
    for copy in ("log", "again"):
        assert Path(copy, index).read_bytes() == Path("backup", index).read_bytes()
        assert os.stat(f"{copy}/{index}").st_blocks * 512 < MIB


def test_a_copy_beside_a_quota_takes_none_of_it(monkeypatch):
    def statvfs(path):
        free = 65 if "log" in Path(path).parts else 9000
        return os.statvfs_result((MIB, MIB, free + 30, free, free, 0, 0, 0, 0, 255))

    monkeypatch.setattr(os, "statvfs", statvfs)
    assert back_up("log", "copy").warnings == ()
    assert (shares_free_space("copy", "log"), shares_free_space("log/new", "log")) == (False, True)


def test_a_share_that_reports_no_size_takes_the_files(monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((0,) * 10))
    assert (back_up("log", "copy").warnings, replace(*WHOLE)[0]) == ((), 0)


def test_files_that_were_deleted_while_open_are_litter():
    left = {"orders/.nfs00000000008ac03200000397", "mails/.fuse_hidden0000000a00000001"}
    for name in left:
        shutil.copy(f"log/{LOG}", f"log/{name}")
    publish("log", ".nfs1", 1, create=True)
    with BrokerProcess(Path("log").absolute()):
        back_up("log", "copy")
    assert (left & set(files("copy")), os.path.isdir("copy/.nfs1")) == (set(), True)
    assert replace("--log-dir=log", "--archive=archive", "--execute")[0] == 0
    assert set(files("log")) == {LOCK, *left}


def test_the_advice_for_a_home_directory_works(monkeypatch):
    monkeypatch.setenv("HOME", os.path.abspath("log"))
    refused("move its files and topic directories to a new directory")
    shell("mkdir data; mv log/* data")
    assert replace("--log-dir=data", *WHOLE[2:])[0] == 0


@as_root
def test_the_owner_of_the_directory_wins_over_a_foreign_user_id():
    shell(f"chown -R {FORMER}:{FORMER} log; chown {BROKER}:{GROUP} log; chmod 755 log")
    assert guess_broker_account("log") == Account(BROKER, GROUP)
    shell("chown 0 log")
    assert find_log_owner("log") == Account(FORMER, FORMER)


@pytest.fixture
def volume(here, monkeypatch):
    """A folder that other accounts can reach, and the words that run Python as the broker."""
    python = ["setpriv", f"--reuid={BROKER}", "--regid=0", f"--groups={GROUP}"]
    # Python may be installed in a private folder. The account gets no right to write.
    python += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", sys.executable]
    if os.geteuid() or not shutil.which("setpriv"):
        pytest.skip("needs root and setpriv")
    with tempfile.TemporaryDirectory() as folder:
        shell('cp -a log backup "$1"; chmod 755 "$1"', folder)
        monkeypatch.chdir(folder)
        if subprocess.call([*python, "-c", "import cursus"], stderr=subprocess.DEVNULL):
            pytest.skip("this root cannot start Python as another account")
        yield python


def run(*words):
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_the_printed_chown_opens_a_new_volume_to_the_broker(volume):
    shell(f"chown -R {BROKER} backup; rm -r log; mkdir -m 755 log")
    command = f"chown {BROKER} {os.getcwd()}/log"
    status, said = run(*volume, "-m", "cursus.cli.main", "replace", *WHOLE)
    assert (status, f"first run as root: {command}\n" in said) == (1, True)
    for words in (WHOLE[:-1], WHOLE, WHOLE):
        status, said = replace(*words)
        assert (status, f"\n  {command}\n" in said, "you can start" in said) == (0, True, False)
    shell(command)
    assert "chown" not in replace(*WHOLE)[1]
    assert run(*volume[:-1], "mkdir", "log/refunds") == (0, "")


@pytest.mark.slow
def test_a_broker_that_has_its_volume_through_a_group_is_backed_up_and_replaced(volume):
    shell(f"chown -R {FORMER}:{GROUP} .; chmod -R g+rwX .")
    program = [*volume, "-m", "cursus.cli.main"]
    pod = BrokerProcess(Path("log").absolute())
    pod.program = ["-c", f"import os, sys; os.execvp('setpriv', {program} + sys.argv[1:])"]
    with pod:
        shell(f"chown {FORMER} log/{layout.MANIFEST}")
        with pytest.raises(BackupError, match=f"account {BROKER} claims.*as that account"):
            back_up("log", "by-root")
        assert "of a running broker" in run(*program, "backup", "--log-dir=log", "-ocopy")[1]
    old = files("log")
    words = [it.replace("backup", "copy") for it in WHOLE]
    status, said = run(*program, "replace", *words)
    assert (status, files("archive")) == (0, old), said
    assert f"Only the account {BROKER} can use the new files" in said


@pytest.mark.slow
def test_an_account_that_cannot_take_the_lock_does_not_replace(volume):
    shell(f"chown -R {FORMER}:{FORMER} log; chmod -R a+rX .; chmod 777 . log log/*/")
    before = files(".")
    status, said = run(*volume, "-m", "cursus.cli.main", "replace", *WHOLE)
    assert (status, f"belongs to account {FORMER}" in said, files(".")) == (1, True, before)
