"""A program keeps its exit code and its stdout if nobody can read its messages."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.store_help import write_empty_manifest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "output"),
    [
        ("inspect-db query data --sql 'select 1; select 6 * 7'", 0, "42"),
        ("inspect-db verdict missing", 1, ""),
        ("cursus backup --log-dir data -o copy$$", 0, ""),
        ("cursus nonsense", 2, ""),
        ("cursus-storage manifest inspect --log-dir data", 0, "manifest_present"),
        ("cursus-storage nonsense", 2, ""),
    ],
)
def test_a_lost_stderr_changes_no_result(command, code, output, tmp_path):
    (tmp_path / "data").mkdir()
    write_empty_manifest(tmp_path / "data")
    environment = os.environ | {"PATH": str(Path(sys.executable).parent), "PYTHONUNBUFFERED": ""}
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as broken_pipe:
        for redirection in ("", "2>&-", "2>/dev/full"):
            done = subprocess.run(
                ["/bin/sh", "-c", f"{command} {redirection}"],
                cwd=tmp_path,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=broken_pipe,
                text=True,
                check=False,
            )
            assert done.returncode == code, redirection
            assert output in done.stdout
            assert "error:" not in done.stdout
