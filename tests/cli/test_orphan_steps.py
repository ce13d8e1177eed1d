"""The runbook's commands for an orphan stay short, write no report, and hide no error."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from server.running import RunningBroker
from support.warm_commands import warm_commands

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.slow
def test_the_steps_for_a_copied_directory(cursus, tmp_path):
    logs = tmp_path / "captures" / "orphaned"
    with RunningBroker(logs) as broker:
        for command in ("topic create orders", "produce orders"):
            cursus(*command.split(), f"--broker=127.0.0.1:{broker.port}", stdin=b"x\n" * 500)
    files_before = sorted(logs.rglob("*"))
    shutil.copytree(logs / "orders", logs / "orders.bak")
    text = "".join((DOCS / name).read_text("utf-8") for name in ("rare-repairs.md", "runbook.md"))
    lines = map(str.strip, text.replace("\\\n", "").splitlines())
    inspect, archive = (line for line in lines if line.startswith("cursus-storage orphan"))

    def run(command):
        env = os.environ | {"PATH": f"{warm_commands()}:{os.environ['PATH']}", "dir": str(logs)}
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=tmp_path,
            env=env,
            capture_output=True,
            text=True,
            check=False,
        )
        return done.returncode, done.stdout.strip(), done.stderr[:6]

    assert run(inspect) == (0, '"name": "orders.bak",', "")
    assert run(f"dir=mistyped; {inspect}") == (1, "", "error:")
    assert run(archive) == (0, "orders.bak", "")
    assert run(archive) == (1, "", "error:")
    assert sorted(logs.rglob("*")) == files_before
    assert list(tmp_path.iterdir()) == [logs.parent]
    assert sorted(path.name for path in logs.parent.iterdir()) == ["archive", "orphaned"]
    assert run('inspect-db verdict "$dir"')[0] == 0
