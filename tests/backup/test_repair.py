"""`cursus repair` puts back the very bytes that a log had. test_repair_rebuild.py has the rest."""

import os
import shutil
import struct
import time
from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.repairs import (
    ACTIVE,
    FIRST,
    SECOND,
    WHOLE,
    assert_refused,
    change,
    forbid_links,
    here,
    made,
    make_value,
    open_storage,
    overwrite,
    read_bytes,
    read_data_files,
    read_files,
    repair,
    send,
    without_child,
    zero_block,
)
from support.sync_watch import SyncWatch

from cursus import layout
from cursus.backup import trees
from cursus.backup.editing import EditError
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import run_repair
from cursus.backup.staging import back_up
from cursus.client.sync import Client, Producer
from cursus.evidence.directory import LogDirectory
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.formats.crc32c import crc32c
from cursus.formats.record import Record
from cursus.host.room import DiskSpace
from cursus.storage.disk.durable import Durable

__all__ = ["here", "made"]  # fixtures

PREVIEW = "--log-dir log --from fresh"
DAY_NS = 86_400 * 10**9


def locate_archived(log):
    return Path("archive", log.relative_to("log"))


@pytest.mark.parametrize(
    ("damage", "offsets"),
    [
        (lambda: change(SECOND, 12), "offset 12"),
        (lambda: change(ACTIVE, 29), "offset 29"),
        (lambda: zero_block(SECOND), "offsets 13 to 17"),
        (lambda: overwrite(FIRST, 0, b"\x7f"), "offset 0"),
        (lambda: overwrite(ACTIVE, 0, bytes(ACTIVE.stat().st_size)), "offsets 20 to 29"),
    ],
)
def test_damaged_bytes_come_back_and_nothing_else_changes(damage, offsets):
    SECOND.chmod(0o440)
    before = read_data_files("log")
    damage()
    status, said = repair()
    assert (status, said[:9]) == (0, "REPAIRED:")
    assert f"orders/0: {offsets}, from fresh" in said
    assert read_data_files("log") == before


@pytest.mark.parametrize("log", [FIRST, SECOND, ACTIVE], ids=["first", "second", "active"])
@pytest.mark.parametrize("size", [None, 0, 5000])
def test_a_short_or_deleted_log_comes_back_with_the_time_of_its_checksums(log, size):
    before, written = read_bytes("log"), time.time_ns() - 3 * DAY_NS
    os.utime(log.with_suffix(".crc"), ns=(written, written))
    log.unlink() if size is None else os.truncate(log, size)
    assert repair()[0] == 0
    assert (read_bytes("log"), log.stat().st_mtime_ns) == (before, written)


def test_a_short_log_with_unchecked_records_keeps_its_later_time():
    """Otherwise retention would delete the records that came after the last checksum too early."""
    with open_storage(log_record_checksums=False) as storage:
        send(storage, [30])
    with open_storage() as storage:
        send(storage, [31, 32])
    back_up("log", "newest")
    os.utime(ACTIVE.with_suffix(".crc"), (1e9, 1e9))
    os.truncate(ACTIVE, ACTIVE.stat().st_size - 100)
    cut_at = ACTIVE.stat().st_mtime_ns
    status, said = repair(f"{WHOLE} --from newest")
    assert (status, ACTIVE.stat().st_mtime_ns) == (0, cut_at)
    assert "also have 1 record without a checksum" in said


def test_each_record_comes_from_the_newest_copy_that_has_it_intact():
    before = read_data_files("log")
    zero_block(SECOND)
    change(Path("fresh", SECOND.relative_to("log")), 13)
    status, said = repair("--log-dir log --from old --from fresh --archive archive --execute")
    assert "offset 13, from old orders/0: offsets 14 to 17, from fresh" in said
    assert (status, read_data_files("log")) == (0, before)


def test_only_a_damaged_log_is_decoded():
    change(SECOND, 12)
    with LogDirectory.at("log") as directory:
        paths = [it.segment.path for it in ScannedLogs.read(directory).scans if it.record_count]
    assert paths == [str(SECOND.relative_to("log"))]


def test_a_compacted_log_gets_no_removed_record_back():
    with open_storage() as storage:
        storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "compact"})
        for number in range(10):
            record = Record(key=b"%d" % (number % 4), payload=make_value(number))
            storage.publish("prices", 0, [record])
        storage.partition("prices", 0).roll()
    back_up("log", "uncompacted")
    with open_storage() as storage:
        assert storage.compact("prices", 0).records_removed == 6
    before = read_bytes("log")
    os.truncate(Path("log/prices", layout.segment_log(0, 0)), 1500)
    status, said = repair(f"{WHOLE} --from uncompacted")
    assert "prices/0: offsets 7 to 9, from uncompacted" in said
    assert (status, read_bytes("log")) == (0, before)


@pytest.mark.slow
def test_the_preview_changes_nothing_also_beside_a_running_broker():
    with open_storage():
        change(SECOND, 12)
        assert_refused("CAN BE REPAIRED: a repair would put 1 record back", PREVIEW, status=0)
        assert "stop the broker, and run: cursus repair" in repair(PREVIEW)[1]
        assert_refused("a broker or another command is using log")


