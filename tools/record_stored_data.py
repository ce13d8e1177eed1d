"""Let the installed Cursus write each kind of file that users keep, for tests/released.

    python tools/record_stored_data.py VERSION

The log directory and its ``case.json`` become the fixture ``written-by-VERSION``. The salvage and
the expectations go to ``tests/released/VERSION``. To record an earlier release, run this file with
the Python of that release. Then replace the three texts in ``case.json`` that begin with DRAFT.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path

from cursus.broker.runtime import Runtime, Settings
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings

ROOT = Path(__file__).resolve().parents[1]


def write(log_dir: str) -> None:
    """Write the content that tests/released/test_stored_data.py expects."""
    start = Runtime.start
    if find_spec("cursus.broker.blocking"):  # 8a1d6e4 has no such module
        from cursus.broker.blocking import BlockingRuntime

        start = BlockingRuntime.start
    with start(log_dir, Settings(LogSettings(log_index_size_bytes=1024))) as runtime:
        storage = runtime.storage
        storage.create_topic("parcels", {"partitions": 2, "retention_hours": 1_000_000})
        storage.publish("parcels", 0, [Record(key=b"a", payload=b"one"), Record(payload=b"two")])
        storage.partition("parcels", 0).roll()
        storage.publish("parcels", 0, [Record(key="é".encode(), payload=b"\x00\xff\n")])
        storage.publish("parcels", 1, [Record(payload=b"other")])
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        storage.append_event("carts", 0, Record(key=b"c", payload=b"new", aggregate_version=1))
        storage.save_aggregate_snapshot("carts", 0, b"c", 1, b"state")
        storage.register_group("readers", "parcels", 2)
        storage.commit_offsets("readers", "parcels", {0: 1})
        storage.commit_offsets("readers", "parcels", {0: 2, 1: 1})
        storage.register_group("gone", "parcels", 2)
        storage.delete_group("gone")
        now = timestamps.from_unix_ns(time.time_ns())
        state = {"id": "pay", "producer": "till", "revision": 1, "state": "aborted"}
        storage.journal_append(state | {"created_at": now, "updated_at": now})


def main(version: str) -> None:
    """Write all files of one version."""
    kept = ROOT / "tests" / "released" / version
    kept.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        write(f"{scratch}/logs")
        commands = [
            ["fixture", "new", "logs", f"written-by-{version}", "--into", ROOT / "fixtures"]
        ]
        if find_spec("inspect_db.salvage"):
            commands += [
                ["salvage", "logs", "--topic", "parcels", "-o", kept / "salvage"],
                ["bootstrap-plan", "logs", "--expect", kept / "expectations.json"],
            ]
        for words in commands:
            subprocess.run([sys.executable, "-m", "inspect_db", *words], cwd=scratch, check=True)


if __name__ == "__main__":
    main(sys.argv[1])
