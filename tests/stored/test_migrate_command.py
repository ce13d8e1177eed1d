"""``inspect-db migrate`` writes a whole new file or none, and changes nothing else."""

import os
import shutil
import sqlite3
import stat
import subprocess
import sys
from contextlib import closing

import pytest
from support.stored_databases import OLDER, SCHEMAS, content, unpack_release

import inspect_db
from inspect_db.cli.program import run
from inspect_db.db import digest
from inspect_db.db.database import read_connection
from inspect_db.load.publish import database_files


@pytest.fixture
def old(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old.db").write_bytes(content(14, "offset-goes-backwards"))
    return tmp_path / "old.db"


def execute(path, sql):
    with closing(sqlite3.connect(path)) as connection, connection:
        return connection.execute(sql).fetchall()


def migrate(capsys, new="new.db"):
    status = run(["migrate", "old.db", "-o", new])
    return status, " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    "schema", [pytest.param(it, marks=() if it == 11 else pytest.mark.slow) for it in SCHEMAS]
)
def test_the_new_file_is_what_a_reader_of_the_old_one_sees(schema, old, capsys):
    old.write_bytes(content(schema, OLDER))
    old.chmod(0o440)
    status, said = migrate(capsys)
    assert (status, f"from schema {schema} to 15" in said) == (0, True)
    assert ("did not record" in said, "the times" in said) == (True, schema < 12)
    assert (old.read_bytes(), sorted(os.listdir())) == (
        content(schema, OLDER),
        ["new.db", "old.db"],
    )
    assert stat.S_IMODE(os.stat("new.db").st_mode) == 0o440
    assert execute("new.db", "pragma integrity_check") == [("ok",)]
    beyond = "select group_name, outside_by from consumer_lag where place = 'beyond_end'"
    assert execute("new.db", beyond) == [("counter", 14)]
    with read_connection("old.db") as before, read_connection("new.db") as after:
        assert digest.digest(before) == digest.digest(after)


def test_it_names_a_view_that_no_longer_works(old, capsys):
    execute(old, "create view mine as select * from replayed_groups")
    assert "your view mine no longer works" in migrate(capsys)[1]


@pytest.mark.parametrize(
    ("sql", "answer"),
    [
        ("pragma user_version = 15", "has the current schema"),
        ("pragma user_version = 99", "use the release that made it"),
        ("pragma application_id = 1", "is not a database made by"),
        ("drop table segments", "no such table"),
    ],
)
def test_another_kind_of_file_gets_an_answer_and_no_new_file(sql, answer, old, capsys):
    execute(old, sql)
    status, said = migrate(capsys)
    assert (status, answer in said, os.listdir()) == (1, True, ["old.db"])


@pytest.mark.parametrize("existing", ["new.db", "new.db-wal", "new.db-journal"])
def test_it_overwrites_nothing(existing, old, capsys):
    os.link(old, existing)
    status, said = migrate(capsys)
    assert (status, f"{existing} exists" in said) == (1, True)
    assert sorted(os.listdir()) == [existing, "old.db"]


@pytest.mark.parametrize("folder", ["logs", "logs/parcels", "link", "emptied"])
def test_it_does_not_write_into_a_log_directory(folder, old, capsys):
    shutil.copytree(unpack_release("0.33.0") / "logs", "logs")
    os.symlink("logs/parcels", "link")
    os.mkdir("emptied")
    execute(old, f"update build set log_dir = '{old.with_name('emptied')}'")
    before = os.listdir(folder)
    status, said = migrate(capsys, f"{folder}/new.db")
    assert (status, "inside a log directory" in said, os.listdir(folder)) == (1, True, before)


def test_the_file_is_on_disk_before_it_gets_its_name(old, capsys, monkeypatch):
    synced = []
    sync = os.fsync

    def record(descriptor):
        synced.append((os.fstat(descriptor).st_ino, os.path.exists("new.db")))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    migrate(capsys)
    assert synced == [(os.stat("new.db").st_ino, False), (os.stat(".").st_ino, True)]


def test_an_interruption_leaves_nothing(old, capsys, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(database_files, "sync_file", interrupt)
    assert (migrate(capsys)[0], os.listdir()) == (130, ["old.db"])


@pytest.mark.slow
def test_the_next_run_removes_what_a_killed_one_has_left(old, capsys):
    program = """import os
from inspect_db.load import migrate
migrate.files.sync_file = lambda _: os.kill(os.getpid(), 9)
migrate.migrate("old.db", "new.db")"""
    subprocess.run([sys.executable, "-c", program], check=False)
    (unfinished,) = {*os.listdir()} - {"old.db"}
    assert (unfinished[:17], stat.S_IMODE(os.stat(unfinished).st_mode)) == (
        ".new.db.building-",
        0o600,
    )
    assert (migrate(capsys)[0], sorted(os.listdir())) == (0, ["new.db", "old.db"])


@pytest.mark.slow
@pytest.mark.parametrize("release", ["8a1d6e4", "0.33.0"])
def test_an_update_over_a_migrated_file_keeps_only_what_is_lost(release, old, capsys):
    logs = shutil.copytree(unpack_release(release) / "logs", old.with_name("logs"))
    shutil.copyfile(unpack_release(release) / "directory.db", old)
    execute(old, f"update build set log_dir = '{logs}'")
    assert [migrate(capsys, name)[0] for name in ("same.db", "lost.db")] == [0, 0]
    assert inspect_db.build(logs, "same.db", update=True).notes == ()
    shutil.rmtree(logs / "__consumer_offsets")
    kept = inspect_db.build(logs, "lost.db", update=True).kept
    commits = "select group_name, revision from snapshots"
    assert execute(kept, commits) == execute("same.db", commits) != []


def test_a_path_without_a_file_name_is_refused(old, capsys):
    status, said = migrate(capsys, "folder/")
    assert (status, "has no file name" in said, os.listdir()) == (1, True, ["old.db"])
