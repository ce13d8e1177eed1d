"""A database is an ordinary SQLite file: Python's own sqlite3 and apsw read all of it alike."""

import os
import shutil
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest
from click.testing import CliRunner
from support import database_help

from cursus.formats import record as codec
from inspect_db import fixtures, load
from inspect_db.cli.program import cli
from inspect_db.db.database import SCHEMA_VERSION, DatabaseFileError, open_database
from inspect_db.schema import hidden_tables, schema_objects
from inspect_db.sql import catalogue, session
from inspect_db.values import from_number, to_sql_name, to_sql_number

NAMES = ("small-healthy", "values-at-the-edge")
EDGES = (0, 1, 2**53 + 1, 2**63 - 1, 2**63, 2**63 + 1, 2**64 - 1)
#: Asked for where a query requires a parameter or takes one.
ASKED = {
    **{"group": "edge", "key": "k0", "topic": "ledger", "transaction": "tx", "text": "a"},
    "moment": "2026-09-08T08:00:00Z",
}
#: Everything that reads a database.
COMMANDS = ("query", "digest", "shell", "verdict", "findings", "inventory")


@pytest.fixture(params=NAMES)
def database(request: pytest.FixtureRequest) -> Path:
    return database_help.database_of(str(request.param))


@pytest.fixture
def both(database: Path) -> Iterator[tuple[sqlite3.Connection, apsw.Connection]]:
    plain = sqlite3.connect(f"file:{database}?mode=ro", uri=True)
    other = open_database(str(database))
    yield plain, other
    plain.close()
    other.close()


def answers(
    both: tuple[sqlite3.Connection, apsw.Connection],
    sql: str,
    values: dict[str, Any],
    ordered: bool = True,
) -> tuple[list[str], list[Any]]:
    """The answer of both libraries, which is one; a query also says in which order."""
    plain, other = both
    cursor = plain.execute(sql, values)
    columns = [item[0] for item in cursor.description]
    plain_rows = cursor.fetchall()
    names, rows = session.execute(other, sql, values)
    assert list(names) == columns
    others = list(rows)
    if ordered:
        assert others == plain_rows
    else:
        assert sorted(others, key=repr) == sorted(plain_rows, key=repr)
    return columns, plain_rows


@pytest.mark.slow
def test_every_table_and_view_opens(
    both: tuple[sqlite3.Connection, apsw.Connection],
) -> None:
    listed = {
        str(row[0])
        for row in both[0].execute(
            "select name from sqlite_schema where type in ('table', 'view') "
            "and name not like 'sqlite_%'"
        )
    }
    assert listed == {*schema_objects(), *hidden_tables()}
    for item in sorted(listed):
        columns, _ = answers(both, f'select * from "{item}"', {}, ordered=False)
        assert len(set(columns)) == len(columns)


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [name for name, item in catalogue.named_queries().items() if not item.databases],
)
def test_every_named_query_runs(
    both: tuple[sqlite3.Connection, apsw.Connection], query: str
) -> None:
    item = catalogue.get(query)
    parameter_sets = [{p.name: ASKED[p.name] for p in item.parameters if p.required}]
    parameter_sets.append({p.name: ASKED[p.name] for p in item.parameters if p.name in ASKED})
    for values in parameter_sets:
        columns, _ = answers(both, item.sql, item.bind(values))
        assert columns


def test_the_file_is_sound_and_its_tables_strict(database: Path) -> None:
    assert database_help.rows(database, "pragma integrity_check") == [("ok",)]
    assert database_help.rows(database, "pragma foreign_key_check") == []
    tables = database_help.rows(
        database,
        "select name, sql from sqlite_schema where type = 'table' and name not like 'sqlite_%'",
    )
    for table, sql in tables:
        assert " strict" in str(sql).rpartition(")")[2].lower(), table


