"""The temporary copy of an older database has keys and payloads, so no reader leaves it behind."""

import gc
import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.browse_help import Site
from support.forks import Child
from support.stored_databases import content

import inspect_db
from inspect_db import models
from inspect_db.db import database as database_files
from inspect_db.load.migrate import migrate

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


def test_the_copies_that_a_connection_reads_have_no_name(nights):
    with inspect_db.open(nights[0], attached={"other": nights[1]}) as database:
        assert database.query("backup_offsets", backup=nights[2]).columns
        assert database.sql("select count(*) from build, other.build").rows == [(1,)]
        assert list_copies() == []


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


def test_an_engine_keeps_a_private_copy_until_it_is_disposed_and_still_works_then(nights):
    engine = models.engine(nights[0])
    (folder,) = Path(tempfile.gettempdir()).iterdir()
    assert [stat.S_IMODE(it.stat().st_mode) for it in (folder, *folder.iterdir())] == [0o700, 0o600]
    assert read_with(engine) == [(1,)]
    engine.dispose()
    assert list_copies() == []
    assert read_with(engine) == [(1,)]
    engine.dispose()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_dropped_engine_keeps_no_copy(nights):
    read_with(models.engine(nights[0]))
    gc.collect()
    assert list_copies() == []


def test_a_forked_child_leaves_the_copy_of_its_parent(nights):
    engine = models.engine(nights[0])
    of_parent = list_copies()
    with Child(lambda: engine.dispose() or list_copies()) as child:
        assert child() == of_parent
    engine.dispose()


AT_EXIT = "from inspect_db import models; engine = models.engine(sys.argv[1]); count()"
# Uvicorn ends the lifespan, and then dies of the signal without running ``atexit``.
STOPPED_DATASETTE = """
import asyncio
from inspect_db.datasette import server
datasette = server.instance(sys.argv[1], None)
count()
messages = asyncio.Queue()
messages.put_nowait({"type": "lifespan.shutdown"})
asyncio.run(datasette.app()({"type": "lifespan"}, messages.get, messages.put))
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [AT_EXIT, STOPPED_DATASETTE], ids=["engine", "datasette"])
def test_a_program_that_closes_nothing_leaves_nothing(program, nights):
    count = """import glob, os, sys
def count(): print(len(glob.glob(os.environ["TMPDIR"] + "/*/*.db")), flush=True)
"""
    environment = os.environ | {"TMPDIR": tempfile.gettempdir()}
    command = [sys.executable, "-c", count + program, nights[0]]
    assert (subprocess.check_output(command, env=environment), list_copies()) == (b"1\n", [])


@pytest.mark.slow
def test_datasette_has_one_copy_of_each_database_until_it_is_replaced(nights):
    site = Site({"a": nights[0], "b": nights[1]})
    assert [site.rows(name, COUNT) for name in "ab"] == [[[1]]] * 2
    assert len(list_copies()) == 2
    migrate(nights[2], f"{nights[2]}.new")
    os.replace(f"{nights[2]}.new", nights[0])
    assert site.rows("a", COUNT) == [[1]]
    assert len(list_copies()) == 1
