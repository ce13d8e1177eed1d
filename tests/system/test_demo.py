"""`make demo` tells the story of the README, and touches nothing of the user's."""

import os
import re
import subprocess
import sys
from pathlib import Path

import demo
import pytest
from support.manual_examples import STAGING, UNPACK, examples

import cursus

README = demo.ROOT / "README.md"


@pytest.mark.slow
def test_the_demo_runs_the_readme_in_order_and_leaves_nothing_behind(tmp_path: Path) -> None:
    # LOG_DIR would contradict the option of the broker that the demonstration kills.
    environment = {**os.environ, "TMPDIR": str(tmp_path), "LOG_DIR": str(tmp_path / "own-data")}
    result = subprocess.run(
        [sys.executable, demo.__file__],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    printed = result.stdout

    headings = re.findall(r"^(.+)\n=+$", printed, re.MULTILINE)
    sections = re.findall(r"^## (.+)", README.read_text("utf-8"), re.MULTILINE)
    assert headings == [*sections[: sections.index("Limits")], "What to try next"]
    rest = re.sub(r"127\.0\.0\.1:\d+", "localhost:9000", printed).replace("\n$ ", "\n")
    lines = iter(rest.splitlines())
    for block, _ in examples(README):
        if UNPACK not in block:
            assert all(line in lines for line in block.removeprefix(STAGING).splitlines()), block

    before_crash, _, after_crash = printed.partition("$ kill -9")
    assert re.findall(r"^\d+ EUR$", before_crash, re.MULTILINE) == ["42 EUR"]
    assert re.findall(r"^\d+ EUR$", after_crash, re.MULTILINE) == ["7 EUR"]
    assert not list(tmp_path.iterdir())


@pytest.mark.smoke
def test_the_status_line_of_the_readme_has_the_version() -> None:
    assert f"**Status:** version {cursus.__version__}," in README.read_text("utf-8")


def test_a_command_that_fails_ends_the_demo(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="exited with 1, not 0"):
        demo.Shell(tmp_path).run("false")


def test_unpacking_keeps_a_sample_that_exists(tmp_path: Path, capsys) -> None:
    (tmp_path / "small-healthy").mkdir()
    assert demo.main(["--into", str(tmp_path), "small-healthy"]) == 0
    assert capsys.readouterr().out == f"{tmp_path}/small-healthy  exists already\n"
    assert not list((tmp_path / "small-healthy").iterdir())