def test_a_healthy_directory_needs_no_repair():
    assert_refused("NOTHING TO REPAIR", status=0)


def test_the_configuration_names_the_directory_and_the_series(monkeypatch):
    os.mkdir("series")
    os.rename("fresh", "series/2030-01-01T030000Z")
    os.rename("old", "series/2030-01-02T030000Z.suspect")
    Path("cursus.yaml").write_text("log_dir: log\nbackup_series_dir: series\n")
    zero_block(SECOND)
    status, said = repair("--config cursus.yaml")
    assert status == 0
    assert "to 17, from series/2030-01-01T030000Z" in said
    assert repair("--config cursus.yaml --no-backups")[0] == 3
    monkeypatch.setenv("CONFIG_PATH", "cursus.yaml")
    assert repair("--from series/2030-01-02T030000Z.suspect")[0] == 0
    shutil.copytree("log", "other")
    assert repair("--log-dir other")[0] == 3
    monkeypatch.setenv("LOG_DIR", "other")
    assert_refused("name two directories", "", status=2)
    monkeypatch.delenv("CONFIG_PATH")
    monkeypatch.setenv("BACKUP_SERIES_DIR", "series")
    assert repair("--execute")[1].count("REPAIRED: put 5 records back into 1 log of other") == 1


def test_a_mistake_in_the_configuration_stops_only_a_repair_that_uses_the_setting():
    Path("cursus.yaml").write_text("log.dirs: log\ncolour: blue\n")
    status, said = repair("--config cursus.yaml --from fresh")
    assert (status, "did you mean log_dir?" in said) == (1, True)
    status, said = repair("--config cursus.yaml --log-dir log --from fresh")
    assert (status, "warning: a broker does not start" in said) == (0, True)


# -- what stays missing ------------------------------------------------------------------


@pytest.mark.parametrize("lost", ["log", "*"], ids=["only the log", "all its files"])
def test_an_accepted_loss_of_the_first_segment_is_no_alarm_but_the_next_one_is(lost):
    def lose(log):
        for path in log.parent.glob(f"{log.stem}.{lost}"):
            path.unlink()

    lose(FIRST)
    assert_refused("partition 0, offsets 0 to 9", "--log-dir log --execute", status=3)
    assert repair("--log-dir log --accept-loss --execute")[0] == 0
    with open_storage():
        pass
    assert_refused("NOTHING TO REPAIR", "--log-dir log --accept-loss", status=0)
    lose(SECOND)
    assert_refused("partition 0, offsets 10 to 19", "--log-dir log --accept-loss", status=0)


def test_no_loss_is_accepted_that_a_repair_can_undo():
    FIRST.unlink()
    assert repair(f"{WHOLE} --accept-loss")[1].startswith("REPAIRED: put 10 records back")


@pytest.mark.parametrize(("checkpoint", "warns"), [(30, False), (22, True)])
def test_a_lost_end_after_a_kill_gets_a_warning(checkpoint, warns):
    Path("log/orders/partition_0.hwm").write_text(f"{checkpoint}\n")
    os.truncate(ACTIVE, 5000)
    assert ("the last records of orders/0 may be lost" in repair()[1]) == warns


def test_a_log_without_its_index_is_not_put_back_because_retention_deletes_that_first():
    FIRST.with_suffix(".index").unlink()
    FIRST.unlink()
    assert "put 10 records back" not in repair(PREVIEW)[1]


@pytest.mark.parametrize(("offset", "passed"), [(25, "offsets 10 to 19"), (15, None), (10, None)])
def test_a_group_that_has_passed_the_damage_is_named(offset, passed):
    with open_storage() as storage:
        storage.commit_offsets("billing", "orders", {0: offset})
    os.truncate(SECOND, 0)
    said = repair()[1]
    assert (f'"billing" ({passed} of orders/0)' in said) if passed else "billing" not in said


def test_a_group_that_had_read_the_records_before_the_copy_is_not_named():
    change(FIRST, 3)
    assert "billing" not in repair()[1]


def test_a_record_of_another_history_is_not_taken_although_its_checksum_matches():
    """All values of one length that end with their own CRC32C give a frame the same checksum."""
    for name, second in (("earlier", 1.8e9), ("later", 1.9e9)):
        value = name[0].encode() * 100
        with open_storage(name, now_ns=lambda second=second: int(second * 1e9)) as storage:
            storage.create_topic("sums", {"partitions": 1})
            record = Record(payload=value + struct.pack("<I", crc32c(value)))
            storage.publish("sums", 0, [record])
    earlier, later = (Path(it, "sums", layout.segment_log(0, 0)) for it in ("earlier", "later"))
    assert crc32c(earlier.read_bytes()) == crc32c(later.read_bytes())
    overwrite(later, later.read_bytes().index(b"lll"), b"!")
    assert_refused("NEEDS --accept-loss", "--log-dir later --from earlier --execute", status=3)


