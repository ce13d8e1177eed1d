"""`cursus repair` rebuilds what it cannot put back, and asks before any loss."""

import os
import shlex
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.forks import Child
from support.repairs import (
    FIRST,
    SECOND,
    WHOLE,
    assert_refused,
    change,
    forbid_links,
    here,
    made,
    make_value,
    overwrite,
    read_bytes,
    repair,
    without_child,
    zero_block,
)

from cursus import layout
from cursus.backup import trees
from cursus.backup.repair import places
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import run_repair
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.evidence.copies import list_copies
from cursus.host.room import DiskSpace
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.locks import lock_log_directory
from inspect_db.cli.program import run as inspect_db
from inspect_db.recovery.rebuild.store import Rebuild
from inspect_db.recovery.repair_child import RepairInspector

__all__ = ["here", "made"]  # fixtures

ACCEPT = "--log-dir log --execute --accept-loss"
REBUILD = Path("cursus-repairs/log/rebuild-1")
KEPT = ["damaged", "new-report.json", "new-report.txt", "new-salvage"]
NOBODY = 65534


def assert_lacks(lost, log_dir="log"):
    """The value of each order names its offset."""
    data = b"".join(it.read_bytes() for it in sorted(Path(log_dir, "orders").glob("*.log")))
    assert [number for number in range(30) if make_value(number) not in data] == list(lost)
    assert inspect_db(["verdict", str(log_dir)]) == 0
    assert {it.stat().st_nlink for it in Path(log_dir).rglob("*") if it.is_file()} == {1}


def interrupt(at):
    """Stop a run before its first operation on a path that contains ``at``."""

    def observe(operation):
        if at in operation.path:
            raise KeyboardInterrupt

    with without_child(), pytest.raises(KeyboardInterrupt):
        run_repair(Request("log", execute=True, accept_loss=True), print, Durable(observe))


@pytest.mark.parametrize("shares_mount", [True, False])
def test_a_loss_stops_the_command_and_its_printed_command_repairs(monkeypatch, shares_mount):
    monkeypatch.setattr(trees, "can_rename", lambda *_: shares_mount)
    monkeypatch.setattr(places, "_BACKUP_VOLUME", "absent")
    change(FIRST, 3)
    zero_block(SECOND)
    damaged, words = read_bytes("log"), "--log-dir log --from old"
    assert_refused("offsets 15 to 17", words, status=3)
    assert_refused("CAN BE REPAIRED", f"{words} --accept-loss", status=0)
    assert_refused(f"the archive {REBUILD}/damaged", f"{words} --execute", status=3)
    status, said = repair(repair(f"{words} --execute")[1].rpartition("run: cursus repair")[2])
    assert (status, said[:9], "offsets 15 to 17" in said) == (0, "REPAIRED:", True), said
    assert said.endswith("Start the broker.")
    assert_lacks([15, 16, 17])
    assert (sorted(os.listdir(REBUILD)), read_bytes(REBUILD / "damaged")) == (KEPT, damaged)
    assert_refused(f"last rebuild is {REBUILD}/new-report.txt", ACCEPT, status=0)


@pytest.mark.parametrize(
    ("damage", "copy"),
    [
        (lambda: [it.unlink() for it in FIRST.parent.glob(f"{FIRST.stem}.*")], "fresh"),
        (lambda: zero_block(SECOND), "fresh.tar.gz"),
    ],
    ids=["segment and checksums", "packed copy"],
)
def test_a_rebuild_that_loses_nothing_needs_no_consent(damage, copy):
    shutil.make_archive("fresh", "gztar", "fresh")
    damage()
    status, said = repair(f"--log-dir log --from {copy} --execute")
    assert (status, "is rebuilt" in said) == (0, True), said
    assert_lacks([])


@pytest.mark.parametrize("damage", [Path.unlink, lambda it: overwrite(it, 4, b"\0")])
def test_settings_from_a_copy_need_consent_because_they_may_admit_a_removed_user(damage):
    damage(Path("log", layout.MANIFEST))
    assert_refused("The settings of 1 topic come from an earlier state", status=3)
    assert repair(f"{WHOLE} --accept-loss")[0] == 0
    assert_lacks([])


def test_a_manifest_in_no_copy_is_left_to_a_recovery():
    Path("log", layout.MANIFEST).unlink()
    assert_refused("Use `inspect-db recover`", ACCEPT)


def test_an_empty_directory_never_gets_a_backup_or_a_lock_file():
    os.mkdir("empty")
    assert_refused("cursus replace", "--log-dir empty --from fresh --execute --accept-loss")
    assert_refused("mount its volume", "--log-dir empty --execute")
    assert os.listdir("empty") == []


