"""The temporary copy of an older database lasts as long as something reads it."""

import gc
import os
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.browse_help import Site
from support.forks import Child
from support.stored_databases import content

import inspect_db
from inspect_db import models
from inspect_db.compat import copies
from inspect_db.db import database as database_files

COUNT = "select count(*) from build"


@pytest.fixture
def nights(tmp_path, monkeypatch):
    """Three older databases. Their copies go to an empty directory."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    paths = [tmp_path / f"night-{day}.db" for day in range(3)]
    for path in paths:
        path.write_bytes(content(9, "offset-goes-backwards"))
    return [str(path) for path in paths]


def list_copies():
    return sorted(os.listdir(tempfile.gettempdir()))


def read(path):
    with inspect_db.open(path) as database:
        return database.sql(COUNT).rows


def test_only_the_copy_of_the_last_closed_database_stays_and_is_used_again(nights):
    for path in nights:
        read(path)
    (last,) = list_copies()
    read(nights[-1])
    assert list_copies() == [last]


def test_a_copy_stays_until_its_last_handle_is_closed(nights):
    first, second = inspect_db.open(nights[0]), inspect_db.open(nights[0])
    (shared,) = list_copies()
    first.close()
    first.close()
    read(nights[1])
    assert shared in list_copies()
    assert second.sql(COUNT).rows == [(1,)]
    second.close()
    assert list_copies() == [shared]


def test_a_connection_that_was_never_closed_keeps_no_copy(nights):
    database_files.open_database(nights[0])
    gc.collect()
    read(nights[1])
    assert len(list_copies()) == 1


@pytest.mark.slow
def test_threads_open_and_close_the_same_databases(nights):
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(read, nights * 8)) == [[(1,)]] * 24
    assert len(list_copies()) == 1


def test_a_forked_child_leaves_only_the_copy_of_its_parent(nights):
    read(nights[0])
    of_parent = list_copies()
    with Child(lambda: [read(path) for path in nights[:2]] and list_copies()) as child:
        assert child() == of_parent


def test_a_forked_child_replaces_a_copy_that_its_parent_has_removed(nights):
    read(nights[0])
    with Child(lambda: read(nights[0])) as child:
        read(nights[1])
        assert child() == [(1,)]


def test_a_conversion_delays_neither_a_close_nor_a_forked_child(nights):
    began, may_end = threading.Event(), threading.Event()
    database = inspect_db.open(nights[0])
    with ThreadPoolExecutor(1) as pool:
        pool.submit(
            copies.get_or_create_copy, nights[1], lambda *_: began.set() or may_end.wait(), pool
        )
        try:
            began.wait()
            database.close()
            with Child(lambda: read(nights[2])) as child:
                assert child() == [(1,)]
        finally:
            may_end.set()


def read_with(engine):
    with engine.connect() as connection:
        return connection.exec_driver_sql(COUNT).all()


def test_an_engine_keeps_its_copy_until_it_is_disposed_and_still_works_then(nights):
    engine = models.engine(nights[0])
    read(nights[1])
    assert (len(list_copies()), read_with(engine)) == (2, [(1,)])
    engine.dispose()
    read(nights[1])
    assert (len(list_copies()), read_with(engine)) == (1, [(1,)])
    engine.dispose()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_dropped_engines_do_not_pile_up_copies(nights):
    for path in nights:
        read_with(models.engine(path))
    assert len(list_copies()) <= 2
    gc.collect()  # closes the connections while their warnings are ignored


def test_attached_databases_are_read_but_not_kept(nights):
    with inspect_db.open(nights[0], attached={"other": nights[1]}) as database:
        database.query("backup_offsets", backup=nights[2])
        assert len(list_copies()) == 2
        assert database.sql("select count(*) from other.build").rows == [(1,)]
    assert len(list_copies()) == 1


@pytest.mark.slow
def test_datasette_keeps_the_copies_of_all_its_databases(nights):
    site = Site({"a": nights[0], "b": nights[1]})
    assert [site.rows(name, COUNT) for name in "ab"] == [[[1]]] * 2
    served = list_copies()
    read(nights[2])
    assert len(served) == 2
    assert set(served) < set(list_copies())
