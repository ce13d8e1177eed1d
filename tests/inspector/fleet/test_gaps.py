"""What is unreadable, damaged, missing or ignored never looks complete."""

import json
import os
import shutil

import pyarrow.parquet as pq
import pytest
from support import database_help as help_
from support import older_storage
from support.fixture_cases import as_ordinary_user, open_directory  # noqa: F401
from support.sent_evidence import run_inspector

import inspect_db
from inspect_db import fixtures

HEALTHY = "small-healthy"
CLOSED = "orders/partition_0_segment_00000000000000000166.log"
ACTIVE = "orders/partition_0_segment_00000000000000000501.log"
OFFSETS = "__consumer_offsets"
JOURNAL = "__transaction_state.journal"


@pytest.fixture
def log(tmp_path):
    return fixtures.materialise(help_.FIXTURES[HEALTHY], tmp_path)


def read_omissions(folder):
    rows = pq.read_table(folder / "exports").to_pylist()
    return {row["table_name"]: row["lacks"] for row in rows if row["lacks"]}


def read_all_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def query(capsys, folder, table):
    return run_inspector(capsys, "fleet", "query", folder, "--sql", f"select count(*) from {table}")


def flip_byte(path):
    data = bytearray(path.read_bytes())
    data[1] ^= 0xFF
    path.write_bytes(data)


def tear_tail(path):
    os.truncate(path, path.stat().st_size - 3)


def replace_with_link(path):
    path.symlink_to(path.rename(path.parents[1] / "moved"))


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("harm", "path", "table", "whole"),
    [
        (flip_byte, CLOSED, "records", "transactions"),
        (tear_tail, ACTIVE, "records", "consumer_groups"),
        (os.remove, CLOSED, "records", "consumer_groups"),
        (shutil.rmtree, "orders", "records", "consumer_groups"),
        (shutil.rmtree, OFFSETS, "committed_offsets", "build"),
        (flip_byte, JOURNAL, "transactions", "records"),
    ],
)
def test_damage_is_exported_with_a_note(harm, path, table, whole, log, tmp_path, capsys):
    folder = tmp_path / "out"
    harm(log / path)
    code, _, err = run_inspector(capsys, "export", log, "-o", folder)
    assert (code, "note: data is missing" in err) == (0, True)
    assert table in read_omissions(folder)
    assert whole not in read_omissions(folder)
    assert f"the table {table} is incomplete for 1 broker" in query(capsys, folder, table)[2]


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("pattern", "table"),
    [
        ("orders/*.log", "records"),
        ("orders", "records"),
        (f"{OFFSETS}/*.log", "committed_offsets"),
        (JOURNAL, "transactions"),
        ("lost+found", None),
    ],
)
def test_unreadable_files_do_not_replace_an_export(pattern, table, open_directory, capsys):  # noqa: F811
    log = fixtures.materialise(help_.FIXTURES[HEALTHY], open_directory)
    folder, database = open_directory / "out", open_directory / "open" / "a.db"
    (log / "lost+found").mkdir()
    database.parent.mkdir()
    for path in open_directory.rglob("*"):
        path.chmod(0o777)
    assert run_inspector(capsys, "export", log, "-o", folder, "--broker", "n")[0] == 0
    assert read_omissions(folder) == {}
    before, closed = read_all_files(folder), list(log.glob(pattern))
    for path in closed:
        path.chmod(0)
    try:
        assert as_ordinary_user(lambda: (inspect_db.build(log, database), [])[1]) == []
    finally:
        for path in closed:
            path.chmod(0o700)
    words = ("export", database, "-o", folder, "--broker", "n")
    code, _, err = run_inspector(capsys, *words)
    if table is None:
        assert (code, read_omissions(folder)) == (0, {})
        return
    assert (code, "Permission denied" in err, "--force" in err) == (1, True, True)
    assert read_all_files(folder) == before
    assert run_inspector(capsys, *words, "--force")[0] == 1
    assert "Permission denied" in read_omissions(folder)[table]


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("path", ["orders", OFFSETS, CLOSED])
def test_a_link_is_unreadable(path, log, tmp_path, capsys):
    folder, first = tmp_path / "out", tmp_path / "first"
    run_inspector(capsys, "export", log, "-o", folder)
    before = read_all_files(folder)
    replace_with_link(log / path)
    assert run_inspector(capsys, "export", log, "-o", folder)[0] == 1
    assert read_all_files(folder) == before
    assert run_inspector(capsys, "export", log, "-o", first)[0] == 1
    assert "symbolic link" in read_omissions(first)["records"]


