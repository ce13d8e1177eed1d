"""``cursus keep-record`` makes the named changed records unchecked, and touches nothing else."""

import os
import shutil

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.backup.keep_records import keep_records
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.storage.disk.durable import real_file_system
from inspect_db.check.judgement import judge

LOG = "orders/partition_0_segment_00000000000000000000.log"
CRC = LOG.replace(".log", ".crc")


def make_store(logs, count=8, *, compacted=False):
    """Write ``count`` records, and change those with odd offsets from 3 on."""
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 1, "cleanup_policy": "compact"})
        records = [
            Record(key=b"%d" % max(n, 2), payload=b"paid" if n % 2 and n > 2 else b"open")
            for n in range(count)
        ]
        records[0] = Record(key=b"2", payload=b"superseded" * 200)
        storage.publish("orders", 0, records)
        if compacted:
            storage.partition("orders", 0).roll()
            storage.partition("orders", 0).compact()
    assert (logs / CRC).read_bytes().startswith(b"CURSUS") == compacted
    (logs / LOG).write_bytes((logs / LOG).read_bytes().replace(b"paid", b"said"))
    return logs


@pytest.fixture
def logs(tmp_path):
    return make_store(tmp_path / "logs")


def keep(logs, arguments):
    result = CliRunner().invoke(main, ["keep-record", str(logs), *arguments.split()])
    return result.exit_code, result.output


def list_changed(logs):
    return [it.detail["offset"] for it in judge(str(logs)).findings if it.code == "record_changed"]


def read_files(logs):
    return {path: path.read_bytes() for path in logs.rglob("*") if path.is_file()}


@pytest.mark.parametrize(("compacted", "guard"), [(False, 5 * 12 + 8), (True, 4 * 24 + 20)])
def test_only_one_guard_is_cleared_however_often_it_runs(tmp_path, compacted, guard):
    logs = make_store(tmp_path / "logs", compacted=compacted)
    expected = read_files(logs)
    expected.pop(history := logs / layout.RESTORE_HISTORY, None)
    old = expected[logs / CRC]
    expected[logs / CRC] = old[:guard] + bytes(4) + old[guard + 4 :]
    for sentence in ("Consumers will get the corrupt bytes", "already unchecked"):
        status, said = keep(logs, "orders 0 5")
        assert (status, sentence in said) == (0, True), said
        found = read_files(logs)
        assert found.pop(history).count(b'"records_kept"') == 1
        assert found == expected
    assert list_changed(logs) == [3, 7]


@pytest.mark.slow
def test_a_refusal_changes_nothing(logs):
    before = read_files(logs)
    for arguments, expected, reason in [
        ("orders 0 3 4", 1, "no corrupt record at offset 4"),
        ("orders 0 8", 1, "no corrupt record at offset 8"),
        ("orders 0 0-2", 1, "no corrupt record at offset 0"),
        ("orders 1 3", 1, "no readable log of orders/1"),
        ("orders 0", 2, "pass either"),
        ("orders 0 3 --unmatched", 2, "pass either"),
        ("orders 0 5-3", 2, "neither an offset nor a range"),
    ]:
        status, said = keep(logs, arguments)
        assert (status, reason in said) == (expected, True), said
    assert "no readable log" in keep(logs / "orders", "orders 0 3")[1]
    assert read_files(logs) == before
    with BlockingRuntime.start(str(logs)):
        assert "Stop it first" in keep(logs, "orders 0 3")[1]
    assert list_changed(logs) == [3, 5, 7]


def test_backups_and_linked_copies_stay_as_they_are(logs, tmp_path):
    backup = shutil.copytree(logs, tmp_path / "backup", copy_function=os.link)
    (backup / layout.LOG_DIR_LOCK).unlink()
    (backup / layout.CHECKSUM_LIST).touch()
    before = read_files(backup)
    assert "is a backup" in keep(backup, "orders 0 3")[1]
    assert keep(logs, "orders 0 3")[0] == 0
    assert read_files(backup) == before


def test_owners_and_modes_stay(logs):
    owner = (os.geteuid() or 4321, os.getegid() or 4322)
    (logs / layout.LOG_DIR_LOCK).unlink()
    for path in logs.rglob("*"):
        os.chown(path, *owner)
    (logs / CRC).chmod(0o440)
    assert keep(logs, "orders 0 3")[0] == 0
    assert {(it.stat().st_uid, it.stat().st_gid) for it in logs.rglob("*")} == {owner}
    assert (logs / CRC).stat().st_mode & 0o777 == 0o440


def test_the_new_file_and_its_name_are_synced(logs):
    operations = []
    keep_records(real_file_system(operations.append), str(logs), "orders", 0, [range(3, 4)])
    first_line = next(n for n, it in enumerate(operations) if layout.RESTORE_HISTORY in it.path)
    assert [it.kind for it in operations[:first_line][-3:]] == ["fsync", "rename", "sync_directory"]


def test_a_range_keeps_more_records_than_the_findings_name(tmp_path):
    logs = make_store(tmp_path / "logs", 5006)
    assert "Kept 2,500 corrupt records" in keep(logs, "orders 0 4-5003")[1]
    assert list_changed(logs) == [3, 5005]


def test_a_marker_that_would_hide_its_transaction_is_not_kept(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        data = Record(transactional_id=b"pay", transaction_state=b"open")
        marker = Record(transactional_id=b"pay", transaction_marker=b"commit")
        runtime.storage.partition("orders", 0).append_batch([data, marker])
    (logs / LOG).write_bytes((logs / LOG).read_bytes().replace(b"commit", b"cOmmit"))
    status, said = keep(logs, "orders 0 0-9")
    assert (status, "no intact marker" in said) == (1, True)
    assert list_changed(logs) == [3, 5, 7, 9]