# -- refusals ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("--log-dir old --from fresh --archive archive", "old is a backup, which must stay"),
        ("--log-dir nowhere --from fresh --archive archive", "No such file"),
        ("--log-dir log --from log --archive archive", "outside the log directory"),
        ("--log-dir log --from nowhere --archive archive", "nowhere: No such file"),
        ("--log-dir log --from fresh --archive log/archive", "must be outside"),
        ("--log-dir log --from fresh --archive fresh/archive", "must be outside"),
        ("--log-dir log --from fresh --archive old", "must be outside"),
        ("--log-dir log --from fresh --archive fresh.tar", "is not a directory"),
        ("--log-dir log --from fresh --archive no/parent", "cannot be created"),
    ],
)
def test_a_wrong_path_is_refused(words, text):
    shutil.make_archive("fresh", "tar", "fresh")
    change(SECOND, 12)
    assert_refused(text, f"{words} --execute")


def test_a_missing_log_directory_is_named():
    assert_refused("pass --log-dir", "", status=2)


def test_the_preview_rejects_an_archive_that_cannot_be_written(monkeypatch):
    monkeypatch.setattr("cursus.backup.repair.places.can_write_in", lambda _: False)  # root can
    assert_refused("Choose another --archive", f"{PREVIEW} --archive archive")


@pytest.mark.slow
def test_the_preview_does_not_ask_for_a_stop_that_could_destroy_a_deleted_file():
    with BrokerProcess(Path("log").resolve()) as broker, Client(broker.address) as client:
        with Producer(client) as producer:
            producer.send("orders", "keeps the log open")
        ACTIVE.unlink()
        status, said = repair(PREVIEW)
    assert (status, "Do not stop it yet" in said) == (1, True), said


def test_the_free_space_is_checked_first(monkeypatch):
    change(SECOND, 12)
    monkeypatch.setattr(DiskSpace, "measure", lambda _: DiskSpace(SECOND.stat().st_size - 1, 10**9))
    assert_refused("the repair")


def test_an_archive_on_another_disk_must_have_space_too(monkeypatch):
    def measure(folder):
        return DiskSpace(10**9 if Path(folder).name == "log" else SECOND.stat().st_size - 1, 10**9)

    change(SECOND, 12)
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)
    monkeypatch.setattr(DiskSpace, "measure", measure)
    assert_refused("the archive")


# -- the archive, and the order of the steps ---------------------------------------------


def test_the_archive_gets_the_damaged_file_itself():
    change(SECOND, 12)
    damaged, status = SECOND.read_bytes(), SECOND.stat()
    repair()
    archived = locate_archived(SECOND)
    assert (archived.read_bytes(), os.path.samestat(archived.stat(), status)) == (damaged, True)
    assert Path("archive").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("can_link", [True, False])
def test_a_second_repair_keeps_the_first_archived_log(monkeypatch, can_link):
    if not can_link:
        forbid_links(monkeypatch)
    versions = []
    for number in (12, 13):
        change(SECOND, number)
        versions.append(SECOND.read_bytes())
        assert repair()[0] == 0
    assert [it.read_bytes() for it in sorted(Path("archive/orders").iterdir())] == versions


@pytest.mark.parametrize("can_link", [True, False])
def test_each_step_is_durable_before_the_next(here, monkeypatch, can_link):
    change(SECOND, 12)
    if not can_link:
        forbid_links(monkeypatch)
    watch = SyncWatch(here, monkeypatch)
    repair()
    assert watch.unsynced_before("rename", str(SECOND)) <= {"log", "log/orders", "log/.cursus*"}
    if not can_link:
        assert watch.unsynced_before("rename", str(locate_archived(SECOND)), "*.tmp") == set()
    assert watch.unsynced("log/orders*") == set()


def test_a_second_run_syncs_what_a_killed_one_has_renamed(here, monkeypatch):
    change(SECOND, 12)
    watch = SyncWatch(here, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(trees, "sync_folders", lambda *_: None)
        repair()
    assert watch.unsynced("log/orders") == {"log/orders"}
    assert repair()[1].startswith("NOTHING TO REPAIR")
    assert watch.unsynced("log/orders") == set()


def test_a_copy_that_changes_after_the_plan_does_not_reach_the_log():
    def damage_copy(operation):
        if operation.kind == "link":
            change(Path("fresh", SECOND.relative_to("log")), 14)

    zero_block(SECOND)
    before = read_files("log")
    with without_child(), pytest.raises(EditError, match="did not read back as planned"):
        run_repair(Request("log", ["fresh"], "archive", execute=True), print, Durable(damage_copy))
    assert read_files("log") == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_leaves_the_files_with_the_account_of_the_broker():
    Path("log", layout.LOG_DIR_LOCK).unlink()
    change(FIRST, 3)
    SECOND.unlink()
    for path in Path("log").rglob("*"):
        os.chown(path, 65534, 65534)
    assert repair()[0] == 0
    assert {(it.stat().st_uid, it.stat().st_gid) for it in Path("log").rglob("*")} == {
        (65534, 65534)
    }
