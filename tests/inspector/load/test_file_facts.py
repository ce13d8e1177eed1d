"""``files`` has digests as ``sha256sum`` prints them, and no facts about an unpacked copy."""

import shutil

import apsw
import pytest
from support import database_help, stored_databases
from support.browse_help import Site
from support.database_help import rows
from support.sent_evidence import run_inspector, write_tar

import inspect_db
from inspect_db import fixtures
from inspect_db.db.database import read_connection
from inspect_db.syntax.digests import explain_blob_use, read_as_blobs

CASE = database_help.FIXTURES["small-healthy"]
#: ``printf abc | sha256sum``
ABC = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
#: ``sha256sum < /dev/null``
EMPTY = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
IDENTITY = "select count(changed_at), count(ctime_ns), count(device), count(inode) from files"


def test_a_digest_is_printed_and_found_as_sha256sum_prints_it(tmp_path, capsys):
    log_dir, database = fixtures.materialise(CASE, tmp_path), tmp_path / "a.db"
    (log_dir / "notes.txt").write_text("abc")
    assert run_inspector(capsys, "build", log_dir, "-o", database, "--hash")[0] == 0
    sql = f"select path, sha256 as digest from files where sha256 = '{ABC}'"
    for form in ("--wide", "--csv", "--json"):
        printed = run_inspector(capsys, "query", database, "--sql", sql, form)[1]
        assert "notes.txt" in printed
        assert ABC in printed
    assert rows(database, sql) == [("notes.txt", ABC)]
    assert (
        ABC
        in Site({"a": database})
        .get(f"/a/files?sha256__exact={ABC}&_size=1")
        .text.split("<tbody")[1]
    )
    sql = (
        "select distinct length(content), content glob '*[^0-9a-f]*' from files where content > ''"
    )
    assert rows(database, sql) == [(32, 0)]


def test_unpacked_files_have_no_change_time_device_or_inode(tmp_path):
    archive = write_tar(tmp_path / "logs.tar", {"logs": database_help.log_dir(CASE.name)})
    for source in (archive, database_help.ROOT / CASE.name):
        database = tmp_path / f"{source.name}.db"
        for update in (False, True):
            inspect_db.build(source, database, update=update)
            assert rows(database, IDENTITY) == [(0, 0, 0, 0)]


@pytest.mark.parametrize(
    ("name", "log_dir", "count"),
    [
        ("archive", None, 0),
        ("directory", None, 40),
        ("hash", None, 40),
        ("hash", "/srv/logs.tar.gz/logs", 0),
    ],
)
def test_a_migration_forgets_the_unpacking(name, log_dir, count, tmp_path):
    old = shutil.copy(stored_databases.unpack_release("0.27.0") / f"{name}.db", tmp_path)
    apsw.Connection(old).execute("update build set log_dir = coalesce(?, log_dir)", (log_dir,))
    with read_connection(old) as migrated:
        assert migrated.execute(IDENTITY).get == (count, count, count, count)
        assert migrated.execute("select max(content) from files").get == (
            "ec914458cba5045363849ddd5929e756"
        )


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("lower(HEX( f.sha256 ))", "lower(HEX( unhex(f.sha256) ))"),
        ("\"content\" = x'00'", "unhex(\"content\") = x'00'"),
        ("X'00' <> sha256", "X'00' <> unhex(sha256)"),
        ("sha256 in (unhex(:digest))", "unhex(sha256) in (unhex(:digest))"),
        ("hex(unhex(sha256)), hex(path), 'hex(sha256)', sha256 = 'ab'", None),
    ],
)
def test_sql_that_takes_a_digest_for_a_blob_is_found(old, new):
    sql = "select {} from files as f"
    assert read_as_blobs(sql.format(old)) == sql.format(new or old)
    assert (explain_blob_use(sql.format(old)) is None) == (new is None)
    assert explain_blob_use(f"select {old} from my_table") is None


def test_a_new_statement_with_hex_is_refused_and_a_stored_view_keeps_its_result(tmp_path, capsys):
    old = shutil.copy(stored_databases.unpack_release("0.27.0") / "hash.db", tmp_path)
    sql = "select lower(hex(f.sha256)) as digest from files as f where size = 0 and type = 'file'"
    apsw.Connection(old).execute(f"create view mine as {sql} and sha256 is not null")
    code, _, error = run_inspector(capsys, "query", old, "--sql", sql)
    assert code
    assert "f.sha256 is text of hexadecimal digits" in error
    printed = run_inspector(capsys, "query", old, "--sql", "select distinct * from mine", "--csv")[
        1
    ]
    assert printed.split() == ["digest", EMPTY]
