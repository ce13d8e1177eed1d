"""Databases can be built and updated without the system calls that only Linux has."""

import os
import subprocess
import sys
from pathlib import Path

import inspect_db
from inspect_db import fixtures

#: As ``sitecustomize``, this runs in the worker processes too.
WITHOUT_LINUX = """
import ctypes, os
for name in ("sched_getaffinity", "copy_file_range", "fdatasync", "O_NOATIME"):
    vars(os).pop(name, None)
find = ctypes.CDLL.__getitem__
ctypes.CDLL.__getitem__ = lambda library, name: find(library, name.replace("prctl", "missing"))
"""


def test_build_and_update_need_no_linux(tmp_path):
    fixture = fixtures.load(Path(__file__).parents[2] / "fixtures" / "written-by-244212b")
    log_dir = fixtures.materialise(fixture, tmp_path)
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    build = [sys.executable, "-m", "inspect_db", "build", log_dir, "-o", tmp_path / "a.db"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    for option, records in (("--jobs=2", 4), ("--update", 3)):
        done = subprocess.run([*build, option], env=environment, capture_output=True, check=True)
        assert b"Traceback" not in done.stderr
        with inspect_db.open(tmp_path / "a.db") as database:
            assert (
                len(database.sql("select 1 from records where topic = 'parcels'").rows) == records
            )
        next(log_dir.glob("parcels/partition_1_*.log")).write_bytes(b"")
