"""What works on macOS and Windows, in imitations of them (docs/compatibility.md).

Each imitation is one run of pytest in a user's project, with the tests of ``laptop/``.
"""

import errno
import fcntl
import lzma
import ntpath
import os
import re
import resource
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
from support.broker_process import BrokerProcess
from support.other_systems import F_FULLFSYNC, imitation

import inspect_db
from cursus import layout
from cursus.host import system
from inspect_db import fixtures, sources
from inspect_db.db.database import read_only_uri

HERE = Path(__file__).parent
CASE = HERE.parents[1] / "fixtures" / "written-by-0.6.0"


@pytest.fixture
def project(tmp_path):
    """A folder with a case, and with its log directory as ``logs`` and ``logs.tar.gz``."""
    shutil.copytree(CASE, tmp_path / "cases" / CASE.name)
    fixtures.materialise(fixtures.load(CASE), tmp_path).rename(tmp_path / "logs")
    shutil.make_archive(str(tmp_path / "logs"), "gztar", tmp_path, "logs")
    shutil.copy(HERE / "laptop" / "commands.py", tmp_path / "conftest.py")
    (tmp_path / "pytest.ini").write_text("[pytest]\ncursus_cases = cases\n")
    return tmp_path


def run_tests(project, platform, tests, **variables):
    """Return the text of each failure by the name of its test, and the names of all tests."""
    shutil.copy(HERE / "laptop" / tests, project / "test_laptop.py")
    words = ["-p", "pytest_cursus", "--basetemp=scratch", "--junitxml=report.xml"]
    variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *words],
        cwd=project,
        env=imitation(platform, project) | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    print(done.stdout, done.stderr)
    assert done.returncode in {0, 1}
    ran = list(ElementTree.parse(project / "report.xml").iter("testcase"))
    return {test.get("name"): test[0].text for test in ran if len(test)}, {
        test.get("name") for test in ran
    }


@pytest.mark.slow
def test_macos_has_the_three_uses_the_client_and_a_broker(project):
    failed, ran = run_tests(project, "darwin", "on_macos.py")
    assert not failed
    assert {CASE.name, "test_this_is_the_imitation"} < ran


@pytest.mark.slow
def test_windows_has_the_client_and_built_databases_and_refuses_the_rest(project):
    inspect_db.build(project / "logs", project / "a.db", jobs=1)
    old = HERE.parent / "stored" / "databases" / "schema-4" / "offset-goes-backwards.db.xz"
    (project / "old.db").write_bytes(lzma.decompress(old.read_bytes()))
    manual = "".join(path.read_text("utf-8") for path in HERE.parents[1].glob("docs/**/*.md"))
    public = sorted(set(re.findall(r"from ((?:cursus|inspect_db)[\w.]*) import", manual)))
    assert {"cursus", "cursus.client.sync", "cursus.broker.runtime", "inspect_db"} < set(public)
    with BrokerProcess(project / "served") as broker:
        variables = {"BROKER_ON_LINUX": broker.address, "PUBLIC_MODULES": " ".join(public)}
        failed, ran = run_tests(project, "win32", "on_windows.py", **variables)
    assert "test_this_is_the_imitation" in ran
    assert set(failed) == {CASE.name, "test_refused_copy", "test_refused_broker"}
    for text in failed.values():
        assert "needs Linux or macOS" in text
        assert "\n" not in text.strip()


@pytest.mark.slow
def test_the_script_of_the_windows_job_passes(tmp_path):
    words = [sys.executable, HERE / "laptop" / "recorded_query.py"]
    assert b"as recorded" in subprocess.check_output(words, env=imitation("win32", tmp_path))


def test_no_example_needs_the_sed_of_gnu():
    root = HERE.parents[1]
    for path in (root / "README.md", root / "tools" / "demo.py", *root.glob("docs/*.md")):
        assert "sed -i " not in path.read_text("utf-8"), path


