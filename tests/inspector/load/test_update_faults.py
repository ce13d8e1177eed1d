"""An update that cannot write its copy leaves the old database."""

import errno
import os

import pytest
from support import database_help

import inspect_db
from inspect_db.failure import Failure


def test_a_write_that_failed_in_the_background_is_reported(tmp_path, monkeypatch):
    """Linux reports the error to one fsync only, so the last one would succeed."""
    log_dir, target = database_help.log_dir("written-by-244212b"), tmp_path / "broker.db"
    inspect_db.build(log_dir, target)
    before = target.read_bytes()

    def fail(_descriptor):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("inspect_db.load.update.sync_file", fail)
    with pytest.raises(Failure, match="Input/output error"):
        inspect_db.build(log_dir, target, update=True)
    assert (os.listdir(tmp_path), target.read_bytes()) == ([target.name], before)
