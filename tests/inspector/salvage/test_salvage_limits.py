"""A salvage needs no further process, no thread and no shared memory."""

import subprocess
import sys

import pytest
from support import database_help

from inspect_db.salvage import salvage_with_report

pytestmark = pytest.mark.slow

LIMITED = """
import errno, mmap, os, sys, threading
from cursus.console import progress
from cursus.evidence import parallel_scan as forked_scan
from inspect_db.__main__ import main
from inspect_db.salvage.writing import workers

def refuse(*_arguments):
    raise OSError(errno.EAGAIN, "limited")

forks = [os.fork] * {forks}
os.fork = lambda: (forks.pop() if forks else refuse)()
mmap.mmap = threading.Thread.start = refuse
sys.modules["_multiprocessing"] = None if {bare} else __import__("_multiprocessing")
progress.watch(lambda stage: None)
workers.MIN_SHARE, workers.usable_processes = 1, lambda: 2
if not forks:
    forked_scan.MIN_SHARE = forked_scan.MIN_SEGMENT = 1
    forked_scan.usable_processes = lambda: 2
main()
"""


def read_files(folder):
    return {str(it.relative_to(folder)): it.read_bytes() for it in folder.rglob("*.json*")}


@pytest.mark.parametrize(("forks", "bare"), [(0, False), (1, False), (2, True)])
def test_a_salvage_uses_what_the_system_allows(forks, bare, tmp_path):
    log_dir, program = (
        database_help.log_dir("small-healthy"),
        LIMITED.format(forks=forks, bare=bare),
    )
    words = [sys.executable, "-c", program, "salvage", log_dir, "-o", tmp_path / "limited"]
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    salvage_with_report(str(log_dir), str(tmp_path / "usual"))
    assert read_files(tmp_path / "limited") == read_files(tmp_path / "usual") != {}