@pytest.mark.parametrize("lost", ["log", "*"], ids=["put back", "rebuilt"])
def test_records_that_come_back_only_to_expire_unread_need_consent(lost):
    for path in (*Path("fresh/orders").glob(f"{FIRST.stem}.*"), FIRST.with_suffix(".crc")):
        os.utime(path, (1e9, 1e9))
    for path in FIRST.parent.glob(f"{FIRST.stem}.{lost}"):
        path.unlink()
    Path("short.yaml").write_text("log_dir: log\nlog_retention_hours: 168\n")
    Path("long.yaml").write_text("log_dir: log\nlog_retention_hours: -1\n")
    before = read_bytes(".")
    status, said = repair("--config short.yaml --from fresh --execute")
    assert (status, "billing: offsets 8 to 9 of orders/0" in said) == (3, True), said
    assert read_bytes(".") == before
    assert repair("--config long.yaml --from fresh --execute")[0] == 0
    assert_lacks([])


# -- the archive -------------------------------------------------------------------------


def test_an_archive_in_the_series_is_no_copy_and_keeps_each_rebuild(monkeypatch):
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    os.mkdir("series")
    os.rename("old", "series/2030-01-01T030000Z")
    Path("cursus.yaml").write_text("log_dir: log\nbackup_series_dir: series\n")
    copies = list_copies("series")
    for number in (16, 18):
        change(SECOND, number)
        assert repair("--config cursus.yaml --execute --accept-loss")[0] == 0
        if number == 16:  # an operator needs the space
            trees.discard(Durable(), f"series/{REBUILD}/damaged")
    assert_lacks([16, 18])
    archive = Path("series", REBUILD.parent)
    assert [sorted(os.listdir(it)) for it in sorted(archive.iterdir())] == [KEPT[1:], KEPT]
    assert list_copies("series") == copies


def test_without_space_for_the_build_nothing_is_written(monkeypatch):
    zero_block(SECOND)
    monkeypatch.setattr(DiskSpace, "measure", lambda _: DiskSpace(20_000, 10**9))
    assert_refused("Pass --archive", ACCEPT)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its account")
@pytest.mark.parametrize("account", [NOBODY, 0])
def test_the_layout_of_a_server_works_for_the_broker_and_for_root(account):
    """The broker's account cannot write beside the log directory. Root starts a real child."""
    zero_block(SECOND)
    shutil.copytree("log", "spare")
    with tempfile.TemporaryDirectory() as root:
        os.chmod(root, 0o755)
        log, series = shutil.move("log", root), Path(root, "series")
        series.mkdir()
        subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", log, series], check=True)
        Path(root, "cursus.yaml").write_text(f"log_dir: {log}\nbackup_series_dir: {series}\n")
        words = f"--config {root}/cursus.yaml --execute --accept-loss"
        if account:
            assert (
                repair("--log-dir spare --from old --execute --accept-loss")[0] == 0
            )  # imports everything
            shutil.copytree("fresh", f"{root}/fresh")
            subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", f"{root}/fresh"], check=True)
            Path(root, "fresh/orders", SECOND.name).chmod(0)

            def repair_as_broker():
                os.chdir(root)
                os.setgroups([])
                os.setgid(account)
                os.setuid(account)
                refusal = repair(f"{words} --from fresh")
                return refusal, repair(words)

            with Child(repair_as_broker) as child:
                (refused, said), (status, _) = child()
            assert (refused, f"may not read fresh/orders/{SECOND.name}" in said) == (1, True), said
            assert status == 0
        else:
            assert CliRunner().invoke(main, ["repair", *words.split()]).exit_code == 0
        assert_lacks(range(13, 18), log)
        assert sorted(os.listdir(Path(series if account else root, REBUILD))) == KEPT
        made = (it for it in Path(root).rglob("*") if it.name != "cursus.yaml")
        assert {it.stat().st_uid for it in made} == {NOBODY}


# -- interruptions; tests/campaigns/crash/test_rebuild.py tries every point ---------------


@pytest.mark.parametrize("finisher", ["printed", "replace"])
def test_the_refusal_of_a_half_installed_directory_names_a_command_that_works(finisher):
    zero_block(SECOND)
    interrupt(f"{layout.GUARD_NEW}/orders" if finisher == "printed" else layout.GUARD_COPYING + "/")
    with BlockingRuntime.start("log") as runtime:
        refusal = runtime.plan.first_refusal
    assert refusal.message.startswith("`cursus repair` has not finished")
    assert_refused("has begun to install", "--log-dir log", status=0)
    assert_refused("Finish it with: cursus repair", "--log-dir log --archive other --execute")
    if finisher == "printed":
        status, said = repair(refusal.action.removeprefix("Finish it with: cursus repair"))
        assert (status, "offsets 13 to 17" in said) == (0, True), said
    else:
        words = f"replace --log-dir log --with {REBUILD}/new --archive {REBUILD}/damaged --execute"
        assert CliRunner().invoke(main, shlex.split(words)).exit_code == 0
    assert_lacks(range(13, 18))
    assert sorted(os.listdir(REBUILD)) == KEPT


def test_old_files_are_never_deleted_after_somebody_has_emptied_the_guarded_directory():
    zero_block(SECOND)
    shutil.copytree("log", "again")
    interrupt(f"/log/orders/{SECOND.stem}")
    archived = read_bytes(REBUILD / "damaged")
    shutil.rmtree("log")
    os.rename("again", "log")
    os.utime(SECOND)
    assert repair(ACCEPT)[0] == 0
    assert read_bytes(REBUILD / "damaged") == archived != {}


