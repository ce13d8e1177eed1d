"""A build over the database of a release keeps what a user added, and takes nothing else for it."""

import shutil
from contextlib import closing

import apsw
import pytest
from support.stored_databases import KINDS, RELEASES, unpack_release

import inspect_db
from inspect_db.load.publish.additions import list_additions

pytestmark = pytest.mark.slow


def test_no_stored_database_seems_to_have_additions():
    for release, kind in KINDS:
        path = str(unpack_release(release) / f"{kind}.db")
        with closing(apsw.Connection(path, flags=apsw.SQLITE_OPEN_READONLY)) as connection:
            assert list_additions(connection) == [], (release, kind)


@pytest.mark.sample(every=4)
@pytest.mark.parametrize("release", RELEASES[::-1])
def test_only_additions_and_lost_commits_keep_it(release, tmp_path):
    original = unpack_release(release) / "payload-bytes.db"
    logs = shutil.copytree(original.with_name("logs"), tmp_path / "logs")

    def rebuild(addition=""):
        path = shutil.copyfile(original, tmp_path / "a.db")
        with closing(apsw.Connection(str(path))) as connection:
            connection.execute(f"update build set log_dir = ?; {addition}", (str(logs),))
        return inspect_db.build(logs, path)

    assert rebuild().notes == ()
    # A user's table may have a name that a later schema has taken.
    with closing(apsw.Connection(str(original), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        table = "appends" if connection.pragma("user_version") < 12 else "mine"
    assert f"has your table {table}." in rebuild(f"create table {table} (a)").notes[0]
    # Triggers have names of their own.
    trigger = "create trigger files after delete on files begin select 1; end"
    assert "has your trigger files." in rebuild(trigger).notes[0]
    shutil.rmtree(logs / "__consumer_offsets")
    with inspect_db.open(original) as old, inspect_db.open(rebuild().kept) as history:
        commits = "select * from offset_history"
        assert history.sql(commits).rows == old.sql(commits).rows != []
        kept, stored = (it.sql("select * from records").dicts() for it in (history, old))
        assert not any(row["payload"] for row in kept)
        assert any(row["payload"] for row in stored)
