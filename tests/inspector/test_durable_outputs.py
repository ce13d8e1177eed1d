"""What the inspector writes is durable before it gets its name, and its name before the end."""

import os
import shutil

import pytest
from support import database_help
from support.sync_watch import SyncWatch

import inspect_db
from cursus import layout
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.fleet import exports, tables
from inspect_db.load import BuildOptions
from inspect_db.recovery import finalise, work_dir
from inspect_db.salvage.writing import output
from inspect_db.sources.cases.case import replace_case

SMALL = "zero-tail-of-three-bytes"


@pytest.fixture
def watch(tmp_path, monkeypatch):
    return SyncWatch(tmp_path, monkeypatch)


def test_a_database_is_durable_before_it_gets_its_name(tmp_path, watch):
    inspect_db.build(database_help.log_dir(SMALL), tmp_path / "broker.db")
    assert watch.unsynced_before("rename", "broker.db") == {"."}
    assert watch.unsynced() == set()


def test_a_case_is_durable_before_it_replaces_the_old_one(tmp_path, monkeypatch):
    (tmp_path / "case.json").write_bytes(b"{}")
    watch = SyncWatch(tmp_path, monkeypatch)
    replace_case(tmp_path, b"{}", b'{"title": "new"}')
    assert watch.unsynced_before("rename", "case.json") == {"."}
    assert watch.unsynced() == set()


def test_an_export_is_durable_before_its_commit_and_its_commit_before_any_move(
    tmp_path, monkeypatch
):
    def write_one_table(_connection, _name, _gaps, path_of):
        with open(path_of("records"), "wb") as file:
            file.write(b"rows")
        return []

    database = database_help.database_of(SMALL)
    monkeypatch.setattr(tables, "write", write_one_table)
    watch = SyncWatch(tmp_path, monkeypatch)
    exports.export(str(database), str(tmp_path / "all"), BuildOptions(0))
    assert watch.unsynced_before("rename", "all/.ready-*", "all/.writing-*") == set()
    assert watch.unsynced_before("mkdir", "all/records", "all") == set()
    assert watch.unsynced_before("rmdir", "all/.ready-*", "all/records*") == set()
    assert watch.unsynced_before("rmdir", "all/.ready-*", "all") == set()


def test_a_salvage_is_marked_as_unfinished_exactly_until_its_files_are_durable(tmp_path, watch):
    target = output.create_directory(str(tmp_path / "new/saved"), str(tmp_path / "logs"))
    assert watch.unsynced() == {"new/saved/salvage.unfinished"}  # only its name counts
    output.write(target, "t-0.jsonl", [("undecided", b"{}\n")])
    assert watch.unsynced_before("rename", "*/t-0.jsonl", "*.jsonl*") == set()
    output.finish(target, b"{}")
    assert watch.unsynced_before("unlink", "*/salvage.unfinished") == {
        "new/saved/salvage.unfinished"
    }
    assert watch.unsynced() == set()


def test_a_recovered_directory_is_durable_before_it_gets_its_checksums(tmp_path, watch):
    shutil.copytree(database_help.log_dir(SMALL), tmp_path / "log")
    finalise.seal(str(tmp_path / "log"))
    assert watch.unsynced_before("create", f"log/{layout.CHECKSUM_LIST}", "log/*") == set()
    assert watch.unsynced("log*") == set()


class Killed(BaseException):
    pass


def write_outputs(staging):
    for folder in (staging.salvage, staging.log_dir):
        os.mkdir(folder)
    for path in (staging.text_report, staging.json_report):
        work_dir.write_durably(path, b"report")


def test_the_lock_of_a_recovery_is_durable_before_its_other_files(tmp_path, watch):
    """Without its lock file, the next run would not recognise the directory as its own."""
    with work_dir.open_staging(RecoveryPaths(str(tmp_path / "new"))):
        assert watch.unsynced("new-unfinished") == set()


def test_a_recovered_directory_gets_its_name_when_those_of_its_reports_are_durable(tmp_path, watch):
    with work_dir.open_staging(RecoveryPaths(str(tmp_path / "new"))) as staging:
        write_outputs(staging)
        staging.publish_outputs()
        assert watch.unsynced(".") == set()
    assert watch.unsynced_before("rename", "new-salvage", "new-unfinished") == set()
    assert watch.unsynced_before("rename", "new", ".") == set()


def test_a_failed_recovery_takes_its_names_back_durably_before_it_deletes(tmp_path, monkeypatch):
    def rename(path, target, real=os.rename):
        if os.path.basename(target) == "new":
            raise Killed
        real(path, target)

    monkeypatch.setattr(os, "rename", rename)
    watch = SyncWatch(tmp_path, monkeypatch)
    with work_dir.open_staging(RecoveryPaths(str(tmp_path / "new"))) as staging:
        write_outputs(staging)
        with pytest.raises(Killed):
            staging.publish_outputs()
    assert watch.unsynced_before("unlink", "new-unfinished/naming", ".") == set()
    assert watch.unsynced_before("rmdir", "new-unfinished/salvage", "new-unfinished") == set()


def test_the_last_rename_of_a_killed_recovery_is_durable_after_the_rerun(tmp_path, monkeypatch):
    (tmp_path / "new-unfinished/log").mkdir(parents=True)
    for name in ("recover.lock", "naming"):
        (tmp_path / "new-unfinished" / name).touch()
    watch = SyncWatch(tmp_path, monkeypatch)
    os.rename(tmp_path / "new-unfinished/log", tmp_path / "new")
    with work_dir.open_staging(RecoveryPaths(str(tmp_path / "new"))):
        assert watch.unsynced_before("unlink", "new-unfinished/naming", ".") == set()