# -- other processes ---------------------------------------------------------------------


def run_meanwhile(monkeypatch, call, action):
    """Run ``action`` once, when the inspector has answered ``call``."""
    real = getattr(RepairInspector, call)

    def answer(self, argument):
        monkeypatch.setattr(RepairInspector, call, real)
        found = real(self, argument)
        action()
        return found

    monkeypatch.setattr(RepairInspector, call, answer)


def test_a_broker_with_the_same_archive_keeps_the_files_that_it_has_archived_meanwhile(monkeypatch):
    shutil.copytree("log", "other")
    zero_block(Path("other/orders", SECOND.name))
    damaged = read_bytes("other")
    for path in FIRST.parent.glob(f"{FIRST.stem}.*"):  # a rebuild that needs no consent
        path.unlink()
    other = "--log-dir other --archive shared --execute --accept-loss"
    run_meanwhile(monkeypatch, "preview", lambda: repair(other))
    assert repair(WHOLE.replace("--archive archive", "--archive shared"))[0] == 0
    assert read_bytes("shared/rebuild-1/damaged") == damaged
    assert_lacks([])


def test_a_build_in_progress_is_not_taken_for_an_abandoned_one(monkeypatch):
    shutil.copytree("log", "other")
    zero_block(Path("other/orders", FIRST.name))
    zero_block(SECOND)
    words, write = "--archive shared --execute --accept-loss", Rebuild.write

    def write_beside_another_repair(self, log_dir):
        monkeypatch.setattr(Rebuild, "write", write)
        write(self, log_dir)
        assert repair(f"--log-dir other {words}")[0] == 0

    monkeypatch.setattr(Rebuild, "write", write_beside_another_repair)
    status, said = repair(f"--log-dir log {words}")
    assert status == 0, said
    assert_lacks(range(13, 18))
    assert_lacks(range(3, 8), "other")


def test_a_directory_of_the_operator_in_the_archive_is_no_abandoned_build():
    zero_block(SECOND)
    shutil.copytree("old", "work/rebuild-trial/new")
    assert repair(f"{ACCEPT} --archive work")[0] == 0
    assert read_bytes("work/rebuild-trial/new") == read_bytes("old")


def test_a_broker_that_starts_on_a_restored_backup_during_the_build_keeps_its_files(monkeypatch):
    """Only such a directory is not locked from the beginning."""
    zero_block(Path("fresh/orders", SECOND.name))
    damaged = read_bytes("fresh")
    Path("cursus.yaml").write_text("log_dir: fresh\n")
    words = "--config cursus.yaml --execute --accept-loss"
    with ExitStack() as broker:
        run_meanwhile(
            monkeypatch, "build", lambda: broker.enter_context(lock_log_directory("fresh"))
        )
        status, said = repair(words)
    assert (status, "is using" in said, read_bytes("fresh")) == (1, True, damaged), said
    assert repair(words)[0] == 0
    assert_lacks(range(13, 18), "fresh")


def test_the_series_neither_counts_nor_deletes_an_archive(monkeypatch):
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    os.mkdir("series")
    os.rename("old", "series/2020-01-01T030000Z")
    Path("cursus.yaml").write_text("log_dir: log\nbackup_series_dir: series\n")
    change(SECOND, 16)
    damaged = read_bytes("log")
    assert repair("--config cursus.yaml --execute --accept-loss")[0] == 0
    night = CliRunner().invoke(main, "backup --log-dir log --series series --keep 1")
    assert (night.exit_code, "cursus-repairs" in night.output) == (0, False), night.output
    assert (len(list_copies("series")), read_bytes(f"series/{REBUILD}/damaged")) == (1, damaged)


# -- the place of the log directory ------------------------------------------------------


def test_a_linked_log_directory_keeps_its_link_and_its_lost_and_found():
    zero_block(SECOND)
    os.mkdir("log/lost+found")
    Path("log/lost+found/#12").write_text("found")
    os.symlink("log", "link")
    Path("cursus.yaml").write_text("log_dir: link\n")
    status, said = repair("--config cursus.yaml --execute --accept-loss")
    assert (status, os.readlink("link"), os.listdir("log/lost+found")) == (0, "log", ["#12"]), said
    assert_lacks(range(13, 18))


def test_a_stray_file_stops_a_rebuild_before_it_writes_anything():
    zero_block(SECOND)
    Path("log/holiday.jpg").write_text("beach")
    assert_refused("holiday.jpg", ACCEPT)
    os.rename("log/holiday.jpg", "holiday.jpg")
    assert repair(ACCEPT)[0] == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("can_link", [True, False])
def test_root_gives_the_archive_of_a_put_back_to_the_broker(monkeypatch, can_link):
    """Otherwise, the next repair by the broker's account could not use it."""
    change(FIRST, 3)
    subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", "log"], check=True)
    if not can_link:
        forbid_links(monkeypatch)
    assert repair()[0] == 0
    assert {it.stat().st_uid for it in Path("archive").glob("**")} == {NOBODY}
