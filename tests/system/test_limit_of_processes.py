"""An account at its limit of processes gets the usual result, or a message and no change.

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
import io, json, shutil, sys
from contextlib import redirect_stderr, redirect_stdout
from cursus.cli import __main__ as storage, installed
from inspect_db import __main__ as inspector

def run(name, main, line):
    sys.argv = ["program", *line.split()]
    streams = [io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2)]
    with redirect_stdout(streams[0]), redirect_stderr(streams[1]):
        try:
            code = main()
        except SystemExit as end:
            code = end.code
        if isinstance(code, str):  # Python prints such a code, and exits with 1
            print(code, file=sys.stderr)
    results[name] = [code or 0, *(it.buffer.getvalue().decode() for it in streams)]

results = {}
run("validate", storage.main, "backup validate --log-dir log")
from cursus.evidence import parallel_scan as forked_scan
from cursus.evidence.fs import hashing
from cursus.host import threads
from inspect_db.salvage.writing import workers
forked_scan.MIN_SHARE = forked_scan.MIN_SEGMENT = workers.MIN_SHARE = 1
hashing._MIN_THREAD_BYTES = threads.MANY_FILES = 1
now = " --as-of 2030-01-01"
run("verdict", inspector.main, "verdict log" + now)
run("salvage", inspector.main, "salvage log -o salvage")
run("backup", installed.main, "backup --log-dir log -o backup")
run("build", inspector.main, "build log -o log.db --jobs 3" + now)
run("digest", inspector.main, "digest log.db")
shutil.copytree("grown", "log", dirs_exist_ok=True)
run("update", inspector.main, "build log -o log.db --update" + now)
run("replace", installed.main, "replace --log-dir log --with grown --archive archive --execute")
run("fleet", inspector.main, "fleet verdict log grown log.tar.gz --jobs 3" + now)
if sys.stdin.read():
    run("recover", inspector.main, "recover log -o recovered")
print(json.dumps(results))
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
    """Return each command's exit code, stdout and stderr, and the digests of files of records."""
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
        files = {
            str(it.relative_to(folder)): hashlib.sha256(it.read_bytes()).hexdigest()
            for it in folder.rglob("*")
            if it.suffix in {".log", ".jsonl"} and it.name != "restores+history.jsonl"
        }
        return json.loads(done.stdout.replace(str(folder), "")), files


@pytest.fixture(scope="module")
def unlimited(python):
    return run_commands(python, None)


@pytest.mark.parametrize("room", [0, 2] if ACCOUNT else [0])
def test_a_command_gives_the_usual_result_or_names_the_limit(room, python, unlimited):
    results, files = run_commands(python, room)
    usual_results, usual_files = unlimited
    assert [code for code, _, _ in usual_results.values()] == [0] * len(usual_results)
    for name, (code, output, errors) in results.items():
        if code == 0:
            assert output == usual_results[name][1], name
        else:
            assert "limit of processes" in output + errors, name
    succeeded = {name for name, (code, _, _) in results.items() if code == 0}
    assert succeeded >= {"verdict", "salvage", "build", "digest"}  # these can do without workers
    assert not succeeded & {"backup", "replace", "recover"}
    assert "No data is lost. Run the command again" in results["replace"][2]
    assert {name.split("/")[0] for name in files} == {"log", "grown", "salvage"}
    assert select_files(files, "salvage") == select_files(usual_files, "salvage")
    assert select_files(files, "log") == select_files(usual_files, "grown")


def select_files(files, folder):
    prefix = f"{folder}/"
    return {name.removeprefix(prefix): it for name, it in files.items() if name.startswith(prefix)}
