"""A file system that reports the data of every file as a hole, although reading returns it."""

import errno
import hashlib
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.replaced_directories import LOG, WHOLE, files, here, made, refused, replace

from cursus import layout
from cursus.backup import trees
from cursus.backup.staging import back_up
from cursus.cli import storage
from cursus.evidence.fs.files import open_file
from cursus.host.system import SEEK_DATA, SEEK_HOLE
from inspect_db.cli.program import run

__all__ = ["here", "made"]


@pytest.fixture(autouse=True)
def false_holes(monkeypatch):
    real = os.lseek

    def lseek(descriptor, position, how):
        if how == SEEK_DATA:
            raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
        return real(descriptor, position, os.SEEK_SET if how == SEEK_HOLE else how)

    monkeypatch.setattr(os, "lseek", lseek)
    monkeypatch.setattr(trees, "can_rename", lambda *_: False)


def contents(root):
    found = files(root, without={layout.CHECKSUM_LIST}).items()
    return {name: data for name, (data, _) in found if not name.endswith((".index", ".lock"))}


def test_a_replacement_archives_and_installs_every_byte():
    old, new = contents("log"), contents("backup")
    assert replace(*WHOLE)[0] == 0
    installed = contents("log")
    assert installed.pop(layout.RESTORE_HISTORY).startswith(new.pop(layout.RESTORE_HISTORY))
    assert (contents("archive"), installed) == (old, new)


def test_an_archive_of_zeros_does_not_permit_the_deletion():
    shutil.copytree("log", "archive")
    Path("archive", LOG).write_bytes(bytes(os.path.getsize(f"log/{LOG}")))
    refused(f"{LOG} differs")


def test_a_backup_has_every_byte_and_its_checksum():
    back_up("log", "copy")
    assert contents("copy") == contents("log")
    digest = hashlib.sha256(Path("log", LOG).read_bytes()).hexdigest()
    assert digest in Path("copy", layout.CHECKSUM_LIST).read_text()
    assert storage.main(["backup", "validate", "--log-dir", "copy"]) == 0


def test_the_checksums_of_a_database_are_those_of_the_content():
    assert run(["build", "log", "-o", "a.db", "--hash"]) == 0
    with closing(sqlite3.connect("a.db")) as database:
        found = dict(database.execute("SELECT path, sha256 FROM files"))
    for name, data in contents("log").items():
        assert found[name] == hashlib.sha256(data).hexdigest(), name


@pytest.mark.parametrize(
    ("size", "place", "skipped"),
    [
        (1 << 20, 1 << 19, False),
        (1 << 32, 0, False),
        (1 << 32, (1 << 32) - 1, False),
        (1 << 32, None, True),
    ],
)
def test_a_search_skips_only_a_very_long_hole_with_zeros_at_its_ends(size, place, skipped):
    with open(f"log/{LOG}", "wb") as file:
        file.truncate(size)
        if place is not None:
            os.pwrite(file.fileno(), b"x", place)
    with open_file(f"log/{LOG}") as source:
        assert (source.data_from(0), source.skip_hole_for_copy(0)) == (size * skipped, 0)
