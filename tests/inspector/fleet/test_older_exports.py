"""A query on a column that an earlier release did not export names the brokers that it misses."""

from pathlib import Path

import pyarrow.parquet as pq
import pytest
from support import database_help as help_
from support.archives import unpack_tar
from support.sent_evidence import run_inspector

from inspect_db.failure import Failure
from inspect_db.fleet.query import run_query

RELEASED = Path(__file__).parents[2] / "stored"


def unpack_exports(release, folder):
    """Return the export that ``release`` wrote of the broker node1, which has 4 parcels."""
    unpack_tar(RELEASED / release / "exports.tar.xz", folder)
    return str(folder / "exports")


def test_a_column_that_one_export_lacks_gets_a_note(tmp_path, capsys):
    for broker in ("north", "south"):
        run_inspector(
            capsys,
            "export",
            help_.database_of("written-by-0.2.0"),
            "-o",
            tmp_path,
            "--broker",
            broker,
        )
    (path,) = tmp_path.glob("events/south-*")
    pq.write_table(pq.read_table(path).drop_columns(["initialisation", "outcome"]), path)
    for sql, columns in {
        "select broker from events where OUTCOME = 'committed'": "outcome",
        "from events": "initialisation, outcome",
        "select count(*), max(who) from events": None,
    }.items():
        with run_query(str(tmp_path), sql) as answer:
            expected = (
                f"has null in {columns} for 1 broker that an earlier release exported (south)"
            )
            assert [expected in note for note in answer.notes] == [True] * bool(columns)


@pytest.mark.parametrize(
    ("release", "table", "column", "type_"),
    [
        ("0.19.0", "records", "appended_at", "VARCHAR"),
        ("0.19.0", "records", "checksum_state", "VARCHAR"),
        ("0.7.0", "topics", "retention_time", "BIGINT"),
        ("0.7.0", "topics", "min_in_sync_replicas", "BIGINT"),
        ("0.4.0", "journal_frames", "outcome", "VARCHAR"),
        ("0.4.0", "journal_frames", "topics_raw", "BLOB"),
        ("0.2.0", "consumer_groups", "doubt", "VARCHAR"),
    ],
)
def test_a_column_that_every_export_lacks_is_null(release, table, column, type_, tmp_path):
    sql = f"select distinct {column}, typeof({column}) from {table}"
    with run_query(unpack_exports(release, tmp_path), sql) as answer:
        assert list(answer.rows) == [[None, type_]]
        assert answer.notes[0] == (
            f"the table {table} has null in {column} for 1 broker that an earlier release "
            "exported (node1); repeat the export"
        )


def test_a_filter_on_the_time_of_older_records_matches_none_and_says_why(tmp_path):
    sql = "select count(*) from records where topic = 'parcels' and appended_at >= '2026-01-01'"
    with run_query(unpack_exports("0.19.0", tmp_path), sql) as answer:
        assert list(answer.rows) == [[0]]
        assert "has null in appended_at for 1 broker" in answer.notes[0]


@pytest.mark.slow
def test_the_oldest_export_has_every_column_of_a_new_one(tmp_path, capsys):
    old, new = unpack_exports("0.2.0", tmp_path), tmp_path / "new"
    run_inspector(capsys, "export", help_.database_of("written-by-0.2.0"), "-o", new)
    tables = " ".join(path.name for path in Path(old).glob("[a-z]*"))
    sql = (
        "select table_name, column_name, data_type from information_schema.columns "
        f"where table_name in string_split('{tables}', ' ') order by all"
    )
    with run_query(old, sql) as older, run_query(str(new), sql) as newer:
        columns = list(older.rows)
        assert ["offset_losses", "began_again", "BIGINT"] in columns
        assert columns == list(newer.rows)


def test_a_query_on_the_older_columns_gets_no_note(tmp_path):
    sql = "select count(record_offset) from records where topic = 'parcels'"
    with run_query(unpack_exports("0.19.0", tmp_path), sql) as answer:
        assert (list(answer.rows), answer.notes) == ([[4]], [])


def test_a_table_that_every_export_lacks_is_refused_with_the_remedy(tmp_path):
    exports = unpack_exports("0.19.0", tmp_path)
    with pytest.raises(Failure) as refusal, run_query(exports, "select count(*) from Appends"):
        pass
    assert str(refusal.value) == (
        "no export has the table appends, which earlier releases did not write; repeat the export"
    )
