"""A FUSE mount abandons a call when a signal arrives. That must not look like damage."""

import errno
import os
from itertools import count

import pytest
from support import database_help

from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.replay.startup import plan
from inspect_db import sources


def interrupt(monkeypatch, is_interrupted):
    def wrapped(call):
        numbers = count()

        def on_fuse(*given, **named):
            if is_interrupted(next(numbers)):
                raise OSError(errno.EINTR, os.strerror(errno.EINTR))
            return call(*given, **named)

        return on_fuse

    for name in ("lstat", "listdir", "scandir"):
        monkeypatch.setattr(os, name, wrapped(getattr(os, name)))


def test_an_interrupted_call_is_repeated(monkeypatch):
    log_dir = str(database_help.log_dir("small-healthy"))
    paths = {
        os.path.relpath(os.path.join(folder, name), log_dir)
        for folder, below, names in os.walk(log_dir)
        for name in below + names
    }
    with monkeypatch.context() as patch:
        interrupt(patch, lambda number: number % 3 < 2)
        with sources.open_source(log_dir) as source, LogDirectory.at(source.location) as evidence:
            assert {entry.path for entry in evidence.entries} == paths
            assert plan(evidence).verdict == "starts_clean"


def test_a_file_system_that_interrupts_every_call_causes_no_hang(monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        interrupt(patch, lambda _: True)
        with pytest.raises(LogDirectoryError, match="Interrupted"):
            LogDirectory.at(str(tmp_path))
