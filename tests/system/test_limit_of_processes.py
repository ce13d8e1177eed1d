"""An account at its limit of processes gets the same results, or one sentence.

The limit is a real RLIMIT_NPROC, which counts all threads of an account and does not apply to root.
So root runs the commands as an account that nothing else uses.
"""

import hashlib
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from bench import index_data

ROOT = Path(__file__).resolve().parents[2]
ACCOUNT = 60_000 + os.getpid() % 5000 if os.geteuid() == 0 else None
SHAPE = index_data.Shape(640, partitions=2, segment_records=200)
#: One process runs all commands, and shares even small work. The first import is that of NumPy.
PROGRAM = """
import json, shutil, sys
from cursus.cli import __main__ as storage, installed
from inspect_db import __main__ as inspector

def run(main, line):
    sys.argv = ["program", *line.split()]
    try:
        code = main()
    except SystemExit as end:
        code = end.code
    codes.append(code or 0)

codes = []
run(storage.main, "backup validate --log-dir log")
from cursus.evidence import parallel_scan as forked_scan
from cursus.evidence.fs import hashing
from cursus.host import threads
from inspect_db.salvage.writing import workers
forked_scan.MIN_SHARE = forked_scan.MIN_SEGMENT = workers.MIN_SHARE = 1
hashing._MIN_THREAD_BYTES = threads.MANY_FILES = 1
now = " --as-of 2030-01-01"
run(inspector.main, "verdict log" + now)
run(inspector.main, "salvage log -o salvage")
run(installed.main, "backup --log-dir log -o backup")
run(inspector.main, "build log -o log.db --jobs 3" + now)
run(inspector.main, "digest log.db")
shutil.copytree("grown", "log", dirs_exist_ok=True)
run(inspector.main, "build log -o log.db --update" + now)
run(inspector.main, "digest log.db")
run(installed.main, "replace --log-dir log --with backup --archive archive --execute")
run(inspector.main, "fleet verdict log backup log.tar.gz --jobs 3" + now)
if sys.stdin.read():
    run(inspector.main, "recover log -o recovered")
print(json.dumps(codes))
"""


def run_python(python, program, folder, room=None, given=""):
    """Run with ``room`` for further threads and processes."""

    def limit():
        if room is not None:
            resource.setrlimit(resource.RLIMIT_NPROC, (room + 1, room + 1))

    path = os.pathsep.join([str(ROOT), *(it for it in sys.path if it.endswith("-packages"))])
    return subprocess.run(
        [python, "-c", program],
        cwd=folder,
        env={"PYTHONPATH": path, "TMPDIR": str(folder)},
        user=ACCOUNT,
        preexec_fn=limit,
        input=given,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )


@pytest.fixture(scope="module")
def python():
    """Root's own Python, or a link to it, can be in a folder that is closed to other accounts."""
    of_system = "/usr/bin/python{}.{}".format(*sys.version_info)
    for found in (sys.executable, os.path.realpath(sys.executable), of_system):
        with suppress(OSError):
            done = run_python(
                found, "import apsw, cursus, threading as t; t.Thread().start()", "/", 0
            )
            if "can't start new thread" in done.stderr:
                return found
    return pytest.skip("no account with a limit of processes can run this Python")


def run_commands(python, room):
    """Return the exit codes, stdout, stderr, and the digests of the files that hold records."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        index_data.make(folder / "log", SHAPE)
        shutil.make_archive(str(folder / "log"), "gztar", folder, "log")
        index_data.append(shutil.copytree(folder / "log", folder / "grown"), 0, 320, 16, SHAPE)
        for path in (folder, *folder.rglob("*")):
            os.utime(path, (2e9, 2e9))
            os.chown(path, ACCOUNT or -1, -1)
        done = run_python(python, PROGRAM, folder, room, "" if room is None else "recover")
        assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
        *said, codes = done.stdout.replace(str(folder), "").splitlines()
        files = {
            str(it.relative_to(folder)): hashlib.sha256(it.read_bytes()).hexdigest()
            for it in folder.rglob("*")
            if it.suffix in {".log", ".jsonl"} and it.name != "restores+history.jsonl"
        }
        return json.loads(codes), said, done.stderr, files


@pytest.fixture(scope="module")
def unlimited(python):
    return run_commands(python, None)


@pytest.mark.parametrize("room", [0, 1, 2] if ACCOUNT else [0])
def test_commands_use_the_threads_and_processes_that_they_get(room, python, unlimited):
    (*codes, recover), said, errors, files = run_commands(python, room)
    assert codes == unlimited[0] == [0] * 10
    assert (said, files) == (unlimited[1], unlimited[3])
    assert {name.split("/")[0] for name in files} >= {"salvage", "backup", "archive", "log"}
    assert "bytes of logs read" in errors  # the update was no full build
    assert errors.count("without --timeout") == (room == 0)
    assert recover == 1  # its private broker needs a process with threads
    assert "limit of processes" in errors.splitlines()[-1]
