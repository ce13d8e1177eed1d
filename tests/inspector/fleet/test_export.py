"""Other engines read from an export what SQLite reads from the database."""

import json
import os
import shutil
import sqlite3
import sys
from contextlib import closing

import duckdb
import pandas as pd
import pyarrow.parquet as pq
import pytest
from support import database_help as help_
from support.sent_evidence import CAPTURES, private, run_inspector, write_reports  # noqa: F401

import inspect_db
from cursus import layout
from cursus.formats import record
from inspect_db.fleet import tables
from inspect_db.schema import schema_objects

EXPORTED = {
    name: it
    for name, it in schema_objects().items()
    if name not in {"committed_records", "passed_records"}
}

HEALTHY = "small-healthy"
ODD = ["values-at-the-edge", "group-names-hostile", "payloads-of-all-kinds"]
SAMPLE = ["damaged-zero-sector", *ODD]


@pytest.fixture(scope="module", autouse=True)
def _made_outside_the_private_folder():
    help_.database_of(HEALTHY)


def query_exports(capsys, folder, sql):
    code, out, err = run_inspector(capsys, "fleet", "query", folder, "--sql", sql, "--json")
    assert code == 0, err
    return [tuple(row.values()) for row in json.loads(out)]


def to_comparable(value):
    """SQLite has large numbers as text, and a name as text or bytes."""
    if value is None or value is pd.NA:
        return None
    if isinstance(value, str):
        large = len(value) >= 20 and value.removeprefix("-").isdigit()
        return int(value) if large else value.encode()
    assert not isinstance(value, float)
    return value if isinstance(value, bytes) else int(value)


def restore_exact_values(columns, values):
    """``values`` has a list for each column of an export."""
    raw = [values.get(f"{name}_raw", [None] * len(values[name])) for name in columns]
    return [
        [
            to_comparable(own if isinstance(own, bytes) else it)
            for it, own in zip(values[name], each, strict=True)
        ]
        for name, each in zip(columns, raw, strict=True)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        it if it in SAMPLE else pytest.param(it, marks=pytest.mark.full_size)
        for it in (*CAPTURES, *ODD)
    ],
)
def test_duckdb_and_pandas_read_the_values_of_sqlite(name, tmp_path, capsys):
    database, folder = tmp_path / "a.db", tmp_path / "exports"
    inspect_db.build(help_.log_dir(name), database, payload_bytes=40)
    assert run_inspector(capsys, "export", database, "-o", folder, "--broker", "007")[0] == 0
    config = {"autoinstall_known_extensions": False}
    with closing(sqlite3.connect(database)) as stored, duckdb.connect(config=config) as duck:
        for table, described in EXPORTED.items():
            columns = list(described.columns)
            names = ", ".join(f'"{column}"' for column in columns)
            rows = stored.execute(f"select {names} from {table}").fetchall()
            expected = [[to_comparable(row[at]) for row in rows] for at in range(len(columns))]
            frame = pd.read_parquet(folder / table, dtype_backend="pyarrow")
            assert (
                restore_exact_values(columns, {it: frame[it].tolist() for it in frame}) == expected
            ), table
            rows = duck.execute(f"select * from '{folder}/{table}/*.parquet'").fetchall()
            values = {it: [row[at] for row in rows] for at, it in enumerate(frame)}
            assert restore_exact_values(columns, values) == expected, table
            assert set(values["broker"]) <= {"007"}


