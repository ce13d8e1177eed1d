"""What a migration does to a user's additions, to outdated advice, and to unconfirmed records."""

import sqlite3
from contextlib import closing

import pytest
from support.archives import unpack_tar
from support.browse_help import Site
from support.stored_databases import OLDER, SCHEMAS, STORED, content, stored_database

import inspect_db
from inspect_db.check.judgement import judge
from inspect_db.datasette.metadata import build_metadata_file
from inspect_db.db.database import read_connection
from inspect_db.diff.sides import open_pair
from inspect_db.failure import Failure
from inspect_db.migrations.names import list_columns, list_definitions
from inspect_db.schema import empty_database

every_schema = pytest.mark.parametrize(
    "schema", [pytest.param(it, marks=() if it == 14 else pytest.mark.slow) for it in SCHEMAS]
)


def changed(folder, schema, sql):
    path = folder / "old.db"
    path.write_bytes(content(schema, "offset-goes-backwards"))
    with closing(sqlite3.connect(path)) as connection:
        connection.create_collation("mine", lambda a, b: (a > b) - (a < b))
        connection.executescript(sql)
    return str(path)


def describe_objects(connection):
    """Each object, with the columns of a table or else its statement."""
    return {
        it.name: sorted(list_columns(connection, it.name)) if it.kind == "table" else it.sql
        for it in list_definitions(connection)
    }


@every_schema
def test_a_migrated_database_has_exactly_the_objects_of_a_new_one(schema):
    with read_connection(str(stored_database(schema, OLDER))) as old, empty_database() as new:
        found, expected = describe_objects(old), describe_objects(new)
    if schema < 7:  # it is a view that says why it has no rows
        del found["staged_records"], expected["staged_records"], expected["staged_records_by_id"]
    assert found == expected


@every_schema
def test_tables_views_indexes_triggers_and_columns_survive(schema, tmp_path, caplog):
    path = changed(
        tmp_path,
        schema,
        """create table owners (topic primary key, team);
        insert into owners select topic, '007' from topics;
        create index owners_by_team on owners (team collate mine);
        create view teams as select distinct team from owners join topics using (topic);
        alter table topics add "our note" text;
        update topics set "our note" = '010';
        create index topics_by_note on topics ("our note");
        create trigger guard before update on topics begin select raise(abort, 'no'); end;""",
    )
    with inspect_db.open(path) as database:
        assert database.sql("select * from teams").rows == [("007",)]
        assert database.sql('select distinct "our note" from topics').rows == [("010",)]
        names = {name for (name,) in database.sql("select name from sqlite_schema").rows}
    assert {"owners_by_team", "topics_by_note", "guard"} <= names
    assert "your" not in caplog.text


BROKEN = {
    "of_view": "CREATE VIEW of_view as select * from replayed_offsets",
    "of_column": "CREATE VIEW of_column as select record_count from segments",
    "of_mine": "CREATE VIEW of_mine as select * from of_view",
    "quoted": 'CREATE VIEW quoted as select "record_count" from segments',
    "by_count": "CREATE INDEX by_count on segments (record_count)",
}


@pytest.mark.parametrize("schema", [pytest.param(2, marks=pytest.mark.slow), 14])
def test_what_no_longer_works_is_named_and_keeps_its_text(schema, tmp_path, caplog):
    works = 'create view works as select "text" from build; create view never as select * from x'
    with inspect_db.open(
        changed(tmp_path, schema, ";".join([*BROKEN.values(), works]))
    ) as database:
        assert dict(database.sql("select name, sql from broken_definitions").rows) == BROKEN
        assert database.sql("select * from works").rows == [("text",)]
        # SQLite would answer with the text 'record_count' in each row.
        with pytest.raises(Failure, match="no such table: quoted"):
            database.sql("select * from quoted")
    assert [name for name in BROKEN if f" {name} no longer works" in caplog.text] == [*BROKEN]
    assert "no such column: record_count" in caplog.text


def test_a_deleted_column_is_not_taken_for_one_of_the_user(tmp_path):
    sql = """create table mine as select 1 as deleted;
        create view any_deleted as
            select 1 from mine where exists (select 1 from segments where deleted);
        create view both_tables as select count(*) > 0 from (select * from mine, segments);"""
    with inspect_db.open(changed(tmp_path, 14, sql)) as database:
        assert database.sql("select name from broken_definitions").rows == [("any_deleted",)]
        assert database.sql("select * from both_tables").rows == [(1,)]
        with pytest.raises(Failure, match="no such table: any_deleted"):
            database.sql("select * from any_deleted")


