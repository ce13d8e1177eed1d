"""A database of any release opens whole, without its log directory, and stays unchanged."""

import os
import sqlite3
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing

import pytest
from support import database_help
from support.browse_help import Site
from support.stored_databases import (
    DAMAGED,
    FIXTURES,
    OLDER,
    SCHEMAS,
    WITHOUT_RECORDS,
    content,
    recorded_json,
    stored_database,
)

import inspect_db
from inspect_db import models
from inspect_db.db import digest
from inspect_db.db.database import read_connection
from inspect_db.failure import Failure
from inspect_db.migrations import READABLE_VERSIONS, SCHEMA_VERSION
from inspect_db.schema import schema_objects

every_schema = pytest.mark.parametrize("schema", SCHEMAS)
#: All but the oldest schema and the last two.
SLOW_IF_IN_BETWEEN = [
    pytest.param(it, marks=pytest.mark.slow if it in SCHEMAS[1:-2] else ()) for it in SCHEMAS
]
#: These depend on the checks of the release, or on the copy of the log directory.
OF_THE_BUILD = {"build", "files", "findings", "finding_codes", "recovery_steps", "recovery_actions"}
OF_THE_BUILD |= {
    "incidents",
    "impact",
    "way_out",
    "incomplete_transactions",
}
NOT_IN_SCHEMA_2 = {"metadata", "control_key", "control_value", "content", "seam"}
SETTINGS_OF_SCHEMA_9 = {"read_acl", "write_acl", "min_in_sync_replicas", "retention_time"}
BEYOND_END = """select group_name, topic, partition, committed_offset, log_end, outside_by
    from consumer_lag where place = 'beyond_end'"""


def test_every_released_schema_has_stored_databases():
    assert {*SCHEMAS, SCHEMA_VERSION} == set(READABLE_VERSIONS)


@pytest.mark.parametrize("schema", [2, 9])
def test_its_incomplete_transactions_are_unknown(schema):
    with inspect_db.open(stored_database(schema, "damaged-older-offsets")) as database:
        answer = database.sql("select transactional_id, certainty from incomplete_transactions")
    assert answer.rows == [(None, "unknown")]


@every_schema
def test_it_has_every_current_column(schema):
    """A new column needs a new schema version and a migration."""
    with read_connection(str(stored_database(schema, OLDER))) as old:
        for table, item in schema_objects().items():
            if schema == max(SCHEMAS) or table in OF_THE_BUILD:
                cursor = old.execute(f"select {', '.join(item.columns)} from {table} limit 1")
                assert all(len(row) == len(item.columns) for row in cursor), table


@pytest.mark.slow
@every_schema
@pytest.mark.parametrize("name", FIXTURES)
def test_it_has_the_rows_of_a_new_build(schema, name):
    with (
        read_connection(str(stored_database(schema, name))) as old,
        read_connection(str(database_help.database_of(name))) as new,
    ):
        for table, item in schema_objects().items():
            is_unassessed = table in {"incidents", "impact", "way_out"} and schema < 6
            if is_unassessed:
                assert not list(old.execute(f"select * from {table}"))
                continue
            if table == "staged_records" and schema < 7:
                continue
            if table == "incomplete_transactions" and schema < 10:
                continue
            if table == "way_out" and schema == 6:  # the steps of 0.3.0 are not safe
                assert not list(old.execute("select * from way_out"))
                continue
            if table in OF_THE_BUILD:
                sql = f"select count(*) from {table}"
                assert list(old.execute(sql)) == database_help.rows(
                    stored_database(schema, name), sql
                )
                continue
            columns = [it for it in item.columns if schema > 2 or it not in NOT_IN_SCHEMA_2]
            if schema < 6 or name == OLDER:  # 0.3.0 missed that its offsets predate the journal
                columns = [it for it in columns if it != "doubt"]
            if schema < 7:  # the topics of earlier aborted transactions were not stored
                columns = [it for it in columns if (table, it) != ("journal_frames", "topics")]
            if schema < 9:
                columns = [it for it in columns if it not in SETTINGS_OF_SCHEMA_9]
            if table == "snapshot_runs":  # in a migrated database, each snapshot is a run
                columns = ["sum(last_revision - first_revision + 1)", "min(first_committed_at)"]
            sql = f"select {', '.join(columns)} from {table}"
            if table == "offset_losses" and schema < 9:  # a note says that the others are missing
                sql += " where offset_after < offset_before or offset_after is null"
            assert Counter(old.execute(sql)) == Counter(new.execute(sql)), table


