"""Unpack the log directories that older releases wrote (fixtures/older).

The tests of salvage, recovery and the loader compare their results with the ground truth that is
stored beside each directory.
"""

import json
import subprocess
from pathlib import Path

OLDER = Path(__file__).parents[2] / "fixtures" / "older"
NAMES = sorted(path.parent.name for path in OLDER.glob("*/truth.json"))


def read_truth(name):
    return json.loads((OLDER / name / "truth.json").read_text("utf-8"))


def unpack_log_dir(name, into):
    """Return the path of a new copy. `tar` keeps the holes of the index files."""
    into.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", OLDER / name / "logs.tar.xz", "-C", into], check=True)
    return into / "logs"
