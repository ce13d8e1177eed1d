"""`--attach` reads any SQLite file as it is, and leaves its directory alone."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
from click.testing import CliRunner
from support import database_help as help_
from support.stored_databases import DAMAGED, SCHEMAS, stored_database

import inspect_db
from inspect_db.cli.program import cli
from inspect_db.failure import Failure
from inspect_db.sources.cases.tree import enforce_file_modes

DEPLOYS = """
create table deploys (id integer primary key, version text collate nocase, at text, key integer);
insert into deploys values (5, '1.10', '2026-09-08 07:00:00', 7), (9, '1.1', 'später', 8);
create view newest as select max(at) from deploys;
"""
WAL = "pragma journal_mode = wal;"


def write(path, script):
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)
    return path


def open_with(path, name="d"):
    return inspect_db.open(help_.database_of("small-healthy"), attached={name: str(path)})


def assert_is_read_and_unchanged(path):
    before = {it: it.read_bytes() for it in path.parent.iterdir()}
    with open_with(path) as database:
        assert database.sql("select * from d.newest").rows == [("später",)]
        assert database.sql("select id from deploys").rows == [(5,), (9,)]
        with pytest.raises(Failure, match="readonly"):
            database.sql("pragma query_only = 0; delete from d.deploys")
    assert {it: it.read_bytes() for it in path.parent.iterdir()} == before


@pytest.mark.parametrize(
    "first", [WAL, "pragma user_version = 11;", f"pragma encoding = 'UTF-16be'; {WAL}"]
)
def test_any_file_is_read(first, tmp_path):
    path = write(tmp_path / "a ?#%ü.db", first + DEPLOYS)
    assert_is_read_and_unchanged(path)
    tmp_path.chmod(0o500)
    with enforce_file_modes():
        assert_is_read_and_unchanged(path)


@pytest.mark.slow
@pytest.mark.parametrize("mode", [WAL, ""])
def test_only_the_commits_of_a_live_or_killed_writer_count(mode, tmp_path):
    unfinished = "pragma cache_size = 1; begin; insert into deploys (at) values (zeroblob(999999))"
    code = "import sqlite3, sys; c = sqlite3.connect('a'); c.executescript(sys.argv[1]); input('.')"
    command = [sys.executable, "-c", code, mode + DEPLOYS + unfinished]
    with subprocess.Popen(
        command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as writer:
        writer.stdout.read(1)
        assert_is_read_and_unchanged(tmp_path / "a")
        writer.kill()
    assert_is_read_and_unchanged(tmp_path / "a")
    (tmp_path / "a-shm").unlink(missing_ok=True)
    assert_is_read_and_unchanged(tmp_path / "a")


@pytest.mark.slow
@pytest.mark.parametrize("schema", [*SCHEMAS, None])
def test_a_kept_database_has_its_users_tables(schema, tmp_path):
    ours = stored_database(schema, DAMAGED) if schema else help_.database_of("small-healthy")
    assert_is_read_and_unchanged(
        write(shutil.copyfile(ours, tmp_path / "a.db.kept"), WAL + DEPLOYS)
    )


def test_what_is_no_database_is_refused(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "csv").write_text("a,b")
    (tmp_path / "cut").write_bytes(b"SQLite format 3\0" + bytes(200))
    for name in ("pipe", "csv", "cut", "."):
        with pytest.raises(Failure, match=r"not an SQLite file|not a database"):
            open_with(tmp_path / name)
    (tmp_path / "empty").touch()
    with open_with(tmp_path / "empty") as database:
        assert database.sql("select * from d.sqlite_schema").rows == []


@pytest.mark.parametrize(("name", "table"), [("d", "records"), ("My data", "build")])
def test_our_names_mean_nothing_in_a_foreign_file(name, table, tmp_path):
    table_sql = f'"{name}".{table}'
    with open_with(write(tmp_path / "a", DEPLOYS.replace("deploys", table)), name) as database:
        for condition in ("at = :at", "x.at = '2026-09-08 07:00:00'", "version = :v", "key = 7"):
            sql = f"select * from {table_sql} as x where {condition}"
            answer = database.sql(sql, at="2026-09-08 07:00:00", v="1.10")
            assert ([row[0] for row in answer.rows], answer.notes) == ([5], ()), condition
        with pytest.raises(Failure, match="did you mean version"):
            database.sql(f'select "verson" from {table_sql}')


def test_a_foreign_view_cannot_read_the_log_directory(tmp_path):
    path = write(tmp_path / "a", "create view v as select payload(1, 0)")
    with open_with(path) as database, pytest.raises(Failure, match="unsafe use"):
        database.sql("select * from d.v")


def test_the_shell_lists_and_describes_a_users_tables(tmp_path):
    attached = f"--attach=d={write(tmp_path / 'a', DEPLOYS)}"
    words = ["shell", str(help_.database_of("small-healthy")), attached]
    lines = CliRunner().invoke(cli, words, ".tables\n.schema d.deploys").stdout.splitlines()
    names = [line.split()[0] for line in lines[-6:]]
    assert names == ["d.deploys", "d.newest", "id", "version", "at", "key"]


def test_a_statement_compiles_no_view_that_it_does_not_name(tmp_path):
    sql = "with last as (select max(id) as id from D.Deploys) select id from last"
    views = set()
    with open_with(write(tmp_path / "d.db", DEPLOYS)) as database:
        database._connection.authorizer = lambda *call: views.update(call[1:]) or 0
        assert database.sql(sql).rows == [(9,)]
    assert "deploys" in views
    assert not views & {"newest", "offset_losses"}
