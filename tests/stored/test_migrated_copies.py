"""The temporary copy of an older database lasts as long as something reads it."""

import gc
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support import database_help
from support.browse_help import Site
from support.forks import Child
from support.stored_databases import content

import inspect_db
from inspect_db import models
from inspect_db.db import database as database_files

COUNT = "select count(*) from build"


@pytest.fixture
def nights(tmp_path, monkeypatch):
    """Three older databases. Their copies go to an empty directory."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    paths = [tmp_path / f"night-{day}.db" for day in range(3)]
    for path in paths:
        path.write_bytes(content(14, "offset-goes-backwards"))
    return [str(path) for path in paths]


def list_copies():
    return sorted(os.listdir(tempfile.gettempdir()))


def read(path):
    with inspect_db.open(path) as database:
        return database.sql(COUNT).rows


def test_each_open_has_a_private_copy_until_it_is_closed(nights):
    first, second = inspect_db.open(nights[0]), inspect_db.open(nights[0])
    folders = [Path(tempfile.gettempdir(), name) for name in list_copies()]
    modes = [[stat.S_IMODE(it.stat().st_mode) for it in (one, *one.iterdir())] for one in folders]
    assert modes == [[0o700, 0o600]] * 2
    first.close()
    first.close()
    assert (len(list_copies()), second.sql(COUNT).rows) == (1, [(1,)])
    second.close()
    assert list_copies() == []


def test_a_connection_that_was_never_closed_keeps_no_copy(nights):
    database_files.open_database(nights[0])
    gc.collect()
    assert list_copies() == []


@pytest.mark.slow
def test_a_program_that_closes_nothing_leaves_nothing(nights):
    program = "import sys, inspect_db; database = inspect_db.open(sys.argv[1])"
    environment = os.environ | {"TMPDIR": tempfile.gettempdir()}
    subprocess.run([sys.executable, "-c", program, nights[0]], env=environment, check=True)
    assert list_copies() == []


def test_a_forked_child_leaves_the_copy_of_its_parent(nights):
    with inspect_db.open(nights[0]) as database:
        of_parent = list_copies()
        with Child(lambda: database.close() or (read(nights[1]), list_copies())) as child:
            assert child() == ([(1,)], of_parent)


@pytest.mark.parametrize("is_large", [False, True])
def test_only_a_large_database_gets_the_advice_to_migrate(nights, is_large, monkeypatch, caplog):
    if is_large:
        monkeypatch.setattr(database_files, "LARGE_BYTES", 1000)
    read(nights[0])
    advice = f"inspect-db migrate {nights[0]} -o {nights[0].removesuffix('.db')}-migrated.db"
    assert (advice in caplog.text) == is_large


def read_with(engine):
    with engine.connect() as connection:
        return connection.exec_driver_sql(COUNT).all()


def test_an_engine_keeps_its_copy_until_it_is_disposed_and_still_works_then(nights):
    engine = models.engine(nights[0])
    assert (read_with(engine), len(list_copies())) == ([(1,)], 1)
    engine.dispose()
    assert list_copies() == []
    assert read_with(engine) == [(1,)]
    engine.dispose()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_dropped_engine_keeps_no_copy(nights):
    read_with(models.engine(nights[0]))
    gc.collect()
    assert list_copies() == []


@pytest.mark.slow
def test_the_copies_of_attached_databases_do_not_pile_up(nights):
    with inspect_db.open(nights[0], attached={"other": nights[1]}) as database:
        for _ in range(2):
            database.query("backup_offsets", backup=nights[2])
        assert len(list_copies()) == 3
        assert database.sql("select count(*) from other.build").rows == [(1,)]
    assert list_copies() == []


@pytest.mark.slow
def test_datasette_has_one_copy_of_each_database_until_it_is_replaced(nights):
    site = Site({"a": nights[0], "b": nights[1]})
    assert [site.rows(name, COUNT) for name in "ab"] == [[[1]]] * 2
    assert len(list_copies()) == 2
    shutil.copyfile(database_help.database_of("offset-goes-backwards"), nights[2])
    os.replace(nights[2], nights[0])
    assert site.rows("a", "select schema_version > 14 from build") == [[1]]
    assert len(list_copies()) == 1