def test_the_database_is_not_in_wal_and_stands_alone(database: Path) -> None:
    assert database_help.rows(database, "pragma journal_mode") == [("delete",)]
    # Bytes 18 and 19 of the header: 1 is a rollback journal, 2 is WAL.
    assert database.read_bytes()[18:20] == b"\x01\x01"
    with closing(open_database(str(database))) as connection:
        connection.execute("select count(*) from files").fetchall()
        beside = [item.name for item in database.parent.iterdir() if database.name in item.name]
    assert beside == [database.name]


@pytest.mark.slow
def test_leftovers_of_an_older_database_go(tmp_path: Path) -> None:
    target = tmp_path / "broker.db"
    for suffix in ("-wal", "-shm", "-journal"):
        (tmp_path / f"broker.db{suffix}").write_bytes(b"left by another program")
    load.build(
        str(database_help.log_dir("small-healthy")),
        str(target),
        load.BuildOptions(database_help.FIXTURES["small-healthy"].as_of),
    )
    assert [item.name for item in tmp_path.iterdir()] == ["broker.db"]


# -- another version -----------------------------------------------------------------------


@pytest.fixture(params=[0, SCHEMA_VERSION + 1, 2**31 - 1])
def other_version(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    target = tmp_path / "the old broker.db"
    shutil.copyfile(database_help.database_of("small-healthy"), target)
    connection = sqlite3.connect(target)
    connection.execute(f"pragma user_version = {request.param}")
    connection.commit()
    connection.close()
    return target


def rebuild_command(target: Path) -> str:
    return f"inspect-db build {database_help.log_dir('small-healthy')} -o '{target}'"


def test_another_version_is_refused_with_the_command(other_version: Path) -> None:
    with pytest.raises(DatabaseFileError) as refusal:
        open_database(str(other_version))
    assert f"this release reads {SCHEMA_VERSION}" in str(refusal.value)
    assert rebuild_command(other_version) in str(refusal.value)


def test_every_command_refuses_another_version(other_version: Path) -> None:
    for command in COMMANDS:
        more = ["segments"] if command == "query" else []
        result = CliRunner().invoke(cli, [command, str(other_version), *more])
        assert result.exit_code == 1, command
        assert rebuild_command(other_version) in str(result.exception), command


@pytest.mark.slow
def test_the_printed_command_rebuilds_a_database_of_another_version(other_version: Path) -> None:
    log_dir = str(database_help.log_dir("small-healthy"))
    result = CliRunner().invoke(cli, ["build", log_dir, "-o", str(other_version)])
    assert result.exit_code == 0, result.output
    open_database(str(other_version)).close()


# -- values ----------------------------------------------------------------------------------


def test_numbers_at_the_edge_survive_and_sort() -> None:
    database = database_help.database_of("values-at-the-edge")
    revisions = database_help.rows(
        database, "select revision from snapshots where group_name = 'edge' order by revision"
    )
    numbers = [from_number(row[0]) for row in revisions if isinstance(row[0], (int, str))]
    assert numbers[-3:] == [2**63 - 1, 2**63, 2**64 - 1]
    offsets = database_help.rows(
        database,
        "select committed_offset from snapshot_offsets order by committed_offset",
    )
    read = [from_number(row[0]) for row in offsets if isinstance(row[0], (int, str))]
    assert read == [0, 0, 1, 2**53 + 1, 2**63 - 1, 2**63, 2**64 - 1]
    assert database_help.rows(
        database,
        "select group_name, partition_count from consumer_groups where partition_count > 4",
    ) == [("wide", 2**63 - 1)]


@pytest.mark.parametrize(("offset", "partition"), [(2**63 - 1, 0), (2**63, 1), (2**64 - 1, 0)])
def test_a_number_at_the_edge_is_found_by_a_parameter(offset: int, partition: int) -> None:
    database = database_help.database_of("values-at-the-edge")
    sql = "select partition from snapshot_offsets where committed_offset = ?"
    assert database_help.rows(database, sql, to_sql_number(offset)) == [(partition,)]  # sqlite3
    with closing(open_database(str(database))) as connection:  # apsw
        assert connection.execute(sql, (to_sql_number(offset),)).fetchall() == [(partition,)]


KEYS = (b"plain", "Straße 🚚".encode(), b"a\0b", b"\xff\xfe", b"\xc3(", b"\0", b"a" * 65_535)


@pytest.fixture(scope="module")
def hostile(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Records whose keys are no text, and whose numbers fill 64 bits."""
    place = tmp_path_factory.mktemp("hostile")
    log_dir = fixtures.materialise(database_help.FIXTURES["values-at-the-edge"], place)
    path = log_dir / "ledger" / "partition_0_segment_00000000000000000000.log"
    (log_dir / "ledger" / "partition_0.hwm").unlink()
    made: Sequence[tuple[bytes, int]] = [(key, 1) for key in KEYS] + [(b"v", v) for v in EDGES]
    path.write_bytes(
        b"".join(
            codec.encode_frame(
                codec.Record(
                    topic=b"ledger",
                    partition=0,
                    offset=at,
                    payload=b"x",
                    key=key,
                    aggregate_version=version,
                    sequence=version,
                    producer_id=b"p\0\xff",
                )
            )
            for at, (key, version) in enumerate(made)
        )
    )
    (log_dir / "ledger" / os.fsdecode(b"no\xff utf-8")).write_bytes(b"")
    target = place / "broker.db"
    load.build(str(log_dir), str(target), load.BuildOptions(0))
    return target


@pytest.mark.slow
def test_binary_keys_producers_and_paths_survive(hostile: Path) -> None:
    where = "where topic = 'ledger' and partition = 0"
    rows = database_help.rows(hostile, f"select key from records {where} order by record_offset")
    assert [row[0] for row in rows[: len(KEYS)]] == [to_sql_name(key) for key in KEYS]
    kinds = database_help.rows(
        hostile, f"select typeof(key) from records {where} order by record_offset"
    )
    assert [row[0] for row in kinds[: len(KEYS)]] == ["text", "text", *["blob"] * 4, "text"]
    for key in KEYS:
        sql = f"select count(*) from records {where} and key = ?"
        assert database_help.rows(hostile, sql, to_sql_name(key)) == [(1,)]
    producers = database_help.rows(hostile, f"select distinct producer from records {where}")
    assert producers == [(b"p\0\xff",)]
    paths = database_help.rows(hostile, "select path from files where typeof(path) = 'blob'")
    assert paths == [(b"ledger/no\xff utf-8",)]


def test_names_sort_by_their_bytes_text_before_others(hostile: Path) -> None:
    rows = database_help.rows(
        hostile, "select distinct key from records where sequence = 1 and key <> 'v' order by key"
    )
    texts = ["Straße 🚚", "a" * 65_535, "plain"]
    blobs = [b"\0", b"a\0b", b"\xc3(", b"\xff\xfe"]
    assert [key for (key,) in rows] == [*texts, *blobs]


@pytest.mark.parametrize("column", ["sequence", "aggregate_version"])
def test_numbers_of_records_sort_over_64_bits(hostile: Path, column: str) -> None:
    rows = database_help.rows(
        hostile, f"select {column} from records where key = 'v' order by {column} desc"
    )
    read = [from_number(row[0]) for row in rows if isinstance(row[0], (int, str))]
    assert read == sorted(EDGES, reverse=True)


def test_a_group_name_with_nul_survives() -> None:
    database = database_help.database_of("group-names-hostile")
    sql = "select committed_offset from committed_offsets where group_name = ?"
    assert database_help.rows(database, sql, b"a\0b") == [(5,)]
    names = database_help.rows(
        database, "select group_name from consumer_groups order by group_name"
    )
    assert names[-1] == (b"a\0b",)
    texts = [row[0] for row in names if isinstance(row[0], str)]
    assert texts == sorted(texts, key=str.encode)
    assert len(texts) == len(names) - 1