def test_its_digest_is_that_of_a_new_build_with_the_same_rows():
    name = "offset-goes-backwards"
    with (
        read_connection(str(stored_database(14, name))) as old,
        read_connection(str(database_help.database_of(name))) as new,
    ):
        assert digest.digest(old) == digest.digest(new)


@pytest.mark.slow
@every_schema
def test_a_command_changes_nothing_and_leaves_nothing(schema, tmp_path):
    path = stored_database(schema, OLDER)
    done = subprocess.run(
        [sys.executable, "-m", "inspect_db", "query", path, "--csv", "--sql", BEYOND_END],
        env=os.environ | {"TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.splitlines()[1:] == ["counter,visits,0,86,72,14"]
    assert ("verdict may miss problems" in done.stderr) == (schema == 2)
    assert path.read_bytes() == content(schema, OLDER)
    assert [*path.parent.iterdir(), *tmp_path.iterdir()] == [path]


@pytest.mark.parametrize("schema", [SCHEMAS[0], SCHEMAS[-1]])
def test_a_possible_loss_that_was_stored_as_clean_is_damage(schema):
    with inspect_db.open(stored_database(schema, OLDER)) as database:
        assert database.sql("select verdict from build").rows == [("starts_with_damage",)]


@pytest.mark.parametrize("schema", SLOW_IF_IN_BETWEEN)
def test_python_reads_its_verdict_and_attaches_it(schema):
    path = str(stored_database(schema, OLDER))
    count = "select count(*) from {}offset_history"
    ((offsets,),) = database_help.rows(database_help.database_of(OLDER), count.format(""))
    with inspect_db.open(
        str(stored_database(schema, DAMAGED)), attached={"other": path}
    ) as database:
        assert database.judgement.verdict == "refuses"
        assert database.sql(count.format("other.")).rows == [(offsets,)]
        assert database.query("backup_offsets", backup=path).rows
    engine = models.engine(path)
    with engine.connect() as connection:
        found = connection.execute(models.tables["offset_history"].select()).all()
    engine.dispose()
    assert len(found) == offsets


@pytest.mark.slow
@pytest.mark.sample(every=3)
@every_schema
@pytest.mark.parametrize("name", [OLDER, WITHOUT_RECORDS])
def test_datasette_serves_it(schema, name):
    site = Site({"old": stored_database(schema, name)})
    for page in ("", "/group/billing", "/topic/payments", "/topic/payments/0"):
        assert "payments" in site.page(f"/-/cursus/old{page}")
    groups = recorded_json(2, name)["queries"]["groups"]["rows"]
    assert site.rows("old", "select group_name from consumer_groups") == [it[:1] for it in groups]
    assert site.json("/old/query-largest_records.json")["rows"]
    listing = site.page("/old")
    assert "offset_revisions" in listing
    assert "replayed_groups" not in listing


@pytest.mark.parametrize(("schema", "query"), [(2, "producer_gaps"), (2, "transaction_outcomes")])
def test_an_answer_that_was_not_stored_is_an_error_and_not_empty(schema, query):
    path = str(stored_database(schema, WITHOUT_RECORDS))
    with inspect_db.open(path) as database, pytest.raises(Failure, match="--records all"):
        database.query(query)


def test_records_without_their_metadata_are_not_compared():
    path = str(stored_database(2, OLDER))
    with inspect_db.open(path) as database, pytest.raises(Failure, match="metadata of records"):
        database.query("backup_records", backup=path)


def changed(folder, schema, sql):
    path = folder / "old.db"
    path.write_bytes(content(schema, "offset-goes-backwards"))
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(sql)
    return str(path)


@pytest.mark.slow
@every_schema
def test_what_a_user_added_is_kept_and_a_changed_file_is_read_again(schema, tmp_path):
    for note in ("first", "second" * 2000):
        added = f"create table notes as select '{note}'; create view mine as select * from notes"
        with inspect_db.open(changed(tmp_path, schema, added)) as database:
            assert database.sql("select * from mine").rows == [(note,)]


@pytest.mark.parametrize("schema", SLOW_IF_IN_BETWEEN)
def test_a_failed_migration_is_a_clear_error(schema, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(Failure, match=r"no such table.*the file is unchanged"):
        inspect_db.open(changed(tmp_path, schema, "drop table segments"))
    assert os.listdir(tmp_path) == ["old.db"]
