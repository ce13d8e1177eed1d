"""Unpack the log directories that upstream wrote in January 2027 (fixtures/upstream).

Beside each one is the ledger of its workload, or what upstream did on the damaged copy.
"""

import json
import subprocess
from pathlib import Path

UPSTREAM = Path(__file__).parents[2] / "fixtures" / "upstream"
#: Upstream starts on these, and serves everything. So the directory with an orphan is left out.
HEALTHY = sorted({it.parent.name for it in UPSTREAM.glob("*/truth.json")} - {"jan02-orphan"})
DAMAGED = sorted(f"damaged/{it.parent.name}" for it in UPSTREAM.glob("damaged/*/truth.json"))


def read_truth(name):
    return json.loads((UPSTREAM / name / "truth.json").read_text("utf-8"))


def unpack_log_dir(name, into):
    """Return the path of a new copy. `tar` keeps the holes of the index files."""
    into.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", UPSTREAM / name / "logs.tar.xz", "-C", into], check=True)
    return into / "logs"
