"""Run programs that use the client, and read what they have sent."""

import subprocess
import sys
from pathlib import Path

from cursus.client import (
    sync,
)


def read_records(client, topic="t"):
    with sync.Consumer(client, topic, until="end") as records:
        return list(records)


def python(*words):
    return subprocess.run(
        [sys.executable, *words],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
        cwd=Path(__file__).parents[1],
    )