@pytest.mark.slow
def test_an_empty_directory_replaces_data_only_on_purpose(log, tmp_path, capsys):
    folder = tmp_path / "out"
    run_inspector(capsys, "export", log, "-o", folder)
    before = read_all_files(folder)
    shutil.rmtree(log)
    log.mkdir()
    for words in (["export"], ["fleet", "export"]):
        code, out, err = run_inspector(capsys, *words, log, "-o", folder)
        assert (code, "is empty" in out + err, "--force" in out + err) == (1, True, True)
        assert read_all_files(folder) == before
    assert run_inspector(capsys, "fleet", "export", log, "-o", folder, "--force")[0] == 6
    assert pq.read_table(folder / "records").num_rows == 0
    code, _, err = run_inspector(capsys, "export", log, "-o", folder)
    assert (code, "is empty" in err, "starts_clean" in err) == (0, True, False)


def test_a_query_names_a_broker_whose_file_is_missing(tmp_path, capsys):
    folder = tmp_path / "out [1]"
    for broker in ("one", "two"):
        run_inspector(
            capsys, "export", help_.database_of(HEALTHY), "-o", folder, "--broker", broker
        )
    assert "note" not in query(capsys, folder, "records")[2]
    next((folder / "records").glob("two-*")).unlink()
    err = query(capsys, folder, "records")[2]
    assert "the table records has a missing or changed file for 1 broker (two)" in err
    assert "note" not in query(capsys, folder, "topics")[2]
    next((folder / "exports").glob("one-*")).unlink()
    for table in ("topics", "exports"):
        assert "the table exports does not list 1 file" in query(capsys, folder, table)[2]


@pytest.mark.slow
def test_a_line_names_the_options_that_a_database_ignores(log, tmp_path, capsys):
    inspect_db.build(log, tmp_path / "a.db")
    words = ("fleet", "export", tmp_path / "a.db", log, "-o", tmp_path / "out", "--json")
    code, out, _ = run_inspector(
        capsys, *words, "--payload-bytes", 9, "--records", "all", "--jobs", 1
    )
    note = "note: a database is used as it was built, without --records and --payload-bytes"
    assert (code, [line["reason"] for line in json.loads(out)]) == (0, [note, ""])


@pytest.mark.slow
def test_diff_says_which_copies_are_empty(log, tmp_path, capsys):
    a, b = tmp_path / "a", tmp_path / "b"
    a.mkdir()
    b.mkdir()
    code, out, _ = run_inspector(capsys, "diff", a, b)
    assert (code, out.startswith("EQUAL, BUT BOTH ARE EMPTY")) == (0, True)
    assert f"{b} (empty" in run_inspector(capsys, "diff", log, b)[1]
    assert json.loads(run_inspector(capsys, "diff", log, b, "--json")[1])["empty"] == ["B"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["v010-clean", "jul04-clean", "aug04-clean"])
def test_an_older_format_is_no_gap_but_its_damage_is(name, tmp_path, capsys):
    logs, folder = older_storage.unpack_log_dir(name, tmp_path), tmp_path / "exports"
    assert run_inspector(capsys, "export", logs, "-o", folder)[0] == 0
    assert read_omissions(folder) == {}
    flip_byte(max(logs.glob("[!_]*/*.log"), key=lambda path: len(path.read_bytes().rstrip(b"\0"))))
    run_inspector(capsys, "export", logs, "-o", folder)
    assert "records" in read_omissions(folder)