@pytest.mark.slow
def test_datasette_serves_a_database_with_a_broken_view(tmp_path):
    site = Site({"old": changed(tmp_path, 14, BROKEN["of_view"])})
    assert "of_view" in site.page("/old")
    assert "replayed_offsets" in site.page("/old/broken_definitions")
    assert site.get("/-/cursus/old").status_code == 200


def test_a_name_that_the_schema_has_taken_keeps_its_data(tmp_path, caplog):
    path = changed(
        tmp_path,
        8,
        """create table Restores as select 'monday' as day;
        alter table topics add read_acl text default 'ours';
        create view mine as select distinct day, read_acl as acl from restores, topics;
        create view appends as select 1 as one;
        create view of_appends as select count(*) from appends;""",
    )
    with inspect_db.open(path) as database:
        assert database.sql("select * from mine").rows == [("monday", "ours")]
        assert database.sql("select distinct read_acl from topics").rows == [(None,)]
        assert database.sql("select count(*) from restores").rows == [(0,)]
        broken = database.sql("select name from broken_definitions").rows
    assert broken == [("appends",), ("of_appends",)]
    assert "your table Restores is now Restores_of_user" in caplog.text
    assert "your column topics.read_acl is now topics.read_acl_of_user" in caplog.text


def test_a_name_of_another_schema_is_the_users(tmp_path):
    added = "create table producer_runs as select 1; create view recovered as select 2"
    with inspect_db.open(changed(tmp_path, 4, added)) as database:
        assert database.sql("select * from producer_runs, recovered").rows == [(1, 2)]


@pytest.mark.parametrize(("schema", "table"), [(4, "snapshots"), (14, "producer_runs")])
def test_a_column_of_a_replaced_table_is_kept_with_that_table(schema, table, tmp_path, caplog):
    path = tmp_path / "old.db"
    path.write_bytes(content(schema, OLDER))
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"alter table {table} add note text default '01'")
        rows = connection.execute(f"select * from {table}").fetchall()
    with inspect_db.open(path) as database:
        assert database.sql(f"select * from {table}_of_user").rows == rows != []
    assert f"your columns of {table} are now in {table}_of_user" in caplog.text


@pytest.mark.parametrize("schema", [5, 6])
def test_advice_that_deletes_data_is_replaced(schema, tmp_path):
    unsafe = "Empty the directory for a clean bootstrap."
    sql = f"update findings set action = '{unsafe}'; update finding_codes set action = '{unsafe}'"
    with inspect_db.open(changed(tmp_path, schema, sql)) as database:
        advice = database.sql("select action from findings union select action from finding_codes")
    assert advice.rows
    assert (unsafe,) not in advice.rows


def test_the_recovery_steps_of_0_3_0_are_not_shown(caplog):
    path = str(stored_database(6, OLDER))
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as stored:
        assert stored.execute("select count(*) > 0 from way_out").fetchall() == [(1,)]
    assert judge(path).assessment.way_out == ()
    assert "are out of date" in caplog.text


def test_unconfirmed_records_stay_in_the_tables_and_leave_the_history(tmp_path):
    unpack_tar(STORED.parent / "0.27.0" / "history.tar.xz", tmp_path)
    path = tmp_path / "history" / "history.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            """update _consumer_records set state = 'unconfirmed' where state = 'backup';
            update lifecycle_records set state = 'unconfirmed' where group_name = 'gone';
            delete from history_gaps; insert into history_gaps values (null, null, 0, 3)"""
        )
    with inspect_db.open(path) as database:
        commits = "select revision, state from snapshots where group_name = 'readers' order by 1"
        assert database.sql(commits).rows == [(1, "deleted"), (2, "live")]
        events = "select distinct who, revision from events where event not glob 'transaction*'"
        assert {*database.sql(events).rows} == {("readers", None), ("readers", 2)}
        gone = "select distinct state from lifecycle_records where group_name = 'gone'"
        assert database.sql(gone).rows == [("deleted",)]
        assert database.sql("select records from history_gaps").rows == [(3,)]


def test_plain_datasette_is_told_to_migrate(caplog):
    path = stored_database(14, OLDER)
    described = build_metadata_file(str(path))["databases"]["old"]
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as stored:
        ((answer,),) = stored.execute(described["queries"]["query-unread"]["sql"])
    for text in (answer, described["description_html"], caplog.text):
        assert "inspect-db migrate OLD -o NEW" in text


@pytest.mark.slow
def test_a_diff_migrates_each_side_once(tmp_path, caplog):
    other = tmp_path / "other.db"
    other.write_bytes(content(14, "offset-goes-backwards"))
    with open_pair(changed(tmp_path, 14, BROKEN["of_view"]), str(other), as_of=0):
        assert caplog.text.count("of_view no longer works") == 1
