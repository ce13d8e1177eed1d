"""Run programs that use the client, pause their broker, and read what they have sent."""

import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from cursus.client import (
    sync,
)


def read_records(client, topic="t"):
    with sync.Consumer(client, topic, until="end") as records:
        return list(records)


@contextmanager
def frozen(broker):
    broker.freeze()
    try:
        yield
    finally:
        broker.process.send_signal(signal.SIGCONT)


def python(*words):
    return subprocess.run(
        [sys.executable, *words],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
        cwd=Path(__file__).parents[1],
    )
