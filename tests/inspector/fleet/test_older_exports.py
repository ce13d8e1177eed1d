"""A query on a column that an earlier release did not export names the brokers that it misses."""

import pyarrow.parquet as pq
from support import database_help as help_
from support.sent_evidence import run_inspector

from inspect_db.fleet.query import run_query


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