@pytest.mark.slow
def test_extreme_numbers_and_names_are_exact(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(tables, "GROUP_BYTES", 1)  # a row group for each row
    log, folder = tmp_path / "log", tmp_path / "a [b]=*"
    (log / "t").mkdir(parents=True)
    numbers = [2**53 + 1, 2**63, 2**64 - 1]
    producers = [b"\xff", b"\\xff", b"a\0"]
    (log / "t" / layout.segment_log(0, 0)).write_bytes(
        b"".join(
            record.encode_frame(record.Record(b"t", 0, at, producers[at], number))
            for at, number in enumerate(numbers)
        )
    )
    (log / "t" / f"partition_{10**30}.hwm").touch()
    assert run_inspector(capsys, "export", log, "-o", folder)[0] == 0
    assert query_exports(
        capsys, folder, "select sequence, producer, hex(producer_raw) from records"
    ) == [
        (2**53 + 1, "\\xff", "FF"),
        (2**63, "\\xff", None),
        (2**64 - 1, "a\0", None),
    ]
    assert query_exports(capsys, folder, "select sum(sequence) from records") == [(sum(numbers),)]
    assert query_exports(
        capsys, folder, "select lacks from exports where table_name = 'files'"
    ) == [("1 number too large for partition",)]


@pytest.mark.slow
def test_a_second_export_replaces_the_first_and_all_files_fit(tmp_path, capsys, private):  # noqa: F811
    folder = tmp_path / "exports"
    inventory, *_ = write_reports(help_.log_dir(HEALTHY), tmp_path / "reports")
    for broker in ("a/b", "a-b"):
        assert (
            run_inspector(
                capsys, "export", help_.database_of(HEALTHY), "-o", folder, "--broker", broker
            )[0]
            == 0
        )
    assert (
        "note: " in run_inspector(capsys, "export", inventory, "-o", folder, "--broker", "a/b")[2]
    )
    assert query_exports(capsys, folder, "select broker, verdict from build order by 1") == [
        ("a-b", "starts_clean"),
        ("a/b", "undetermined"),
    ]
    _, out, err = run_inspector(
        capsys, "fleet", "query", folder, "--sql", "select distinct broker from records"
    )
    assert out.split()[2:] == ["a-b"]
    assert "the table records is incomplete for 1 broker" in err
    for table in EXPORTED:
        first, second = map(pq.read_schema, (folder / table).iterdir())
        assert first == second


@pytest.mark.slow
@pytest.mark.parametrize(
    ("renames", "verdict"), [(0, "starts_clean"), (1, "refuses"), (20, "refuses")]
)
def test_an_interrupted_export_leaves_the_old_tables_or_the_new(
    renames, verdict, tmp_path, capsys, monkeypatch
):
    words = ("-o", tmp_path / "exports", "--broker", "b")
    run_inspector(capsys, "export", help_.database_of(HEALTHY), *words)
    database, rename, left = (
        help_.database_of("damaged-zero-sector"),
        os.rename,
        iter(range(renames)),
    )

    def failing(*paths):
        if next(left, None) is None:
            raise KeyboardInterrupt
        rename(*paths)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", failing)
        assert run_inspector(capsys, "export", database, *words)[0] == 130
    sql = "select verdict, (select count(*) from damage), (select count(*) from records) from build"
    source = database if verdict == "refuses" else help_.database_of(HEALTHY)
    assert query_exports(capsys, tmp_path / "exports", sql) == help_.rows(source, sql)


def test_only_a_folder_of_exports_is_written(tmp_path, capsys):
    log = shutil.copytree(help_.log_dir(HEALTHY), tmp_path / "log")
    before = sorted(tmp_path.rglob("*"))
    for words in (["export"], ["fleet", "export"]):
        assert "is inside" in run_inspector(capsys, *words, log, "-o", log / "out")[2]
        assert (
            "not a directory of exports"
            in run_inspector(capsys, *words, help_.database_of(HEALTHY), "-o", log)[2]
        )
    assert "has no exports" in run_inspector(capsys, "fleet", "query", log, "--sql", "select 1")[2]
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.slow
@pytest.mark.parametrize("name", ["CORP\\anna", "a[1]*?{b,c}'", "a\\[b]", "caf\udce9"])
def test_a_folder_can_have_any_name_and_a_query_can_pivot(name, tmp_path, capsys):
    run_inspector(capsys, "export", help_.database_of(HEALTHY), "-o", tmp_path / "exports")
    folder = (tmp_path / "exports").rename(tmp_path / name)
    sql = "pivot (select verdict, 'é;' as a from build) on verdict using count(*); -- ;"
    assert query_exports(capsys, folder, sql) == [("é;", 1)]


@pytest.mark.slow
def test_a_query_only_reads_the_exports(tmp_path, capsys):
    folder = tmp_path / "exports"
    run_inspector(capsys, "export", help_.database_of(HEALTHY), "-o", folder)
    (tmp_path / "other.csv").write_text("a\n1\n")
    for sql, reason in (
        (f"copy build to '{folder}/a.csv'", "must be one query"),
        ("select 1; select 2", "must be one query"),
        (f"copy (pivot topics on state) to '{folder}/a.csv'", "must be one query"),
        ("create table t as pivot topics on state", "must be one query"),
        ("pivot topics on state; drop view topics", "must be one query"),
        (f"from '{tmp_path}/other.csv'", "disabled by configuration"),
        ("select nothing from build", "nothing"),
    ):
        code, _, err = run_inspector(capsys, "fleet", "query", folder, "--sql", sql)
        assert (code, err.count("\n"), reason in err) == (1, 1, True)
    names = ("autoinstall_known_extensions", "autoload_known_extensions", "enable_external_access")
    sql = f"select distinct value from duckdb_settings() where name in {names}"
    assert query_exports(capsys, folder, sql) == [("false",)]


@pytest.mark.parametrize(
    ("module", "words"),
    [
        ("pyarrow", ["export", "a", "-o", "b"]),
        ("pyarrow", ["fleet", "export", "a", "-o", "b"]),
        ("duckdb", ["fleet", "query", "a", "--sql", "select 1"]),
        ("distributed", ["fleet", "verdict", "a", "--scheduler", "unused"]),
    ],
)
def test_without_the_extra_the_commands_say_how_to_install_it(module, words, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    code, _, err = run_inspector(capsys, *words)
    assert (code, "pip install '/path/to/clone[serve,fleet]'" in err) == (1, True)


def test_an_export_into_an_open_directory_is_closed_to_other_accounts(tmp_path, capsys):
    folder = tmp_path / "open"
    folder.mkdir()
    folder.chmod(0o755)
    umask = os.umask(0o022)
    try:
        code, _, err = run_inspector(capsys, "export", help_.database_of(HEALTHY), "-o", folder)
    finally:
        os.umask(umask)
    assert code == 0, err
    written = [path for path in folder.rglob("*") if path.name != ".lock"]  # that file is empty
    assert {(path.suffix, path.stat().st_mode & 0o777) for path in written} == {
        ("", 0o700),
        (".parquet", 0o600),
    }