@pytest.mark.parametrize("path", [r"C:\Users\Zoë\a #1?%41.db", r"\\server\share\a.db"])
def test_sqlite_gets_a_path_of_windows_as_it_is(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # on Linux, the whole path is a name in this folder
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("pragma user_version = 7")
    monkeypatch.setattr(layout, "os", SimpleNamespace(path=ntpath))
    with closing(sqlite3.connect(read_only_uri(path), uri=True)) as connection:
        assert connection.execute("pragma user_version").fetchall() == [(7,)]


def test_two_slashes_before_a_database_name_no_host(tmp_path):
    sqlite3.connect(tmp_path / "a.db").close()
    with closing(sqlite3.connect(read_only_uri(f"/{tmp_path}/a.db"), uri=True)) as connection:
        assert connection.execute("pragma database_list").fetchone()[2] == str(tmp_path / "a.db")


def test_the_search_for_an_archive_ends_on_a_missing_drive(monkeypatch):
    asked = []

    def lexists(path):
        assert path not in asked
        asked.append(path)
        return False

    paths = SimpleNamespace(lexists=lexists, dirname=ntpath.dirname, abspath=ntpath.abspath)
    for module in (sources, layout):
        monkeypatch.setattr(module, "os", SimpleNamespace(path=paths))
    assert sources.find_enclosing_archive(r"Q:\cases\a.db") is None


@pytest.mark.parametrize(
    ("answer", "calls", "raised"),
    [
        (None, [F_FULLFSYNC], False),
        (errno.ENOTSUP, [F_FULLFSYNC, "fsync"], False),
        (errno.ENOTTY, [F_FULLFSYNC, "fsync"], False),
        (errno.EINVAL, [F_FULLFSYNC, "fsync"], False),
        (errno.EIO, [F_FULLFSYNC], True),
        (errno.ENOSPC, [F_FULLFSYNC], True),
        (errno.EDQUOT, [F_FULLFSYNC], True),
    ],
)
def test_only_an_unknown_full_sync_falls_back(answer, calls, raised, monkeypatch):
    made, error = [], None

    def control(_descriptor, request):
        made.append(request)
        if answer:
            raise OSError(answer, os.strerror(answer))

    monkeypatch.setattr(system, "_FULL_FSYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: made.append("fsync"))
    try:
        system.sync_to_disk(-1)
    except OSError as failure:
        error = failure.errno
    assert (made, error) == (calls, answer if raised else None)


@pytest.mark.parametrize(("most", "expected"), [(1 << 20, 65_536), (10_240, 8192), (256, 256)])
def test_a_refused_limit_of_open_files_is_halved(most, expected, monkeypatch):
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limit(_which, new):
        if new[0] > most:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(new)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert system.raise_descriptor_limit(65_536) == limits[-1][0] == expected


#: What a Python lacks that was built with an old C library, such as that of conda-forge.
PORTABLE_BUILD = """
import os
del os.SEEK_DATA, os.SEEK_HOLE, os.O_PATH, os.O_TMPFILE, os.memfd_create, os.copy_file_range

import inspect_db
from cursus.host import system
from cursus.backup.staging import back_up
from cursus.host.mounts import find_volatile_storage

back_up("logs", "backup")
inspect_db.build("backup", "a.db", jobs=1)
with inspect_db.open("a.db") as database:
    print(database.sql("select count(*) from records where topic = 'parcels'").rows)
print(find_volatile_storage("/dev/shm") is not None)
print(system.SEEK_DATA, system.SEEK_HOLE, system.O_PATH, system.O_TMPFILE)
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "copy_file_range"), reason="this is such a build already")
def test_a_portable_build_of_python_on_linux_loses_no_feature(project):
    words = [sys.executable, "-c", PORTABLE_BUILD]
    done = subprocess.run(words, cwd=project, capture_output=True, text=True, check=False)
    flags = f"{os.SEEK_DATA} {os.SEEK_HOLE} {os.O_PATH} {os.O_TMPFILE}"
    assert done.stdout.splitlines() == ["[(4,)]", "True", flags], done.stderr
