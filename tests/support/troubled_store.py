"""A log directory in which each topic has another trouble, for the tests of notes and warnings.

- ``orders`` is whole.
- ``payments`` has a corrupt record at offset 3, which therefore has no time.
- ``clicks`` has lost its first records to retention, and ``outbox`` was truncated.
- ``audit`` has lost a segment in the middle.
- ``orders.bak`` and ``gone`` are orphans: a copy, and a deleted topic. Their offset 3 was edited.

Each declared topic has a group ``of-TOPIC``. Compaction has removed the early commits of
``of-clicks``. All that was written on 13 September 2020. A restore has undone everything from then
until today, and afterwards ``orders`` has given out the offset 12 again.
"""

import shutil
import subprocess
import sys
from contextlib import closing
from functools import cache
from pathlib import Path

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from support.database_help import temporary_folder
from support.topic_epochs import World


def run_cursus(*arguments):
    command = [Path(sys.executable).with_name("cursus"), *arguments]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def edit_record(folder, offset):
    """Change the payload of a record in the first segment."""
    path = min(folder.glob("*.log"))
    parts = path.read_bytes().split(b"x" * 100)
    before, after = ((b"x" * 100).join(it) for it in (parts[: offset + 1], parts[offset + 1 :]))
    path.write_bytes(before + b"y" * 100 + after)


@cache
def build_troubled_store():
    """Return the paths of the log directory and of its database."""
    folder = temporary_folder("troubled-")
    data = folder / "data"
    with closing(World(data)) as world:
        for topic in ("clicks", "orders", "payments", "outbox", "audit", "gone"):
            world.create(topic)
            world.send(topic, 0, 40 if topic == "clicks" else 20 if topic == "audit" else 12)
        shutil.copytree(data / "gone", folder / "gone")
        world.delete("gone")
        world.truncate("outbox")
        world.send("outbox", 0, 4)
        world.register("of-clicks", "clicks")
        for _ in range(12):
            world.read("of-clicks", 0, 3)
        world.retain("clicks", 0)
        world.compact_offsets()
        for topic in ("orders", "payments", "outbox", "audit"):
            world.register(f"of-{topic}", topic)
            world.read(f"of-{topic}", 0, 2)
    run_cursus("backup", "--log-dir", data, "-o", folder / "backup")
    publish(data, b"undone")
    replace = ("replace", "--log-dir", data, "--with", folder / "backup")
    run_cursus(*replace, "--archive", folder / "archive", "--execute", "--accept-loss")
    publish(data, b"z" * 70_000)
    shutil.copytree(data / "orders", data / "orders.bak")
    shutil.move(folder / "gone", data / "gone")
    for topic in ("payments", "orders.bak", "gone"):
        edit_record(data / topic, 3)
    for path in (data / "audit").glob(sorted((data / "audit").glob("*.log"))[1].stem + ".*"):
        path.unlink()
    inspect_db.build(data, folder / "a.db", payload_bytes=100_000, jobs=1)
    return data, folder / "a.db"


def publish(log_dir, payload):
    with BlockingRuntime.start(str(log_dir)) as runtime:
        runtime.storage.publish("orders", 0, [Record(key=b"k", payload=payload)])
