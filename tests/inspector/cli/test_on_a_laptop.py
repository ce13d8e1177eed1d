"""The messages and defaults of a first run, also on Windows and macOS."""

import errno
import os
import re
import shutil
import sys
import tarfile
from contextlib import closing

import apsw
import pytest
from support.database_help import database_of
from support.fixture_cases import ROOT

import pytest_cursus
from inspect_db.cli import output, program

CASE = "manifest-cut-off"


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    return lambda *words: (program.run(words), "".join(capsys.readouterr()))


def test_a_locked_database_needs_no_new_build(run):
    shutil.copyfile(database_of(CASE), "a.db")
    with closing(apsw.Connection("a.db")) as other:
        other.execute("begin exclusive")
        code, text = run("query", "a.db", "unread")
    assert (code, "local disk" in text, "build it again" in text) == (1, True, False)


@pytest.mark.parametrize(("unix", "shown"), [(True, r"C:\\new\\a"), (False, r"C:\new\a")])
def test_a_message_keeps_the_backslashes_of_windows(run, monkeypatch, unix, shown):
    monkeypatch.setattr(output, "UNIX", unix)
    assert rf"{shown}\x1b.db: " in run("digest", "C:\\new\\a\x1b.db")[1]


@pytest.mark.parametrize(("unix", "name", "code"), [(0, None, 141), (0, "a?", 1), (1, None, 1)])
def test_windows_calls_a_closed_pipe_an_invalid_argument(run, monkeypatch, unix, name, code):
    def fail(_context):
        raise OSError(errno.EINVAL, "Invalid argument", name)

    monkeypatch.setattr(program, "UNIX", unix)
    monkeypatch.setattr(program, "_discard_stdout", lambda: None)
    monkeypatch.setattr(program.cli, "invoke", fail)
    assert run("queries")[0] == code


def test_an_archive_with_names_that_the_file_system_merges(run, monkeypatch):
    with tarfile.open("a.tar", "w") as archive:
        for topic in ("orders", "Orders"):
            archive.addfile(tarfile.TarInfo(f"{topic}/partition_0.hwm"))
    mkdir = os.mkdir
    monkeypatch.setattr(
        os, "mkdir", lambda path, *more: mkdir(str(path).replace("/Or", "/or"), *more)
    )
    assert "case-sensitive" in run("verdict", "a.tar")[1]


@pytest.mark.parametrize(
    ("receipt", "command"),
    [
        ("uv-receipt.toml", "uv tool install --force"),
        ("pipx_metadata.json", "pipx install --force"),
        ("pyvenv.cfg", "pip install"),
    ],
)
def test_the_advice_for_an_extra_names_the_installer(run, tmp_path, monkeypatch, receipt, command):
    (tmp_path / receipt).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    assert f": {command} '/path/to/clone[serve,fleet]'" in run("export", "a", "-o", "b")[1]


@pytest.mark.parametrize(
    ("command", "hints"),
    [("build", ["LOG_DIR --output DATABASE"]), ("verdict", ["[LOG_DIR]"]), ("queries", [])],
)
def test_the_option_of_the_other_programs_gets_a_hint(run, command, hints):
    code, text = run(command, "--log-dir", "logs")
    assert (code, re.findall(f"without --log-dir: inspect-db {command} (.*)", text)) == (2, hints)


def test_cases_are_checked_where_they_are_created(run):
    code, text = run("fixture", "check")
    assert (code, "pass the directory that has your cases" in text) == (2, True)
    shutil.copytree(ROOT / CASE, "fixtures/a")
    assert run("fixture", "check")[1].endswith("1 case: 1 passed, 0 failed\n")


@pytest.mark.parametrize(("path", "hints"), [("fixtures", 1), ("fixtures/a", 1), ("empty", 0)])
def test_pytest_says_why_no_case_ran(run, monkeypatch, capsys, path, hints):
    shutil.copytree(ROOT / CASE, "fixtures/a")
    os.mkdir("empty")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    assert pytest.main(["-s", "-p", "no:faulthandler", path], plugins=[pytest_cursus]) == 5
    assert capsys.readouterr().out.count(f"--cursus-cases {path}") == hints
