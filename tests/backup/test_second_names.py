"""No command writes in a log directory that has a second name, because it is mounted twice."""

import json
import os
import shutil
import subprocess
import sys

import pytest
from support.replaced_directories import files, here, made

from cursus.evidence.fs.identity import is_inside

__all__ = ["here", "made"]

COMMANDS = [
    "inspect-db build log -o {}/a.db",
    "inspect-db salvage log -o {}/saved",
    "inspect-db fixture new log one --into {}/cases",
    "inspect-db recover log -o {}/new",
    "inspect-db recover backup --fill-from log -o {}/new",
    "inspect-db export log -o {}/rows",
    "inspect-db salvage backup --fill-from log -o {}/saved",
    "inspect-db bootstrap-plan log --expect {}/expected.json",
    "cursus backup --log-dir log -o {}/copy",
    "cursus replace --log-dir log --with backup --archive {}/old --execute",
    "cursus repair --log-dir log --from backup --archive {}/old --execute",
]
PROGRAM = """
import contextlib, io, json, sys
from click.testing import CliRunner
from cursus.cli.main import main
from inspect_db.cli.program import run
said = {}
for command in sys.argv[1:]:
    name, *words = command.split()
    if name == "cursus":
        result = CliRunner().invoke(main, words)
        said[command] = result.exit_code, result.output
    else:
        with contextlib.redirect_stderr(io.StringIO()) as text, contextlib.redirect_stdout(text):
            said[command] = run(words), text.getvalue()
print(json.dumps(said))
"""


@pytest.mark.slow
def test_every_command_refuses_the_second_name_of_the_directory_or_of_a_topic():
    os.mkdir("whole")
    os.mkdir("topic")
    mounts = ["bwrap", "--dev-bind", "/", "/"]
    for folder, second in (("log", "whole"), ("log/orders", "topic")):
        mounts += ["--bind", os.path.abspath(folder), os.path.abspath(second)]
    if not shutil.which("bwrap") or subprocess.run([*mounts, "true"], check=False).returncode:
        pytest.skip("needs bubblewrap")
    before = files("log"), sorted(os.walk("log"))
    commands = [command.format(second) for command in COMMANDS for second in ("whole", "topic")]
    words = [*mounts, sys.executable, "-c", PROGRAM, *commands]
    said = json.loads(subprocess.run(words, stdout=subprocess.PIPE, check=True).stdout)
    reasons = ("is inside", "nothing may be written", "overlap", "must be outside")
    assert {
        command: (status, text)
        for command, (status, text) in said.items()
        if status != 1 or not any(reason in " ".join(text.split()) for reason in reasons)
    } == {}
    assert (files("log"), sorted(os.walk("log"))) == before


def test_the_comparison_follows_links_and_changes_no_access_time():
    os.symlink("log/orders", "link")
    os.utime("log", (1, 2))
    assert is_inside("link/absent/too", "log")
    assert not is_inside("log-2", "log")
    assert not is_inside("backup", "log")
    assert not is_inside("log", "absent")
    assert os.stat("log").st_atime == 1
