"""The examples in the documentation of 8a1d6e4 run unchanged."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from support.warm_commands import warm_commands

from inspect_db import fixtures

KEPT = Path(__file__).parents[1] / "released" / "8a1d6e4"
EXAMPLE = re.compile(r"^\$ (.*?)\n\? (\d)\n(.*?)(?=^\$ |\Z)", re.MULTILINE | re.DOTALL)
#: Results that have been corrected since, as a pattern and its replacement in the old output.
CORRECTED = {
    # ``consumer_lag`` includes a group that has never committed, and so has everything to read.
    r"(?s) 992  packing(.*) 398  billing": r"1,308 default-group 992 packing\1",
    # One damaged length is one finding.
    r".* 17138 torn_record_body\n": "",
    # Stored times have nine digits, so that they sort as text.
    r"34\.19169Z": "34.191690000Z",
}


def words(text):
    """The output without the layout of its table."""
    return [word for word in text.split() if word.strip("-")]


def test_each_example_gives_the_exit_code_and_the_data_that_it_gave(tmp_path):
    text = (KEPT / "examples.txt").read_text("utf-8")
    for pattern, replacement in CORRECTED.items():
        text = re.sub(pattern, replacement, text)
    examples = EXAMPLE.findall(text)
    assert len(examples) > 30
    shutil.copy(KEPT / "lag.py", tmp_path)
    for fixture in fixtures.find(KEPT.parents[2] / "fixtures"):
        if fixture.name in text:
            fixtures.materialise(fixture, tmp_path / "unpacked").rename(tmp_path / fixture.name)
    wrong = []
    path = f"{warm_commands()}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    for command, code, shown in examples:
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=tmp_path,
            env=os.environ | {"PATH": path},
            capture_output=True,
            text=True,
            check=False,
        )
        same = done.returncode == int(code) and words(shown) in ([], words(done.stdout))
        if not same or "Traceback" in done.stderr:
            wrong.append(f"$ {command}\n? {done.returncode}\n{done.stdout}{done.stderr}")
    assert not wrong, "\n".join(wrong)
